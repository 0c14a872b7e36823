//! A scenario with callers that want several locks at once.

use std::{collections::BTreeSet, time::Duration};

use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{NEVER, Scenario};
use crate::tests::simulation::{
    history::{Call, Kind, Ms, What},
    work::{Cut, Several},
};

const TTL: Ms = 3000;

impl Scenario<'_> {
    /// C4: a caller that has one lock, waits for another, and is not polled any more lets others have the first.
    pub(super) async fn several_unpolled(&mut self) {
        let (holder, party, next) = (self.enter(), self.enter(), self.enter());
        let first = self.resource;
        let calls = [first, first + 100].map(|resource| {
            let call = Call::new(party, resource, Kind::Lock, TTL);
            self.stage.sim.with(|world| world.call(Call { several: true, ..call }))
        });
        self.resource = first + 100;
        let (held, guard) = self.lock(holder, TTL).await;
        let names = [first, first + 100].map(|resource| format!("r{resource}"));
        let all = self.parties[party].redlock.lock_all(names, Duration::from_millis(TTL));
        let mut all = Cut::new(Several(all.wait_forever()), u64::MAX, calls[0]);
        let polled = Duration::from_millis(self.round_trips(10) + self.chance.below(200));
        assert!(timeout(polled, &mut all).await.is_err(), "the second is held");
        calls.into_iter().for_each(|call| self.note(What::Unpolled(call)));
        self.resource = first;
        let (call, waits) = self.waits(next, TTL);
        let since = self.now();
        let served = self.served(waits).await;
        let bound = self.stage.settings().ephemeral.min(TTL) + self.poll() + self.round_trips(6);
        let calls = vec![calls[0], call];
        self.tell("C4", calls, since, served, bound, "nobody polled who had it and wanted another");
        drop(all);
        self.releases(held, guard).await;
    }

    /// F6: while a caller waits for its second lock, others may have its third, and then it is first in line there.
    /// C5: if it gives up instead, its first lock is free at once.
    pub(super) async fn several_stand_aside(&mut self) {
        let (party, other) = (self.enter(), self.enter());
        let resources = [100, 200, 300].map(|of| of + self.resource);
        self.resource = resources[1];
        let (held, guard) = self.lock(other, TTL).await;
        let calls = resources.map(|resource| {
            let call = Call::new(party, resource, Kind::Lock, TTL);
            self.stage.sim.with(|world| world.call(Call { several: true, ..call }))
        });
        let names = resources.map(|resource| format!("r{resource}"));
        let all = self.parties[party].redlock.lock_all(names, Duration::from_millis(TTL));
        let all = tokio::spawn(Cut::new(Several(all.wait_forever()), u64::MAX, calls[0]));
        self.in_line().await;
        let gives_up = self.chance.is(50);
        if gives_up {
            calls.into_iter().for_each(|call| self.note(What::Given(call)));
            all.abort();
        }
        let (promise, wanted) = if gives_up { ("C5", 0) } else { ("F6", 2) };
        self.resource = resources[wanted];
        let (asked, (call, waits)) = (self.now(), self.waits(other, TTL));
        let meanwhile = timeout(NEVER, waits).await.ok().and_then(Result::ok);
        let (served, bound) = (meanwhile.as_ref().map(|_| self.now()), self.round_trips(8));
        self.tell(
            promise,
            vec![calls[wanted], call],
            asked,
            served,
            bound,
            "nobody needed the lock",
        );
        let Some(meanwhile) = meanwhile.filter(|_| !gives_up) else {
            return self.releases(held, guard).await;
        };
        let (later, _keeps_it) = self.waits(other, TTL);
        self.releases(held, guard).await;
        self.in_line().await;
        let free = self.now();
        self.releases(call, meanwhile).await;
        let served = timeout(NEVER, all).await.ok().map(|_| self.now());
        self.tell("F6", vec![calls[2], later], free, served, bound, "it had the older ticket");
    }

    /// L7: callers that want some of the same locks never wait for each other.
    pub(super) async fn several(&mut self) {
        self.minority_falls_sick();
        let clients = [self.enter(), self.enter()];
        let callers = self.chance.between(2, 8);
        let mut tasks = JoinSet::new();
        for caller in 0..callers {
            let redlock = self.parties[clients[caller as usize % 2]].redlock.clone();
            let wanted = (0..self.chance.between(2, 4)).map(|_| self.chance.between(1, 4));
            let wanted: BTreeSet<usize> =
                wanted.map(|of| 100 * of as usize + self.resource).collect();
            // In the order in which the requests are made.
            let calls = wanted.iter().map(|resource| {
                let call = Call::new(clients[caller as usize % 2], *resource, Kind::Lock, TTL);
                self.stage.sim.with(|world| world.call(Call { several: true, ..call }))
            });
            let first = calls.collect::<Vec<_>>()[0];
            let names = wanted.iter().map(|resource| format!("r{resource}"));
            let all = redlock.lock_all(names, Duration::from_millis(TTL)).wait_forever();
            let (starts, holds) = (self.chance.millis(10), self.chance.millis(5));
            tasks.spawn(async move {
                sleep(starts).await;
                let all = Cut::new(Several(all), u64::MAX, first).await;
                let guard = all.expect("to its end").expect("nothing is in its way");
                sleep(holds).await;
                drop(guard);
            });
        }
        let start = self.now();
        let done = timeout(NEVER, async { while tasks.join_next().await.is_some() {} }).await;
        let done = done.is_ok().then(|| self.now());
        // One after the other, each with a handoff for each of its names.
        let each = 4 * (self.poll() + self.round_trips(4) + self.sick) + 5;
        let what = format!("{callers} callers want some of four locks each");
        self.tell("L7", Vec::new(), start, done, 10 + callers * each, &what);
    }
}
