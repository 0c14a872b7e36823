//! Which kind of server a session leads to, and so which rules apply to its replies.
//!
//! No server says that it has no predecessor. A client can only look for signs of a group, and must
//! allow for a restart, which wipes all of them out.
//!
//! A server in a replicated group has *terms*: its clients register with it, so that a successor
//! can wait for them. Its replies count only within a *primary lease*, a few seconds after a
//! *look-up* has found it to be the primary still.

use super::timing::YOUNG;
use crate::{
    error::Cause,
    node::{error, info::Replication},
    proto::{nodes::Incarnation, time::Time, timing::Timing},
    settings::Settings,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The user's connection, to a server without replicas. The client cannot look it up.
    Supplied,
    /// A server without replicas, or one that hides them. Its replies count without look-ups.
    Lone,
    /// A server that seems to be alone, but may be a primary that has restarted. Its replies need a
    /// primary lease until a look-up after this time has confirmed it.
    Young { until: Time },
    /// The primary of a group. The client is a member of its term, and needs a primary lease.
    Member,
    /// The same server for a client that takes no locks, and so only reads the term record.
    Observer,
}

/// What a client knows when it has connected.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence<'a> {
    pub(super) is_supplied: bool,
    /// Whether sentinels or a cluster have named the server, or an earlier server of the node had
    /// terms.
    pub(super) is_in_group: bool,
    /// `None` if the server hides its replication or its run id.
    pub(super) replication: Option<&'a Replication>,
    pub(super) has_record: bool,
    pub(super) incarnation: Incarnation,
    /// When the client last found that two servers of the node may have run at the same time.
    pub(super) overlap_at: Option<Time>,
}

impl Evidence<'_> {
    /// Whether the server is or was in a group, and shows enough of its replication to have terms.
    fn shows_group(self) -> bool {
        let Some(replication) = self.replication else {
            return false;
        };

        // A replica leaves a backlog behind, and a term record outlasts a restart.
        self.is_in_group || replication.has_peers() || replication.has_backlog || self.has_record
    }
}

impl Kind {
    /// Classifies a server by whether another could take its place, in which case its replies need
    /// look-ups. Fails if the user has supplied a connection to a server with replicas, because the
    /// client cannot look that up.
    pub(super) fn of(
        evidence: Evidence<'_>,
        settings: &Settings,
        now: Time,
    ) -> Result<Self, Cause> {
        if evidence.is_supplied {
            // A backup leaves a backlog and a term record too, so only replicas are a reason to refuse.
            if evidence.replication.is_some_and(Replication::has_peers) {
                return Err(error::unsupported(
                    "the server has replicas, and a supplied connection cannot follow a failover \
                     safely (pass its URL instead)",
                ));
            }
            return Ok(Self::Supplied);
        }

        if evidence.shows_group() {
            return Ok(if settings.is_observer {
                Self::Observer
            } else {
                Self::Member
            });
        }

        // A server that has just started may be a restarted primary whose replica is about to take
        // over. With `restart_grace` at zero, the user has accepted that risk.
        let incarnation = evidence.incarnation;
        let timing = &settings.timing;
        let may_have_restarted =
            incarnation.may_have_restarted(timing) && !timing.restart_grace.is_zero();

        // A look-up could not tell a server without a run id from another.
        let has_run_id = incarnation.id.is_some();

        let until = incarnation.latest_start.plus(YOUNG);
        if now < until && may_have_restarted && has_run_id {
            return Ok(Self::Young { until });
        }
        Ok(Self::Lone)
    }

    /// Until when a holder may restore a lease that this server has forgotten, because its grace
    /// keeps all other clients out (R7). `None` if the client cannot be sure of that.
    pub(super) fn restores_until(self, evidence: Evidence<'_>, timing: &Timing) -> Option<Time> {
        // `Young` means that new clients wait, and that this client would find a promoted replica.
        let is_young = matches!(self, Self::Young { .. });
        let shows_state = evidence.incarnation.has_uptime && evidence.replication.is_some();
        if !is_young || !shows_state {
            return None;
        }

        // A lease from before an overlap can be valid for a grace. Its old server may still have
        // clients, and would give them the lock once the holder stopped renewing it there.
        let started = evidence.incarnation.earliest_start;
        if let Some(overlap_at) = evidence.overlap_at
            && started < overlap_at.plus(timing.restart_grace)
        {
            return None;
        }

        // No client's grace can end earlier.
        Some(started.plus(timing.restart_grace))
    }

    pub(super) fn has_terms(self) -> bool {
        matches!(self, Self::Member | Self::Observer)
    }

