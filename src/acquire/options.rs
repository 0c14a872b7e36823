//! The options of a request, until it is polled.

use std::{sync::Arc, time::Duration};

use crate::{
    acquire::{pending::PendingLock, policy::WaitPolicy},
    client::Client,
    error::{ArgumentError, LockError},
    request::{HoldOptions, Request},
    telemetry,
    time::Time,
};

/// What to lock, and with which options.
#[derive(Clone, Debug)]
pub struct LockOptions<W> {
    pub(super) client: Arc<Client>,
    pub(super) wanted: W,
    pub(super) ttl: Duration,
    pub(super) shared: bool,
    pub(super) wait: Wait,
    pub(super) hold: HoldOptions,
}

/// How long the request waits.
#[derive(Clone, Debug)]
pub(super) enum Wait {
    Configured,
    AtMost(Duration),
    Forever,
}

impl<W> LockOptions<W> {
    pub(super) fn new(client: Arc<Client>, wanted: W, ttl: Duration) -> Self {
        let hold = HoldOptions::of_settings(&client.nodes.config);
        Self { client, wanted, ttl, shared: false, wait: Wait::Configured, hold }
    }

    /// Requests the lock `name`, and returns once the first round is decided.
    pub(super) async fn enter(
        &self,
        name: &str,
        room: Option<u64>,
        patience: WaitPolicy,
    ) -> Result<PendingLock, LockError> {
        PendingLock::enter(&self.client, self.named(name, room)?, patience).await
    }

    /// Builds a request for a user-supplied name. Rejects the names reserved for a semaphore's gate and slots.
    pub(super) fn named(&self, name: &str, room: Option<u64>) -> Result<Request, LockError> {
        if name.ends_with(":redlock-fifo:gate") || name.contains(":redlock-fifo:permit:") {
            return Err(ArgumentError::ResourceReserved.into());
        }
        self.request(self.ttl, name, room)
    }

    /// Builds a request without sending it.
    pub(super) fn request(
        &self,
        ttl: Duration,
        name: &str,
        room: Option<u64>,
    ) -> Result<Request, LockError> {
        if self.hold.max_hold == Some(Duration::ZERO) {
            return Err(ArgumentError::ZeroMaxHold.into());
        }
        let request = self.client.request(name, ttl, room)?;
        Ok(if self.shared { request.shared() } else { request })
    }

    pub(super) fn room(&self) -> Option<u64> {
        self.client.nodes.config.fifo_queue_length
    }

    /// The policy for waiting on the nodes: wait while the ticker runs. The caller's timeout applies only to the line.
    pub(super) fn served(&self) -> WaitPolicy {
        WaitPolicy::WhileMoving(self.client.nodes.config.patience())
    }

    /// Whether `patience` has run out since the first call with this `limit`. This bounds a wait whose leases keep
    /// getting lost before they become guards.
    pub(super) fn gives_up(&self, patience: WaitPolicy, limit: &mut Option<Option<Time>>) -> bool {
        let now = self.client.nodes.clock.now();
        let limit = *limit.get_or_insert_with(|| patience.limit(now));
        limit.is_some_and(|limit| limit <= now)
    }

    pub(super) fn patience(&self) -> WaitPolicy {
        match self.wait {
            Wait::Configured => WaitPolicy::of_settings(&self.client),
            Wait::AtMost(span) => WaitPolicy::Until(self.client.nodes.clock.now().plus(span)),
            Wait::Forever => WaitPolicy::WhileMoving(None),
        }
    }

    /// Runs a call that may wait in its own tracing span.
    pub(super) fn instrument<T>(
        &self,
        call: &'static str,
        resource: &str,
        carry_out: impl Future<Output = Result<T, LockError>>,
        token: impl Fn(&T) -> Option<u64>,
    ) -> impl Future<Output = Result<T, LockError>> {
        let nodes = &self.client.nodes;
        let call = telemetry::Call { name: call, resource, shared: self.shared };
        telemetry::within(call, &nodes.limits.unanswered, nodes.clock, carry_out, token)
    }
}
