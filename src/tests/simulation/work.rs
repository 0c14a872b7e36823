//! What the clients do: the calls on locks, tickets and guards in random order, with each future
//! dropped at random. `failovers::ticks` adds `min_hold` and `wait_for_servers`; `lead` and
//! `revoke` have only directed tests.

use std::{
    any::Any,
    future::Future,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt, StreamExt};
use tokio::{sync::oneshot, time::sleep};

use super::{
    count::count,
    faults::{DROP, FORGET},
    history::{Call, Kind, Ms, What},
    life::{Life, Part},
    rng::{CALL, SeededRng},
    server::SEMAPHORES,
    world::Sim,
};
use crate::{Error, ErrorKind, FifoRedlock, LockGuard, LockRequest, Ticket};

/// Forgotten futures and guards. They stay until the run is over, neither polled nor dropped.
pub(super) type LeakedFutures = Arc<Mutex<Vec<Box<dyn Any + Send>>>>;

/// One task of a client.
pub(super) struct Worker {
    pub(super) sim: Sim,
    pub(super) client: usize,
    pub(super) redlock: FifoRedlock,
    pub(super) rng: SeededRng,
    pub(super) resources: u64,
    /// The percentage of requests that are shared.
    pub(super) readers: u64,
    /// The percentage of requests for permits, and the semaphore limits to choose from.
    pub(super) permits: u64,
    pub(super) limits: &'static [u32],
    pub(super) life: Life,
    pub(super) ttls: Vec<Ms>,
    pub(super) longest_hold: Ms,
    pub(super) leaked: LeakedFutures,
    /// The worker starts nothing new after this time.
    pub(super) end: Ms,
}

impl Worker {
    /// A worker that takes locks, shared locks and permits until `end`.
    pub(super) fn of_every_kind(
        sim: &Sim,
        client: usize,
        redlock: &FifoRedlock,
        rng: SeededRng,
        ttls: &[Ms],
        end: Ms,
    ) -> Self {
        Self {
            sim: sim.clone(),
            client,
            redlock: redlock.clone(),
            life: sim.with(|world| world.lives[client].clone()),
            rng,
            resources: 2,
            readers: 30,
            permits: 25,
            limits: &[2],
            ttls: ttls.to_vec(),
            longest_hold: 4000,
            leaked: LeakedFutures::default(),
            end,
        }
    }

    pub(super) async fn run(mut self) {
        let busy = self.rng.pick(&[20, 100, 600]);
        while self.sim.now() < self.end {
            let gap = self.rng.millis(busy);
            sleep(gap).await;
            self.turn().await;
        }
    }

    async fn turn(&mut self) {
        let ttl = self.rng.pick(&self.ttls);
        match self.rng.below(20) {
            _ if self.rng.is(self.permits) => self.permit(ttl).await,
            0..=2 => self.try_lock(ttl).await,
            3 => self.lock_all(ttl).await,
            4..=11 => self.lock(ttl).await,
            12 => self.run_work(ttl).await,
            13 => self.inspect().await,
            _ => self.enqueue(ttl).await,
        }
    }

    fn call(&mut self, kind: Kind, ttl: Ms) -> (u16, LockRequest) {
        let resource = self.rng.below(self.resources) as usize;
        let shared = self.reads();
        let call = Call {
            shared,
            ..Call::new(self.client, resource, kind, ttl)
        };
        let lock = self
            .redlock
            .lock(format!("r{resource}"), Duration::from_millis(ttl));
        (
            self.sim.with(|world| world.call(call)),
            if shared { lock.shared() } else { lock },
        )
    }

    fn reads(&mut self) -> bool {
        self.readers > 0 && self.rng.is(self.readers)
    }

