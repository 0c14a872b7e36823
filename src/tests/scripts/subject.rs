//! The scripts on one server, without a client, and transcripts of what they do.
//!
//! Each line of a transcript is a step and, after `=>`, its result. Times are in minutes, so a slow
//! machine changes nothing. No test sleeps: `later 5` makes all keys five minutes older.
//!
//! | step | result |
//! |---|---|
//! | a command of `batch.lua`, an id, and options | its reply without the counter, and then its pushes |
//! | `revoke id`, `revoke id at_once` | like that of a release |
//! | `state` | the votes with their minutes left, and the queue after a bar |
//! | `keys` | the keys that exist |
//! | `redis …`, `later 5` | none |
//!
//! The ids are `a` for a writer, `a:shared` for a reader, and `a:2/3` for two of three permits. Ids
//! in capitals belong to a client that has gone. `a*100` is a batch of a hundred requests, and the
//! result is that of the last. The options are `#7` for a ticket, `#` for the ticket that the node
//! has proposed, `ttl=`, `place=` for the waiter ttl, `since=` for the age of a scan, `polls` for a
//! client that does not claim to listen, and `far` for a place behind the front.

use std::{collections::HashMap, sync::Arc, time::Duration};

use redis::{Client, Connection, Value, cmd, from_redis_value};
use test_support::Server;
use uuid::Uuid;

use crate::{
    node::codec::{self, Invocation, NodeReport, Script},
    proto::{
        id::{ClientId, HolderId, Kind, uuid_of},
        message::{Command, Op, Push, Reply},
        resource::Resource,
        time::ServerTime,
    },
};

pub(super) const MINUTE: u64 = 60_000;

/// The default ttl, lease period after a handoff, and waiter ttl, in minutes.
const TTL: u64 = 10;
const PERIOD: u64 = 8;
const PLACE: u64 = 5;

/// Plays a transcript on a new server.
#[track_caller]
pub(super) fn play(transcript: &str) {
    Subject::new().play(transcript);
}

pub(super) struct Subject {
    pub(super) server: Server,
    connection: Connection,
    listener: Connection,
    /// The last ticket that the server has reported for each request.
    numbers: HashMap<HolderId, u64>,
    /// Whether the last id was a permit's, so that `state` means the semaphore.
    is_semaphore: bool,
}

impl Subject {
    pub(super) fn new() -> Self {
        let server = Server::start();
        let client = Client::open(server.url()).expect("a url");
        let [mut connection, mut listener] = [(); 2].map(|()| client.get_connection().expect("up"));

        for script in &Script::ALL {
            script.load().exec(&mut connection).expect("loaded");
        }
        cmd("SUBSCRIBE")
            .arg(client_of("a").channel())
            .exec(&mut listener)
            .expect("subscribed");
        Self {
            server,
            connection,
            listener,
            numbers: HashMap::new(),
            is_semaphore: false,
        }
    }

    /// Runs a plain command. An error is returned as its code.
    pub(super) fn redis(&mut self, words: &[&str]) -> Result<Value, String> {
        let reply = cmd(words[0]).arg(&words[1..]).query(&mut self.connection);
        reply.map_err(|error| error.code().expect("a refusal").to_owned())
    }

    pub(super) fn micros(&mut self) -> u64 {
        let (seconds, micros): (u64, u64) =
            cmd("TIME").query(&mut self.connection).expect("a time");
        seconds * 1_000_000 + micros
    }

    /// Returns the server's clock and the replies.
    pub(super) fn call(&mut self, invocation: &Invocation) -> (u64, Vec<Value>) {
        let number = codec::CallNumber::default();
        let packed = invocation
            .encode(invocation.script.hash(), None, number)
            .query(&mut self.connection)
            .expect("no script fails");
        let result = number.accept(packed).expect("the call's number");
        codec::envelope(result).expect("a clock and answers")
    }

    pub(super) fn batch(&mut self, commands: &[Command]) -> Vec<Value> {
        self.call(&Invocation::batch(commands, 1 << 50, 3, "")).1
    }

    pub(super) fn run(&mut self, command: Command) -> Reply {
        codec::replies(&self.batch(&[command]))
            .remove(0)
            .expect("no error")
    }

    pub(super) fn inspect(&mut self, resource: &Resource) -> NodeReport {
        codec::report(&self.call(&Invocation::inspect(resource)).1).expect("a report")
    }

    /// The pushes since the last call of this method.
    pub(super) fn pushes(&mut self) -> Vec<Push> {
        self.redis(&["PUBLISH", &client_of("a").channel(), "end"])
            .expect("published");
        let mut next = || {
            let message = self.listener.recv_response().expect("a message");
            let [_, _, payload]: [String; 3] = from_redis_value(message).expect("a message");
            (payload != "end").then(|| codec::push(&payload, None).expect("a push"))
        };
        std::iter::from_fn(&mut next).collect()
    }

