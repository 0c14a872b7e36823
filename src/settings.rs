//! The settings, validated as a whole before anything is sent.

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    error::BuildError,
    proto::{
        id::is_printable,
        resource,
        timing::{MAX_TTL, MAX_WAITER_TTL, MIN_GRACE, MIN_NODE_TIMEOUT, MIN_TTL, Timing},
    },
};

/// The longest name of a client, in bytes.
const MAX_CLIENT_NAME: usize = 128;

/// The maximum number of partitions of a client. Each has a connection to every node.
const MOST_PARTITIONS: usize = 256;

/// Every setting of a client. The builder documents them for users.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) timing: Timing,
    pub(crate) retry_count: u32,
    /// `None`: waiters never give up.
    pub(crate) fifo_retry_count: Option<u32>,
    /// `None`: any number of waiters.
    pub(crate) fifo_queue_length: Option<u32>,
    pub(crate) wait_timeout: Option<Duration>,
    pub(crate) connect_timeout: Duration,
    pub(crate) address_lag: Duration,
    pub(crate) partitions: usize,
    pub(crate) key_prefix: String,
    pub(crate) max_hold: Option<Duration>,
    /// Whether the client takes no locks, and so joins no term.
    pub(crate) is_observer: bool,
    /// `None`: host name and process id.
    pub(crate) client_name: Option<String>,
    /// Overrides the user name and password in the URLs.
    pub(crate) credentials: Option<Secret<str, Credentials>>,
    #[cfg(feature = "tls")]
    pub(crate) tls: TlsSettings,
}

/// The trusted authorities and the client certificate, in PEM form. They are parsed only if a node
/// uses TLS.
#[cfg(feature = "tls")]
#[derive(Clone, Default)]
pub(crate) struct TlsSettings {
    /// `None`: the authorities that the platform trusts.
    pub(crate) ca: Option<Vec<u8>>,
    pub(crate) client: Option<Secret<(), TlsIdentity>>,
}

/// A client's certificate chain and private key.
#[cfg(feature = "tls")]
pub(crate) type TlsIdentity = (Vec<u8>, Vec<u8>);

/// Shows which fields are set, but never their contents.
#[cfg(feature = "tls")]
impl fmt::Debug for TlsSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsSettings")
            .field("ca", &self.ca.is_some())
            .field("client", &self.client.is_some())
            .finish()
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            timing: Timing::default(),
            retry_count: 1,
            fifo_retry_count: Some(30),
            fifo_queue_length: Some(64),
            wait_timeout: None,
            connect_timeout: Duration::from_secs(10),
            address_lag: Duration::from_secs(5),
            partitions: 1,
            key_prefix: String::new(),
            max_hold: None,
            is_observer: false,
            client_name: None,
            credentials: None,
            #[cfg(feature = "tls")]
            tls: TlsSettings::default(),
        }
    }
}

impl Settings {
    /// Refuses settings that are out of range or contradict each other.
    pub(crate) fn validate(&self) -> Result<(), BuildError> {
        self.validate_counts()?;
        self.validate_durations()?;
        self.validate_names()
    }

    fn validate_counts(&self) -> Result<(), BuildError> {
        if !(0.0..=0.5).contains(&self.timing.clock_drift_factor) {
            return refuse("clock_drift_factor", "must be between 0 and 0.5");
        }
        if self.retry_count == 0 {
            return refuse("retry_count", "must be at least 1");
        }
        if self.fifo_retry_count == Some(0) {
            return refuse("fifo_retry_count", "must be at least 1, or unlimited");
        }
        if self.fifo_queue_length == Some(0) {
            return refuse("fifo_queue_length", "must be at least 1, or unlimited");
        }
        if !(1..=MOST_PARTITIONS).contains(&self.partitions) {
            return refuse("partitions", "must be between 1 and 256");
        }
        Ok(())
    }

    fn validate_durations(&self) -> Result<(), BuildError> {
        let timing = &self.timing;
        if timing.node_timeout < MIN_NODE_TIMEOUT {
            return refuse("node_timeout", "must be at least 10 ms");
        }
        if !(MIN_TTL..=MAX_WAITER_TTL).contains(&timing.fifo_ephemeral_ttl) {
            return refuse("fifo_ephemeral_ttl", "must be between 100 ms and an hour");
        }

        // Fencing tokens run a little ahead of the clocks, and would fall after a shorter grace.
        if !timing.restart_grace.is_zero() && timing.restart_grace <= MIN_GRACE {
            return refuse("restart_grace", "must be zero or above one second");
        }
        if self.max_hold == Some(Duration::ZERO) {
            return refuse("max_hold", "must not be zero");
        }
        if self.connect_timeout.is_zero() {
            return refuse("connect_timeout", "must not be zero; see connect_lazy");
        }

        // These are added to each other, or sent to a server, and must not overflow.
        for (setting, duration) in [
            ("retry_delay", timing.retry_delay),
            ("fifo_retry_delay", timing.fifo_retry_delay),
            ("node_timeout", timing.node_timeout),
            ("restart_grace", timing.restart_grace),
            ("address_lag", self.address_lag),
        ] {
            if duration > MAX_TTL {
                return refuse(setting, "is longer than 69 years");
            }
        }

        // With both delays at zero, a waiter would give up as soon as it had to wait.
        if self.stall_timeout() == Some(Duration::ZERO) {
            let reason = "requires a nonzero retry_delay or fifo_retry_delay";
            return refuse("fifo_retry_count", reason);
        }
        Ok(())
    }