    /// Requests permits in one of three ways, and holds them like a lock.
    async fn permit(&mut self, ttl: Ms) {
        let limit = self.rng.pick(self.limits);
        let weight = if self.rng.is(70) {
            1
        } else {
            self.rng.between(1, limit.into()) as u32
        };
        let kind = self
            .rng
            .pick(&[Kind::TryLock, Kind::Enqueue, Kind::Lock, Kind::Lock]);
        let call = Call::new(self.client, SEMAPHORES, kind, ttl);
        let call = self.sim.with(|world| {
            world.call(Call {
                shared: true,
                permits: Some((weight, limit)),
                ..call
            })
        });
        let semaphore = self.redlock.semaphore(format!("r{SEMAPHORES}"), limit);
        let mut request = semaphore.acquire_many(weight, Duration::from_millis(ttl));
        request = if self.rng.is(50) {
            request.wait_timeout(self.rng.millis(3000))
        } else {
            request.wait_forever()
        };
        let sim = self.sim.clone();
        let asked = async move {
            match kind {
                Kind::TryLock => request.try_acquire().await,
                Kind::Lock => request.await.map(Some),
                Kind::Enqueue => {
                    let mut ticket = request.enqueue().await?;
                    sim.note(What::Recorded(call));
                    sim.note(What::Polled(call));
                    ticket.acquire().await.map(Some)
                }
            }
        };
        match self.asks(call, asked).await {
            Some(Ok(Some(permit))) => self.hold(call, permit, None).await,
            Some(Ok(None)) => self.sim.note(What::NotHad(call)),
            Some(Err(error)) => self.fails(call, &error),
            None => {}
        }
    }

    async fn try_lock(&mut self, ttl: Ms) {
        let (call, lock) = self.call(Kind::TryLock, ttl);
        match self.asks(call, lock.try_acquire()).await {
            Some(Ok(Some(guard))) => self.hold(call, guard, None).await,
            Some(Ok(None)) => self.sim.note(What::NotHad(call)),
            Some(Err(error)) => self.fails(call, &error),
            None => {}
        }
    }

    async fn lock(&mut self, ttl: Ms) {
        let (call, mut lock) = self.call(Kind::Lock, ttl);
        lock = match self.rng.below(4) {
            0 => lock.wait_timeout(self.rng.millis(3000)),
            1 => lock.wait_forever(),
            _ => lock,
        };
        if self.rng.is(25) {
            lock = lock.auto_extend(false);
            self.sim.changes(call, |it| it.renews = None);
        }
        let longest = if self.rng.is(20) {
            Some(self.rng.between(50, 3000))
        } else {
            None
        };
        if let Some(longest) = longest {
            lock = lock.max_hold(Duration::from_millis(longest));
            self.sim.changes(call, |it| it.limited = true);
        }
        match self.asks(call, lock).await {
            Some(Ok(guard)) => self.hold(call, guard, longest).await,
            Some(Err(error)) => self.fails(call, &error),
            None => {}
        }
    }

    /// Requests all locks at once, and holds them for a while.
    async fn lock_all(&mut self, ttl: Ms) {
        let (resources, shared) = (0..self.resources as usize, self.reads());
        let calls = resources.clone().map(|resource| {
            let call = Call::new(self.client, resource, Kind::Lock, ttl);
            self.sim.with(|world| {
                world.call(Call {
                    several: true,
                    shared,
                    ..call
                })
            })
        });
        let calls: Vec<u16> = calls.collect();
        let names = resources.map(|resource| format!("r{resource}"));
        let mut lock = self.redlock.lock_all(names, Duration::from_millis(ttl));
        if shared {
            lock = lock.shared();
        }
        if self.rng.is(25) {
            lock = lock.wait_timeout(self.rng.millis(3000));
        }
        match self.asks_for(&calls, lock).await {
            Some(Ok(guard)) => {
                let _guards = self.sim.follow_all(&calls, guard);
                let pause = self.rng.millis(500);
                sleep(pause).await;
                self.sim.look_at_guards();
                calls
                    .iter()
                    .for_each(|call| self.sim.note(What::Releases(*call)));
            }
            Some(Err(error)) => calls.iter().for_each(|call| self.fails(*call, &error)),
            None => {}
        }
    }

