//! The caller's side of a request that has no guard yet: its options, and how long it waits (R2, R10, R11).
//!
//! The driver talks to the nodes and keeps the place in line alive. A waiting future only checks for its turn, so it can
//! be dropped and recreated (C2), or left unpolled (C4). Dropping the [`Entry`] ends the request (C1).

use std::{sync::Arc, time::Duration};

use crate::{
    driver::{Entry, Step, partitions::Client},
    error::{Error, ErrorKind, NodeError},
    proto::{
        id::{HolderId, Kind, is_printable},
        request::{Cx, End, Hold, Request},
        resource::Resource,
        time::Time,
        timing::{PAUSE, valid_ttl},
    },
    runtime::Rng,
    telemetry,
};

/// The most permits of a semaphore. A scan lists all holders, so its cost grows with their number.
const MOST_PERMITS: u32 = 1000;

/// The longest label, in bytes. Every command of the request carries it.
const MAX_LABEL: usize = 256;

/// What to lock, and with which options.
#[derive(Clone)]
pub(crate) struct Options {
    pub(crate) client: Arc<Client>,
    /// Sorted, without duplicates. Only `lock_all` can have none or several.
    pub(crate) names: Vec<String>,
    pub(crate) kind: Kind,
    pub(crate) ttl: Duration,
    /// `None`: as the client's settings say.
    pub(crate) wait: Option<Wait>,
    pub(crate) hold: Hold,
    pub(crate) label: Option<String>,
    /// Whether the request was first polled by work under another lease.
    pub(crate) is_nested: bool,
}

/// How long a request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// For this long in all.
    AtMost(Duration),
    /// For this long without moving up in line; `None` means forever.
    WhileMoving(Option<Duration>),
}

impl Wait {
    pub(crate) const FOREVER: Self = Self::WhileMoving(None);
    pub(crate) const ONE_ATTEMPT: Self = Self::AtMost(Duration::ZERO);
}

impl Options {
    pub(crate) fn new(client: Arc<Client>, names: Vec<String>, kind: Kind, ttl: Duration) -> Self {
        let hold = Hold { auto_extend: true, max_hold: client.table.settings.max_hold };
        Self { client, names, kind, ttl, wait: None, hold, label: None, is_nested: false }
    }

    fn wait(&self) -> Wait {
        let settings = &self.client.table.settings;
        let usual =
            || settings.wait_timeout.map_or(Wait::WhileMoving(settings.patience()), Wait::AtMost);
        self.wait.unwrap_or_else(usual)
    }

    /// The limit of a wait that begins now. A single attempt does not wait in line, so it needs one only in case the
    /// driver is blocked.
    pub(crate) fn limit(&self) -> Limit {
        let (table, is_attempt) = (&self.client.table, self.wait() == Wait::ONE_ATTEMPT);
        let wait =
            if is_attempt { Wait::WhileMoving(table.settings.patience()) } else { self.wait() };
        Limit { wait, since: table.clock.now(), is_attempt }
    }

    /// Validates the options, and returns the resource of each name.
    pub(crate) fn resources(&self) -> Result<Vec<Arc<Resource>>, Error> {
        self.validate().map_err(|kind| self.error(kind))?;
        let prefix = &self.client.table.settings.key_prefix;
        self.names.iter().map(|name| resource(prefix, name, self.kind).map(Arc::new)).collect()
    }

    fn validate(&self) -> Result<(), ErrorKind> {
        valid_ttl(self.ttl)?;
        let refuse = |reason| Err(ErrorKind::invalid(reason));
        if self.names.is_empty() {
            return refuse("lock_all needs at least one name");
        }
        if self.hold.max_hold == Some(Duration::ZERO) {
            return refuse("max_hold must not be zero");
        }
        if self.label.as_ref().is_some_and(|label| !is_printable(label, MAX_LABEL)) {
            return refuse("a label must have 1 to 256 bytes, and no control characters");
        }
        Ok(())
    }

    /// Sends a request for `resource`.
    pub(crate) fn ask(&self, resource: &Arc<Resource>, is_try: bool) -> Result<Entry, Error> {
        let (slot, ttl) = (self.client.slot_of(resource.name()), valid_ttl(self.ttl)?);
        let (span, now) = (slot.table.settings.timing.span(ttl), slot.table.clock.unix_millis());
        let id = HolderId::new(Rng.uuid(), &slot.id, self.label.as_deref(), self.kind, span, now);
        let request = |cx: Cx<'_>| Request::new(resource.clone(), id, ttl, is_try, cx);
        slot.request(resource, self.is_nested, request)
    }

    /// If the call is a single attempt, gives a client that has only just been made the time to connect.
    pub(crate) async fn wait_for_start(&self) {
        if self.wait() == Wait::ONE_ATTEMPT {
            let slots: Vec<_> = self.names.iter().map(|name| self.client.slot_of(name)).collect();
            for slot in slots {
                slot.table.started().await;
            }
        }
    }

    /// Runs `attempt` once if the call waits anyway. Otherwise makes up to `retry_count` attempts, as long as too few nodes
    /// answer. They all use the same request, because a new one would take the votes of the last for a rival's.
    pub(crate) async fn attempts<T, F>(
        &self,
        entry: &Entry,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let (table, settings) = (entry.table(), &entry.table().settings);
        let attempts = if self.wait() == Wait::ONE_ATTEMPT { settings.retry_count } else { 1 };
        for _ in 1..attempts {
            match attempt().await {
                Err(error) if matches!(error.kind(), ErrorKind::NoQuorum { .. }) => {
                    table.pause(settings.timing.retry_delay.max(PAUSE), self.is_nested).await;
                    entry.update(|request, _| request.ask_all());
                }
                outcome => return outcome,
            }
        }
        attempt().await
    }

