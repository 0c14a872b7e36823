//! Owning and non-owning handles to a request in the table.

use std::sync::{Arc, Weak};

use crate::{
    client::{
        notifier::{Notifier, WaitStep},
        requests::Requests,
    },
    error::{ClientStopped, LeaseLost},
    request::{Cx, Request},
    runtime::clock::Clock,
};

/// The sole owner of a request. Dropping it ends the request, and the ticker releases its votes and places.
#[derive(Debug)]
pub(crate) struct Entry {
    requests: Arc<Requests>,
    key: u64,
    notifier: Arc<Notifier>,
}

impl Entry {
    /// Inserts a request into the table.
    pub(crate) fn new(requests: &Arc<Requests>, request: Request) -> Self {
        let (key, notifier) = requests.add(request);
        let requests = requests.clone();
        Self { requests, key, notifier }
    }

    /// Changes the request. Returns the default if the request is gone, which cannot happen while this entry exists.
    pub(crate) fn update<T: Default>(&self, change: impl FnOnce(&mut Request, Cx<'_>) -> T) -> T {
        self.requests.update(self.key, change).unwrap_or_default()
    }

    pub(crate) fn look<T: Default>(&self, look: impl FnOnce(&Request, Cx<'_>) -> T) -> T {
        self.requests.look(self.key, look).unwrap_or_default()
    }

    /// Calls `look` after each change, and at the time it asks for, until it is done. The caller has its own
    /// timer, so this works without the ticker (S3). Fails if the ticker has stopped and `look` is not done.
    pub(crate) async fn wait<T>(
        &self,
        look: impl Fn(&mut Request, Cx<'_>) -> WaitStep<T>,
    ) -> Result<T, ClientStopped> {
        let clock = self.requests.nodes().clock;
        let look = || match (self.update(&look), self.requests.stopped()) {
            (WaitStep::Done(done), _) => WaitStep::Done(Ok(done)),
            (WaitStep::Again(_), Some(cause)) => WaitStep::Done(Err(cause)),
            (WaitStep::Again(until), None) => WaitStep::Again(until),
        };
        self.notifier.wait(clock, look).await
    }

    pub(crate) fn view(&self) -> View {
        View {
            requests: Arc::downgrade(&self.requests),
            clock: self.requests.nodes().clock,
            key: self.key,
            notifier: self.notifier.clone(),
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.requests.owner_dropped(self.key);
    }
}

/// A weak handle that keeps neither the request nor its client alive.
#[derive(Clone, Debug)]
pub(crate) struct View {
    requests: Weak<Requests>,
    clock: Clock,
    key: u64,
    notifier: Arc<Notifier>,
}

impl View {
    /// Waits for the lease to end and returns the reason. Uses the timer of the polling runtime (S3).
    pub(crate) async fn lost(self) -> LeaseLost {
        let look = || {
            let look = |request: &mut Request, cx: Cx<'_>| match request.detect_loss(cx.now) {
                Some(why) => WaitStep::Done(why),
                None => WaitStep::Again(Some(request.valid_until(cx.now))),
            };
            let gone = || WaitStep::Done(self.notifier.lost().unwrap_or(LeaseLost::Released));
            self.update(look).unwrap_or_else(gone)
        };
        self.notifier.wait(self.clock, look).await
    }

    /// Waits until the number of waiters ahead differs from `last`, and returns it. Returns `None` once the request
    /// stops waiting or the ticker stops.
    pub(crate) async fn next_position(&self, last: Option<u64>) -> Option<u64> {
        let look = || {
            let position = |request: &Request| request.waits().then(|| request.position());
            let position = self.update(|request, _| position(request)).flatten();
            if position != last || position.is_none() {
                return WaitStep::Done(position);
            }
            let requests = self.requests.upgrade();
            match requests.is_none_or(|requests| requests.stopped().is_some()) {
                true => WaitStep::Done(None),
                false => WaitStep::Again(None),
            }
        };
        self.notifier.wait(self.clock, look).await
    }

    fn update<T>(&self, change: impl FnOnce(&mut Request, Cx<'_>) -> T) -> Option<T> {
        self.requests.upgrade()?.update(self.key, change)
    }
}
