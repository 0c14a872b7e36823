//! A client's membership in a *term*, the time for which one server is a group's primary.
//!
//! The primary's *term record* lists its clients, the *members*, each with a rising *serial*. A
//! member keeps its entry alive with regular *refreshes*. After a failover, the new primary, or
//! *successor*, may lack the keys of held locks, and pauses until those must have expired. The term
//! *opens* early if every member in the successor's *copy* of the record has restored its keys and
//! then *checked in*. This is reclaiming as in NFSv4.1 (RFC 8881, section 8.4.2).
//!
//! A newcomer may be missing from the copy, so it takes no locks until it is *admitted*. Either all
//! replicas have its entry, or it is the oldest member, or an older member *vouches* for it: that
//! member will refuse to check in with a copy that lacks the newcomer. A copy that lacks a
//! newcomer, or lists a client that has left, thus causes the full pause. So while a failover may
//! be under way, nobody vouches or leaves.
//!
//! [`Member`] is a state machine without I/O. A client that dies leaves its entry to expire.

use std::time::Duration;

use super::{
    record::{MemberEntry, Reading},
    replicas::{Acknowledgements, Progress},
    takeover::{Inheritance, Objection, Server, end_of_delay, takeover_on_joining},
    timing::{IDLE_REFRESH, LOOK_UP_AGE, LOOK_UP_GAP, PROLONG, RECHECK, REFRESH, SLOW_ADMISSION},
};
use crate::{
    error::{Cause, SessionEnd},
    health::Recovery,
    node::{codec::Invocation, info::Replication},
    proto::{
        nodes::{Takeover, TermInfo},
        time::Time,
        timing::{PAUSE, as_millis},
    },
};

/// A client's membership in one term. It outlasts reconnects to the same primary.
#[derive(Debug)]
pub(crate) struct Member {
    id: String,
    joined_at: Time,
    /// The session over which the client joined the term.
    first_session: u64,
    takeover: Option<Takeover>,
    /// What the server last reported.
    reading: Reading,

    admission: Admission,
    /// When the refresh was sent that last prolonged the entry.
    prolonged_at: Option<Time>,
    check_in: CheckIn,

    /// The highest serial that this member has vouched for. Serials begin at 1.
    vouched_serial: u64,
    /// Whether the next refresh is the first to carry that serial.
    has_just_vouched: bool,

    /// Until then, a replica that this member has seen leave may turn out to have been promoted.
    settles_at: Time,
    /// When the member vouches for a newcomer, and when it leaves. Each is fixed once it is wanted,
    /// so that a replica that keeps coming and going cannot put it off for ever.
    vouch_at: Option<Time>,
    leave_at: Option<Time>,

    /// Which writes any successor would have (R15).
    acknowledgements: Acknowledgements,
    /// Which writes the present replicas have, even if one that has left may be the successor (R16).
    release_acknowledgements: Acknowledgements,
    /// See [`TermInfo::replica_lost`].
    replica_lost_at: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Admission {
    /// The client has not yet seen its entry.
    New,
    /// A replica that has acknowledged this offset has the entry.
    Registered {
        offset: u64,
    },
    Admitted,
}

/// The member's part in opening its term early.
#[derive(Clone, Debug, PartialEq, Eq)]
enum CheckIn {
    /// The term does not await the client, or no longer does.
    NotAwaited,
    /// The client checks in with its id from the previous term, once it has restored its votes.
    Pending {
        previous_id: String,
    },
    Refused(Objection),
}

/// What a client reports of a term.
#[derive(Clone, Debug, Default)]
pub(in crate::node) struct TermState {
    /// `None` if the server has no terms, or no client has begun this one.
    pub(in crate::node) id: Option<String>,
    pub(in crate::node) joined: Time,
    pub(in crate::node) takeover: Option<Takeover>,
    /// Set if the term began with a failover.
    pub(in crate::node) recovery: Option<Recovery>,
    /// Why the client refuses to check in, if it does.
    pub(in crate::node) objection: Option<Objection>,
    /// Whether the client has yet to check in.
    pub(in crate::node) is_awaited: bool,
    /// Set until the client is admitted: by when the entries of all older members will have ended.
    pub(in crate::node) admitted_by: Option<Time>,
    /// What decides which releases must be repeated after a failover. `None` unless the client is a
    /// member.
    pub(in crate::node) info: Option<TermInfo>,
}

/// How far a client had got with leaving when it sent a refresh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Departure {
    /// The client stays.
    No,
    /// The client has no valid vote and wants to leave, but the primary lacks some of its releases.
    AfterReleases,
    Ready,
}