    async fn enqueue(&mut self, ttl: Ms) {
        let (call, lock) = self.call(Kind::Enqueue, ttl);
        let mut ticket = match self.asks(call, lock.enqueue()).await {
            Some(Ok(ticket)) => ticket,
            Some(Err(error)) => return self.fails(call, &error),
            None => return,
        };
        self.sim.note(What::Recorded(call));
        if self.rng.is(30) {
            // The ticket's turn may come long before it is polled.
            self.sim.note(What::Unpolled(call));
            let most = self.rng.pick(&[ttl, 300, 3000]);
            let pause = self.rng.millis(most);
            sleep(pause).await;
        }
        loop {
            match self.rng.below(20) {
                0 => return self.leave(call, ticket).await,
                1 => {
                    self.sim.note(What::Given(call));
                    return drop(ticket);
                }
                2 => {
                    self.forget(call, ticket);
                    return;
                }
                3..=8 => {
                    // Waits for a while, and comes back.
                    let patience = self.rng.between(0, 1500);
                    self.sim.note(What::Polled(call));
                    let polls = self.rng.below(6);
                    let cut = Cut::new(ticket.acquire(), polls, call);
                    let outcome = tokio::time::timeout(Duration::from_millis(patience), cut).await;
                    if let Ok(Some(outcome)) = outcome {
                        return self.acquired(call, outcome).await;
                    }
                    count(DROP);
                    self.sim.note(What::Unpolled(call));
                    let most = self.rng.pick(&[0, 50, 3000]);
                    let pause = self.rng.millis(most);
                    sleep(pause).await;
                }
                9 => {
                    // Keeps the future without polling it.
                    self.sim.note(What::Polled(call));
                    let mut acquire = Box::pin(ticket.acquire());
                    let polls = self.rng.between(1, 3);
                    let outcome = Cut::new(&mut acquire, polls, call).await;
                    if let Some(outcome) = outcome {
                        drop(acquire);
                        return self.acquired(call, outcome).await;
                    }
                    self.sim.note(What::Unpolled(call));
                    let pause = self.rng.millis(3000);
                    sleep(pause).await;
                }
                10 => {
                    let _ = ticket.position();
                    let mut positions = ticket.positions();
                    let _ = Cut::new(positions.next(), 2, call).await;
                }
                _ => {
                    self.sim.note(What::Polled(call));
                    let outcome = Cut::new(ticket.acquire(), u64::MAX, call).await;
                    if let Some(outcome) = outcome {
                        return self.acquired(call, outcome).await;
                    }
                }
            }
        }
    }

    async fn acquired(&mut self, call: u16, outcome: Result<LockGuard, Error>) {
        match outcome {
            Ok(guard) => self.hold(call, guard, None).await,
            Err(error) => self.fails(call, &error),
        }
    }

    /// Works under a lock, or loses it.
    async fn run_work(&mut self, ttl: Ms) {
        let (call, lock) = self.call(Kind::Lock, ttl);
        let (works, sim) = (self.rng.millis(300), self.sim.clone());
        let asked = async move {
            let work = |_| async {
                sim.note(What::Works(call));
                sleep(works).await;
            };
            lock.run(work).await
        };
        self.sim.note(What::Asks(call));
        let polls = self.rng.pick(&[1, 2, 3, u64::MAX, u64::MAX]);
        let outcome = Cut::new(asked, polls, call).await;
        match outcome {
            // The guard has ended by now, whatever the outcome.
            Some(Ok(())) | None => self.sim.note(What::Given(call)),
            Some(Err(error)) => self.fails(call, &error),
        }
    }

    async fn inspect(&mut self) {
        let resource = format!("r{}", self.rng.below(self.resources));
        let polls = self.rng.pick(&[1, u64::MAX]);
        let redlock = self.redlock.clone();
        let _ = Cut::new(redlock.admin().inspect(&resource), polls, 0).await;
    }

    async fn leave(&mut self, call: u16, ticket: Ticket) {
        self.sim.note(What::Given(call));
        let polls = self.rng.pick(&[0, 1, 2, u64::MAX]);
        match Cut::new(ticket.leave(), polls, call).await {
            Some(Ok(())) => self.sim.note(What::Confirmed(call)),
            Some(Err(_)) => {}
            None => count(DROP),
        }
    }

    fn forget(&mut self, call: u16, thing: impl Any + Send) {
        self.forget_all(&[call], thing);
    }

    fn forget_all(&mut self, calls: &[u16], thing: impl Any + Send) {
        count(FORGET);
        self.note_all(calls, What::Forgotten);
        self.leaked.lock().expect("no panic").push(Box::new(thing));
    }

