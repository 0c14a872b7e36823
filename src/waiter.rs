//! The caller's side of a request that has no guard yet: its options, and how long it waits (R2, R10, R11).
//!
//! The driver talks to the nodes and keeps the place in line alive. A waiting future only checks for its turn, so it can
//! be dropped and recreated (C2), or left unpolled (C4). Dropping the [`Waiter`] ends the request (C1).

use std::{sync::Arc, time::Duration};

use crate::{
    driver::{Client, Entry, Step},
    error::{ArgumentError, LockError, NodeError},
    guard::LockGuard,
    proto::{
        id::Kind,
        request::{Cx, End, Hold, Request, Tally},
        resource::Resource,
        time::Time,
        timing::{PAUSE, valid_ttl},
    },
    telemetry,
};

/// The most permits of a semaphore. A scan lists all holders, so its cost grows with their number.
const MOST_PERMITS: u32 = 1000;

/// What to lock, and with which options.
#[derive(Clone, Debug)]
pub struct Options {
    pub(crate) client: Arc<Client>,
    /// Sorted, without duplicates. Only `lock_all` has other than one.
    pub(crate) names: Vec<String>,
    pub(crate) kind: Kind,
    pub(crate) ttl: Duration,
    pub(crate) wait: Wait,
    pub(crate) hold: Hold,
}

/// How long a request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// For this long in all.
    AtMost(Duration),
    /// For this long without moving up in line; `None` means forever.
    WhileMoving(Option<Duration>),
}

impl Options {
    pub(crate) fn new(client: Arc<Client>, names: Vec<String>, kind: Kind, ttl: Duration) -> Self {
        let settings = &client.table.settings;
        let wait =
            settings.wait_timeout.map_or(Wait::WhileMoving(settings.patience()), Wait::AtMost);
        let hold = Hold { auto_extend: settings.auto_extend, max_hold: settings.max_hold };
        Self { client, names, kind, ttl, wait, hold }
    }

    /// The limit of a wait that begins now. An attempt does not wait in line, so it needs one only in case the driver is
    /// blocked.
    pub(crate) fn limit(&self, is_attempt: bool) -> Limit {
        let table = &self.client.table;
        let wait =
            if is_attempt { Wait::WhileMoving(table.settings.patience()) } else { self.wait };
        Limit { wait, since: table.clock.now() }
    }

    /// Validates the options for the name `name`.
    pub(crate) fn resource(&self, name: &str) -> Result<Arc<Resource>, ArgumentError> {
        valid_ttl(self.ttl)?;
        if self.hold.max_hold == Some(Duration::ZERO) {
            return Err(ArgumentError::ZeroMaxHold);
        }
        resource(&self.client.table.settings.key_prefix, name, self.kind).map(Arc::new)
    }

    /// Sends a request for `resource`.
    pub(crate) fn ask(&self, resource: Arc<Resource>, is_try: bool) -> Result<Waiter, LockError> {
        let entry = self.client.request(resource, self.kind, valid_ttl(self.ttl)?, is_try)?;
        Ok(Waiter { entry })
    }

    /// Sends a request for the only name.
    pub(crate) fn ask_for_one(&self, is_try: bool) -> Result<Waiter, LockError> {
        self.ask(self.resource(self.name())?, is_try)
    }

    /// Makes up to `retry_count` attempts, as long as too few nodes answer.
    pub(crate) async fn with_retries<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, LockError>
    where
        F: Future<Output = Result<T, LockError>>,
    {
        let table = &self.client.table;
        for _ in 1..table.settings.retry_count {
            match attempt().await {
                Err(LockError::NoQuorum(_)) => {
                    table.pause(table.settings.timing.retry_delay.max(PAUSE)).await
                }
                outcome => return outcome,
            }
        }
        attempt().await
    }

    /// Runs a call that may wait in its own tracing span.
    pub(crate) async fn instrument<T>(
        &self,
        name: &'static str,
        call: impl Future<Output = Result<T, LockError>>,
        token: impl Fn(&T) -> Option<u64>,
    ) -> Result<T, LockError> {
        let several;
        let resource = match self.names.len() {
            0 | 1 => self.name(),
            count => {
                several = format!("{} (and {} more)", self.name(), count - 1);
                &several
            }
        };
        let fields = telemetry::Call { name, resource, shared: self.kind == Kind::Shared };
        let table = &self.client.table;
        telemetry::within(fields, &table.limits, table.clock, call, token).await
    }

    fn name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }
}

