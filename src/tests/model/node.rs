//! A node: a memory node's store under the real scripts, and what a restart does to it.

use std::{slice, time::Duration};

use super::world::{Asked, CLOCK};
use crate::{
    message::{Command, Enqueued, Incarnation, Released, Reply},
    node::{
        NodeEvent,
        encode::Invocation,
        memory::{locks_in_use, lua, store::Store},
        reply,
    },
    time::Time,
};

#[derive(Clone, Debug)]
pub(crate) struct Node {
    store: Store,
    run: u64,
    up_since: Time,
}

/// What a waiter is told of its vote.
#[derive(Clone, Debug)]
pub(crate) struct Push {
    pub(crate) channel: String,
    pub(crate) id: String,
    pub(crate) waiter_end: u64,
    pub(crate) seq: u64,
}

/// The counter that is told again and again.
const REPEATED: u64 = 7;

/// What is wrong with all nodes, on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lie {
    None,
    /// A node forgets who has its vote whenever it is asked for it.
    GivesItsVoteTwice,
    /// A request is carried out however late it comes.
    CarriesOutLate,
    /// A release says that it was carried out, and is not.
    KeepsWhatIsReleased,
    /// The counter that is told stays the same.
    RepeatsItsCounter,
    /// Whoever comes later has the lower number.
    LetsNewcomersFirst,
    /// Nobody is told of a vote, which lasts for as long as if somebody had been.
    TellsNobody,
}

impl Node {
    pub(crate) fn new() -> Self {
        Self { store: Store::default(), run: 1, up_since: Time::ORIGIN }
    }

    /// A connection to this node.
    pub(crate) fn incarnation(&self, epoch: u64) -> Incarnation {
        Incarnation {
            epoch,
            run: self.run,
            up_since: self.up_since,
            earliest_start: self.up_since,
            clock_offset: CLOCK,
            clock_uncertainty: Duration::from_millis(500),
            pushes: true,
        }
    }

    /// Restarts, and has forgotten all.
    pub(crate) fn forget(&mut self, now: Time) {
        self.store = Store::default();
        self.run += 1;
        self.up_since = now;
    }

    /// Carries a command out; `None` if it comes too late.
    pub(crate) fn carry_out(
        &mut self,
        asked: &Asked,
        now: Time,
        lie: Lie,
        pushes: &mut Vec<Push>,
    ) -> Option<Reply> {
        let command = match &asked.outgoing.command {
            Command::Release(_) if lie == Lie::KeepsWhatIsReleased => {
                return Some(Reply::Released(Released::Vote));
            }
            Command::Enqueue(ask) if lie == Lie::LetsNewcomersFirst => {
                let mut ask = ask.clone();
                let place = ask.id.uuid().as_bytes()[0];
                ask.number = ask.number.or(Some(100 - u64::from(place)));
                Command::Enqueue(ask)
            }
            command => command.clone(),
        };
        if lie == Lie::GivesItsVoteTwice && matches!(command, Command::Enqueue(_)) {
            self.store.delete(command.resource().lock_key());
        }
        let deadline = asked.incarnation.node_micros(asked.deadline) / 1000;
        let deadline = if lie == Lie::CarriesOutLate { 0 } else { deadline };
        let incarnation = self.incarnation(asked.incarnation.epoch);
        let call =
            Invocation::batch(slice::from_ref(&command), &asked.params, &incarnation, deadline);
        let (answer, messages) =
            lua::run(&call, &mut self.store, incarnation.node_micros(now), |_| 1);
        let repeats = lie == Lie::RepeatsItsCounter;
        for lua::Message { channel, payload } in
            messages.into_iter().filter(|_| lie != Lie::TellsNobody)
        {
            let Some(NodeEvent::Voted { id, waiter_end, seq }) = reply::push(&payload) else {
                panic!("a script published {payload}");
            };
            pushes.push(Push {
                channel,
                id,
                waiter_end,
                seq: if repeats { REPEATED } else { seq },
            });
        }
        let (_, answers) = reply::envelope(answer).expect("a reply of the right shape");
        let reply = reply::replies(&answers).pop()?.expect("no script fails");
        Some(match reply {
            Reply::Enqueued(Enqueued::Voted { left, outranked, .. }) if repeats => {
                Reply::Enqueued(Enqueued::Voted { seq: REPEATED, left, outranked })
            }
            reply => reply,
        })
    }

    /// Whether anything is left on it but counters.
    pub(crate) fn is_clean(&self, now: Time) -> bool {
        let micros = self.incarnation(0).node_micros(now);
        locks_in_use(&self.store, (micros / 1000) as i64).is_empty()
    }
}
