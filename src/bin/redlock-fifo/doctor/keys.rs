//! Checks that the user may access the keys of the locks, and that no other program uses them.

use std::collections::BTreeSet;

use redis::{Cmd, FromRedisValue, aio::MultiplexedConnection, cmd, pipe};
use redlock_fifo::unstable::{Cause, ProbedServer, command_failure, keys_of_name};

use super::report::Report;
use crate::args::NodeArgs;

/// How many wrong keys of one server are listed.
const MOST_LISTED: usize = 20;

/// The types of a lock's or a semaphore's four keys, in the order of [`keys_of_name`].
const TYPES: [&str; 4] = ["string", "zset", "zset", "string"];

/// The reply to `PTTL` for a key without an expiry.
const NO_EXPIRY: i64 = -1;

/// Lua's numbers are exact below this.
const COUNTER_LIMIT: u64 = (1 << 53) - 1;

/// A key on the server, and the type that the crate would give it.
struct Key {
    name: String,
    expected_type: &'static str,
}

/// Checks the keys on one server.
pub(super) struct Checker<'a> {
    pub(super) connection: MultiplexedConnection,
    pub(super) server: &'a ProbedServer,
    pub(super) nodes: &'a NodeArgs,
    pub(super) report: &'a mut Report,
    /// Whether the clients use one counter for all names.
    pub(super) shares_counter: bool,
}

