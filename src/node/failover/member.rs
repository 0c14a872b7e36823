//! A client's membership in a *term*, the time for which one server is a group's primary.
//!
//! The clients end a new term's pause early by *reclaiming*, as in NFSv4.1 (RFC 8881, section
//! 8.4.2). A successor awaits the members in its copy of the record, so the membership stands still
//! while a failover may be under way: nobody is vouched for, and nobody leaves.
//!
//! [`Member`] is a state machine without I/O. A client that dies leaves its entry to expire.

use std::time::Duration;

use super::{
    record::{MemberEntry, Reading, TermCause},
    timing::{IDLE_REFRESH, LOOK_UP_AGE, LOOK_UP_GAP, PROLONG, RECHECK, REFRESH, TermTiming},
};
use crate::{
    health::Recovery,
    node::{codec::Invocation, info::Replication},
    proto::{
        nodes::{Takeover, TermInfo},
        time::Time,
        timing::{as_millis, scaled},
    },
};

/// A client's membership in one term. It outlasts reconnects to the same primary.
#[derive(Debug)]
pub(crate) struct Member {
    pub(super) id: String,
    /// When the client joined the term.
    pub(super) joined: Time,
    pub(super) info: TermInfo,
    /// The oldest refresh whose offset the replicas have yet to acknowledge.
    unacknowledged: Option<Progress>,
    /// What the server last reported.
    pub(super) reading: Reading,
    admission: Admission,
    /// When the refresh was sent that last prolonged the entry.
    prolonged: Option<Time>,
    /// The highest serial that this member has vouched for.
    pub(super) vouched: u64,
    /// Until then, a replica that has left may turn out to have been promoted.
    settles: Time,
    /// When the member vouches for a newcomer, and when it leaves. Each is fixed once it is due, so
    /// that a replica that keeps coming and going cannot put it off for ever.
    vouches: Option<Time>,
    leaves: Option<Time>,
    /// The client's id in the previous term, until it has checked in with that id.
    pub(super) check_in: Option<String>,
    /// Why the client does not check in, although the term awaits it.
    pub(super) objection: Option<Objection>,
    pub(super) takeover: Option<Takeover>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Admission {
    New,
    /// A replica that has acknowledged this offset has the entry.
    Registered {
        offset: u64,
    },
    Admitted,
}

/// How far the replicas have got, as a refresh has found.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    /// When the refresh was sent.
    pub(super) sent: Time,
    /// The primary's offset then, and the lowest that a replica has acknowledged. Replicas that
    /// have fallen silent are left out.
    pub(super) offset: u64,
    pub(super) acknowledged: u64,
    /// Only a look-up from this time on shows that no replica has been promoted.
    pub(super) settles: Time,
}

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

/// What a member and the new primary's copy of the record say about each other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Inheritance {
    /// The highest serial that the member has vouched for, and the highest in the copy.
    pub(crate) vouched: u64,
    pub(crate) inherited: u64,
    /// When the member last prolonged the entry that the copy has.
    pub(crate) refreshed: Time,
    /// The end of the takeover delay.
    pub(crate) begins: Time,
}

impl Objection {
    pub(crate) fn of(copy: Inheritance, server: &Server) -> Option<Self> {
        if copy.vouched > copy.inherited {
            Some(Self::UnknownMember)
        } else if copy.refreshed.plus(server.timing.restart_grace) < copy.begins {
            Some(Self::LongOutage)
        } else if copy.refreshed <= server.started {
            Some(Self::Restart)
        } else {
            None
        }
    }

    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::UnknownMember => "the new primary does not know all clients",
            Self::LongOutage => "the outage was too long",
            Self::Restart => "the server has restarted",
        }
    }
}

/// When the votes of a term count, unless it opens early. Its takeover delay ends at `begins`, and
/// the client reached it at `joined`. `None` if the grace is off and there was no failover.
pub(crate) fn takeover(
    cause: TermCause,
    begins: Time,
    joined: Time,
    server: &Server,
) -> Option<Takeover> {
    let TermTiming {
        delay,
        grace,
        restart_grace,
        ..
    } = server.timing;
    // This client may have renewed its votes in another term until it joined. That term's primary
    // lease must be over before a renewal counts here.
    let renews_from = joined.plus(delay);
    let begins = match cause {
        TermCause::Start if restart_grace.is_zero() => return None,
        // The client that began the term may not have seen the server replace another.
        TermCause::Start => begins.max(server.serves_since.plus(delay)),
        TermCause::Failover => begins,
    };
    Some(Takeover {
        renews_from,
        opens: begins.plus(grace),
        is_failover: cause == TermCause::Failover,
    })
}

