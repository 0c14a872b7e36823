//! The partitions of a client, and the operations that cover all of them: health and shutdown.
//!
//! Each name belongs to one partition, and each partition has nodes, connections and a driver of
//! its own. Partitions form no quorum, so one that is down affects only its own names. All are
//! opened with the client: a failover ends early only in a partition that has members.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::{JoinAll, join_all};
use tokio::runtime::Handle;

use super::{state::Admits, table::Table, task::Driver};
use crate::{
    error::{ErrorKind, StillHeld},
    health::Health,
    proto::{id::digest, time::Time},
};

/// What all handles of one client share.
pub(crate) struct Client {
    /// The first partition's table. Its settings and its clock are those of all partitions.
    pub(crate) table: Arc<Table>,
    pub(crate) partitions: Vec<Arc<Driver>>,
    /// The runtime on which the client was made, and which runs its tasks.
    pub(crate) runtime: Handle,
}

impl Client {
    pub(crate) fn new(first: Driver, others: Vec<Driver>) -> Self {
        let table = first.table.clone();
        let partitions = [first].into_iter().chain(others).map(Arc::new).collect();
        Self {
            table,
            partitions,
            runtime: Handle::current(),
        }
    }

    /// The partition of the lock or semaphore `name`.
    pub(crate) fn partition_of(&self, name: &str) -> &Arc<Driver> {
        &self.partitions[partition_of(name, self.partitions.len())]
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = &Table> {
        self.partitions.iter().map(|driver| &*driver.table)
    }

    /// The health of the nodes of all partitions, and whether the client has been shut down or has
    /// lost a background task.
    pub(crate) fn health(&self) -> Health {
        let closed = if self.table.is_shut_down() {
            Some(ErrorKind::ShutDown)
        } else if self.tables().any(Table::is_stopped) {
            Some(ErrorKind::Stopped)
        } else {
            None
        };

        Health {
            closed,
            nodes: self.tables().flat_map(Table::health).collect(),
            nodes_per_partition: self.table.nodes.len(),
        }
    }

    /// Ends the waiting requests and refuses new ones, except those of work that runs under a lease
    /// and may need another lock to finish. Then waits until every request is released. If `limit`
    /// passes first, leaves the remaining leases to expire, and returns their names.
    pub(crate) async fn shut_down(&self, limit: Duration) -> Result<(), StillHeld> {
        let clock = self.table.clock;
        let linger = self.table.settings.timing.linger();
        let time_to_leave = linger.saturating_mul(2).min(limit / 2);
        let limit = clock.now().plus(limit);

        // A call that has won a scheduled job may still get its guard, because nobody else will run that
        // job. It has to give up in time for its release, and for the client to leave.
        self.restrict(Admits::Winners);
        self.on_all(|table| table.finish_winners(limit.minus(time_to_leave)))
            .await;

        self.restrict(Admits::Nested);
        self.finish_work(limit).await;

        // No work is left that could need another lock.
        if clock.now() < limit {
            self.restrict(Admits::None);
            self.on_all(|table| table.drain(limit)).await;
        }

        // The names must be read before their leases are left to expire.
        let unreleased: BTreeSet<String> = self.tables().flat_map(Table::unreleased).collect();
        self.restrict(Admits::None);

        // Give the slower nodes a moment to confirm the releases too. Keys left there block nobody,
        // but the next holder would lack those votes, and one more fault could end its lease.
        let linger_until = clock.now().plus(linger);
        self.on_all(|table| table.finish(linger_until.min(limit)))
            .await;

        // A new primary waits for all registered clients before it grants locks. Unregister, so
        // that the next failover does not wait for this client in vain.
        tokio::select! {
            biased;
            _ = self.on_all(Table::leave) => {}
            () = clock.sleep_until(limit) => {}
        }

        if unreleased.is_empty() {
            return Ok(());
        }
        Err(StillHeld {
            names: unreleased.into_iter().collect(),
        })
    }

    fn restrict(&self, admits: Admits) {
        for table in self.tables() {
            table.restrict(admits);
        }
    }

    /// Waits until no partition has a guard, or until `limit`.
    async fn finish_work(&self, limit: Time) {
        // Work under a lease in one partition may take a lock in another that had already
        // finished, so each turn looks at all of them again.
        while self.table.clock.now() < limit {
            let Some(table) = self.tables().find(|table| table.has_guards()) else {
                return;
            };
            table.finish_work(limit).await;
        }
    }

    /// Runs a step in all partitions at once.
    fn on_all<'a, F: Future>(&'a self, step: impl Fn(&'a Table) -> F) -> JoinAll<F> {
        join_all(self.tables().map(step))
    }
}

/// The partition of `name` among `partitions`.
fn partition_of(name: &str, partitions: usize) -> usize {
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

    // Knuth's multiplicative hashing spreads names that differ only in their last digit. The result
    // is a fraction with 32 bits, which is then scaled to the number of partitions.
    let fraction = digest(name).wrapping_mul(GOLDEN_RATIO) >> 32;
    ((fraction * partitions as u64) >> 32) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients of different versions must agree on the partitions.
    #[test]
    fn names_are_spread_evenly_and_never_move() {
        let on = |partition| {
            (0..3000)
                .filter(|number| partition_of(&format!("invoice:{number}"), 3) == partition)
                .count()
        };
        assert_eq!([0, 1, 2].map(on), [1005, 996, 999]);
        assert_eq!(
            ["a", "deploy"].map(|name| partition_of(name, 256)),
            [96, 125]
        );
    }
}
