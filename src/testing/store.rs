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
        Ok(match *words {
            ["GET", key] => self.get(now, key)?.map_or(Value::Nil, bulk),
            ["SET", key, value, ref options @ ..] => self.set(now, key, value, options)?,
            ["DEL", key] => {
                let existed = self.entry(now, key).is_some();
                self.delete(key);
                Value::Int(existed.into())
            }
            ["EXISTS", ref keys @ ..] => {
                count(keys.iter().filter_map(|it| self.entry(now, it)).count())
            }
            ["GETRANGE", key, "0", last] => {
                let text = self.get(now, key)?.unwrap_or_default().as_bytes();
                Value::BulkString(
                    text.iter()
                        .take(integer(last)? as usize + 1)
                        .copied()
                        .collect(),
                )
            }
            ["FLUSHALL"] => {
                self.keys.clear();
                Value::Okay
            }
            ["PTTL", key] => Value::Int(self.ttl(now, key)),
            ["PEXPIRE", key, duration] => {
                let expires = now.checked_add(integer(duration)?).ok_or(BAD_EXPIRY)?;
                let entry = self.keys.get_mut(key).filter(|entry| entry.is_alive(now));
                Value::Int(
                    entry
                        .map(|entry| entry.expires = Some(expires))
                        .is_some()
                        .into(),
                )
            }
            // One page covers all keys.
            ["SCAN", _, "COUNT", _] => Value::Array(vec![
                bulk("0"),
                Value::Array(self.keys(now).map(bulk).collect()),
            ]),
            ["ZCARD", key] => count(self.members(now, key)?.len()),
            ["ZSCORE", key, member] => {
                let score = self.sorted(now, key)?.scores.get(member);
                score.map_or(Value::Nil, bulk)
            }
            ["ZRANK", key, member] => self
                .sorted(now, key)?
                .rank(member)
                .map_or(Value::Nil, count),
            ["ZRANGE", key, first, last, ref options @ ..] => {
                let set = self.sorted(now, key)?;
                list(
                    &set.members[set.by_rank(integer(first)?, integer(last)?)],
                    options,
                )?
            }
            ["ZRANGEBYSCORE", key, min, max, "LIMIT", "0", most] => {
                let set = self.sorted(now, key)?;
                let members = &set.members[set.by_score(score(min)?, score(max)?)];
                let most = usize::try_from(integer(most)?).unwrap_or(usize::MAX);
                list(&members[..most.min(members.len())], &[])?
            }
            ["ZADD", key, new, member] => {
                let new = score(new)?;
                count(self.change_sorted(now, key, |set| set.insert(new, member).into())?)
            }
            ["ZADD", key, "XX", _, member] if self.sorted(now, key)?.rank(member).is_none() => {
                count(0)
            }
            ["ZREM", key, ref members @ ..] => count(self.change_sorted(now, key, |set| {
                members.iter().filter(|member| set.remove(member)).count()
            })?),
            ["ZREMRANGEBYSCORE", key, min, max] => {
                let (min, max) = (score(min)?, score(max)?);
                count(self.change_sorted(now, key, |set| {
                    let removed = set.members.drain(set.by_score(min, max));
                    removed
                        .filter_map(|(_, member)| set.scores.remove(&member))
                        .count()
                })?)
            }
            _ => return Err(UNSUPPORTED),
        })
    }

    /// Whether a command may change keys.
    pub(crate) fn is_write(words: &[&str]) -> bool {
        matches!(
            words,
            [
                "SET" | "DEL" | "FLUSHALL" | "PEXPIRE" | "ZADD" | "ZREM" | "ZREMRANGEBYSCORE",
                ..
            ]
        )
    }

    /// Moves some keys to another store, as a cluster does with those of a hash slot.
    #[cfg(test)]
    pub(crate) fn take(&mut self, is_moved: impl Fn(&str) -> bool) -> Self {
        let (moved, kept) = std::mem::take(&mut self.keys)
            .into_iter()
            .partition(|(key, _)| is_moved(key));
        self.keys = kept;
        Self { keys: moved }
    }

    #[cfg(test)]
    pub(crate) fn merge(&mut self, other: &Self) {
        self.keys.extend(other.keys.clone());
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
        self.entry(now, key).map_or(-2, |entry| {
            entry.expires.map_or(-1, |expires| expires - now)
        })
    }

    /// The members of a sorted set, in order.
    pub(crate) fn members(&self, now: i64, key: &str) -> Outcome<&[Member]> {
        Ok(&self.sorted(now, key)?.members)
    }

    fn entry(&self, now: i64, key: &str) -> Option<&StoredKey> {
        self.keys.get(key).filter(|entry| entry.is_alive(now))
    }

    fn set(&mut self, now: i64, key: &str, value: &str, options: &[&str]) -> Outcome {
        let old = self.entry(now, key);
        let (is_allowed, expiry) = match options {
            ["NX", expiry @ ..] => (old.is_none(), expiry),
            ["XX", expiry @ ..] => (old.is_some(), expiry),
            expiry => (true, expiry),
        };
        let positive = |text| integer(text).ok().filter(|number| *number > 0);
        let expires = match *expiry {
            [] => None,
            ["KEEPTTL"] => old.and_then(|old| old.expires),
            ["PX", duration] => Some(
                positive(duration)
                    .and_then(|it| it.checked_add(now))
                    .ok_or(BAD_EXPIRY)?,
            ),
            ["PXAT", at] => Some(positive(at).ok_or(BAD_EXPIRY)?),
            _ => return Err(UNSUPPORTED),
        };
        if !is_allowed {
            return Ok(Value::Nil);
        }
        self.keys.insert(
            key.to_owned(),
            StoredKey {
                data: Data::Text(value.to_owned()),
                expires,
            },
        );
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

    /// Changes the sorted set `key`. As in Redis, a set exists only while it has members.
    fn change_sorted(
        &mut self,
        now: i64,
        key: &str,
        change: impl FnOnce(&mut SortedSet) -> usize,
    ) -> Outcome<usize> {
        self.sorted(now, key)?;
        let (mut set, expires) = match self.keys.remove(key).filter(|entry| entry.is_alive(now)) {
            Some(StoredKey {
                data: Data::Sorted(set),
                expires,
            }) => (set, expires),
            _ => (SortedSet::default(), None),
        };
        let changed = change(&mut set);
        if !set.members.is_empty() {
            self.keys.insert(
                key.to_owned(),
                StoredKey {
                    data: Data::Sorted(set),
                    expires,
                },
            );
        }
        Ok(changed)
    }
}

