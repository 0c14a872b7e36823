//! The keys of a memory node, and the Redis commands that the scripts run on them.
//!
//! A store is plain data, so a test can clone, compare and restore it. It has no clock: each method
//! gets the time, in milliseconds. Only the options that the scripts use are supported, and scores
//! are whole numbers. A differential test compares the results with those of a real server.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use redis::Value;

use super::resp::{bulk, count};

const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";
const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";
const BAD_EXPIRY: &str = "ERR invalid expire time";
const UNSUPPORTED: &str = "ERR memory nodes do not support this command or option";

/// A command's result, or the message of its error reply.
pub(crate) type Outcome<T = Value> = Result<T, &'static str>;

/// A score and a member of a sorted set.
pub(crate) type Member = (i64, Arc<str>);

/// All keys of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Store {
    keys: BTreeMap<String, StoredKey>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct StoredKey {
    data: Data,
    /// The key is gone from this millisecond on. Some servers keep it for one more, but clients may
    /// not rely on that.
    expires: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Data {
    Text(String),
    Sorted(SortedSet),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct SortedSet {
    /// In order, so that a member's index is its rank.
    members: Vec<Member>,
    scores: BTreeMap<Arc<str>, i64>,
}

static EMPTY: SortedSet = SortedSet {
    members: Vec::new(),
    scores: BTreeMap::new(),
};

impl Store {
    /// Runs one command.
    pub(crate) fn command(&mut self, now: i64, words: &[&str]) -> Outcome {
        match *words {
            // Any key.
            ["DEL", key] => Ok(self.del(now, key)),
            ["EXISTS", ref keys @ ..] => Ok(self.exists(now, keys)),
            ["PTTL", key] => Ok(Value::Int(self.ttl(now, key))),
            ["PEXPIRE", key, duration] => self.pexpire(now, key, integer(duration)?),
            ["PEXPIREAT", key, time] => Ok(self.pexpireat(now, key, integer(time)?)),
            ["SCAN", _, "COUNT", _] => Ok(self.scan(now)),
            ["FLUSHALL"] => {
                self.keys.clear();
                Ok(Value::Okay)
            }

            // Strings.
            ["GET", key] => Ok(self.get(now, key)?.map_or(Value::Nil, bulk)),
            ["GETRANGE", key, "0", last] => self.getrange(now, key, last),
            ["SET", key, value, ref options @ ..] => self.set(now, key, value, options),

            // Reading sorted sets.
            ["ZCARD", key] => Ok(count(self.members(now, key)?.len())),
            ["ZSCORE", key, member] => {
                let score = self.sorted(now, key)?.scores.get(member);
                Ok(score.map_or(Value::Nil, bulk))
            }
            ["ZRANK", key, member] => {
                let rank = self.sorted(now, key)?.rank(member);
                Ok(rank.map_or(Value::Nil, count))
            }
            ["ZRANGE", key, first, last, ref options @ ..] => {
                let set = self.sorted(now, key)?;
                let range = set.by_rank(integer(first)?, integer(last)?);
                list(&set.members[range], options)
            }
            ["ZRANGEBYSCORE", key, min, max, "LIMIT", "0", limit] => {
                let set = self.sorted(now, key)?;
                let range = set.by_score(score(min)?, score(max)?);
                let members = limited(&set.members[range], integer(limit)?);
                list(members, &[])
            }

            // Changing sorted sets.
            ["ZADD", key, new_score, member] => {
                let new_score = score(new_score)?;
                self.change_sorted(now, key, |set| set.insert(new_score, member).into())
            }
            // Only the handshake uses `XX`, to test its permission with a member that never exists.
            ["ZADD", key, "XX", _, member] => match self.sorted(now, key)?.rank(member) {
                None => Ok(count(0)),
                Some(_) => Err(UNSUPPORTED),
            },
            ["ZREM", key, ref members @ ..] => {
                self.change_sorted(now, key, |set| set.remove_all(members))
            }
            ["ZREMRANGEBYSCORE", key, min, max] => {
                let min = score(min)?;
                let max = score(max)?;
                self.change_sorted(now, key, |set| set.remove_by_score(min, max))
            }

            _ => Err(UNSUPPORTED),
        }
    }

    /// Repeats a write of the primary, whose duration counts from `start`. A replica lets no key
    /// expire by itself, but waits for the primary's `DEL`.
    pub(super) fn replay(&mut self, start: i64, words: &[&str]) {
        // At time 0, no key has expired.
        let _ = self.command(0, words);

        if let ["SET", key, .., "PX", _] | ["PEXPIRE", key, _] = *words
            && let Some(entry) = self.keys.get_mut(key)
        {
            entry.shift_expiry(start);
        }
    }

    /// Whether `key` has expired, but is still stored.
    pub(super) fn has_expired(&self, now: i64, key: &str) -> bool {
        self.keys.get(key).is_some_and(|entry| !entry.is_alive(now))
    }

    /// Whether a command may change keys.
    pub(crate) fn is_write(words: &[&str]) -> bool {
        matches!(
            words.first().copied(),
            Some(
                "SET"
                    | "DEL"
                    | "FLUSHALL"
                    | "PEXPIRE"
                    | "PEXPIREAT"
                    | "ZADD"
                    | "ZREM"
                    | "ZREMRANGEBYSCORE"
            )
        )
    }

    /// Moves some keys to another store, as a cluster does with those of a hash slot.
    #[cfg(test)]
    pub(crate) fn take(&mut self, is_moved: impl Fn(&str) -> bool) -> Self {
        let all = std::mem::take(&mut self.keys);
        let (moved, kept) = all.into_iter().partition(|(key, _)| is_moved(key));
        self.keys = kept;
        Self { keys: moved }
    }

    /// Copies all keys of `other` into this store, and adds `shift` to their expiries.
    #[cfg(test)]
    pub(crate) fn merge(&mut self, other: &Self, shift: i64) {
        for (key, mut entry) in other.keys.clone() {
            entry.shift_expiry(shift);
            self.keys.insert(key, entry);
        }
    }

    /// All keys that have not expired, in order.
    pub(crate) fn keys(&self, now: i64) -> impl Iterator<Item = &str> {
        self.keys
            .iter()
            .filter(move |(_, entry)| entry.is_alive(now))
            .map(|(key, _)| key.as_str())
    }

    /// `GET key`.
    pub(crate) fn get(&self, now: i64, key: &str) -> Outcome<Option<&str>> {
        match self.entry(now, key).map(|entry| &entry.data) {
            None => Ok(None),
            Some(Data::Text(text)) => Ok(Some(text)),
            Some(Data::Sorted(_)) => Err(WRONG_TYPE),
        }
    }

    /// `DEL key`.
    pub(crate) fn delete(&mut self, key: &str) {
        self.keys.remove(key);
    }

    /// `PTTL key`: -2 if there is no such key, and -1 if it has no expiry.
    pub(crate) fn ttl(&self, now: i64, key: &str) -> i64 {
        let Some(entry) = self.entry(now, key) else {
            return -2;
        };
        entry.expires.map_or(-1, |expires| expires - now)
    }

    /// The members of a sorted set, in order.
    pub(crate) fn members(&self, now: i64, key: &str) -> Outcome<&[Member]> {
        Ok(&self.sorted(now, key)?.members)
    }

    /// The key, unless it is missing or has expired.
    fn entry(&self, now: i64, key: &str) -> Option<&StoredKey> {
        self.keys.get(key).filter(|entry| entry.is_alive(now))
    }

    /// The reply to `DEL key`, which does not count a key that has expired.
    fn del(&mut self, now: i64, key: &str) -> Value {
        let existed = self.entry(now, key).is_some();
        self.delete(key);
        Value::Int(existed.into())
    }

    /// `EXISTS keys…`.
    fn exists(&self, now: i64, keys: &[&str]) -> Value {
        let existing = keys.iter().filter_map(|key| self.entry(now, key));
        count(existing.count())
    }

    /// `PEXPIRE key duration`.
    fn pexpire(&mut self, now: i64, key: &str, duration: i64) -> Outcome {
        let expires = now.checked_add(duration).ok_or(BAD_EXPIRY)?;
        Ok(self.pexpireat(now, key, expires))
    }

    /// `PEXPIREAT key expires`. Replies 1 if the key exists, and 0 otherwise.
    fn pexpireat(&mut self, now: i64, key: &str, expires: i64) -> Value {
        match self.keys.get_mut(key) {
            Some(entry) if entry.is_alive(now) => {
                entry.expires = Some(expires);
                count(1)
            }
            _ => count(0),
        }
    }

    /// `SCAN`. One page covers all keys, so the next cursor is always 0.
    fn scan(&self, now: i64) -> Value {
        let keys = self.keys(now).map(bulk).collect();
        Value::Array(vec![bulk("0"), Value::Array(keys)])
    }

    /// `GETRANGE key 0 last`: the bytes up to and including the index `last`.
    fn getrange(&self, now: i64, key: &str, last: &str) -> Outcome {
        let text = self.get(now, key)?.unwrap_or_default();
        let last =
            usize::try_from(integer(last)?).map_err(|_| "ERR a negative index is not imitated")?;
        let length = last.saturating_add(1);
        Ok(Value::BulkString(text.bytes().take(length).collect()))
    }

    /// `SET key value [NX | XX] [PX duration | KEEPTTL]`.
    fn set(&mut self, now: i64, key: &str, value: &str, options: &[&str]) -> Outcome {
        let old = self.entry(now, key);
        let (is_allowed, expiry) = match options {
            ["NX", expiry @ ..] => (old.is_none(), expiry),
            ["XX", expiry @ ..] => (old.is_some(), expiry),
            expiry => (true, expiry),
        };

        // As in Redis, a bad expiry is an error even if the condition fails.
        let expires = match *expiry {
            [] => None,
            ["KEEPTTL"] => old.and_then(|old| old.expires),
            ["PX", duration] => {
                let duration = positive_millis(duration)?;
                Some(now.checked_add(duration).ok_or(BAD_EXPIRY)?)
            }
            _ => return Err(UNSUPPORTED),
        };
        if !is_allowed {
            return Ok(Value::Nil);
        }

        let data = Data::Text(value.to_owned());
        self.keys
            .insert(key.to_owned(), StoredKey { data, expires });
        Ok(Value::Okay)
    }

    /// The sorted set `key`. A missing key reads as an empty set.
    fn sorted(&self, now: i64, key: &str) -> Outcome<&SortedSet> {
        match self.entry(now, key).map(|entry| &entry.data) {
            None => Ok(&EMPTY),
            Some(Data::Sorted(set)) => Ok(set),
            Some(Data::Text(_)) => Err(WRONG_TYPE),
        }
    }

    /// Applies `change` to the sorted set `key`, and replies with the count that it returns. A
    /// missing key starts as an empty set without an expiry.
    fn change_sorted(
        &mut self,
        now: i64,
        key: &str,
        change: impl FnOnce(&mut SortedSet) -> usize,
    ) -> Outcome {
        // Check the type first, so that a string is not removed below.
        self.sorted(now, key)?;

        let old = self.keys.remove(key).filter(|entry| entry.is_alive(now));
        let expires = old.as_ref().and_then(|entry| entry.expires);
        let mut set = match old.map(|entry| entry.data) {
            Some(Data::Sorted(set)) => set,
            _ => SortedSet::default(),
        };

        let changed = change(&mut set);
        debug_assert_eq!(set.members.len(), set.scores.len());

        // As in Redis, a set exists only while it has members.
        if !set.members.is_empty() {
            let data = Data::Sorted(set);
            self.keys
                .insert(key.to_owned(), StoredKey { data, expires });
        }
        Ok(count(changed))
    }
}

impl StoredKey {
    fn is_alive(&self, now: i64) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }

    fn shift_expiry(&mut self, millis: i64) {
        self.expires = self.expires.map(|expires| expires.saturating_add(millis));
    }
}

impl SortedSet {
    fn rank(&self, member: &str) -> Option<usize> {
        let score = *self.scores.get(member)?;
        Some(self.index(score, member))
    }

    /// Where a member with this score is, or would be.
    fn index(&self, score: i64, member: &str) -> usize {
        self.members
            .partition_point(|(other_score, other)| (*other_score, &**other) < (score, member))
    }

    /// Adds a member or changes its score. Returns whether the member is new.
    fn insert(&mut self, score: i64, member: &str) -> bool {
        let is_new = !self.remove(member);

        let index = self.index(score, member);
        let member = Arc::<str>::from(member);
        self.scores.insert(member.clone(), score);
        self.members.insert(index, (score, member));
        is_new
    }

    /// Removes a member. Returns whether it was there.
    fn remove(&mut self, member: &str) -> bool {
        let Some(rank) = self.rank(member) else {
            return false;
        };
        self.members.remove(rank);
        self.scores.remove(member);
        true
    }

    /// Removes `members`. Returns how many of them were there.
    fn remove_all(&mut self, members: &[&str]) -> usize {
        let size_before = self.members.len();
        for member in members {
            self.remove(member);
        }
        size_before - self.members.len()
    }

    /// Removes the members with a score from `min` to `max`. Returns their number.
    fn remove_by_score(&mut self, min: i64, max: i64) -> usize {
        let range = self.by_score(min, max);
        for (_, member) in self.members.drain(range.clone()) {
            self.scores.remove(&member);
        }
        range.len()
    }

    /// The indices from rank `first` to rank `last`. Negative ranks count from the end.
    fn by_rank(&self, first: i64, last: i64) -> Range<usize> {
        let length = self.members.len() as i64;
        let from_start = |rank| if rank < 0 { rank + length } else { rank };

        let end = from_start(last).saturating_add(1).clamp(0, length);
        let start = from_start(first).clamp(0, end);
        start as usize..end as usize
    }

    /// The indices of the scores from `min` to `max`.
    fn by_score(&self, min: i64, max: i64) -> Range<usize> {
        let end = self.members.partition_point(|(score, _)| *score <= max);
        let start = self.members[..end].partition_point(|(score, _)| *score < min);
        start..end
    }
}

/// The first `limit` of `members`. As in Redis, a negative limit selects all.
fn limited(members: &[Member], limit: i64) -> &[Member] {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    members.get(..limit).unwrap_or(members)
}

/// The reply that lists `members`. With the option `WITHSCORES`, each is followed by its score.
fn list(members: &[Member], options: &[&str]) -> Outcome {
    let with_scores = match options {
        [] => false,
        ["WITHSCORES"] => true,
        _ => return Err(UNSUPPORTED),
    };

    let mut values = Vec::new();
    for (score, member) in members {
        values.push(bulk(member));
        if with_scores {
            values.push(bulk(score));
        }
    }
    Ok(Value::Array(values))
}

fn integer(text: &str) -> Outcome<i64> {
    text.parse().map_err(|_| NOT_AN_INTEGER)
}

/// Parses the argument of `PX`.
fn positive_millis(text: &str) -> Outcome<i64> {
    match text.parse() {
        Ok(millis) if millis > 0 => Ok(millis),
        _ => Err(BAD_EXPIRY),
    }
}

fn score(text: &str) -> Outcome<i64> {
    if text == "-inf" {
        Ok(i64::MIN)
    } else {
        integer(text)
    }
}
