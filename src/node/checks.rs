//! Checks for changes that an open connection does not show: the address leads to another server, new connections are
//! refused, or the user has lost a permission. The checks run for as long as the session does.

use std::{convert::Infallible, time::Duration};

use tokio::time::{sleep, timeout};

use super::{
    Context,
    dial::{Dialled, Source},
    handshake::{run_id, shake},
    session::Session,
};
use crate::{error::NodeError, runtime::rng::Rng, telemetry};

/// Bounds on the pause between permission checks, which is otherwise `fifo_ephemeral_ttl`.
const SHORTEST: Duration = Duration::from_millis(100);
const LONGEST: Duration = Duration::from_secs(5);

/// A trial connection is made after this many pauses, and at most twice as many.
const PAUSES: u32 = 12;

/// After this many failed trials in a row, the failure counts as persistent.
const FAILURES: u32 = 3;

/// The cause given for ending a session although its server is still running.
pub(super) const MOVED: &str = "its address leads to another server";

/// The checks of one session.
pub(super) struct Checks<'a> {
    pub(super) name: &'a str,
    pub(super) source: &'a Source,
    pub(super) context: &'a Context,
    pub(super) session: &'a Session,
}

impl Checks<'_> {
    /// Returns why the session has to end, if the address leads to another server.
    pub(super) async fn run(&self) -> &'static str {
        tokio::select! {
            biased;
            () = self.moved() => telemetry::moved(self.name),
            never = self.watch_rights() => match never {},
        }
        MOVED
    }

    /// Completes when a new connection reaches a different usable server. New clients use that server, so staying with
    /// the old one would give the node two votes (S1).
    async fn moved(&self) {
        let (mut failures, mut warned) = (0, false);
        loop {
            sleep(self.pause() * (PAUSES + Rng.below(PAUSES))).await;
            let trial = timeout(self.source.patience(self.context), self.trial()).await;
            match trial.unwrap_or(Err(NodeError::TimedOut)) {
                Ok(true) => return,
                Ok(false) => (failures, warned) = (0, false),
                Err(cause) => {
                    failures = FAILURES.min(failures + 1);
                    // One slow answer proves nothing.
                    let lasts = cause != NodeError::TimedOut || failures == FAILURES;
                    if lasts && !std::mem::replace(&mut warned, true) {
                        telemetry::no_new_connections(self.name, &cause);
                    }
                }
            }
        }
    }

    fn is_another(&self, run_id: &str) -> bool {
        self.session.found().run_id.as_ref().is_some_and(|own| own != run_id)
    }

    /// Whether a new connection reaches another usable server.
    async fn trial(&self) -> Result<bool, NodeError> {
        // Use the session's protocol, because a server may accept one version and refuse the other.
        let dialled = self.source.dial(self.context, self.session.incarnation().pushes).await?;
        let Dialled { connection, .. } = dialled.ok_or(NodeError::Broken)?;
        let found = run_id(&connection).await?;
        let is_another = found.is_some_and(|found| self.is_another(&found));
        if is_another {
            shake(&connection, self.context, false).await?;
        }
        Ok(is_another)
    }

    /// Checks that the user may still run every command, periodically and whenever a vote arrives without a push.
    async fn watch_rights(&self) -> Infallible {
        let between = self.context.config.between_probes();
        let mut withdrawn = false;
        loop {
            let _ = timeout(between + Rng.up_to(between), self.session.health().unpushed()).await;
            if let Some(found) = self.session.probe(self.context).await
                && !std::mem::replace(&mut withdrawn, found.is_err())
                && let Err(problem) = found
            {
                telemetry::withdrawn(self.name, &problem);
            }
            sleep(self.pause()).await;
        }
    }

    fn pause(&self) -> Duration {
        self.context.config.fifo_ephemeral_ttl.clamp(SHORTEST, LONGEST)
    }
}
