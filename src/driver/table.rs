//! The table of a partition: the mutex around its [`State`], and the waits for that to change.
//!
//! Wakeups, logs and metrics wait until the mutex is released, because they run user code.

use std::{
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

use futures::future::join_all;
use tokio::{sync::Notify, time::timeout};

use super::{
    Key,
    batch::Batch,
    row::{Caller, Effects, Owner, Signal},
    state::{Admits, State},
};
use crate::{
    error::{Cause, ErrorKind},
    health::NodeHealth,
    node::{Context, Inbox, Node, Pushed},
    proto::{
        message::Reply,
        nodes::Nodes,
        quorum::Quorum,
        request::{Cx, Request, Step, Tally},
        time::Time,
        timing::PAUSE,
    },
    runtime::{Clock, lock},
    settings::Settings,
    telemetry::{self, Limits},
};

/// All requests of a partition, and the nodes that they go to.
pub(crate) struct Table {
    pub(crate) nodes: Vec<Node>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) clock: Clock,
    pub(crate) limits: Arc<Limits>,
    pub(super) inbox: Inbox,
    /// When the client was made.
    made_at: Time,
    state: Mutex<State>,
    /// Wakes the callers that wait for the client as a whole: for its first connections, or for a
    /// shutdown.
    changed: Notify,
    /// Why the driver stopped.
    stopped: OnceLock<&'static str>,
}

impl Table {
    /// `known` is the state of the `nodes` so far.
    pub(super) fn new(nodes: Vec<Node>, known: Nodes, context: Context) -> Self {
        Self {
            nodes,
            state: Mutex::new(State::new(known, context.settings.clone())),
            settings: context.settings,
            clock: context.clock,
            limits: Arc::default(),
            inbox: context.inbox,
            made_at: context.clock.now(),
            changed: Notify::new(),
            stopped: OnceLock::new(),
        }
    }

    pub(crate) fn quorum(&self) -> Quorum {
        Quorum::of(self.nodes.len())
    }

