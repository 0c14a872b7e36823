//! The rows of a client's table, and the effects of changing one: when the request is due, which request asks for room
//! next, and which callers are woken. [`Requests`](super::requests::Requests) owns the mutex.

use std::{
    collections::{BTreeSet, HashMap},
    hash::{BuildHasherDefault, Hasher},
    sync::Arc,
};

use smallvec::SmallVec;
use uuid::Uuid;

use crate::{
    client::notifier::Notifier,
    event::{Event, Interest},
    request::{Cx, Phase, Request, servers::Servers},
    time::Time,
};

/// The state guarded by the table's mutex.
#[derive(Debug)]
pub(super) struct Rows {
    /// The servers as the ticker saw them last.
    pub(super) servers: Servers,
    /// Keyed by a sequence number, which is assigned in order of arrival.
    pub(super) rows: HashMap<u64, Box<Row>, BuildHasherDefault<KeyHasher>>,
    pub(super) keys: HashMap<Uuid, u64>,
    /// When each request is due.
    pub(super) due: BTreeSet<(Time, u64)>,
    /// The requests waiting for room in each resource's line. Only the first one polls and the others follow one by
    /// one, so they enter in order.
    pub(super) overflow: HashMap<String, BTreeSet<u64>>,
    pub(super) arrivals: u64,
    /// When the table was last locked for a change. This never decreases, even though a thread outside the runtime does
    /// not see a test's paused clock.
    pub(super) now: Time,
    /// When the ticker last checked for due requests.
    pub(super) ticked: Time,
    /// The ticker's next scheduled wakeup; `None` while it is awake.
    pub(super) asleep_until: Option<Time>,
    /// The time by which a healthy ticker runs again, because its sleep ends or it was woken.
    pub(super) next_run_by: Time,
    pub(super) closed: bool,
    /// Whether requests end as soon as they enter.
    pub(super) shut_down: bool,
}

#[derive(Debug)]
pub(super) struct Row {
    pub(super) request: Request,
    pub(super) notifier: Arc<Notifier>,
    pub(super) due: Option<Time>,
    pub(super) overflow: bool,
    /// Whether this reader asks for room along with the reader ahead. Cleared when a node reports a full line.
    pub(super) let_in: bool,
    /// Whether the request's `Entry` still exists.
    pub(super) owned: bool,
    /// Whether the `Entry` was dropped after the ticker stopped, so that no cleanup will happen.
    pub(super) abandoned: bool,
    /// The value of `is_on_bare_quorum` last reported to the metrics.
    pub(super) bare: bool,
}

/// Work deferred until the table is unlocked.
#[derive(Debug, Default)]
pub(super) struct Effects {
    pub(super) interest: Interest,
    pub(super) notifiers: SmallVec<[Arc<Notifier>; 2]>,
    pub(super) events: Vec<Event>,
    pub(super) waiters: i32,
    pub(super) bare: i32,
    pub(super) wake_ticker: bool,
    pub(super) cleaned: bool,
}

impl Rows {
    pub(super) fn new(servers: Servers) -> Self {
        Self {
            servers,
            rows: HashMap::default(),
            keys: HashMap::new(),
            due: BTreeSet::new(),
            overflow: HashMap::new(),
            arrivals: 0,
            now: Time::ORIGIN,
            ticked: Time::ORIGIN,
            asleep_until: None,
            next_run_by: Time::ORIGIN,
            closed: false,
            shut_down: false,
        }
    }

