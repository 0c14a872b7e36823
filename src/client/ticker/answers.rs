//! What the ticker does when a call has ended: it resends the call, or delivers the outcome to its requests.

use std::collections::BTreeMap;

use futures::{FutureExt, StreamExt};

use super::Ticker;
use crate::{
    client::batch::{Answered, Batch, side_by_side},
    error::NodeError,
    request::{Cx, Request},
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
        self.prompt_unheard();
    }

    /// Makes this client's first waiter poll in each line where it may have missed its turn.
    fn prompt_unheard(&mut self) {
        if self.unheard.is_empty() {
            return;
        }
        let (unheard, mut first) = (std::mem::take(&mut self.unheard), BTreeMap::new());
        self.requests.scan(|key, request| {
            if let Some(number) = request.waits_with()
                && let Some(resource) = unheard.get(request.resource())
            {
                let first = first.entry(resource).or_insert((number, key));
                *first = (number, key).min(*first);
            }
        });
        let first = first.into_values().map(|(_, key)| (key, ()));
        self.requests.each(first, |request, _, ()| request.mark_all_due());
    }

    /// Collects a batch's outcome for [`deliver`](Self::deliver). The batch is resent if it did not run because of a
    /// misjudged clock or a missing script. If one bad key may have failed the batch, its commands are resent
    /// individually, so that the other leases survive. Commands that are no longer wanted are skipped, because their
    /// release may already have run (C3).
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
            Err(error) if size > 1 && error.may_be_of_one_key() => {
                let error = error.clone();
                self.resend(answered.batch, &error, 1, now);
            }
            _ => {
                if let Err(error) = outcome {
                    self.on_failed(batch, error);
                }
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

    /// Handles a failure that is final for the batch.
    fn on_failed(&mut self, batch: &Batch, error: &NodeError) {
        let (nodes, node) = (&self.nodes, batch.node);
        match (error, &batch.commands[..]) {
            (NodeError::Late, _) => telemetry::node_failed(nodes.name(node), error),
            (NodeError::Refused(code), _) => {
                telemetry::refuses(nodes.name(node), code, &nodes.limits, nodes.clock.now());
            }
            // The answer to an unbatched release may have announced a vote for this client's next waiter. The timeout
            // discarded that answer, so the waiter must poll.
            (NodeError::TimedOut, [(key, only)]) if only.command.is_final_release() => {
                let unheard = |request: &Request, _: Cx<'_>| {
                    (!request.is_released_on_quorum()).then(|| request.resource().clone())
                };
                self.unheard.extend(self.requests.look(*key, unheard).flatten());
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
