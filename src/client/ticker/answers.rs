//! What the ticker does when a call has ended: it resends the call, or delivers the outcome to its requests.

use futures::{FutureExt, StreamExt};

use super::Ticker;
use crate::{
    client::batch::{Answered, Batch, side_by_side},
    error::NodeError,
    telemetry,
    time::Time,
};

/// How many times a call is sent again after [`NodeError::Late`]: its deadline had passed by the node's clock, or the
/// node did not know the script.
const MOST_LATE: u8 = 3;

/// How many answers the ticker handles before it sends new commands.
const ANSWERS_AT_ONCE: usize = 256;

impl Ticker {
    /// Handles the calls that have ended.
    pub(super) fn take_answers(&mut self) {
        let mut taken = 0;
        while taken < ANSWERS_AT_ONCE
            && let Some(Some(answered)) = self.calls.next().now_or_never()
        {
            self.on_answered(answered);
            taken += 1;
        }
        self.deliver();
    }

    /// Collects a batch's outcome for [`deliver`](Self::deliver). The batch is resent if it did not run because of a
    /// misjudged clock or a missing script. A server refuses a whole batch if the user may not access one of its keys;
    /// the commands are then resent individually, so that the other leases survive. Commands that are no longer wanted
    /// are skipped, because their release may already have run (C3).
    pub(super) fn on_answered(&mut self, answered: Answered) {
        let Answered { batch, outcome } = &answered;
        // A request must get one node's answers in the order in which they came.
        if self.answered.iter().any(|earlier| earlier.batch.node == batch.node) {
            self.deliver();
        }
        let now = self.nodes.clock.now();
        let size = batch.size();
        self.send_queues.ended(batch.node, batch.lane, size);
        match outcome {
            Err(NodeError::Late) if batch.late < MOST_LATE => {
                self.resend(answered.batch, &NodeError::Late, size, now);
            }
            Err(error @ NodeError::Refused(code)) if size > 1 && code == "NOPERM" => {
                let error = error.clone();
                self.resend(answered.batch, &error, 1, now);
            }
            _ => {
                self.report(&answered);
                self.answered.push(answered);
            }
        }
    }

    /// Resends the commands that are still wanted, in batches of `at_a_time`.
    fn resend(&mut self, batch: Batch, error: &NodeError, at_a_time: usize, now: Time) {
        let timeout = batch.timeout();
        let mut wanted = Vec::with_capacity(batch.commands.len());
        let items = batch.commands.into_iter();
        let items = items.map(|(key, sent)| (key, (key, sent)));
        self.requests.each_on([batch.node], items, |request, cx, (key, sent)| {
            if request.resend(&sent, error, cx) {
                wanted.push((key, sent));
            }
        });
        let params = self.nodes.params(now);
        let mut wanted = wanted.into_iter().peekable();
        while wanted.peek().is_some() {
            let batch = Batch {
                commands: wanted.by_ref().take(at_a_time).collect(),
                sent: now,
                deadline: now.plus(timeout),
                late: batch.late + u8::from(*error == NodeError::Late),
                ..batch
            };
            self.send(batch, params);
        }
    }

    /// Reports a call that stays late, and a node that refuses commands. The node reports other failures itself.
    fn report(&self, Answered { batch, outcome }: &Answered) {
        let (nodes, node) = (&self.nodes, self.nodes.name(batch.node));
        let failure = match outcome {
            Ok(answer) => answer.value.iter().find_map(|reply| reply.as_ref().err()),
            Err(error) => Some(error),
        };
        match failure {
            Some(late @ NodeError::Late) => telemetry::node_failed(node, late),
            Some(NodeError::Refused(code)) => {
                telemetry::refuses(node, code, &nodes.limits, nodes.clock.now());
            }
            _ => {}
        }
    }

    /// Gives each request its part of the outcomes that have been collected.
    fn deliver(&mut self) {
        let answered = &self.answered;
        let parts = side_by_side(answered.iter().map(|it| it.batch.commands.len()));
        let parts = parts.map(|(list, position)| {
            let (key, sent) = &answered[list].batch.commands[position];
            (*key, (sent, &answered[list], position))
        });
        let nodes = answered.iter().map(|it| it.batch.node);
        self.requests.each_on(nodes, parts, |request, cx, (sent, answered, position)| {
            request.on_reply(sent, cx, answered.outcome_of(position));
        });
        self.answered.clear();
    }
}
