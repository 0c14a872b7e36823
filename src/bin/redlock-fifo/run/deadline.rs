//! Decides when the command must end, and ends it before anyone else can get the lock.
//!
//! All times are fractions of the *lease period*, which is how long the lease lasts after a
//! renewal. While renewals succeed, at least half of it is left. TERM goes out when a third is
//! left, and KILL a quarter later, which leaves a twelfth for KILL to take effect.

use std::time::{Duration, Instant};

use futures::FutureExt;
use redlock_fifo::{LeaseLost, LockGuard, admin::Admin};
use rustix::process::{Signal, getpid};
use tokio::time::timeout;

use super::family::{self, Family};
use crate::{
    args::RunArgs,
    failure::{Failure, LOST},
};

/// As in timeout(1).
const TIMED_OUT: u8 = 124;

pub(super) struct Deadline<'a> {
    guard: &'a LockGuard,
    admin: Admin,
    args: &'a RunArgs,
    period: Duration,
    started: Instant,
    /// No other client can get the lock before this time.
    closed_until: Instant,
    /// Why the command was sent TERM, and when.
    ending: Option<(Failure, Instant)>,
}

impl<'a> Deadline<'a> {
    pub(super) fn new(
        guard: &'a LockGuard,
        admin: Admin,
        args: &'a RunArgs,
        period: Duration,
    ) -> Self {
        let now = Instant::now();
        Self {
            guard,
            admin,
            args,
            period,
            started: now,
            closed_until: now,
            ending: None,
        }
    }

    /// Sends TERM or KILL if it is time. Call this every few hundredths of the lease period.
    pub(super) async fn enforce(&mut self, family: &Family, is_orphaned: bool) {
        let (now, loss) = (Instant::now(), self.guard.lost().now_or_never());
        if self.ending.is_none()
            && let Some((code, why)) = self.reason(loss, is_orphaned)
        {
            self.ending = Some((
                Failure::new(code, format!("ended the command, because {why}")),
                now,
            ));
            family::signal(getpid(), Signal::TERM, |_| true);
        }
        // A lost lease leaves no time, unless an operator has revoked it and left the lock closed.
        if loss.is_none() {
            self.closed_until = now + self.guard.remaining();
        } else if loss != Some(LeaseLost::Revoked) || !self.has_placeholder().await {
            self.closed_until = now;
        }
        if let Some((_, since)) = self.ending
            && (since.elapsed() >= self.period / 4 || self.spare().is_zero())
        {
            family::signal(getpid(), Signal::KILL, |_| true);
            // /proc may hide the command.
            family.signal_child(Signal::KILL);
        }
    }

    /// Fails if the command was ended, or has outlasted the lease.
    pub(super) fn verdict(self) -> Result<(), Failure> {
        match (self.ending, self.guard.lost().now_or_never()) {
            (Some((failure, _)), _) => Err(failure),
            (None, Some(why)) => Err(Failure::new(LOST, format!("the lease was lost: {why}"))),
            (None, None) => Ok(()),
        }
    }

    /// How long KILL can still wait.
    fn spare(&self) -> Duration {
        self.closed_until
            .saturating_duration_since(Instant::now() + self.period / 12)
    }

    /// The exit code and the cause, if the command must end.
    fn reason(&self, loss: Option<LeaseLost>, is_orphaned: bool) -> Option<(u8, String)> {
        let is_overdue = self
            .args
            .max_hold
            .is_some_and(|most| most <= self.started.elapsed());
        match loss {
            Some(why) => Some((LOST, format!("the lease was lost: {why}"))),
            None if self.guard.remaining() <= self.period / 3 => {
                Some((LOST, "the lease could not be renewed in time".into()))
            }
            None if is_orphaned => Some((LOST, "redlock-fifo was killed".into())),
            None if is_overdue => Some((TIMED_OUT, "it reached --max-hold".into())),
            None => None,
        }
    }

    /// Whether the nodes report in time that a placeholder has replaced the revoked lease.
    async fn has_placeholder(&self) -> bool {
        let look = async {
            for name in &self.args.names {
                if self
                    .admin
                    .inspect(name)
                    .await
                    .is_ok_and(|it| it.holders().iter().any(|it| it.is_revoked()))
                {
                    return true;
                }
            }
            false
        };
        timeout(self.spare(), look).await == Ok(true)
    }
}
