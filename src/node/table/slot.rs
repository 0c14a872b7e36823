//! One resource on a memory node: what the scripts do with its four keys.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use super::{
    Header, Publish,
    ids::{channel, tell},
    votes::Votes,
};
use crate::message::{
    Enqueue, Enqueued, Extend, Extended, MAX_REPORTED, Released, Report, Waiting, millis_up,
};

/// The longest that a vote from the queue lasts, in milliseconds.
const LONGEST_VOTE: u64 = 3_600_000;

/// The maximum number of waiters that one call drops, skips or cuts short.
const DEAD_AT_ONCE: usize = 1000;

#[derive(Clone, Debug, Default)]
pub(super) struct Slot {
    pub(super) votes: Votes,
    /// Numbers and holder ids, sorted.
    pub(super) queue: VecDeque<(u64, Arc<str>)>,
    waiters: BTreeMap<Arc<str>, Waiter>,
    waiter_ends: BTreeSet<(u64, Arc<str>)>,
    /// When the `queue` and `waiters` keys expire.
    line_ends: u64,
    seq: Option<(u64, u64)>,
}

#[derive(Clone, Copy, Debug)]
struct Waiter {
    number: u64,
    waiter_end: u64,
}

impl Slot {
    pub(super) fn enqueue(
        &mut self,
        header: Header,
        ask: &Enqueue,
        publish: Publish<'_>,
    ) -> Enqueued {
        let id = ask.id.text();
        let ttl = millis_up(ask.ttl);
        let own = ttl.min(header.waiter_ttl);
        if ask.gives_back {
            self.votes.remove(id);
        }
        if ask.gives_back && ask.number.is_none() {
            self.forget(id);
        }
        if let Some(left) = self.votes.prolong(id, header.now(), own) {
            let outranked = match (ask.number, self.queue.front()) {
                (Some(number), Some((first, head))) => (first, head) < (&number, id),
                _ => false,
            };
            return Enqueued::Voted {
                seq: self.count(header, Some(ask.number.unwrap_or(0))),
                left: millis(left),
                outranked,
            };
        }
        self.drop_dead(header.now());
        let mine = self.waiters.get(id).map(|waiter| waiter.number);
        // A repeated first round keeps the number it already has.
        let asked = ask.number.or(mine);
        if asked.is_none() {
            self.settle(header, None, publish);
            // Check the queue too: a live waiter may be behind more dead ones than one call drops (F4).
            if self.votes.is_open_to(id) && self.queue.is_empty() && !ask.gives_back {
                // A reader that joins others leaves the counter alone.
                let seq = self.count(header, self.votes.is_shared().then_some(0));
                self.votes.give(id, header.now() + ttl);
                return Enqueued::Voted { seq, left: millis(ttl), outranked: false };
            }
            let waiting = self.queue.len() as u64;
            // A request outside the line that gives back must leave the freed place to the next request (L1).
            let no_room = ask.gives_back || ask.room.is_some_and(|room| waiting >= room);
            if no_room {
                return Enqueued::Full { waiting, holder_ttl: self.holder_ttl(header.now()) };
            }
        }
        let seq = self.count(header, asked);
        let number = asked.unwrap_or(seq);
        self.record(header.now(), id, number, header.waiter_ttl);
        self.settle(header, Some((id, own)), publish);
        if self.votes.end_of(id).is_some() {
            return Enqueued::Voted {
                seq: self.count(header, Some(0)),
                left: millis(own),
                outranked: false,
            };
        }
        Enqueued::Waiting {
            number,
            ahead: self.ahead(number, id) as u64,
            waiter_end: header.now() + header.waiter_ttl,
            holder_ttl: self.blocked_for(header.now(), id),
            seq,
        }
    }