impl Member {
    /// The membership after a join. It continues `previous` if that is of the same term. Otherwise
    /// this decides, once, whether the client may check in, and the previous id is given up.
    pub(super) fn join(
        previous: Option<Self>,
        reading: Reading,
        server: &Server,
        session_id: u64,
        id: impl FnOnce() -> String,
    ) -> Self {
        let previous = match previous {
            Some(mut same) if same.reading.record.id == reading.record.id => {
                same.read(reading, server);
                return same;
            }
            previous => previous.filter(|_| reading.record.refreshed > 0),
        };
        let objection = previous.as_ref().and_then(|previous| {
            let copy = Inheritance {
                vouched: previous.vouched,
                inherited: reading.record.inherited,
                refreshed: Time::ORIGIN.plus(Duration::from_millis(reading.record.refreshed)),
                begins: reading.begins(server),
            };
            Objection::of(copy, server)
        });
        Self {
            id: id(),
            joined: reading.heard,
            info: TermInfo {
                first_session: session_id,
                replicated: Time::ORIGIN,
                replica_lost: Time::ORIGIN,
            },
            unacknowledged: None,
            admission: Admission::New,
            prolonged: None,
            vouched: 0,
            settles: Time::ORIGIN,
            vouches: None,
            leaves: None,
            check_in: previous
                .filter(|_| objection.is_none())
                .map(|previous| previous.id),
            objection,
            takeover: reading.takeover(server),
            reading,
        }
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.admission == Admission::Admitted
    }

    /// Adds the member's arguments to a refresh that is sent at `sent`. With `max_counter`, the
    /// client has restored its votes, and checks in.
    pub(super) fn refresh(
        &self,
        call: Invocation,
        sent: Time,
        max_counter: Option<u64>,
    ) -> Invocation {
        let objection = |it| {
            if it == Objection::LongOutage {
                "late"
            } else {
                "unknown"
            }
        };
        call.with("term", &self.reading.record.id)
            .with("member", &self.id)
            .with(
                "sent",
                self.prolongs(sent)
                    .then(|| as_millis(sent.since(Time::ORIGIN))),
            )
            .with("register", (self.admission == Admission::New).then_some(1))
            .with("vouched", self.vouched)
            .with("objection", self.objection.map(objection))
            .with("check_in", max_counter.and(self.check_in.as_ref()))
            .with("max_counter", max_counter)
    }

    /// Takes the reply to the refresh sent at `sent`. Returns whether the script has found the
    /// member's entry.
    pub(super) fn handle_refresh(
        &mut self,
        reading: Reading,
        sent: Time,
        has_checked_in: bool,
        server: &Server,
    ) -> bool {
        self.read(reading, server);
        let Reading {
            record,
            replication,
            heard,
        } = &self.reading;
        if matches!(record.entry, MemberEntry::Unknown | MemberEntry::Missing) {
            return false;
        }
        if self.prolongs(sent) {
            self.prolonged = Some(sent);
        }
        self.check_in.take_if(|_| has_checked_in);
        if self.admission == Admission::New {
            self.admission = Admission::Registered {
                offset: replication.offset,
            };
        }
        if record.entry == MemberEntry::Admitted || self.is_on_all_replicas(replication) {
            self.admission = Admission::Admitted;
        }
        let has_newcomer = self.is_admitted() && record.newcomer > self.vouched;
        self.vouches = has_newcomer.then(|| self.vouches.unwrap_or(self.settles));
        if self.vouches.take_if(|due| *due <= *heard).is_some() {
            self.vouched = record.newcomer;
        }
        if let (Some(takeover), Recovery::Early) = (&mut self.takeover, &record.recovery) {
            takeover.opens = takeover.opens.min(*heard);
        }
        true
    }

