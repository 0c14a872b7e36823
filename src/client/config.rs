//! Settings from a file or the environment.

use std::{fmt, time::Duration};

use serde::{
    Deserialize, Deserializer,
    de::{Error, MapAccess, Visitor, value::MapAccessDeserializer},
};

use crate::client::builder::Builder;

/// A client's settings, in a form that `serde` can read. Turn it into a [`Builder`] with
/// `Builder::from`.
///
/// The keys are named after the builder's methods, and have the same defaults. Only `nodes` is
/// required. An unknown key is an error, so that a typo does not go unnoticed. The values are
/// validated when the builder connects.
///
/// | key | value |
/// |---|---|
/// | `nodes` | a list of URLs, or one string of URLs separated by commas |
/// | `username`, `password` | text; these replace the credentials in the URLs |
/// | `client_name`, `key_prefix` | text |
/// | `connect_timeout`, `wait_timeout`, `max_hold`, `node_timeout`, `restart_grace`, `address_lag`, `retry_delay`, `fifo_retry_delay`, `fifo_ephemeral_ttl` | a duration with its unit, such as `"200ms"`, `"10s"` or `"1h 30m"` |
/// | `fifo_retry_count`, `fifo_queue_length` | a number, or `"unlimited"` |
/// | `partitions`, `retry_count`, `clock_drift_factor` | a number |
/// | `cold_start_grace` | `true` or `false` |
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
        Err(E::custom("expected a table with the key `nodes`, not a string"))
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
    connect_timeout: Option<DurationText>,
    wait_timeout: Option<DurationText>,
    max_hold: Option<DurationText>,
    node_timeout: Option<DurationText>,
    restart_grace: Option<DurationText>,
    address_lag: Option<DurationText>,
    partitions: Option<usize>,
    cold_start_grace: Option<bool>,
    clock_drift_factor: Option<f64>,
    retry_count: Option<u32>,
    retry_delay: Option<DurationText>,
    fifo_retry_count: Option<Count>,
    fifo_retry_delay: Option<DurationText>,
    fifo_queue_length: Option<Count>,
    fifo_ephemeral_ttl: Option<DurationText>,
}

impl From<Config> for Builder {
    fn from(Config(config): Config) -> Self {
        let builder = match config.nodes {
            Urls::List(urls) => Self::default().nodes(urls),
            Urls::Text(urls) => Self::default().nodes([urls]),
        };
        let builder = match (config.username, config.password) {
            (user, Some(Password::Text(password))) => {
                let login = (user.unwrap_or_default(), password);
                builder.credentials(move || login.clone())
            }
            (Some(_), None) => builder.refuse("username", "needs a password"),
            (None, None) => builder,
        };
        builder
            .with(config.client_name, Self::client_name)
            .with(config.key_prefix, Self::key_prefix)
            .with(config.connect_timeout.map(|duration| duration.0), Self::connect_timeout)
            .with(config.wait_timeout.map(|duration| duration.0), Self::wait_timeout)
            .with(config.max_hold.map(|duration| duration.0), Self::max_hold)
            .with(config.node_timeout.map(|duration| duration.0), Self::node_timeout)
            .with(config.restart_grace.map(|duration| duration.0), Self::restart_grace)
            .with(config.address_lag.map(|duration| duration.0), Self::address_lag)
            .with(config.partitions, Self::partitions)
            .with(config.cold_start_grace, Self::cold_start_grace)
            .with(config.clock_drift_factor, Self::clock_drift_factor)
            .with(config.retry_count, Self::retry_count)
            .with(config.retry_delay.map(|duration| duration.0), Self::retry_delay)
            .with(config.fifo_retry_count.map(|count| count.0), Self::fifo_retry_count)
            .with(config.fifo_retry_delay.map(|duration| duration.0), Self::fifo_retry_delay)
            .with(config.fifo_queue_length.map(|count| count.0), Self::fifo_queue_length)
            .with(config.fifo_ephemeral_ttl.map(|duration| duration.0), Self::fifo_ephemeral_ttl)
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
}

/// A duration with its unit.
#[derive(Clone, Copy, Debug)]
struct DurationText(Duration);

impl<'de> Deserialize<'de> for DurationText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let duration = String::deserialize(deserializer)
            .ok()
            .and_then(|text| humantime::parse_duration(&text).ok());
        duration
            .map(Self)
            .ok_or_else(|| D::Error::custom("expected a duration with its unit, such as \"30s\""))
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

/// A number, or `None` for `"unlimited"`.
#[derive(Clone, Copy, Debug)]
struct Count(Option<u32>);

impl<'de> Deserialize<'de> for Count {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        /// In the environment, a number is text, too.
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Written {
            Number(u32),
            Text(String),
        }
        let count = match Written::deserialize(deserializer) {
            Ok(Written::Number(count)) => Some(count),
            Ok(Written::Text(text)) if text == "unlimited" => return Ok(Self(None)),
            Ok(Written::Text(text)) => text.parse().ok(),
            Err(_) => None,
        };
        let count = count.ok_or_else(|| D::Error::custom("expected a number or \"unlimited\""))?;
        Ok(Self(Some(count)))
    }
}