    /// Whether the server's replies need a primary lease, if a look-up last confirmed it at
    /// `confirmed_at`. An address may move while look-ups fail, so time alone does not make a young
    /// server a lone one.
    pub(super) fn needs_primary_lease(self, confirmed_at: Time) -> bool {
        match self {
            Self::Supplied | Self::Lone => false,
            Self::Young { until } => confirmed_at <= until,
            Self::Member | Self::Observer => true,
        }
    }

    /// Whether a server without terms has got a replica since, so that it is of another kind now.
    pub(super) fn is_outdated_by(self, replication: &Replication) -> bool {
        replication.has_peers() || (replication.has_backlog && self != Self::Supplied)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NOW: Duration = YOUNG.saturating_mul(2);

    /// A server without replicas, which started this long after the clock's origin.
    fn server(started: Duration, replication: &Replication) -> Evidence<'_> {
        let start = Time::ORIGIN.plus(started);
        Evidence {
            is_supplied: false,
            is_in_group: false,
            replication: Some(replication),
            has_record: false,
            incarnation: Incarnation {
                id: Some(1),
                earliest_start: start,
                latest_start: start,
                has_uptime: true,
            },
            overlap_at: None,
        }
    }

    fn kind_with(evidence: Evidence<'_>, change: fn(&mut Settings)) -> Option<Kind> {
        let mut settings = Settings::default();
        change(&mut settings);
        Kind::of(evidence, &settings, Time::ORIGIN.plus(NOW)).ok()
    }

    fn kind(evidence: Evidence<'_>) -> Option<Kind> {
        kind_with(evidence, |_| {})
    }

    fn promoted() -> Replication {
        Replication {
            former_id: Some("a".to_owned()),
            ..Replication::default()
        }
    }

    fn backed_up() -> Replication {
        Replication {
            has_backlog: true,
            ..Replication::default()
        }
    }

    fn trust_cold_start(settings: &mut Settings) {
        settings.timing.wait_after_cold_start = Some(false);
    }

    #[test]
    fn s9_a_lone_server_needs_look_ups_while_it_may_have_just_restarted() {
        let alone = Replication::default();
        let young = server(NOW, &alone);
        let watched = Some(Kind::Young {
            until: Time::ORIGIN.plus(NOW + YOUNG),
        });

        assert_eq!(kind(server(Duration::ZERO, &alone)), Some(Kind::Lone));
        assert_eq!(kind(young), watched);
        assert_eq!(kind_with(young, trust_cold_start), Some(Kind::Lone));
        let no_grace = |settings: &mut Settings| settings.timing.restart_grace = Duration::ZERO;
        assert_eq!(kind_with(young, no_grace), Some(Kind::Lone));

        let mut ageless = young;
        ageless.incarnation.has_uptime = false;
        let wait = |settings: &mut Settings| settings.timing.wait_after_cold_start = Some(true);
        assert_eq!(kind(ageless), Some(Kind::Lone));
        assert_eq!(kind_with(ageless, wait), watched);
    }

    #[test]
    fn s9_any_sign_of_a_group_gives_a_server_terms() {
        let alone = Replication::default();
        assert_eq!(
            kind(server(Duration::ZERO, &promoted())),
            Some(Kind::Member)
        );
        assert_eq!(
            kind(server(Duration::ZERO, &backed_up())),
            Some(Kind::Member)
        );

        let mut with_record = server(NOW, &alone);
        with_record.has_record = true;
        let observe = |settings: &mut Settings| settings.is_observer = true;
        assert_eq!(kind_with(with_record, trust_cold_start), Some(Kind::Member));
        assert_eq!(kind_with(with_record, observe), Some(Kind::Observer));

        let mut in_group = server(Duration::ZERO, &alone);
        in_group.is_in_group = true;
        assert_eq!(kind(in_group), Some(Kind::Member));

        // Terms need the server's replication ids.
        in_group.replication = None;
        assert_eq!(kind(in_group), Some(Kind::Lone));
    }

    #[test]
    fn s9_a_lease_is_not_restored_over_a_supplied_connection() {
        let alone = Replication::default();
        for is_supplied in [false, true] {
            let mut evidence = server(NOW, &alone);
            evidence.is_supplied = is_supplied;

            let kind = kind(evidence).unwrap();
            let until = kind.restores_until(evidence, &Timing::default());
            assert_eq!(until.is_none(), is_supplied);
        }
    }

    #[test]
    fn s9_a_supplied_connection_is_refused_only_for_replicas() {
        let supplied = |replication: Replication| {
            let mut evidence = server(NOW, &replication);
            evidence.is_supplied = true;
            kind(evidence)
        };

        assert_eq!(supplied(Replication::default()), Some(Kind::Supplied));
        assert_eq!(supplied(backed_up()), Some(Kind::Supplied));
        assert_eq!(supplied(promoted()), None);
    }
}
