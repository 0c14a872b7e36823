//! `term.lua` against its header. A real server and a memory node's store run each call, and must
//! agree on the reply and on the keys. The simulation shows that the rules are safe.

use std::time::Duration;

use redis::{Value, from_redis_value};

use super::subject::{MINUTE, Subject};
use crate::{
    Recovery,
    node::{
        codec::{self, Invocation},
        failover::record::{self, MemberEntry, TermCause, TermRecord},
    },
    proto::{resource::term_keys, time::Time},
    testing::store::Store,
    tests::invoke,
};

/// Minutes, so that a slow machine changes nothing.
const PRIMARY_LEASE: u64 = 3 * MINUTE;
const DELAY: u64 = 8 * MINUTE;
const GRACE: u64 = 30 * MINUTE;
const ENTRY_TTL: u64 = GRACE + PRIMARY_LEASE;

/// A join on the server `run`, whose stream of writes is `replid`. A new term is named after both.
fn join(run: &str, replid: &str) -> Invocation {
    action("join", run, replid).with("term", format!("{run}{replid}"))
}

fn action(name: &str, run: &str, replid: &str) -> Invocation {
    let server = Invocation::term("", name)
        .with("run", run)
        .with("replid", replid);
    let times = server
        .with("delay", DELAY)
        .with("grace", GRACE)
        .with("uptime", 2 * GRACE);
    with_a_replica(times).with("lone_votes", 0)
}

fn with_a_replica(call: Invocation) -> Invocation {
    call.with("attachments", "1/1/0")
}

/// The keys that the primaries of a group pass on to each other.
struct Group {
    real: Subject,
    fake: Store,
    /// The last reply.
    record: TermRecord,
}

impl Group {
    /// A group whose first term is `a1`, with these members.
    fn with(members: &[&str]) -> Self {
        let mut real = Subject::new();
        let mut fake = Store::default();
        let record = run(&mut real, &mut fake, &join("a", "1")).expect("a term");
        let mut group = Self { real, fake, record };
        for member in members {
            group.register(member);
        }
        group
    }

    /// `None` if the term is over.
    fn run(&mut self, call: Invocation) -> Option<TermRecord> {
        run(&mut self.real, &mut self.fake, &call).inspect(|record| self.record = record.clone())
    }

    /// A refresh of `member`, just after a look-up.
    fn refresh(&self, member: &str) -> Invocation {
        let call = Invocation::term("", "refresh").with("term", &self.record.id);
        let times = call
            .with("confirmed", self.record.now)
            .with("primary_lease", PRIMARY_LEASE)
            .with("entry_ttl", ENTRY_TTL);
        with_a_replica(times)
            .with("member", format!("id:{member}"))
            .with("sent", 7)
            .with("vouched", 0)
            .with("look_up_age", MINUTE)
            .with("look_up_gap", MINUTE)
            .with("route", "r")
    }

    fn entry(&mut self, call: Invocation) -> Option<MemberEntry> {
        self.run(call).expect("its term").entry
    }

    fn register(&mut self, member: &str) -> Option<MemberEntry> {
        self.entry(self.refresh(member).with("register", 1))
    }

    fn check_in(&mut self, member: &str, max_counter: u64) -> Recovery {
        let call = self
            .refresh(member)
            .with("register", 1)
            .with("check_in", format!("id:{member}"));
        self.run(call.with("max_counter", max_counter))
            .expect("its term")
            .recovery
    }

    fn promote(&mut self) -> TermRecord {
        self.run(join("b", "2").with("former", "1").with("member", "id:x"))
            .expect("a term")
    }

    /// Makes all stored times older. Nothing else has thirteen digits.
    fn later(&mut self, millis: u64) {
        let older = |word: &str| match word.parse::<u64>() {
            Ok(time) if word.len() == 13 => (time - millis).to_string(),
            _ => word.to_owned(),
        };

        let [record, ends, ..] = term_keys("");
        let words: Vec<_> = self
            .fake
            .get(0, &record)
            .expect("text")
            .expect("a record")
            .split(' ')
            .map(older)
            .collect();
        let mut writes = vec![["SET".to_owned(), record, words.join(" ")].to_vec()];

        for (end, member) in self.fake.members(0, &ends).expect("a set") {
            writes.push(vec![
                "ZADD".into(),
                ends.clone(),
                older(&end.to_string()),
                member.to_string(),
            ]);
        }

        for write in writes {
            let words = Vec::from_iter(write.iter().map(String::as_str));
            self.real.redis(&words).expect("written");
            self.fake.command(0, &words).expect("written");
        }
    }
}

