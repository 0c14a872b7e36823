//! What all handles of one client share: its nodes, its requests, and its one background task.
//!
//! The task runs on the runtime that created the client. A client created outside a runtime starts the task on its
//! first request. The task ends when the last handle is gone and nothing is left to release.

mod batch;
pub(crate) mod entry;
pub(crate) mod nodes;
pub(crate) mod notifier;
mod operate;
mod permits;
pub(crate) mod requests;
pub(crate) mod requeue;
pub(crate) mod rows;
pub(crate) mod send_queues;
pub(crate) mod ticker;
mod window;

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::{runtime::Handle, sync::oneshot};

use crate::{
    client::{
        entry::Entry, nodes::Nodes, notifier::WaitStep, requests::Requests,
        requeue::RequeueDetector,
    },
    error::{ClientStopped, LockError, ReleaseError},
    request::{Cx, End, Request, Tally},
    resource::{Resource, Ttl},
    runtime::task,
    telemetry,
    time::Time,
};

/// The minimum delay before retrying a request that found no quorum.
const LEAST_PAUSE: Duration = Duration::from_millis(100);

/// The state of a client, kept alive by its handles, tickets and guards.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) requests: Arc<Requests>,
    pub(crate) requeues: RequeueDetector,
    compared: permits::Compared,
    /// The receiver of node events, stored here until the ticker starts.
    pending_events: Mutex<Option<ticker::EventReceiver>>,
}

impl Client {
    pub(crate) fn new(nodes: Arc<Nodes>, events: ticker::EventReceiver) -> Self {
        telemetry::catch_panic(telemetry::meter::describe);
        let client = Self {
            requests: Arc::new(Requests::new(nodes.clone())),
            nodes,
            requeues: RequeueDetector::default(),
            compared: permits::Compared::default(),
            pending_events: Mutex::new(Some(events)),
        };
        // Without a runtime, the ticker starts on the first request instead.
        let _ = client.start();
        client
    }

    /// Creates a request without sending anything.
    pub(crate) fn request(
        &self,
        resource: &str,
        ttl: Duration,
        room: Option<u64>,
    ) -> Result<Request, LockError> {
        if self.nodes.is_closed() {
            return Err(LockError::ShutDown);
        }
        let config = &self.nodes.config;
        let ttl = Ttl::new(ttl)?;
        self.nodes.warn_of_ttl(ttl);
        let resource = Arc::new(Resource::new(&config.key_prefix, resource)?);
        self.start().map_err(LockError::Stopped)?;
        let now = self.nodes.clock.now();
        let (id, quorum) = (self.nodes.holder_id(), self.nodes.quorum);
        Ok(Request::new(config.clone(), quorum, resource, id, ttl, room, now))
    }

    /// Releases a request, and waits until the outcome is certain.
    ///
    /// The release continues if this future is dropped.
    pub(crate) async fn release(&self, entry: &Entry) -> Result<Tally, ReleaseError> {
        entry.update(|request, cx| request.end(End::Done, cx.now));
        let tally = |request: &mut Request, cx: Cx<'_>| match request.tally(cx.now) {
            Some(tally) => WaitStep::Done(tally),
            None => WaitStep::Again(Some(request.expires())),
        };
        entry.wait(tally).await.map_err(ReleaseError::Stopped)
    }

    /// Fails unless a quorum confirmed the release.
    pub(crate) fn confirmed(&self, tally: Tally) -> Result<(), ReleaseError> {
        if tally.is_quorum(self.nodes.quorum) {
            return Ok(());
        }
        let unconfirmed = self.nodes.no_quorum(tally.failed, tally.open);
        Err(ReleaseError::Unconfirmed(unconfirmed))
    }

    /// Sleeps before retrying a request that found no quorum. Returns early at `limit` or on shutdown.
    pub(crate) async fn pause(&self, limit: Option<Time>) {
        let clock = self.nodes.clock;
        let next = clock.now().plus(self.nodes.config.retry_delay.max(LEAST_PAUSE));
        tokio::select! {
            biased;
            () = self.nodes.closed() => {}
            () = clock.sleep_until(limit.map_or(next, |limit| limit.min(next))) => {}
        }
    }

    /// Ends all waiting requests, and waits until they are released.
    pub(crate) async fn shut_down(&self) {
        self.nodes.close();
        self.requests.shut_down();
        self.requests.idle().await;
    }

    /// Ends all waiting requests, and any lease that outlasts `limit`. Returns whether all finished in time.
    pub(crate) async fn drain(&self, limit: Duration) -> bool {
        let limit = self.nodes.clock.now().plus(limit);
        self.nodes.close();
        self.requests.shut_down();
        self.requests.drain(limit).await
    }

    /// Starts the ticker if necessary. Fails if it has stopped or cannot start.
    pub(crate) fn start(&self) -> Result<(), ClientStopped> {
        if let Some(cause) = self.requests.stopped() {
            return Err(cause);
        }
        let mut pending_events = self.pending_events.lock().unwrap_or_else(PoisonError::into_inner);
        if pending_events.is_some() && Handle::try_current().is_err() {
            return Err(ClientStopped::NoRuntime);
        }
        let events = pending_events.take();
        // A runtime that is shutting down drops the task at once. That calls the user's subscriber, which may call this
        // client.
        drop(pending_events);
        if let Some(events) = events {
            task::spawn(ticker::run(self.requests.clone(), events));
        }
        Ok(())
    }
}

/// Runs `calls` in a separate task if there is a runtime, so that they do not time out while the caller goes unpolled.
/// Returns `None` if the runtime shuts down first.
async fn apart<T: Send + 'static>(calls: impl Future<Output = T> + Send + 'static) -> Option<T> {
    if Handle::try_current().is_err() {
        return Some(calls.await);
    }
    let (tell, told) = oneshot::channel();
    task::spawn(async move {
        let _ = tell.send(calls.await);
    });
    told.await.ok()
}

impl Drop for Client {
    fn drop(&mut self) {
        self.requests.close();
    }
}

#[cfg(test)]
mod tests;
