//! When the votes of a new term count, and whether a client may help to open the term early.
//!
//! A *term* is the time for which one server is the primary, and a *vote* is a lock's key on it. A
//! new primary may lack keys, so its term begins closed. It *opens*, and new votes count, after two
//! waits. In the *takeover delay*, clients may still count the old primary's replies. In the
//! *grace* after that, the leases from those replies expire.
//!
//! The term opens early if all *members*, the clients in the new primary's *copy* of the term
//! record, *check in*: each reports that it has restored its votes. Members are numbered by
//! *serials*, and one *vouches* for a newcomer by promising not to check in with a copy that lacks
//! it.

use std::time::Duration;

use super::{
    record::{Reading, TermCause},
    timing::TermTiming,
};
use crate::{
    health::Recovery,
    proto::{nodes::Takeover, time::Time, timing::scaled},
};

/// What a client knows of a server besides its term record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Server {
    pub(crate) timing: TermTiming,
    pub(crate) drift: f64,
    /// The latest time at which its process can have started.
    pub(crate) started: Time,
    /// Since when it has received all commands for the node. This is later than `started` if the
    /// client has seen it replace another server.
    pub(crate) serves_since: Time,
}

/// From when a term's primary may renew votes, and from when it may grant new ones unless the term
/// opens early. The takeover delay ends at `begins_at`, and the client reached the primary at
/// `joined_at`.
///
/// `None` if there is nothing to wait for, because the grace is off and there was no failover.
pub(crate) fn takeover(
    cause: TermCause,
    begins_at: Time,
    joined_at: Time,
    server: &Server,
) -> Option<Takeover> {
    let timing = &server.timing;
    let begins_at = match cause {
        TermCause::Failover => begins_at,
        TermCause::Start if timing.restart_grace.is_zero() => return None,
        // The record dates this term from the server's start. But this client may have seen the
        // server replace another since, and then counts from that moment.
        TermCause::Start => begins_at.max(server.serves_since.plus(timing.delay)),
    };

    // An earlier primary may go on granting locks for a takeover delay after this client has
    // joined. It would not know of a vote that is renewed here, so renewals count only afterwards.
    let renews_from = joined_at.plus(timing.delay);

    Some(Takeover {
        renews_from,
        opens: begins_at.plus(timing.grace),
        is_failover: cause == TermCause::Failover,
    })
}

/// When the term's votes count for a client that joins with this `reading`.
pub(super) fn takeover_on_joining(reading: &Reading, server: &Server) -> Option<Takeover> {
    let begins_at = end_of_delay(reading, server);
    let mut takeover = takeover(reading.record.cause, begins_at, reading.heard_at, server)?;

    if reading.record.recovery == Recovery::Early {
        takeover.opens = takeover.opens.min(reading.heard_at);
    }
    Some(takeover)
}

/// The latest time at which the term's takeover delay ends, converted from the server's clock to
/// the client's. Erring on the late side only lengthens the pause, whereas an early time could let
/// two primaries grant.
pub(super) fn end_of_delay(reading: &Reading, server: &Server) -> Time {
    let record = &reading.record;
    let distance = Duration::from_millis(record.begins.abs_diff(record.now));

    // A delay that lies ahead already allows for drift. One that has passed on a fast clock may
    // have ended more recently than that clock says.
    if record.now <= record.begins {
        reading.heard_at.plus(distance)
    } else {
        reading.heard_at.minus(scaled(distance, 1.0 - server.drift))
    }
}

/// What a member and the new primary's copy of the record say about each other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Inheritance {
    /// The highest serial that the member has vouched for.
    pub(crate) vouched_serial: u64,
    /// The highest serial in the copy.
    pub(crate) inherited_serial: u64,
    /// When the member last prolonged the entry that the copy has.
    pub(crate) prolonged_at: Time,
    /// The end of the new term's takeover delay.
    pub(crate) begins_at: Time,
}

/// Why a member refuses to check in. One refusal keeps the term from opening early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Objection {
    /// The member has vouched for a client that the copy lacks. That client may have votes.
    UnknownMember,
    /// By the end of the takeover delay, a server that does not await this member may have granted
    /// locks: the old primary after a restart or the entry's end, or another successor.
    LongOutage,
    /// The entry is older than the server's process, so the copy may be a snapshot. A snapshot
    /// lacks members that were admitted because all replicas had them.
    Restart,
}

impl Objection {
    /// A member's objection to checking in with the new primary `server`, if it has one. In each of
    /// these cases, a lock may be held by a client that the primary is not waiting for, and opening
    /// early would give that lock away.
    pub(crate) fn of(copy: Inheritance, server: &Server) -> Option<Self> {
        // The copy lacks a newcomer that this member has let in.
        if copy.vouched_serial > copy.inherited_serial {
            return Some(Self::UnknownMember);
        }
        // The copy is so old that another server may have sat out its grace and granted locks.
        if copy.prolonged_at.plus(server.timing.restart_grace) < copy.begins_at {
            return Some(Self::LongOutage);
        }
        // The copy is older than the server's process, and may come from a snapshot.
        if copy.prolonged_at <= server.started {
            return Some(Self::Restart);
        }
        None
    }

    /// The reason, for the log.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::UnknownMember => "the new primary does not know all clients",
            Self::LongOutage => "the outage was too long",
            Self::Restart => "the server has restarted",
        }
    }

    /// The `recovery` that this objection leaves in the term record.
    pub(super) fn recovery(self) -> &'static str {
        match self {
            Self::UnknownMember | Self::Restart => "unknown",
            Self::LongOutage => "late",
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::node::failover) fn at(seconds: u64) -> Time {
        Time::ORIGIN.plus(Duration::from_secs(seconds))
    }

    /// A server that started at 10 s, with a takeover delay of 8 s and a grace of 30 s.
    pub(in crate::node::failover) fn server() -> Server {
        let timing = TermTiming {
            restart_grace: Duration::from_secs(30),
            grace: Duration::from_secs(30),
            delay: Duration::from_secs(8),
            entry_ttl: Duration::from_secs(33),
            unsettled: Duration::from_secs(8),
            ..TermTiming::default()
        };
        Server {
            timing,
            drift: 0.0,
            started: at(10),
            serves_since: at(10),
        }
    }

    #[test]
    fn s9_a_member_objects_to_a_copy_that_lacks_a_client_is_too_old_or_may_be_a_snapshot() {
        for (vouched_serial, prolonged_at, begins_at, expected) in [
            (5, at(100), at(130), None),
            (6, at(100), at(130), Some(Objection::UnknownMember)),
            (5, at(100), at(131), Some(Objection::LongOutage)),
            (5, at(11), at(20), None),
            (5, at(10), at(20), Some(Objection::Restart)),
        ] {
            let copy = Inheritance {
                vouched_serial,
                inherited_serial: 5,
                prolonged_at,
                begins_at,
            };
            assert_eq!(Objection::of(copy, &server()), expected, "{copy:?}");
        }
    }

    #[test]
    fn s9_every_term_has_a_takeover_delay_and_a_grace() {
        for (cause, begins_at, serves_since, opens) in [
            (TermCause::Failover, at(108), at(100), at(138)),
            (TermCause::Start, at(18), at(10), at(48)),
            (TermCause::Start, at(18), at(100), at(138)),
        ] {
            let server = Server {
                serves_since,
                ..server()
            };
            let takeover = takeover(cause, begins_at, at(100), &server).expect("a grace");

            assert_eq!(takeover.renews_from, at(108), "{cause:?}");
            assert_eq!(takeover.opens, opens, "{cause:?}");
        }
    }
}