impl Checker<'_> {
    /// Checks the keys of `names`, and of all names that have a key on the server. The scan ends
    /// early once [`MOST_LISTED`] keys are wrong.
    pub(super) async fn check(&mut self, names: &[String]) -> Result<(), Cause> {
        let has_access = self.check_access(names).await?;
        if !has_access {
            return Ok(());
        }

        let mut wrong = 0;
        if self.shares_counter {
            let counter = Key {
                name: self.with_hash_tag(&self.server.shared_counter),
                expected_type: "string",
            };
            wrong += self.check_keys(&[counter]).await?;
        }

        let mut checked: BTreeSet<String> = names.iter().cloned().collect();
        wrong += self.check_names(&checked).await?;

        let mut cursor = 0;
        while wrong < MOST_LISTED {
            let (next_cursor, mut found) = self.scan(cursor).await?;
            found.retain(|name| !checked.contains(name));
            wrong += self.check_names(&found).await?;
            checked.extend(found);

            if next_cursor == 0 {
                break;
            }
            cursor = next_cursor;
        }
        Ok(())
    }

    /// Reports the first key that the user may not write. Returns whether there is none.
    async fn check_access(&mut self, names: &[String]) -> Result<bool, Cause> {
        let keys = self.needed_keys(names);
        let Some(denied) = self.first_denied(keys).await? else {
            return Ok(true);
        };

        let problem = format!("the user may not access the key {denied}");
        let advice = "Check --key-prefix, and allow ~PREFIX* and ~{PREFIX*. If the user may lock \
                      only some names, pass those to doctor.";
        if names.is_empty() {
            // The name was made up, and the user may be limited to other names on purpose.
            self.report.warning("rights", problem, advice);
        } else {
            self.report.error("rights", problem, advice);
        }
        Ok(false)
    }

    /// All keys that a client needs to lock `names`. Without names, a made-up one stands for all
    /// under the prefix.
    fn needed_keys(&self, names: &[String]) -> Vec<String> {
        let mut keys = Vec::new();
        for name in names {
            keys.extend(keys_of_name(&self.nodes.key_prefix, name));
        }
        if names.is_empty() {
            keys.extend(keys_of_name(&self.nodes.key_prefix, "any-name"));
        }

        // A replicated server also keeps a record of its clients, for the next failover.
        if let Some(terms) = &self.server.terms {
            keys.extend_from_slice(&terms.record_keys);
        }
        if self.shares_counter {
            keys.push(self.server.shared_counter.clone());
        }

        keys.iter().map(|key| self.with_hash_tag(key)).collect()
    }

    /// The first of `keys` that the user may not write. This changes no key.
    async fn first_denied(&mut self, keys: Vec<String>) -> Result<Option<String>, Cause> {
        // A script must have full access to its keys, even if it does nothing.
        let mut load = cmd("SCRIPT");
        load.arg(&["LOAD", "return 0"]);
        let hash: String = self.query(&load, "script|load").await?;

        for key in keys {
            let mut call = cmd("EVALSHA");
            call.arg(&hash).arg(1).arg(&key);
            match call.exec_async(&mut self.connection).await {
                Ok(()) => {}
                Err(error) if error.code() == Some("NOPERM") => return Ok(Some(key)),
                Err(error) => return Err(command_failure(&error, "evalsha")),
            }
        }
        Ok(None)
    }

    /// Scans one page of the server's keys. Returns the next cursor, which is 0 after the last
    /// page, and the names that those keys belong to.
    async fn scan(&mut self, cursor: u64) -> Result<(u64, BTreeSet<String>), Cause> {
        let mut scan = cmd("SCAN");
        scan.arg(cursor)
            .arg(&["MATCH", "*:redlock-fifo:*", "COUNT", "1000"]);
        let (next_cursor, keys): (u64, Vec<Vec<u8>>) = self.query(&scan, "scan").await?;

        let keys = keys.iter().filter_map(|key| str::from_utf8(key).ok());
        let names = keys.filter_map(|key| self.name_of(key)).collect();
        Ok((next_cursor, names))
    }

    /// The name that `key` belongs to, if it is one of the crate's keys under the prefix.
    fn name_of(&self, key: &str) -> Option<String> {
        let key = key.strip_prefix(&self.server.tag)?;
        let (stem, _kind) = key.rsplit_once(":redlock-fifo:")?;

        // Braces around the stem may be the crate's, or part of the name, so try both readings.
        let unbraced = stem
            .strip_prefix('{')
            .and_then(|rest| rest.strip_suffix('}'));
        for stem in unbraced.into_iter().chain([stem]) {
            let prefixed_name = stem.strip_suffix(":redlock-fifo:permits").unwrap_or(stem);
            if let Some(name) = prefixed_name.strip_prefix(&self.nodes.key_prefix)
                && keys_of_name(&self.nodes.key_prefix, name)
                    .iter()
                    .any(|derived| derived == key)
            {
                return Some(name.to_owned());
            }
        }
        None
    }

    /// Reports the wrong keys of the locks and semaphores `names`, and returns their number.
    async fn check_names(&mut self, names: &BTreeSet<String>) -> Result<usize, Cause> {
        let mut keys = Vec::new();
        for name in names {
            // The lock's four keys are followed by the semaphore's.
            let types = TYPES.into_iter().cycle();
            let derived = keys_of_name(&self.nodes.key_prefix, name);
            for (key, expected_type) in derived.iter().zip(types) {
                keys.push(Key {
                    name: self.with_hash_tag(key),
                    expected_type,
                });
            }
        }
        self.check_keys(&keys).await
    }

    /// Reports the `keys` that the crate cannot have written, and returns their number.
    async fn check_keys(&mut self, keys: &[Key]) -> Result<usize, Cause> {
        if keys.is_empty() {
            return Ok(0);
        }

        let mut queries = pipe();
        for key in keys {
            queries.cmd("TYPE").arg(&key.name);
            queries.cmd("PTTL").arg(&key.name);
        }
        let outcome = queries.query_async(&mut self.connection).await;
        let replies: Vec<(String, i64)> =
            outcome.map_err(|error| command_failure(&error, "type"))?;

        let mut problems = Vec::new();
        for (key, (found_type, ttl)) in keys.iter().zip(replies) {
            if let Some(problem) = self.problem_of(key, &found_type, ttl).await? {
                problems.push(problem);
            }
        }

        let advice = "If the key holds another program's data, set key_prefix. If it is another \
                      library's lock, see the manual's page \"Migrating\". Delete it only if no \
                      program uses it.";
        for problem in problems.iter().take(MOST_LISTED) {
            self.report.error("keys", problem, advice);
        }
        Ok(problems.len())
    }

    /// What is wrong with `key`, given the replies to `TYPE` and `PTTL`.
    async fn problem_of(
        &mut self,
        key: &Key,
        found_type: &str,
        ttl: i64,
    ) -> Result<Option<String>, Cause> {
        let Key {
            name,
            expected_type,
        } = key;
        if found_type == "none" {
            return Ok(None);
        }
        if found_type != *expected_type {
            return Ok(Some(format!(
                "the key {name} is a {found_type}, not a {expected_type}"
            )));
        }

        // Locks and counters are strings, and the crate gives each of them an expiry.
        if found_type != "string" {
            return Ok(None);
        }
        if ttl == NO_EXPIRY {
            return Ok(Some(format!("the key {name} never expires")));
        }
        if name.ends_with(":redlock-fifo:seq") && self.is_bad_counter(name).await? {
            return Ok(Some(format!("the key {name} is not a number below 2^53")));
        }
        Ok(None)
    }

    /// Whether `key` has a value that the scripts cannot use as a counter.
    async fn is_bad_counter(&mut self, key: &str) -> Result<bool, Cause> {
        let mut get = cmd("GET");
        get.arg(key);
        let value: Option<Vec<u8>> = self.query(&get, "get").await?;
        let Some(value) = value else {
            // The key has expired since its type was read.
            return Ok(false);
        };

        let number = String::from_utf8_lossy(&value).parse::<u64>();
        let is_usable = number.is_ok_and(|number| number < COUNTER_LIMIT);
        Ok(!is_usable)
    }

    /// Runs `command`. `name` is what an ACL calls it.
    async fn query<T: FromRedisValue>(&mut self, command: &Cmd, name: &str) -> Result<T, Cause> {
        let outcome = command.query_async(&mut self.connection).await;
        outcome.map_err(|error| command_failure(&error, name))
    }

    /// `key` as the server stores it: in a cluster, it has a hash tag in front.
    fn with_hash_tag(&self, key: &str) -> String {
        format!("{}{key}", self.server.tag)
    }
}
