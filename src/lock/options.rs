//! The options of a call. They are validated here, and become a request in the driver's table.
//!
//! A *no-wait* call is one that does not wait for a holder: `try_lock`, `try_acquire`, or any call
//! with a `wait_timeout` of zero.

use std::{sync::Arc, time::Duration};

use crate::{
    driver::{Caller, Entry, Table, partitions::Client},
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
    /// How long a no-wait call is repeated while the servers cannot decide it.
    pub(crate) server_wait: Duration,
    pub(crate) hold: Hold,
    pub(crate) label: Option<String>,
    /// Whether the request was first polled by work under another lease.
    pub(crate) is_nested: bool,
}

impl Options {
    /// The default options: the lease is renewed automatically, and the client's settings decide
    /// the time limits.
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

    /// How long the call waits: as it was told, or else as the client's settings say.
    fn wait(&self) -> Wait {
        let settings = &self.client.table.settings;
        match (self.wait, settings.wait_timeout) {
            (Some(wait), _) => wait,
            (None, Some(timeout)) => Wait::AtMost(timeout),
            (None, None) => Wait::WhileMoving(settings.stall_timeout()),
        }
    }

    /// Whether the call does not wait for a holder.
    fn is_no_wait(&self) -> bool {
        self.wait() == Wait::NO_WAIT
    }

    /// The time limit of a wait that begins now.
    pub(crate) fn limit(&self) -> Limit {
        let table = &self.client.table;

        // A no-wait call ends by itself if the lock is taken, and a limit of zero would fail it
        // before the first reply. It needs a limit only in case the driver is blocked.
        let is_no_wait = self.is_no_wait();
        let wait = if is_no_wait {
            Wait::WhileMoving(table.settings.stall_timeout())
        } else {
            self.wait()
        };

        Limit {
            wait,
            since: table.clock.now(),
            is_no_wait,
            was_blocked: false,
        }
    }

    /// Validates the options, and returns the resource of each name.
    pub(crate) fn resources(&self) -> Result<Vec<Arc<Resource>>, Error> {
        valid_ttl(self.ttl).map_err(|kind| self.error(kind))?;
        self.validate()
            .map_err(|reason| self.error(ErrorKind::invalid(reason)))?;

        let prefix = &self.client.table.settings.key_prefix;
        let mut resources = Vec::with_capacity(self.names.len());
        for name in &self.names {
            resources.push(Arc::new(resource(prefix, name, self.kind)?));
        }
        Ok(resources)
    }

    /// Checks that the options make sense together, and otherwise says why not.
    fn validate(&self) -> Result<(), &'static str> {
        let Hold {
            min_hold, max_hold, ..
        } = self.hold;