impl StoredKey {
    fn is_alive(&self, now: i64) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }
}

impl SortedSet {
    fn rank(&self, member: &str) -> Option<usize> {
        self.scores
            .get(member)
            .map(|score| self.index(*score, member))
    }

    /// Where a member with this score is, or would be.
    fn index(&self, score: i64, member: &str) -> usize {
        self.members
            .partition_point(|(other, name)| (*other, &**name) < (score, member))
    }

    /// Adds a member or changes its score. Returns whether the member is new.
    fn insert(&mut self, score: i64, member: &str) -> bool {
        let is_new = !self.remove(member);
        let (index, member) = (self.index(score, member), Arc::<str>::from(member));
        self.scores.insert(member.clone(), score);
        self.members.insert(index, (score, member));
        is_new
    }

    /// Returns whether the member was there.
    fn remove(&mut self, member: &str) -> bool {
        let Some(rank) = self.rank(member) else {
            return false;
        };
        self.members.remove(rank);
        self.scores.remove(member);
        true
    }

    /// The indices from rank `first` to rank `last`. Negative ranks count from the end.
    fn by_rank(&self, first: i64, last: i64) -> Range<usize> {
        let length = self.members.len() as i64;
        let from_start = |rank| if rank < 0 { rank + length } else { rank };
        let end = from_start(last).saturating_add(1).clamp(0, length);
        from_start(first).clamp(0, end) as usize..end as usize
    }

    /// The indices of the scores from `min` to `max`.
    fn by_score(&self, min: i64, max: i64) -> Range<usize> {
        let end = self.members.partition_point(|(score, _)| *score <= max);
        self.members[..end].partition_point(|(score, _)| *score < min)..end
    }
}

fn list(members: &[Member], options: &[&str]) -> Outcome {
    let members = members.iter();
    Ok(Value::Array(match options {
        [] => members.map(|(_, member)| bulk(member)).collect(),
        ["WITHSCORES"] => members
            .flat_map(|(score, member)| [bulk(member), bulk(score)])
            .collect(),
        _ => return Err(UNSUPPORTED),
    }))
}

fn integer(text: &str) -> Outcome<i64> {
    text.parse().map_err(|_| NOT_AN_INTEGER)
}

fn score(text: &str) -> Outcome<i64> {
    if text == "-inf" {
        Ok(i64::MIN)
    } else {
        integer(text)
    }
}
