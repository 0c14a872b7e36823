//! Leases without a guard, which let a caller keep some locks while it waits for others.
//!
//! A reserved lease is renewed and repaired like any other. The request stands aside if a lock that sorts earlier is
//! missing (L7), if the lease is lost, or if the caller is not polled for a waiter ttl (C4). It keeps its number, so it
//! is first in line when the caller asks again.

use crate::{
    event::EventKind,
    request::{Cx, End, Lease, Phase, Renewal, Request, Taken},
    resource::Ttl,
    time::Time,
};

impl Request {
    /// Takes the lease without a guard, or returns false if it is not ready. A parked request rejoins the line. The
    /// lease is given back if the caller is not polled for a waiter ttl.
    pub(crate) fn reserve(&mut self, cx: Cx<'_>) -> Result<bool, End> {
        let now = cx.now;
        self.check_lease(now);
        if !self.is_reserved() {
            match self.begin_lease(cx, Renewal::EveryThird) {
                Taken::Lease(_) | Taken::NotYet => {}
                Taken::Ended(end) => return Err(end),
            }
        }
        self.attend(now);
        if let Some(lease) = self.lease_mut() {
            lease.reserved = true;
        }
        Ok(self.is_reserved())
    }

    /// Whether the request has a lease but no guard.
    pub(crate) fn is_reserved(&self) -> bool {
        self.lease().is_some_and(|lease| lease.reserved)
    }

    /// Records that the caller is still being polled.
    pub(crate) fn attend(&mut self, now: Time) {
        self.asks_by = Some(now.plus(self.waiter_ttl()));
    }

    /// Whether the request must stand aside if its caller goes unpolled. This applies to a reserved lease, and to a
    /// caller that waits in several lines and would block them all.
    pub(super) fn needs_polling(&self) -> bool {
        match self.phase {
            Phase::Held(_) => self.is_reserved(),
            Phase::Asking | Phase::Parked | Phase::Ended(_) => false,
            // An attempt's unused votes are passed on anyway.
            _ => self.one_of > 0 && !self.is_try_lock(),
        }
    }

    /// Marks the request as one of `locks` alternatives, of which the caller needs only one.
    pub(crate) fn one_of(self, locks: u32, now: Time) -> Self {
        let mut request = Self { one_of: locks, ..self };
        request.attend(now);
        request
    }

    /// Whether the request is known to be behind others, or is standing aside.
    pub(crate) fn is_behind(&self) -> bool {
        match self.phase {
            Phase::Waiting => self.is_enqueue_over(),
            Phase::NoRoom | Phase::Parked => true,
            _ => false,
        }
    }

    /// Lets others go first until the caller asks again. The request's number keeps it ahead of later arrivals.
    pub(crate) fn stand_aside(&mut self) {
        match self.phase {
            Phase::Ended(_) | Phase::Parked => return,
            Phase::Held(ref lease) => self.stand_by_token(lease.token),
            Phase::Granted { .. } | Phase::Fencing { .. } => self.keep_number(),
            Phase::Asking | Phase::NoRoom | Phase::Waiting => {}
        }
        self.park();
    }

    /// Ends a request that the caller no longer needs, without reporting that a waiter gave up.
    pub(crate) fn withdraw(&mut self) {
        if !self.has_ended() {
            self.phase = Phase::Ended(End::Done);
        }
    }

    /// When the caller began to wait.
    pub(crate) fn made_at(&self) -> Time {
        self.made_at
    }

    /// Backdates the start of the wait, to include time that the caller spent waiting for another lock.
    pub(crate) fn count_from(&mut self, asked: Time) {
        self.made_at = asked;
    }

    /// Extends a reserved lease to `ttl`. Returns true once it lasts that long, less one timeout, or a quorum has
    /// extended it. Without the second condition, a rarely polled caller would always find it too short (C4).
    pub(crate) fn make_whole(&mut self, ttl: Ttl, now: Time) -> bool {
        let full = self.config.validity(ttl.get());
        if self.time_left(now) + self.config.timeout(ttl.get()) >= full || self.is_extended(now) {
            return true;
        }
        // A node that failed is asked again only at the next renewal.
        let asked = |lease: &Lease| {
            let mut nodes = self.nodes.iter();
            nodes.any(|node| node.failure.is_none() && lease.is_extension_open(node))
        };
        // Without a quorum, the next renewals retry the pending extension.
        if !self.lease().is_some_and(asked) && !self.is_cut_off() {
            self.ask_to_extend(ttl, now);
        }
        false
    }

    /// Stands aside if the caller has not been polled in time.
    pub(super) fn check_caller(&mut self, cx: Cx<'_>) {
        if self.asks_by.is_none_or(|by| by > cx.now) || !self.needs_polling() {
            return;
        }
        if !matches!(self.phase, Phase::NoRoom | Phase::Waiting) {
            let granted = self.waiter_ttl();
            self.emit(EventKind::Unpolled { granted });
        }
        self.stand_aside();
        self.waste_turn(cx);
    }
}
