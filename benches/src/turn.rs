//! Runs one subject's turn in a workload, so that a subject that fails costs only its own figure.

use std::{fmt, time::Duration};

use tokio::time::timeout;

use crate::{Result, client::Kind};

/// How long a subject may overrun its turn before it counts as hanging.
pub const OVERRUN: Duration = Duration::from_secs(15);

/// A measurement, or the reason why there is none.
pub type Outcome<T> = std::result::Result<T, Failure>;

/// Why a subject has no figure. It stands in the table instead of one.
#[derive(Clone, Copy)]
pub enum Failure {
    Hangs,
    Fails,
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Hangs => "hangs",
            Self::Fails => "fails",
        })
    }
}

/// Runs `turn` as a task of its own, which contains a panic, and gives up on it after `limit`.
pub async fn run<T: Send + 'static>(
    kind: Kind,
    limit: Duration,
    turn: impl Future<Output = Result<T>> + Send + 'static,
) -> Outcome<T> {
    let result = match tokio::spawn(timeout(limit, turn)).await {
        Ok(Ok(result)) => result,
        Ok(Err(_elapsed)) => return Err(Failure::Hangs),
        Err(panic) => Err(panic.into()),
    };

    result.map_err(|error| {
        eprintln!("{} fails: {error}", kind.name());
        Failure::Fails
    })
}
