//! `term.lua` against its header. A real server and a memory node's store run each call, and must agree on the answer
//! and on the term record.

use std::time::Duration;

use redis::{Value, from_redis_value};

use super::subject::{MINUTE, Subject};
use crate::{
    error::NodeError,
    node::{
        codec::{self, Invocation, TermRecord, TermUpdate},
        info::{Replica, Replication},
    },
    testing::store::Store,
    tests::invoke,
};

const KEY: &str = "record";

/// Minutes, so that a slow machine changes nothing.
const TAKEOVER_DELAY: u64 = 8 * MINUTE;
const UPTIME: u64 = 20 * MINUTE;

const JOIN: TermUpdate = TermUpdate::Join {
    delay: Duration::from_millis(TAKEOVER_DELAY),
    uptime: Duration::from_millis(UPTIME),
};

const BEAT: TermUpdate = TermUpdate::Refresh { confirmed: 0 };

fn vouch(served: u64) -> TermUpdate {
    TermUpdate::Vouch { served: Duration::from_millis(served) }
}

/// A primary that has never been a replica.
fn original(id: &str, replicas: usize) -> Replication {
    let replicas = vec![Replica { host: "h".to_owned(), port: 1, offset: 0 }; replicas];
    Replication { is_primary: true, id: id.to_owned(), replicas, ..Replication::default() }
}

fn promoted(id: &str, replicas: usize) -> Replication {
    Replication { former_id: Some("former".to_owned()), ..original(id, replicas) }
}

/// The predecessor's run id and replication id.
fn previous(record: &TermRecord) -> Option<(&str, &str)> {
    record.previous.as_ref().map(|it| (&*it.run_id, &*it.id))
}

/// The data that the primaries of a group pass on to each other.
struct Group {
    real: Subject,
    fake: Store,
}

impl Group {
    fn new() -> Self {
        Self { real: Subject::new(), fake: Store::default() }
    }

    /// `None` if the term is over.
    fn update(
        &mut self,
        update: TermUpdate,
        run_id: &str,
        replication: &Replication,
    ) -> Option<TermRecord> {
        let replicas = replication.replicas.len();
        let invocation = Invocation::term(KEY, update, run_id, replication, replicas);
        let (now, answers) = self.real.call(&invocation);
        let (reply, _) = invoke(&invocation, &mut self.fake, now * 1000, |_| 0);
        assert_eq!(codec::envelope(reply.clone()), Some((now, answers)));
        assert_eq!(self.stored().as_deref(), self.fake.get(now as i64, KEY).expect("a string"));
        codec::record(reply).expect("an answer")
    }

    fn join(&mut self, run_id: &str, replication: &Replication) -> TermRecord {
        self.update(JOIN, run_id, replication).expect("a join never finds its term over")
    }

    fn stored(&mut self) -> Option<String> {
        from_redis_value(self.real.redis(&["GET", KEY]).expect("a string")).expect("text")
    }

    /// Makes the times in the term record older. No other word of it has thirteen digits.
    fn later(&mut self, millis: u64) {
        let older = |word: &str| match word.parse::<u64>() {
            Ok(time) if word.len() == 13 => (time - millis).to_string(),
            _ => word.to_owned(),
        };
        let words: Vec<_> = self.stored().expect("a term record").split(' ').map(older).collect();
        let set = ["SET", KEY, &words.join(" ")];
        self.real.redis(&set).expect("written");
        self.fake.command(0, &set).expect("written");
    }
}

#[test]
fn the_first_term_of_an_original_primary_runs_since_its_start() {
    let mut group = Group::new();
    let first = group.join("a", &original("1", 1));
    assert_eq!((first.begins, first.since), (0, first.now - UPTIME));
    assert_eq!((first.replicas, previous(&first)), (1, None));
    for update in [JOIN, BEAT, vouch(MINUTE)] {
        let again = group.update(update, "a", &original("1", 1)).expect("its term");
        assert_eq!(TermRecord { now: first.now, ..again }, first, "{update:?}");
    }
    assert_eq!(group.real.redis(&["PTTL", KEY]), Ok(Value::Int(-1)));
}

#[test]
fn s9_a_term_keeps_the_latest_look_up_that_is_not_in_the_future_and_inherits_none() {
    let mut group = Group::new();
    let now = group.join("a", &original("1", 1)).now;
    for (confirmed, kept) in [(now - 5, now - 5), (now - 9, now - 5), (now + UPTIME, now - 5)] {
        let refresh = TermUpdate::Refresh { confirmed };
        assert_eq!(
            group.update(refresh, "a", &original("1", 1)).expect("its term").confirmed,
            kept
        );
    }
    assert_eq!(group.join("b", &promoted("2", 0)).confirmed, 0);
}

#[test]
fn s1_a_promoted_server_waits_even_if_no_term_record_has_reached_it() {
    let term = Group::new().join("b", &promoted("2", 0));
    assert_eq!((term.begins, term.since), (term.now + TAKEOVER_DELAY, term.now + TAKEOVER_DELAY));
    assert_eq!(previous(&term), None);
}

