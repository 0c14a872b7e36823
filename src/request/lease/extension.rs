//! User operations on a held lease: extending it, checking it, and turning renewal on or off.

use std::time::Duration;

use super::{Renewal, Verdict};
use crate::{
    request::{Request, is_later, node_state::NodeState},
    resource::Ttl,
    time::Time,
};

/// An extension that can be withdrawn.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Extension {
    /// Only commands after this serial count towards the extension.
    pub(crate) asked: u32,
    /// The previous `wanted_until` and `extend_asked`, restored on withdrawal.
    before: (Time, Option<u32>),
}

impl Request {
    /// Asks all nodes to keep the lease for `ttl` from now. Returns the serial to pass to `verdict`. A renewed lease
    /// keeps at least its initial ttl, because a ttl of only a few round trips could lose the lease (L6).
    pub(crate) fn ask_to_extend(&mut self, ttl: Ttl, now: Time) -> u32 {
        let renewed = self.lease().filter(|lease| lease.renews());
        let least = renewed.map_or(Duration::ZERO, |lease| lease.least_ttl);
        let (ttl, last_serial) = (ttl.get().max(least), self.last_serial);
        self.ttl = ttl;
        self.longest = self.longest.max(ttl);
        if let Some(lease) = self.lease_mut() {
            lease.wanted_until = lease.wanted_until.max(now.plus(ttl));
            lease.extend_asked = Some(last_serial);
        }
        last_serial
    }

    /// Extends the lease once, to `span` from now. Renewals keep their previous ttl (L2).
    pub(crate) fn ask_to_outlast(&mut self, span: Ttl, now: Time) -> Extension {
        let asked = self.last_serial;
        // Skip a serial, so that a later extension can be distinguished from this one.
        self.last_serial = self.last_serial.wrapping_add(1);
        let before = self.lease_mut().map(|lease| {
            let before = (lease.wanted_until, lease.extend_asked);
            lease.wanted_until = lease.wanted_until.max(now.plus(span.get()));
            lease.extend_asked = Some(asked);
            before
        });
        Extension { asked, before: before.unwrap_or_default() }
    }

    /// Cancels an extension. Nodes that have already applied it keep the longer expiry.
    pub(crate) fn withdraw_extension(&mut self, extension: Extension) {
        let Some(lease) = self.lease_mut() else {
            return;
        };
        if lease.extend_asked == Some(extension.asked) {
            (lease.wanted_until, lease.extend_asked) = extension.before;
        }
    }

    /// Raises the ttl of a lease that was acquired with a shorter one.
    pub(crate) fn lengthen(&mut self, ttl: Ttl, now: Time) {
        if let Some(lease) = self.lease_mut() {
            lease.least_ttl = ttl.get();
        }
        self.ask_to_extend(ttl, now);
    }

    /// Whether a quorum has applied the latest extension.
    pub(in crate::request) fn is_extended(&self, now: Time) -> bool {
        let asked = self.lease().and_then(|lease| lease.extend_asked);
        asked.is_some_and(|asked| self.verdict(asked, true, now) == Some(Verdict::Stands))
    }

    /// Prepares a hand-over. Returns how long to wait if a repair may still run. A late repair would put this holder
    /// back beside or behind its successor, for a second taker to find (S9).
    pub(crate) fn pause_repairs(&mut self, now: Time) -> Option<Time> {
        let until = self.nodes.iter().map(NodeState::takes_until).max();
        let until = until.filter(|until| *until > now)?;
        // The pause ends by itself, because the caller may never be polled again (L5).
        self.lease_mut()?.repairs_from = until.plus(self.config.node_timeout);
        Some(until)
    }

    /// Whether an extension has reached every responsive node, including those where another request had the vote.
    pub(crate) fn is_extended_on_all(&self, asked: u32, now: Time) -> bool {
        self.nodes.iter().all(|node| {
            let failed = node.failure.is_some() && is_later(node.ended_serial, asked);
            let stands = node.stands(now) && is_later(node.extended_serial, asked);
            failed && !node.is_asked() || stands
        })
    }

    /// Asks all nodes to confirm their votes. Returns the serial to pass to `verdict`.
    pub(crate) fn ask_to_check(&mut self) -> u32 {
        let last_serial = self.last_serial;
        if let Some(lease) = self.lease_mut() {
            lease.check_asked = Some(last_serial);
        }
        last_serial
    }

    /// Starts renewing the lease to `ttl` at the given interval.
    pub(crate) fn start_renewing(&mut self, every: Duration, ttl: Ttl, now: Time) {
        self.set_renewal(Renewal::Every(every));
        if let Some(lease) = self.lease_mut() {
            lease.least_ttl = ttl.get();
        }
        self.ask_to_extend(ttl, now);
    }

    pub(crate) fn stop_renewing(&mut self) {
        self.set_renewal(Renewal::Off);
    }

    fn set_renewal(&mut self, renewal: Renewal) {
        if let Some(lease) = self.lease_mut() {
            lease.renewal = renewal;
            lease.renewed_until = None;
        }
    }

    /// The outcome of the commands after serial `asked`, once it is certain. If `extended` is set, checks do not count.
    pub(crate) fn verdict(&self, asked: u32, extended: bool, now: Time) -> Option<Verdict> {
        let (mut stand, mut gone, mut open) = (0, 0, false);
        for node in &self.nodes {
            let answered = if extended { node.extended_serial } else { node.checked_serial };
            let is_on_probation = node.probation_due().is_some();
            if self.counts_forgotten(node, now) || is_on_probation {
                // The node is asked again, and that answer counts.
                open = true;
            } else if is_later(answered, asked) {
                let stands = node.vote().is_some();
                stand += usize::from(stands);
                gone += usize::from(!stands);
            } else {
                let failed = node.failure.is_some() && is_later(node.ended_serial, asked);
                open |= !failed;
            }
        }
        let quorum = self.quorum;
        if stand >= quorum.size() {
            Some(Verdict::Stands)
        } else if !quorum.possible_without(gone) {
            Some(Verdict::Gone)
        } else {
            (!open).then_some(Verdict::Unknown)
        }
    }
}
