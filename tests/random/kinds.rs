//! Readers, writers, several names at once and weighted permits, on a few names of their own.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    rc::{Rc, Weak},
    time::Duration,
};

use redlock_fifo::{Error, ErrorKind, LockGuard, LockRequest, Ticket};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    chance::Chance,
    drive::{Boxed, Few, Way, drive},
    settings::log_millis,
    world::{World, label_of},
};

/// The semaphore has the name of a lock, which must not affect either.
const NAMES: [&str; 3] = ["m0", "m1", "m2"];

/// A guard, and what it was asked for.
#[derive(Debug)]
struct Lease {
    guard: LockGuard,
    /// The names of its locks; none for permits.
    names: BTreeSet<&'static str>,
    is_shared: bool,
    /// How many permits; zero for locks.
    weight: u32,
}

/// What the validators remember.
#[derive(Default)]
pub(crate) struct Kinds {
    leases: RefCell<Vec<Weak<Lease>>>,
    /// The highest token of each name, and the highest of its writers.
    tokens: RefCell<BTreeMap<&'static str, (u64, u64)>>,
    /// The highest token of a permit.
    permit_token: RefCell<u64>,
    /// The weights of the tickets for permits that are recorded and awaited.
    line: RefCell<Vec<Weak<u32>>>,
}

impl Kinds {
    /// S6 and S8, at this moment.
    pub(crate) fn sample(&self, world: &World) {
        self.leases.borrow_mut().retain(|lease| lease.strong_count() > 0);
        let mut leases: Vec<_> = self.leases.borrow().iter().filter_map(Weak::upgrade).collect();
        leases.retain(|lease| lease.guard.is_held());
        if !world.plan.safe() {
            return;
        }
        let weight: u32 = leases.iter().map(|lease| lease.weight).sum();
        if weight > world.plan.most_permits() {
            world.fail("S8", format!("{weight} permits are valid"));
        }
        let mut holders = BTreeMap::new();
        for lease in &leases {
            for name in &lease.names {
                if let Some(other) = holders.insert(name, lease)
                    && !(other.is_shared && lease.is_shared)
                {
                    world.fail("S6", format!("{other:?} beside {lease:?}"));
                }
            }
        }
    }

    /// S7, for a guard that has just come out. Its one token counts for each of its names.
    fn judge_token(&self, world: &World, lease: &Lease) {
        let (mut tokens, token) = (self.tokens.borrow_mut(), lease.guard.fencing_token());
        for name in &lease.names {
            let (any, writers) = tokens.entry(name).or_default();
            let least = if lease.is_shared { *writers } else { *any };
            if token <= least && world.plan.safe() {
                world.fail("S7", format!("{lease:?} after token {least} of {name}"));
            }
            *any = token.max(*any);
            if !lease.is_shared {
                *writers = token;
            }
        }
    }
}

/// A task that asks for one kind of lease after the other.
pub(crate) struct Mixer {
    world: Rc<World>,
    chance: Chance,
    client: usize,
    /// Whether the present request is renewed.
    auto: bool,
}

impl Mixer {
    pub(crate) fn new(world: Rc<World>, client: usize, user: u64) -> Self {
        let chance = world.chance(user);
        Self { world, chance, client, auto: true }
    }

    pub(crate) async fn run(mut self) {
        let world = self.world.clone();
        while Instant::now() < world.start + world.plan.horizon && !world.is_shut(self.client) {
            let ttl = log_millis(&mut self.chance, world.plan.ttls.0, world.plan.ttls.1);
            let way = Way::draw(&mut self.chance, &world.plan, ttl);
            self.auto = !self.chance.once_in(4);
            let lease = match self.chance.below(4) {
                0 => self.one(ttl, way).await,
                1 => self.all(ttl, way).await,
                _ => self.permit(ttl, way).await,
            };
            if let Some(lease) = lease {
                self.hold(lease, ttl).await;
            }
            sleep(log_millis(&mut self.chance, 1, world.plan.ttls.1)).await;
        }
    }

