//! A server: a memory node's store under the real scripts, with a clock, restarts and optional
//! bugs.

use std::{cell::RefCell, collections::HashMap, slice};

use super::{
    client::channel_of,
    scenario::{Scenario, TIMING},
    shared::{Shared, digest},
};
use crate::{
    error::Cause,
    node::codec::{self, Invocation},
    proto::{
        id::Kind,
        message::{Command, List, Op, Push, Reply},
        nodes::{Incarnation, NodeClock, SessionInfo},
        request::Request,
        time::Time,
    },
    testing::store::Store,
    tests::invoke,
};

/// A deliberate bug in all servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Lie {
    None,
    /// It forgets who has its vote on every enqueue.
    GivesItsVoteTwice,
    /// It runs a command however late that comes.
    IgnoresDeadlines,
    /// It confirms a release, and does nothing.
    KeepsWhatIsReleased,
    /// It always reports the same counter.
    RepeatsItsCounter,
    /// It gives later requests lower tickets.
    LetsNewcomersFirst,
    /// Its pushes arrive with the expiry of the last command, whichever place got the vote.
    RestampsPushes,
    /// It claims to be as old as its first incarnation.
    HidesItsRestart,
    /// It replies to a scan with an empty list.
    ListsNobody,
    /// It pushes nothing. This one breaks no promise.
    TellsNobody,
}

/// A command in flight, with its deadline on the server's clock.
#[derive(Clone, Debug, PartialEq, Hash)]
pub(super) struct Call {
    pub(super) command: Command,
    pub(super) deadline: u64,
}

/// What a server has for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Has {
    Nothing,
    Place,
    Vote,
}

#[derive(Clone, Debug, PartialEq, Hash)]
pub(super) struct Server {
    store: Shared<Store>,
    /// The store before its last change, if a restart may bring that back.
    backup: Option<Shared<Store>>,
    /// How often the server has restarted, and when its first and current incarnations began.
    pub(super) restarts: u64,
    deployed: Time,
    pub(super) started: Time,
    clock: Clock,
}

/// A server's clock.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(super) struct Clock {
    /// Its reading at [`Time::ORIGIN`].
    pub(super) origin_micros: u64,
    /// Its rate. An exact clock has 1000.
    pub(super) micros_per_milli: u64,
}

/// The counter that [`Lie::RepeatsItsCounter`] reports.
const REPEATED_COUNTER: u64 = 1 << 52;

/// The reply to a call, and the pushes that the call caused.
type Outcome = (Result<Reply, Cause>, Vec<Push>);

thread_local! {
    /// The results of earlier calls, keyed by all their inputs. Most calls recur in thousands of
    /// states.
    static RESULTS: RefCell<HashMap<u64, (Shared<Store>, Outcome)>> = RefCell::default();
}

impl Server {
    pub(super) fn new(started: Time, clock: Clock, keeps_backup: bool) -> Self {
        Self {
            store: Shared::default(),
            backup: keeps_backup.then(Shared::default),
            restarts: 0,
            deployed: started,
            started,
            clock,
        }
    }

    pub(super) fn clock(&self, now: Time) -> NodeClock {
        let elapsed = now.since(Time::ORIGIN).as_micros() as u64;
        NodeClock {
            micros: self.clock.origin_micros + elapsed * self.clock.micros_per_milli / 1000,
            at: now,
        }
    }

    pub(super) fn millis(&self, now: Time) -> u64 {
        self.clock(now).micros / 1000
    }

    /// The result of a handshake.
    pub(super) fn session(&self, session_id: u64, now: Time, scenario: &Scenario) -> SessionInfo {
        let start = if scenario.lie == Lie::HidesItsRestart {
            self.deployed
        } else {
            self.started
        };
        let incarnation = Incarnation {
            id: Some(self.restarts + 1),
            earliest_start: start,
            latest_start: start,
            has_uptime: true,
        };

        let grace_end = start.plus(TIMING.restart_grace);
        SessionInfo {
            id: session_id,
            incarnation,
            clock: self.clock(now),
            pushes: true,
            takeover: None,
            // The model's servers hide nothing, and never overlap.
            restores_until: scenario.wait_after_cold_start.then_some(grace_end),
        }
    }

