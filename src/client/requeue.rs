//! Detects tasks that leave a line and immediately rejoin it.
//!
//! The usual cause is `lock` inside a `select!` loop: each iteration drops the future and loses its place. A task that
//! rejoins later, such as a connection handler serving its next request, is not reported.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::task::Id;

use crate::time::Time;

/// How many recent departures are remembered.
const KEPT: usize = 64;

/// A task that rejoins within this time counts as rejoining immediately.
const SOON: Duration = Duration::from_millis(10);

/// The number of consecutive requeues that triggers a warning. The warning repeats at each doubling.
const MANY: u32 = 5;

/// The tasks that recently left a line, oldest first.
#[derive(Debug, Default)]
pub(crate) struct RequeueDetector(Mutex<VecDeque<Leaver>>);

#[derive(Debug)]
struct Leaver {
    caller: CallerTask,
    resource: String,
    at: Time,
}

/// The task that requested a lock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallerTask {
    /// `None` outside of any task, as in `block_on`.
    task: Option<Id>,
    /// How many times in a row the task has left and immediately rejoined.
    times: u32,
}

impl CallerTask {
    /// The number of consecutive requeues, if it warrants a warning.
    pub(crate) fn keeps_leaving(self) -> Option<u32> {
        let times = self.times;
        (times.is_multiple_of(MANY) && (times / MANY).is_power_of_two()).then_some(times)
    }
}

impl RequeueDetector {
    /// Records that the current task requests `resource`.
    pub(crate) fn on_lock(&self, resource: &str, now: Time) -> CallerTask {
        let task = tokio::task::try_id();
        let mut leavers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_same = |it: &Leaver| it.caller.task == task && it.resource == resource;
        let known = leavers.iter().position(is_same).and_then(|place| leavers.remove(place));
        let known = known.filter(|it| now.since(it.at) <= SOON);
        CallerTask { task, times: known.map_or(0, |it| it.caller.times) }
    }

    /// A request for the lock `resource` left the line before its turn.
    pub(crate) fn on_leave(&self, caller: CallerTask, resource: &str, at: Time) {
        let mut leavers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if leavers.len() >= KEPT {
            leavers.pop_front();
        }
        let caller = CallerTask { times: caller.times.saturating_add(1), ..caller };
        leavers.push_back(Leaver { caller, resource: resource.to_owned(), at });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time::ORIGIN;

    #[test]
    fn the_fifth_time_in_a_row_is_told_and_then_each_doubling() {
        let leavers = RequeueDetector::default();
        let told = (0..45).filter_map(|_| {
            let caller = leavers.on_lock("a", NOW);
            leavers.on_leave(caller, "a", NOW);
            caller.keeps_leaving()
        });
        assert_eq!(told.collect::<Vec<_>>(), [5, 10, 20, 40]);
    }

    #[test]
    fn whoever_is_served_in_between_does_nothing_wrong() {
        let leavers = RequeueDetector::default();
        for turn in 0..100 {
            let caller = leavers.on_lock("a", NOW);
            assert_eq!(caller.keeps_leaving(), None);
            if turn % 5 < 4 {
                leavers.on_leave(caller, "a", NOW);
            }
        }
    }

    #[test]
    fn only_the_last_few_are_remembered() {
        let leavers = RequeueDetector::default();
        for place in 0..1000 {
            let name = place.to_string();
            leavers.on_leave(leavers.on_lock(&name, NOW), &name, NOW);
        }
        assert_eq!(leavers.0.lock().expect("no panic").len(), KEPT);
    }
}
