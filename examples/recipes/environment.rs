//! Reads the settings from the environment.

use std::error::Error;

use redlock_fifo::{Builder, Config, FifoRedlock};

/// Pass `std::env::vars()`.
fn start(
    variables: impl Iterator<Item = (String, String)>,
) -> Result<FifoRedlock, Box<dyn Error + Send + Sync>> {
    let config: Config = envy::prefixed("LOCK_").from_iter(variables)?;
    Ok(Builder::from(config).connect_lazy()?)
}

/// Good settings give a client, and a mistake is reported with its setting.
pub(crate) async fn demo(_: &FifoRedlock) -> crate::Outcome {
    let with = |wait_timeout: &str| {
        let variables = [
            ("HOME", "/"),
            ("LOCK_NODES", "redis://127.0.0.1:1"),
            ("LOCK_PARTITIONS", "1"),
            ("LOCK_WAIT_TIMEOUT", wait_timeout),
        ];
        start(variables.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())))
    };
    with("2s")?;
    let error = with("2").err().ok_or("a duration without a unit was accepted")?.to_string();
    assert!(error.contains("wait_timeout"), "{error}");
    println!("LOCK_WAIT_TIMEOUT=2: {error}");
    Ok(())
}
