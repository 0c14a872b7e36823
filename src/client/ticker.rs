//! The ticker sends the commands of a client's requests, and receives all answers and pushes.
//!
//! Each client has one such task. It takes due requests from the table, builds each command just before sending,
//! batches commands per node, and delivers the answers. The state on the nodes thus does not depend on whether a caller
//! polls its future (C4, L6). Commands go out in the order they were built (C3), and bursts are paced (`send_queues`).
//! A slow node never delays another. If the ticker stops early, every call to the client fails.

use std::{
    collections::BTreeSet,
    future::{Future, poll_fn},
    panic::{AssertUnwindSafe, resume_unwind},
    pin::pin,
    sync::Arc,
    task::{Poll, ready},
    time::Duration,
};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::mpsc,
    task::{unconstrained, yield_now},
};

use crate::{
    client::{
        batch::{self, Answered, Batch, Commands, OpenCall},
        nodes::Nodes,
        requests::Requests,
        send_queues::SendQueues,
    },
    error::ClientStopped,
    holder::ParsedId,
    message::CallParams,
    node::{BATCH, Node, NodeEvent, Payload},
    quorum::{NodeIndex, PerNode},
    request::servers::are_stale,
    resource::Resource,
    time::Time,
};

mod answers;

/// The longest the ticker sleeps. Timers stop while the machine is suspended, but leases go on expiring. The ticker
/// therefore reads the clock regularly, ends the expired leases, and so wakes the callers of `lost` (S3).
const LONGEST_SLEEP: Duration = Duration::from_secs(1);

/// The deadline when no call is open.
const NEVER: Duration = Duration::from_secs(86_400);

/// How many events the ticker handles before it sends new commands.
const EVENTS_AT_ONCE: usize = 256;

/// How many loop iterations the ticker runs before yielding.
const TURNS_AT_ONCE: u64 = 16;

/// The longest the ticker runs without yielding. Starved connection tasks would read no answers, and the servers would
/// seem silent.
const LONGEST_AT_ONCE: Duration = Duration::from_millis(1);

/// A deadline that is noticed later than this was missed because this process stalled, not because the node was slow.
const STALL: Duration = Duration::from_millis(3);

/// The minimum extra time for reading answers that arrived during a stall.
const CATCH_UP: Duration = Duration::from_millis(10);

/// The total extra time allowed for repeated stalls, since thousands of tasks may run before the connection tasks.
/// Detecting a silent node is delayed by at most this much, plus the stalls themselves.
const MAX_CATCH_UP: Duration = Duration::from_millis(200);

/// Receives pushes and connection events from the nodes.
pub(crate) type EventReceiver = mpsc::Receiver<(NodeIndex, NodeEvent)>;

/// Serves the table until it is closed and empty.
pub(crate) fn run(requests: Arc<Requests>, events: EventReceiver) -> impl Future<Output = ()> {
    // Created outside the future, so that it fires even if the runtime drops the task before its first poll.
    let stop = StopOnDrop(requests.clone());
    async move {
        // If tokio's coop budget ran out midway, calls could be sent out of order, and a release could overtake the
        // command it undoes (C3).
        let served = unconstrained(Ticker::new(requests.clone()).serve(events));
        let served = AssertUnwindSafe(served).catch_unwind().await;
        if let Err(panic) = served {
            requests.stop(ClientStopped::Panicked);
            resume_unwind(panic);
        }
        drop(stop);
    }
}

/// Marks the ticker as stopped, however its task ends.
struct StopOnDrop(Arc<Requests>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop(ClientStopped::RuntimeEnded);
    }
}

struct Ticker {
    requests: Arc<Requests>,
    nodes: Arc<Nodes>,
    send_queues: SendQueues,
    calls: FuturesUnordered<OpenCall>,
    /// The commands of the last call, which the next node may get too.
    payload: Payload,
    /// Outcomes that have not been delivered yet, at most one per node.
    answered: Vec<Answered>,
    /// The resources whose release has just timed out.
    unheard: BTreeSet<Arc<Resource>>,
    /// No open call has a deadline before this.
    first_deadline: Time,
    /// The extra time given to overdue calls because this process stalled.
    given: Duration,
    /// The last connection epoch of each node that was reported to the requests.
    epochs: Vec<u64>,
}

impl Ticker {
    fn new(requests: Arc<Requests>) -> Self {
        let nodes = requests.nodes().clone();
        let epoch = |node: &Arc<dyn Node>| node.incarnation().map_or(0, |now| now.epoch);
        Self {
            // No request exists yet, so none can have missed a reconnect.
            epochs: nodes.list.iter().map(epoch).collect(),
            send_queues: SendQueues::new(nodes.quorum),
            first_deadline: Time::ORIGIN,
            given: Duration::ZERO,
            requests,
            nodes,
            calls: FuturesUnordered::new(),
            payload: Payload::default(),
            answered: Vec::new(),
            unheard: BTreeSet::new(),
        }
    }

