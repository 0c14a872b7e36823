//! The table of a client: all its requests, and when each is due.
//!
//! One mutex guards the table. Only [`Rows::change`] modifies a request, and it also reschedules the request, so that
//! cannot be forgotten. Wakeups, logs and metrics are deferred until the mutex is released. A request enters the table
//! before its first round, and stays until its handle is dropped and every node is cleaned up. A shutdown therefore
//! only has to watch the table.
//!
//! An uncontended lock costs one row and no channel message. The ticker is woken only if a request falls due before its
//! next scheduled wakeup.

use std::{
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use tokio::sync::Notify;
use uuid::Uuid;

use crate::{
    client::{
        batch::{Commands, side_by_side},
        nodes::Nodes,
        notifier::Notifier,
        rows::{Effects, Row, Rows},
        send_queues::{Selected, SendQueues},
    },
    error::ClientStopped,
    quorum::NodeIndex,
    request::{Cx, End, Request},
    telemetry::{self, meter},
    time::Time,
};

mod shutdown;

/// The maximum number of requests processed before the table is unlocked for other threads.
const MOST_AT_ONCE: usize = 128;

/// The delay before rechecking a request that was due but had nothing to send.
const AGAIN: Duration = Duration::from_millis(1);

/// All requests of a client.
#[derive(Debug)]
pub(crate) struct Requests {
    nodes: Arc<Nodes>,
    state: Mutex<Rows>,
    /// Wakes the ticker when a request falls due before the next wakeup, or when the table is closed.
    changed: Notify,
    /// Wakes a shutdown when an ended request is released on a quorum, expires, or is removed.
    cleaned: Notify,
    /// Why the ticker stopped.
    stopped: OnceLock<ClientStopped>,
}

impl Requests {
    pub(crate) fn new(nodes: Arc<Nodes>) -> Self {
        Self {
            state: Mutex::new(Rows::new(nodes.servers())),
            nodes,
            changed: Notify::new(),
            cleaned: Notify::new(),
            stopped: OnceLock::new(),
        }
    }

    pub(crate) fn nodes(&self) -> &Arc<Nodes> {
        &self.nodes
    }

    /// Inserts a request. If this client's earlier requests are waiting for room in the same line, the new one joins
    /// the overflow so that it cannot overtake them.
    pub(super) fn add(&self, request: Request) -> (u64, Arc<Notifier>) {
        let notifier: Arc<Notifier> = Arc::default();
        self.with_rows(|state, effects| {
            let has_overflow = state.waits_behind_others(&request);
            let shut_down = state.shut_down;
            state.arrivals += 1;
            let key = state.arrivals;
            state.keys.insert(request.id().uuid(), key);
            let row = Row {
                request,
                notifier: notifier.clone(),
                due: None,
                overflow: false,
                let_in: false,
                owned: true,
                abandoned: false,
                bare: false,
            };
            state.rows.insert(key, Box::new(row));
            let start = |request: &mut Request, cx: Cx<'_>| {
                if shut_down {
                    request.shut_down(cx.now);
                } else if has_overflow {
                    request.enter_no_room(cx.now);
                }
            };
            state.change(key, start, effects);
            (key, notifier)
        })
    }

    /// Changes a request and reschedules it. Returns `None` if the request is gone.
    pub(crate) fn update<T>(
        &self,
        key: u64,
        change: impl FnOnce(&mut Request, Cx<'_>) -> T,
    ) -> Option<T> {
        self.with_rows(|state, effects| state.change(key, change, effects))
    }

    pub(crate) fn look<T>(&self, key: u64, look: impl FnOnce(&Request, Cx<'_>) -> T) -> Option<T> {
        self.with_rows(|state, _| Some(look(&state.rows.get(&key)?.request, state.cx())))
    }

    pub(super) fn owner_dropped(&self, key: u64) {
        self.with_rows(|state, effects| {
            if let Some(row) = state.rows.get_mut(&key) {
                row.owned = false;
                // Without a ticker nothing can be released, so the votes and places are left to expire.
                row.abandoned = self.stopped().is_some();
            }
            let end = |request: &mut Request, cx: Cx<'_>| {
                // A lease that has already expired counts as lost, not released.
                request.detect_loss(cx.now);
                request.end(End::Done, cx.now);
            };
            state.change(key, end, effects);
        });
    }

    /// Marks the table as closed, so that the ticker exits once it is empty.
    pub(crate) fn close(&self) {
        self.state().closed = true;
        self.changed.notify_one();
    }

    /// Records that the ticker has stopped, and wakes all waiting callers.
    pub(crate) fn stop(&self, cause: ClientStopped) {
        if self.stopped.set(cause).is_err() {
            return;
        }
        let state = self.state();
        let notifiers: Vec<_> = state.rows.values().map(|row| row.notifier.clone()).collect();
        // A request that a quorum has released no longer blocks others.
        let now = self.nodes.clock.now();
        let is_over =
            |request: &Request| request.is_released_on_quorum() || request.is_expired(now);
        let needed = !(state.closed || state.shut_down)
            || !state.rows.values().all(|row| is_over(&row.request));
        drop(state);
        notifiers.iter().for_each(|notifier| notifier.notify());
        self.cleaned.notify_waiters();
        if needed {
            telemetry::stopped(cause);
        }
    }

    /// Why the ticker stopped, if it has.
    pub(crate) fn stopped(&self) -> Option<ClientStopped> {
        self.stopped.get().copied()
    }

    /// Records and returns the ticker's next wakeup: the next due time or `by`, whichever is earlier. Returns `None` if
    /// the ticker is no longer needed.
    pub(crate) fn plan_wakeup(&self, by: Time) -> Option<Time> {
        let mut state = self.state();
        if state.closed && state.rows.is_empty() {
            return None;
        }
        let wake_at = state.due.first().map_or(by, |(due, _)| by.min(*due));
        state.asleep_until = Some(wake_at);
        state.next_run_by = wake_at;
        Some(wake_at)
    }

    /// Completes when the ticker must wake up earlier than planned.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Queues the commands of some due requests, the earliest first. Returns whether more requests may be due.
    pub(crate) fn take_due(&self, queues: &mut SendQueues) -> bool {
        self.with_rows(|state, effects| {
            let now = state.now;
            (state.ticked, state.asleep_until, state.next_run_by) = (now, None, now);
            let mut taken = 0;
            while taken < MOST_AT_ONCE {
                let first = state.due.first().copied();
                let Some((_, key)) = first.filter(|(due, _)| *due <= now) else {
                    break;
                };
                if taken == 0 {
                    self.nodes.refresh(&mut state.servers);
                }
                let queue = |node, urgency| queues.push(node, urgency, key);
                state.change(key, |request, cx| request.take_due(cx, queue), effects);
                taken += 1;
                // Delay a request that is still due but has nothing to send; otherwise this loop would spin.
                if state.due.first().copied() == first {
                    state.schedule(key, Some(now.plus(AGAIN)));
                }
            }
            taken == MOST_AT_ONCE
        })
    }

    /// Builds the commands that the selected requests send now, and appends each node's to its list in `commands`.
    pub(super) fn next_commands(&self, selected: &[Selected<'_>], commands: &mut [Commands]) {
        let items =
            side_by_side(selected.iter().map(|it| it.keys.len())).map(|(list, position)| {
                let key = selected[list].keys[position];
                (key, (key, list))
            });
        self.each_on(selected.iter().map(|it| it.node), items, |request, cx, (key, list)| {
            if let Some(outgoing) = request.next_command(selected[list].node, cx) {
                commands[list].push((key, outgoing));
            }
        });
    }

    /// Changes each listed request that still exists.
    pub(crate) fn each<I>(
        &self,
        items: impl IntoIterator<Item = (u64, I)>,
        change: impl FnMut(&mut Request, Cx<'_>, I),
    ) {
        self.each_on([], items, change);
    }

    /// Like [`each`](Self::each), but first reads the connections of `nodes`, which commands and answers depend on.
    ///
    /// Consecutive items for one request count as one change, which reschedules it once. The table is unlocked between
    /// chunks, and the connections are read anew for each.
    pub(crate) fn each_on<I>(
        &self,
        nodes: impl IntoIterator<Item = NodeIndex> + Clone,
        items: impl IntoIterator<Item = (u64, I)>,
        mut change: impl FnMut(&mut Request, Cx<'_>, I),
    ) {
        let mut items = items.into_iter().peekable();
        while items.peek().is_some() {
            self.with_rows(|state, effects| {
                for node in nodes.clone() {
                    self.nodes.refresh_one(node, &mut state.servers);
                }
                for _ in 0..MOST_AT_ONCE {
                    let Some((key, first)) = items.next() else { break };
                    let change = |request: &mut Request, cx: Cx<'_>| {
                        change(request, cx, first);
                        while let Some((_, item)) = items.next_if(|(next, _)| *next == key) {
                            change(request, cx, item);
                        }
                    };
                    state.change(key, change, effects);
                }
            });
        }
    }

    /// Whether the ticker has checked for due requests since the given time, or has not needed to.
    pub(crate) fn is_served_since(&self, since: Time) -> bool {
        let state = self.state();
        state.ticked.max(state.next_run_by) >= since
    }

    /// The first request waiting for room in a resource's line.
    pub(crate) fn first_in_overflow(&self, name: &str) -> Option<u64> {
        self.state().overflow.get(name)?.first().copied()
    }

    /// The request with this uuid.
    pub(crate) fn find(&self, uuid: Uuid) -> Option<u64> {
        self.state().keys.get(&uuid).copied()
    }

    /// All requests, in order of arrival.
    pub(crate) fn all(&self) -> Vec<(u64, ())> {
        let mut all: Vec<_> = self.state().rows.keys().map(|key| (*key, ())).collect();
        all.sort_unstable();
        all
    }

    /// Records the present connections. A server may be gone before the next request, and must still be known (S5).
    pub(crate) fn refresh_servers(&self) {
        self.nodes.refresh(&mut self.state().servers);
    }

    /// Runs `change` with the table locked, and applies its effects once the table is unlocked.
    fn with_rows<T>(&self, change: impl FnOnce(&mut Rows, &mut Effects) -> T) -> T {
        let mut effects = Effects { interest: telemetry::interest(), ..Effects::default() };
        let mut state = self.state();
        state.now = state.now.max(self.nodes.clock.now());
        let changed = change(&mut state, &mut effects);
        drop(state);
        self.apply(effects);
        changed
    }

    fn state(&self) -> MutexGuard<'_, Rows> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn apply(&self, effects: Effects) {
        if effects.wake_ticker {
            self.changed.notify_one();
        }
        effects.notifiers.iter().for_each(|notifier| notifier.notify());
        if effects.cleaned {
            self.cleaned.notify_waiters();
        }
        telemetry::change(meter::WAITERS, effects.waiters);
        telemetry::change(meter::BARE, effects.bare);
        for event in effects.events {
            self.nodes.emit(event);
        }
    }
}