/// What a member's task does after a refresh.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Tell the driver the state of the term.
    Report,
    /// Tell the driver nothing yet.
    KeepQuiet,
    /// Find out soon whether the server is still there, and still the primary.
    CheckServer,
    End(SessionEnd),
}

impl Member {
    /// The membership after a join. A reconnect within the same term continues `previous`.
    ///
    /// In a new term, the client starts afresh under a new id, and decides whether its previous id
    /// may check in. That id is given up, so that it cannot help two successors to open early.
    pub(super) fn join(
        previous: Option<Self>,
        reading: Reading,
        server: &Server,
        session_id: u64,
        new_id: impl FnOnce() -> String,
    ) -> Self {
        let check_in = match previous {
            Some(mut same) if same.reading.record.id == reading.record.id => {
                same.read(reading, server);
                return same;
            }
            Some(previous) => previous.into_check_in(&reading, server),
            None => CheckIn::NotAwaited,
        };

        Self {
            id: new_id(),
            joined_at: reading.heard_at,
            first_session: session_id,
            takeover: takeover_on_joining(&reading, server),
            reading,
            admission: Admission::New,
            prolonged_at: None,
            check_in,
            vouched_serial: 0,
            has_just_vouched: false,
            settles_at: Time::ORIGIN,
            vouch_at: None,
            leave_at: None,
            acknowledgements: Acknowledgements::default(),
            release_acknowledgements: Acknowledgements::default(),
            replica_lost_at: Time::ORIGIN,
        }
    }

    /// Ends this membership, and decides whether its id checks in with the new primary, whose
    /// record is `successor`. It does if that primary awaits it, unless the copy gives reason to
    /// fear a holder that nobody is waiting for.
    fn into_check_in(self, successor: &Reading, server: &Server) -> CheckIn {
        let Some(prolonged_at) = successor.record.prolonged_at else {
            return CheckIn::NotAwaited;
        };

        let copy = Inheritance {
            vouched_serial: self.vouched_serial,
            inherited_serial: successor.record.inherited_serial,
            prolonged_at,
            begins_at: end_of_delay(successor, server),
        };
        match Objection::of(copy, server) {
            Some(objection) => CheckIn::Refused(objection),
            None => CheckIn::Pending {
                previous_id: self.id,
            },
        }
    }

    pub(super) fn id(&self) -> &str {
        &self.id
    }

    pub(super) fn reading(&self) -> &Reading {
        &self.reading
    }

    pub(super) fn is_admitted(&self) -> bool {
        self.admission == Admission::Admitted
    }

    /// Whether the term awaits a check-in that the client will make.
    fn is_awaited(&self) -> bool {
        matches!(self.check_in, CheckIn::Pending { .. })
    }

    fn objection(&self) -> Option<Objection> {
        match self.check_in {
            CheckIn::Refused(objection) => Some(objection),
            _ => None,
        }
    }

    /// What the driver and the log need to know.
    pub(super) fn state(&self, server: &Server) -> TermState {
        let info = TermInfo {
            first_session: self.first_session,
            replicated: self.release_acknowledgements.replicated_until(),
            replica_lost: self.replica_lost_at,
        };
        // Within one `entry_ttl`, each older member either vouches for this one, or its entry
        // expires. The oldest member needs nobody to vouch for it, so this one is admitted by then.
        let older_entries_end = self.joined_at.plus(server.timing.entry_ttl);

        TermState {
            id: self.reading.record.id.clone(),
            joined: self.joined_at,
            takeover: self.takeover,
            recovery: self.reading.recovery(),
            objection: self.objection(),
            is_awaited: self.is_awaited(),
            admitted_by: (!self.is_admitted()).then_some(older_entries_end),
            info: Some(info),
        }
    }

    // ---- Refreshes

    /// Adds the term and the member to a call of `term.lua`.
    pub(super) fn identify(&self, call: Invocation) -> Invocation {
        call.with("term", &self.reading.record.id)
            .with("member", &self.id)
    }