        if self.names.is_empty() {
            return Err("lock_all needs at least one name");
        }
        if max_hold == Some(Duration::ZERO) {
            return Err("max_hold must not be zero");
        }
        if min_hold > MAX_TTL {
            return Err("min_hold must be at most 69 years");
        }
        if max_hold.is_some_and(|max_hold| max_hold < min_hold) {
            return Err("min_hold must not be longer than max_hold");
        }
        if !self.server_wait.is_zero() && !self.is_no_wait() {
            return Err(
                "wait_for_servers does not apply to a request that waits for a holder; call \
                 try_acquire, or use wait_timeout or wait_forever instead",
            );
        }
        if !min_hold.is_zero() && self.server_wait >= min_hold {
            return Err("wait_for_servers must be shorter than min_hold, or a job can run twice");
        }
        if let Some(label) = &self.label
            && !is_printable(label, MAX_LABEL)
        {
            return Err("a label must have 1 to 256 bytes, and no control characters");
        }
        Ok(())
    }

    /// Adds a request for `resource` to the table of its partition, whose driver sends it to the
    /// nodes. With `is_try`, the request ends instead of queueing if the lock is taken.
    pub(crate) fn request(&self, resource: &Arc<Resource>, is_try: bool) -> Result<Entry, Error> {
        let driver = self.client.partition_of(resource.name());
        let ttl = valid_ttl(self.ttl)?;

        let period = driver.table.settings.timing.period(ttl);
        let made = Made {
            unix_millis: driver.table.clock.unix_millis(),
            min_hold: self.hold.min_hold,
        };
        let label = self.label.as_deref();
        let id = HolderId::new(Rng.uuid(), &driver.id, label, self.kind, period, made);

        let request = |cx: Cx<'_>| Request::new(resource.clone(), id, ttl, is_try, cx);
        let caller = Caller {
            is_nested: self.is_nested,
            wait: self.wait(),
        };
        Entry::new(driver, resource, caller, request)
    }

    /// Lets a no-wait call wait for a new client's first connections. It would otherwise fail only
    /// because it came right after the client was made.
    pub(crate) async fn wait_for_start(&self) {
        if !self.is_no_wait() {
            return;
        }
        for name in &self.names {
            self.client.partition_of(name).table.started().await;
        }
    }

    /// Implements the option `wait_for_servers`. After a no-wait call has failed with `error`
    /// because Redis was unavailable, waits until a quorum can vote again, and returns true to have
    /// the call repeated.
    ///
    /// Returns false for any other call or error, and once `server_wait` has passed since `since`.
    pub(crate) async fn wait_for_servers(&self, error: &Error, since: Time) -> bool {
        let is_undecided = matches!(error.kind(), ErrorKind::NoQuorum { .. });
        if !self.is_no_wait() || !is_undecided || !error.is_retryable() {
            return false;
        }

        let table = &self.client.table;
        let limit = since.plus(self.server_wait);
        while table.clock.now() < limit {
            self.pause_before_retry(table).await;

            // During a shutdown, the repeated call fails at once and with the right error.
            if table.refuses(self.is_nested) {
                return true;
            }

            // The pause may have crossed the limit, and a scheduled job that is tried too late
            // could run twice.
            let can_try = |name: &String| self.client.partition_of(name).table.can_try(name);
            if table.clock.now() < limit && self.names.iter().all(can_try) {
                return true;
            }
        }
        false
    }

    /// Polls a request until it is ready. A no-wait call makes up to `retry_count` attempts as long
    /// as too few nodes reply; other calls retry within their time limit anyway. All attempts use
    /// the same request, because a new one would mistake the previous attempt's votes for a
    /// rival's.
    pub(crate) async fn poll_with_retries<T>(
        &self,
        entry: &Entry,
        poll: impl Fn(&mut Request, Cx<'_>) -> Polled<T>,
    ) -> Result<T, Error> {
        let table = entry.table();
        let mut attempts_left = if self.is_no_wait() {
            table.settings.retry_count
        } else {
            1
        };

        loop {
            let error = match entry.wait(&poll).await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };

            attempts_left = attempts_left.saturating_sub(1);
            if attempts_left == 0 || !matches!(error.kind(), ErrorKind::NoQuorum { .. }) {
                return Err(error);
            }

            self.pause_before_retry(table).await;
            entry.update(|request, _| request.ask_all());
        }
    }

    async fn pause_before_retry(&self, table: &Table) {
        let delay = table.settings.timing.retry_delay.max(PAUSE);
        table.pause(delay, self.is_nested).await;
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

    /// An error of this call. It is reported under the first name.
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
        Kind::Exclusive | Kind::Shared => Resource::lock(prefix, name),
        Kind::Permit { weight, limit } => {
            check_permits(weight, limit).and_then(|()| Resource::semaphore(prefix, name))
        }
    };
    resource.map_err(|kind| kind.for_name(name))
}

/// Validates a request for `weight` of a semaphore's `limit` permits.
fn check_permits(weight: u32, limit: u32) -> Result<(), ErrorKind> {
    if !(1..=MOST_PERMITS).contains(&limit) {
        let reason = format!("a semaphore must have 1 to {MOST_PERMITS} permits");
        return Err(ErrorKind::invalid(reason));
    }
    if !(1..=limit).contains(&weight) {
        let reason = format!("a request must ask for 1 to {limit} permits, not {weight}");
        return Err(ErrorKind::invalid(reason));
    }
    Ok(())
}
