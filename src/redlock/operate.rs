//! The operator methods of [`FifoRedlock`]: listing, inspecting and taking away locks.

use super::FifoRedlock;
use crate::{
    error::{LockError, NodeFailure},
    inspection::{Inspection, NodeInspection, Resources, TakeAway, TakenAway},
};

impl FifoRedlock {
    /// Returns the holder and the waiters of `resource`, both per node and merged.
    ///
    /// This changes nothing. It waits for all nodes, and for a hung one at most `node_timeout`.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Errors
    ///
    /// [`LockError::NoQuorum`] if too few nodes answered; [`LockError::Stopped`]; [`LockError::Argument`] if the
    /// name is not valid.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let guard = redlock.lock("deploy", Duration::from_secs(10)).await?;
    /// let inspection = redlock.inspect("deploy").await?;
    /// let holder = inspection.holder().expect("held");
    /// println!("held by {:?}, {} waiting", holder.client_name(), inspection.waiters().len());
    /// # drop(guard);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn inspect(&self, resource: &str) -> Result<Inspection, LockError> {
        let reports = self.client.inspect(resource).await?;
        let nodes = &self.client.nodes;
        let views = nodes.list.iter().zip(reports);
        let views = views.map(|(node, report)| NodeInspection::new(node.name(), report));
        Ok(Inspection::merge(resource, nodes.quorum, views.collect()))
    }

    /// Returns the names that are locked or waited for, on any node that answers.
    ///
    /// Only names under this client's `key_prefix` are listed, in the form that [`lock`](Self::lock) takes. Each node
    /// scans all its keys (`SCAN`) in steps of about a millisecond, so keep this off hot paths. A node's scan stops at
    /// 10,000 names or ten million keys; see [`Resources::is_complete`].
    ///
    /// A name is found by its counter, which is kept for a minute or two after somebody asked for the lock. Locks
    /// of other Redlock clients may be missing, because those clients create no counter. A held lock may be missing if
    /// nobody has requested or extended it for a minute; with default renewal, that takes a ttl above three minutes.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Errors
    ///
    /// [`LockError::NoQuorum`] if too few nodes answered, or let the user run `SCAN`; [`LockError::Stopped`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let guard = redlock.lock("deploy", Duration::from_secs(10)).await?;
    /// let resources = redlock.resources().await?;
    /// assert_eq!(resources.names(), ["deploy"]);
    /// for name in resources.names() {
    ///     let holder = redlock.inspect(name).await?.holder().cloned();
    ///     println!("{name}: {holder:?}");
    /// }
    /// # drop(guard);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn resources(&self) -> Result<Resources, LockError> {
        let (names, complete) = self.client.resources().await?;
        Ok(Resources::new(names.into_iter().collect(), complete))
    }

    /// Takes the lock on `resource` away from the holder `holder_id`, as reported by [`inspect`](Self::inspect).
    ///
    /// Each node compares the id first, so a newer lease is left alone. `how` decides when the next in line may have
    /// the lock. The holder sees [`LeaseLost::QuorumLost`](crate::LeaseLost::QuorumLost) at its next renewal. This
    /// method cannot remove a waiter from the line, or another Redlock client's value that is not UTF-8.
    ///
    /// # Cancel safety
    ///
    /// Once this future has been polled, the lock is taken away even if the future is dropped.
    ///
    /// # Errors
    ///
    /// [`LockError::Argument`] if the name is not valid; [`LockError::Stopped`]. It is no error if some nodes fail,
    /// since the others have taken the lock away: see [`TakenAway`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// use redlock_fifo::{LeaseLost, TakeAway};
    ///
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let guard = redlock.lock("deploy", Duration::from_secs(10)).await?;
    /// if let Some(holder) = redlock.inspect("deploy").await?.holder() {
    ///     let taken = redlock.take_away("deploy", holder.id(), TakeAway::AfterTtl).await?;
    ///     assert!(taken.is_quorum());
    /// }
    /// assert_eq!(guard.lost().await, LeaseLost::QuorumLost);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn take_away(
        &self,
        resource: &str,
        holder_id: &str,
        how: TakeAway,
    ) -> Result<TakenAway, LockError> {
        let at_once = how == TakeAway::Now;
        let answers = self.client.take_away(resource, holder_id, at_once).await?;
        let taken = answers.iter().filter(|answer| **answer == Ok(true)).count();
        let nodes = &self.client.nodes;
        let failures = nodes
            .list
            .iter()
            .zip(answers)
            .filter_map(|(node, answer)| Some(NodeFailure::new(node.name(), answer.err()?)));
        Ok(TakenAway::new(taken, nodes.quorum, failures.collect()))
    }
}
