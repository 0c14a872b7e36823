//! The driver: the background task of one partition, and the handles on its requests.
//!
//! The driver sends the commands of all requests in batches, and delivers all replies and pushes.
//! The state on the nodes thus does not depend on whether a caller polls its future (C4, L6), and a
//! slow node never delays another. The task runs on the runtime that created the client. It ends
//! when the last handle is gone and nothing is left to release. If it stops earlier, every call to
//! the client fails.

pub(crate) mod partitions;
mod queues;
pub(crate) mod releases;
mod table;

use std::{
    iter,
    panic::{AssertUnwindSafe, resume_unwind},
    sync::{Arc, Weak},
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use smallvec::SmallVec;
use tokio::{
    sync::mpsc,
    task::{coop::consume_budget, unconstrained, yield_now},
};

pub(crate) use self::table::{Admits, Table};
use self::{
    queues::Lane,
    table::{Signal, wait},
};
use crate::{
    error::{Cause, Error, ErrorKind, LeaseLost},
    node::{
        Context, Node, Pushed,
        codec::{self, Invocation},
    },
    proto::{
        id::ClientId,
        message::{Command, Reply},
        nodes::Nodes,
        quorum::NodeIndex,
        request::{CallFailure, Cx, End, Polled, Request, Step},
        resource::Resource,
        time::Time,
        timing::LONGEST_SLEEP,
    },
    runtime::{Clock, spawn},
    telemetry,
};

/// How many pushes, and how many completed calls, the driver handles before it sends new commands.
const PER_TURN: usize = 256;

/// Identifies a request in the table. Keys rise in order of arrival.
type Key = u64;

/// What all handles, tickets and guards of one partition share. The driver runs at least as long as
/// this lives.
pub(crate) struct Driver {
    pub(crate) table: Arc<Table>,
    pub(crate) id: ClientId,
}

impl Driver {
    /// Starts the driver on the current runtime. `known` is the state of `nodes` so far.
    pub(crate) fn start(
        nodes: Vec<Node>,
        known: Nodes,
        context: Context,
        id: ClientId,
        pushes: mpsc::Receiver<Pushed>,
    ) -> Self {
        telemetry::meter::describe();
        let table = Arc::new(Table::new(
            nodes,
            known,
            context.settings,
            context.clock,
            context.inbox,
        ));
        // Created outside the future, so that it fires even if the runtime drops the task before
        // its first poll.
        let stop = StopOnDrop(table.clone());
        spawn(async move {
            if let Err(panic) = AssertUnwindSafe(drive(&stop.0, pushes))
                .catch_unwind()
                .await
            {
                stop.0.stop("its background task has panicked");
                resume_unwind(panic);
            }
            drop(stop);
        });
        Self { table, id }
    }

    /// Adds a request for `resource`, which the driver sends at once. `is_nested` means that the
    /// request comes from work that runs under a lease.
    pub(crate) fn request(
        self: &Arc<Self>,
        resource: &Arc<Resource>,
        is_nested: bool,
        request: impl FnOnce(Cx<'_>) -> Request,
    ) -> Result<Entry, Error> {
        let added = self.table.add(is_nested, request);
        let (key, signal) = added.ok_or_else(|| ErrorKind::ShutDown.for_name(resource.name()))?;
        let entry = Entry {
            driver: self.clone(),
            resource: resource.clone(),
            key,
            signal,
        };
        if self.table.is_stopped() {
            Err(ErrorKind::Stopped.for_name(entry.name()))
        } else {
            Ok(entry)
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.table.close();
    }
}

/// Marks the driver as stopped, however its task ends.
struct StopOnDrop(Arc<Table>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop("the runtime on which it was made has ended");
    }
}

/// The commands of one call, each with the key of its request.
#[derive(Debug)]
struct Batch {
    node: NodeIndex,
    lane: Lane,
    session_id: u64,
    /// The deadline on the client's clock, and in milliseconds of the node's.
    deadline: Time,
    node_deadline: u64,
    keys: SmallVec<[Key; 1]>,
    commands: SmallVec<[Command; 1]>,
}

type Replies = (Batch, Result<Vec<Result<Reply, Cause>>, Cause>);

/// The calls in flight. A call is sent when it is first polled, which happens in the order of
/// insertion.
type Calls = FuturesUnordered<BoxFuture<'static, Replies>>;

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
    let (mut calls, mut pushed, mut batches) = (Calls::new(), Vec::new(), Vec::new());
    while !is_done() {
        let wake_at = table.plan_sleep(table.clock.now().plus(LONGEST_SLEEP));
        let mut answered = None;
        tokio::select! {
            biased;
            // Pushes come before replies, which may arrive without a break. Pushes are few, and
            // each may be a handoff.
            _ = pushes.recv_many(&mut pushed, PER_TURN), if !pushes.is_closed() => {}
            Some(call) = calls.next() => answered = Some(call),
            () = table.inbox.notify.notified() => {}
            () = table.clock.sleep_until(wake_at) => {}
        }
        table.wake(pushed.drain(..));
        for _ in 0..PER_TURN {
            let Some(call) = answered.take().or_else(|| calls.next().now_or_never()?) else {
                break;
            };
            on_replies(table, call, &calls);
        }
        // Under load, let the connections' tasks run, and let other callers add to the next batch.
        // Yield before the next calls are made, because their deadlines run from then on.
        if table.is_crowded() {
            yield_now().await;
        } else {
            consume_budget().await;
        }
        table.collect(&mut batches);
        calls.extend(batches.drain(..).map(|batch| send(table, batch)));
    }
}

fn send(table: &Table, batch: Batch) -> BoxFuture<'static, Replies> {
    let invocation = Invocation::batch(
        &batch.commands,
        batch.node_deadline,
        table.nodes.len(),
        &table.settings.key_prefix,
    );
    // If Tokio's cooperative budget ran out between two calls, a new request could overtake a
    // release.
    let call =
        unconstrained(table.nodes[batch.node].call(batch.session_id, invocation, batch.deadline));
    call.map(|answers| (batch, answers.map(|answers| codec::replies(&answers))))
        .boxed()
}