fn run(real: &mut Subject, fake: &mut Store, call: &Invocation) -> Option<TermRecord> {
    let (now, replies) = real.call(call);
    let (reply, _) = invoke(call, fake, now * 1000, |_| 0);
    assert_eq!(codec::envelope(reply.clone()), Some((now, replies)));
    let [record, sets @ ..] = term_keys("");
    let stored: Option<String> =
        from_redis_value(real.redis(&["GET", &record]).expect("text")).expect("text");
    assert_eq!(stored.as_deref(), fake.get(0, &record).expect("text"));
    for set in sets {
        let words = ["ZRANGE", &set, "0", "-1", "WITHSCORES"];
        assert_eq!(real.redis(&words).ok(), fake.command(0, &words).ok());
    }
    record::parse(reply).expect("a reply")
}

fn awaiting(names: &[&str]) -> Recovery {
    Recovery::Awaiting(names.iter().map(ToString::to_string).collect())
}

#[test]
fn s9_another_run_a_promotion_or_another_epoch_begins_a_term_and_a_first_replica_does_not() {
    for (call, is_new) in [
        (join("a", "1"), false),
        (join("a", "2"), false),
        (join("b", "1"), true),
        (join("a", "2").with("former", "9"), true),
        (join("a", "1").with("epoch", 1), true),
    ] {
        let record = Group::with(&[]).run(call.clone()).expect("a term");
        assert_eq!(record.begins == record.now + DELAY, is_new, "{call:?}");
    }
}

#[test]
fn s9_a_term_without_a_record_runs_from_now_if_anything_shows_a_predecessor() {
    for (call, cause, age) in [
        (join("b", "2").with("former", "1"), TermCause::Failover, 0),
        (join("b", "2").with("epoch", 1), TermCause::Failover, 0),
        (join("b", "2").with("epoch", 0), TermCause::Start, 2 * GRACE),
        (join("b", "2"), TermCause::Start, 2 * GRACE),
    ] {
        let record = run(&mut Subject::new(), &mut Store::default(), &call).expect("a term");
        assert_eq!(
            (record.cause, record.begins),
            (cause, record.now - age + DELAY),
            "{call:?}"
        );
        assert_eq!(record.recovery, Recovery::UnknownClients);
    }
}

#[test]
fn l10_a_term_goes_on_if_its_replicas_changed_while_no_client_was_there() {
    let mut group = Group::with(&["x"]);
    group.later(DELAY + MINUTE);

    let refresh = group.refresh("x").with("attachments", "1/2/0");
    assert_eq!(group.entry(refresh), Some(MemberEntry::Admitted));

    let join = join("a", "1")
        .with("term", "another")
        .with("attachments", "0/2/0");
    assert_eq!(group.run(join).expect("a term").id.as_deref(), Some("a1"));
}

#[test]
fn s9_a_term_shares_the_latest_look_up_of_a_route_that_is_not_in_the_future_and_inherits_none() {
    let mut group = Group::with(&[]);
    group.later(MINUTE);
    let now = group.record.now;

    for (route, confirmed, kept) in [
        ("r", now - 5, now - 5),
        ("r", now - 9, now - 5),
        ("r", now + GRACE, now - 5),
        ("other", now - 9, now - 9),
    ] {
        let record = group.run(
            group
                .refresh("x")
                .with("route", route)
                .with("confirmed", confirmed),
        );
        assert_eq!(record.expect("its term").confirmed, kept);
    }

    let stale = group.refresh("x");
    group.promote();
    assert_eq!(group.entry(group.refresh("x").with("confirmed", 0)), None);
    assert_eq!(group.run(stale), None);
}

#[test]
fn one_client_at_a_time_is_given_a_look_up_that_is_due() {
    let mut group = Group::with(&["x", "y"]);
    for (wait, expected) in [(0, [false, false]), (2 * MINUTE, [true, false])] {
        group.later(wait);
        let looks_up = |member| {
            group
                .run(group.refresh(member).with("confirmed", 0))
                .expect("its term")
                .must_look_up
        };
        assert_eq!(["x", "y"].map(looks_up), expected);
    }
}

/// A replica that has left may still have a complete copy under the old replication id.
#[test]
fn s9_a_newcomer_needs_admission_after_the_replication_id_has_changed() {
    let mut group = Group::with(&["x"]);
    group.run(join("a", "3").with("lone_votes", ENTRY_TTL));
    assert_eq!(group.register("y"), Some(MemberEntry::Registered));
}

#[test]
fn an_inspection_begins_no_term_and_reports_an_objection() {
    let mut group = Group::with(&["x"]);
    let inspect = || action("inspect", "b", "2").with("former", "1");
    let before = group.fake.clone();

    let record = group.run(inspect()).expect("a term");
    assert_eq!(
        (record.id, record.recovery, &group.fake),
        (None, awaiting(&["x"]), &before)
    );

    group.promote();
    group.run(group.refresh("y").with("objection", "late"));
    assert_eq!(
        group.run(inspect()).expect("a term").recovery,
        Recovery::LongOutage
    );
}

