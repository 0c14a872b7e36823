//! Settings from a file or the environment.

use std::{fmt, time::Duration};

use serde::{
    Deserialize, Deserializer,
    de::{Error, IgnoredAny, MapAccess, Visitor, value::MapAccessDeserializer},
};

use crate::{
    client::builder::Builder,
    settings::{Credentials, parse_duration},
};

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
/// | `username`, `password` | text; these replace the credentials in the URLs, unless they are empty |
/// | `client_name`, `key_prefix` | text |
/// | `connect_timeout`, `wait_timeout`, `max_hold`, `node_timeout`, `restart_grace`, `address_lag`, `retry_delay`, `fifo_retry_delay`, `fifo_ephemeral_ttl` | a duration with its unit, such as `"200ms"`, `"10s"` or `"1h 30m"`; not in months or years |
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
    fn from(Config(keys): Config) -> Self {
        let builder = match &keys.nodes {
            Urls::List(urls) => Self::default().nodes(urls),
            Urls::Text(urls) => Self::default().nodes([urls]),
        };

        builder
            .with_login(keys.username.as_deref(), keys.password.as_ref())
            .with_plain_values(&keys)
            .with_durations(&keys)
            .with_counts(&keys)
    }
}

impl Builder {
    fn with_login(self, username: Option<&str>, password: Option<&Password>) -> Self {
        let password = password.map(|Password::Text(text)| text.as_str());

        // An environment variable that is set but empty counts as missing.
        let username = username.filter(|name| !name.is_empty());
        let password = password.filter(|text| !text.is_empty());
        let password = match (username, password) {
            (_, Some(password)) => password.to_owned(),
            (Some(_), None) => return self.refuse("username", "needs a password"),
            (None, None) => return self,
        };

        let login = Credentials {
            username: username.map(str::to_owned),
            password,
        };
        self.credentials(move |_node| login.clone())
    }

    /// Applies the settings that `serde` has already parsed.
    fn with_plain_values(self, keys: &Keys) -> Self {
        self.with(keys.client_name.clone(), Self::client_name)
            .with(keys.key_prefix.clone(), Self::key_prefix)
            .with(keys.partitions, Self::partitions)
            .with(keys.wait_after_cold_start, Self::wait_after_cold_start)
            .with(keys.clock_drift_factor, Self::clock_drift_factor)
            .with(keys.retry_count, Self::retry_count)
    }

    /// Applies a setting if it is given.
    fn with<T>(self, value: Option<T>, set: impl FnOnce(Self, T) -> Self) -> Self {
        match value {
            Some(value) => set(self, value),
            None => self,
        }
    }

    /// Applies the durations. A bare number is refused, because it could be seconds or milliseconds.
    #[rustfmt::skip]
    fn with_durations(mut self, keys: &Keys) -> Self {
        let durations: [Setting<'_, Duration>; 9] = [
            ("connect_timeout", &keys.connect_timeout, Self::connect_timeout),
            ("wait_timeout", &keys.wait_timeout, Self::wait_timeout),
            ("max_hold", &keys.max_hold, Self::max_hold),
            ("node_timeout", &keys.node_timeout, Self::node_timeout),
            ("restart_grace", &keys.restart_grace, Self::restart_grace),
            ("address_lag", &keys.address_lag, Self::address_lag),
            ("retry_delay", &keys.retry_delay, Self::retry_delay),
            ("fifo_retry_delay", &keys.fifo_retry_delay, Self::fifo_retry_delay),
            ("fifo_ephemeral_ttl", &keys.fifo_ephemeral_ttl, Self::fifo_ephemeral_ttl),
        ];

        for (name, value, set) in durations {
            let Some(value) = value else { continue };
            self = match parse_duration(&value.text()) {
                Ok(duration) => set(self, duration),
                Err(reason) => self.refuse(name, reason),
            };
        }
        self
    }

    /// Applies the numbers that may be "unlimited".
    #[rustfmt::skip]
    fn with_counts(mut self, keys: &Keys) -> Self {
        let counts: [Setting<'_, Option<u32>>; 2] = [
            ("fifo_retry_count", &keys.fifo_retry_count, Self::fifo_retry_count),
            ("fifo_queue_length", &keys.fifo_queue_length, Self::fifo_queue_length),
        ];

        for (name, value, set) in counts {
            let Some(value) = value else { continue };
            let text = value.text();
            self = match text.parse() {
                Ok(count) => set(self, Some(count)),
                Err(_) if text == "unlimited" => set(self, None),
                Err(_) => self.refuse(name, "must be a number or \"unlimited\""),
            };
        }
        self
    }
}

/// A setting's name, its value if that is given, and its method on the builder.
type Setting<'a, T> = (&'static str, &'a Option<Written>, fn(Builder, T) -> Builder);

/// A value as it is written. It is parsed later, so that an error can name its setting.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
enum Written {
    Number(u32),
    Text(String),
    Other(IgnoredAny),
}

impl Written {
    fn text(&self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Text(text) => text.clone(),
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
