//! The table of a partition: all its requests, and when each is due.
//!
//! One mutex guards the table. Only [`State::change`] modifies a request, and it also reschedules
//! the request, so no caller can forget to. Wakeups, logs and metrics wait until the mutex is
//! released, because they run user code. A request enters the table before its first round, and
//! stays until its owner is gone and it has nothing left on any node. A shutdown therefore only has
//! to watch the table.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, OnceLock},
    time::Duration,
};

use futures::future::join_all;
use smallvec::SmallVec;
use tokio::{sync::Notify, time::timeout};
use uuid::Uuid;

use super::{
    Batch, Key,
    queues::{Lane, Queues},
    releases::Releases,
};
use crate::{
    error::{Cause, ErrorKind, LeaseLost},
    health::NodeHealth,
    node::{Inbox, Node, Pushed},
    proto::{
        event::{EventKind, Subject},
        message::Reply,
        nodes::{Nodes, Status, TermInfo},
        quorum::{NodeIndex, PerNode, Quorum},
        request::{Cx, End, Outlook, Purpose, Request, Step, Tally},
        resource::Resource,
        time::Time,
        timing::{PAUSE, as_millis},
    },
    runtime::{Clock, lock},
    settings::Settings,
    telemetry::{self, Limits},
};

/// How many commands one call carries: enough for batching to pay off, and few enough for the
/// server to serve others in between. The table, too, is unlocked after this many requests.
const BATCH: usize = 128;

/// With this many commands in flight to a node, several requests must be active.
const CROWD: usize = 4;

/// All requests of a partition, and the nodes that they go to.
pub(crate) struct Table {
    pub(crate) nodes: Vec<Node>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) clock: Clock,
    pub(crate) limits: Arc<Limits>,
    /// When the client was made.
    made: Time,
    state: Mutex<State>,
    pub(super) inbox: Inbox,
    /// Wakes the callers that wait for the client as a whole: for its first connections, or for a
    /// shutdown.
    changed: Notify,
    /// Why the driver stopped.
    stopped: OnceLock<&'static str>,
}

/// The state that the mutex guards.
#[derive(Debug)]
struct State {
    settings: Arc<Settings>,
    known: Nodes,
    /// When the table was last locked. This never decreases, even though a thread outside the
    /// runtime does not see a test's paused clock.
    now: Time,
    rows: BTreeMap<Key, Box<Row>>,
    keys: HashMap<Uuid, Key>,
    last_key: Key,
    timers: BTreeSet<(Time, Key)>,
    /// The requests that wait in the queue of a lock or semaphore.
    in_queue: BTreeSet<(Arc<Resource>, Key)>,
    queues: Vec<Queues>,
    /// For each node, the releases that a successor may lack.
    releases: Vec<Releases>,
    /// The highest counter that each node has shown with a vote.
    counters: Vec<u64>,
    /// Until when the votes of requests that have left the table are valid. Work may still rely on
    /// a lease that was left to expire.
    abandoned_until: Time,
    /// When the driver last ran, and until when it sleeps; `None` while it is awake.
    driver_ran: Time,
    asleep_until: Option<Time>,
    admits: Admits,
    /// Whether the last handle on the client is gone.
    has_no_handles: bool,
    /// Whether the client is leaving the nodes' terms. No request follows.
    is_leaving: bool,
    effects: Effects,
}

/// Which requests a client serves. A shutdown goes through these stages in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Admits {
    All,
    /// Only requests from work that runs under a lease, because that work has to finish.
    Nested,
    None,
}

impl Admits {
    fn request(self, is_nested: bool) -> bool {
        self == Self::All || self == Self::Nested && is_nested
    }
}

/// Who a new request belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    Caller {
        is_nested: bool,
    },
    /// The request only repeats a release.
    Nobody,
}

#[derive(Debug)]
struct Row {
    request: Request,
    /// Whether the request comes from work that runs under a lease.
    is_nested: bool,
    signal: Arc<Signal>,
    /// Whether the request's [`Entry`](super::Entry) still exists.
    is_owned: bool,
    timer: Option<Time>,
    queued: Box<[Queued]>,
    /// The state that was last reported to callers and gauges.
    outlook: Option<Outlook>,
    gauges: [bool; 2],
}

/// A request's state in the send queues of one node.
#[derive(Clone, Copy, Debug, Default)]
struct Queued {
    /// The purpose under which the request waits to be sent. An entry with another purpose is out
    /// of date.
    purpose: Option<Purpose>,
    /// See [`Request::release_waits`].
    release_waits: bool,
}

