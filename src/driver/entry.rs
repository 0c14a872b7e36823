//! A caller's handles on its request: the [`Entry`] that owns it, and a [`Watch`] that does not.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::task::coop::consume_budget;

use super::{
    Key,
    row::{Caller, Signal},
    table::{Table, wait},
    task::Driver,
};
use crate::{
    error::{Error, ErrorKind, LeaseLost},
    proto::{
        request::{CallFailure, Cx, End, Polled, Request, Step},
        resource::Resource,
        time::Time,
    },
    runtime::Clock,
};

/// The sole owner of a request. Dropping it ends the request, and the driver releases its votes and
/// places (C1, C3).
pub(crate) struct Entry {
    driver: Arc<Driver>,
    resource: Arc<Resource>,
    key: Key,
    signal: Arc<Signal>,
}

impl Entry {
    /// Adds a request for `resource`, which the driver sends at once.
    pub(crate) fn new(
        driver: &Arc<Driver>,
        resource: &Arc<Resource>,
        caller: Caller,
        request: impl FnOnce(Cx<'_>) -> Request,
    ) -> Result<Self, Error> {
        let Some((key, signal)) = driver.table.add(caller, request) else {
            return Err(ErrorKind::ShutDown.for_name(resource.name()));
        };
        let entry = Self {
            driver: driver.clone(),
            resource: resource.clone(),
            key,
            signal,
        };

        // Dropping the entry takes the request out of the table again.
        if driver.table.is_stopped() {
            return Err(ErrorKind::Stopped.for_name(resource.name()));
        }
        Ok(entry)
    }

    pub(crate) fn table(&self) -> &Table {
        &self.driver.table
    }

    /// The name that the request is for.
    pub(crate) fn name(&self) -> &str {
        self.resource.name()
    }

    /// Changes the request.
    pub(crate) fn update<T: Default>(&self, change: impl FnOnce(&mut Request, Cx<'_>) -> T) -> T {
        let output = self.table().update(self.key, change);
        debug_assert!(output.is_some(), "a request lives as long as its entry");
        output.unwrap_or_default()
    }

    /// Reads the request.
    pub(crate) fn look<T: Default>(&self, look: impl FnOnce(&Request, Cx<'_>) -> T) -> T {
        let output = self.table().look(self.key, look);
        debug_assert!(output.is_some(), "a request lives as long as its entry");
        output.unwrap_or_default()
    }

    /// How much longer the lease is valid; zero unless the request is the holder.
    pub(crate) fn remaining(&self) -> Duration {
        self.table().remaining(self.key)
    }

    /// Polls the request until it is ready. Fails if the driver has stopped before then.
    pub(crate) async fn wait<T>(
        &self,
        poll: impl Fn(&mut Request, Cx<'_>) -> Polled<T>,
    ) -> Result<T, Error> {
        let clock = self.table().clock;
        match wait(&self.signal.changed, clock, || self.poll_once(&poll)).await {
            Ok(value) => Ok(value),
            Err(kind) => {
                // A caller that retries a call that fails at once must not starve the runtime.
                consume_budget().await;
                Err(kind.for_name(self.name()))
            }
        }
    }

    /// Polls the request, and turns its failure into an error that names the nodes.
    fn poll_once<T>(
        &self,
        poll: impl FnOnce(&mut Request, Cx<'_>) -> Polled<T>,
    ) -> Step<Result<T, ErrorKind>> {
        let table = self.table();
        let step = table
            .update(self.key, poll)
            .unwrap_or(Step::Until(Time::NEVER));

        match step {
            Step::Ready(Ok(value)) => Step::Ready(Ok(value)),
            Step::Ready(Err(CallFailure::Other(kind))) => Step::Ready(Err(kind)),
            // The nodes of a client that has stopped are not to blame, and will never reply.
            _ if table.is_stopped() => Step::Ready(Err(ErrorKind::Stopped)),
            Step::Ready(Err(CallFailure::NoQuorum(tally))) => {
                Step::Ready(Err(table.no_quorum(tally)))
            }
            Step::Until(time) => Step::Until(time),
        }
    }

    /// Waits until a quorum has confirmed the lease in `round`. Failed nodes are retried until
    /// `gives_up_at`.
    pub(crate) async fn confirm(&self, round: u32, gives_up_at: Time) -> Result<(), Error> {
        self.wait(|request, cx| request.poll_confirm(round, gives_up_at, cx))
            .await
    }

    /// Prolongs the lease's votes to `min_hold`, and waits until a quorum of the nodes and their
    /// replicas have that. Otherwise a failover could free the lock early, and a scheduled job
    /// would run twice (R15).
    pub(crate) async fn store_hold(self: Arc<Self>, min_hold: Duration) -> Result<(), Error> {
        // After a failover, the new primary may lack the hold, so it is stored again.
        loop {
            let round = self.update(|request, cx| request.prepare_hold(min_hold, cx.now));
            self.confirm(round, Time::NEVER).await?;

            // If the lease ends during this wait, the next turn of the loop reports that loss.
            let is_replicated = tokio::select! {
                biased;
                _ = self.watch().lost() => false,
                is_replicated = self.replicate(round) => is_replicated,
            };
            if is_replicated {
                return Ok(());
            }
        }
    }

    /// Waits until the replicas of a quorum of the nodes have the lease, as those nodes confirmed
    /// it in `round`. Returns false if too many of those connections have ended, because their
    /// servers may have been replaced.
    async fn replicate(&self, round: u32) -> bool {
        let table = self.table();

        let mut replications = FuturesUnordered::new();
        for (index, node) in table.nodes.iter().enumerate() {
            if let Some(session_id) =
                self.look(|request, cx| request.confirmed_over(index, round, cx))
            {
                replications.push(node.replicate(session_id));
            }
        }

        let mut replicated = 0;
        while replicated < table.quorum().size() {
            match replications.next().await {
                Some(is_replicated) => replicated += usize::from(is_replicated),
                None => return false,
            }
        }
        true
    }

    pub(crate) fn watch(&self) -> Watch {
        let table = &self.driver.table;
        Watch {
            table: Arc::downgrade(table),
            clock: table.clock,
            key: self.key,
            signal: self.signal.clone(),
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.table().disown(self.key);
    }
}

/// A weak handle on a request, which keeps neither it nor its client alive.
#[derive(Clone)]
pub(crate) struct Watch {
    table: Weak<Table>,
    clock: Clock,
    key: Key,
    signal: Arc<Signal>,
}

impl Watch {
    pub(crate) fn now(&self) -> Time {
        self.clock.now()
    }

    /// See [`Entry::remaining`].
    pub(crate) fn remaining(&self) -> Duration {
        match self.table.upgrade() {
            Some(table) => table.remaining(self.key),
            None => Duration::ZERO,
        }
    }

    /// Ends the request, unless a guard has it.
    pub(crate) fn withdraw(&self) {
        self.update(|request, cx| request.withdraw(End::Done, cx));
    }

    /// Lets the lease run out.
    pub(crate) fn stop_renewing(&self) {
        self.update(|request, _| request.set_auto_extend(false));
    }

    /// Until when the lease is valid, or why it has ended. A lease whose time is up ends here, so
    /// the answer is right even if the driver has not run.
    pub(crate) fn valid_until(&self) -> Result<Time, LeaseLost> {
        let until = self.update(|request, cx| Some(cx.now.plus(request.validity(cx.now)?)));
        if let Some(until) = until.flatten() {
            return Ok(until);
        }

        // A lease that has ended without a loss was released.
        Err(self
            .signal
            .lost
            .get()
            .copied()
            .unwrap_or(LeaseLost::Released))
    }

    /// Waits for the lease to end, and returns the reason (S3).
    pub(crate) async fn lost(self) -> LeaseLost {
        let poll = || match self.valid_until() {
            Ok(until) => Step::Until(until),
            Err(why) => Step::Ready(why),
        };
        wait(&self.signal.changed, self.clock, poll).await
    }

    /// Waits until the number of waiters ahead differs from `last`, and returns it. Returns `None`
    /// once the request stops waiting or the driver stops.
    pub(crate) async fn next_position(&self, last: Option<u64>) -> Option<u64> {
        let poll = || match self.position() {
            Some(position) if Some(position) == last => Step::Until(Time::NEVER),
            changed => Step::Ready(changed),
        };
        wait(&self.signal.changed, self.clock, poll).await
    }

    /// How many waiters are ahead; `None` if the request has stopped waiting, or the driver has
    /// stopped.
    fn position(&self) -> Option<u64> {
        let table = self.table.upgrade()?;
        if table.is_stopped() {
            return None;
        }
        table.look(self.key, |request, _| {
            request.waits().then(|| request.position())
        })?
    }

    /// Changes the request. Returns `None` if the request or its client is gone.
    fn update<T>(&self, change: impl FnOnce(&mut Request, Cx<'_>) -> T) -> Option<T> {
        self.table.upgrade()?.update(self.key, change)
    }
}