fn on_replies(table: &Table, (batch, outcome): Replies, calls: &Calls) {
    let failure = outcome
        .as_ref()
        .map_or_else(Some, |all| all.iter().find_map(|it| it.as_ref().err()));
    if let Some(error) = failure {
        telemetry::call_failed(
            table.nodes[batch.node].name(),
            error,
            &table.limits,
            table.clock.now(),
        );
    }
    match outcome {
        Ok(replies) => table.deliver(&batch, replies.into_iter()),
        // A server refuses a whole call if the user may not access one of its keys. The other
        // leases must survive.
        Err(Cause::Refused(code)) if code == "NOPERM" && batch.keys.len() > 1 => {
            for (key, command) in batch.keys.iter().zip(&batch.commands) {
                let (keys, commands) = ([*key].into(), [command.clone()].into());
                calls.push(send(
                    table,
                    Batch {
                        keys,
                        commands,
                        ..batch
                    },
                ));
            }
        }
        Err(error) => table.deliver(&batch, iter::repeat(Err(error))),
    }
}

/// The sole owner of a request. Dropping it ends the request, and the driver releases its votes and
/// places (C1, C3).
pub(crate) struct Entry {
    driver: Arc<Driver>,
    resource: Arc<Resource>,
    key: Key,
    signal: Arc<Signal>,
}

impl Entry {
    pub(crate) fn table(&self) -> &Table {
        &self.driver.table
    }

    /// The name that the request is for.
    pub(crate) fn name(&self) -> &str {
        self.resource.name()
    }

