use std::time::Duration;

use proptest::prelude::*;
use redis::{Cmd, Value};
use uuid::Uuid;

use super::{value::EXACT, *};
use crate::{
    error::Cause,
    node::failover::record,
    proto::{
        message::{InFront, List, Listed, Push, Reply},
        time::ServerTime,
    },
};

const TOO_MUCH: i64 = 1 << 53;
const ID: &str = "00000000-0000-0000-0000-000000000007:0a:100:c:0:2/3";

fn bulk(text: &str) -> Value {
    Value::BulkString(text.as_bytes().to_vec())
}

/// Builds a reply from its words. Numbers become integers, `[]` an empty list, and `[id]` a
/// list of one id.
fn answer(words: &str) -> Value {
    let value = |word: &str| match word {
        "[]" => Value::Array(Vec::new()),
        "[id]" => Value::Array(vec![bulk(ID)]),
        word => word.parse().map_or_else(|_| bulk(word), Value::Int),
    };
    Value::Array(words.split(' ').map(value).collect())
}

/// The commands' replies in the script's reply to a call with one command.
fn answers(reply: Value) -> Result<Vec<Value>, Cause> {
    Invocation::list("", 0).answers(reply, drop)
}

/// These are sent before the client knows whether the server wants a password. Such a server closes
/// the connection on anything longer, instead of replying `NOAUTH`.
#[test]
fn the_scripts_of_the_first_round_trip_are_below_16_kib() {
    for script in Script::PRELOADED {
        assert!(
            script.code().len() < 16 * 1024,
            "{script:?}: {}",
            script.code().len()
        );
    }
}

#[test]
fn every_reply_of_a_batch_is_parsed() {
    let one = List::from([Listed {
        id: 7,
        weight: 2,
        limit: 3,
    }]);
    let none = List::default();
    let blocked_for = Duration::from_millis(70);
    let waiting = |ahead, in_front| Reply::Waiting {
        ticket: 5,
        ahead,
        blocked_for,
        in_front,
    };
    let (words, expected): (Vec<_>, Vec<_>) = [
        (
            "voted 5 1 0",
            Reply::Voted {
                counter: 5,
                outranked: true,
                owners: None,
            },
        ),
        (
            "voted 5 0 [id]",
            Reply::Voted {
                counter: 5,
                outranked: false,
                owners: Some(one.clone()),
            },
        ),
        ("waiting 5 1 70 0 []", waiting(Some(1), None)),
        // The votes are those that the second reply lists.
        (
            "waiting 5 1 70 2 [id]",
            waiting(
                Some(1),
                Some(InFront {
                    owners: one.clone(),
                    waiters: one.clone(),
                }),
            ),
        ),
        (
            "refused 5 70 [id]",
            waiting(
                None,
                Some(InFront {
                    owners: one,
                    waiters: none,
                }),
            ),
        ),
        ("gone", Reply::Gone),
        ("revoked", Reply::Revoked),
    ]
    .into_iter()
    .map(|(words, reply)| (answer(words), Ok(reply)))
    .unzip();
    assert_eq!(replies(&words), expected);

    let voted = Reply::Voted {
        counter: 2,
        outranked: false,
        owners: None,
    };
    let short = [
        Reply::Released { found: false },
        Reply::Released { found: true },
        voted,
    ];
    assert_eq!(replies(&[0, 1, 2].map(Value::Int)), short.map(Ok));
}

#[test]
fn a_reply_of_any_other_shape_or_range_is_rejected() {
    let garbled = [
        "voted",
        "voted 5 0",
        "voted 5 2 0",
        "voted 5 0 0 0",
        "voted -1 0 0",
        "voted five 0 0",
        "voted 9007199254740992 0 0",
        // The first reply has no list, and the second is this one.
        "voted 5 0 1",
        "voted 5 0 2",
        "voted 5 0 -1",
        "waiting 5 -1 70 0 []",
        "waiting 5 1 -2 0 []",
        "waiting 5 1 70 [id] 0",
        "refused 5 70",
        "gone 0",
        "won",
        "error 1",
    ];
    let others = [
        Value::Nil,
        Value::Int(-1),
        Value::Array(vec![]),
        Value::Set(vec![bulk("gone")]),
    ];
    for value in garbled
        .map(answer)
        .into_iter()
        .chain(others)
        .chain([bulk("gone")])
    {
        let replies = replies(&[answer("voted 5 0 0"), value.clone()]);
        assert_eq!(replies[1], Err(Cause::Garbled), "{value:?}");
    }
}

