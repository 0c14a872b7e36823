//! Settings from a file or the environment.

use std::{fmt, time::Duration};

use serde::{
    Deserialize, Deserializer,
    de::{Error, IgnoredAny, MapAccess, Visitor, value::MapAccessDeserializer},
};

use crate::{client::builder::Builder, settings::Credentials};

/// A client's settings, in a form that `serde` can read. Turn it into a [`Builder`] with
/// `Builder::from`.
///
/// The keys are named after the builder's methods, and have the same defaults. Only `nodes` is
/// required. An unknown key is an error, so that a typo does not go unnoticed. The values are
/// validated when the builder connects, and an error then names the setting.
///
/// | key | value |
/// |---|---|
/// | `nodes` | a list of URLs, or one string of URLs separated by commas |
/// | `username`, `password` | text; these replace the credentials in the URLs |
/// | `client_name`, `key_prefix` | text |
/// | `connect_timeout`, `wait_timeout`, `max_hold`, `node_timeout`, `restart_grace`, `address_lag`, `retry_delay`, `fifo_retry_delay`, `fifo_ephemeral_ttl` | a duration with its unit, such as `"200ms"`, `"10s"` or `"1h 30m"` |
/// | `fifo_retry_count`, `fifo_queue_length` | a number, or `"unlimited"` |
/// | `partitions`, `retry_count`, `clock_drift_factor` | a number |
/// | `wait_after_cold_start` | `true` or `false` |
///
/// Neither `Debug` nor this type's errors show a password, and the type cannot be serialized. Some
/// parsers quote the faulty line of a file in their own errors, though.
///
/// # Examples
///
/// ```
/// use redlock_fifo::{Builder, Config};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let config: Config = toml::from_str(
///     r#"
///     nodes = ["redis://a", "redis://b", "redis://c"]
///     key_prefix = "billing:"
///     wait_timeout = "2m"
///     "#,
/// )?;
/// let redlock = Builder::from(config).connect_lazy()?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Config(Keys);

impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TableVisitor)
    }
}

/// Reads the keys. A derived visitor would quote a URL that was given instead of a table.
struct TableVisitor;

impl<'de> Visitor<'de> for TableVisitor {
    type Value = Config;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table with the key `nodes`")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Config, A::Error> {
        Keys::deserialize(MapAccessDeserializer::new(map)).map(Config)
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<Config, E> {
        Err(E::custom(
            "expected a table with the key `nodes`, not a string",
        ))
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    nodes: Urls,
    username: Option<String>,
    password: Option<Password>,
    client_name: Option<String>,
    key_prefix: Option<String>,
    connect_timeout: Option<Written>,
    wait_timeout: Option<Written>,
    max_hold: Option<Written>,
    node_timeout: Option<Written>,
    restart_grace: Option<Written>,
    address_lag: Option<Written>,
    partitions: Option<usize>,
    wait_after_cold_start: Option<bool>,
    clock_drift_factor: Option<f64>,
    retry_count: Option<u32>,
    retry_delay: Option<Written>,
    fifo_retry_count: Option<Written>,
    fifo_retry_delay: Option<Written>,
    fifo_queue_length: Option<Written>,
    fifo_ephemeral_ttl: Option<Written>,
}

impl From<Config> for Builder {
    fn from(Config(config): Config) -> Self {
        let builder = match config.nodes {
            Urls::List(urls) => Self::default().nodes(urls),
            Urls::Text(urls) => Self::default().nodes([urls]),
        };
        let builder = match (config.username, config.password) {
            (user, Some(Password::Text(password))) => {
                let login = Credentials {
                    username: user.filter(|name| !name.is_empty()),
                    password,
                };
                builder.credentials(move |_node| login.clone())
            }
            (Some(_), None) => builder.refuse("username", "needs a password"),
            (None, None) => builder,
        };
        builder
            .with(config.client_name, Self::client_name)
            .with(config.key_prefix, Self::key_prefix)
            .duration(
                "connect_timeout",
                config.connect_timeout,
                Self::connect_timeout,
            )
            .duration("wait_timeout", config.wait_timeout, Self::wait_timeout)
            .duration("max_hold", config.max_hold, Self::max_hold)
            .duration("node_timeout", config.node_timeout, Self::node_timeout)
            .duration("restart_grace", config.restart_grace, Self::restart_grace)
            .duration("address_lag", config.address_lag, Self::address_lag)
            .with(config.partitions, Self::partitions)
            .with(config.wait_after_cold_start, Self::wait_after_cold_start)
            .with(config.clock_drift_factor, Self::clock_drift_factor)
            .with(config.retry_count, Self::retry_count)
            .duration("retry_delay", config.retry_delay, Self::retry_delay)
            .count(
                "fifo_retry_count",
                config.fifo_retry_count,
                Self::fifo_retry_count,
            )
            .duration(
                "fifo_retry_delay",
                config.fifo_retry_delay,
                Self::fifo_retry_delay,
            )
            .count(
                "fifo_queue_length",
                config.fifo_queue_length,
                Self::fifo_queue_length,
            )
            .duration(
                "fifo_ephemeral_ttl",
                config.fifo_ephemeral_ttl,
                Self::fifo_ephemeral_ttl,
            )
    }
}

impl Builder {
    /// Applies a setting if it is given.
    fn with<T>(self, value: Option<T>, set: impl FnOnce(Self, T) -> Self) -> Self {
        match value {
            Some(value) => set(self, value),
            None => self,
        }
    }

    /// Applies a duration with its unit. A bare number is refused, because it could be seconds or
    /// milliseconds.
    fn duration(
        self,
        setting: &'static str,
        value: Option<Written>,
        set: fn(Self, Duration) -> Self,
    ) -> Self {
        match value.map(|value| humantime::parse_duration(&value.text())) {
            Some(Err(_)) => {
                self.refuse(setting, "must be a duration with its unit, such as \"30s\"")
            }
            parsed => self.with(parsed.and_then(Result::ok), set),
        }
    }

    fn count(
        self,
        setting: &'static str,
        value: Option<Written>,
        set: fn(Self, Option<u32>) -> Self,
    ) -> Self {
        match value.map(Written::text) {
            Some(text) if text == "unlimited" => set(self, None),
            Some(text) => match text.parse() {
                Ok(count) => set(self, Some(count)),
                Err(_) => self.refuse(setting, "must be a number or \"unlimited\""),
            },
            None => self,
        }
    }
}

/// A value as it is written. It is parsed later, so that an error can name its setting.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
enum Written {
    Number(u32),
    Text(String),
    Other(IgnoredAny),
}

impl Written {
    fn text(self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Text(text) => text,
            Self::Other(_) => String::new(),
        }
    }
}

// The secrets are untagged enums, because serde's other errors quote the value that they refuse.

#[derive(Clone, Deserialize)]
#[serde(untagged, expecting = "`nodes` must be a list of URLs, or one string")]
enum Urls {
    List(Vec<String>),
    Text(String),
}

#[derive(Clone, Deserialize)]
#[serde(untagged, expecting = "`password` must be a string")]
enum Password {
    Text(String),
}

impl fmt::Debug for Urls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<hidden>")
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<hidden>")
    }
}