    fn validate_names(&self) -> Result<(), BuildError> {
        if self.key_prefix.len() >= resource::MAX_NAME {
            return refuse("key_prefix", "leaves no room for a name");
        }

        // In a cluster, braces choose a key's hash slot. A stray one could put the keys of one lock
        // into different slots, where no script can use them together.
        let has_tag = resource::has_tag(&self.key_prefix);
        if !has_tag && self.key_prefix.contains(['{', '}']) {
            return refuse("key_prefix", "has a brace but no hash tag");
        }
        if has_tag && self.partitions > 1 {
            let reason =
                "must be 1, because the hash tag in key_prefix puts all keys in one hash slot";
            return refuse("partitions", reason);
        }

        if let Some(name) = &self.client_name
            && !is_printable(name, MAX_CLIENT_NAME)
        {
            let reason = "must have 1 to 128 bytes, and no control characters";
            return refuse("client_name", reason);
        }
        Ok(())
    }

    /// How long a waiter waits without moving forward; `None` means forever. As in Python, a poll
    /// takes `retry_delay` plus `fifo_retry_delay`.
    pub(crate) fn stall_timeout(&self) -> Option<Duration> {
        let timing = &self.timing;
        let poll = timing.retry_delay.saturating_add(timing.fifo_retry_delay);
        Some(poll.saturating_mul(self.fifo_retry_count?))
    }
}

fn refuse(setting: &'static str, reason: &str) -> Result<(), BuildError> {
    Err(BuildError::invalid(setting, reason))
}

/// Parses a duration with units. Months and years are refused, because `5M` usually means minutes.
///
/// # Errors
///
/// The end of a sentence that begins with the setting's name.
#[cfg(any(feature = "cli", feature = "serde"))]
#[cfg_attr(not(feature = "cli"), allow(unreachable_pub))]
pub fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let duration = humantime::parse_duration(text)
        .map_err(|_| "must be a duration with its unit, such as 500ms, 30s or 1h30m")?;

    let mut units = text.split(|letter: char| !letter.is_alphabetic());
    if units.any(|unit| unit.starts_with(['M', 'y']) || unit.starts_with("month")) {
        return Err(
            "must not be in months (M) or years; write minutes as in 5m, and days as in 30d",
        );
    }
    Ok(duration)
}

/// A login for a node; see [`Builder::credentials`](crate::Builder::credentials).
///
/// `Debug` shows neither the username nor the password.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub(crate) username: Option<String>,
    pub(crate) password: String,
}

impl Credentials {
    /// Logs in as `username`.
    pub fn new(username: impl Into<String>, password: impl Into<String>) -> Self {
        Self {
            username: Some(username.into()),
            password: password.into(),
        }
    }

    /// Logs in as the user in the node's URL, or as the default user if the URL names none.
    pub fn from_password(password: impl Into<String>) -> Self {
        Self {
            username: None,
            password: password.into(),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// A user's callback that returns a secret, which may rotate. The secret appears in no output.
pub(crate) struct Secret<Argument: ?Sized, T>(Arc<dyn Fn(&Argument) -> T + Send + Sync>);

impl<Argument: ?Sized, T> Secret<Argument, T> {
    pub(crate) fn new(get: impl Fn(&Argument) -> T + Send + Sync + 'static) -> Self {
        Self(Arc::new(get))
    }

    /// Returns the current secret.
    pub(crate) fn get(&self, argument: &Argument) -> T {
        (self.0)(argument)
    }
}

impl<Argument: ?Sized, T> Clone for Secret<Argument, T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<Argument: ?Sized, T> fmt::Debug for Secret<Argument, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Spoil = fn(&mut Settings);

    #[test]
    fn defaults_are_valid_and_wait_as_long_as_python() {
        let settings = Settings::default();
        settings.validate().expect("valid");
        assert_eq!(settings.stall_timeout(), Some(Duration::from_secs(12)));
    }

    #[test]
    fn zero_and_contradictory_settings_are_refused_by_name() {
        let cases: [(&str, Spoil); 12] = [
            ("retry_count", |c| c.retry_count = 0),
            ("fifo_retry_count", |c| c.fifo_retry_count = Some(0)),
            ("fifo_queue_length", |c| c.fifo_queue_length = Some(0)),
            ("fifo_ephemeral_ttl", |c| {
                c.timing.fifo_ephemeral_ttl = Duration::from_millis(2)
            }),
            ("node_timeout", |c| c.timing.node_timeout = Duration::ZERO),
            ("clock_drift_factor", |c| {
                c.timing.clock_drift_factor = f64::NAN
            }),
            ("clock_drift_factor", |c| c.timing.clock_drift_factor = -0.1),
            ("restart_grace", |c| {
                c.timing.restart_grace = Duration::from_secs(1)
            }),
            ("max_hold", |c| c.max_hold = Some(Duration::ZERO)),
            ("client_name", |c| c.client_name = Some(String::new())),
            ("restart_grace", |c| c.timing.restart_grace = Duration::MAX),
            ("fifo_retry_count", |c| {
                c.timing.retry_delay = Duration::ZERO;
                c.timing.fifo_retry_delay = Duration::ZERO;
            }),
        ];
        for (name, spoil) in cases {
            let mut settings = Settings::default();
            spoil(&mut settings);
            match settings.validate() {
                Err(BuildError::InvalidSetting { setting, .. }) => assert_eq!(setting, name),
                other => panic!("{name}: {other:?}"),
            }
        }
    }
}
