//! What a user asks of a held lease: to last longer, to be renewed or not, and whether it stands.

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
    /// Commands above this number are the answer.
    pub(crate) asked: u32,
    /// Until when the lease was to last before, and which extension was open.
    before: (Time, Option<u32>),
}

impl Request {
    /// The user wants the lease to last `ttl` from now on, on all nodes. Commands above the number that this returns
    /// are the answer. Renewals ask for no less than they began with: few round trips would cost the lease (L6).
    pub(crate) fn ask_to_extend(&mut self, ttl: Ttl, now: Time) -> u32 {
        let renewed = self.lease().filter(|lease| lease.renews());
        let least = renewed.map_or(Duration::ZERO, |lease| lease.least_ttl);
        let (ttl, serials) = (ttl.get().max(least), self.serials);
        self.ttl = ttl;
        self.longest = self.longest.max(ttl);
        if let Some(lease) = self.lease_mut() {
            lease.wanted_until = lease.wanted_until.max(now.plus(ttl));
            lease.extend_asked = Some(serials);
        }
        serials
    }

    /// The lease is to last `span` from now on, once: renewals go on asking for what they did (L2).
    pub(crate) fn ask_to_outlast(&mut self, span: Ttl, now: Time) -> Extension {
        let asked = self.serials;
        // What is asked for later can be told from this.
        self.serials = self.serials.wrapping_add(1);
        let before = self.lease_mut().map(|lease| {
            let before = (lease.wanted_until, lease.extend_asked);
            lease.wanted_until = lease.wanted_until.max(now.plus(span.get()));
            lease.extend_asked = Some(asked);
            before
        });
        Extension { asked, before: before.unwrap_or_default() }
    }

    /// That extension is no longer needed. Whoever has carried it out keeps the lease for that long.
    pub(crate) fn withdraw_extension(&mut self, extension: Extension) {
        let Some(lease) = self.lease_mut() else {
            return;
        };
        if lease.extend_asked == Some(extension.asked) {
            (lease.wanted_until, lease.extend_asked) = extension.before;
        }
    }

    /// The lease was asked for with a shorter ttl than it is to have.
    pub(crate) fn lengthen(&mut self, ttl: Ttl, now: Time) {
        if let Some(lease) = self.lease_mut() {
            lease.least_ttl = ttl.get();
        }
        self.ask_to_extend(ttl, now);
    }

    /// Whether a quorum has carried out the last extension that was asked for.
    pub(in crate::request) fn is_extended(&self, now: Time) -> bool {
        let asked = self.lease().and_then(|lease| lease.extend_asked);
        asked.is_some_and(|asked| self.verdict(asked, true, now) == Some(Verdict::Stands))
    }

    /// Prepares a shared lease for its hand-over. Returns how long to wait if a repair may still run: it would put this
    /// reader back beside its successor, for a second taker to find (S9). An exclusive successor's vote blocks repairs.
    pub(crate) fn pause_repairs(&mut self, now: Time) -> Option<Time> {
        let until = self.nodes.iter().map(NodeState::takes_until).max();
        let until = until.filter(|until| *until > now && self.is_shared())?;
        // The pause ends by itself, because the caller may never be polled again (L5).
        self.lease_mut()?.repairs_from = until.plus(self.config.node_timeout);
        Some(until)
    }

    /// Whether an extension has reached all nodes that answer, also those where somebody else had the vote.
    pub(crate) fn is_extended_on_all(&self, asked: u32, now: Time) -> bool {
        self.nodes.iter().all(|node| {
            let failed = node.failure.is_some() && is_later(node.ended_serial, asked);
            let stands = node.stands(now) && is_later(node.extended_serial, asked);
            failed && !node.is_asked() || stands
        })
    }

    /// The user wants to know whether the votes stand. Commands above the number that this returns are the answer.
    pub(crate) fn ask_to_check(&mut self) -> u32 {
        let serials = self.serials;
        if let Some(lease) = self.lease_mut() {
            lease.check_asked = Some(serials);
        }
        serials
    }

    /// The lease is renewed every `every` to last `ttl`, from now on.
    pub(crate) fn start_renewing(&mut self, every: Duration, ttl: Ttl, now: Time) {
        self.set_renewal(Renewal::Every(every));
        if let Some(lease) = self.lease_mut() {
            lease.least_ttl = ttl.get();
        }
        self.ask_to_extend(ttl, now);
    }

    /// The lease is no longer renewed.
    pub(crate) fn stop_renewing(&mut self) {
        self.set_renewal(Renewal::Off);
    }

    fn set_renewal(&mut self, renewal: Renewal) {
        if let Some(lease) = self.lease_mut() {
            lease.renewal = renewal;
            lease.renewed_until = None;
        }
    }

    /// What the nodes say to commands above `asked`, once that is certain. Only those count that prolonged the lease
    /// if it is to be `extended`.
    pub(crate) fn verdict(&self, asked: u32, extended: bool, now: Time) -> Option<Verdict> {
        let (mut stand, mut gone, mut open) = (0, 0, false);
        for node in &self.nodes {
            let answered = if extended { node.extended_serial } else { node.checked_serial };
            if self.counts_forgotten(node, now) {
                // It is put back, and answers once more.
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