    pub(super) fn extend(
        &mut self,
        header: Header,
        ask: &Extend,
        publish: Publish<'_>,
    ) -> Extended {
        let id = ask.id.text();
        let ttl = millis_up(ask.ttl);
        if self.votes.prolong(id, header.now(), ttl).is_some() {
            return Extended::Stands { seq: self.count(header, Some(ask.token)) };
        }
        if !ask.repair {
            self.settle(header, None, publish);
            return Extended::Gone;
        }
        if self.votes.is_taken_away(id) {
            return Extended::InLine { taken_for: self.holder_ttl(header.now()) };
        }
        if !self.votes.is_open_to(id) {
            self.record(header.now(), id, 0, ttl);
            for other in self.votes.holders().take(DEAD_AT_ONCE) {
                tell(other, 0, 0, publish);
            }
            return Extended::InLine { taken_for: self.holder_ttl(header.now()) };
        }
        self.forget(id);
        if self.votes.is_free() {
            // A lease may start on the vote of a late repair, and must not repeat a newer token (S2, S7).
            self.count(header, None);
        }
        self.votes.give(id, header.now() + ttl);
        Extended::Stands { seq: self.count(header, Some(ask.token)) }
    }

    pub(super) fn release(
        &mut self,
        header: Header,
        id: &Arc<str>,
        publish: Publish<'_>,
    ) -> Released {
        let had = if self.votes.remove(id) {
            Released::Vote
        } else if self.forget(id) {
            Released::Ticket
        } else {
            Released::Nothing
        };
        self.settle(header, None, publish);
        had
    }

    pub(super) fn has_counter(&self) -> bool {
        self.seq.is_some()
    }

    pub(super) fn report(&self, now: u64) -> Report {
        let line = self.queue.iter().take(MAX_REPORTED).map(|(number, id)| Waiting {
            id: id.to_string(),
            number: *number,
            waiter_end: self.waiters.get(id).map_or(0, |waiter| waiter.waiter_end),
        });
        let readers = self.votes.readers().take(MAX_REPORTED);
        Report {
            clock: now,
            holder: self.votes.key().map(|(id, _)| (id.to_string(), self.holder_ttl(now))),
            readers: readers.map(|(id, ends)| (id.to_string(), millis(ends - now))).collect(),
            seq: self.seq.map(|(seq, _)| seq),
            waiting: self.queue.len() as u64,
            line: line.collect(),
        }
    }

    /// Gives votes to the waiters whose turn it is: one exclusive request, or all shared ones up to the next exclusive.
    /// If `caller` gets a vote, that vote lasts for the given time, and is reported in the answer instead of a push.
    pub(super) fn settle(
        &mut self,
        header: Header,
        caller: Option<(&Arc<str>, u64)>,
        publish: Publish<'_>,
    ) {
        let (now, mut budget, mut counter, mut deaf) = (header.now(), DEAD_AT_ONCE, None, None);
        while budget > 0 && self.votes.is_open() {
            budget -= 1;
            let Some((head, waiter_end)) = self.head() else {
                break;
            };
            if waiter_end > now && !self.votes.is_open_to(&head) {
                break;
            }
            self.forget(&head);
            if waiter_end <= now {
                budget = budget.saturating_sub(self.drop_dead(now));
                continue;
            }
            let seq = *counter.get_or_insert_with(|| self.count(header, None));
            let mut ends = waiter_end.min(now + LONGEST_VOTE);
            if let Some((_, own)) = caller.filter(|(id, _)| **id == head) {
                ends = now + own;
            } else if tell(&head, waiter_end, seq, publish) == Some(false) {
                ends = ends.min(now + header.unheard);
                deaf = Some(head.clone());
            }
            self.votes.give(&head, ends);
        }
        let is_spent = budget == 0 && counter.is_some() && self.votes.is_shared();
        if let Some((_, next)) = self.queue.front().filter(|_| is_spent) {
            // The next reader asks at once, and its call admits more.
            if tell(next, 0, 0, publish) == Some(false) {
                deaf = Some(next.clone());
            }
        }
        if let Some(deaf) = deaf {
            self.cut_short(now + header.unheard, &deaf, publish);
        }
    }

    /// The first in line, and when its waiter ttl ends.
    fn head(&self) -> Option<(Arc<str>, u64)> {
        let (_, head) = self.queue.front()?;
        Some((head.clone(), self.waiters.get(head).map_or(0, |waiter| waiter.waiter_end)))
    }

