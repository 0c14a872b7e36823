//! What the driver has to do next: the requests' timers, and their commands that are due.

use std::collections::BTreeSet;

use super::{
    Key,
    queues::{Lane, Priority, Queues},
};
use crate::proto::{
    quorum::NodeIndex,
    request::{Cx, Purpose, Request},
    time::Time,
};

/// The timers and the send queues of a partition.
#[derive(Debug)]
pub(super) struct Schedule {
    timers: BTreeSet<(Time, Key)>,
    /// The send queues of each node.
    queues: Vec<Queues>,
}

/// One request's entries in the [`Schedule`].
#[derive(Debug)]
pub(super) struct Slot {
    /// Whether the caller does not wait for a holder, and so must not wait for a backlog either.
    is_no_wait: bool,
    timer: Option<Time>,
    queued: Box<[Queued]>,
}

/// A request's state in the send queues of one node.
#[derive(Clone, Copy, Debug, Default)]
struct Queued {
    /// The purpose under which the request waits to be sent. An entry in the queues with another
    /// purpose is out of date.
    purpose: Option<Purpose>,
    priority: Priority,
    /// See [`Request::release_waits`].
    release_waits: bool,
}

impl Schedule {
    pub(super) fn new(nodes: usize) -> Self {
        Self {
            timers: BTreeSet::new(),
            queues: (0..nodes).map(|_| Queues::default()).collect(),
        }
    }

    /// The slot for a new request, which has no entries yet.
    pub(super) fn slot(&self, is_no_wait: bool) -> Slot {
        Slot {
            is_no_wait,
            timer: None,
            queued: self.queues.iter().map(|_| Queued::default()).collect(),
        }
    }

    pub(super) fn queues(&self) -> &[Queues] {
        &self.queues
    }

    pub(super) fn queues_mut(&mut self, node: NodeIndex) -> &mut Queues {
        &mut self.queues[node]
    }

    /// Brings a request's entries up to date: queues its commands that are due, and sets its timer
    /// for the rest. Returns when the driver must run for it.
    ///
    /// `is_done` says that the request is about to leave the table.
    pub(super) fn update(
        &mut self,
        key: Key,
        request: &Request,
        slot: &mut Slot,
        is_done: bool,
        cx: Cx<'_>,
    ) -> Option<Time> {
        let mut timer = request.poll_timeout(cx);
        let mut have_queues_changed = false;

        for (node, queues) in self.queues.iter_mut().enumerate() {
            let queued = &mut slot.queued[node];

            match request.due(node, cx) {
                Some(due) if due <= cx.now => {
                    let purpose = request.purpose(node, cx);
                    let priority = if slot.is_no_wait || request.may_block_queue(node) {
                        Priority::High
                    } else {
                        Priority::Low
                    };
                    if queued.purpose != Some(purpose) || queued.priority != priority {
                        queued.purpose = Some(purpose);
                        queued.priority = priority;
                        queues.push(request.resource(), purpose, priority, key);
                        have_queues_changed = true;
                    }
                }
                Some(due) => timer = Some(timer.map_or(due, |timer| timer.min(due))),
                None => {}
            }

            // A release that has to wait for an open call holds back the client's later requests
            // for the name, so that they cannot overtake it. A request that leaves the table must
            // lift that hold, or they would wait for ever.
            let release_waits = !is_done && request.release_waits(node);
            if queued.release_waits != release_waits {
                queued.release_waits = release_waits;
                queues.set_releasing(request.resource(), key, release_waits);
                have_queues_changed = true;
            }
        }
        self.set_timer(key, slot, timer);

        // A change of the queues may let a command go now, so the driver must not sleep on.
        if have_queues_changed {
            Some(cx.now)
        } else {
            timer
        }
    }

    /// Replaces a request's timer.
    pub(super) fn set_timer(&mut self, key: Key, slot: &mut Slot, timer: Option<Time>) {
        if slot.timer == timer {
            return;
        }

        if let Some(old) = slot.timer {
            self.timers.remove(&(old, key));
        }
        if let Some(new) = timer {
            self.timers.insert((new, key));
        }
        slot.timer = timer;
    }

    /// A request whose timer has expired by `now`.
    pub(super) fn expired_timer(&self, now: Time) -> Option<Key> {
        let &(time, key) = self.timers.first()?;
        (time <= now).then_some(key)
    }

    /// When the driver has something to do next.
    pub(super) fn next_work(&self, now: Time) -> Option<Time> {
        let can_send = |queues: &Queues| Lane::ALL.iter().any(|lane| queues.room(*lane, now) > 0);
        if self.queues.iter().any(can_send) {
            return Some(now);
        }

        let &(time, _) = self.timers.first()?;
        Some(time)
    }
}

impl Slot {
    /// Notes that the entry with `purpose` has left a node's send queue. Returns false if that
    /// entry was out of date.
    pub(super) fn dequeue(&mut self, node: NodeIndex, purpose: Purpose) -> bool {
        let queued = &mut self.queued[node];
        let is_current = queued.purpose == Some(purpose);
        if is_current {
            queued.purpose = None;
        }
        is_current
    }
}
