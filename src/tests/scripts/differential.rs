//! A real server and a memory node's store run the same random commands, and must give the same
//! replies.
//!
//! One test runs the scripts. The other covers the edge cases of the Redis commands that they use.
//! Neither depends on timing: keys last for minutes or hours, and a few seconds of difference are
//! allowed.

use std::{ops::Range, time::Duration};

use redis::Value;

use super::subject::{MINUTE, Subject, age, all_keys, client_of, id, resource_of};
use crate::{
    node::codec::{self, Invocation, Script},
    proto::message::Command,
    testing::store::Store,
    tests::invoke,
};

/// The commands as the scripts use them. A word with `|` stands for one of its alternatives.
const COMMANDS: [&str; 18] = [
    "GET KEY",
    "SET KEY VALUE PX PERIOD",
    "SET KEY VALUE NX|XX PX PERIOD",
    "SET KEY VALUE XX KEEPTTL",
    "DEL KEY",
    "EXISTS KEY KEY",
    "GETRANGE KEY 0 1|79",
    "PTTL KEY",
    "PEXPIRE KEY PERIOD",
    "PEXPIREAT KEY 0|1",
    "ZADD KEY SCORE MEMBER",
    "ZADD KEY SCORE MEMBER",
    "ZREM KEY MEMBER MEMBER",
    "ZCARD KEY",
    "ZSCORE|ZRANK KEY MEMBER",
    "ZRANGE KEY RANK RANK",
    "ZRANGEBYSCORE KEY -inf|-7|0 SCORE LIMIT 0 0|1|2|64|-1",
    "ZREMRANGEBYSCORE KEY -inf|-7|0 SCORE",
];

/// The steps of the scripts' test; see `subject`.
const STEPS: [&str; 10] = [
    "enqueue ID",
    "enqueue|try ID",
    "enqueue|try ID #1|#2|#3 |polls",
    "enqueue ID #1|#2|#3 since=0.25|since=9",
    "give_back ID #1|#2|#3",
    "confirm|repair ID",
    "release ID",
    "release ID",
    "revoke|delete|inspect ID",
    "later|inspect ID",
];

/// splitmix64.
struct SeededRng(u64);

impl SeededRng {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % limit
    }

    fn pick<'a>(&mut self, of: &[&'a str]) -> &'a str {
        of[self.below(of.len() as u64) as usize]
    }

    fn words(&mut self, patterns: &[&'static str], ids: &'static str) -> Vec<&'static str> {
        let words = self.pick(patterns).split(' ').map(|word| match word {
            "ID" => ids,
            "KEY" => "a|b|c",
            "VALUE" => "id||7|1798000000123456|9223372036854775807",
            "PERIOD" => "0|-1|3600000|7200000|36000000",
            "SCORE" => "-1798000000123|-7|0|0|5|1798000000123456",
            "MEMBER" => "|x|X|xy|y|é",
            "RANK" => "0|0|1|63|-1|-2|-9",
            word => word,
        });

        words
            .map(|word| self.pick(&word.split('|').collect::<Vec<_>>()))
            .collect()
    }
}

fn seeds() -> Range<u64> {
    let number = |name| {
        std::env::var(name)
            .ok()
            .map(|text| text.parse::<u64>().expect("a number"))
    };
    number("SEED").map_or(0..number("SEEDS").unwrap_or(30), |seed| seed..seed + 1)
}

/// Whether two replies are equal, except that durations may differ by a few seconds. Durations are
/// recognized by size: counts are smaller, and timestamps are larger.
fn is_alike(one: &Value, other: &Value) -> bool {
    let expiry = |text: &[u8]| {
        let number = str::from_utf8(text).ok()?.parse::<u64>().ok();
        number.filter(|number| number.checked_ilog10() == Some(12))
    };

    match (one, other) {
        // The expiry of a revocation mark derives from a duration.
        (Value::BulkString(one), Value::BulkString(other)) if one != other => expiry(one)
            .zip(expiry(other))
            .is_some_and(|(one, other)| one.abs_diff(other) < 20_000),
        (Value::Int(one @ 1000..10_000_000_000), Value::Int(other)) => {
            one.abs_diff(*other) < 20_000
        }
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len()
                && one
                    .iter()
                    .zip(other)
                    .all(|(one, other)| is_alike(one, other))
        }
        _ => one == other,
    }
}

/// A server and a store, and what both have done.
struct Pair {
    real: Subject,
    fake: Store,
    now: u64,
    past: Vec<String>,
}

impl Pair {
    fn new() -> Self {
        Self {
            real: Subject::new(),
            fake: Store::default(),
            now: 0,
            past: Vec::new(),
        }
    }

    fn begin(&mut self, seed: u64) -> SeededRng {
        self.real.server.command(&["FLUSHALL"]);
        self.fake = Store::default();
        self.past = vec![format!("seed {seed}")];
        self.now = self.real.micros() / 1000;
        SeededRng(seed)
    }

    fn fake(&mut self, words: &[&str]) -> Result<Value, String> {
        let code = |message: &str| message.split(' ').next().unwrap_or_default().to_owned();
        self.fake.command(self.now as i64, words).map_err(code)
    }

    fn command(&mut self, words: &[&str]) {
        let real = self.real.redis(words);
        let fake = self.fake(words);
        let is_same = if let (Ok(real), Ok(fake)) = (&real, &fake) {
            is_alike(real, fake)
        } else {
            real == fake
        };
        assert!(
            is_same,
            "{words:?}: {real:?}, but {fake:?}, after {:#?}",
            self.past
        );
    }