    /// Handles a vote for `head` that had no subscriber. Shortens all places of that process to `ends`. Does the same
    /// for later unsubscribed processes, up to the first one that listens, which is asked to poll (F3).
    fn cut_short(&mut self, ends: u64, head: &str, publish: Publish<'_>) {
        let (mut deaf, mut heard) = (BTreeSet::from([channel(head)]), false);
        for (_, id) in self.queue.iter().take(DEAD_AT_ONCE) {
            let on = channel(id);
            if on.is_some() && !deaf.contains(&on) && !heard {
                heard = tell(id, 0, 0, publish) != Some(false);
                if !heard {
                    deaf.insert(on.clone());
                }
            }
            if !deaf.contains(&on) {
                continue;
            }
            if let Some(waiter) = self.waiters.get_mut(id).filter(|it| it.waiter_end > ends) {
                self.waiter_ends.remove(&(waiter.waiter_end, id.clone()));
                self.waiter_ends.insert((ends, id.clone()));
                waiter.waiter_end = ends;
            }
        }
    }

    /// Raises the counter to `least`, or by one if that is `None`. A missing or old counter restarts from the clock.
    fn count(&mut self, header: Header, least: Option<u64>) -> u64 {
        let (known, ends) = self.seq.unwrap_or_default();
        let seq = known + u64::from(least.is_none());
        let is_old = seq <= 1 || seq < header.floor;
        let value = if is_old { seq.max(header.start()) } else { seq };
        let value = value.max(least.unwrap_or(0));
        let ahead = value.saturating_sub(header.start()).div_ceil(1000);
        let ends = if value == seq && ahead == 0 {
            ends
        } else {
            ends.max(header.now() + header.keep + ahead)
        };
        self.seq = Some((value, ends));
        value
    }

    fn record(&mut self, now: u64, id: &Arc<str>, number: u64, span: u64) {
        let (was_empty, ends) = (self.queue.is_empty(), self.line_ends);
        self.forget(id);
        let waiter_end = now + span;
        self.queue.insert(self.ahead(number, id), (number, id.clone()));
        self.waiter_ends.insert((waiter_end, id.clone()));
        self.waiters.insert(id.clone(), Waiter { number, waiter_end });
        let is_short = was_empty || ends < now + span;
        self.line_ends = if is_short { now + 2 * span } else { ends };
    }

    /// The number of waiters ahead of the given place.
    fn ahead(&self, number: u64, id: &Arc<str>) -> usize {
        self.queue.partition_point(|(other, waiter)| (other, waiter) < (&number, id))
    }

    fn forget(&mut self, id: &Arc<str>) -> bool {
        let Some(waiter) = self.waiters.remove(id) else {
            return false;
        };
        self.queue.remove(self.ahead(waiter.number, id));
        self.waiter_ends.remove(&(waiter.waiter_end, id.clone()));
        true
    }

    /// Drops expired waiters, and returns their number.
    fn drop_dead(&mut self, now: u64) -> usize {
        for dropped in 0..DEAD_AT_ONCE {
            let dead = self.waiter_ends.first().filter(|(end, _)| *end <= now);
            let Some((_, id)) = dead.cloned() else {
                return dropped;
            };
            self.forget(&id);
        }
        DEAD_AT_ONCE
    }

    fn holder_ttl(&self, now: u64) -> Option<Duration> {
        Some(millis(self.votes.key().map_or(0, |(_, ends)| ends.saturating_sub(now))))
    }

    /// The time until the request that blocks `id` expires, unless renewed. A reader that could join other readers is
    /// blocked by the head of the queue, which may be dead (F3).
    fn blocked_for(&self, now: u64, id: &str) -> Option<Duration> {
        let head = self.head().filter(|_| self.votes.is_open_to(id));
        let head_left = head.map_or(Duration::MAX, |(_, ends)| millis(ends.saturating_sub(now)));
        Some(self.holder_ttl(now)?.min(head_left))
    }

    /// Drops expired keys. Returns true if nothing is left.
    pub(super) fn expire(&mut self, now: u64) -> bool {
        self.votes.expire(now);
        if self.seq.is_some_and(|(_, ends)| ends <= now) {
            self.seq = None;
        }
        if self.line_ends <= now || self.queue.is_empty() {
            self.queue.clear();
            self.waiters.clear();
            self.waiter_ends.clear();
            self.line_ends = 0;
        }
        self.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.votes.is_free() && self.queue.is_empty() && self.seq.is_none()
    }
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