    /// Whether the driver has stopped.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.get().is_some()
    }

    // ---- Locking

    /// Runs `change` with the table locked, and carries out its effects once the table is unlocked.
    fn with_state<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        state.advance_to(self.clock.now());
        let output = change(&mut state);

        let effects = state.take_effects();
        let now = state.now();
        drop(state);

        if let Some(effects) = effects {
            self.carry_out(effects, now);
        }
        output
    }

    /// Like `with_state`, but first applies what the nodes have reported. A caller thus sees their
    /// present state even if the driver has not run since.
    fn with_fresh_state<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        self.with_state(|state| {
            state.apply_reports(&self.inbox, &self.nodes);
            change(state)
        })
    }

    /// Wakes the tasks, and emits the logs and metrics, that a change of the state has called for.
    /// The table must be unlocked, because all of these may run user code.
    fn carry_out(&self, effects: Effects, now: Time) {
        if effects.wakes_driver {
            self.inbox.notify.notify_one();
        }
        for signal in &effects.signals {
            signal.changed.notify_waiters();
        }
        if effects.wakes_client {
            self.changed.notify_waiters();
        }

        effects.gauges.record();
        for node in effects.clocks_ahead {
            telemetry::clock_ahead(self.nodes[node].name());
        }
        if let Some(node) = effects.congested {
            telemetry::congested(self.nodes[node].name(), &self.limits, now);
        }
        let name_of = |node: usize| self.nodes[node].name();
        for (subject, events) in effects.events {
            for event in events {
                telemetry::emit(&subject, event, name_of, &self.limits, now);
            }
        }
    }

    /// Locks the table for a step that has no effects, and needs no fresh time.
    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    // ---- For the owners of requests

    /// Inserts a request; `None` if a shutdown refuses it.
    pub(super) fn add(
        &self,
        caller: Caller,
        request: impl FnOnce(Cx<'_>) -> Request,
    ) -> Option<(Key, Arc<Signal>)> {
        self.with_fresh_state(|state| {
            if !state.admits().request(caller.is_nested) {
                return None;
            }
            let request = request(state.cx());
            Some(state.insert(request, Owner::Caller(caller)))
        })
    }

    /// Changes a request. Returns `None` if the request is gone.
    pub(super) fn update<T>(
        &self,
        key: Key,
        change: impl FnOnce(&mut Request, Cx<'_>) -> T,
    ) -> Option<T> {
        self.with_fresh_state(|state| state.update(key, change))
    }

    /// Reads a request. Returns `None` if the request is gone.
    pub(super) fn look<T>(&self, key: Key, look: impl FnOnce(&Request, Cx<'_>) -> T) -> Option<T> {
        self.with_state(|state| Some(look(state.request(key)?, state.cx())))
    }

    /// How much longer a request's lease is valid; zero unless the request is the holder.
    pub(super) fn remaining(&self, key: Key) -> Duration {
        let validity = self.look(key, |request, cx| request.validity(cx.now));
        validity.flatten().unwrap_or(Duration::ZERO)
    }

    /// Ends a request whose owner is gone.
    pub(super) fn disown(&self, key: Key) {
        self.with_state(|state| {
            state.disown(key);

            // Without a driver nothing can be released, so the votes and places are left to expire.
            if self.is_stopped() {
                state.remove(key);
            }
        });
    }

    #[cfg(test)]
    pub(crate) fn visit(&self, mut look: impl FnMut(&Request, Cx<'_>)) {
        self.with_state(|state| {
            for request in state.requests() {
                look(request, state.cx());
            }
        });
    }

    /// Ends the leases on `name` as if the nodes had lost them.
    #[cfg(feature = "test-util")]
    pub(crate) fn lose_leases(&self, name: &str) {
        use crate::{error::LeaseLost, proto::request::End};

        self.with_state(|state| {
            state.update_all(|request, cx| {
                if request.resource().name() == name && request.validity(cx.now).is_some() {
                    request.end(End::Lost(LeaseLost::QuorumLost), cx);
                }
            });
        });
    }

    // ---- For the driver

    /// Whether the client has no handles and no requests left.
    pub(super) fn is_unused(&self) -> bool {
        self.lock().is_unused()
    }

    /// Returns when the driver must run again, at `latest` or before.
    pub(super) fn plan_sleep(&self, latest: Time) -> Time {
        self.lock().plan_sleep(latest)
    }

    /// Begins a turn of the driver: applies the nodes' reports, and delivers pushes.
    pub(super) fn wake(&self, pushes: impl Iterator<Item = Pushed>) {
        self.with_state(|state| {
            state.note_driver_awake();
            state.apply_reports(&self.inbox, &self.nodes);
            for pushed in pushes {
                state.deliver_push(pushed);
            }
        });
    }

    /// Gives each request of a batch its reply.
    pub(super) fn deliver(
        &self,
        batch: &Batch,
        replies: impl Iterator<Item = Result<Reply, Cause>>,
    ) {
        self.with_state(|state| state.deliver(batch, replies, &self.nodes[batch.node]));
    }

    /// See [`State::is_crowded`].
    pub(super) fn is_crowded(&self) -> bool {
        self.lock().is_crowded()
    }

    /// Fires the timers that have expired, and then builds the batches that are to be sent now.
    pub(super) fn collect(&self, batches: &mut Vec<Batch>) {
        // The table is unlocked between bursts of timers, so that callers are not held up.
        let mut has_timers = true;
        while has_timers {
            self.with_state(|state| {
                has_timers = state.fire_timers();
                if !has_timers {
                    state.apply_reports(&self.inbox, &self.nodes);
                    state.collect(&self.nodes, batches);
                }
            });
        }
    }

    /// Records that the driver has stopped, and wakes all waiting callers so that they fail instead
    /// of hanging. Logs the `cause` only if the client was still in use.
    pub(super) fn stop(&self, cause: &'static str) {
        let is_first_stop = self.stopped.set(cause).is_ok();
        if !is_first_stop {
            return;
        }

        let was_needed = self.with_state(|state| {
            state.wake_all_callers();
            state.needs_driver()
        });
        if was_needed {
            telemetry::stopped(cause);
        }
    }

    // ---- The state of the nodes

    /// What this partition has learned of the nodes.
    pub(crate) fn known(&self) -> Nodes {
        self.with_fresh_state(|state| state.nodes().clone())
    }

    /// The health of each node as of now, for the public `health` call.
    pub(crate) fn health(&self) -> Vec<NodeHealth> {
        self.with_fresh_state(|state| {
            let mut health = Vec::new();
            for (index, node) in self.nodes.iter().enumerate() {
                let session = state.nodes().session(index);
                health.push(NodeHealth {
                    name: node.name().to_owned(),
                    problem: state.problem(index, node).map(|cause| node.error(cause)),
                    is_polled: session.is_ok_and(|session| !session.pushes),
                    recovery: node.recovery(),
                });
            }
            health
        })
    }

    /// Whether any node cannot grant locks now.
    pub(crate) fn has_problem(&self) -> bool {
        self.health().iter().any(|node| node.problem.is_some())
    }

    /// Fails with each node's reason while a restart or a failover has paused all locks. A key on
    /// the nodes may then be a vote that does not count yet, so it does not show who holds a lock.
    pub(crate) fn expect_votes(&self) -> Result<(), ErrorKind> {
        let known = self.known();
        let now = self.clock.now();
        if !known.is_paused(now) {
            return Ok(());
        }

        let mut tally = Tally::default();
        for node in known.indices() {
            let outage = known.session(node).err().cloned();
            match outage.or(known.grace(node, now)) {
                Some(cause) => tally.failures.push((node, cause)),
                None => tally.agreed += 1,
            }
        }
        Err(self.no_quorum(tally))
    }

    /// Whether a failed `try_lock` on `name` is worth repeating now: a quorum can vote, and the
    /// client's earlier requests for the name are released. The new try would otherwise find their
    /// keys, and report the lock as taken.
    pub(crate) fn can_try(&self, name: &str) -> bool {
        self.with_state(|state| {
            let grace_end = state.nodes().quorum_grace_end();
            let can_vote = grace_end.is_some_and(|end| end <= state.now());

            let is_in_the_way = |request: &Request| {
                let has_ended = request.ended().is_some();
                has_ended && request.resource().name() == name && !request.blocks_nobody(state.cx())
            };
            can_vote && !state.requests().any(is_in_the_way)
        })
    }

    /// The error for an operation that too few nodes have agreed to.
    pub(crate) fn no_quorum(&self, tally: Tally) -> ErrorKind {
        // Silent nodes are named only if the failures alone do not explain the error.
        let mut failures = tally.failures;
        if self.quorum().possible_without(failures.len()) {
            failures.extend(tally.open.iter().map(|node| (*node, Cause::TimedOut)));
            failures.sort_by_key(|(node, _)| *node);
        }

        let errors = failures
            .into_iter()
            .map(|(node, cause)| self.nodes[node].error(cause));
        ErrorKind::NoQuorum {
            nodes: self.nodes.len(),
            needed: self.quorum().size(),
            agreed: tally.agreed,
            failures: errors.collect(),
        }
    }

    /// The error for an operation that no node has completed. It names each node's own problem, or
    /// else `cause`.
    pub(crate) fn no_quorum_for(&self, cause: &Cause) -> ErrorKind {
        let mut tally = Tally::default();
        self.with_state(|state| {
            for (index, node) in self.nodes.iter().enumerate() {
                let problem = state.problem(index, node).unwrap_or_else(|| cause.clone());
                tally.failures.push((index, problem));
            }
        });
        self.no_quorum(tally)
    }

    // ---- Waiting for the client

    /// Waits until a new client knows whether a quorum of its nodes can vote, for at most
    /// `connect_timeout`.
    pub(crate) async fn started(&self) {
        let limit = self.made_at.plus(self.settings.connect_timeout);
        let is_over = |state: &State| {
            let is_starting = state
                .nodes()
                .is_starting(state.now(), &self.settings.timing);
            !is_starting || self.is_stopped() || state.admits() != Admits::All
        };
        self.wait_until(limit, is_over).await;
    }

    /// Sleeps for `duration`, or until the client would refuse the caller's next request.
    pub(crate) async fn pause(&self, duration: Duration, is_nested: bool) {
        let limit = self.clock.now().plus(duration);
        let is_refused = |state: &State| !state.admits().request(is_nested);
        self.wait_until(limit, is_refused).await;
    }

    /// Waits until the wait `is_over`, or until `limit`.
    async fn wait_until(&self, limit: Time, is_over: impl Fn(&State) -> bool) {
        let poll = |state: &mut State| {
            if state.now() >= limit || is_over(state) {
                Step::Ready(())
            } else {
                Step::Until(limit)
            }
        };
        wait(&self.changed, self.clock, || self.with_state(poll)).await;
    }

    // ---- Shutting down

    /// Lets the driver end once the table is empty.
    pub(super) fn close(&self) {
        self.lock().close();
        self.inbox.notify.notify_one();
    }

    /// Ends the requests that the client no longer serves at the stage `admits`.
    pub(super) fn restrict(&self, admits: Admits) {
        self.with_state(|state| state.restrict(admits));
    }

    /// Whether the client would refuse a new request.
    pub(crate) fn refuses(&self, is_nested: bool) -> bool {
        !self.lock().admits().request(is_nested)
    }

    pub(crate) fn is_shut_down(&self) -> bool {
        self.lock().admits() != Admits::All
    }

    pub(super) fn has_guards(&self) -> bool {
        self.lock().requests().any(Request::has_guard)
    }

    /// The names that are held, or whose release is not confirmed.
    pub(super) fn unreleased(&self) -> Vec<String> {
        self.with_state(|state| {
            let mut names = Vec::new();
            for request in state.requests() {
                if !request.waits() && !request.blocks_nobody(state.cx()) {
                    names.push(request.resource().name().to_owned());
                }
            }
            names
        })
    }

    /// Waits until no call is storing its `min_hold`, or until `limit`.
    pub(super) async fn finish_winners(&self, limit: Time) {
        let is_done = |request: &Request, _: Cx<'_>| !request.is_winner();
        self.wait_for_all(is_done, limit).await;
    }

    /// Waits until no guard has a lease, or until `limit`.
    pub(super) async fn finish_work(&self, limit: Time) {
        let is_done = |request: &Request, _: Cx<'_>| !request.has_guard();
        self.wait_for_all(is_done, limit).await;
    }

    /// Waits until no request waits, holds or blocks anybody, or until `limit`.
    pub(super) async fn drain(&self, limit: Time) {
        let is_done =
            |request: &Request, cx: Cx<'_>| self.is_stranded(request) || request.blocks_nobody(cx);
        self.wait_for_all(is_done, limit).await;
    }

    /// Waits until nothing is left on any node, or until `limit`.
    pub(super) async fn finish(&self, limit: Time) {
        let is_done = |request: &Request, cx: Cx<'_>| {
            self.is_stranded(request) || request.is_finished(cx.now)
        };
        self.wait_for_all(is_done, limit).await;
    }

    /// Whether a request has ended, but there is no driver to release it.
    fn is_stranded(&self, request: &Request) -> bool {
        self.is_stopped() && request.ended().is_some()
    }

    /// Waits until every request `is_done`, or until `limit`.
    async fn wait_for_all(&self, is_done: impl Fn(&Request, Cx<'_>) -> bool, limit: Time) {
        // Searching the whole table after every release would take quadratic time, so each search
        // begins at the request that the last one found.
        let mut awaited = Key::MIN;

        let mut poll = |state: &mut State| {
            let cx = state.cx();
            let unfinished = state
                .requests_from(awaited)
                .find(|(_, request)| !is_done(request, cx));
            let Some((key, request)) = unfinished else {
                return Step::Ready(());
            };
            awaited = key;

            // The driver may be blocked, so this loop also fires the request's timer.
            let timer = request.poll_timeout(cx).unwrap_or(limit);
            let poll_at = timer.max(cx.now.plus(PAUSE)).min(limit);
            if request.ended().is_none() {
                state.change(key, Request::handle_timeout);
            }

            if state.now() >= limit {
                Step::Ready(())
            } else {
                Step::Until(poll_at)
            }
        };
        wait(&self.changed, self.clock, || self.with_state(&mut poll)).await;
    }

    /// Unregisters the client from its replicated nodes, so that no failover waits for it. Does
    /// nothing while a vote is still valid. No request may follow.
    pub(super) async fn leave(&self) {
        let Some(counters) = self.with_state(|state| state.begin_leaving(&self.nodes)) else {
            return;
        };
        let nodes = self.nodes.iter().zip(counters);
        let leaving = join_all(nodes.map(|(node, counter)| node.leave(counter)));

        // After a grace, no failover could end early any more, so leaving is of no further use.
        let timing = &self.settings.timing;
        let _ = timeout(timing.restart_grace.max(timing.linger()), leaving).await;
    }
}

/// Calls `poll` until it is ready: again after each notification, or at the time that it returns.
/// The timer is the caller's own, so a holder learns of its lease's end even if the driver is
/// blocked (S3).
pub(super) async fn wait<T>(
    changed: &Notify,
    clock: Clock,
    mut poll: impl FnMut() -> Step<T>,
) -> T {
    loop {
        // Register before polling, so that no change is missed.
        let mut changed = pin!(changed.notified());
        changed.as_mut().enable();

        match poll() {
            Step::Ready(output) => return output,
            Step::Until(Time::NEVER) => changed.await,
            Step::Until(time) => tokio::select! {
                biased;
                () = changed => {}
                () = clock.sleep_until(time) => {}
            },
        }
    }
}
