//! Detects clients that disagree on a semaphore's number of permits.
//!
//! A client occasionally writes its number to the nodes and reads the previous one. Only a warning depends on the
//! result, so no caller waits for it and failures are ignored.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures::future::join_all;

use super::Client;
use crate::{node::punctual, resource::Resource, runtime::task, telemetry, time::Time};

/// Each semaphore is compared at most once per interval, and at most `MOST` semaphores are compared per interval.
const EVERY: Duration = Duration::from_secs(10);
const MOST: usize = 64;

/// The recently compared semaphores, each with its number of permits.
#[derive(Debug, Default)]
pub(super) struct Compared(Mutex<Vec<(Time, String, u32)>>);

impl Compared {
    /// Records a comparison, or returns false if none is due.
    fn begin(&self, name: &str, permits: u32, now: Time) -> bool {
        let mut lately = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        lately.retain(|(at, ..)| now.since(*at) < EVERY);
        let is_known = lately.iter().any(|(_, other, number)| other == name && *number == permits);
        let is_due = !is_known && lately.len() < MOST;
        if is_due {
            lately.push((now, name.to_owned(), permits));
        }
        is_due
    }
}

impl Client {
    /// Warns, in the background, if the semaphore was last used with a different number of permits.
    pub(crate) fn compare_permits(&self, name: &str, permits: u32) {
        let (config, clock) = (&self.nodes.config, self.nodes.clock);
        if !self.compared.begin(name, permits, clock.now()) {
            return;
        }
        let Ok(key) = Resource::new(&config.key_prefix, &format!("{name}:redlock-fifo:permits"))
        else {
            return;
        };
        let (nodes, key, name) = (self.nodes.clone(), Arc::new(key), name.to_owned());
        task::spawn(async move {
            let deadline = clock.now().plus(nodes.config.node_timeout);
            let calls = nodes.list.iter().map(|node| node.note_permits(&key, permits, deadline));
            let answers = join_all(calls.map(|call| punctual(clock, deadline, call))).await;
            let mut before = answers.into_iter().flatten().map(|answer| answer.value);
            if let Some(other) = before.find(|other| ![0, permits.into()].contains(other)) {
                telemetry::permits_differ(&name, permits, other, &nodes.limits, clock.now());
            }
        });
    }
}
