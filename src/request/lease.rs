//! The lease of a holder: for how long it can be trusted, how it is renewed, extended and checked, and how it is lost.

use std::time::Duration;

use crate::{
    error::LeaseLost,
    event::{EventKind, Fault},
    quorum::{Majority, NodeIndex},
    request::{End, Phase, Request, is_later, node_state::NodeState},
    resource::Ttl,
    time::Time,
};

/// The state that only a holder has.
#[derive(Clone, Debug)]
pub(crate) struct Lease {
    pub(super) token: u64,
    /// When the guard was handed out, or the lease was reserved.
    pub(super) since: Time,
    /// Whether the lease has no guard yet; see [`reserve`](Request::reserve).
    pub(super) reserved: bool,
    pub(super) renewal: Renewal,
    /// The minimum ttl for renewals, which is the ttl they started with.
    least_ttl: Duration,
    /// When `max_hold` ends the lease.
    ends: Option<Time>,
    /// The end of the validity after the last renewal; `None` until a quorum has the full ttl.
    renewed_until: Option<Time>,
    /// The margin that the next renewal should have, by the ttl and interval at the last one.
    usual_margin: Duration,
    /// The last serial sent before the user asked for an extension or a check, respectively. Only later commands count
    /// towards the result.
    extend_asked: Option<u32>,
    check_asked: Option<u32>,
    /// The latest expiry that any extension has asked for.
    pub(super) wanted_until: Time,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HoldOptions {
    pub(crate) renewal: Renewal,
    /// Counts from when the guard is handed out.
    pub(crate) max_hold: Option<Duration>,
}

/// How a held lease is renewed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Renewal {
    Off,
    /// After a third of the validity.
    #[default]
    EveryThird,
    /// At an interval set by the user.
    Every(Duration),
}

/// The outcome of a manual extension or check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// A quorum has the lease.
    Stands,
    /// The lease has lost its quorum.
    Gone,
    /// Too few nodes have answered.
    Unknown,
}

/// The allowance for late timers between two renewals.
const TIMERS: Duration = Duration::from_millis(5);

impl Lease {
    fn new(token: u64, ttl: Duration, now: Time) -> Self {
        Self {
            token,
            since: now,
            reserved: false,
            renewal: Renewal::EveryThird,
            least_ttl: ttl,
            ends: None,
            renewed_until: None,
            usual_margin: Duration::ZERO,
            extend_asked: None,
            check_asked: None,
            wanted_until: Time::default(),
        }
    }

    pub(crate) fn renews(&self) -> bool {
        self.renewal != Renewal::Off
    }

    /// Whether a caller may be waiting for this node's answer.
    pub(super) fn is_awaited_on(&self, node: &NodeState) -> bool {
        // A failed check is no longer in flight, but the answer to the next command can still complete it.
        let is_unchecked = is_open(self.check_asked, node.checked_serial);
        self.reserved || self.is_extension_open(node) || is_unchecked
    }

    /// The renewal interval for a vote that is valid for `span`.
    pub(super) fn interval(&self, span: Duration) -> Duration {
        match self.renewal {
            Renewal::Off | Renewal::EveryThird => span / 3,
            // Cap the user's interval, because the answer may take a third of the validity.
            Renewal::Every(every) => every.min((span * 2 / 3).saturating_sub(TIMERS)),
        }
    }

    /// Whether a node has yet to answer the user's last extension.
    pub(super) fn is_extension_open(&self, node: &NodeState) -> bool {
        is_open(self.extend_asked, node.extended_serial)
    }

    /// Whether a node has yet to answer the user's last check.
    pub(super) fn is_check_open(&self, node: &NodeState) -> bool {
        is_open(self.check_asked, node.ended_serial)
    }
}

/// Whether no command after serial `asked` has completed. `done` is the serial of the last completed command.
fn is_open(asked: Option<u32>, done: u32) -> bool {
    asked.is_some_and(|asked| !is_later(done, asked))
}