    /// The span of a public call with these options.
    pub(crate) fn trace(&self, method: &'static str) -> telemetry::Call {
        let table = &self.client.table;
        telemetry::Call::new(method, &self.names, self.kind, table.limits.clone(), table.clock)
    }

    pub(crate) fn error(&self, kind: ErrorKind) -> Error {
        match self.names.first() {
            Some(name) => kind.about(name),
            None => kind.into(),
        }
    }
}

/// Validates a name, and the permits that are asked of it.
pub(crate) fn resource(prefix: &str, name: &str, kind: Kind) -> Result<Resource, Error> {
    let resource = match kind {
        Kind::Permit { limit, .. } if !(1..=MOST_PERMITS).contains(&limit) => {
            Err(ErrorKind::invalid(format!("a semaphore must have 1 to {MOST_PERMITS} permits")))
        }
        Kind::Permit { weight, limit } if !(1..=limit).contains(&weight) => {
            Err(ErrorKind::invalid(format!(
                "a request must ask for 1 to {limit} permits, not {weight}"
            )))
        }
        Kind::Permit { .. } => Resource::semaphore(prefix, name),
        Kind::Exclusive | Kind::Shared => Resource::lock(prefix, name),
    };
    resource.map_err(|kind| kind.about(name))
}

/// The one limit on a wait, whatever is in the way.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    pub(crate) wait: Wait,
    pub(crate) since: Time,
    /// Whether the call as a whole is a single attempt. A call for several names begins with tries even if it is not.
    pub(crate) is_attempt: bool,
}

impl Limit {
    /// When the wait ends, if the request last made progress at `moved`.
    pub(crate) fn end(self, moved: Time) -> Time {
        match self.wait {
            Wait::AtMost(duration) => self.since.plus(duration),
            Wait::WhileMoving(Some(duration)) => moved.plus(duration),
            Wait::WhileMoving(None) => Time::NEVER,
        }
    }

    /// When the wait ends, whatever progress it makes.
    pub(crate) fn deadline(self) -> Time {
        self.end(Time::NEVER)
    }

    /// When `request` gives up; see [`Request::gives_up_at`].
    fn end_of(self, request: &mut Request, cx: Cx<'_>) -> Time {
        let patience = match self.wait {
            Wait::WhileMoving(Some(patience)) => patience,
            Wait::WhileMoving(None) | Wait::AtMost(_) => Duration::MAX,
        };
        request.gives_up_at(patience, cx).min(self.deadline())
    }
}

/// Waits for the turn, and returns the fencing token. The request is the holder then. A try fails with `TimedOut` if
/// another request is in its way.
pub(crate) async fn turn(entry: &Entry, limit: Limit, hold: Option<Hold>) -> Result<u64, Error> {
    let look = |request: &mut Request, cx: Cx<'_>| {
        request.attend(cx.now);
        if let Some(token) = request.take(hold, cx) {
            return Step::Ready(Ok(token));
        }
        let end = limit.end_of(request, cx);
        failure(entry, request, cx, limit.since, end)
            .map_or(Step::Until(end), |error| Step::Ready(Err(error)))
    };
    entry.wait(look).await
}

/// Why a call that began at `since` cannot be served by `end`, if that is certain.
fn failure(
    entry: &Entry,
    request: &Request,
    cx: Cx<'_>,
    since: Time,
    end: Time,
) -> Option<ErrorKind> {
    match request.ended() {
        Some(End::NotFree) => return Some(timed_out(request, cx, since)),
        Some(_) => return Some(ErrorKind::ShutDown),
        None => {}
    }
    let obstacles = request.obstacles(cx);
    let is_fatal = |error: &NodeError| request.is_try() || end <= cx.now || error.is_lasting();
    let fatal = obstacles.failures.iter().filter(|(_, error)| is_fatal(error)).count();
    let quorum = cx.nodes.quorum();
    // A try says that the lock is taken only if it has seen another request.
    let is_unknown = request.is_try() && !request.has_seen_rival_since(Time::ORIGIN);
    if !quorum.possible_without(fatal) || end <= cx.now && is_unknown {
        return Some(entry.table().no_quorum(obstacles));
    }
    (end <= cx.now).then(|| timed_out(request, cx, since))
}

fn timed_out(request: &Request, cx: Cx<'_>, since: Time) -> ErrorKind {
    let (position, holder_ttl) = (request.position(), request.blocked_for(cx.now));
    ErrorKind::TimedOut { position, holder_ttl, waited: cx.now.since(since) }
}

/// Waits until a quorum has recorded the ticket. Fails if too many waiters are ahead, or too few nodes answer.
pub(crate) async fn recorded(entry: &Entry, limit: Limit) -> Result<(), Error> {
    let table = entry.table();
    let most = table.settings.fifo_queue_length.map_or(u64::MAX, u64::from);
    let look = |request: &mut Request, cx: Cx<'_>| {
        request.attend(cx.now);
        let (end, tally) = (limit.end_of(request, cx), request.record_tally(cx));
        let is_last = limit.is_attempt || end <= cx.now;
        let fatal = tally.failures.iter().filter(|(_, it)| is_last || it.is_lasting());
        let is_hopeless = !cx.nodes.quorum().possible_without(fatal.count());
        Step::Ready(match request.recorded() {
            _ if request.ended().is_some() => Err(ErrorKind::ShutDown),
            Some(waiting) if waiting >= most => Err(ErrorKind::QueueFull { waiting }),
            Some(_) => Ok(()),
            None if is_hopeless => Err(table.no_quorum(tally)),
            None if end <= cx.now => Err(timed_out(request, cx, limit.since)),
            None => return Step::Until(end),
        })
    };
    entry.wait(look).await
}