#[test]
fn s1_another_run_begins_a_term_at_its_first_join() {
    for successor in [promoted("2", 0), original("2", 0), original("1", 0)] {
        let mut group = Group::new();
        group.join("a", &original("1", 1));
        let last = group.update(BEAT, "a", &original("1", 1)).expect("its term");
        group.later(3 * MINUTE);
        let term = group.join("b", &successor);
        assert_eq!(
            (term.begins, term.since),
            (term.now + TAKEOVER_DELAY, term.now + TAKEOVER_DELAY)
        );
        assert_eq!(previous(&term), Some(("a", "1")));
        let gap = term.previous.as_ref().expect("a predecessor").gap;
        assert_eq!(gap, Duration::from_millis(term.now - last.now + 3 * MINUTE));

        group.later(MINUTE);
        let again = group.join("b", &successor);
        assert_eq!((again.begins, again.previous), (term.begins - MINUTE, term.previous));
    }
}

#[test]
fn s1_only_a_join_begins_a_term() {
    let mut group = Group::new();
    for update in [BEAT, vouch(MINUTE)] {
        assert_eq!(group.update(update, "a", &original("1", 1)), None);
        assert_eq!(group.stored(), None);
    }
    group.join("b", &promoted("2", 1));
    let stored = group.stored();
    for update in [BEAT, vouch(MINUTE)] {
        for (run_id, id) in [("a", "1"), ("a", "2"), ("b", "1")] {
            assert_eq!(group.update(update, run_id, &promoted(id, 1)), None, "{run_id} {id}");
            assert_eq!(group.stored(), stored);
        }
    }
}

#[test]
fn s1_a_new_replication_id_begins_a_term_only_after_a_promotion() {
    let mut group = Group::new();
    let first = group.join("a", &original("1", 0));
    let attached = group.join("a", &original("2", 1));
    assert_eq!((attached.begins, attached.since, previous(&attached)), (0, first.since, None));
    assert!(group.update(BEAT, "a", &original("2", 1)).is_some());

    let back = group.join("a", &promoted("3", 1));
    assert_eq!((back.begins, previous(&back)), (back.now + TAKEOVER_DELAY, Some(("a", "2"))));
}

#[test]
fn testimony_begins_a_term_at_once_but_changes_none_that_has_begun() {
    let (mut group, successor) = (Group::new(), promoted("2", 1));
    group.join("a", &original("1", 1));
    group.join("b", &successor);
    let term = group.update(vouch(MINUTE), "b", &successor).expect("its term");
    assert_eq!((term.begins, term.since), (term.now, term.now - MINUTE));
    let again = group.update(vouch(2 * MINUTE), "b", &successor).expect("its term");
    assert_eq!((again.begins, again.since), (term.begins, term.since));
}

#[test]
fn s1_testimony_never_shortens_what_the_predecessor_had_to_wait() {
    let mut group = Group::new();
    let first = group.join("a", &original("1", 1));
    group.join("b", &promoted("2", 1));
    let second = group.update(vouch(2 * UPTIME), "b", &promoted("2", 1)).expect("its term");
    assert_eq!(second.since, first.since);

    let waiting = group.join("c", &promoted("3", 1));
    group.later(MINUTE);
    group.join("d", &promoted("4", 1));
    let last = group.update(vouch(MINUTE), "d", &promoted("4", 1)).expect("its term");
    assert_eq!((last.begins, last.since), (waiting.begins - MINUTE, waiting.since - MINUTE));
}

#[test]
fn s1_a_missing_replica_is_expected_for_an_hour_even_by_a_successor() {
    let mut group = Group::new();
    assert_eq!(group.join("a", &original("1", 1)).replicas, 1);
    for (minutes, attached, expected) in [(0, 2, 2), (50, 2, 2), (50, 1, 2)] {
        group.later(minutes * MINUTE);
        let term = group.update(BEAT, "a", &original("1", attached)).expect("its term");
        assert_eq!(term.replicas, expected);
    }
    assert_eq!(group.join("b", &promoted("2", 0)).replicas, 2);
    group.later(11 * MINUTE);
    assert_eq!(group.update(BEAT, "b", &promoted("2", 1)).expect("its term").replicas, 1);
}

#[test]
fn a_full_server_keeps_its_term_record_and_a_replica_refuses_it() {
    let mut group = Group::new();
    group.join("a", &original("1", 1));
    group.real.server.command(&["CONFIG", "SET", "maxmemory", "1"]);
    assert_eq!(previous(&group.join("b", &promoted("2", 1))), Some(("a", "1")));

    group.real.server.command(&["CONFIG", "SET", "maxmemory", "0"]);
    group.real.server.command(&["REPLICAOF", "127.0.0.1", "1"]);
    let (now, answers) = group.real.call(&Invocation::term(KEY, JOIN, "b", &promoted("2", 1), 1));
    let reply = Value::Array([Value::Int(now as i64)].into_iter().chain(answers).collect());
    assert_eq!(codec::record(reply), Err(NodeError::deposed()));
}