    /// Adds the member's arguments to a refresh that is sent at `sent_at`.
    ///
    /// With `max_counter`, the client has restored its votes, and checks in. The new primary
    /// continues the fencing tokens above that counter. A member that refuses to check in sends its
    /// reason instead, so that all clients can report why the pause goes on.
    pub(super) fn refresh_call(
        &self,
        call: Invocation,
        sent_at: Time,
        max_counter: Option<u64>,
    ) -> Invocation {
        let mut call = self.identify(call).with("vouched", self.vouched_serial);
        // Only a refresh with `sent` prolongs the entry. The others cost no replication.
        if self.prolongs(sent_at) {
            call = call.with("sent", as_millis(sent_at.since(Time::ORIGIN)));
        }
        if self.admission == Admission::New {
            call = call.with("register", 1);
        }

        match (&self.check_in, max_counter) {
            (CheckIn::Pending { previous_id }, Some(max_counter)) => call
                .with("check_in", previous_id)
                .with("max_counter", max_counter),
            (CheckIn::Refused(objection), _) => call.with("objection", objection.recovery()),
            _ => call,
        }
    }

    /// Whether a refresh that is sent at `sent_at` prolongs the member's entry.
    fn prolongs(&self, sent_at: Time) -> bool {
        self.prolonged_at
            .is_none_or(|last| sent_at.since(last) >= PROLONG)
    }

    /// Takes the reply to the refresh sent at `sent_at`, and returns whether the script has found
    /// the member's entry. Only then has the refresh taken effect, with its prolongation and
    /// check-in.
    pub(super) fn handle_refresh(
        &mut self,
        reading: Reading,
        sent_at: Time,
        has_restored_votes: bool,
        server: &Server,
    ) -> bool {
        self.read(reading, server);
        if !self.reading.record.has_entry() {
            return false;
        }

        if self.prolongs(sent_at) {
            self.prolonged_at = Some(sent_at);
        }
        if has_restored_votes && self.is_awaited() {
            self.check_in = CheckIn::NotAwaited;
        }
        self.advance_admission();
        self.vouch();

        // All members have checked in, so new votes count from now on.
        if self.reading.record.recovery == Recovery::Early
            && let Some(takeover) = &mut self.takeover
        {
            takeover.opens = takeover.opens.min(self.reading.heard_at);
        }
        true
    }

    /// Admits the member if the script has done so, or if all replicas have its entry.
    fn advance_admission(&mut self) {
        if self.admission == Admission::New {
            let offset = self.reading.replication.offset;
            self.admission = Admission::Registered { offset };
        }

        if self.reading.record.entry == Some(MemberEntry::Admitted) || self.is_on_all_replicas() {
            self.admission = Admission::Admitted;
        }
    }

    /// Whether every replica that could be promoted and open early has the member's entry. Any
    /// successor would then wait for this member, so it can safely take locks.
    fn is_on_all_replicas(&self) -> bool {
        let Admission::Registered { offset } = self.admission else {
            return false;
        };
        let Reading {
            record,
            replication,
            ..
        } = &self.reading;

        // A replica that left more than an entry ttl ago has so old a copy that no member would
        // check in with it. So if none has come or gone for that long, only the present ones
        // matter.
        let is_steady = record.steady_attachments.is_some()
            && record.steady_attachments == replication.attachments;
        is_steady && replication.has_spread(offset)
    }

    /// Vouches for the newest member, which the next refresh then admits. From then on, this member
    /// refuses to check in with a successor that lacks the newcomer.
    ///
    /// If a replica has just left, this first waits until no failover can be under way. That
    /// replica may lack the newcomer, so its promotion would cause the full pause.
    fn vouch(&mut self) {
        let newcomer_serial = self.reading.record.newcomer_serial;
        let serial = match newcomer_serial {
            Some(serial) if self.is_admitted() && serial > self.vouched_serial => serial,
            _ => {
                self.vouch_at = None;
                return;
            }
        };

        let vouch_at = *self.vouch_at.get_or_insert(self.settles_at);
        if vouch_at <= self.reading.heard_at {
            self.vouch_at = None;
            self.vouched_serial = serial;
            self.has_just_vouched = true;
        }
    }

