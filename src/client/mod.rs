//! What all handles of one client share: its nodes, its requests, and its one background task.
//!
//! The task runs on the runtime that created the client. It ends when the last handle is gone and nothing is left to
//! release.

mod batch;
pub(crate) mod entry;
pub(crate) mod nodes;
pub(crate) mod notifier;
mod operate;
pub(crate) mod requests;
pub(crate) mod rows;
pub(crate) mod send_queues;
pub(crate) mod ticker;

use std::{sync::Arc, time::Duration};

use tokio::sync::oneshot;

use crate::{
    client::{entry::Entry, nodes::Nodes, notifier::WaitStep, requests::Requests},
    error::{LockError, ReleaseError},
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
}

impl Client {
    /// Creates a client, and starts its ticker on the current runtime.
    pub(crate) fn new(nodes: Arc<Nodes>, events: ticker::EventReceiver) -> Self {
        telemetry::meter::describe();
        let requests = Arc::new(Requests::new(nodes.clone()));
        task::spawn(ticker::run(requests.clone(), events));
        Self { requests, nodes }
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
        self.check_running()?;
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

    /// Fails if the ticker has stopped.
    pub(crate) fn check_running(&self) -> Result<(), LockError> {
        self.requests.stopped().map_or(Ok(()), |cause| Err(LockError::Stopped(cause)))
    }
}

/// Runs `calls` in a separate task, so that they do not time out while the caller goes unpolled.
/// Returns `None` if the runtime shuts down first.
async fn apart<T: Send + 'static>(calls: impl Future<Output = T> + Send + 'static) -> Option<T> {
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
