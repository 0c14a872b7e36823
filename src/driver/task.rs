//! The background task of one partition.
//!
//! The task runs on the runtime that created the client. It ends when the last handle is gone and
//! nothing is left to release. If it stops earlier, every call to the client fails.

use std::{
    iter,
    panic::{AssertUnwindSafe, resume_unwind},
    sync::Arc,
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    sync::mpsc,
    task::{coop::consume_budget, unconstrained, yield_now},
};

use super::{batch::Batch, table::Table};
use crate::{
    error::Cause,
    node::{
        Context, Node, Pushed,
        codec::{self, Invocation},
    },
    proto::{id::ClientId, message::Reply, nodes::Nodes, timing::LONGEST_SLEEP},
    runtime::spawn,
    telemetry,
};

/// How many pushes, and how many completed calls, the driver handles before it sends new commands.
const PER_TURN: usize = 256;

/// What all handles, tickets and guards of one partition share. The task runs at least as long as
/// this lives.
pub(crate) struct Driver {
    pub(crate) table: Arc<Table>,
    pub(crate) id: ClientId,
}

impl Driver {
    /// Starts the task on the current runtime. `known` is the state of `nodes` so far.
    pub(crate) fn start(
        nodes: Vec<Node>,
        known: Nodes,
        context: Context,
        id: ClientId,
        pushes: mpsc::Receiver<Pushed>,
    ) -> Self {
        telemetry::meter::describe();
        let table = Arc::new(Table::new(nodes, known, context));

        // This is created outside the future, so that it fires even if the runtime drops the task
        // before its first poll.
        let guard = StopOnDrop {
            table: table.clone(),
        };
        spawn(async move {
            let driving = AssertUnwindSafe(drive(&guard.table, pushes));
            if let Err(panic) = driving.catch_unwind().await {
                guard.table.stop("its background task has panicked");
                resume_unwind(panic);
            }
            drop(guard);
        });

        Self { table, id }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.table.close();
    }
}

/// Marks the driver as stopped, however its task ends.
struct StopOnDrop {
    table: Arc<Table>,
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.table
            .stop("the runtime on which it was made has ended");
    }
}

/// A call that has ended.
struct Completed {
    batch: Batch,
    /// The reply to each command, or why the call as a whole has failed.
    outcome: Result<Vec<Result<Reply, Cause>>, Cause>,
}

impl Completed {
    /// The failure of the call, or else that of its first command that has failed.
    fn first_failure(&self) -> Option<&Cause> {
        match &self.outcome {
            Ok(replies) => replies.iter().find_map(|reply| reply.as_ref().err()),
            Err(cause) => Some(cause),
        }
    }
}

/// The calls in flight. A call is sent when it is first polled, which happens in the order of
/// insertion.
type Calls = FuturesUnordered<BoxFuture<'static, Completed>>;

/// Serves the table until it is closed and empty, and then leaves the nodes' terms.
async fn drive(table: &Table, mut pushes: mpsc::Receiver<Pushed>) {
    serve(table, &mut pushes, || table.is_unused()).await;

    // The client may follow a failover before it leaves, and must then repeat its releases (R16).
    tokio::select! {
        biased;
        () = table.leave() => {}
        () = serve(table, &mut pushes, || false) => {}
    }
}

/// Sends commands and delivers replies, until the driver `is_done`.
async fn serve(table: &Table, pushes: &mut mpsc::Receiver<Pushed>, is_done: impl Fn() -> bool) {
    let mut calls = Calls::new();
    let mut pushed = Vec::new();
    let mut batches = Vec::new();

    while !is_done() {
        // Pushes come before replies, which may arrive without a break. Pushes are few, and each
        // may be a handoff.
        let wake_at = table.plan_sleep(table.clock.now().plus(LONGEST_SLEEP));
        let completed = tokio::select! {
            biased;
            _ = pushes.recv_many(&mut pushed, PER_TURN), if !pushes.is_closed() => None,
            Some(call) = calls.next() => Some(call),
            () = table.inbox.notify.notified() => None,
            () = table.clock.sleep_until(wake_at) => None,
        };

        table.wake(pushed.drain(..));
        if let Some(call) = completed {
            deliver(table, call, &calls);
        }
        deliver_completed(table, &mut calls);

        // Under load, let the connections' tasks run, and let other callers add to the next batch.
        // Yield before the next calls are made, because their deadlines run from then on.
        if table.is_crowded() {
            yield_now().await;
        } else {
            consume_budget().await;
        }

        table.collect(&mut batches);
        for batch in batches.drain(..) {
            calls.push(send(table, batch));
        }
    }
}

/// Delivers the calls that have completed by now.
fn deliver_completed(table: &Table, calls: &mut Calls) {
    for _ in 0..PER_TURN {
        let Some(Some(call)) = calls.next().now_or_never() else {
            return;
        };
        deliver(table, call, calls);
    }
}

/// Gives the requests of a call their replies, or the call's failure, and logs the first failure.
fn deliver(table: &Table, call: Completed, calls: &Calls) {
    if let Some(cause) = call.first_failure() {
        let node = &table.nodes[call.batch.node];
        telemetry::call_failed(node.name(), cause, &table.limits, table.clock.now());
    }

    let Completed { batch, outcome } = call;
    match outcome {
        Ok(replies) => table.deliver(&batch, replies.into_iter()),
        // A server refuses a whole call if the user may not access one of its keys. The other
        // leases must survive, so each command is sent again by itself.
        Err(Cause::Refused { code, .. }) if code == "NOPERM" && batch.commands.len() > 1 => {
            for single in batch.split() {
                calls.push(send(table, single));
            }
        }
        Err(cause) => table.deliver(&batch, iter::repeat(Err(cause))),
    }
}

/// The script call that carries a batch to its node. It yields the batch along with the outcome, so
/// that the replies can be matched to their requests.
fn send(table: &Table, batch: Batch) -> BoxFuture<'static, Completed> {
    let invocation = Invocation::batch(
        &batch.commands,
        batch.node_deadline.as_millis(),
        table.nodes.len(),
        &table.settings.key_prefix,
    );
    let call = table.nodes[batch.node].call(batch.session_id, invocation, batch.deadline);

    let complete = |answers: Result<Vec<_>, Cause>| Completed {
        batch,
        outcome: answers.map(|answers| codec::replies(&answers)),
    };

    // Calls are sent in the order of their first polls. If Tokio's cooperative budget put one off,
    // a new request could overtake the release before it, and find the lock still taken.
    unconstrained(call).map(complete).boxed()
}