    /// Whether a member without votes leaves now. A refresh must just have found its entry.
    pub(super) fn may_leave(&mut self) -> bool {
        *self.leaves.get_or_insert(self.settles) <= self.reading.heard
    }

    /// What the refresh sent at `sent` has found. The record also shows replicas that left before
    /// this client joined.
    pub(super) fn progress(&self, sent: Time, server: &Server) -> Progress {
        let Reading {
            heard,
            record,
            replication,
        } = &self.reading;
        let steady_for = Duration::from_millis(record.now.abs_diff(record.reattached));
        let recorded = server
            .timing
            .unsettled
            .checked_sub(steady_for)
            .map(|rest| heard.plus(rest));
        let offsets = replication
            .replicas
            .iter()
            .filter(|it| it.is_heard)
            .map(|it| it.offset);
        // A replica may have fallen silent just before this client joined.
        let is_silent = replication.heard_replicas() < replication.replicas.len();
        let noticed = if is_silent {
            self.joined.plus(server.timing.unsettled)
        } else {
            Time::ORIGIN
        };
        Progress {
            sent,
            offset: replication.offset,
            acknowledged: offsets.min().unwrap_or(u64::MAX),
            settles: recorded.unwrap_or_default().max(noticed).max(self.settles),
        }
    }

    /// Advances [`TermInfo::replicated`] by what a refresh has found. A look-up last
    /// confirmed the primary at `confirmed`.
    pub(super) fn note_progress(&mut self, progress: Progress, confirmed: Time, server: &Server) {
        let replica_lost = progress.settles.minus(server.timing.unsettled);
        self.info.replica_lost = self.info.replica_lost.max(replica_lost);
        let oldest = *self.unacknowledged.get_or_insert(progress);

        // `acknowledged` leaves out a replica that has just left, and that one may be the successor.
        if confirmed < progress.settles {
            return;
        }
        if progress.acknowledged >= progress.offset {
            self.info.replicated = progress.sent;
            self.unacknowledged = None;
        } else if progress.acknowledged >= oldest.offset {
            self.info.replicated = oldest.sent;
            self.unacknowledged = Some(progress);
        }
    }

    /// Whether the last refresh calls for a look-up.
    pub(super) fn must_look_up(&self) -> bool {
        self.reading.record.looks_up || self.is_unsettled() && self.reading.age() > LOOK_UP_AGE / 2
    }

    /// Takes a reading of the replicas, and notes if one has left or fallen silent since the last.
    pub(super) fn read_replicas(&mut self, now: Replication, heard: Time, server: &Server) {
        let before = &self.reading.replication;
        if now.replicas.len() < before.replicas.len()
            || now.heard_replicas() < before.heard_replicas()
        {
            self.settles = heard.plus(server.timing.unsettled);
        }
        self.reading.replication = now;
    }

    fn read(
        &mut self,
        Reading {
            heard,
            record,
            replication,
        }: Reading,
        server: &Server,
    ) {
        self.read_replicas(replication, heard, server);
        (self.reading.heard, self.reading.record) = (heard, record);
    }

    fn is_unsettled(&self) -> bool {
        self.reading.heard < self.settles
    }

    fn prolongs(&self, sent: Time) -> bool {
        self.prolonged
            .is_none_or(|last| sent.since(last) >= PROLONG)
    }

    /// Whether every replica whose copy could open early has the member's entry. A replica that
    /// left more than an entry's ttl ago has a copy that all members object to.
    fn is_on_all_replicas(&self, replication: &Replication) -> bool {
        replication.attachments.as_ref() == Some(&self.reading.record.steady_attachments)
            && matches!(self.admission, Admission::Registered { offset } if replication.has_spread(offset))
    }

    /// How long the client waits after the refresh sent at `sent`, which `vouched` for that serial.
    pub(super) fn interval(&self, sent: Time, vouched: u64, is_idle: bool) -> Duration {
        if !self.is_admitted() {
            sent.since(self.joined)
                .clamp(Duration::from_millis(1), LOOK_UP_GAP)
        } else if self.vouched > vouched {
            // The next refresh admits the newcomer.
            Duration::ZERO
        } else if self
            .takeover
            .is_some_and(|it| sent < it.opens.min(it.renews_from))
        {
            RECHECK
        } else if self.is_unsettled() {
            LOOK_UP_GAP
        } else if is_idle {
            IDLE_REFRESH
        } else {
            REFRESH
        }
    }
}

