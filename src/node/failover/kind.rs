//! Which kind of server a session leads to, and so which rules apply to its replies.
//!
//! No server says that it has no predecessor. A client can only look for signs of a group, and must
//! allow for a restart, which wipes all of them out.

use super::timing::YOUNG;
use crate::{
    error::Cause,
    node::{error, info::Replication},
    proto::{nodes::Incarnation, time::Time},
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
}

impl Kind {
    /// Fails for a supplied connection to a server with replicas.
    pub(super) fn of(
        evidence: Evidence<'_>,
        settings: &Settings,
        now: Time,
    ) -> Result<Self, Cause> {
        let Evidence {
            is_supplied,
            is_in_group,
            replication,
            has_record,
            incarnation,
        } = evidence;
        // A replica leaves a backlog, and a term record outlasts a restart. But a backup leaves
        // both as well, so they are no reason to refuse a supplied connection.
        let has_terms =
            |it: &Replication| it.has_peers() || it.has_backlog || has_record || is_in_group;
        let (timing, until) = (&settings.timing, incarnation.latest_start.plus(YOUNG));
        let is_young = now < until
            && incarnation.may_have_restarted(timing)
            && !timing.restart_grace.is_zero();
        Ok(match replication {
            Some(replication) if is_supplied && replication.has_peers() => {
                return Err(error::unsupported(
                    "the server has replicas, and a supplied connection cannot follow a failover safely (pass its URL instead)",
                ));
            }
            _ if is_supplied => Self::Supplied,
            Some(replication) if has_terms(replication) && settings.is_observer => Self::Observer,
            Some(replication) if has_terms(replication) => Self::Member,
            // A look-up could not tell a server without a run id from another.
            _ if is_young && incarnation.id != 0 => Self::Young { until },
            _ => Self::Lone,
        })
    }

    pub(super) fn has_terms(self) -> bool {
        matches!(self, Self::Member | Self::Observer)
    }

    /// Whether the server's replies need a primary lease, if a look-up last `confirmed` it then. An
    /// address may move while look-ups fail, so time alone does not make a young server a lone one.
    pub(super) fn needs_primary_lease(self, confirmed: Time) -> bool {
        match self {
            Self::Supplied | Self::Lone => false,
            Self::Young { until } => confirmed <= until,
            Self::Member | Self::Observer => true,
        }
    }

    /// Whether a server without terms has got a replica since, so that it is of another kind now.
    pub(super) fn is_outdated_by(self, replication: &Replication) -> bool {
        replication.has_peers() || replication.has_backlog && self != Self::Supplied
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn s9_any_sign_of_a_group_gives_a_server_terms_and_a_young_one_needs_look_ups() {
        let (now, alone) = (Time::ORIGIN.plus(2 * YOUNG), Replication::default());
        let promoted = Replication {
            former_id: Some("a".to_owned()),
            ..alone.clone()
        };
        let backed_up = Replication {
            has_backlog: true,
            ..alone.clone()
        };
        let started = |at| Incarnation {
            id: 1,
            earliest_start: at,
            latest_start: at,
            has_uptime: true,
        };
        let old = Evidence {
            is_supplied: false,
            is_in_group: false,
            replication: Some(&alone),
            has_record: false,
            incarnation: started(Time::ORIGIN),
        };
        let young = Evidence {
            incarnation: started(now),
            ..old
        };
        let ageless = Evidence {
            incarnation: Incarnation {
                has_uptime: false,
                ..started(now)
            },
            ..old
        };
        let watched = Some(Kind::Young {
            until: now.plus(YOUNG),
        });

        type Set = fn(&mut Settings);
        let usual: Set = |_| {};
        let cases: [(Evidence<'_>, Set, Option<Kind>); 15] = [
            (old, usual, Some(Kind::Lone)),
            (young, usual, watched),
            (
                young,
                |it| it.timing.wait_after_cold_start = Some(false),
                Some(Kind::Lone),
            ),
            (
                young,
                |it| it.timing.restart_grace = Duration::ZERO,
                Some(Kind::Lone),
            ),
            (ageless, usual, Some(Kind::Lone)),
            (
                ageless,
                |it| it.timing.wait_after_cold_start = Some(true),
                watched,
            ),
            (
                Evidence {
                    replication: Some(&promoted),
                    ..old
                },
                usual,
                Some(Kind::Member),
            ),
            (
                Evidence {
                    replication: Some(&backed_up),
                    ..old
                },
                usual,
                Some(Kind::Member),
            ),
            (
                Evidence {
                    is_in_group: true,
                    ..old
                },
                usual,
                Some(Kind::Member),
            ),
            (
                Evidence {
                    has_record: true,
                    ..young
                },
                |it| it.timing.wait_after_cold_start = Some(false),
                Some(Kind::Member),
            ),
            (
                Evidence {
                    has_record: true,
                    ..old
                },
                |it| it.is_observer = true,
                Some(Kind::Observer),
            ),
            (
                Evidence {
                    is_in_group: true,
                    replication: None,
                    ..old
                },
                usual,
                Some(Kind::Lone),
            ),
            (
                Evidence {
                    is_supplied: true,
                    ..young
                },
                usual,
                Some(Kind::Supplied),
            ),
            (
                Evidence {
                    is_supplied: true,
                    replication: Some(&backed_up),
                    ..old
                },
                usual,
                Some(Kind::Supplied),
            ),
            (
                Evidence {
                    is_supplied: true,
                    replication: Some(&promoted),
                    ..old
                },
                usual,
                None,
            ),
        ];
        for (evidence, set, expected) in cases {
            let mut settings = Settings::default();
            set(&mut settings);
            assert_eq!(
                Kind::of(evidence, &settings, now).ok(),
                expected,
                "{evidence:?}"
            );
        }
    }
}
