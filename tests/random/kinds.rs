//! Readers, writers, several names at once and weighted permits, on a few names of their own.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::{Rc, Weak},
    time::Duration,
};

use redlock_fifo::{Guard, LockError, LockGuard, LockRequest, MultiGuard, Permit};
use tokio::time::{Instant, sleep};

use crate::{
    chance::Chance,
    drive::{Boxed, Way, drive},
    settings::log_millis,
    world::World,
};

/// The semaphore has the name of a lock, which must not affect either.
const NAMES: [&str; 3] = ["m0", "m1", "m2"];

enum Lease {
    One(LockGuard),
    All(MultiGuard),
    Permit(Permit),
}

impl Lease {
    fn is_held(&self) -> bool {
        match self {
            Self::One(guard) => guard.is_held(),
            Self::All(all) => all.is_held(),
            Self::Permit(permit) => permit.is_held(),
        }
    }

    fn guards(&self) -> &[LockGuard] {
        match self {
            Self::One(guard) => std::slice::from_ref(guard),
            Self::All(all) => all.guards(),
            Self::Permit(_) => &[],
        }
    }

    /// The number of valid permits.
    fn weight(&self) -> u32 {
        match self {
            Self::Permit(permit) if permit.is_held() => permit.permits(),
            _ => 0,
        }
    }
}

/// What the validators remember.
#[derive(Default)]
pub(crate) struct Kinds {
    leases: RefCell<Vec<Weak<Lease>>>,
    /// The highest token of each name, and the highest of its writers.
    tokens: RefCell<BTreeMap<String, (u64, u64)>>,
    /// The highest token of a permit.
    permit_token: RefCell<u64>,
    /// The weights of the tickets for permits that are recorded and awaited.
    line: RefCell<Vec<Weak<u32>>>,
}

impl Kinds {
    /// S6 and S8, at this moment.
    pub(crate) fn sample(&self, world: &World) {
        self.leases.borrow_mut().retain(|lease| lease.strong_count() > 0);
        let leases: Vec<_> = self.leases.borrow().iter().filter_map(Weak::upgrade).collect();
        if !world.plan.safe() {
            return;
        }
        let weight: u32 = leases.iter().map(|lease| lease.weight()).sum();
        if weight > world.plan.most_permits() {
            world.fail("S8", format!("{weight} permits are valid"));
        }
        let mut holders = BTreeMap::new();
        for guard in leases.iter().flat_map(|lease| lease.guards()).filter(|guard| guard.is_held())
        {
            if let Some(other) = holders.insert(guard.resource(), guard)
                && !(other.is_shared() && guard.is_shared())
            {
                world.fail("S6", format!("{other:?} beside {guard:?}"));
            }
        }
    }

    /// S7, for a guard that has just come out.
    fn judge_token(&self, world: &World, guard: &LockGuard) {
        let mut tokens = self.tokens.borrow_mut();
        let (any, writers) = tokens.entry(guard.resource().to_owned()).or_default();
        let (token, least) =
            (guard.fencing_token(), if guard.is_shared() { *writers } else { *any });
        if token <= least && world.plan.safe() {
            world.fail("S7", format!("{guard:?} after token {least}"));
        }
        *any = token.max(*any);
        if !guard.is_shared() {
            *writers = token;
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
        let request = if self.chance.once_in(3) { request } else { request.shared() };
        self.ask(request, way).await.map(Lease::One)
    }

    async fn all(&mut self, ttl: Duration, way: Way) -> Option<Lease> {
        let names = [self.name(), self.name(), self.name()];
        let request = self.world.clients[self.client].lock_all(names, ttl);
        let request = if self.chance.once_in(3) { request.shared() } else { request };
        self.ask(request, way).await.map(Lease::All)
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
            let request = request.auto_extend(self.auto).wait_forever();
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
        if permit.permits() != weight || token <= least && plan.safe() {
            world.fail("S8 permit", format!("{permit:?}: asked for {weight} after token {least}"));
        }
        kinds.permit_token.replace_with(|highest| token.max(*highest));
        // Permits that fit in together enter in any order.
        let mut waiting = earlier.iter().filter_map(Weak::upgrade);
        if waiting.any(|other| *other + weight > plan.most_permits()) && plan.fair() {
            world.fail("F7", format!("c{}'s {permit:?} passed an earlier ticket", self.client));
        }
        Some(Lease::Permit(permit))
    }

    async fn ask<G: Guard>(&mut self, request: LockRequest<G>, way: Way) -> Option<G> {
        let request = request.auto_extend(self.auto);
        let most = log_millis(&mut self.chance, 1, self.world.plan.ttls.1 * 4);
        let manner = self.chance.below(4);
        self.world.note(|| format!("c{} asks {request:?}, manner {manner}, {way:?}", self.client));
        let call: Boxed<_> = Box::pin(async move {
            match manner {
                0 => request.try_once().await,
                1 => request.wait_timeout(most).await.map(Some),
                _ => request.wait_forever().await.map(Some),
            }
        });
        let outcome = drive(call, way).await?;
        self.judge(outcome, manner > 1)
    }

    /// A request without a limit fails only with its client.
    fn judge<G>(&self, outcome: Result<Option<G>, LockError>, is_patient: bool) -> Option<G> {
        match &outcome {
            Err(LockError::ShutDown) if self.world.is_shut(self.client) => {}
            Err(LockError::TimedOut { .. } | LockError::NoQuorum(_)) if !is_patient => {}
            Err(error) => self.world.fail("VERDICT kinds", format!("c{}: {error}", self.client)),
            Ok(_) => {}
        }
        outcome.ok().flatten()
    }

    async fn hold(&mut self, lease: Lease, ttl: Duration) {
        let (world, client, lease) = (&self.world, self.client, Rc::new(lease));
        world.count("mixed leases");
        world.note(|| format!("c{client} has {:?}, weight {}", lease.guards(), lease.weight()));
        for guard in lease.guards().iter().filter(|guard| guard.is_held()) {
            world.kinds.judge_token(world, guard);
        }
        world.kinds.leases.borrow_mut().push(Rc::downgrade(&lease));
        world.sample();
        sleep(log_millis(&mut self.chance, 1, world.plan.ttls.1 * 2)).await;
        let is_kept = self.auto && world.plan.clients[client].max_hold.is_none();
        if is_kept && world.plan.is_easy(client, ttl) && !lease.is_held() && !world.is_shut(client)
        {
            world.fail("L6 kinds", format!("c{client} has lost {:?}", lease.guards()));
        }
        world
            .note(|| format!("c{client} gives up {:?}, weight {}", lease.guards(), lease.weight()));
        // Faults may make a release fail. The end of the run checks what is left.
        let _ = match Rc::into_inner(lease).filter(|_| self.chance.once_in(2)) {
            Some(Lease::One(guard)) => guard.release().await,
            Some(Lease::All(all)) => all.release().await,
            Some(Lease::Permit(permit)) => permit.release().await,
            None => Ok(()),
        };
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