    /// Prepares the next refresh, and returns how far the client has got with leaving.
    /// `has_released` says that the primary has confirmed all its releases.
    pub(super) fn begin_refresh(&mut self, wants_to_leave: bool, has_released: bool) -> Departure {
        self.has_just_vouched = false;
        if !wants_to_leave {
            return Departure::No;
        }

        // A client stays until the primary has its releases, so that its locks do not stay taken.
        // But one that is neither admitted nor awaited cannot send them, and must not wait for
        // that.
        let can_release = self.is_admitted() || self.is_awaited();
        if has_released || !can_release {
            Departure::Ready
        } else {
            Departure::AfterReleases
        }
    }

    /// Decides what follows from the `outcome` of a refresh, whose reply `handle_refresh` has taken.
    pub(super) fn after_refresh(
        &mut self,
        outcome: Result<(), &Cause>,
        departure: Departure,
        now: Time,
    ) -> Action {
        if let Err(cause) = outcome {
            return self.on_failed_refresh(cause);
        }

        // The entry has expired, so a successor would not wait for this client. The session ends,
        // because its replies must not count any more.
        if self.reading.record.entry == Some(MemberEntry::Missing) {
            return Action::End(SessionEnd::Expelled);
        }

        // If a replica has just left, the client stays until no failover can be under way. That
        // replica still lists the client, and after a promotion would wait for it in vain.
        if departure != Departure::No && self.reading.record.has_entry() {
            let leave_at = *self.leave_at.get_or_insert(self.settles_at);
            if departure == Departure::Ready && leave_at <= self.reading.heard_at {
                return Action::End(SessionEnd::Left);
            }
        }

        // An admission usually takes milliseconds, and until then the node counts as connecting.
        if !self.is_admitted() && now.since(self.joined_at) < SLOW_ADMISSION {
            return Action::KeepQuiet;
        }
        Action::Report
    }

    /// Decides whether a failed refresh ends the session. Usually it does not, because a reconnect
    /// would put the client's leases in doubt, and the server is only checked.
    fn on_failed_refresh(&self, cause: &Cause) -> Action {
        if cause.is_deposed() {
            return Action::End(SessionEnd::Deposed);
        }

        match cause {
            // Later replies may belong to other calls, and no caller would notice.
            Cause::Garbled => Action::End(SessionEnd::Garbled),
            // No lease depends on this session yet, so a new one costs nothing.
            Cause::TimedOut if !self.is_admitted() => Action::End(SessionEnd::Silent),
            _ => Action::CheckServer,
        }
    }

    /// Whether the last refresh calls for a look-up. While a failover may be under way, the client
    /// does not wait for its turn.
    pub(super) fn must_look_up(&self) -> bool {
        let is_overdue = self.is_unsettled() && self.reading.look_up_age() > LOOK_UP_AGE / 2;
        self.reading.record.must_look_up || is_overdue
    }

    /// How long the client waits after the refresh that it sent at `sent_at`.
    pub(super) fn interval(&self, sent_at: Time, is_idle: bool) -> Duration {
        // A newcomer asks at once, and then backs off exponentially.
        if !self.is_admitted() {
            return sent_at.since(self.joined_at).clamp(PAUSE, LOOK_UP_GAP);
        }

        // The next refresh tells the script of the vouch, for which a newcomer is waiting.
        if self.has_just_vouched {
            return Duration::ZERO;
        }

        // Only a refresh tells the client that the term has opened early. That usually happens in
        // the first seconds, so the client asks often until the takeover delay is over.
        if let Some(takeover) = self.takeover
            && sent_at < takeover.opens.min(takeover.renews_from)
        {
            return RECHECK;
        }

        // A replica that has just left may have been promoted, so the client checks more often.
        if self.is_unsettled() {
            LOOK_UP_GAP
        } else if is_idle {
            IDLE_REFRESH
        } else {
            REFRESH
        }
    }

    // ---- Replicas

    fn read(&mut self, reading: Reading, server: &Server) {
        self.read_replicas(reading.replication, reading.heard_at, server);
        self.reading.heard_at = reading.heard_at;
        self.reading.record = reading.record;
    }

    /// Takes a reading of the replicas. One that has left or fallen silent since the last reading
    /// may be about to be promoted, so a failover counts as possible until `settles_at`.
    pub(super) fn read_replicas(
        &mut self,
        replication: Replication,
        heard_at: Time,
        server: &Server,
    ) {
        let before = &self.reading.replication;
        let has_left = replication.replicas.len() < before.replicas.len();
        let has_fallen_silent = replication.heard_replicas() < before.heard_replicas();
        if has_left || has_fallen_silent {
            self.settles_at = heard_at.plus(server.timing.unsettled);
        }

        self.reading.replication = replication;
    }