    pub(super) fn cx(&self) -> Cx<'_> {
        Cx { now: self.now, servers: &self.servers }
    }

    /// Changes a request, updates the schedule and the overflow, and collects the effects.
    pub(super) fn change<T>(
        &mut self,
        key: u64,
        change: impl FnOnce(&mut Request, Cx<'_>) -> T,
        effects: &mut Effects,
    ) -> Option<T> {
        let changed = self.change_one(key, change, effects)?;
        let mut key = key;
        // When the first request leaves the overflow, the next one starts asking for room.
        while let Some(next) = self.follow_up(key, effects) {
            if !self.is_let_in(next) {
                self.let_in_behind(key, effects);
                self.change_one(next, |request, _| request.mark_all_due(), effects);
            }
            key = next;
        }
        Some(changed)
    }

    /// Once a reader has found the line empty, the readers right behind it all ask at once (F5). One by one, they could
    /// be slower than new readers arrive.
    fn let_in_behind(&mut self, key: u64, effects: &mut Effects) {
        let request =
            |key: &u64| self.rows.get(key).map(|row| &row.request).filter(|it| it.is_shared());
        let joined = request(&key).filter(|it| matches!(it.phase(), Phase::Granted { .. }));
        let behind = joined.and_then(|it| self.overflow.get(it.resource().name()));
        let readers = behind.into_iter().flatten().take_while(|key| request(key).is_some());
        for reader in readers.copied().collect::<Vec<_>>() {
            if let Some(row) = self.rows.get_mut(&reader).filter(|it| it.request.waits_for_room()) {
                row.let_in = true;
                row.request.expect_room();
            }
            self.follow_up(reader, effects);
        }
    }

    fn is_let_in(&self, key: u64) -> bool {
        self.rows.get(&key).is_some_and(|row| row.let_in)
    }

    /// Whether a new request must wait for room behind others. A reader may join readers that are being let in.
    pub(super) fn waits_behind_others(&self, request: &Request) -> bool {
        let last = self.overflow.get(request.resource().name()).and_then(BTreeSet::last);
        last.is_some_and(|last| !(request.is_shared() && self.is_let_in(*last)))
    }

    fn change_one<T>(
        &mut self,
        key: u64,
        change: impl FnOnce(&mut Request, Cx<'_>) -> T,
        effects: &mut Effects,
    ) -> Option<T> {
        let (servers, now) = (&self.servers, self.now);
        let row = self.rows.get_mut(&key)?;
        let request = &mut row.request;
        let (was_in_line, before) = (request.is_in_line(), request.wake_state());
        let changed = change(request, Cx { now, servers });
        effects.waiters += i32::from(request.is_in_line()) - i32::from(was_in_line);
        row.let_in =
            row.let_in && request.waits_for_room() && request.reported_queue_length().is_none();
        let bare = request.is_on_bare_quorum(now);
        effects.bare += i32::from(bare) - i32::from(std::mem::replace(&mut row.bare, bare));
        if let Some(why) = request.ended() {
            row.notifier.note_end(why);
            effects.cleaned |=
                self.shut_down && (request.is_released_on_quorum() || request.is_expired(now));
        }
        let news = request.take_news(effects.interest);
        if !news.events.is_empty() {
            effects.events.extend(news.events);
        }
        let wakes = news.wake || request.wake_state() != before;
        if wakes || news.moved && request.is_followed() {
            effects.notifiers.push(row.notifier.clone());
        }
        Some(changed)
    }

    /// Reschedules or removes a request. Returns the request that became first in the overflow as a result, if any.
    fn follow_up(&mut self, key: u64, effects: &mut Effects) -> Option<u64> {
        let (row, now) = (self.rows.get(&key)?, self.now);
        let request = &row.request;
        // A request that cannot reach a quorum must not block the requests behind it.
        let overflows = request.waits_for_room() && !request.is_cut_off();
        let enqueued = row.overflow && request.is_enqueue_over();
        let over = !row.owned && (row.abandoned || request.is_clean() || request.is_expired(now));
        let (due, scheduled) = (request.due(self.cx()), row.due);
        let uuid = request.id().uuid();
        // A vote or place may block others, so the request must be scheduled even if it is not first in the overflow.
        let binds = overflows && request.binds_a_node();
        let mut next = None;
        if overflows {
            self.join_overflow(key);
        } else if enqueued {
            next = self.leave_overflow(key);
        }
        if over {
            self.schedule(key, None);
            self.rows.remove(&key);
            self.keys.remove(&uuid);
            effects.cleaned |= self.shut_down;
            effects.wake_ticker |= self.closed && self.rows.is_empty();
            return next;
        }
        let turn = !overflows || binds || self.is_let_in(key) || self.is_first_in_overflow(key);
        let due = due.filter(|_| turn);
        if due != scheduled {
            self.schedule(key, due);
        }
        let sooner = |wake_at: Time| due.is_some_and(|due| due < wake_at);
        if self.asleep_until.is_some_and(sooner) {
            self.next_run_by = self.next_run_by.min(now);
            effects.wake_ticker = true;
        }
        next
    }

    pub(super) fn schedule(&mut self, key: u64, due: Option<Time>) {
        let Some(row) = self.rows.get_mut(&key) else {
            return;
        };
        let old = std::mem::replace(&mut row.due, due);
        if let Some(old) = old {
            self.due.remove(&(old, key));
        }
        if let Some(due) = due {
            self.due.insert((due, key));
        }
    }

    fn join_overflow(&mut self, key: u64) {
        let Some(row) = self.rows.get_mut(&key) else {
            return;
        };
        if !std::mem::replace(&mut row.overflow, true) {
            let name = row.request.resource().name().to_owned();
            self.overflow.entry(name).or_default().insert(key);
        }
    }

    /// Removes a request from the overflow. If it was first, returns its successor.
    fn leave_overflow(&mut self, key: u64) -> Option<u64> {
        let row = self.rows.get_mut(&key)?;
        if !std::mem::replace(&mut row.overflow, false) {
            return None;
        }
        let name = row.request.resource().name();
        let waiting = self.overflow.get_mut(name)?;
        let was_first = waiting.first() == Some(&key);
        waiting.remove(&key);
        let Some(first) = waiting.first() else {
            self.overflow.remove(name);
            return None;
        };
        was_first.then_some(*first)
    }

    fn is_first_in_overflow(&self, key: u64) -> bool {
        let waiting = || {
            let name = self.rows.get(&key)?.request.resource().name();
            self.overflow.get(name)
        };
        waiting().is_some_and(|waiting| waiting.first() == Some(&key))
    }
}

/// Fibonacci hashing for the keys of rows. They are consecutive numbers that no one outside can choose.
#[derive(Debug, Default)]
pub(super) struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn write_u64(&mut self, key: u64) {
        self.0 = (self.0 ^ key).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64((*byte).into()));
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