impl Reading {
    /// When the term's votes count for a client that joins with this reading.
    pub(super) fn takeover(&self, server: &Server) -> Option<Takeover> {
        let takeover = takeover(self.record.cause, self.begins(server), self.heard, server)?;
        let is_open = self.record.recovery == Recovery::Early;
        Some(Takeover {
            opens: if is_open {
                takeover.opens.min(self.heard)
            } else {
                takeover.opens
            },
            ..takeover
        })
    }

    /// What has become of the failover that began the term; `None` if there was none.
    pub(super) fn recovery(&self) -> Option<Recovery> {
        (self.record.cause == TermCause::Failover).then(|| self.record.recovery.clone())
    }

    /// The time since the latest look-up that speaks for this client.
    pub(super) fn age(&self) -> Duration {
        Duration::from_millis(self.record.now.saturating_sub(self.record.confirmed))
    }

    /// The latest time at which the takeover delay ends.
    fn begins(&self, server: &Server) -> Time {
        let duration = Duration::from_millis(self.record.begins.abs_diff(self.record.now));
        if self.record.begins < self.record.now {
            self.heard.minus(scaled(duration, 1.0 - server.drift))
        } else {
            self.heard.plus(duration)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::{failover::record::TermRecord, info::Replica};

    const fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn at(time: u64) -> Time {
        Time::ORIGIN.plus(seconds(time))
    }

    /// A server that started at 10 s, with a takeover delay of 8 s and a grace of 30 s.
    fn server() -> Server {
        let (grace, delay, entry_ttl) = (seconds(30), seconds(8), seconds(33));
        let timing = TermTiming {
            restart_grace: grace,
            grace,
            delay,
            entry_ttl,
            unsettled: delay,
            ..TermTiming::default()
        };
        Server {
            timing,
            drift: 0.0,
            started: at(10),
            serves_since: at(10),
        }
    }

    /// A reading at 100 s of a term that a failover has just begun. Its replica has everything.
    fn reading(term: &str, entry: MemberEntry) -> Reading {
        let record = TermRecord {
            now: 100_000,
            id: term.to_owned(),
            cause: TermCause::Failover,
            begins: 108_000,
            confirmed: 100_000,
            looks_up: false,
            newcomer: 0,
            inherited: 1,
            entry,
            refreshed: 99_000,
            steady_attachments: "1/1/0".to_owned(),
            reattached: 0,
            recovery: Recovery::Awaiting(Vec::new()),
        };
        let replicas = vec![Replica {
            host: String::new(),
            port: 1,
            offset: 7,
            is_heard: true,
        }];
        let replication = Replication {
            offset: 7,
            replicas,
            attachments: Some("1/1/0".to_owned()),
            ..Replication::default()
        };
        Reading {
            heard: at(100),
            record,
            replication,
        }
    }

    fn join(previous: Option<Member>, term: &str) -> Member {
        Member::join(
            previous,
            reading(term, MemberEntry::Unknown),
            &server(),
            1,
            || format!("in {term}"),
        )
    }

    #[test]
    fn s9_a_member_objects_to_a_copy_that_lacks_a_client_is_too_old_or_may_be_a_snapshot() {
        for (vouched, refreshed, begins, expected) in [
            (5, 100, 130, None),
            (6, 100, 130, Some(Objection::UnknownMember)),
            (5, 100, 131, Some(Objection::LongOutage)),
            (5, 11, 20, None),
            (5, 10, 20, Some(Objection::Restart)),
        ] {
            let copy = Inheritance {
                vouched,
                inherited: 5,
                refreshed: at(refreshed),
                begins: at(begins),
            };
            assert_eq!(Objection::of(copy, &server()), expected, "{copy:?}");
        }
    }

    #[test]
    fn s9_every_term_has_a_takeover_delay_and_a_grace() {
        for (cause, begins, serves_since, renews_from, opens) in [
            (TermCause::Failover, 108, 100, at(108), 138),
            (TermCause::Start, 18, 10, at(108), 48),
            (TermCause::Start, 18, 100, at(108), 138),
        ] {
            let server = Server {
                serves_since: at(serves_since),
                ..server()
            };
            let found = takeover(cause, at(begins), at(100), &server).expect("a grace");
            assert_eq!(
                (found.renews_from, found.opens),
                (renews_from, at(opens)),
                "{cause:?}"
            );
        }
    }

    #[test]
    fn s9_a_client_is_admitted_by_the_script_or_by_steady_replicas_that_all_have_its_entry() {
        type Change = fn(&mut Reading);
        let cases: [(MemberEntry, Change, bool); 6] = [
            (MemberEntry::Registered, |_| {}, true),
            (
                MemberEntry::Registered,
                |it| it.replication.replicas[0].offset = 6,
                false,
            ),
            (
                MemberEntry::Registered,
                |it| it.record.steady_attachments.clear(),
                false,
            ),
            (
                MemberEntry::Registered,
                |it| it.replication.attachments = Some("1/2/0".to_owned()),
                false,
            ),
            (
                MemberEntry::Admitted,
                |it| it.replication.replicas[0].offset = 6,
                true,
            ),
            (MemberEntry::Unknown, |_| {}, false),
        ];
        for (entry, change, expected) in cases {
            let (mut member, mut reading) = (join(None, "a"), reading("a", entry));
            change(&mut reading);
            member.handle_refresh(reading, at(100), false, &server());
            assert_eq!(member.is_admitted(), expected, "{member:?}");
        }
    }

    #[test]
    fn a_member_vouches_and_leaves_only_when_no_failover_can_be_under_way_but_waits_only_once() {
        // The times at which the replica is gone, and from when the member acts.
        for (gone, acts) in [
            (&[][..], 101),
            (&[101], 109),
            (&[101, 103, 105, 107, 109], 109),
        ] {
            let mut member = join(None, "a");
            for now in 101..112 {
                let mut reading = Reading {
                    heard: at(now),
                    ..reading("a", MemberEntry::Admitted)
                };
                reading.record.newcomer = 2;
                reading
                    .replication
                    .replicas
                    .retain(|_| !gone.contains(&now));
                member.handle_refresh(reading, at(now), false, &server());
                let done = (member.vouched == 2, member.may_leave());
                assert_eq!(done, (now >= acts, now >= acts), "{gone:?} at {now}");
            }
        }
    }

    #[test]
    fn s10_writes_count_as_replicated_once_acknowledged_and_no_replica_can_have_been_promoted() {
        // Each refresh has its time, the primary's offset, and the acknowledged one.
        type Refreshes = &'static [(u64, u64, u64)];
        let cases: [(Refreshes, u64, u64); 6] = [
            (&[(101, 7, 7)], 0, 101),
            (&[(101, 7, 6)], 0, 0),
            // A busy primary is always ahead of its replicas.
            (&[(101, 7, 6), (102, 9, 7)], 0, 101),
            (&[(101, 7, 6), (102, 9, 7), (103, 11, 8)], 0, 101),
            // The last look-up was at 100 s, and a replica has left just before it.
            (&[(101, 7, 7)], 108, 0),
            (&[(101, 7, 7)], 100, 101),
        ];
        for (refreshes, settles, expected) in cases {
            let mut member = join(None, "a");
            for &(sent, offset, acknowledged) in refreshes {
                let progress = Progress {
                    sent: at(sent),
                    offset,
                    acknowledged,
                    settles: at(settles),
                };
                member.note_progress(progress, at(100), &server());
            }
            assert_eq!(
                member.info.replicated,
                at(expected),
                "{refreshes:?}, settles at {settles}"
            );
        }
    }

    #[test]
    fn s9_an_id_checks_in_with_the_next_term_only() {
        let check_in = |terms: &[&str]| {
            terms
                .iter()
                .fold(None, |it, term| Some(join(it, term)))?
                .check_in
        };
        assert_eq!(check_in(&["a", "a"]), None);
        assert_eq!(check_in(&["a", "b", "b"]).as_deref(), Some("in a"));
        assert_eq!(check_in(&["a", "b", "c"]).as_deref(), Some("in b"));
    }
}
