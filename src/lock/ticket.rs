//! Tickets, the public handles on places in the queue.

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll},
};

use futures::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};

use crate::{
    driver::{Entry, Watch},
    error::{Error, ErrorKind},
    lock::{acquisition::Acquisition, guard::LockGuard},
};

/// A place in the queue, kept until it is used, left or dropped.
///
/// [`LockRequest::enqueue`](crate::LockRequest::enqueue) returns a ticket once a quorum has
/// recorded it. Requests that are made after that are served later. The place is kept in the
/// background, whether or not [`acquire`](Self::acquire) is being awaited.
///
/// If the turn comes and `acquire` is not awaited within one `fifo_ephemeral_ttl`, or within the
/// ttl if that is shorter, the turn passes to the next waiter. The ticket stays valid, and is first
/// again once `acquire` is awaited.
///
/// A ticket for several names waits in one queue at a time, and its position refers to the current
/// queue. It is ahead of later requests only for its first name, in sorted order. Unlike other
/// tickets, one with several names or a `min_hold` can lose its place, for example if you stop
/// awaiting `acquire` ([F6](crate::docs::guarantees#fairness)).
///
/// # Examples
///
/// Keep the place across the turns of a loop:
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
/// let mut ticket = redlock.lock("deploy", Duration::from_secs(10)).enqueue().await?;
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
#[must_use = "the place in the queue is given up when the ticket is dropped"]
pub struct Ticket {
    /// `None` once the ticket is spent.
    acquisition: Option<Box<Acquisition>>,
    /// The last known position, which a spent ticket keeps reporting.
    last_position: u64,
    /// The error of a spent ticket.
    spent: Error,
}

impl Ticket {
    pub(crate) fn new(acquisition: Acquisition) -> Self {
        let spent = acquisition
            .options()
            .error(ErrorKind::invalid("the ticket has already been used"));
        Self {
            acquisition: Some(Box::new(acquisition)),
            last_position: 0,
            spent,
        }
    }

    fn entry(&self) -> Option<&Entry> {
        self.acquisition.as_ref()?.waiting()
    }

    /// Waits for the turn.
    ///
    /// Gives up, and loses the place, when the request's time limit is reached. By default that is
    /// 12 s without moving forward (`fifo_retry_count`), counted from when the ticket last moved,
    /// not from this call.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe: drop the future and call again, and the place in the queue is
    /// kept. [F6](crate::docs::guarantees#fairness) has an exception for several names or a
    /// `min_hold`.
    ///
    /// # Errors
    ///
    /// Those of the [request](crate::LockRequest#errors). Once the ticket has returned a guard or
    /// an error, it is spent, and further calls fail with [`ErrorKind::InvalidArgument`].
    pub async fn acquire(&mut self) -> Result<LockGuard, Error> {
        let Some(acquisition) = &mut self.acquisition else {
            return Err(self.spent.clone());
        };

        // If this future is dropped here, the acquisition keeps the place (C2).
        let span = acquisition.options().trace("acquire");
        let token_of = |guard: &LockGuard| Some(guard.fencing_token());
        let outcome = span.run(acquisition.guard(), token_of).await;

        self.last_position = self.position();
        self.acquisition = None;
        outcome
    }

    /// How many waiters are ahead, as last reported by the nodes; 0 means next.
    pub fn position(&self) -> u64 {
        match self.entry() {
            Some(entry) => entry.look(|request, _| request.position()),
            None => self.last_position,
        }
    }

    /// Returns a stream of the current position and every change, until the ticket is used or given
    /// up. For several names, the stream ends when the turn comes in the current queue; call this
    /// again for the next name.
    ///
    /// From this call on, the ticket polls the nodes every `fifo_retry_delay` (200 ms). A position
    /// that lasts for less than that may be skipped.
    pub fn positions(&self) -> Positions {
        let Some(entry) = self.entry() else {
            return Positions(stream::empty().boxed());
        };
        entry.update(|request, _| request.follow());

        let follower = Follower {
            watch: entry.watch(),
            last_position: None,
        };
        Positions(stream::unfold(follower, Follower::next).fuse().boxed())
    }

    /// Leaves the queue, and waits until a quorum of the nodes has confirmed.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped, the ticket still leaves the queue in the background.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NoQuorum`] if too few nodes confirmed; the clean-up goes on all the same.
    /// [`ErrorKind::Stopped`].
    pub async fn leave(self) -> Result<(), Error> {
        match self.acquisition {
            Some(acquisition) => acquisition.leave().await,
            None => Ok(()),
        }
    }
}

/// The state of a [`Positions`] stream.
struct Follower {
    watch: Watch,
    last_position: Option<u64>,
}

impl Follower {
    /// Waits for the next position, and returns it with the stream's new state.
    async fn next(mut self) -> Option<(u64, Self)> {
        let position = self.watch.next_position(self.last_position).await?;
        self.last_position = Some(position);
        Some((position, self))
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ticket")
            .field("position", &self.position())
            .field("spent", &self.acquisition.is_none())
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

#[cfg(feature = "test-util")]
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::FifoRedlock;

    #[tokio::test(start_paused = true)]
    async fn a_spent_ticket_keeps_nothing_of_the_client() {
        let redlock = FifoRedlock::in_memory(1);
        let nodes = std::sync::Arc::downgrade(&redlock.client.table);
        let mut ticket = redlock
            .lock("r", Duration::from_secs(10))
            .enqueue()
            .await
            .unwrap();
        let guard = ticket.acquire().await.unwrap();
        assert_eq!(
            (ticket.position(), ticket.positions().next().await),
            (0, None)
        );
        guard.release().await.unwrap();
        redlock.shutdown(Duration::MAX).await.unwrap();
        drop(redlock);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(nodes.upgrade().is_none());
    }
}
