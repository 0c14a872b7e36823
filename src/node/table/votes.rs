//! The lock key and the votes of one resource on a memory node; see `scripts/votes.lua`.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::holder::{SHARED, is_shared};

/// Replaces the holder id of a vote that was taken away, until that vote expires.
const TAKEN_AWAY: &str = "taken away";

/// One exclusive vote, or any number of shared ones. Times are in milliseconds of the node's clock.
#[derive(Clone, Debug, Default)]
pub(super) struct Votes {
    /// The value of the lock key, and when it expires.
    key: Option<(Arc<str>, u64)>,
    /// When each shared vote ends.
    readers: BTreeMap<Arc<str>, u64>,
    /// The same votes, the longest first.
    by_end: BTreeSet<(Reverse<u64>, Arc<str>)>,
}

impl Votes {
    pub(super) fn key(&self) -> Option<&(Arc<str>, u64)> {
        self.key.as_ref()
    }

    /// The readers, each with the end of its vote, the longest first.
    pub(super) fn readers(&self) -> impl Iterator<Item = (&Arc<str>, u64)> {
        self.by_end.iter().map(|(Reverse(ends), id)| (id, *ends))
    }

    /// Every id that has a vote.
    pub(super) fn holders(&self) -> impl Iterator<Item = &Arc<str>> {
        let exclusive = self.key.iter().filter(|_| !self.is_shared()).map(|(id, _)| id);
        exclusive.chain(self.readers().map(|(id, _)| id))
    }

    pub(super) fn is_free(&self) -> bool {
        self.key.is_none()
    }

    pub(super) fn is_shared(&self) -> bool {
        !self.readers.is_empty()
    }

    /// Whether some request could still get a vote.
    pub(super) fn is_open(&self) -> bool {
        self.is_free() || self.is_shared()
    }

    /// Whether `id` could get a vote.
    pub(super) fn is_open_to(&self, id: &str) -> bool {
        self.is_free() || self.is_shared() && is_shared(id)
    }

    /// When the vote of `id` ends, if it has one.
    pub(super) fn end_of(&self, id: &str) -> Option<u64> {
        match &self.key {
            Some((holder, ends)) if **holder == *id => Some(*ends),
            _ => self.readers.get(id).copied(),
        }
    }

    /// Gives `id` a vote until `ends`, or moves the end of the vote that it has.
    pub(super) fn give(&mut self, id: &Arc<str>, ends: u64) {
        if is_shared(id) { self.add_reader(id, ends) } else { self.set(id, ends) }
    }

    /// Overwrites the lock key.
    pub(super) fn set(&mut self, value: &Arc<str>, ends: u64) {
        *self = Self { key: Some((value.clone(), ends)), ..Self::default() };
    }

    /// Deletes the lock key. The shared votes go with it, or they would come back with the next reader.
    pub(super) fn delete(&mut self) {
        *self = Self::default();
    }

    /// Makes the vote of `id` last for at least `span`. Returns the time left, or `None` if `id` has no vote.
    pub(super) fn prolong(&mut self, id: &Arc<str>, now: u64, span: u64) -> Option<u64> {
        let ends = self.end_of(id)?.max(now + span);
        self.give(id, ends);
        Some(ends - now)
    }

    /// Ends the vote of `id`; false if it had none.
    pub(super) fn remove(&mut self, id: &str) -> bool {
        if self.end_of(id).is_none() {
            return false;
        }
        match self.readers.remove_entry(id) {
            Some((id, ends)) => {
                self.by_end.remove(&(Reverse(ends), id));
                self.sync_shared_key();
            }
            None => self.delete(),
        }
        true
    }

    /// See `scripts/take_away.lua`.
    pub(super) fn take_away(&mut self, id: &str, at_once: bool) -> bool {
        let Some(ends) = self.end_of(id) else {
            return false;
        };
        let is_reader = self.readers.contains_key(id);
        self.remove(id);
        if !at_once && is_reader {
            let id = id.strip_prefix("taken away:").unwrap_or(id);
            self.add_reader(&format!("{TAKEN_AWAY}:{id}").into(), ends);
        } else if !at_once {
            self.set(&TAKEN_AWAY.into(), ends);
        }
        true
    }

    /// Whether the shared vote of `id` was taken away, and has not run out yet.
    pub(super) fn is_taken_away(&self, id: &str) -> bool {
        self.readers.contains_key(&*format!("{TAKEN_AWAY}:{id}"))
    }

    /// Drops the votes that have ended.
    pub(super) fn expire(&mut self, now: u64) {
        if self.key.as_ref().is_some_and(|(_, ends)| *ends <= now) {
            self.delete();
        }
        while let Some((_, id)) = self.by_end.last().filter(|(Reverse(ends), _)| *ends <= now) {
            self.readers.remove(id);
            self.by_end.pop_last();
        }
    }

    fn add_reader(&mut self, id: &Arc<str>, ends: u64) {
        if let Some(before) = self.readers.insert(id.clone(), ends) {
            self.by_end.remove(&(Reverse(before), id.clone()));
        }
        self.by_end.insert((Reverse(ends), id.clone()));
        self.sync_shared_key();
    }

    /// Makes the lock key end with the longest shared vote (S6), and frees it if there is none.
    fn sync_shared_key(&mut self) {
        self.key = self.by_end.first().map(|(Reverse(ends), _)| (SHARED.into(), *ends));
    }
}