    /// Restarts without its last change if it keeps a backup, or else with no data.
    pub(super) fn restart(&mut self, now: Time) {
        self.store = self.backup.clone().unwrap_or_default();
        self.restarts += 1;
        self.started = now;
    }

    /// Runs a call. Bit n of `listeners` says that client n is connected.
    pub(super) fn run(&mut self, call: &Call, now: Time, listeners: u8, lie: Lie) -> Outcome {
        let micros = self.clock(now).micros;
        let key = digest(&(&self.store, call, micros, listeners, lie));
        let (store, outcome) = RESULTS.with_borrow_mut(|results| {
            if results.len() > 50_000 {
                results.clear();
            }
            let result = results.entry(key).or_insert_with(|| {
                let mut store = self.store.clone();
                let outcome = run(&mut store, call.clone(), micros, listeners, lie);
                (store, outcome)
            });
            result.clone()
        });
        let before = std::mem::replace(&mut self.store, store);

        if self.backup.is_some() && before != self.store {
            self.backup = Some(before);
        }
        outcome
    }

    /// Reads the keys as `common.lua` describes them.
    pub(super) fn has(&self, request: &Request, now: Time) -> Has {
        let [key, _, waiters, _] = request.resource().keys();
        let id = request.id().text();
        let now = self.millis(now) as i64;
        if request.id().kind() == Kind::Exclusive && self.store.get(now, key) == Ok(Some(id)) {
            return Has::Vote;
        }

        // A negative score is a shared vote, and says when that ends.
        let waiters = self.store.members(now, waiters).expect("a sorted set");
        match waiters.iter().find(|(_, other)| other == id) {
            Some((expiry, _)) if *expiry > now => Has::Place,
            Some((expiry, _)) if -expiry > now => Has::Vote,
            _ => Has::Nothing,
        }
    }
}

/// Runs a call through the real scripts, and applies `lie` to its command and to its outcome.
fn run(store: &mut Store, call: Call, micros: u64, listeners: u8, lie: Lie) -> Outcome {
    let Call {
        mut command,
        mut deadline,
    } = call;

    match (lie, command.op) {
        (Lie::KeepsWhatIsReleased, Op::Release) => {
            return (Ok(Reply::Released { found: true }), Vec::new());
        }
        (Lie::GivesItsVoteTwice, Op::Enqueue) => store.delete(command.resource.keys()[0]),
        (Lie::LetsNewcomersFirst, Op::Enqueue) => {
            command.ticket = Some(100 - u64::from(command.id.uuid().as_bytes()[0]));
        }
        (Lie::IgnoresDeadlines, _) => deadline = micros,
        _ => {}
    }
    let listens = |client: &usize| listeners >> client & 1 == 1;
    let subscribers = |channel: &str| {
        (0..8)
            .filter(listens)
            .filter(|client| channel_of(*client) == channel)
            .count()
    };

    let batch = Invocation::batch(slice::from_ref(&command), deadline, 3, "");
    let (reply, messages) = invoke(&batch, store, micros, subscribers);

    let (_, answers) = codec::envelope(reply).expect("a clock and answers");
    let reply = codec::replies(&answers)
        .pop()
        .map(|reply| reply.expect("no command fails"));
    let mut reply = reply.ok_or(Cause::Late);
    let mut pushes: Vec<Push> = messages
        .iter()
        .map(|message| codec::push(&message.payload, None).expect("a push"))
        .collect();

    if lie == Lie::TellsNobody {
        pushes.clear();
    }
    if lie == Lie::RepeatsItsCounter {
        for push in &mut pushes {
            push.counter = REPEATED_COUNTER;
        }
    }
    match (lie, &mut reply) {
        (Lie::RepeatsItsCounter, Ok(Reply::Voted { counter, .. })) => *counter = REPEATED_COUNTER,
        (
            Lie::ListsNobody,
            Ok(Reply::Voted {
                owners: Some(list), ..
            }),
        ) => *list = List::default(),
        _ => {}
    }
    (reply, pushes)
}