/// Wakes the callers that wait for a request to change.
#[derive(Debug, Default)]
pub(super) struct Signal {
    pub(super) changed: Notify,
    /// Why the lease was lost. This outlives the request's row.
    pub(super) lost: OnceLock<LeaseLost>,
}

/// Work that waits until the table is unlocked.
#[derive(Debug, Default)]
struct Effects {
    signals: SmallVec<[Arc<Signal>; 2]>,
    events: SmallVec<[(Subject, Vec<EventKind>); 1]>,
    gauges: telemetry::Gauges,
    /// The nodes whose clocks have just been found to be ahead.
    clocks_ahead: Vec<NodeIndex>,
    wakes_driver: bool,
    wakes_client: bool,
}

impl Table {
    pub(super) fn new(
        nodes: Vec<Node>,
        known: Nodes,
        settings: Arc<Settings>,
        clock: Clock,
        inbox: Inbox,
    ) -> Self {
        let state = State {
            settings: settings.clone(),
            effects: Effects {
                clocks_ahead: known.clocks_ahead().to_vec(),
                ..Effects::default()
            },
            known,
            now: Time::ORIGIN,
            rows: BTreeMap::new(),
            keys: HashMap::new(),
            last_key: 0,
            timers: BTreeSet::new(),
            in_queue: BTreeSet::new(),
            queues: nodes.iter().map(|_| Queues::default()).collect(),
            releases: nodes.iter().map(|_| Releases::default()).collect(),
            counters: vec![0; nodes.len()],
            abandoned_until: Time::ORIGIN,
            driver_ran: Time::ORIGIN,
            asleep_until: None,
            admits: Admits::All,
            has_no_handles: false,
            is_leaving: false,
        };
        let (limits, changed, stopped) = Default::default();
        Self {
            nodes,
            settings,
            clock,
            limits,
            made: clock.now(),
            state: Mutex::new(state),
            inbox,
            changed,
            stopped,
        }
    }

    pub(crate) fn quorum(&self) -> Quorum {
        Quorum::of(self.nodes.len())
    }

    /// The error for an operation that too few nodes have agreed to. Silent nodes are named only if
    /// they matter.
    pub(crate) fn no_quorum(
        &self,
        Tally {
            agreed,
            mut failures,
            open,
        }: Tally,
    ) -> ErrorKind {
        if self.quorum().possible_without(failures.len()) {
            failures.extend(open.into_iter().map(|node| (node, Cause::TimedOut)));
            failures.sort_by_key(|(node, _)| *node);
        }
        let named = |(node, error): (NodeIndex, _)| self.nodes[node].error(error);
        let (nodes, needed) = (self.nodes.len(), self.quorum().size());
        let failures = failures.into_iter().map(named).collect();
        ErrorKind::NoQuorum {
            nodes,
            needed,
            agreed,
            failures,
        }
    }

    /// Whether any node cannot grant locks now.
    pub(crate) fn has_problem(&self) -> bool {
        self.health().iter().any(|node| node.problem.is_some())
    }

    /// The error for an operation that no node has completed. It names each node's own problem, or
    /// else `cause`.
    pub(crate) fn no_quorum_for(&self, cause: &Cause) -> ErrorKind {
        let mut tally = Tally::default();
        self.with_state(|state| {
            for (index, node) in self.nodes.iter().enumerate() {
                let problem = state.problem(index, node);
                tally
                    .failures
                    .push((index, problem.unwrap_or_else(|| cause.clone())));
            }
        });
        self.no_quorum(tally)
    }