    /// Whether a failover may be under way.
    fn is_unsettled(&self) -> bool {
        self.reading.heard_at < self.settles_at
    }

    /// Notes how far the replicas had got at the refresh sent at `sent_at`, and when one last left.
    /// `confirmed_at` is when the server was last found to be the primary.
    ///
    /// Returns a time in the past: every write confirmed before it survives a failover. So a
    /// `min_hold` written before that time is safe.
    pub(super) fn note_progress(
        &mut self,
        sent_at: Time,
        confirmed_at: Time,
        server: &Server,
    ) -> Time {
        let replication = &self.reading.replication;
        let heard = replication
            .replicas
            .iter()
            .filter(|replica| replica.is_heard);
        let progress = Progress {
            sent_at,
            offset: replication.offset,
            acknowledged: heard.map(|replica| replica.offset).min(),
            settles_at: self.replicas_settle_at(server),
        };

        // The replicas count as settled a fixed time after one has left, so subtract that time. A
        // replica that has left may have keys whose releases it never got.
        let replica_lost_at = progress.settles_at.minus(server.timing.unsettled);
        self.replica_lost_at = self.replica_lost_at.max(replica_lost_at);

        // Waiting for a look-up would fill the buffer of releases in every rollout.
        // `replica_lost_at` keeps the releases that a lost replica needs.
        self.release_acknowledgements.note(progress, Time::NEVER);

        self.acknowledgements.note(progress, confirmed_at);
        self.acknowledgements.replicated_until()
    }

