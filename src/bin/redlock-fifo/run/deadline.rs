//! Decides when the command must end, and ends it before anyone else can get the lock.
//!
//! All times are fractions of the *lease period*, which is how long the lease lasts after a
//! renewal. While renewals succeed, at least half of it is left. TERM goes out when a third is
//! left, and KILL a quarter later, which leaves a twelfth for KILL to take effect.

use std::time::{Duration, Instant};

use futures::FutureExt;
use redlock_fifo::{FifoRedlock, LeaseLost, LockGuard, NodeHealth, admin::RequestInfo};
use rustix::process::{Signal, getpid};
use tokio::time::timeout;

use super::family::{self, Family};
use crate::{
    args::RunArgs,
    failure::{Failure, LOST},
    text::in_tool_terms,
};

/// The exit code at `--max-hold`, as in timeout(1).
const TIMED_OUT: u8 = 124;

/// Watches the lease of a running command.
pub(super) struct Deadline<'a> {
    guard: &'a LockGuard,
    redlock: FifoRedlock,
    args: &'a RunArgs,
    /// The lease period.
    period: Duration,
    restart_grace: Duration,
    started: Instant,
    /// No other client can get the lock before this time.
    closed_until: Instant,
    /// When the command's processes were sent TERM.
    ending_since: Option<Instant>,
    /// What to report in place of the command's exit code.
    failure: Option<Failure>,
}

impl<'a> Deadline<'a> {
    pub(super) fn new(
        guard: &'a LockGuard,
        redlock: FifoRedlock,
        args: &'a RunArgs,
        restart_grace: Duration,
    ) -> Self {
        let now = Instant::now();
        Self {
            guard,
            redlock,
            args,
            period: lease_period(args.ttl, restart_grace),
            restart_grace,
            started: now,
            closed_until: now,
            ending_since: None,
            failure: None,
        }
    }

    /// Sends TERM once the command must end, and KILL before another client can get the lock. Call
    /// this every few hundredths of the lease period. `is_orphaned` says that the process that the
    /// user started has died.
    pub(super) async fn enforce(&mut self, family: &Family, is_orphaned: bool) {
        let now = Instant::now();
        let loss = self.loss();

        if self.failure.is_none()
            && let Some(failure) = self.reason_to_end(loss, is_orphaned)
        {
            self.failure = Some(failure);
            self.terminate();
        }

        self.update_closed_until(now, loss).await;

        if self.is_kill_due() {
            family::signal(getpid(), Signal::KILL, |_| true);
            // /proc may hide the command, so also signal it directly.
            family.signal_child(Signal::KILL);
        }
    }

    /// Sends TERM to all of the command's processes, once. [`enforce`](Self::enforce) then sends KILL.
    pub(super) fn terminate(&mut self) {
        if !self.is_ending() {
            self.ending_since = Some(Instant::now());
            family::signal(getpid(), Signal::TERM, |_| true);
        }
    }

    /// Whether the command's processes have been sent TERM.
    pub(super) fn is_ending(&self) -> bool {
        self.ending_since.is_some()
    }

    /// Fails if the command was ended, or has outlasted the lease.
    pub(super) fn verdict(self) -> Result<(), Failure> {
        if let Some(failure) = self.failure {
            return Err(failure);
        }
        if let Some(loss) = self.loss() {
            return Err(Failure::new(LOST, format!("the lease was lost: {loss}")));
        }
        Ok(())
    }

    /// Why the lease was lost, if it was.
    fn loss(&self) -> Option<LeaseLost> {
        self.guard.lost().now_or_never()
    }

    /// The failure to report, if the command must end now.
    fn reason_to_end(&self, loss: Option<LeaseLost>, is_orphaned: bool) -> Option<Failure> {
        if let Some(loss) = loss {
            return Some(ended(LOST, &format!("the lease was lost: {loss}")));
        }
        if self.guard.remaining() <= self.period / 3 {
            return Some(self.renewal_failure());
        }
        if is_orphaned {
            return Some(ended(LOST, "redlock-fifo was killed"));
        }
        if let Some(max_hold) = self.args.max_hold
            && max_hold <= self.started.elapsed()
            && !self.is_ending()
        {
            return Some(ended(TIMED_OUT, "it reached --max-hold"));
        }
        None
    }

    /// The failure for a lease that is running out, with the nodes' faults. They are read now,
    /// because ending the command may clear them, for example on a saturated link.
    fn renewal_failure(&self) -> Failure {
        let mut reason = "the lease could not be renewed in time".to_owned();

        let health = self.redlock.health();
        for fault in health.nodes().iter().filter_map(NodeHealth::problem) {
            reason += &format!("; {}: {}", fault.node(), in_tool_terms(fault));
        }

        // A slow node may show another fault, or none while the client keeps its connection.
        if !reason.contains("--node-timeout") {
            reason += "; if the servers or the network are slow, raise --node-timeout";
        }

        reason += "; to survive a longer outage, raise --ttl";
        if self.period == self.restart_grace {
            reason += " and its cap, --restart-grace, which all clients must share";
        }
        ended(LOST, &reason)
    }

    /// Works out for how long the lock still keeps other clients out.
    async fn update_closed_until(&mut self, now: Instant, loss: Option<LeaseLost>) {
        let Some(loss) = loss else {
            self.closed_until = now + self.guard.remaining();
            return;
        };

        // After a loss, another client may get the lock at once. The exception is a revocation that
        // has left a placeholder, which keeps the lock taken until the time already noted.
        let is_still_closed = loss == LeaseLost::Revoked && self.confirms_placeholder().await;
        if !is_still_closed {
            self.closed_until = now;
        }
    }

    /// Whether the command has been sent TERM, and has no more time to clean up.
    fn is_kill_due(&self) -> bool {
        let Some(since) = self.ending_since else {
            return false;
        };
        since.elapsed() >= self.period / 4 || self.time_to_spare().is_zero()
    }

    /// How long KILL can wait, and still take effect before another client can get the lock.
    fn time_to_spare(&self) -> Duration {
        let takes_effect_at = Instant::now() + self.period / 12;
        self.closed_until.saturating_duration_since(takes_effect_at)
    }

    /// Whether the nodes report a placeholder before KILL is due. Slow nodes must not delay KILL.
    async fn confirms_placeholder(&self) -> bool {
        timeout(self.time_to_spare(), self.has_placeholder()).await == Ok(true)
    }

    /// Whether a placeholder has replaced the revoked lease on one of the names.
    async fn has_placeholder(&self) -> bool {
        for name in &self.args.names {
            if let Ok(inspection) = self.redlock.admin().inspect(name).await
                && inspection.holders().iter().any(RequestInfo::is_revoked)
            {
                return true;
            }
        }
        false
    }
}

/// How long a lease lasts after a renewal: the ttl, at most `restart_grace` unless that is zero.
pub(super) fn lease_period(ttl: Duration, restart_grace: Duration) -> Duration {
    if restart_grace.is_zero() {
        ttl
    } else {
        ttl.min(restart_grace)
    }
}

fn ended(code: u8, reason: &str) -> Failure {
    Failure::new(code, format!("ended the command, because {reason}"))
}
