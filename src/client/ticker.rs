//! The ticker sends the commands of a client's requests, and receives all answers and pushes.
//!
//! Each client has one such task. It takes due requests from the table, builds each command just before sending,
//! batches commands per node, and delivers the answers. The state on the nodes thus does not depend on whether a caller
//! polls its future (C4, L6). Commands go out in the order they were built (C3), and bursts are paced (`send_queues`).
//! A slow node never delays another. If the ticker stops early, every call to the client fails.

use std::{
    future,
    panic::{AssertUnwindSafe, resume_unwind},
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    sync::mpsc,
    task::{coop::consume_budget, yield_now},
};

use crate::{
    client::{
        batch::{self, Answered, Batch, Commands},
        nodes::Nodes,
        requests::Requests,
        send_queues::SendQueues,
    },
    error::ClientStopped,
    holder::ParsedId,
    message::CallParams,
    node::{BATCH, Node, NodeEvent},
    quorum::{NodeIndex, PerNode},
    request::servers::are_stale,
};

mod answers;

/// The longest the ticker sleeps. Timers stop while the machine is suspended, but leases go on expiring. The ticker
/// therefore reads the clock regularly, ends the expired leases, and so wakes the callers of `lost` (S3).
const LONGEST_SLEEP: Duration = Duration::from_secs(1);

/// How many events the ticker handles before it sends new commands.
const EVENTS_AT_ONCE: usize = 256;

/// Receives pushes and connection events from the nodes.
pub(crate) type EventReceiver = mpsc::Receiver<(NodeIndex, NodeEvent)>;

/// Serves the table until it is closed and empty.
pub(crate) fn run(requests: Arc<Requests>, events: EventReceiver) -> impl Future<Output = ()> {
    // Created outside the future, so that it fires even if the runtime drops the task before its first poll.
    let stop = StopOnDrop(requests.clone());
    async move {
        let served = Ticker::new(requests.clone()).serve(events);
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
    /// The calls in flight. A call is sent when it is first polled, which happens in the order of insertion (C3).
    calls: FuturesUnordered<BoxFuture<'static, Answered>>,
    /// Outcomes that have not been delivered yet, at most one per node.
    answered: Vec<Answered>,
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
            requests,
            nodes,
            calls: FuturesUnordered::new(),
            answered: Vec::new(),
        }
    }

    async fn serve(mut self, mut events: EventReceiver) {
        let mut heard = Vec::with_capacity(EVENTS_AT_ONCE);
        let clock = self.nodes.clock;
        let mut has_more = false;
        while let Some(wake_at) = self.requests.plan_wakeup(clock.now().plus(LONGEST_SLEEP)) {
            tokio::select! {
                biased;
                // Events come before answers, which may never run out. Events are few, and each may be a handoff.
                _ = events.recv_many(&mut heard, EVENTS_AT_ONCE), if !events.is_closed() => {
                    self.note_reconnects();
                    heard.drain(..).for_each(|(node, event)| self.on_event(node, event));
                }
                Some(answered) = self.calls.next() => self.on_answered(answered),
                () = future::ready(()), if has_more => {}
                () = self.requests.changed() => {}
                () = clock.sleep_until(wake_at) => {}
            }
            self.take_answers();
            // Under load, let the connections' tasks run, and let other callers add to the next batch. Yield before the
            // next calls are made, because their deadlines run from then on.
            if self.send_queues.is_crowded() {
                yield_now().await;
            } else {
                consume_budget().await;
            }
            self.queue_due();
            has_more = self.send_queued();
        }
    }

    /// Puts every due request into the send queues of the nodes that it has to ask.
    fn queue_due(&mut self) {
        while self.requests.take_due(&mut self.send_queues) {}
    }

    /// Sends one batch's worth of queued commands to each node that has room, and returns whether there may be more to
    /// send. Building a whole burst first would use up the timeouts of its first commands.
    fn send_queued(&mut self) -> bool {
        // Read the clock before `next_commands` does, so that a command's deadline is never later than the one its
        // request records.
        let sent = self.nodes.clock.now();
        let selected = self.send_queues.next(BATCH);
        if selected.is_empty() {
            return false;
        }
        let lanes: PerNode<_> = selected.iter().map(|it| (it.node, it.lane)).collect();
        let mut commands: PerNode<_> =
            selected.iter().map(|it| Commands::with_capacity(it.keys.len())).collect();
        self.requests.next_commands(&selected, &mut commands);
        drop(selected);
        // All nodes get the same parameters, so that their counters start from the same value.
        let mut params = self.nodes.params(self.nodes.clock.now());
        for ((node, lane), commands) in lanes.into_iter().zip(commands.drain(..)) {
            for batch in batch::of(node, lane, commands, sent) {
                let now = self.nodes.clock.now();
                if are_stale(&params, now) {
                    params = self.nodes.params(now);
                }
                self.send(batch, params);
            }
        }
        !self.send_queues.is_empty()
    }

    fn send(&mut self, batch: Batch, params: CallParams) {
        let Some(node) = self.nodes.list.get(batch.node) else {
            return;
        };
        self.send_queues.sent(batch.node, batch.lane, batch.size());
        self.calls.push(batch.send(&**node, params));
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
