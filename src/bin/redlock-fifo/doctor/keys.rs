//! Checks that the user may access the keys of the locks, and that no other program uses them.

use std::collections::BTreeSet;

use redis::{RedisResult, aio::MultiplexedConnection, cmd, pipe};
use redlock_fifo::unstable::{self, ProbedServer};

use super::report::Report;
use crate::args::NodeArgs;

/// How many wrong keys of one server are listed.
const MOST: usize = 20;

/// The type of each key, in the order of [`of`].
const TYPES: [&str; 4] = ["string", "zset", "zset", "string"];

/// Lua's numbers are exact below this.
const COUNTER_LIMIT: u64 = (1 << 53) - 1;

/// The key, queue, waiters and counter of the lock `name`, and those of the semaphore. Empty if the
/// name is not valid.
pub(super) fn of(nodes: &NodeArgs, name: &str) -> Vec<String> {
    unstable::keys(&nodes.key_prefix, name)
}

pub(super) struct Checker<'a> {
    pub(super) connection: MultiplexedConnection,
    pub(super) server: &'a ProbedServer,
    pub(super) nodes: &'a NodeArgs,
    pub(super) report: &'a mut Report,
    /// Whether the clients use one counter for all names.
    pub(super) shares_counter: bool,
}

impl Checker<'_> {
    /// Checks the keys of `names`, and of all names that have a key on the server.
    pub(super) async fn check(&mut self, names: &[String]) -> RedisResult<()> {
        if !self.may_access(names).await? {
            return Ok(());
        }
        let (mut names, mut cursor) = (BTreeSet::from_iter(names.iter().cloned()), Some(0));
        let counter = format!("{}{}", self.server.tag, self.server.shared_counter);
        let mut wrong = self
            .wrong_keys(Vec::from_iter(
                self.shares_counter.then_some((counter, "string")),
            ))
            .await?;
        wrong += self.wrong_keys(self.keys_of(&names)).await?;
        while let Some(from) = cursor.filter(|_| wrong < MOST) {
            let mut scan = cmd("SCAN");
            scan.arg(from)
                .arg(&["MATCH", "*:redlock-fifo:*", "COUNT", "1000"]);
            let (next, keys): (u64, Vec<Vec<u8>>) = scan.query_async(&mut self.connection).await?;
            let found = keys
                .iter()
                .filter_map(|key| self.name_of(str::from_utf8(key).ok()?));
            let new = found.filter(|name| names.insert(name.clone())).collect();
            wrong += self.wrong_keys(self.keys_of(&new)).await?;
            cursor = Some(next).filter(|next| *next != 0);
        }
        Ok(())
    }

    /// Whether the user may write the keys of `names`. Without names, a made-up one stands for all
    /// under the prefix.
    async fn may_access(&mut self, names: &[String]) -> RedisResult<bool> {
        let example = names.is_empty().then(|| "any-name".to_owned());
        // A script must have full access to its keys, even if it does nothing.
        let script: String = cmd("SCRIPT")
            .arg(&["LOAD", "return 0"])
            .query_async(&mut self.connection)
            .await?;
        let record = self.server.terms.iter().flat_map(|(keys, _)| keys.clone());
        let record = record.chain(
            self.shares_counter
                .then(|| self.server.shared_counter.clone()),
        );
        for key in names
            .iter()
            .chain(&example)
            .flat_map(|name| of(self.nodes, name))
            .chain(record)
        {
            let key = format!("{}{key}", self.server.tag);
            match cmd("EVALSHA")
                .arg(&script)
                .arg(1)
                .arg(&key)
                .exec_async(&mut self.connection)
                .await
            {
                Err(error) if error.code() == Some("NOPERM") => {
                    let problem = format!("the user may not access the key {key}");
                    let advice = "Allow ~PREFIX* and ~{PREFIX*. If the user may lock only some names, pass those to doctor.";
                    match example {
                        Some(_) => self.report.warning("rights", problem, advice),
                        None => self.report.error("rights", problem, advice),
                    }
                    return Ok(false);
                }
                outcome => outcome?,
            }
        }
        Ok(true)
    }

    /// The name that `key` belongs to, if it is one of the crate's keys under the prefix.
    fn name_of(&self, key: &str) -> Option<String> {
        let key = key.strip_prefix(&self.server.tag)?;
        let (stem, _) = key.rsplit_once(":redlock-fifo:")?;
        let bare = stem
            .strip_prefix('{')
            .and_then(|stem| stem.strip_suffix('}'));
        let name = |stem: &str| {
            let stem = stem.strip_suffix(":redlock-fifo:permits").unwrap_or(stem);
            Some(stem.strip_prefix(&self.nodes.key_prefix)?.to_owned())
        };
        let mut names = bare.into_iter().chain([stem]).filter_map(name);
        names.find(|name| of(self.nodes, name).iter().any(|own| own == key))
    }

    /// The keys of `names` on the server, each with its type.
    fn keys_of(&self, names: &BTreeSet<String>) -> Vec<(String, &'static str)> {
        let keys = names.iter().flat_map(|name| of(self.nodes, name));
        keys.map(|key| format!("{}{key}", self.server.tag))
            .zip(TYPES.into_iter().cycle())
            .collect()
    }

    /// Reports the `keys` that the crate cannot have written, and returns their number.
    async fn wrong_keys(&mut self, keys: Vec<(String, &str)>) -> RedisResult<usize> {
        if keys.is_empty() {
            return Ok(0);
        }
        let mut questions = pipe();
        for (key, _) in &keys {
            questions.cmd("TYPE").arg(key).cmd("PTTL").arg(key);
        }
        let answers: Vec<(String, i64)> = questions.query_async(&mut self.connection).await?;
        let mut wrong = Vec::new();
        for ((key, expected), (found, ttl)) in keys.iter().zip(answers) {
            if found != "none" && found != *expected {
                wrong.push(format!("the key {key} is a {found}, not a {expected}"));
            } else if found == "string" && ttl == -1 {
                wrong.push(format!("the key {key} never expires"));
            } else if found == "string" && key.ends_with(":redlock-fifo:seq") {
                let value: Option<Vec<u8>> = cmd("GET")
                    .arg(key)
                    .query_async(&mut self.connection)
                    .await?;
                let number = |value: Vec<u8>| String::from_utf8(value).ok()?.parse::<u64>().ok();
                if value.is_some_and(|value| number(value).is_none_or(|it| it >= COUNTER_LIMIT)) {
                    wrong.push(format!("the key {key} is not a number below 2^53"));
                }
            }
        }
        for problem in wrong.iter().take(MOST) {
            let advice =
                "If another program uses this key, set key_prefix. Otherwise delete the key.";
            self.report.error("keys", problem, advice);
        }
        Ok(wrong.len())
    }
}