#[test]
fn a_call_returns_the_clock_and_one_reply_per_command_unless_it_was_late() {
    assert_eq!(answers(answer("8 gone")), Ok(vec![bulk("gone")]));
    assert_eq!(answers(answer("8")), Err(Cause::Late));
    let garbled = ["8 gone gone", "gone", "9007199254740992 gone"].map(answer);
    for reply in garbled
        .into_iter()
        .chain([Value::Array(vec![]), Value::Nil])
    {
        assert_eq!(answers(reply), Err(Cause::Garbled));
    }
}

#[test]
fn a_failed_command_is_classified_by_its_code_in_any_wording() {
    let refused = |code: &str| Cause::Refused {
        code: code.to_owned(),
        is_echoed: true,
    };
    for (message, expected) in [
        (
            "WRONGTYPE Operation against a key holding the wrong kind",
            Cause::NotALock,
        ),
        (
            "OOM command not allowed when used memory > 'maxmemory'.",
            refused("OOM"),
        ),
        (
            "@user_script: 12: -OOM command not allowed when used memory",
            refused("OOM"),
        ),
        (
            "@user_script: 12: -READONLY You can't write",
            refused("READONLY"),
        ),
        (
            "user_script:40: attempt to compare nil with number",
            refused("ERR"),
        ),
        (
            "@user_script: 3: The user executing the script can't access SECRET",
            refused("ERR"),
        ),
    ] {
        let failed = Value::Array(vec![bulk("error"), bulk(message)]);
        assert_eq!(replies(&[failed]), [Err(expected)], "{message}");
    }
}

#[test]
fn a_report_shows_values_that_other_programs_wrote() {
    let report_of = |owner: &[u8], waiter: &str| {
        let Value::Array(mut values) = answer("report owner 8 1 []") else {
            unreachable!()
        };
        values[1] = Value::BulkString(owner.to_vec());
        values.push(Value::Array(vec![answer(waiter)]));
        report(&[Value::Array(values)])
    };
    let millis = Duration::from_millis;

    let listed = report_of(&[0xff], "w 3 4").expect("a report");
    let vote = ReportedVote {
        id: "\u{fffd}".to_owned(),
        remaining: millis(8),
    };
    let place = ReportedPlace {
        id: "w".to_owned(),
        ticket: 3,
        remaining: millis(4),
    };
    assert_eq!(listed.owner, Some(vote));
    assert_eq!(listed.waiting, 1);
    assert_eq!(listed.queue, [place]);
    assert_eq!(report_of(b"", "w 3 4").expect("a report").owner, None);
    assert_eq!(report_of(b"h", "w 3"), Err(Cause::Garbled));
}

#[test]
fn a_sentinel_gives_a_run_id_only_for_the_server_that_it_describes() {
    let details = |run_id| Value::Array(["ip", "a", "port", "1", "runid", run_id].map(bulk).into());
    assert_eq!(sentinel_run_id(&details("x"), ("a", 1)), Some("x"));
    assert_eq!(sentinel_run_id(&details("x"), ("a", 2)), None);
    assert_eq!(sentinel_run_id(&details(""), ("a", 1)), None);
}

#[test]
fn a_shard_counts_once_and_its_replicas_never() {
    let range = |first, last, primary| {
        Value::Array(vec![
            Value::Int(first),
            Value::Int(last),
            primary,
            answer("replica 9 id"),
        ])
    };
    let reply = Value::Array(vec![
        range(0, 9, answer("a 1 id []")),
        range(10, 10, Value::Array(vec![Value::Nil, Value::Int(2)])),
        range(20, 29, answer("a 1 id []")),
    ]);
    let of = |slot| shards(&reply, slot).expect("shards");
    let a = Some(ClusterMember {
        host: "a",
        port: 1,
        id: Some("id"),
        name: None,
    });
    let own = Some(ClusterMember {
        port: 2,
        ..ClusterMember::default()
    });
    assert_eq!(of(0).primaries, [own, a].into_iter().flatten().collect());

    let named = Value::Array(vec![
        bulk("1.2.3.4"),
        Value::Int(1),
        bulk("id"),
        answer("hostname a"),
    ]);
    let reply_with_name = Value::Array(vec![range(0, 9, named)]);
    assert_eq!(
        shards(&reply_with_name, 0).expect("shards").owner,
        Some(ClusterMember {
            host: "1.2.3.4",
            port: 1,
            id: Some("id"),
            name: Some("a")
        })
    );
    assert_eq!(
        [0, 9, 10, 11, 29, 30].map(|slot| of(slot).owner),
        [a, a, own, None, a, None]
    );

    let garbled = [
        range(0, 9, answer("a 65536")),
        range(-1, 9, answer("a 1")),
        answer("0 9"),
    ];
    for range in garbled {
        assert!(
            shards(&Value::Array(vec![range.clone()]), 0).is_none(),
            "{range:?}"
        );
    }
}

