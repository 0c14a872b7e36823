//! Chooses the next command for a node, and its timeout.

use std::time::Duration;

use crate::{
    holder::HolderId,
    message::{Command, Enqueue, Extend, Release},
    quorum::NodeIndex,
    request::{Cx, Lease, Phase, Request, node_state::NodeState},
    time::Time,
};

/// The minimum timeout for a release, unless `node_timeout` is shorter.
const LEAST_FOR_RELEASE: Duration = Duration::from_millis(500);

/// The initial timeout, on top of the round trip, for a give-back or the release of a parked request.
const SOON: Duration = Duration::from_millis(100);

impl Request {
    /// The command to send to a node now, and its timeout.
    pub(super) fn command(&self, index: NodeIndex, cx: Cx<'_>) -> Option<(Command, Duration)> {
        let (config, now) = (&self.config, cx.now);
        let (node, connection) = (self.nodes.get(index)?, cx.servers.incarnation(index));
        let resource = self.resource.clone();
        let id = node.id(&self.id, connection.is_none_or(|connection| connection.pushes));
        // A give-back blocks further commands to the node until it is answered or expires, so keep its timeout short.
        let soon = match connection {
            Some(connection) if !node.timed_out() => {
                SOON.saturating_add(2 * connection.clock_uncertainty)
            }
            _ => Duration::MAX,
        };
        Some(match &self.phase {
            Phase::Ended(_) | Phase::Parked => {
                let is_final = self.has_ended();
                let release = Release { resource, id, is_final };
                let timeout = self.release_timeout();
                let timeout = if is_final { timeout } else { timeout.min(soon) };
                (Command::Release(release), timeout)
            }
            Phase::Asking | Phase::NoRoom | Phase::Waiting | Phase::Granted { .. } => {
                let gives_back = node.gives_back;
                let timeout = match self.number {
                    Some(_) => self.keep_alive_timeout(),
                    None => config.node_timeout.min(self.ttl / 3),
                };
                let timeout = if gives_back { timeout.min(soon) } else { timeout };
                (Command::Enqueue(self.enqueue(id, gives_back)), timeout)
            }
            Phase::Fencing { token, .. } => {
                let extend = Extend { resource, id, ttl: self.ttl, token: *token, repair: false };
                (Command::Extend(extend), self.extend_timeout(self.ttl, now))
            }
            Phase::Held(lease) => {
                let ttl = self.ttl_to_ask(lease, node, now);
                let extend = Extend {
                    resource,
                    id,
                    ttl,
                    token: lease.token,
                    repair: !ttl.is_zero() && self.repairable(index, now),
                };
                let ttl = if ttl.is_zero() { self.ttl } else { ttl };
                (Command::Extend(extend), self.extend_timeout(ttl, now))
            }
        })
    }

    fn enqueue(&self, id: HolderId, gives_back: bool) -> Enqueue {
        Enqueue {
            resource: self.resource.clone(),
            id,
            number: self.number,
            ttl: self.ttl,
            room: self.room,
            gives_back,
        }
    }

    /// A final release runs whenever it arrives, so its timeout stays generous even for a short ttl.
    fn release_timeout(&self) -> Duration {
        let third = (self.longest / 3).max(LEAST_FOR_RELEASE);
        self.config.node_timeout.min(third)
    }

    /// The timeout grows with the time left on the lease, even if the requested `ttl` is shorter.
    fn extend_timeout(&self, ttl: Duration, now: Time) -> Duration {
        let (timeout, most) = (self.config.timeout(ttl), self.config.node_timeout);
        if timeout < most { timeout.max(most.min(self.time_left(now) / 3)) } else { timeout }
    }

    /// The ttl to send in an extend; zero only checks the vote. A missing vote is restored for as long as the other
    /// votes last, even if the user has since asked for less, because a lease is never shortened. Without renewal, it
    /// is restored for no longer than that.
    fn ttl_to_ask(&self, lease: &Lease, node: &NodeState, now: Time) -> Duration {
        let asked = lease.is_extension_open(node);
        let renews = lease.renews();
        // A check in flight would delay a renewal that falls due meanwhile, so renew now instead.
        let answered = now.plus(self.config.timeout(self.ttl));
        let renewed = renews && self.renewal_due(lease, node).is_none_or(|due| due <= answered);
        // A later, shorter extension does not cancel a longer one that is still pending here. Without renewal, a node
        // that receives an extension late gets only the remainder, so that it does not outlast the other nodes.
        let wanted = lease.wanted_until.since(now);
        let least = match (asked, renews) {
            // A zero ttl would leave the extension pending, and the command would be resent immediately.
            (true, false) if !wanted.is_zero() => wanted,
            (true, true) => self.ttl.max(wanted),
            _ => self.ttl,
        };
        let lacking = || self.longest_left(now).max(wanted);
        match (lacks(node), asked || renews) {
            (true, true) => lacking().max(least),
            (true, false) => lacking(),
            (false, _) if asked || renewed => least,
            (false, _) => Duration::ZERO,
        }
    }

    /// The remaining ttl of the longest vote. The quorum's validity may be shorter while extends to other nodes are
    /// still in flight.
    fn longest_left(&self, now: Time) -> Duration {
        let votes = self.nodes.iter().filter_map(NodeState::vote);
        let full = votes.filter(|vote| vote.full_ttl && vote.until > now);
        let until = full.map(|vote| vote.until).max();
        until.map_or(self.longest, |until| self.config.ttl_of(until.since(now)))
    }

    /// Whether a missing vote may be restored on this node. The lease must have a quorum without that vote, because a
    /// lost lease must not be revived. Votes that restarted servers forgot still count.
    pub(super) fn repairable(&self, index: NodeIndex, now: Time) -> bool {
        let here = self.nodes.get(index).is_some_and(|node| node.stands(now));
        let standing = |node: &&NodeState| node.stands(now) || self.counts_forgotten(node, now);
        let standing = self.nodes.iter().filter(standing);
        !here && standing.count() >= self.quorum.size()
    }
}

/// Whether this node's vote is missing, shorter than the full ttl, or in doubt.
pub(super) fn lacks(node: &NodeState) -> bool {
    node.vote().is_none_or(|vote| !vote.full_ttl || vote.doubtful)
}
