//! The partitions of a client, and the operations that cover all of them: health and shutdown.
//!
//! Each name belongs to one partition, and each partition has nodes, connections and a driver of
//! its own. Partitions form no quorum, so one that is down affects only its own names. All are
//! opened with the client: a failover ends early only in a partition that has members.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::runtime::Handle;

use crate::{
    driver::{Admits, Driver, Table},
    error::{ErrorKind, StillHeld},
    health::Health,
    proto::id::digest,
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

    pub(crate) fn health(&self) -> Health {
        let shut_down = self.table.is_shut_down().then_some(ErrorKind::ShutDown);
        let closed = shut_down.or(self
            .tables()
            .any(Table::is_stopped)
            .then_some(ErrorKind::Stopped));
        let nodes = self.tables().flat_map(Table::health).collect();
        Health {
            closed,
            nodes,
            nodes_per_partition: self.table.nodes.len(),
        }
    }

    /// Ends the waiting requests and refuses new ones, except those of running work. Then waits
    /// until every request is released. If `limit` passes first, stops renewing the leases.
    pub(crate) async fn shut_down(&self, limit: Duration) -> Result<(), StillHeld> {
        let (clock, timing) = (self.table.clock, &self.table.settings.timing);
        let limit = clock.now().plus(limit);
        self.admit(Admits::Nested);
        // Work under a lease in one partition may take a lock in another, which had already
        // finished.
        while let Some(table) = self
            .tables()
            .find(|table| clock.now() < limit && table.has_guards())
        {
            table.finish_work(limit).await;
        }
        if clock.now() < limit {
            // No work is left that could need another lock.
            self.admit(Admits::None);
            join_all(
                self.tables()
                    .map(|table| table.drain(limit))
                    .collect::<Vec<_>>(),
            )
            .await;
        }
        let names: BTreeSet<String> = self.tables().flat_map(Table::unreleased).collect();
        self.admit(Admits::None);
        // Votes left on a minority of the nodes block nobody, but would make the next lease start
        // on a bare quorum.
        let linger = limit.min(clock.now().plus(timing.linger()));
        join_all(
            self.tables()
                .map(|table| table.finish(linger))
                .collect::<Vec<_>>(),
        )
        .await;
        tokio::select! {
            biased;
            _ = join_all(self.tables().map(Table::leave).collect::<Vec<_>>()) => {}
            () = clock.sleep_until(limit) => {}
        }
        if names.is_empty() {
            Ok(())
        } else {
            Err(StillHeld {
                names: Vec::from_iter(names),
            })
        }
    }

    fn admit(&self, admits: Admits) {
        self.tables().for_each(|table| table.admit(admits));
    }
}

/// The partition of `name` among `partitions`. Multiplying by the golden ratio spreads names that
/// differ only in their last digit (Knuth's multiplicative hashing).
fn partition_of(name: &str, partitions: usize) -> usize {
    let hash = digest(name).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    ((hash * partitions as u64) >> 32) as usize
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