    /// Changes the request. The default is never returned, because the request exists as long as
    /// this entry does.
    pub(crate) fn update<T: Default>(&self, change: impl FnOnce(&mut Request, Cx<'_>) -> T) -> T {
        self.table().update(self.key, change).unwrap_or_default()
    }

    pub(crate) fn look<T: Default>(&self, look: impl FnOnce(&Request, Cx<'_>) -> T) -> T {
        self.table().look(self.key, look).unwrap_or_default()
    }

    /// How much longer the lease is valid; zero unless the request is the holder.
    pub(crate) fn remaining(&self) -> Duration {
        self.table().remaining(self.key)
    }

    /// Polls the request until it is ready. Fails if the driver has stopped before then.
    pub(crate) async fn wait<T>(
        &self,
        poll: impl Fn(&mut Request, Cx<'_>) -> Polled<T>,
    ) -> Result<T, Error> {
        let table = self.table();
        let poll = || match table.update(self.key, &poll) {
            Some(Step::Ready(Ok(value))) => Step::Ready(Ok(value)),
            Some(Step::Ready(Err(CallFailure::Other(kind)))) => Step::Ready(Err(kind)),
            // The nodes of a client that has stopped are not to blame.
            _ if table.is_stopped() => Step::Ready(Err(ErrorKind::Stopped)),
            Some(Step::Ready(Err(CallFailure::NoQuorum(tally)))) => {
                Step::Ready(Err(table.no_quorum(tally)))
            }
            Some(Step::Until(time)) => Step::Until(time),
            None => Step::Until(Time::NEVER),
        };
        let outcome = wait(&self.signal.changed, table.clock, poll).await;
        if outcome.is_err() {
            // A caller that retries a call that fails at once must not starve the runtime.
            consume_budget().await;
        }
        outcome.map_err(|kind| kind.for_name(self.name()))
    }

    /// Prolongs the lease's votes to `min_hold`, and waits until a quorum of the nodes and their
    /// replicas have that (R15).
    pub(crate) async fn store_hold(self: Arc<Self>, min_hold: Duration) -> Result<(), Error> {
        loop {
            let round = self.update(|it, cx| it.prepare_hold(min_hold, cx.now));
            self.wait(|it, cx| it.poll_confirm(round, Time::NEVER, cx))
                .await?;
            if self.replicate(round).await && !self.remaining().is_zero() {
                return Ok(());
            }
        }
    }

    /// Waits until the replicas of a quorum have what those nodes confirmed in `round`. Returns
    /// false if too many sessions have ended.
    async fn replicate(&self, round: u32) -> bool {
        let table = self.table();
        let (mut nodes, mut missing) = (FuturesUnordered::new(), table.quorum().size());
        for (index, node) in table.nodes.iter().enumerate() {
            let session_id = self.look(|request, cx| request.confirmed_over(index, round, cx));
            nodes.extend(session_id.map(|id| node.replicate(id)));
        }
        while missing > 0
            && let Some(has_it) = nodes.next().await
        {
            missing -= usize::from(has_it);
        }
        missing == 0
    }

    pub(crate) fn watch(&self) -> Watch {
        let table = &self.driver.table;
        Watch {
            table: Arc::downgrade(table),
            clock: table.clock,
            key: self.key,
            signal: self.signal.clone(),
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.table().disown(self.key);
    }
}

/// A weak handle on a request, which keeps neither it nor its client alive.
#[derive(Clone)]
pub(crate) struct Watch {
    table: Weak<Table>,
    clock: Clock,
    key: Key,
    signal: Arc<Signal>,
}

impl Watch {
    /// See [`Entry::remaining`].
    pub(crate) fn remaining(&self) -> Duration {
        self.table
            .upgrade()
            .map_or(Duration::ZERO, |table| table.remaining(self.key))
    }

    /// Ends the request, unless a guard has it.
    pub(crate) fn withdraw(&self) {
        if let Some(table) = self.table.upgrade() {
            table.update(self.key, |request, cx| request.withdraw(End::Done, cx));
        }
    }

    /// Lets the lease run out.
    pub(crate) fn stop_renewing(&self) {
        if let Some(table) = self.table.upgrade() {
            table.update(self.key, |request, _| request.set_auto_extend(false));
        }
    }

    pub(crate) fn now(&self) -> Time {
        self.clock.now()
    }

    /// Until when the lease is valid, or why it has ended.
    pub(crate) fn valid_until(&self) -> Result<Time, LeaseLost> {
        let until =
            |request: &mut Request, cx: Cx<'_>| Some(cx.now.plus(request.validity(cx.now)?));
        let until = self
            .table
            .upgrade()
            .and_then(|table| table.update(self.key, until)?);
        until.ok_or_else(|| {
            self.signal
                .lost
                .get()
                .copied()
                .unwrap_or(LeaseLost::Released)
        })
    }

    /// Waits for the lease to end, and returns the reason (S3).
    pub(crate) async fn lost(self) -> LeaseLost {
        let look = || self.valid_until().map_or_else(Step::Ready, Step::Until);
        wait(&self.signal.changed, self.clock, look).await
    }

    /// Waits until the number of waiters ahead differs from `last`, and returns it. Returns `None`
    /// once the request stops waiting or the driver stops.
    pub(crate) async fn next_position(&self, last: Option<u64>) -> Option<u64> {
        let position = || {
            let table = self.table.upgrade().filter(|table| !table.is_stopped())?;
            table.look(self.key, |request, _| {
                request.waits().then(|| request.position())
            })?
        };
        let look = || match position() {
            same if same.is_some() && same == last => Step::Until(Time::NEVER),
            changed => Step::Ready(changed),
        };
        wait(&self.signal.changed, self.clock, look).await
    }
}