#[test]
fn a_tag_goes_before_each_key_and_before_nothing_else() {
    let words = |cmd: &Cmd| -> Vec<String> {
        words(cmd)
            .into_iter()
            .map(|word| String::from_utf8_lossy(word).into_owned())
            .collect()
    };
    let handshake = Invocation::handshake(["a", "{b}"], "channel");
    let hash = Script::Handshake.hash();
    assert_eq!(
        words(&handshake.encode(hash, Some("{t}"), CallNumber(*b"00000007"))),
        [
            "EVALSHA",
            hash,
            "3",
            "{t}a",
            "{t}{b}",
            "{t}a:redlock-fifo:absent",
            "00000007",
            "channel"
        ]
    );
}

#[test]
fn a_push_is_read_strictly() {
    let request = Uuid::from_u128(7);
    assert_eq!(
        push(&format!("3 5 9 {ID}"), Some(3)),
        Some(Push {
            request,
            expiry: Some(ServerTime::from_millis(5)),
            counter: 9
        })
    );
    for payload in [
        "",
        "3 5",
        "3 5 9",
        "5 9 ID",
        "3 5 9 a:b",
        "3 -5 9 ID",
        "3 +5 9 ID",
        "3 5 9007199254740992 ID",
        "3 a b ID",
        "a 5 9 ID",
    ] {
        assert_eq!(push(&payload.replace("ID", ID), Some(3)), None, "{payload}");
    }
}

#[test]
fn a_clock_is_seconds_and_microseconds() {
    let reply = |seconds: &str, micros: &str| Value::Array(vec![bulk(seconds), bulk(micros)]);
    assert_eq!(
        time(&reply("1700000000", "123456")),
        Some(1_700_000_000_123)
    );
    for garbled in [
        reply("9007199254740991", "0"),
        reply("-1", "0"),
        answer("x"),
        Value::Nil,
    ] {
        assert_eq!(time(&garbled), None);
    }
}

/// Any value, with a bias towards what the scripts return.
fn any_value() -> impl Strategy<Value = Value> {
    let edges = prop::sample::select(vec![i64::MIN, -1, 0, 1, 2, TOO_MUCH - 1, TOO_MUCH]);
    let leaf = prop_oneof![
        6 => edges.prop_map(Value::Int),
        1 => any::<i64>().prop_map(Value::Int),
        1 => any::<Vec<u8>>().prop_map(Value::BulkString),
        1 => "[0-9 :/-]{0,20}".prop_map(|text| bulk(&text)),
        1 => Just(Value::Nil),
    ];
    leaf.prop_recursive(3, 40, 8, |inner| {
        prop::collection::vec(inner, 0..8).prop_map(Value::Array)
    })
}

proptest! {
    #[test]
    fn no_answer_panics_or_yields_a_number_out_of_range(
        word in "voted|waiting|refused|gone|released|report|page|error|forbidden",
        values in prop::collection::vec(any_value(), 0..8),
    ) {
        let whole = Value::Array(values.clone());
        let _ = (shards(&whole, 0).is_some(), host_and_port(&whole), record::parse(whole.clone()));
        let _ = (time(&whole), answers(whole));
        let _ = values.iter().filter_map(text).find_map(|text| push(text, None));
        let answer = [Value::Array([bulk(&word)].into_iter().chain(values).collect())];
        let _ = (report(&answer), page(&answer), revoked(&answer));
        if let Ok(Reply::Voted { counter: ticket, .. } | Reply::Waiting { ticket, .. }) = replies(&answer)[0] {
            prop_assert!(ticket < EXACT);
        }
    }
}
