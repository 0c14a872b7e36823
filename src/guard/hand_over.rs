//! How a guard gives its lease away without releasing it.

use std::time::Duration;

use super::LockGuard;
use crate::{
    client::{entry::Entry, notifier::WaitStep},
    error::{ExtendError, LeaseLost},
    request::{Cx, Extension, Request},
    resource::Ttl,
};

impl LockGuard {
    /// Hands the lock over to another process, without releasing it.
    ///
    /// The lock stays held for at least `within` from now, although no guard holds it. Send the returned text along
    /// with the work. The process that calls [`take_over`](crate::FifoRedlock::take_over) with that text in time gets
    /// the lock, under a higher fencing token and ahead of everyone in line. If no process does, the lock is free when
    /// that time is over, or when the lock's own ttl is over if that is later. Keep `within` at or below
    /// `restart_grace` (30 s), like any ttl.
    ///
    /// Afterwards, this guard reports [`LeaseLost::Released`]. If its lease is shared, so is the next holder's.
    ///
    /// This call waits until a quorum has extended the lease, then up to `node_timeout` for the other nodes. An
    /// unreachable node keeps the old lease until it expires or the next holder takes it over. If a node hangs, the
    /// call may wait for one more `node_timeout`. These waits count towards `within`.
    ///
    /// The text contains the names of the resource and of this client, but no password. Anyone who has the text can
    /// take the lock.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped, the guard still has its lease, or has just handed it over: see
    /// [`is_held`](Self::is_held).
    ///
    /// # Errors
    ///
    /// Those of [`extend`](Self::extend). After an error, the guard keeps its lease unless the lease was lost. Some
    /// nodes may still have extended it to `within`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// # let worker = redlock.clone();
    /// let ttl = Duration::from_secs(10);
    /// let guard = redlock.lock("order:42", ttl).await?;
    /// let handover = guard.hand_over(Duration::from_secs(30)).await?;
    /// // … in the job that another process picks up:
    /// let guard = worker.take_over(&handover, ttl).await?.expect("in time");
    /// # guard.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn hand_over(&self, within: Duration) -> Result<String, ExtendError> {
        let within = Ttl::new(within)?;
        self.client.nodes.warn_of_ttl(within);
        let extension = self.change(|request, cx| request.ask_to_outlast(within, cx.now))?;
        let asked = extension.asked;
        let _withdrawn = Withdraws { entry: &self.entry, extension };
        if !self.verdict(asked, true).await? {
            return Err(ExtendError::Lost(LeaseLost::QuorumLost));
        }
        // Nothing repairs the lease after the hand-over, so wait until every responsive node has extended it.
        let nodes = &self.client.nodes;
        let limit = nodes.clock.now().plus(nodes.config.node_timeout);
        let whole = |request: &mut Request, cx: Cx<'_>| {
            let over = limit <= cx.now || request.detect_loss(cx.now).is_some();
            if over || request.is_extended_on_all(asked, cx.now) {
                return WaitStep::Done(());
            }
            WaitStep::Again(Some(request.valid_until(cx.now).min(limit)))
        };
        self.entry.wait(whole).await.map_err(ExtendError::Stopped)?;
        let hand_over = |request: &mut Request, cx: Cx<'_>| {
            if let Some(why) = request.detect_loss(cx.now) {
                return WaitStep::Done(Err(ExtendError::Lost(why)));
            }
            if let Some(until) = request.pause_repairs(cx.now) {
                return WaitStep::Again(Some(until));
            }
            WaitStep::Done(Ok(nodes
                .allow_for_hidden_restarts(request.hand_over(cx.now))
                .to_string()))
        };
        self.entry.wait(hand_over).await.map_err(ExtendError::Stopped)?
    }
}

/// Withdraws the extension of a hand-over that failed or was dropped. Otherwise nodes that answer later would keep the
/// lease for all of `within`, even if the holder dies (L2).
struct Withdraws<'a> {
    entry: &'a Entry,
    extension: Extension,
}

impl Drop for Withdraws<'_> {
    fn drop(&mut self) {
        self.entry.update(|request, _| request.withdraw_extension(self.extension));
    }
}