impl Request {
    /// Begins the lease, which has no guard until it is [handed out](Self::hand_out).
    pub(super) fn hold(&mut self, majority: Majority, now: Time) {
        if matches!(self.phase, Phase::Granted { .. }) {
            // The first renewal may have no time to wait for the answer to a poll (L6).
            self.nodes.iter_mut().filter(|node| node.vote().is_some()).for_each(NodeState::abandon);
        }
        self.phase = Phase::Held(Box::new(Lease::new(majority.token(), self.ttl, now)));
        self.missed_turns = 0;
        // Record the initial expiry, so that the first renewal is reported. No event is emitted here.
        self.note_renewal(now);
    }

    /// Records that the caller gets a guard. Returns the fencing token, or `None` if there is no lease.
    pub(crate) fn hand_out(&mut self, hold: HoldOptions, now: Time) -> Option<u64> {
        let lease = self.lease_mut()?;
        lease.since = now;
        lease.reserved = false;
        lease.renewal = hold.renewal;
        lease.ends = hold.max_hold.map(|span| now.plus(span));
        let token = lease.token;
        self.asks_by = None;
        let wait = now.since(self.made_at);
        self.emit(EventKind::Acquired { token, wait });
        Some(token)
    }

    /// The end of the lease's validity; `now` if it is over.
    pub(crate) fn valid_until(&self, now: Time) -> Time {
        let valid = self.nodes.iter().filter_map(|node| self.backed_until(node, now));
        let until = self.quorum.weakest(valid).unwrap_or(now);
        let ends = self.lease().and_then(|lease| lease.ends);
        ends.map_or(until, |ends| until.min(ends))
    }

    /// When a node's vote stops counting towards the lease; `None` if it does not count now. A forgotten vote counts
    /// only while a quorum has not forgotten theirs. Otherwise all nodes may have restarted, and other clients would
    /// skip the grace (S5).
    pub(super) fn backed_until(&self, node: &NodeState, now: Time) -> Option<Time> {
        let until = |node: &NodeState| node.vote_until().filter(|until| *until > now);
        let forgotten = |node: &&NodeState| node.is_gone() && until(node).is_some();
        let until = until(node).filter(|_| node.probation.is_none())?;
        let forgot = || self.nodes.iter().filter(forgotten).count();
        (!node.is_gone() || self.quorum.possible_without(forgot())).then_some(until)
    }

    /// Whether the node forgot its vote in a restart, but the vote still counts.
    pub(super) fn counts_forgotten(&self, node: &NodeState, now: Time) -> bool {
        node.is_gone() && self.backed_until(node, now).is_some()
    }

    pub(super) fn time_left(&self, now: Time) -> Duration {
        self.valid_until(now).since(now)
    }

    /// Whether the lease is valid at `now`, without contacting any node.
    pub(crate) fn is_held(&self, now: Time) -> bool {
        self.lease().is_some() && self.valid_until(now) > now
    }

    /// Checks for a lost lease. Returns the reason if the request has ended.
    pub(crate) fn detect_loss(&mut self, now: Time) -> Option<LeaseLost> {
        self.check_lease(now);
        self.ended()
    }

    /// Why there is no lease any more, if the request has ended.
    pub(crate) fn ended(&self) -> Option<LeaseLost> {
        match self.phase {
            Phase::Ended(End::Lost(why)) => Some(why),
            Phase::Ended(_) => Some(LeaseLost::Released),
            _ => None,
        }
    }

    pub(super) fn check_lease(&mut self, now: Time) {
        let Some(lease) = self.lease() else {
            return;
        };
        let gone = |node: &&NodeState| node.is_gone() && !self.counts_forgotten(node, now);
        let gone = self.nodes.iter().filter(gone).count();
        let standing = |node: &&NodeState| self.backed_until(node, now).is_some();
        let standing = self.nodes.iter().filter(standing).count();
        let why = if lease.ends.is_some_and(|ends| ends <= now) {
            LeaseLost::MaxHold
        } else if !self.quorum.possible_without(gone) {
            LeaseLost::QuorumLost
        } else if standing >= self.quorum.size() {
            return;
        } else if standing + gone >= self.quorum.size() {
            // The lease would still be valid if these nodes had kept their votes.
            LeaseLost::QuorumLost
        } else {
            LeaseLost::Expired
        };
        if self.is_reserved() {
            // There is no guard yet, so no work depends on the lease.
            self.stand_aside();
        } else {
            self.end(End::Lost(why), now);
        }
    }

