//! The options of a call. They are validated here, and become a request in the driver's table.

use std::{sync::Arc, time::Duration};

use crate::{
    driver::{Entry, partitions::Client},
    error::{Error, ErrorKind},
    proto::{
        id::{HolderId, Kind, Made, is_printable},
        request::{Cx, Hold, Limit, Polled, Request, Wait},
        resource::Resource,
        time::Time,
        timing::{MAX_TTL, PAUSE, valid_ttl},
    },
    runtime::Rng,
    telemetry,
};

/// The maximum number of permits of a semaphore. A scan lists all holders, so its cost grows with
/// their number.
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
    /// How long a single attempt is repeated while the servers cannot decide it.
    pub(crate) server_wait: Duration,
    pub(crate) hold: Hold,
    pub(crate) label: Option<String>,
    /// Whether the request was first polled by work under another lease.
    pub(crate) is_nested: bool,
}

impl Options {
    pub(crate) fn new(client: Arc<Client>, names: Vec<String>, kind: Kind, ttl: Duration) -> Self {
        let hold = Hold {
            auto_extend: true,
            min_hold: Duration::ZERO,
            max_hold: client.table.settings.max_hold,
        };
        Self {
            client,
            names,
            kind,
            ttl,
            wait: None,
            server_wait: Duration::ZERO,
            hold,
            label: None,
            is_nested: false,
        }
    }

    fn wait(&self) -> Wait {
        let settings = &self.client.table.settings;
        let usual = || {
            settings
                .wait_timeout
                .map_or(Wait::WhileMoving(settings.stall_timeout()), Wait::AtMost)
        };
        self.wait.unwrap_or_else(usual)
    }

    /// The time limit of a wait that begins now. A single attempt does not queue, so it needs a
    /// limit only in case the driver is blocked.
    pub(crate) fn limit(&self) -> Limit {
        let (table, is_attempt) = (&self.client.table, self.wait() == Wait::ONE_ATTEMPT);
        let wait = if is_attempt {
            Wait::WhileMoving(table.settings.stall_timeout())
        } else {
            self.wait()
        };
        Limit {
            wait,
            since: table.clock.now(),
            is_attempt,
            was_blocked: false,
        }
    }

    /// Validates the options, and returns the resource of each name.
    pub(crate) fn resources(&self) -> Result<Vec<Arc<Resource>>, Error> {
        self.validate().map_err(|kind| self.error(kind))?;
        let prefix = &self.client.table.settings.key_prefix;
        self.names
            .iter()
            .map(|name| resource(prefix, name, self.kind).map(Arc::new))
            .collect()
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
        if self.hold.min_hold > MAX_TTL {
            return refuse("min_hold must be at most 69 years");
        }
        if self
            .hold
            .max_hold
            .is_some_and(|max_hold| max_hold < self.hold.min_hold)
        {
            return refuse("min_hold must not be longer than max_hold");
        }
        if !self.hold.min_hold.is_zero() && self.server_wait >= self.hold.min_hold {
            return refuse(
                "wait_for_servers must be shorter than min_hold, or a job can run twice",
            );
        }
        if self
            .label
            .as_ref()
            .is_some_and(|label| !is_printable(label, MAX_LABEL))
        {
            return refuse("a label must have 1 to 256 bytes, and no control characters");
        }
        Ok(())
    }

    /// Adds a request for `resource` to the driver's table.
    pub(crate) fn ask(&self, resource: &Arc<Resource>, is_try: bool) -> Result<Entry, Error> {
        let (partition, ttl) = (
            self.client.partition_of(resource.name()),
            valid_ttl(self.ttl)?,
        );
        let (period, now) = (
            partition.table.settings.timing.period(ttl),
            partition.table.clock.unix_millis(),
        );
        let id = HolderId::new(
            Rng.uuid(),
            &partition.id,
            self.label.as_deref(),
            self.kind,
            period,
            Made {
                unix_millis: now,
                min_hold: self.hold.min_hold,
            },
        );
        let request = |cx: Cx<'_>| Request::new(resource.clone(), id, ttl, is_try, cx);
        partition.request(resource, self.is_nested, request)
    }