#[test]
fn s9_entries_expire_only_while_a_look_up_confirms_the_primary() {
    let mut group = Group::with(&["x", "y"]);
    group.later(ENTRY_TTL + MINUTE);
    assert_eq!(group.entry(group.refresh("y").with("confirmed", 0)), None);
    assert_eq!(group.entry(group.refresh("x")), Some(MemberEntry::Admitted));
    assert_eq!(group.entry(group.refresh("y")), Some(MemberEntry::Missing));
}

#[test]
fn s9_a_newcomer_is_admitted_by_a_member_that_vouches_for_it_or_as_the_oldest() {
    let mut group = Group::with(&["x"]);
    assert_eq!(
        ["y", "z"].map(|member| group.register(member)),
        [Some(MemberEntry::Registered); 2]
    );
    assert_eq!(group.record.steady_attachments.as_deref(), Some("1/1/0"));

    group.run(group.refresh("z").with("attachments", "1/2/0"));
    assert_eq!(group.record.steady_attachments, None);

    group.run(group.refresh("x").with("vouched", 2));
    assert_eq!(
        ["y", "z"].map(|member| group.register(member)),
        [Some(MemberEntry::Admitted), Some(MemberEntry::Registered)]
    );

    for member in ["id:x", "id:y"] {
        group.run(
            Invocation::term("", "leave")
                .with("term", "a1")
                .with("member", member),
        );
    }
    assert_eq!(group.register("z"), Some(MemberEntry::Admitted));
}

#[test]
fn s9_a_term_opens_early_when_all_have_checked_in_and_the_clock_is_above_their_tokens() {
    let mut group = Group::with(&["x", "y"]);
    let record = group.promote();
    assert_eq!(
        (
            record.inherited_serial,
            record.prolonged_at,
            record.recovery
        ),
        (
            2,
            Some(Time::ORIGIN.plus(Duration::from_millis(7))),
            awaiting(&["x", "y"])
        )
    );
    assert_eq!(group.check_in("x", 1), awaiting(&["y"]));
    assert_eq!(group.check_in("y", 1), Recovery::Early);

    let mut group = Group::with(&["x"]);
    let now = group.promote().now;
    assert_eq!(
        group.check_in("x", (now + MINUTE) * 1000),
        Recovery::ClockBehind
    );
}

#[test]
fn s9_a_term_does_not_open_early_without_a_complete_list_of_members() {
    let mut group = Group::with(&["x"]);
    group.run(
        Invocation::term("", "leave")
            .with("term", "a1")
            .with("member", "id:x"),
    );
    assert_eq!(group.promote().recovery, Recovery::NoClients);

    // The predecessor is closed, has just got its first replica, or was copied by other means.
    for (first, former) in [
        (join("c", "1").with("former", "0"), "1"),
        (join("a", "3").with("lone_votes", ENTRY_TTL), "3"),
        (join("a", "1"), "0"),
    ] {
        let mut group = Group::with(&["x"]);
        group.run(first);
        group.register("x");
        let record = group
            .run(join("b", "2").with("former", former))
            .expect("a term");
        assert_eq!(record.recovery, Recovery::UnknownClients);
    }
}

#[test]
fn a_full_server_keeps_its_term_record_and_a_replica_refuses_it() {
    let mut group = Group::with(&["x"]);
    group
        .real
        .server
        .command(&["CONFIG", "SET", "maxmemory", "1"]);
    group.promote();
    assert_eq!(group.check_in("x", 1), Recovery::Early);

    group
        .real
        .server
        .command(&["CONFIG", "SET", "maxmemory", "0"]);
    group.real.server.command(&["REPLICAOF", "127.0.0.1", "1"]);

    let (now, replies) = group.real.call(&join("b", "2"));
    let reply = Value::Array(
        [Value::Int(now as i64)]
            .into_iter()
            .chain(replies)
            .collect(),
    );
    let refusal = record::parse(reply).expect_err("a replica");
    assert!(refusal.is_deposed() && refusal.has_not_run());
}

#[test]
fn a_record_of_another_version_is_refused_and_left_as_it_is() {
    let mut group = Group::with(&["x"]);
    let [key, ..] = term_keys("");
    group
        .real
        .redis(&["SET", &key, "3 in a new format"])
        .expect("written");
    let leave = Invocation::term("", "leave")
        .with("term", "a1")
        .with("member", "id:x");

    for call in [
        join("b", "2"),
        action("inspect", "a", "1"),
        group.refresh("x"),
        leave,
    ] {
        let (now, replies) = group.real.call(&call);
        let reply = Value::Array(
            [Value::Int(now as i64)]
                .into_iter()
                .chain(replies)
                .collect(),
        );
        let refused = record::parse(reply).expect_err("another version");
        assert!(refused.is_lasting() && refused.to_string().contains("upgrade this client"));
    }
    assert_eq!(group.real.server.text(&["GET", &key]), "3 in a new format");
}
