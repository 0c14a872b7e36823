//! Checks for changes that an open connection does not show: the address leads to another server, new connections are
//! refused, or the user has lost a permission. The checks run for as long as the session does.

use std::{convert::Infallible, net::SocketAddr, time::Duration};

use tokio::time::{sleep, timeout};

use super::{
    Context,
    dial::{Dialled, Source},
    handshake::{run_id, shake},
    session::Session,
};
use crate::{error::NodeError, runtime::rng::Rng, telemetry};

/// Bounds on the pause between DNS look-ups and between permission checks, which is otherwise `fifo_ephemeral_ttl`.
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
        let (mut peer, mut failures, mut warned) = (self.session.peer(), 0, false);
        loop {
            // After repeated failures, a changed DNS answer no longer triggers an early trial.
            self.until_trial_is_due(peer.filter(|_| failures < FAILURES)).await;
            let trial = timeout(self.source.patience(self.context), self.trial()).await;
            match trial.unwrap_or(Err(NodeError::TimedOut)) {
                Ok((true, _)) => return,
                Ok((false, reached)) => (peer, failures, warned) = (reached, 0, false),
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

    /// Polls DNS while waiting, which costs the server nothing. Only a trial detects a change behind a load balancer.
    async fn until_trial_is_due(&self, peer: Option<SocketAddr>) {
        for _ in 0..PAUSES + Rng.below(PAUSES) {
            sleep(self.pause()).await;
            if let Some(peer) = peer
                && self.source.has_left(peer).await
            {
                return;
            }
        }
    }

    /// Whether a new connection reaches another usable server, and which IP address it reaches.
    async fn trial(&self) -> Result<(bool, Option<SocketAddr>), NodeError> {
        // Use the session's protocol, because a server may accept one version and refuse the other.
        let dialled = self.source.dial(self.context, self.session.incarnation().pushes).await?;
        let Dialled { connection, peer, .. } = dialled.ok_or(NodeError::Broken)?;
        let found = run_id(&connection).await?;
        let is_another = found.is_some_and(|found| self.is_another(&found));
        if is_another {
            shake(&connection, self.context, false).await?;
        }
        Ok((is_another, peer))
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