    /// The command that a step of a transcript stands for.
    pub(super) fn command(&mut self, step: &str) -> Command {
        let step = step.replace("give back", "give_back");
        let words: Vec<&str> = step.split_whitespace().collect();
        let op = match words[0] {
            "enqueue" => Op::Enqueue,
            "try" => Op::Try,
            "give_back" => Op::GiveBack,
            "confirm" => Op::Confirm,
            "repair" => Op::Repair,
            "release" => Op::Release,
            other => panic!("{other} is no command"),
        };
        let option = |name| words.iter().find_map(|word| word.strip_prefix(name));
        let id = id(words[1]);
        let now = self.micros() / 1000;
        let place = option("place=").map_or(PLACE * MINUTE, millis);

        Command {
            op,
            resource: resource_of(&id, option("name=").unwrap_or("r")),
            ticket: option("#").map(|ticket| ticket.parse().unwrap_or_else(|_| self.numbers[&id])),
            id,
            floor: 0,
            hint: 0,
            ttl: Duration::from_millis(
                option("ttl=").map_or(if op == Op::Release { 0 } else { TTL * MINUTE }, millis),
            ),
            expiry: ServerTime::from_millis(
                (now + place).next_multiple_of(4)
                    + u64::from(!words.contains(&"polls"))
                    + 2 * u64::from(words.contains(&"far")),
            ),
            since: option("since=").map(|ago| ServerTime::from_millis(now - millis(ago))),
            timeout: Duration::ZERO,
        }
    }

    #[track_caller]
    pub(super) fn play(&mut self, transcript: &str) {
        for (ticket, line) in transcript.lines().map(str::trim).enumerate() {
            if !line.is_empty() && !line.starts_with("--") {
                let (step, expected) = line.split_once("=>").unwrap_or((line, ""));
                assert_eq!(
                    self.step(step.trim()),
                    expected.trim(),
                    "line {ticket}: {step}"
                );
            }
        }
    }

    fn step(&mut self, step: &str) -> String {
        let answer = match step.split_whitespace().collect::<Vec<_>>()[..] {
            ["redis", ref words @ ..] => return self.redis(words).err().unwrap_or_default(),
            ["later", minutes] => {
                age(millis(minutes), &mut |words| self.redis(words));
                return String::new();
            }
            ["state"] => return self.state(),
            ["keys"] => {
                let keys = self.server.keys();
                let mut keys: Vec<_> = keys
                    .iter()
                    .filter_map(|key| key.rsplit(':').next())
                    .collect();
                keys.sort_unstable();
                return keys.join(" ");
            }
            ["revoke", name, ref options @ ..] => {
                let id = id(name);
                let at_once = options == ["at_once"];
                self.call(&Invocation::revoke(
                    &resource_of(&id, "r"),
                    id.text(),
                    at_once,
                ))
                .1
                .pop()
            }
            _ => self.commands(step),
        };
        let mut result = show_answer(&answer.expect("an answer"));
        let (prompts, votes): (Vec<_>, _) = self
            .pushes()
            .into_iter()
            .partition(|push| push.expiry.is_none());

        for (word, pushes) in [("push", votes), ("prompt", prompts)] {
            if !pushes.is_empty() {
                let names = pushes.iter().map(|push| name_of(push.request));
                result += &format!(", {word} {}", show_names(names.collect()));
            }
        }
        result
    }

    fn commands(&mut self, step: &str) -> Option<Value> {
        let commands = match step.split_once('*') {
            None => vec![self.command(step)],
            Some((name, rest)) => {
                let (count, rest) = rest.split_at(rest.find([' ', ':']).unwrap_or(rest.len()));
                let each = |n: usize| self.command(&format!("{name}{n:04}{rest}"));
                (0..count.parse().expect("a count")).map(each).collect()
            }
        };
        let mut answers = self.batch(&commands);

        for (command, reply) in commands.into_iter().zip(codec::replies(&answers)) {
            self.is_semaphore = command.resource.is_semaphore();
            assert_ne!(reply, Err(crate::error::Cause::Garbled), "{step}");
            if let Ok(
                Reply::Waiting { ticket, .. }
                | Reply::Voted {
                    counter: ticket, ..
                },
            ) = reply
            {
                self.numbers
                    .insert(command.id, command.ticket.unwrap_or(ticket));
            }
        }

        answers.pop()
    }

    fn state(&mut self) -> String {
        let report = self.inspect(&resource_of(
            &id(if self.is_semaphore { "a:1/1" } else { "a" }),
            "r",
        ));
        let vote = |vote: &codec::ReportedVote| {
            let minutes = minutes(vote.remaining.as_millis() as i64);
            format!("{}:{minutes}", show_id(&vote.id))
        };
        let votes = show_names(
            report
                .owner
                .iter()
                .chain(&report.shared)
                .map(vote)
                .collect(),
        );
        let line = show_names(
            report
                .queue
                .iter()
                .map(|place| show_id(&place.id))
                .collect(),
        );
        format!("{votes} | {line}").trim().to_owned()
    }
}

/// The id that a transcript's name stands for. The name is in the uuid, so ids sort as their names
/// do.
pub(super) fn id(name: &str) -> HolderId {
    let (kind, name) = Kind::split(name);
    let mut bytes = [0; 16];
    bytes[..name.len()].copy_from_slice(name.as_bytes());
    let period = Duration::from_millis(PERIOD * MINUTE);
    HolderId::new(
        Uuid::from_bytes(bytes),
        &client_of(name),
        None,
        kind,
        period,
        crate::proto::id::Made {
            unix_millis: 1_700_000_000_000,
            ..Default::default()
        },
    )
}

