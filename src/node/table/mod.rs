//! What a memory node stores, and the scripts' semantics over it.
//!
//! Each method does what the script of its name does, step by step. The differential test feeds both the same
//! operations, so the methods and the scripts must change together.

mod ids;
mod slot;
mod votes;

use std::{collections::HashMap, sync::Arc};

use crate::message::{CallParams, Command, Incarnation, Reply, Report, Used, millis_up};
use slot::Slot;

/// Everything on one node, by lock key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table {
    slots: HashMap<String, Slot>,
}

/// What each call carries besides its commands.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Header {
    /// The node's clock, in microseconds.
    pub(crate) micros: u64,
    /// For `start` and `floor`, see [`CallParams`].
    pub(crate) start: u64,
    pub(crate) floor: u64,
    /// This and the following fields are in milliseconds.
    pub(crate) keep: u64,
    pub(crate) unheard: u64,
    pub(crate) waiter_ttl: u64,
}

impl Header {
    /// Builds the header for a call that runs at `micros` on the node's clock.
    pub(crate) fn of(micros: u64, params: &CallParams, incarnation: &Incarnation) -> Self {
        Self {
            micros,
            start: params.start,
            floor: params.floor(incarnation),
            keep: millis_up(params.keep),
            unheard: millis_up(params.unheard),
            waiter_ttl: millis_up(params.waiter_ttl),
        }
    }

    fn now(&self) -> u64 {
        self.micros / 1000
    }

    /// The initial value of a counter.
    fn start(&self) -> u64 {
        if self.start == 0 { self.micros } else { self.start }
    }
}

/// Sends a push, and returns whether it had a subscriber; `None` if that is unknown.
pub(crate) type Publish<'a> = &'a mut dyn FnMut(&Push) -> Option<bool>;

/// Notifies a waiter of a handoff. Zeros in `waiter_end` and `seq` ask the waiter to poll.
#[derive(Debug)]
pub(crate) struct Push {
    pub(crate) channel: String,
    pub(crate) id: Arc<str>,
    pub(crate) waiter_end: u64,
    pub(crate) seq: u64,
}

impl Table {
    pub(crate) fn carry_out(
        &mut self,
        header: Header,
        command: &Command,
        publish: Publish<'_>,
    ) -> Reply {
        self.with(command.resource().lock_key(), header, |slot| match command {
            Command::Enqueue(ask) => Reply::Enqueued(slot.enqueue(header, ask, publish)),
            Command::Extend(ask) => Reply::Extended(slot.extend(header, ask, publish)),
            Command::Release(ask) => Reply::Released(slot.release(header, ask.id.text(), publish)),
        })
    }

    pub(crate) fn inspect(&mut self, header: Header, lock: &str) -> Report {
        self.with(lock, header, |slot| slot.report(header.now()))
    }

    /// Returns all names in one page, since a memory node has no need to scan in steps.
    pub(crate) fn resources(&mut self, header: Header, prefix: &str) -> Used {
        let in_use = self.residue(header.micros).into_iter();
        let counted = |lock: &String| self.slots.get(lock).is_some_and(Slot::has_counter);
        let locks = in_use.filter(|lock| lock.starts_with(prefix) && counted(lock)).collect();
        Used { locks, next: None }
    }

    pub(crate) fn take_away(
        &mut self,
        header: Header,
        lock: &str,
        id: &str,
        at_once: bool,
    ) -> bool {
        self.with(lock, header, |slot| slot.votes.take_away(id, at_once))
    }

    /// The bare command `SET key value NX PX ttl` of other Redlock clients; true if it was set.
    pub(crate) fn set_nx(&mut self, header: Header, lock: &str, value: &str, ttl: u64) -> bool {
        self.with(lock, header, |slot| {
            let free = slot.votes.is_free();
            if free {
                slot.votes.set(&value.into(), header.now().saturating_add(ttl));
            }
            free
        })
    }

    /// A plain `DEL key`, as sent by an operator or another client.
    pub(crate) fn delete(&mut self, lock: &str) {
        if let Some(slot) = self.slots.get_mut(lock) {
            slot.votes.delete();
        }
    }

    pub(crate) fn clear(&mut self) {
        self.slots.clear();
    }

    /// The resources that have a holder or a waiter. Counters are ignored, because they are meant to outlive both.
    pub(crate) fn residue(&mut self, micros: u64) -> Vec<String> {
        self.slots.retain(|_, slot| !slot.expire(micros / 1000));
        let used = |slot: &Slot| !slot.votes.is_free() || !slot.queue.is_empty();
        let mut keys: Vec<String> =
            self.slots.iter().filter(|(_, slot)| used(slot)).map(|(key, _)| key.clone()).collect();
        keys.sort();
        keys
    }

    fn with<T>(&mut self, lock: &str, header: Header, act: impl FnOnce(&mut Slot) -> T) -> T {
        let slot = self.slots.entry(lock.to_owned()).or_default();
        slot.expire(header.now());
        let answer = act(slot);
        if slot.is_empty() {
            self.slots.remove(lock);
        }
        answer
    }
}