    /// If the call is a single attempt, waits for a new client to make its first connections.
    pub(crate) async fn wait_for_start(&self) {
        if self.wait() == Wait::ONE_ATTEMPT {
            let partitions: Vec<_> = self
                .names
                .iter()
                .map(|name| self.client.partition_of(name))
                .collect();
            for partition in partitions {
                partition.table.started().await;
            }
        }
    }

    /// After a single attempt has failed with `error`, waits until the servers could decide a fresh
    /// one. Returns false if that does not happen within `server_wait` of `since`.
    pub(crate) async fn wait_for_servers(&self, error: &Error, since: Time) -> bool {
        let (table, limit) = (&self.client.table, since.plus(self.server_wait));
        let is_undecided =
            matches!(error.kind(), ErrorKind::NoQuorum { .. }) && error.is_retryable();
        let is_ready = |name: &String| self.client.partition_of(name).table.can_try(name);
        while is_undecided && self.wait() == Wait::ONE_ATTEMPT && table.clock.now() < limit {
            table
                .pause(table.settings.timing.retry_delay.max(PAUSE), self.is_nested)
                .await;
            if table.refuses(self.is_nested)
                || table.clock.now() < limit && self.names.iter().all(is_ready)
            {
                return true;
            }
        }
        false
    }

    /// Polls a request until it is ready. A call that does not wait makes up to `retry_count`
    /// attempts as long as too few nodes reply. All of them use the same request, because a new one
    /// would mistake the previous attempt's votes for a rival's.
    pub(crate) async fn attempts<T>(
        &self,
        entry: &Entry,
        poll: impl Fn(&mut Request, Cx<'_>) -> Polled<T>,
    ) -> Result<T, Error> {
        let (table, settings) = (entry.table(), &entry.table().settings);
        let is_attempt = self.wait() == Wait::ONE_ATTEMPT;
        let mut made = 0_u32;
        loop {
            let error = match entry.wait(&poll).await {
                Err(error) if is_attempt && matches!(error.kind(), ErrorKind::NoQuorum { .. }) => {
                    error
                }
                outcome => return outcome,
            };
            made = made.saturating_add(1);
            if made >= settings.retry_count {
                return Err(error);
            }
            table
                .pause(settings.timing.retry_delay.max(PAUSE), self.is_nested)
                .await;
            entry.update(|request, _| request.ask_all());
        }
    }

    /// The `tracing` span of a public call with these options.
    pub(crate) fn trace(&self, method: &'static str) -> telemetry::CallSpan {
        let table = &self.client.table;
        telemetry::CallSpan::new(
            method,
            &self.names,
            self.kind,
            table.limits.clone(),
            table.clock,
        )
    }

    pub(crate) fn error(&self, kind: ErrorKind) -> Error {
        match self.names.first() {
            Some(name) => kind.for_name(name),
            None => kind.into(),
        }
    }
}

/// Validates a name, and the number of permits requested.
pub(crate) fn resource(prefix: &str, name: &str, kind: Kind) -> Result<Resource, Error> {
    let resource = match kind {
        Kind::Permit { limit, .. } if !(1..=MOST_PERMITS).contains(&limit) => Err(
            ErrorKind::invalid(format!("a semaphore must have 1 to {MOST_PERMITS} permits")),
        ),
        Kind::Permit { weight, limit } if !(1..=limit).contains(&weight) => {
            Err(ErrorKind::invalid(format!(
                "a request must ask for 1 to {limit} permits, not {weight}"
            )))
        }
        Kind::Permit { .. } => Resource::semaphore(prefix, name),
        Kind::Exclusive | Kind::Shared => Resource::lock(prefix, name),
    };
    resource.map_err(|kind| kind.for_name(name))
}