pub(super) fn client_of(name: &str) -> ClientId {
    ClientId::new(
        Uuid::from_u128(name.starts_with(char::is_lowercase).into()),
        "web-1:a/b",
    )
}

pub(super) fn resource_of(id: &HolderId, name: &str) -> Arc<Resource> {
    let is_permit = matches!(id.kind(), Kind::Permit { .. });
    let resource = if is_permit {
        Resource::semaphore("", name)
    } else {
        Resource::lock("", name)
    };
    Arc::new(resource.expect("a name"))
}

/// The keys of the lock `r` and of the semaphore `r`.
pub(super) fn all_keys() -> Vec<String> {
    ["a", "a:1/1"]
        .iter()
        .flat_map(|name| resource_of(&id(name), "r").keys().map(str::to_owned))
        .collect()
}

/// Makes those keys, and the times that they contain, older by `millis`.
pub(super) fn age(millis: u64, redis: &mut dyn FnMut(&[&str]) -> Result<Value, String>) {
    let millis = millis as i64;
    let mut redis = |words: &[&str]| redis(words).expect("no error");

    for key in &all_keys() {
        let Value::Int(left @ 0..) = redis(&["PTTL", key]) else {
            continue;
        };

        if key.ends_with("waiters") {
            let members = from_redis_value(redis(&["ZRANGE", key, "0", "-1", "WITHSCORES"]));
            let members: Vec<(String, i64)> = members.expect("scores");
            for (id, ends) in members {
                redis(&[
                    "ZADD",
                    key,
                    &(ends - ends.signum() * millis).to_string(),
                    &id,
                ]);
            }
        } else if key.ends_with("permits") {
            let totals: String = from_redis_value(redis(&["GET", key])).expect("totals");
            let totals: Vec<i64> = totals
                .split(' ')
                .map(|word| word.parse().expect("a number"))
                .collect();
            let [lapsed, ends] = [2, 3].map(|i| (totals[i] - millis).max(0));

            redis(&[
                "SET",
                key,
                &format!("{} {} {lapsed} {ends}", totals[0], totals[1]),
                "XX",
                "KEEPTTL",
            ]);
        }
        redis(&["PEXPIRE", key, &(left - millis).to_string()]);
    }
}

fn millis(minutes: &str) -> u64 {
    (minutes.parse::<f64>().expect("minutes") * MINUTE as f64) as u64
}

fn minutes(millis: i64) -> u64 {
    (millis as u64 + MINUTE / 2) / MINUTE
}

fn name_of(uuid: Uuid) -> String {
    String::from_utf8_lossy(uuid.as_bytes())
        .trim_end_matches('\0')
        .to_owned()
}

/// A stored id by its name. The placeholder of a shared vote is the name with a dash before it.
fn show_id(id: &str) -> String {
    let dash = if id.starts_with("taken away:") {
        "-"
    } else {
        ""
    };
    uuid_of(id).map_or_else(|| id.to_owned(), |uuid| format!("{dash}{}", name_of(uuid)))
}

fn show_names(names: Vec<String>) -> String {
    if names.len() > 9 {
        format!("{} ids", names.len())
    } else {
        names.join(" ")
    }
}

fn show_answer(answer: &Value) -> String {
    use Value::{Array, Int};
    let text = |value: &Value| from_redis_value::<String>(value.clone()).expect("text");
    let list = |value: &Value| match value {
        Array(ids) if !ids.is_empty() => {
            let mut names: Vec<_> = ids.iter().map(|id| show_id(&text(id))).collect();
            names.sort();
            format!(" [{}]", show_names(names))
        }
        Int(position @ 1..) => format!(" as in answer {position}"),
        _ => String::new(),
    };

    let answer = match answer {
        Int(0) => return "nothing".to_owned(),
        Int(1) => return "released".to_owned(),
        Int(_) => return "voted".to_owned(),
        answer => answer.as_sequence().expect("a list"),
    };
    match (&*text(&answer[0]), &answer[1..]) {
        ("voted", [_, Int(0), votes]) => format!("voted{}", list(votes)),
        ("voted", [_, Int(1), votes]) => format!("outranked{}", list(votes)),
        ("waiting", [_, Int(ahead), Int(left), votes, waiters]) => {
            format!(
                "{ahead} ahead for {}{}{}",
                minutes(*left),
                list(votes),
                list(waiters)
            )
        }
        ("refused", [_, Int(left), votes]) => {
            format!("refused for {}{}", minutes(*left), list(votes))
        }
        ("foreign", [actual]) => show_answer(actual),
        ("error", [message]) => {
            let message = text(message);
            let code = ["OOM", "WRONGTYPE"]
                .into_iter()
                .find(|code| message.contains(code));
            code.map_or(message.clone(), str::to_owned)
        }
        (word, _) => word.to_owned(),
    }
}
