//! Tickets, the public handles on places in line.

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll},
};

use crate::{
    acquire::{kind::Queued, options::LockOptions, pending::PendingLock, policy::WaitPolicy},
    client::entry::View,
    error::{LockError, ReleaseError},
    guard::LockGuard,
};
use futures::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};

/// A place in line, kept until it is used, left or dropped.
///
/// [`FifoRedlock::enqueue`](crate::FifoRedlock::enqueue) returns a ticket once a quorum has recorded it. Requests
/// that are made after that are served later. The place is kept in the background, whether or not
/// [`acquire`](Self::acquire) is being awaited.
///
/// If the turn comes and `acquire` is not awaited within one `fifo_ephemeral_ttl`, or within the ttl if that is
/// shorter, the turn passes to the next in line. The ticket keeps its number, and is first again once `acquire` is
/// awaited.
///
/// A `Ticket<Permit>` is a place in the line of a [`Semaphore`](crate::Semaphore). Its turn comes when it reaches
/// position 0, even if no permit is free yet. If it misses that turn, the next in line gets the next permit.
///
/// # Examples
///
/// Keep the place across the turns of a loop:
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let redlock = redlock_fifo::FifoRedlock::in_memory(3);
/// let mut ticket = redlock.enqueue("deploy", Duration::from_secs(10)).await?;
/// let mut tick = tokio::time::interval(Duration::from_secs(1));
/// let guard = loop {
///     tokio::select! {
///         guard = ticket.acquire() => break guard?,
///         _ = tick.tick() => println!("{} ahead", ticket.position()),
///     }
/// };
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "the place in line is given up when the ticket is dropped"]
pub struct Ticket<G: Queued = LockGuard> {
    /// `None` once the ticket is spent.
    waiting: Option<(PendingLock, LockOptions<G::Wanted>, G::Progress)>,
    patience: WaitPolicy,
    /// The last known position, which a spent ticket keeps reporting.
    last: u64,
}

impl<G: Queued> Ticket<G> {
    pub(super) async fn enqueue(options: LockOptions<G::Wanted>) -> Result<Self, LockError> {
        let patience = options.patience();
        let ask = async {
            let pending = G::enter(&options, options.served()).await?;
            if pending.recorded().await? { Ok(pending) } else { Err(pending.queue_full()) }
        };
        let pending =
            options.instrument("enqueue", G::name(&options.wanted), ask, |_| None).await?;
        Ok(Self { waiting: Some((pending, options, G::Progress::default())), patience, last: 0 })
    }

    fn pending(&self) -> Option<&PendingLock> {
        self.waiting.as_ref().map(|(pending, ..)| pending)
    }

    /// Waits for the turn.
    ///
    /// Gives up, and loses the place, when the waiting time set on the request is over. By default that is 12 s without
    /// moving forward (`fifo_retry_count`), counted from when the ticket last moved, not from this call.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe: drop the future and call again, and the place in line is kept.
    ///
    /// # Errors
    ///
    /// [`LockError::TimedOut`] when the time to wait is over, [`LockError::NoQuorum`] if too few nodes can be reached
    /// by then, [`LockError::ShutDown`] when the client is shut down, and [`LockError::TicketSpent`] if the ticket has
    /// already returned a guard or an error. Every call returns [`LockError::Stopped`] once the client's runtime has
    /// ended.
    pub async fn acquire(&mut self) -> Result<G, LockError> {
        let (pending, options, progress) = self.waiting.as_mut().ok_or(LockError::TicketSpent)?;
        let turn = G::wait(options, pending, progress, self.patience);
        let outcome = options.instrument("acquire", G::name(&options.wanted), turn, G::token).await;
        // A stopped client cannot release the place. Keep it, so that later calls report `Stopped` too.
        if !matches!(outcome, Err(LockError::Stopped(_))) {
            self.last = self.position();
            self.waiting = None;
        }
        outcome
    }

    /// How many waiters are ahead, as last reported by the nodes; 0 means next.
    pub fn position(&self) -> u64 {
        self.pending().map_or(self.last, PendingLock::position)
    }

    /// Returns a stream of the current position and every change, until the ticket is used or given up.
    ///
    /// From this call on, the ticket asks the nodes every `fifo_retry_delay` (200 ms). A position that lasts for less
    /// than that may be skipped.
    pub fn positions(&self) -> Positions {
        let Some(entry) = self.pending().and_then(PendingLock::entry) else {
            return Positions(stream::empty().boxed());
        };
        entry.update(|request, _| request.follow());
        let start = (entry.view(), None);
        Positions(stream::unfold(start, next_position).fuse().boxed())
    }

    /// Leaves the line, and waits until a quorum of the nodes has confirmed.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped, the ticket still leaves the line in the background.
    ///
    /// # Errors
    ///
    /// [`ReleaseError::Unconfirmed`] if no quorum answered; the clean-up goes on all the same.
    /// [`ReleaseError::Stopped`] if the client's runtime has ended.
    pub async fn leave(mut self) -> Result<(), ReleaseError> {
        let Some(pending) = self.waiting.take().map(|(pending, ..)| pending) else {
            return Ok(());
        };
        pending.leave().await
    }
}

impl Ticket {
    /// Whether [`acquire`](Self::acquire) returns at once: the turn has come, or the ticket is no longer usable, as
    /// after a `shutdown`. The turn passes to the next in line if `acquire` is not called in time.
    pub fn is_ready(&self) -> bool {
        self.pending().is_none_or(PendingLock::is_ready)
    }
}

/// One step of the `positions` stream: returns the next position and the new stream state.
async fn next_position((view, last): (View, Option<u64>)) -> Option<(u64, (View, Option<u64>))> {
    let position = view.next_position(last).await?;
    Some((position, (view, Some(position))))
}

impl<G: Queued> fmt::Debug for Ticket<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket")
            .field("position", &self.position())
            .field("spent", &self.waiting.is_none())
            .finish()
    }
}

/// The positions of a ticket; see [`Ticket::positions`].
#[must_use = "streams do nothing unless polled"]
pub struct Positions(BoxStream<'static, u64>);

impl Stream for Positions {
    type Item = u64;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<u64>> {
        self.0.poll_next_unpin(cx)
    }
}

impl fmt::Debug for Positions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Positions")
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::FifoRedlock;

    #[tokio::test(start_paused = true)]
    async fn a_spent_ticket_keeps_nothing_of_the_client() {
        let redlock = FifoRedlock::in_memory(1);
        let nodes = std::sync::Arc::downgrade(&redlock.client.nodes);
        let mut ticket = redlock.enqueue("r", Duration::from_secs(10)).await.unwrap();
        let guard = ticket.acquire().await.unwrap();
        assert_eq!((ticket.position(), ticket.positions().next().await), (0, None));
        guard.release().await.unwrap();
        redlock.shutdown().await;
        drop(redlock);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(nodes.upgrade().is_none());
    }
}