    /// Until when a replica that has gone may turn out to have been promoted. Until then, the
    /// acknowledgements of the other replicas do not prove that a write survives. Unlike
    /// `settles_at`, this covers replicas that went before the client joined.
    fn replicas_settle_at(&self, server: &Server) -> Time {
        let Reading {
            heard_at,
            record,
            replication,
        } = &self.reading;
        let unsettled = server.timing.unsettled;
        let mut settles_at = self.settles_at;

        // The record shows when another member last saw a replica come or go.
        let steady_for = Duration::from_millis(record.now.abs_diff(record.reattached));
        if let Some(rest) = unsettled.checked_sub(steady_for) {
            settles_at = settles_at.max(heard_at.plus(rest));
        }

        // A replica may have fallen silent just before this client joined.
        if replication.heard_replicas() < replication.replicas.len() {
            settles_at = settles_at.max(self.joined_at.plus(unsettled));
        }
        settles_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::{
        failover::{
            record::{TermCause, TermRecord},
            takeover::tests::{at, server},
        },
        info::Replica,
    };

    /// A reading at 100 s of a term that a failover has just begun. Its replica has everything.
    fn reading(term: &str, entry: Option<MemberEntry>) -> Reading {
        let record = TermRecord {
            now: 100_000,
            id: Some(term.to_owned()),
            cause: TermCause::Failover,
            begins: 108_000,
            confirmed: 100_000,
            reattached: 0,
            recovery: Recovery::ClockBehind,
            inherited_serial: 1,
            newcomer_serial: None,
            prolonged_at: Some(at(99)),
            entry,
            must_look_up: false,
            steady_attachments: Some("1/1/0".to_owned()),
        };
        let replica = Replica {
            host: String::new(),
            port: 1,
            offset: 7,
            is_heard: true,
        };
        let replication = Replication {
            offset: 7,
            replicas: vec![replica],
            attachments: Some("1/1/0".to_owned()),
            ..Replication::default()
        };
        Reading {
            heard_at: at(100),
            record,
            replication,
        }
    }

    fn join(previous: Option<Member>, term: &str) -> Member {
        let new_id = || format!("in {term}");
        Member::join(previous, reading(term, None), &server(), 1, new_id)
    }

    /// A member whose first refresh has found `entry`, and whose replica lags.
    fn refreshed(entry: Option<MemberEntry>) -> Member {
        let mut reading = reading("a", entry);
        reading.replication.replicas[0].offset = 6;

        let mut member = join(None, "a");
        member.handle_refresh(reading, at(100), false, &server());
        member
    }

    #[test]
    fn s9_a_client_is_admitted_by_the_script_or_by_steady_replicas_that_all_have_its_entry() {
        type Change = fn(&mut Reading);
        let nothing: Change = |_| {};
        let lag: Change = |reading| reading.replication.replicas[0].offset = 6;
        let recent_change: Change = |reading| reading.record.steady_attachments = None;
        let new_change: Change = |reading| reading.replication.attachments = Some("1/2/0".into());

        for (entry, change, expected) in [
            (Some(MemberEntry::Registered), nothing, true),
            (Some(MemberEntry::Registered), lag, false),
            (Some(MemberEntry::Registered), recent_change, false),
            (Some(MemberEntry::Registered), new_change, false),
            (Some(MemberEntry::Admitted), lag, true),
            (None, nothing, false),
        ] {
            let mut reading = reading("a", entry);
            change(&mut reading);

            let mut member = join(None, "a");
            member.handle_refresh(reading, at(100), false, &server());
            assert_eq!(member.is_admitted(), expected, "{member:?}");
        }
    }

    #[test]
    fn a_member_vouches_and_leaves_only_when_no_failover_can_be_under_way_but_waits_only_once() {
        for (replica_is_gone_at, acts_from) in [
            (&[][..], 101),
            (&[101], 109),
            (&[101, 103, 105, 107, 109], 109),
        ] {
            let mut member = join(None, "a");
            for now in 101..112 {
                let mut reading = reading("a", Some(MemberEntry::Admitted));
                reading.heard_at = at(now);
                reading.record.newcomer_serial = Some(2);
                if replica_is_gone_at.contains(&now) {
                    reading.replication.replicas.clear();
                }

                member.handle_refresh(reading, at(now), false, &server());
                let action = member.after_refresh(Ok(()), Departure::Ready, at(now));

                let case = format!("{replica_is_gone_at:?} at {now}");
                assert_eq!(member.vouched_serial == 2, now >= acts_from, "{case}");
                assert_eq!(
                    action == Action::End(SessionEnd::Left),
                    now >= acts_from,
                    "{case}"
                );
            }
        }
    }

    #[test]
    fn s9_a_refresh_ends_the_session_only_if_the_membership_or_the_server_is_gone() {
        use MemberEntry::{Admitted, Missing, Registered};
        let deposed = Cause::deposed();

        for (entry, outcome, departure, expected) in [
            (Some(Admitted), Ok(()), Departure::No, Action::Report),
            (
                Some(Admitted),
                Ok(()),
                Departure::AfterReleases,
                Action::Report,
            ),
            (Some(Registered), Ok(()), Departure::No, Action::KeepQuiet),
            (
                Some(Registered),
                Ok(()),
                Departure::Ready,
                Action::End(SessionEnd::Left),
            ),
            (None, Ok(()), Departure::Ready, Action::KeepQuiet),
            (
                Some(Missing),
                Ok(()),
                Departure::Ready,
                Action::End(SessionEnd::Expelled),
            ),
            (
                Some(Admitted),
                Err(&deposed),
                Departure::No,
                Action::End(SessionEnd::Deposed),
            ),
            (
                Some(Admitted),
                Err(&Cause::Garbled),
                Departure::No,
                Action::End(SessionEnd::Garbled),
            ),
            (
                Some(Admitted),
                Err(&Cause::TimedOut),
                Departure::No,
                Action::CheckServer,
            ),
            (
                Some(Registered),
                Err(&Cause::TimedOut),
                Departure::No,
                Action::End(SessionEnd::Silent),
            ),
        ] {
            let action = refreshed(entry).after_refresh(outcome, departure, at(100));
            assert_eq!(action, expected, "{entry:?}, {outcome:?}, {departure:?}");
        }
    }

    #[test]
    fn s9_an_id_checks_in_with_the_next_term_only() {
        let check_in_after = |terms: &[&str]| {
            let last = terms
                .iter()
                .fold(None, |member, term| Some(join(member, term)));
            last.expect("a term").check_in
        };
        let pending = |id: &str| CheckIn::Pending {
            previous_id: id.to_owned(),
        };

        assert_eq!(check_in_after(&["a", "a"]), CheckIn::NotAwaited);
        assert_eq!(check_in_after(&["a", "b", "b"]), pending("in a"));
        assert_eq!(check_in_after(&["a", "b", "c"]), pending("in b"));
    }
}