/// Validates a name, and the permits that are asked of it.
pub(crate) fn resource(prefix: &str, name: &str, kind: Kind) -> Result<Resource, ArgumentError> {
    let Kind::Permit { weight, limit } = kind else {
        return Resource::lock(prefix, name);
    };
    let resource = Resource::semaphore(prefix, name)?;
    match (weight, limit) {
        (0, _) | (_, 0) => Err(ArgumentError::NoPermits),
        _ if limit > MOST_PERMITS => Err(ArgumentError::TooManyPermits { most: MOST_PERMITS }),
        _ if weight > limit => Err(ArgumentError::TooManyPermits { most: limit }),
        _ => Ok(resource),
    }
}

/// The one limit on a wait, whatever is in the way.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    pub(crate) wait: Wait,
    pub(crate) since: Time,
}

impl Limit {
    fn end(self, request: &Request, cx: Cx<'_>) -> Time {
        match self.wait {
            Wait::AtMost(duration) => self.since.plus(duration),
            Wait::WhileMoving(Some(duration)) => request.progress(cx).plus(duration),
            Wait::WhileMoving(None) => Time::NEVER,
        }
    }
}

/// A request that has no guard yet.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) entry: Entry,
}

impl Waiter {
    /// Waits for the turn, and returns the guard. A try fails with `TimedOut` if another request is in its way.
    pub(crate) async fn guard(self, limit: Limit, hold: Hold) -> Result<LockGuard, LockError> {
        let token = self.turn(limit, hold).await?;
        Ok(LockGuard::new(self.entry, token))
    }

    /// Waits for the turn, and returns the fencing token. The request is the holder then.
    pub(crate) async fn turn(&self, limit: Limit, hold: Hold) -> Result<u64, LockError> {
        let look = |request: &mut Request, cx: Cx<'_>| {
            request.attend(cx.now);
            if let Some(token) = request.take(hold, cx) {
                return Step::Ready(Ok(token));
            }
            let end = match (limit.wait, request.try_limit(cx)) {
                (Wait::WhileMoving(_), Some(end)) => end,
                (_, end) => limit.end(request, cx).min(end.unwrap_or(Time::NEVER)),
            };
            self.failure(request, cx, limit.since, end)
                .map_or(Step::Until(end), |error| Step::Ready(Err(error)))
        };
        self.entry.wait(look).await.map_err(LockError::Stopped)?
    }

    /// Why a call that began at `since` cannot be served by `end`, if that is certain.
    fn failure(&self, request: &Request, cx: Cx<'_>, since: Time, end: Time) -> Option<LockError> {
        let (position, holder_ttl) = (request.position(), request.blocked_for(cx.now));
        let timed_out = LockError::TimedOut { position, holder_ttl, waited: cx.now.since(since) };
        match request.ended() {
            Some(End::NotFree) => return Some(timed_out),
            Some(_) => return Some(LockError::ShutDown),
            None => {}
        }
        let obstacles = request.obstacles(cx);
        let is_fatal = |error: &NodeError| request.is_try() || end <= cx.now || error.is_lasting();
        let fatal = obstacles.failures.iter().filter(|(_, error)| is_fatal(error)).count();
        let quorum = cx.nodes.quorum();
        // A try says that the lock is taken only if it has seen another request.
        let is_unknown =
            request.is_try() && holder_ttl.is_none() && obstacles.agreed < quorum.size();
        if !quorum.possible_without(fatal) || end <= cx.now && is_unknown {
            return Some(self.no_quorum(obstacles));
        }
        (end <= cx.now).then_some(timed_out)
    }

    /// Waits until a quorum has recorded the ticket. Fails if too many waiters are ahead, or too few nodes answer.
    pub(crate) async fn recorded(self, limit: Limit) -> Result<Self, LockError> {
        let most = self.entry.table().settings.fifo_queue_length.unwrap_or(u64::MAX);
        let look = |request: &mut Request, cx: Cx<'_>| {
            request.attend(cx.now);
            let end = limit.end(request, cx);
            Step::Ready(match request.recorded() {
                _ if request.ended().is_some() => Err(LockError::ShutDown),
                Some(waiting) if waiting >= most => Err(LockError::QueueFull { waiting }),
                Some(_) => Ok(()),
                None if request.is_cut_off(cx) || end <= cx.now => {
                    Err(self.no_quorum(request.record_tally(cx)))
                }
                None => return Step::Until(end),
            })
        };
        self.entry.wait(look).await.map_err(LockError::Stopped)?.map(|()| self)
    }

    fn no_quorum(&self, tally: Tally) -> LockError {
        LockError::NoQuorum(self.entry.table().no_quorum(tally).about(self.entry.name()))
    }
}