    /// Whether the driver has stopped.
    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.get().is_some()
    }

    // ---- For the owners of requests

    /// Inserts a request; `None` if the client is shut down.
    pub(super) fn add(
        &self,
        is_nested: bool,
        request: impl FnOnce(Cx<'_>) -> Request,
    ) -> Option<(Key, Arc<Signal>)> {
        self.with_state(|state| {
            state.apply_reports(self);
            if !state.admits.request(is_nested) {
                return None;
            }

            let request = request(state.cx());
            Some(state.insert(request, Owner::Caller { is_nested }))
        })
    }

    /// Changes a request. Returns `None` if the request is gone.
    pub(super) fn update<T>(
        &self,
        key: Key,
        change: impl FnOnce(&mut Request, Cx<'_>) -> T,
    ) -> Option<T> {
        self.with_state(|state| {
            state.apply_reports(self);
            state.update(key, change)
        })
    }

    pub(super) fn look<T>(&self, key: Key, look: impl FnOnce(&Request, Cx<'_>) -> T) -> Option<T> {
        self.with_state(|state| Some(look(&state.rows.get(&key)?.request, state.cx())))
    }

    pub(super) fn remaining(&self, key: Key) -> Duration {
        self.look(key, |request, cx| request.validity(cx.now))
            .flatten()
            .unwrap_or_default()
    }

    /// Ends a request whose owner is gone.
    pub(super) fn disown(&self, key: Key) {
        self.with_state(|state| {
            if let Some(row) = state.rows.get_mut(&key) {
                row.is_owned = false;
            }
            state.update(key, |request, cx| request.end(End::Done, cx));
            // Without a driver nothing can be released, so the votes and places are left to expire.
            if self.is_stopped() {
                state.remove(key);
            }
        });
    }

    #[cfg(test)]
    pub(crate) fn for_each(&self, mut look: impl FnMut(&Request, Cx<'_>)) {
        self.with_state(|state| {
            state
                .rows
                .values()
                .for_each(|row| look(&row.request, state.cx()))
        });
    }

    // ---- For the driver

    /// Whether the client has no handles and no requests left.
    pub(super) fn is_unused(&self) -> bool {
        let state = self.lock();
        state.has_no_handles && state.rows.is_empty()
    }

    /// Returns when the driver must run again, at `latest` or before.
    pub(super) fn plan_sleep(&self, latest: Time) -> Time {
        let mut state = self.lock();
        let can_send = state
            .queues
            .iter()
            .any(|it| Lane::ALL.iter().any(|lane| it.room(*lane) > 0));
        let next = if can_send {
            Some(state.now)
        } else {
            state.timers.first().map(|(at, _)| *at)
        };
        let wake_at = next.map_or(latest, |next| next.min(latest));
        state.asleep_until = Some(wake_at);
        wake_at
    }

    /// Begins a turn of the driver: applies the nodes' reports, and delivers pushes.
    pub(super) fn wake(&self, pushes: impl Iterator<Item = Pushed>) {
        self.with_state(|state| {
            (state.driver_ran, state.asleep_until) = (state.now, None);
            state.apply_reports(self);
            for (node, session_id, push) in pushes {
                // After a check-in, nothing from the old primary may count (R14).
                if !state
                    .known
                    .session(node)
                    .is_ok_and(|session| session.id == session_id)
                {
                    continue;
                }
                state.counters[node] = state.counters[node].max(push.counter);
                if let Some(key) = state.keys.get(&push.request).copied() {
                    state.change(key, |request, cx| {
                        request.handle_push(node, session_id, push, cx)
                    });
                }
            }
        });
    }

    /// Gives each request of a batch its reply.
    pub(super) fn deliver(
        &self,
        batch: &Batch,
        replies: impl Iterator<Item = Result<Reply, Cause>>,
    ) {
        self.with_state(|state| {
            // The reply has brought a reading of the node's clock.
            state
                .known
                .read_clock(batch.node, &self.nodes[batch.node].status());
            *state.queues[batch.node].in_flight(batch.lane) -= batch.keys.len();
            let is_of_earlier_term =
                state.releases[batch.node].is_of_earlier_term(batch.session_id);
            for (key, reply) in batch.keys.iter().zip(replies) {
                if let Ok(Reply::Voted { counter, .. }) = reply {
                    state.counters[batch.node] = state.counters[batch.node].max(counter);
                }
                state.change(*key, |request, cx| {
                    request.handle_reply(batch.node, reply, cx);
                    if is_of_earlier_term {
                        request.handle_new_term(batch.node);
                    }
                });
            }
            if state.releases[batch.node].has_backlog() {
                self.nodes[batch.node].hurry_replicas();
            }
        });
    }

    /// Whether so many commands are in flight that other callers are probably about to add more.
    /// Commands that are stuck on a hung minority do not count (L4).
    pub(super) fn is_crowded(&self) -> bool {
        let busy = self
            .lock()
            .queues
            .iter()
            .filter(|it| it.total_in_flight() >= CROWD)
            .count();
        busy >= self.quorum().size()
    }

    /// Fires the timers that are due, and builds one batch's worth of commands for each lane that
    /// has room. Building a whole burst would use up the timeouts of its first commands.
    pub(super) fn collect(&self, batches: &mut Vec<Batch>) {
        // The table is unlocked between bursts of timers.
        let mut has_timers = true;
        while has_timers {
            self.with_state(|state| {
                has_timers = state.fire_timers();
                if !has_timers {
                    self.collect_from(state, batches);
                }
            });
        }
    }

    fn collect_from(&self, state: &mut State, batches: &mut Vec<Batch>) {
        state.apply_reports(self);
        // Replies have brought readings of the clocks.
        if state.known.have_clocks_changed(&self.settings.timing) {
            state.apply(BTreeMap::new());
        }
        for node in state.known.indices() {
            Lane::ALL
                .into_iter()
                .for_each(|lane| state.collect(node, lane, batches));
            if state.known.has_failed_over(node) && state.now < state.known.grace_end(node) {
                self.nodes[node].check_in(|session_id| state.reclaimed(node, session_id));
            }
            if state.is_leaving {
                state.allow_leaving(node, &self.nodes[node]);
            }
        }
    }

    /// Records that the driver has stopped, and wakes all waiting callers.
    pub(super) fn stop(&self, cause: &'static str) {
        if self.stopped.set(cause).is_err() {
            return;
        }
        let was_needed = self.with_state(|state| {
            state
                .effects
                .signals
                .extend(state.rows.values().map(|row| row.signal.clone()));
            state.effects.wakes_client = true;
            let blocks = |row: &Row| !row.request.blocks_nobody(state.cx());
            !state.has_no_handles && state.admits == Admits::All
                || state.rows.values().any(|row| blocks(row))
        });
        if was_needed {
            telemetry::stopped(cause);
        }
    }

    // ---- For the client

    /// Lets the driver end once the table is empty.
    pub(super) fn close(&self) {
        self.lock().has_no_handles = true;
        self.inbox.notify.notify_one();
    }

    /// What this partition has learned of the nodes.
    pub(crate) fn known(&self) -> Nodes {
        self.with_state(|state| {
            state.apply_reports(self);
            state.known.clone()
        })
    }

    /// Fails while locks are paused. A vote on the nodes may then be one that does not count yet.
    pub(crate) fn expect_votes(&self) -> Result<(), ErrorKind> {
        let (known, now) = (self.known(), self.clock.now());
        if known.quorum_grace_end() <= Some(now) {
            return Ok(());
        }
        let cause = |node| {
            Some((
                node,
                known
                    .session(node)
                    .err()
                    .cloned()
                    .or(known.grace(node, now))?,
            ))
        };
        let failures = Vec::from_iter(known.indices().filter_map(cause));
        Err(self.no_quorum(Tally {
            agreed: self.nodes.len() - failures.len(),
            failures,
            open: Vec::new(),
        }))
    }

    /// Whether a quorum can vote, and would not mistake an earlier request of this client on `name`
    /// for a rival.
    pub(crate) fn can_try(&self, name: &str) -> bool {
        self.with_state(|state| {
            let is_in_the_way = |it: &Request| {
                it.resource().name() == name
                    && it.ended().is_some()
                    && !it.blocks_nobody(state.cx())
            };
            state
                .known
                .quorum_grace_end()
                .is_some_and(|end| end <= state.now)
                && !state.rows.values().any(|row| is_in_the_way(&row.request))
        })
    }

    /// Ends the leases on `name` as if the nodes had lost them.
    #[cfg(feature = "test-util")]
    pub(crate) fn lose_leases(&self, name: &str) {
        self.with_state(|state| {
            state.update_all(|request, cx| {
                if request.resource().name() == name && request.validity(cx.now).is_some() {
                    request.end(End::Lost(LeaseLost::QuorumLost), cx);
                }
            });
        });
    }

    pub(crate) fn health(&self) -> Vec<NodeHealth> {
        self.with_state(|state| {
            state.apply_reports(self);
            let node = |(index, node): (NodeIndex, &Node)| NodeHealth {
                name: node.name().to_owned(),
                problem: state.problem(index, node).map(|cause| node.error(cause)),
                is_polled: state
                    .known
                    .session(index)
                    .is_ok_and(|session| !session.pushes),
                recovery: node.recovery(),
            };
            self.nodes.iter().enumerate().map(node).collect()
        })
    }

    /// Waits until a new client knows whether a quorum of its nodes can vote, for at most
    /// `connect_timeout`.
    pub(crate) async fn started(&self) {
        let is_over = |state: &State| {
            self.is_stopped() || !state.known.is_starting(state.now, &self.settings.timing)
        };
        self.wait_until(
            self.made.plus(self.settings.connect_timeout),
            false,
            is_over,
        )
        .await;
    }

    /// Sleeps for `duration`, or until the client would refuse the caller's next request.
    pub(crate) async fn pause(&self, duration: Duration, is_nested: bool) {
        self.wait_until(self.clock.now().plus(duration), is_nested, |_| false)
            .await;
    }

    async fn wait_until(&self, limit: Time, is_nested: bool, is_over: impl Fn(&State) -> bool) {
        let look = |state: &mut State| match state.now >= limit
            || !state.admits.request(is_nested)
            || is_over(state)
        {
            true => Step::Ready(()),
            false => Step::Until(limit),
        };
        wait(&self.changed, self.clock, || self.with_state(look)).await;
    }

    pub(crate) fn refuses(&self, is_nested: bool) -> bool {
        !self.lock().admits.request(is_nested)
    }

    pub(crate) fn is_shut_down(&self) -> bool {
        self.lock().admits != Admits::All
    }

    pub(crate) fn has_guards(&self) -> bool {
        self.lock().rows.values().any(|row| row.request.has_guard())
    }

    /// Waits until no guard has a lease, or until `limit`.
    pub(crate) async fn finish_work(&self, limit: Time) {
        self.wait_for_all(|request, _| !request.has_guard(), limit)
            .await;
    }

    /// Waits until no request waits, holds or blocks anybody, or until `limit`.
    pub(crate) async fn drain(&self, limit: Time) {
        self.wait_for_all(|request, cx| self.is_released(request, cx), limit)
            .await;
    }

    /// Waits until nothing is left on any node, or until `limit`.
    pub(crate) async fn finish(&self, limit: Time) {
        self.wait_for_all(
            |request, cx| self.is_stranded(request) || request.is_finished(cx.now),
            limit,
        )
        .await;
    }

    /// Leaves the nodes' terms, unless a vote is still valid. No request may follow. This gives up
    /// after a grace, when no failover could end early any more.
    pub(crate) async fn leave(&self) {
        let (has_votes, counters) = self.with_state(|state| {
            let counts = |row: &Row| row.request.counts_until(state.now).is_some();
            let has_votes =
                state.now < state.abandoned_until || state.rows.values().any(|row| counts(row));
            if !has_votes {
                state.is_leaving = true;
                for (index, node) in self.nodes.iter().enumerate() {
                    state.allow_leaving(index, node);
                }
            }
            (has_votes, state.counters.clone())
        });
        if !has_votes {
            let timing = &self.settings.timing;
            let leaves = self
                .nodes
                .iter()
                .zip(counters)
                .map(|(node, max)| node.leave(max));
            let _ = timeout(timing.restart_grace.max(timing.linger()), join_all(leaves)).await;
        }
    }

    /// The names that are held, or whose release is not confirmed.
    pub(crate) fn unreleased(&self) -> Vec<String> {
        self.with_state(|state| {
            let requests = state.rows.values().map(|row| &row.request);
            let blocking = requests.filter(|it| !it.waits() && !it.blocks_nobody(state.cx()));
            blocking
                .map(|request| request.resource().name().to_owned())
                .collect()
        })
    }

    fn is_released(&self, request: &Request, cx: Cx<'_>) -> bool {
        self.is_stranded(request) || request.blocks_nobody(cx)
    }

    /// Whether a request has ended, but there is no driver to release it.
    fn is_stranded(&self, request: &Request) -> bool {
        self.is_stopped() && request.ended().is_some()
    }

    /// Ends the requests that the client no longer serves.
    pub(crate) fn admit(&self, admits: Admits) {
        self.with_state(|state| {
            (state.admits, state.effects.wakes_client) = (state.admits.max(admits), true);
            let refused = state
                .rows
                .iter()
                .filter(|(_, row)| !admits.request(row.is_nested));
            for key in refused.map(|(key, _)| *key).collect::<Vec<_>>() {
                state.update(key, |request, cx| {
                    request.withdraw(End::ShutDown, cx);
                    if admits == Admits::None {
                        request.let_expire(LeaseLost::ShutDown, cx);
                    }
                });
            }
        });
    }

    /// Waits until every request `is_done`, or until `limit`.
    async fn wait_for_all(&self, is_done: impl Fn(&Request, Cx<'_>) -> bool, limit: Time) {
        // Scanning the table after every release would take quadratic time, so each scan begins
        // where the last ended.
        let mut from = 0;
        let look = || {
            self.with_state(|state| {
                let mut all = state.rows.range(from..).chain(state.rows.range(..from));
                let Some((key, row)) = all.find(|(_, row)| !is_done(&row.request, state.cx()))
                else {
                    return Step::Ready(());
                };
                from = *key;
                // The driver may be blocked, so this loop also fires the request's timer.
                let timer = row
                    .request
                    .poll_timeout(state.cx())
                    .unwrap_or(limit)
                    .max(state.now.plus(PAUSE));
                if row.request.ended().is_none() {
                    state.change(from, Request::handle_timeout);
                }
                if state.now >= limit {
                    Step::Ready(())
                } else {
                    Step::Until(timer.min(limit))
                }
            })
        };
        wait(&self.changed, self.clock, look).await;
    }

    /// Runs `change` with the table locked, and applies its effects once the table is unlocked.
    fn with_state<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        state.now = state.now.max(self.clock.now());
        // A driver that sleeps as planned counts as running.
        state.driver_ran = state
            .asleep_until
            .map_or(state.driver_ran, |until| until.min(state.now));
        let changed = change(&mut state);
        let (effects, now) = (std::mem::take(&mut state.effects), state.now);
        drop(state);
        if effects.wakes_driver {
            self.inbox.notify.notify_one();
        }
        effects
            .signals
            .iter()
            .for_each(|signal| signal.changed.notify_waiters());
        if effects.wakes_client {
            self.changed.notify_waiters();
        }
        telemetry::change(effects.gauges);
        effects
            .clocks_ahead
            .iter()
            .for_each(|node| telemetry::clock_ahead(self.nodes[*node].name()));
        for (subject, events) in effects.events {
            for event in events {
                telemetry::emit(
                    &subject,
                    event,
                    |node| self.nodes[node].name(),
                    &self.limits,
                    now,
                );
            }
        }
        changed
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl State {
    fn cx(&self) -> Cx<'_> {
        Cx {
            now: self.now,
            nodes: &self.known,
            timing: &self.settings.timing,
            driver_ran: self.driver_ran,
        }
    }

    /// Why a node cannot grant locks now.
    fn problem(&self, index: NodeIndex, node: &Node) -> Option<Cause> {
        if let Err(cause) = self.known.session(index) {
            return Some(cause.clone());
        }
        if let Some(cause) = self.known.clock_error(index) {
            return Some(cause.clone());
        }
        self.known.grace(index, self.now).or_else(|| node.refusal())
    }

    /// Adds a row for a request, and schedules its first commands.
    fn insert(&mut self, request: Request, owner: Owner) -> (Key, Arc<Signal>) {
        self.last_key += 1;
        let key = self.last_key;
        self.keys.insert(request.id().uuid(), key);

        let signal = Arc::<Signal>::default();
        let row = Row {
            request,
            is_nested: owner == Owner::Caller { is_nested: true },
            signal: signal.clone(),
            is_owned: owner != Owner::Nobody,
            timer: None,
            queued: self.queues.iter().map(|_| Queued::default()).collect(),
            outlook: None,
            gauges: [false; 2],
        };
        self.rows.insert(key, Box::new(row));
        self.change(key, |_, _| ());
        (key, signal)
    }

    /// Repeats the releases if `node` has a new term, and otherwise forgets those that its replicas
    /// have (R16).
    fn follow_term(&mut self, index: NodeIndex, term: TermInfo) {
        let Some(releases) = self.releases[index].follow(term, self.now) else {
            return;
        };

        self.update_all(|request, _| request.handle_new_term(index));
        for release in releases {
            let request = release.repeat(index, self.cx());
            self.insert(request, Owner::Nobody);
        }
    }

    /// Lets the client leave a node's term, once the primary has confirmed all releases (R16).
    fn allow_leaving(&mut self, index: NodeIndex, node: &Node) {
        let Some((session_id, term)) = node.term() else {
            return;
        };
        self.follow_term(index, term);

        let mut requests = self.rows.values().map(|row| &row.request);
        if !requests.any(|request| request.may_be_on(index, self.now)) {
            node.set_released(session_id);
        }
    }

    /// Changes a request. Then queues its commands that are due, sets its timer, and notes which
    /// callers to wake.
    fn change<T>(&mut self, key: Key, change: impl FnOnce(&mut Request, Cx<'_>) -> T) -> Option<T> {
        let cx = Cx {
            now: self.now,
            nodes: &self.known,
            timing: &self.settings.timing,
            driver_ran: self.driver_ran,
        };
        let (row, effects) = (self.rows.get_mut(&key)?, &mut self.effects);
        let changed = change(&mut row.request, cx);

        let request = &mut row.request;
        let is_over = !row.is_owned && request.is_finished(cx.now);
        let (mut timer, mut next) = (request.poll_timeout(cx), Time::NEVER);
        for (node, queues) in self.queues.iter_mut().enumerate() {
            let queued = &mut row.queued[node];
            match request.due(node, cx) {
                Some(due) if due <= cx.now => {
                    let purpose = request.purpose(node, cx);
                    if queued.purpose.replace(purpose) != Some(purpose) {
                        queues.push(request.resource(), purpose, key);
                        next = cx.now;
                    }
                }
                due => timer = timer.into_iter().chain(due).min(),
            }
            let release_waits = !is_over && request.release_waits(node);
            if std::mem::replace(&mut queued.release_waits, release_waits) != release_waits {
                queues.set_releasing(request.resource(), key, release_waits);
                next = cx.now;
            }
        }
        if timer != row.timer {
            row.timer.map(|old| self.timers.remove(&(old, key)));
            timer.map(|new| self.timers.insert((new, key)));
            row.timer = timer;
        }
        next = next.min(timer.unwrap_or(Time::NEVER));
        if self.asleep_until.is_some_and(|until| next < until) {
            (self.asleep_until, effects.wakes_driver) = (Some(next), true);
        }

        if let Some(why) = request.loss() {
            let _ = row.signal.lost.set(why);
        }
        let outlook = request.outlook(cx);
        if row.outlook.replace(outlook) != Some(outlook) {
            effects.signals.push(row.signal.clone());
        }
        let gauges = [request.is_in_queue(), request.is_on_bare_quorum(cx)];
        let resource = (gauges[0] != row.gauges[0]).then(|| request.resource().clone());
        let sums = &mut effects.gauges[telemetry::mode(request.id().kind())];
        for ((sum, old), new) in sums.iter_mut().zip(&mut row.gauges).zip(gauges) {
            *sum += i32::from(new) - i32::from(std::mem::replace(old, new));
        }
        effects.events.extend(request.poll_events());
        effects.wakes_client |= self.admits != Admits::All && request.ended().is_some();
        if is_over {
            self.remove(key);
        }
        if let Some(resource) = resource {
            self.enter_or_leave(resource, key);
        }
        Some(changed)
    }

    /// Records that a request has entered or left a queue, and notifies the client's foremost
    /// request in that queue.
    fn enter_or_leave(&mut self, resource: Arc<Resource>, key: Key) {
        if !self.in_queue.remove(&(resource.clone(), key)) {
            self.in_queue.insert((resource.clone(), key));
        }
        let foremost = self
            .in_queue
            .range((resource.clone(), 0)..=(resource, Key::MAX))
            .next();
        if let Some(&(_, foremost)) = foremost {
            self.change(foremost, |request, _| request.become_foremost());
        }
    }

    /// Like `change`, but applies the time first. A lease that has expired thus counts as lost, not
    /// as released.
    fn update<T>(&mut self, key: Key, change: impl FnOnce(&mut Request, Cx<'_>) -> T) -> Option<T> {
        self.change(key, |request, cx| {
            request.handle_timeout(cx);
            change(request, cx)
        })
    }

    fn update_all(&mut self, change: impl Fn(&mut Request, Cx<'_>)) {
        for key in self.rows.keys().copied().collect::<Vec<_>>() {
            self.update(key, &change);
        }
    }

    fn remove(&mut self, key: Key) {
        let Some(row) = self.rows.remove(&key) else {
            return;
        };
        self.keys.remove(&row.request.id().uuid());
        for (node, releases) in self.releases.iter_mut().enumerate() {
            if releases.are_needed()
                && let Some(release) = row.request.confirmed_release(node, self.now)
            {
                releases.keep(key, release);
            }
        }
        let counts_until = row.request.counts_until(self.now).unwrap_or_default();
        self.abandoned_until = self.abandoned_until.max(counts_until);
        row.timer.map(|timer| self.timers.remove(&(timer, key)));
        self.effects.wakes_driver |= self.has_no_handles && self.rows.is_empty();
    }

    /// Applies what the supervisors have reported, if anything.
    fn apply_reports(&mut self, table: &Table) {
        let reports = table.inbox.take_reports();
        if reports.is_empty() {
            return;
        }

        let reporters: PerNode<_> = reports.keys().copied().collect();
        self.apply(reports);
        for node in reporters {
            if let Some((_, term)) = table.nodes[node].term() {
                self.follow_term(node, term);
            }
        }
    }

    /// Applies these reports, and the latest readings of the clocks. A connection that has come or
    /// gone concerns every request.
    fn apply(&mut self, mut reports: BTreeMap<NodeIndex, Status>) {
        if reports
            .iter()
            .all(|(node, status)| self.known.read_clock(*node, status))
            && !self.known.have_clocks_changed(&self.settings.timing)
        {
            return;
        }
        let state = |nodes: &Nodes| -> PerNode<_> {
            let session = |node| Some((nodes.session(node).ok()?.id, nodes.grace_end(node)));
            nodes.indices().map(session).collect()
        };
        let outages = |nodes: &Nodes| -> PerNode<_> {
            let is_lasting = |node| nodes.session(node).is_err_and(Cause::is_lasting);
            nodes
                .indices()
                .map(|node| (is_lasting(node), nodes.is_connecting(node)))
                .collect()
        };
        let (before, outages_before) = (state(&self.known), outages(&self.known));
        let were_ahead = self.known.clocks_ahead().to_vec();
        let latest = |node| {
            reports
                .remove(&node)
                .unwrap_or_else(|| self.known.status(node).clone())
        };
        let status = self.known.indices().map(latest).collect();
        self.known.update(status, self.now, &self.settings.timing);
        let are_ahead = self.known.clocks_ahead().iter();
        self.effects
            .clocks_ahead
            .extend(are_ahead.filter(|node| !were_ahead.contains(node)));
        self.effects.wakes_client = true;
        let after = state(&self.known);
        if before == after
            && outages_before == outages(&self.known)
            && were_ahead == self.known.clocks_ahead()
        {
            return;
        }
        let session_id = |session: Option<(u64, Time)>| session.map(|(session_id, _)| session_id);
        let is_new = |node: &NodeIndex| {
            after[*node].is_some() && session_id(after[*node]) != session_id(before[*node])
        };
        let reconnected: PerNode<_> = self.known.indices().filter(is_new).collect();
        // A failover restores the order by itself, because the term stays closed until then.
        let is_return = |node: &&NodeIndex| {
            session_id(after[**node]) > Some(1) && self.known.tickets_from(**node) <= self.now
        };
        let kept = after.iter().flatten().count() - reconnected.len();
        let returned = reconnected
            .iter()
            .find(is_return)
            .filter(|_| kept < self.known.quorum().size());
        // A connection that is back at the first attempt was no outage.
        let had_failed = returned.is_some_and(|node| !outages_before[*node].1);
        self.update_all(|request, cx| {
            reconnected
                .iter()
                .for_each(|node| request.handle_reconnect(*node));
            if had_failed {
                request.handle_return(cx);
            }
        });
    }

    /// If all votes and places have been restored over a node's session, returns the highest
    /// counter that the node has ever shown (R14).
    fn reclaimed(&self, node: NodeIndex, session_id: u64) -> Option<u64> {
        let mut requests = self.rows.values().map(|row| &row.request);
        let is_done = self.abandoned_until <= self.now
            && requests.all(|request| request.is_reclaimed(node, session_id, self.now));
        is_done.then_some(self.counters[node])
    }

    /// Fires some of the timers that are due. Returns whether there may be more.
    fn fire_timers(&mut self) -> bool {
        for _ in 0..BATCH {
            match self.timers.first() {
                Some(&(at, key)) if at <= self.now => self.change(key, Request::handle_timeout),
                _ => return false,
            };
        }
        true
    }

    /// Builds the next commands for a node. Those with the same timeout share a call, which has one
    /// deadline.
    fn collect(&mut self, node: NodeIndex, lane: Lane, batches: &mut Vec<Batch>) {
        let first = batches.len();
        for _ in 0..self.queues[node].room(lane).min(BATCH) {
            let Some((purpose, key)) = self.queues[node].pop(lane) else {
                break;
            };
            let Some(row) = self.rows.get_mut(&key) else {
                continue;
            };
            if row.queued[node]
                .purpose
                .take_if(|queued| *queued == purpose)
                .is_none()
            {
                continue;
            }
            let command = self
                .change(key, |request, cx| request.poll_transmit(node, cx))
                .flatten();
            let (Some(command), Ok(session)) = (command, self.known.session(node)) else {
                continue;
            };
            *self.queues[node].in_flight(lane) += 1;
            let deadline = self.now.plus(command.timeout);
            match batches[first..]
                .last_mut()
                .filter(|batch| batch.deadline == deadline)
            {
                Some(batch) => {
                    batch.keys.push(key);
                    batch.commands.push(command);
                }
                None => {
                    let node_now = session.millis_at(self.now, &self.settings.timing);
                    let (session_id, node_deadline) =
                        (session.id, node_now + as_millis(command.timeout));
                    let (keys, commands) = (SmallVec::from([key]), SmallVec::from([command]));
                    batches.push(Batch {
                        node,
                        lane,
                        session_id,
                        deadline,
                        node_deadline,
                        keys,
                        commands,
                    });
                }
            }
        }
    }
}

/// Calls `look` until it is ready. The timer is the caller's own, so this works without the
/// driver (S3).
pub(super) async fn wait<T>(
    changed: &Notify,
    clock: Clock,
    mut look: impl FnMut() -> Step<T>,
) -> T {
    loop {
        let mut changed = pin!(changed.notified());
        // Register before calling `look`, so that no change is missed.
        changed.as_mut().enable();
        match look() {
            Step::Ready(done) => return done,
            Step::Until(Time::NEVER) => changed.await,
            Step::Until(until) => tokio::select! {
                biased;
                () = changed => {}
                () = clock.sleep_until(until) => {}
            },
        }
    }
}