    async fn serve(mut self, mut events: EventReceiver) {
        let mut heard = Vec::with_capacity(EVENTS_AT_ONCE);
        let clock = self.nodes.clock;
        // Reset a running timer only to an earlier time: a needless wakeup costs less than a reset per call.
        let (mut timer, mut fires_at) = (pin!(clock.sleep_until(Time::ORIGIN)), None);
        let (mut woken, mut busy, mut turns) = (clock.now(), Duration::ZERO, 0);
        loop {
            // This also polls, and so starts, the calls that the previous iteration created.
            let was_answered = self.take_answers();
            let now = clock.now();
            busy += now.since(woken);
            let never = now.plus(NEVER);
            if self.calls.is_empty() {
                (self.first_deadline, self.given) = (never, Duration::ZERO);
            }
            let Some(wake_at) =
                self.requests.plan_wakeup(self.first_deadline.min(now.plus(LONGEST_SLEEP)))
            else {
                return;
            };
            let has_work = was_answered || wake_at <= now;
            if !has_work && fires_at.is_none_or(|at| wake_at < at) {
                timer.set(clock.sleep_until(wake_at));
                fires_at = Some(wake_at);
            }
            let sleep = poll_fn(|cx| {
                if !has_work {
                    turns = 0;
                    ready!(timer.as_mut().poll(cx));
                    fires_at = None;
                }
                Poll::Ready(())
            });
            tokio::select! {
                biased;
                // Events come before answers, which may never run out. Events are few, and each may be a handoff.
                _ = events.recv_many(&mut heard, EVENTS_AT_ONCE), if !events.is_closed() => {
                    self.note_reconnects();
                    heard.drain(..).for_each(|(node, event)| self.on_event(node, event));
                }
                Some(answered) = self.calls.next() => self.on_answered(answered),
                () = self.requests.changed() => {}
                () = sleep => {}
            }
            woken = clock.now();
            self.time_out(woken);
            self.take_answers();
            turns += 1;
            // Under load, also yield so that other callers can add to the next batch.
            if turns >= TURNS_AT_ONCE || busy >= LONGEST_AT_ONCE || self.send_queues.is_crowded() {
                // Yield before the next calls are made, because their deadlines run from then on.
                yield_now().await;
                (woken, busy, turns) = (clock.now(), Duration::ZERO, 0);
            }
            self.queue_due();
            self.send_queued();
        }
    }

    /// Wakes the calls whose deadline has come: they have no timers of their own.
    fn time_out(&mut self, now: Time) {
        if now < self.first_deadline {
            return;
        }
        let late = now.since(self.first_deadline);
        if late > STALL && self.given < MAX_CATCH_UP {
            let more = late.max(CATCH_UP).min(MAX_CATCH_UP - self.given);
            self.given += more;
            self.first_deadline = now.plus(more);
            return;
        }
        self.given = Duration::ZERO;
        self.first_deadline = now.plus(NEVER);
        for call in self.calls.iter() {
            let again = if call.deadline() <= now {
                call.wake();
                // A call that has not been polled yet has no waker, so check it again later.
                now.plus(CATCH_UP)
            } else {
                call.deadline()
            };
            self.first_deadline = self.first_deadline.min(again);
        }
    }

    /// Puts every due request into the send queues of the nodes that it has to ask.
    fn queue_due(&mut self) {
        while self.requests.take_due(&mut self.send_queues) {}
    }

    /// Sends as many queued commands as the limits allow.
    fn send_queued(&mut self) {
        let mut params = None;
        loop {
            // Read the clock before `next_commands` does, so that a command's deadline is never later than the one its
            // request records.
            let sent = self.nodes.clock.now();
            let selected = self.send_queues.next(BATCH);
            if selected.is_empty() {
                return self.payload.clear();
            }
            let lanes: PerNode<_> = selected.iter().map(|it| (it.node, it.lane)).collect();
            let mut commands: PerNode<_> =
                selected.iter().map(|it| Commands::with_capacity(it.keys.len())).collect();
            self.requests.next_commands(&selected, &mut commands);
            drop(selected);
            let mut send = |batch| {
                let now = self.nodes.clock.now();
                params.take_if(|params| are_stale(params, now));
                let params = params.get_or_insert_with(|| self.nodes.params(now));
                self.send(batch, *params);
            };
            for ((node, lane), commands) in lanes.into_iter().zip(commands.drain(..)) {
                batch::of(node, lane, commands, sent).for_each(&mut send);
            }
        }
    }

    fn send(&mut self, batch: Batch, params: CallParams) {
        let Some(node) = self.nodes.list.get(batch.node) else {
            return;
        };
        self.first_deadline = self.first_deadline.min(batch.deadline);
        self.send_queues.sent(batch.node, batch.lane, batch.size());
        self.calls.push(batch.send(&**node, &mut self.payload, params));
    }

    /// Notifies every request of reconnected nodes. Compares epochs, because events may be lost.
    fn note_reconnects(&mut self) {
        for (index, (known, node)) in self.epochs.iter_mut().zip(&self.nodes.list).enumerate() {
            let Ok(incarnation) = node.incarnation() else {
                continue;
            };
            if std::mem::replace(known, incarnation.epoch) != incarnation.epoch {
                self.requests.refresh_servers();
                let all = self.requests.all();
                self.requests.each(all, |request, _, ()| request.on_reconnect(index));
            }
        }
    }

    fn on_event(&mut self, node: NodeIndex, event: NodeEvent) {
        let requests = &self.requests;
        match event {
            NodeEvent::Voted { id, waiter_end, seq } => {
                // A push over a connection that has ended may come from a run of the server that this client does not
                // know. The request asks the node instead (S5).
                let connected =
                    self.nodes.list.get(node).is_some_and(|it| it.incarnation().is_ok());
                let waiter_end = if connected { waiter_end } else { 0 };
                let key = ParsedId::of(&id).and_then(|parts| requests.find(parts.uuid));
                if let Some(key) = key {
                    requests.each_on([node], [(key, ())], |request, cx, ()| {
                        request.on_push(node, &id, waiter_end, seq, cx);
                    });
                }
            }
            // `note_reconnects` notifies the requests.
            NodeEvent::Up => requests.refresh_servers(),
        }
    }
}