    fn name(&mut self) -> &'static str {
        NAMES[self.chance.place(NAMES.len())]
    }

    async fn one(&mut self, ttl: Duration, way: Way) -> Option<Lease> {
        let name = self.name();
        let request = self.world.clients[self.client].lock(name, ttl);
        let is_shared = !self.chance.once_in(3);
        let guard = self.ask(if is_shared { request.shared() } else { request }, way).await?;
        Some(Lease { guard, names: [name].into(), is_shared, weight: 0 })
    }

    async fn all(&mut self, ttl: Duration, way: Way) -> Option<Lease> {
        let names = [self.name(), self.name(), self.name()];
        let request = self.world.clients[self.client].lock_all(names, ttl);
        let is_shared = self.chance.once_in(3);
        let request = if is_shared { request.shared() } else { request };
        let guard = if self.chance.once_in(2) {
            let ticket = self.with_options(request).wait_forever().enqueue().await;
            let outcome = match ticket {
                Ok(ticket) => self.acquire_in_parts(ticket, ttl).await,
                Err(error) if matches!(error.kind(), ErrorKind::QueueFull { .. }) => Ok(None),
                Err(error) => Err(error),
            };
            self.judge(outcome, true)?
        } else {
            self.ask(request, way).await?
        };
        Some(Lease { guard, names: names.into(), is_shared, weight: 0 })
    }

    /// Drops `acquire` after a few polls and calls it again, perhaps much later. Then awaits it, or leaves the line.
    async fn acquire_in_parts(
        &mut self,
        mut ticket: Ticket,
        ttl: Duration,
    ) -> Result<Option<LockGuard>, Error> {
        self.world.count("tickets of several names");
        for _ in 0..self.chance.below(5) {
            let polls = 1 + u32::try_from(self.chance.below(4)).unwrap();
            if let Ok(Some(outcome)) = timeout(ttl, Few(pin!(ticket.acquire()), polls)).await {
                return outcome.map(Some);
            }
            self.world.note(|| format!("c{} drops the acquire of {ticket:?}", self.client));
            let most = if self.world.plan.late { ttl * 2 } else { self.world.plan.slowest() * 2 };
            sleep(most * u32::try_from(self.chance.below(101)).unwrap() / 100).await;
        }
        if self.chance.once_in(5) {
            // Faults may make this fail. The end of the run checks what is left.
            let _ = ticket.leave().await;
            return Ok(None);
        }
        ticket.acquire().await.map(Some)
    }

    fn with_options(&self, request: LockRequest) -> LockRequest {
        let request = request.auto_extend(self.auto);
        match label_of(self.client) {
            Some(label) => request.label(label),
            None => request,
        }
    }

    async fn permit(&mut self, ttl: Duration, way: Way) -> Option<Lease> {
        let world = self.world.clone();
        let (plan, kinds) = (&world.plan, &world.kinds);
        let limit = plan.clients[self.client].permits;
        let weight = 1 + u32::try_from(self.chance.below(limit.into())).unwrap();
        let semaphore = world.clients[self.client].semaphore(NAMES[0], limit);
        let request = semaphore.acquire_many(weight, ttl);
        let (least, earlier) = (*kinds.permit_token.borrow(), kinds.line.borrow().clone());
        let permit = if way.is_steady() && self.chance.once_in(2) {
            let request = self.with_options(request).wait_forever();
            let mut ticket = request.enqueue().await.ok()?;
            world.note(|| format!("c{} is in line for {weight} of {limit}", self.client));
            let in_line = Rc::new(weight);
            if plan.sound(self.client, ttl) {
                kinds.line.borrow_mut().push(Rc::downgrade(&in_line));
            }
            self.judge(ticket.acquire().await.map(Some), true)?
        } else {
            self.ask(request, way).await?
        };
        world.count("permits");
        let token = permit.fencing_token();
        if token <= least && plan.safe() {
            world.fail("S8 permit", format!("{permit:?}: asked for {weight} after token {least}"));
        }
        kinds.permit_token.replace_with(|highest| token.max(*highest));
        // Permits that fit in together enter in any order.
        let mut waiting = earlier.iter().filter_map(Weak::upgrade);
        if waiting.any(|other| *other + weight > plan.most_permits()) && plan.fair() {
            world.fail("F7", format!("c{}'s {permit:?} passed an earlier ticket", self.client));
        }
        Some(Lease { guard: permit, names: BTreeSet::new(), is_shared: true, weight })
    }

    async fn ask(&mut self, request: LockRequest, way: Way) -> Option<LockGuard> {
        let request = self.with_options(request);
        let most = log_millis(&mut self.chance, 1, self.world.plan.ttls.1 * 4);
        let manner = self.chance.below(4);
        self.world.note(|| format!("c{} asks {request:?}, manner {manner}, {way:?}", self.client));
        let call: Boxed<_> = Box::pin(async move {
            match manner {
                0 => request.try_acquire().await,
                1 => request.wait_timeout(most).await.map(Some),
                _ => request.wait_forever().await.map(Some),
            }
        });
        let outcome = drive(call, way).await?;
        self.judge(outcome, manner > 1)
    }

    /// A request without a limit fails only with its client.
    fn judge(
        &self,
        outcome: Result<Option<LockGuard>, Error>,
        is_patient: bool,
    ) -> Option<LockGuard> {
        outcome.unwrap_or_else(|error| {
            match error.kind() {
                ErrorKind::ShutDown if self.world.is_shut(self.client) => {}
                ErrorKind::TimedOut { .. } | ErrorKind::NoQuorum { .. } if !is_patient => {}
                _ => self.world.fail("VERDICT kinds", format!("c{}: {error}", self.client)),
            }
            None
        })
    }

    async fn hold(&mut self, lease: Lease, ttl: Duration) {
        let (world, client, lease) = (&self.world, self.client, Rc::new(lease));
        world.count("mixed leases");
        world.note(|| format!("c{client} has {lease:?}"));
        if lease.guard.is_held() {
            world.kinds.judge_token(world, &lease);
        }
        world.kinds.leases.borrow_mut().push(Rc::downgrade(&lease));
        world.sample();
        sleep(log_millis(&mut self.chance, 1, world.plan.ttls.1 * 2)).await;
        let is_kept = self.auto && world.plan.clients[client].max_hold.is_none();
        if is_kept
            && world.plan.is_easy(client, ttl)
            && !lease.guard.is_held()
            && !world.is_shut(client)
        {
            world.fail("L6 kinds", format!("c{client} has lost {lease:?}"));
        }
        world.note(|| format!("c{client} gives up {lease:?}"));
        // Faults may make a release fail. The end of the run checks what is left.
        if let Some(lease) = Rc::into_inner(lease).filter(|_| self.chance.once_in(2)) {
            let _ = lease.guard.release().await;
        }
    }
}

/// L7 and C5: with all others gone, every name and all permits can be had.
pub(crate) async fn take_everything(world: Rc<World>) {
    let ttl = Duration::from_millis(world.plan.ttls.1);
    let (redlock, limit) = (&world.clients[0], world.plan.clients[0].permits);
    if !world.plan.kinds || !world.plan.sound(0, ttl) {
        return;
    }
    let permits = redlock.semaphore(NAMES[0], limit).acquire_many(limit, ttl).wait_forever();
    if let Err(error) = tokio::try_join!(redlock.lock_all(NAMES, ttl).wait_forever(), permits) {
        world.fail("VERDICT everything", error.to_string());
    }
}
