//! A real server and a memory node's store run the same random commands, and must give the same replies.
//!
//! The other files here run the scripts on both kinds of node. This one covers the corners of the commands that the
//! scripts use. Time does not decide anything: a key expires either at once or in hours, and ttls are compared by the
//! hour.

use redis::Value;
use test_support::Server;

use crate::node::memory::store::Store;

const HOUR: i64 = 3_600_000;

/// The commands as the scripts use them. A word with `|` stands for one of its alternatives.
const COMMANDS: [&str; 18] = [
    "GET KEY",
    "SET KEY VALUE PX SPAN",
    "SET KEY VALUE NX|XX PX SPAN",
    "SET KEY VALUE XX KEEPTTL",
    "SET KEY VALUE PXAT 1",
    "INCR KEY",
    "DEL KEY",
    "PTTL KEY",
    "PEXPIRE KEY SPAN",
    "ZADD KEY SCORE MEMBER",
    "ZADD KEY SCORE MEMBER",
    "ZADD KEY XX LT SCORE MEMBER",
    "ZREM KEY MEMBER MEMBER",
    "ZCARD KEY",
    "ZSCORE|ZRANK KEY MEMBER",
    "ZRANGE KEY RANK RANK",
    "ZRANGEBYSCORE KEY -inf|-7|0 SCORE LIMIT 0 0|1|2|64",
    "ZREMRANGEBYSCORE KEY -inf|-7|0 SCORE",
];

/// splitmix64.
struct Chance(u64);

impl Chance {
    fn pick<'a>(&mut self, of: &[&'a str]) -> &'a str {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        of[((z ^ (z >> 31)) % of.len() as u64) as usize]
    }

    fn command(&mut self) -> Vec<&'static str> {
        let words = self.pick(&COMMANDS).split(' ').map(|word| match word {
            "KEY" => "a|b|c",
            "VALUE" => "id||7|1798000000123456|9223372036854775807",
            "SPAN" => "0|-1|3600000|7200000|36000000",
            "SCORE" => "-1798000000123|-7|0|0|5|1798000000123456",
            "MEMBER" => "|x|X|xy|y|é",
            "RANK" => "0|0|1|63|-1|-2|-9",
            word => word,
        });
        words.map(|word| self.pick(&word.split('|').collect::<Vec<_>>())).collect()
    }
}

/// A reply with its ttl in hours, or the code of an error.
fn comparable(words: &[&str], reply: Result<Value, &str>) -> Result<Value, String> {
    match reply {
        Ok(Value::Int(left @ 0..)) if words[0] == "PTTL" => {
            Ok(Value::Int((left + HOUR / 2) / HOUR))
        }
        Ok(value) => Ok(value),
        Err(message) => Err(message.split(' ').next().unwrap_or_default().to_owned()),
    }
}

#[test]
fn a_store_answers_as_a_server_does() {
    let number = |name| std::env::var(name).ok().map(|it| it.parse::<u64>().expect("a number"));
    let seeds = number("SEED").map_or(0..number("SEEDS").unwrap_or(50), |seed| seed..seed + 1);
    let server = Server::start();
    let client = redis::Client::open(server.url()).expect("a url");
    let mut connection = client.get_connection().expect("a connection");
    for seed in seeds {
        server.command(&["FLUSHALL"]);
        let (mut chance, mut store, mut past) = (Chance(seed), Store::default(), Vec::new());
        for _ in 0..200 {
            let command = chance.command();
            past.push(command.join(" "));
            // After each command, both must have the same in its key.
            let key = command[1];
            let checks =
                [&["GET", key][..], &["ZRANGE", key, "0", "-1", "WITHSCORES"], &["PTTL", key]];
            for words in [&command[..]].into_iter().chain(checks) {
                let real = redis::cmd(words[0]).arg(&words[1..]).query::<Value>(&mut connection);
                let real = real.as_ref().cloned().map_err(|error| error.code().expect("a refusal"));
                let fake = store.command(HOUR, words);
                assert_eq!(
                    comparable(words, fake),
                    comparable(words, real),
                    "seed {seed}: {words:?} after {past:#?}"
                );
            }
        }
    }
}