    /// A release found that a quorum no longer had the lease.
    pub(crate) fn note_unnoticed_loss(&mut self, token: u64) {
        self.emit(EventKind::LostUnnoticed { token });
    }

    /// Ends the request. The ticker then releases its votes and places.
    pub(crate) fn end(&mut self, end: End, now: Time) {
        if self.has_ended() {
            return;
        }
        if let Some(kind) = self.last_event(end, now) {
            self.emit(kind);
        }
        self.phase = Phase::Ended(end);
    }

    /// The event that reports the end of the request.
    fn last_event(&self, end: End, now: Time) -> Option<EventKind> {
        let guarded = self.lease().filter(|lease| !lease.reserved);
        let Some(&Lease { token, since, .. }) = guarded else {
            return self.is_in_line().then(|| EventKind::Left {
                position: self.position,
                wait: now.since(self.made_at),
            });
        };
        let held = now.since(since);
        Some(match end {
            End::Lost(why) => EventKind::Lost {
                token,
                held,
                why,
                overdue: now.since(self.trusted_until().unwrap_or(now)),
                faults: self.faults(),
            },
            _ => EventKind::Released { token, held },
        })
    }

    /// The end of the votes' validity, even if it has passed.
    fn trusted_until(&self) -> Option<Time> {
        let votes = self.nodes.iter().filter_map(|node| self.backed_until(node, Time::ORIGIN));
        self.quorum.weakest(votes)
    }

    /// Emits `Renewed` once a renewal has reached a quorum. Each node's answer may advance the validity slightly, so
    /// only a total advance of half an interval counts as a renewal.
    pub(super) fn note_renewal(&mut self, now: Time) {
        let full = self.nodes.iter().filter(|node| node.has_full_ttl());
        if full.count() < self.quorum.size() {
            return;
        }
        let validity = self.config.validity(self.ttl);
        let (until, ttl) = (self.trusted_until(), self.ttl);
        let Some(lease) = self.lease_mut() else {
            return;
        };
        let every = lease.interval(validity);
        let renewal = lease.renewed_until.zip(until).filter(|_| lease.renews());
        if renewal.is_some_and(|(before, after)| after < before.plus(every / 2)) {
            return;
        }
        // The ttl may have changed since the last renewal, which does not make this one late.
        let usual = validity.saturating_sub(every);
        let usual = std::mem::replace(&mut lease.usual_margin, usual).min(usual);
        lease.renewed_until = until;
        if let Some((before, _)) = renewal {
            let (token, margin) = (lease.token, before.since(now));
            self.emit(EventKind::Renewed { token, margin, usual, ttl });
        }
    }

    /// Whether at most a bare quorum is known to have the lease, so that one more fault could end it.
    pub(crate) fn is_on_bare_quorum(&self, now: Time) -> bool {
        let standing = || self.nodes.iter().filter(|node| node.stands(now)).count();
        self.lease().is_some_and(|lease| !lease.reserved)
            && standing() <= self.quorum.size()
            && self.nodes.len() > self.quorum.size()
    }

    /// The nodes that have failed or lost the vote.
    fn faults(&self) -> Vec<Fault> {
        let fault = |(index, node): (NodeIndex, &NodeState)| match &node.failure {
            Some(error) => Some((index, Some((**error).clone()))),
            None => node.is_gone().then_some((index, None)),
        };
        self.nodes.iter().enumerate().filter_map(fault).collect()
    }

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

    /// Raises the ttl of a lease that was acquired with a shorter one.
    pub(crate) fn lengthen(&mut self, ttl: Ttl, now: Time) {
        if let Some(lease) = self.lease_mut() {
            lease.least_ttl = ttl.get();
        }
        self.ask_to_extend(ttl, now);
    }

    /// Whether a quorum has applied the latest extension.
    pub(super) fn is_extended(&self, now: Time) -> bool {
        let asked = self.lease().and_then(|lease| lease.extend_asked);
        asked.is_some_and(|asked| self.verdict(asked, true, now) == Some(Verdict::Stands))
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
