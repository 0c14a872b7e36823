//! One request in the table, and what its callers and the telemetry have been told about it.

use std::sync::{Arc, OnceLock};

use smallvec::SmallVec;
use tokio::sync::Notify;

use super::schedule::Slot;
use crate::{
    error::LeaseLost,
    proto::{
        event::{EventKind, Subject},
        quorum::NodeIndex,
        request::{Cx, Outlook, Request, Wait},
    },
    telemetry::Gauges,
};

/// A request, with what the driver keeps beside it.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) request: Request,
    pub(super) slot: Slot,
    pub(super) signal: Arc<Signal>,
    pub(super) owner: Owner,

    // What was last reported.
    outlook: Option<Outlook>,
    is_in_queue: bool,
    is_on_bare_quorum: bool,
}

/// Who a request belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// A caller has the request's [`Entry`](super::Entry).
    Caller(Caller),
    /// The request stays only to be released.
    Nobody,
}

impl Owner {
    /// Whether the request is for a call that does not wait for a holder, such as `try_lock`.
    pub(super) fn is_no_wait(self) -> bool {
        matches!(self, Self::Caller(caller) if caller.wait == Wait::NO_WAIT)
    }
}

/// What the driver needs to know of the call that has made a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    /// Whether it is work under a lease, which a shutdown still serves so that it can finish.
    pub(crate) is_nested: bool,
    /// How long it waits. A `lock_all` may wait although its requests are tries.
    pub(crate) wait: Wait,
}

/// Wakes the callers that wait for a request to change.
#[derive(Debug, Default)]
pub(super) struct Signal {
    pub(super) changed: Notify,
    /// Why the lease was lost. This outlives the request's row.
    pub(super) lost: OnceLock<LeaseLost>,
}

/// Work that waits until the table is unlocked, because it may run user code: wakers, `tracing`
/// subscribers and metrics recorders.
#[derive(Debug, Default)]
pub(super) struct Effects {
    /// The requests whose callers must be woken.
    pub(super) signals: SmallVec<[Arc<Signal>; 2]>,
    pub(super) events: SmallVec<[(Subject, Vec<EventKind>); 1]>,
    pub(super) gauges: Gauges,
    /// The nodes whose clocks have just been found to be ahead.
    pub(super) clocks_ahead: Vec<NodeIndex>,
    /// A node that has been congested for some seconds.
    pub(super) congested: Option<NodeIndex>,
    pub(super) wakes_driver: bool,
    /// Whether to wake the callers that wait for the client as a whole.
    pub(super) wakes_client: bool,
}

impl Effects {
    /// Whether there is nobody to wake and nothing to report.
    pub(super) fn is_empty(&self) -> bool {
        let Self {
            signals,
            events,
            gauges,
            clocks_ahead,
            congested,
            wakes_driver,
            wakes_client,
        } = self;

        let wakes = *wakes_driver || *wakes_client || !signals.is_empty();
        let reports = !events.is_empty() || *gauges != Gauges::default();
        let warns = !clocks_ahead.is_empty() || congested.is_some();
        !wakes && !reports && !warns
    }
}

impl Row {
    pub(super) fn new(request: Request, slot: Slot, owner: Owner) -> Self {
        Self {
            request,
            slot,
            signal: Arc::default(),
            owner,
            outlook: None,
            is_in_queue: false,
            is_on_bare_quorum: false,
        }
    }

    /// Whether the request waited in a queue when it was last reported.
    pub(super) fn is_in_queue(&self) -> bool {
        self.is_in_queue
    }

    /// Adds to `effects` whatever has changed in the request since the last call.
    pub(super) fn report(&mut self, effects: &mut Effects, cx: Cx<'_>) {
        self.report_to_callers(effects, cx);
        self.report_to_gauges(&mut effects.gauges, cx);
        if let Some(events) = self.request.poll_events() {
            effects.events.push(events);
        }
    }

    fn report_to_callers(&mut self, effects: &mut Effects, cx: Cx<'_>) {
        if let Some(why) = self.request.loss() {
            self.signal.lost.get_or_init(|| why);
        }

        let outlook = Some(self.request.outlook(cx));
        if self.outlook != outlook {
            self.outlook = outlook;
            effects.signals.push(self.signal.clone());
        }
    }

    /// Updates two metrics: how many requests wait in a queue, and how many leases have no vote to
    /// spare. The gauges count up and down, so only a change is reported.
    fn report_to_gauges(&mut self, gauges: &mut Gauges, cx: Cx<'_>) {
        let kind = self.request.id().kind();

        let is_in_queue = self.request.is_in_queue();
        if self.is_in_queue != is_in_queue {
            self.is_in_queue = is_in_queue;
            gauges.set_waiting(kind, is_in_queue);
        }

        let is_on_bare_quorum = self.request.is_on_bare_quorum(cx.now);
        if self.is_on_bare_quorum != is_on_bare_quorum {
            self.is_on_bare_quorum = is_on_bare_quorum;
            gauges.set_on_bare_quorum(kind, is_on_bare_quorum);
        }
    }
}