    /// Polls a request. At random, it stops early and then drops, forgets, resumes or moves the
    /// future.
    async fn asks<T: Send + 'static>(
        &mut self,
        call: u16,
        asked: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        self.asks_for(&[call], asked).await
    }

    fn note_all(&self, calls: &[u16], what: impl Fn(u16) -> What) {
        calls.iter().for_each(|call| self.sim.note(what(*call)));
    }

    /// Like `asks`, for a future that stands for several calls.
    async fn asks_for<T: Send + 'static>(
        &mut self,
        calls: &[u16],
        asked: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let call = calls[0];
        let polls = if self.rng.is(20) {
            self.rng.between(1, 8)
        } else {
            u64::MAX
        };
        let patience = if self.rng.is(15) {
            self.rng.below(4000)
        } else {
            1_000_000
        };
        let mut asked = asked.boxed();
        self.note_all(calls, What::Asks);
        let outcome = {
            let cut = Cut::new(&mut asked, polls, call);
            tokio::time::timeout(Duration::from_millis(patience), cut).await
        };
        if let Ok(Some(outcome)) = outcome {
            return Some(outcome);
        }
        match self.rng.below(8) {
            0 => {
                self.forget_all(calls, asked);
                None
            }
            1 | 2 => {
                // Keeps the future for a while, and then polls it again.
                self.note_all(calls, What::Unpolled);
                let most = self.rng.pick(&[50, 1000, 5000]);
                let pause = self.rng.millis(most);
                sleep(pause).await;
                self.note_all(calls, What::Polled);
                Cut::new(asked, u64::MAX, call).await
            }
            3 => {
                // Moves the future to another task.
                let (answer, answered) = oneshot::channel();
                let task = async move {
                    if let Some(outcome) = Cut::new(asked, u64::MAX, call).await {
                        let _ = answer.send(outcome);
                    }
                };
                // Starve the new task together with the caller, which would otherwise get the
                // outcome late.
                tokio::spawn(self.life.gate(Part::Callers, Box::pin(task)));
                answered.await.ok()
            }
            _ => {
                count(DROP);
                self.note_all(calls, What::Given);
                drop(asked);
                None
            }
        }
    }

    fn fails(&self, call: u16, error: &Error) {
        let error = match error.kind() {
            ErrorKind::TimedOut { .. } => "timed out".to_owned(),
            // This blames the request's own limit, and not the nodes.
            ErrorKind::NoQuorum { failures, .. }
                if failures
                    .iter()
                    .any(|failure| failure.cause == crate::error::Cause::TimeLimit) =>
            {
                "out of time".to_owned()
            }
            ErrorKind::NoQuorum { .. } => {
                self.sim.with(|world| world.check_no_quorum(call));
                "no quorum".to_owned()
            }
            ErrorKind::QueueFull { .. } => {
                count("queue full");
                "queue full".to_owned()
            }
            other => other.to_string(),
        };
        self.sim.note(What::Failed(call, error));
    }

    async fn hold(&mut self, call: u16, guard: LockGuard, longest: Option<Ms>) {
        let guard = Arc::new(guard);
        self.sim.follow(call, &guard);
        if self.rng.is(50) {
            self.watch(call, &guard);
        }
        let mut kept: Kept = Vec::new();
        let holds = self
            .rng
            .clone()
            .pick(&[0, 0, 5, 50, 50, 300, 4000])
            .min(self.longest_hold);
        let until = self.sim.now() + self.rng.below(holds + 1);
        while self.sim.now() < until && guard.is_held() {
            let most = self.rng.pick(&[5, 50, 4000]);
            let rest = self.rng.millis(most.min(until - self.sim.now()));
            tokio::select! {
                biased;
                _ = guard.lost() => break,
                () = sleep(rest) => {}
            }
            self.tend(call, &guard, &mut kept, until).await;
        }
        drop(kept);
        if longest.is_some() && self.rng.is(10) {
            return self.forget(call, guard);
        }
        self.sim.look_at_guards();
        self.sim.note(What::Releases(call));
        let Some(guard) = Arc::into_inner(guard) else {
            return;
        };
        match self.rng.below(4) {
            0 => drop(guard),
            1 => {
                let polls = self.rng.below(3);
                let released = Cut::new(guard.release(), polls, call).await;
                if released.is_none() {
                    count(DROP);
                }
            }
            _ => {
                let released = Cut::new(guard.release(), u64::MAX, call).await;
                if released.is_some_and(|released| released.is_ok()) {
                    self.sim.note(What::Confirmed(call));
                }
            }
        }
    }

    /// Awaits `lost()` on a task that is never starved.
    fn watch(&self, call: u16, guard: &LockGuard) {
        let (lost, sim) = (guard.lost(), self.sim.clone());
        sim.with(|world| world.watched.insert(call, false));
        let task = Cut::new(lost, u64::MAX, call).map(move |_| {
            sim.with(|world| world.watched.insert(call, true));
        });
        tokio::spawn(self.life.gate(Part::Watchers, Box::pin(task)));
    }

    /// Performs a random operation on a guard.
    async fn tend(&mut self, call: u16, guard: &Arc<LockGuard>, kept: &mut Kept, until: Ms) {
        let ttl = self.rng.pick(&self.ttls);
        let duration = Duration::from_millis(ttl);
        match self.rng.below(20) {
            0 | 1 => {
                let polls = self.rng.pick(&[1, 2, u64::MAX]);
                self.extends(call, ttl);
                let extended = Cut::new(guard.extend(duration), polls, call).await;
                match extended {
                    Some(Ok(())) => self.sim.changes(call, |it| it.extended(ttl)),
                    Some(Err(_)) => {}
                    None => count(DROP),
                }
            }
            2 => {
                let polls = self.rng.pick(&[1, 2, u64::MAX, u64::MAX]);
                let _ = Cut::new(guard.verify(), polls, call).await;
            }
            3 => {
                guard.set_auto_extend(false);
                self.sim.changes(call, Call::stopped);
            }
            4 | 5 => {
                let left = guard.remaining().as_millis() as Ms;
                guard.set_auto_extend(true);
                if self
                    .sim
                    .with(|world| world.history.call(call).renews.is_none())
                {
                    self.sim.changes(call, |it| {
                        // There may not be time for the first renewal.
                        it.limited |= left < 500;
                        it.renews = Some(it.ttl / 3);
                    });
                }
            }
            6 => self.inspect().await,
            7 => {
                // Verifies in a loop.
                let most = self.rng.pick(&[0, 2, 10, 50]);
                while self.sim.now() < until && guard.is_held() {
                    let _ = Cut::new(guard.verify(), u64::MAX, call).await;
                    let step = self.rng.millis(most);
                    sleep(step.max(Duration::from_millis(1))).await;
                }
            }
            8 | 9 => {
                // Polls a new future once or twice and keeps it, or polls a kept one again.
                let polls = self.rng.between(1, 2);
                if kept.len() > 2 {
                    let place = self.rng.below(kept.len() as u64) as usize;
                    if Cut::new(&mut kept[place], polls, call).await.is_some() {
                        drop(kept.remove(place));
                    }
                    return;
                }
                let guard = guard.clone();
                let mut future: Pin<Box<dyn Future<Output = ()> + Send>> = if self.rng.is(50) {
                    self.extends(call, ttl);
                    Box::pin(async move { drop(guard.extend(duration).await) })
                } else {
                    Box::pin(async move { drop(guard.verify().await) })
                };
                if Cut::new(&mut future, polls, call).await.is_none() {
                    kept.push(future);
                }
            }
            _ => {}
        }
    }

    /// Records the start of an extend, which may take effect even if its future is dropped.
    fn extends(&self, call: u16, ttl: Ms) {
        self.sim.changes(call, |it| {
            it.longest = it.longest.max(ttl);
            it.ttl = it.ttl.min(ttl);
        });
    }
}

/// Futures on a guard that nobody polls for the moment.
type Kept = Vec<Pin<Box<dyn Future<Output = ()> + Send>>>;

/// Polls a future at most `polls` times, on behalf of a call.
pub(super) struct Cut<F> {
    future: Pin<Box<F>>,
    polls: u64,
    call: u16,
}

impl<F: Future> Cut<F> {
    pub(super) fn new(future: F, polls: u64, call: u16) -> Self {
        Self {
            future: Box::pin(future),
            polls,
            call,
        }
    }
}

impl<F: Future> Future for Cut<F> {
    type Output = Option<F::Output>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if self.polls == 0 {
            return Poll::Ready(None);
        }
        self.polls -= 1;
        let before = CALL.replace(self.call);
        let outcome = self.future.as_mut().poll(cx);
        CALL.set(before);
        match outcome {
            Poll::Ready(outcome) => Poll::Ready(Some(outcome)),
            // Give up now, because the next poll would only come after a wake-up.
            Poll::Pending if self.polls == 0 => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    }
}