    fn compare(&mut self, key: &str) {
        self.command(&["GET", key]);
        self.command(&["ZRANGE", key, "0", "-1", "WITHSCORES"]);
        self.command(&["PTTL", key]);
    }

    /// The store runs the script at the time that the server reports.
    fn script(&mut self, invocation: &Invocation) {
        let (now, real) = self.real.call(invocation);
        self.now = now;
        let channel = client_of("a").channel();
        let (fake, messages) = invoke(invocation, &mut self.fake, now * 1000, |name| {
            (name == channel).into()
        });
        let real = Value::Array(real);

        let fake = Value::Array(codec::envelope(fake).expect("answers").1);
        assert!(
            is_alike(&real, &fake),
            "{real:?}, but {fake:?}, after {:#?}",
            self.past
        );

        let heard = messages.iter().filter(|message| message.channel == channel);
        let pushes: Vec<_> = heard
            .filter_map(|message| codec::push(&message.payload, None))
            .collect();
        assert_eq!(self.real.pushes(), pushes, "after {:#?}", self.past);
    }
}

#[test]
fn a_store_replies_to_commands_as_a_server_does() {
    let mut pair = Pair::new();
    for seed in seeds() {
        let mut rng = pair.begin(seed);
        for _ in 0..200 {
            let words = rng.words(&COMMANDS, "");
            pair.past.push(words.join(" "));
            pair.command(&words);
            pair.compare(words[1]);
        }
    }
}

#[test]
fn a_store_runs_the_scripts_as_a_server_does() {
    let mut pair = Pair::new();
    let keys = all_keys();

    for seed in seeds() {
        let (ids, keys) = match seed % 3 {
            0 => ("a|b|c|D", &keys[..4]),
            1 => ("a|B|c:shared|d:shared|E:shared", &keys[..4]),
            _ => ("a:1/3|b:2/3|c:1/3|d:1/2|E:1/3", &keys[4..]),
        };
        let mut rng = pair.begin(seed);

        // With a hint of a month ahead, the microseconds of the clock never reach the counter.
        let hint = (pair.now + 50_000 * MINUTE) * 1000;

        for _ in 0..100 {
            let words = rng.words(&STEPS, ids);
            pair.past.push(words.join(" "));
            let id = id(words[1]);
            let mut minutes = || (2 + rng.below(1000)) * MINUTE;
            let resource = resource_of(&id, "r");
            match words[0] {
                "later" => {
                    // The extra seconds keep the time away from the exact expiry of any key.
                    let millis = minutes() / 2 / MINUTE * MINUTE + 23_000;
                    age(millis, &mut |words| pair.real.redis(words));
                    age(millis, &mut |words| pair.fake(words));
                }
                "inspect" => {
                    pair.script(&Invocation::inspect(&resource));
                    pair.script(&Invocation::list("", 0));
                }
                "revoke" | "delete" => {
                    pair.script(&Invocation::revoke(
                        &resource,
                        id.text(),
                        words[0] == "delete",
                    ));
                }
                _ => {
                    let command = pair.real.command(&words.join(" "));
                    let ttl = Duration::from_millis(minutes());
                    let expiry = command.expiry.plus(Duration::from_millis(minutes()));
                    let ttl = if words[0] == "release" && rng.below(4) > 0 {
                        command.ttl
                    } else {
                        ttl
                    };
                    let floor = command.ticket.map_or(0, |_| hint + rng.below(100));
                    let command = Command {
                        ttl,
                        expiry,
                        floor,
                        hint,
                        ..command
                    };

                    pair.script(&Invocation::batch(
                        &[command],
                        1 << 50,
                        1 + seed as usize / 3 % 3,
                        "",
                    ));
                }
            }
            for key in keys {
                pair.compare(key);
            }
        }
    }
}

/// The same call with the names that `free.lua` leaves to the general path.
fn without_fast_path(call: &[String]) -> Vec<String> {
    let general = |word: &String| match &**word {
        "lock" => "enqueue".to_owned(),
        "try lock" => "try".to_owned(),
        "unlock" => "release".to_owned(),
        _ => word.clone(),
    };
    call.iter().map(general).collect()
}

#[test]
fn the_fast_path_gives_the_same_replies_pushes_and_keys_as_the_general_one() {
    let mut subject = Subject::new();
    for seed in seeds() {
        let mut rng = SeededRng(seed);
        let mut stores = [Store::default(), Store::default()];
        let mut micros = subject.micros();
        let nodes = 1 + seed as usize % 3;

        for _ in 0..100 {
            let command = |_| {
                let steps = [
                    "enqueue|try ID",
                    "release ID",
                    "release ID",
                    "enqueue|confirm ID #1",
                ];
                let step = rng.words(&steps, "a|b|C|d:shared").join(" ");
                let command =
                    subject.command(&format!("{step} name={}", rng.pick(&["r", "s", "t"])));

                Command {
                    hint: (micros + 500_000) * rng.below(2),
                    ..command
                }
            };

            let commands = Vec::from_iter((0..1 + seed % 5).map(command));
            let fast = crate::tests::words(&Invocation::batch(&commands, 1 << 50, nodes, ""));
            let [fast, general] =
                [(0, fast.clone()), (1, without_fast_path(&fast))].map(|(store, call)| {
                    crate::tests::run(Script::Batch, &call, &mut stores[store], micros, |_| 1)
                });
            assert_eq!(
                (fast, &stores[0]),
                (general, &stores[1]),
                "seed {seed}: {commands:#?}"
            );
            micros += rng.below(3) * rng.below(2 * MINUTE * 1000);
        }
    }
}
