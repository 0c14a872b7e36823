//! Tickets, the public handles on places in line.

use std::{
    fmt,
    marker::PhantomData,
    pin::Pin,
    task::{Context, Poll},
};

use futures::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};

use crate::{
    driver::{Entry, Watch},
    error::{LockError, ReleaseError},
    guard::{LockGuard, Permit, release},
    waiter::{Limit, Options, Waiter},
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
/// A `Ticket<Permit>` is a place in the line of a [`Semaphore`](crate::Semaphore).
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
    waiting: Option<(Waiter, Options)>,
    limit: Limit,
    /// The last known position, which a spent ticket keeps reporting.
    last: u64,
    guard: PhantomData<fn() -> G>,
}

impl<G: Queued> Ticket<G> {
    pub(crate) async fn enqueue(options: Options) -> Result<Self, LockError> {
        let limit = options.limit(false);
        let attempt = || async { options.ask_for_one(false)?.recorded(options.limit(true)).await };
        let waiter = options.instrument("enqueue", options.with_retries(attempt), |_| None).await?;
        Ok(Self { waiting: Some((waiter, options)), limit, last: 0, guard: PhantomData })
    }

    fn entry(&self) -> Option<&Entry> {
        self.waiting.as_ref().map(|(waiter, _)| &waiter.entry)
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
        let (waiter, options) = self.waiting.as_ref().ok_or(LockError::TicketSpent)?;
        let turn = waiter.turn(self.limit, options.hold);
        let token = match options.instrument("acquire", turn, |token| Some(*token)).await {
            // A stopped client cannot release the place. Keep it, so that later calls report `Stopped` too.
            Err(stopped @ LockError::Stopped(_)) => return Err(stopped),
            outcome => outcome,
        };
        self.last = self.position();
        let (waiter, _) = self.waiting.take().ok_or(LockError::TicketSpent)?;
        Ok(G::wrap(LockGuard::new(waiter.entry, token?)))
    }

    /// How many waiters are ahead, as last reported by the nodes; 0 means next.
    pub fn position(&self) -> u64 {
        self.entry().map_or(self.last, |entry| entry.look(|request, _| request.position()))
    }

    /// Returns a stream of the current position and every change, until the ticket is used or given up.
    ///
    /// From this call on, the ticket asks the nodes every `fifo_retry_delay` (200 ms). A position that lasts for less
    /// than that may be skipped.
    pub fn positions(&self) -> Positions {
        let Some(entry) = self.entry() else {
            return Positions(stream::empty().boxed());
        };
        entry.update(|request, _| request.follow());
        let start = (entry.watch(), None);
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
    pub async fn leave(self) -> Result<(), ReleaseError> {
        let Some(entry) = self.entry() else { return Ok(()) };
        release(entry).await.map(drop)
    }

    /// Whether [`acquire`](Self::acquire) returns at once: the turn has come, or the ticket is no longer usable, as
    /// after a `shutdown`. The turn passes to the next in line if `acquire` is not called in time. This
    /// then returns false until `acquire` is called, which brings the ticket back.
    pub fn is_ready(&self) -> bool {
        self.entry().is_none_or(|entry| {
            let is_ready = entry.look(|request, _| request.is_granted() || !request.waits());
            is_ready || entry.table().stopped().is_some()
        })
    }
}

/// One step of the `positions` stream: returns the next position and the new stream state.
async fn next_position((watch, last): (Watch, Option<u64>)) -> Option<(u64, (Watch, Option<u64>))> {
    let position = watch.next_position(last).await?;
    Some((position, (watch, Some(position))))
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

/// A guard of a single request, which can therefore have a ticket.
pub trait Queued: Sized + Send + Sync + 'static {
    /// The names of the waiting call and of the try, for the log.
    const NAMES: [&str; 2];

    fn wrap(guard: LockGuard) -> Self;

    fn inner(&self) -> &LockGuard;
}

impl Queued for LockGuard {
    const NAMES: [&str; 2] = ["lock", "try_lock"];

    fn wrap(guard: LockGuard) -> Self {
        guard
    }

    fn inner(&self) -> &LockGuard {
        self
    }
}

impl Queued for Permit {
    const NAMES: [&str; 2] = ["semaphore", "try_semaphore"];

    fn wrap(guard: LockGuard) -> Self {
        Self { guard }
    }

    fn inner(&self) -> &LockGuard {
        &self.guard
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
        let nodes = std::sync::Arc::downgrade(&redlock.client.table);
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
