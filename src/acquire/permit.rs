//! Acquiring a semaphore permit.
//!
//! A semaphore consists of one lock per permit, the *slots*, and one more, the *gate*. The gate's holder finds a free
//! slot or waits for one, and then releases the gate. Permits are therefore granted in the order of the gate's tickets
//! (F7), and there are never more holders than slots (S8).

use std::{
    fmt,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use futures::future::{BoxFuture, join_all, select_all, try_join_all};

use crate::{
    acquire::{
        kind::{Kind, Queued, wait_in_line},
        options::LockOptions,
        pending::PendingLock,
        policy::WaitPolicy,
    },
    error::{ArgumentError, LockError},
    guard::Permit,
    request::{NEVER_WAITS, Renewal},
    resource::Ttl,
    runtime::rng::Rng,
    time::Time,
};

/// How many slots the first round tries. Each further round tries twice as many.
const FIRST_LOOK: u32 = 4;

/// The number of permits is limited because the gate's holder may queue for every slot.
const MOST_PERMITS: u32 = 1000;

/// How long `try_once` waits for the gate. A caller that finds a free slot releases the gate sooner.
const SOON: Duration = Duration::from_millis(200);

/// A semaphore's name and number of permits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slots {
    pub(super) name: String,
    pub(super) permits: u32,
}

impl Slots {
    fn gate(&self) -> String {
        format!("{}:redlock-fifo:gate", self.name)
    }

    /// Validates the name and the number of permits.
    pub(super) fn check(&self) -> Result<(), ArgumentError> {
        match self.permits {
            _ if self.name.is_empty() => Err(ArgumentError::EmptyResource),
            0 => Err(ArgumentError::NoPermits),
            1..=MOST_PERMITS => Ok(()),
            _ => Err(ArgumentError::TooManyPermits { most: MOST_PERMITS }),
        }
    }

    pub(super) fn slot(&self, slot: u32) -> String {
        format!("{}:redlock-fifo:permit:{slot}", self.name)
    }
}

impl Kind for Permit {
    type Wanted = Slots;

    fn acquire(options: LockOptions<Slots>) -> BoxFuture<'static, Result<Self, LockError>> {
        Box::pin(wait_in_line("semaphore", options))
    }

    async fn try_once(options: LockOptions<Slots>) -> Result<Option<Self>, LockError> {
        let clock = options.client.nodes.clock;
        let asked = clock.now();
        let attempt = async {
            let gate = Self::enter(&options, options.served()).await?;
            match gate.reserve(WaitPolicy::Until(clock.now().plus(SOON))).await {
                Err(LockError::TimedOut { .. } | LockError::QueueFull { .. }) => {
                    gate.withdraw();
                    return Ok(None);
                }
                reserved => reserved?,
            }
            let permit = options.free_slot(options.served(), asked).await?;
            gate.withdraw();
            Ok(permit)
        };
        let token = |permit: &Option<Self>| Some(permit.as_ref()?.fencing_token());
        options.instrument("try_semaphore", &options.wanted.name, attempt, token).await
    }
}

/// The gate holder's search for a slot.
#[derive(Default)]
pub struct Search {
    /// The mutex is never locked; it makes a ticket `Sync`.
    running: Mutex<Option<AnySlot>>,
    /// See [`LockOptions::gives_up`].
    limit: Option<Option<Time>>,
}

type AnySlot = BoxFuture<'static, Result<Option<Permit>, LockError>>;

impl fmt::Debug for Search {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Search")
    }
}

impl Queued for Permit {
    type Progress = Search;

    fn name(wanted: &Slots) -> &str {
        &wanted.name
    }

    /// Gets in line at the gate. If this process dies there, the next in line waits for no more than a
    /// [`short_ttl`](LockOptions::short_ttl) (L8).
    async fn enter(
        options: &LockOptions<Slots>,
        patience: WaitPolicy,
    ) -> Result<PendingLock, LockError> {
        let LockOptions { client, wanted, .. } = options;
        wanted.check()?;
        client.nodes.warn_of_ttl(Ttl::new(options.ttl)?);
        let request = options.request(options.short_ttl(), &wanted.gate(), options.room())?;
        PendingLock::enter(client, request.at_gate(), patience).await
    }

    async fn wait(
        options: &LockOptions<Slots>,
        gate: &mut PendingLock,
        Search { running, limit }: &mut Search,
        patience: WaitPolicy,
    ) -> Result<Self, LockError> {
        let asked = gate.look(|request, _| request.made_at());
        let running = running.get_mut().unwrap_or_else(PoisonError::into_inner);
        loop {
            if !gate.look(|request, _| request.is_reserved()) {
                *running = None;
            }
            gate.reserve(patience).await?;
            let search = running.get_or_insert_with(|| {
                let options = options.clone();
                Box::pin(async move { options.any_slot(patience, asked).await })
            });
            let found = tokio::select! {
                biased;
                permit = search => permit,
                // Start over if the gate is lost, since other callers may have held it in the meantime.
                lost = gate.kept() => lost.map(|()| None),
            };
            *running = None;
            if let Some(permit) = found? {
                gate.withdraw();
                return Ok(permit);
            }
            if options.gives_up(patience, limit) {
                return Err(gate.timeout_error());
            }
        }
    }

    fn token(&self) -> Option<u64> {
        Some(self.fencing_token())
    }
}

impl LockOptions<Slots> {
    /// The ttl for the gate and the slots; only the final permit gets the caller's full ttl. A process that dies during
    /// the search blocks others for about a waiter ttl or three `node_timeout`s, whichever is longer.
    fn short_ttl(&self) -> Duration {
        let config = &self.client.nodes.config;
        self.ttl.min(config.fifo_ephemeral_ttl.max(config.ttl_of(config.node_timeout * 3)))
    }

    /// Waits for a slot. Returns `None` if the slot's lease is lost before it becomes a permit. If too few nodes
    /// answer, retries until `patience` runs out.
    async fn any_slot(
        &self,
        patience: WaitPolicy,
        asked: Time,
    ) -> Result<Option<Permit>, LockError> {
        let clock = self.client.nodes.clock;
        let limit = patience.limit(clock.now());
        loop {
            let permit = match self.free_slot(patience, asked).await {
                Ok(None) => self.next_slot(patience, asked).await,
                permit => permit,
            };
            match permit {
                Err(LockError::NoQuorum(_)) if limit.is_none_or(|limit| clock.now() < limit) => {
                    self.client.pause(limit).await;
                }
                permit => return permit,
            }
        }
    }

    /// Queues for all slots and takes the first one granted. Only the gate's holder calls this.
    async fn next_slot(
        &self,
        patience: WaitPolicy,
        asked: Time,
    ) -> Result<Option<Permit>, LockError> {
        let slots = (0..self.wanted.permits).map(|slot| self.enter_slot(slot, None, patience));
        let mut slots = try_join_all(slots).await?;
        slots
            .iter()
            .for_each(|(_, pending)| pending.change(|request, _| request.count_from(asked)));
        let turns = slots.iter().map(|(_, pending)| Box::pin(pending.reserve(patience)));
        let (turn, first, _) = select_all(turns).await;
        turn?;
        let first = slots.swap_remove(first);
        slots.into_iter().for_each(|(_, pending)| pending.withdraw());
        self.permit(first, patience, asked).await
    }

    /// Looks for a free slot. With many slots, a random start spreads the callers out, so each needs few tries.
    async fn free_slot(
        &self,
        patience: WaitPolicy,
        asked: Time,
    ) -> Result<Option<Permit>, LockError> {
        let permits = self.wanted.permits;
        let (mut looked, mut at_once) = (0, FIRST_LOOK);
        let first = if permits > at_once { Rng.below(permits) } else { 0 };
        while looked < permits {
            let until = permits.min(looked.saturating_add(at_once));
            let slots = (looked..until).map(|slot| (first + slot) % permits);
            let attempts = join_all(slots.map(async |slot| {
                let slot = self.enter_slot(slot, NEVER_WAITS, self.served()).await?;
                Ok::<_, LockError>(slot.1.reserve_at_once().await?.then_some(slot))
            }));
            let mut unanswered = None;
            for attempt in attempts.await {
                match attempt {
                    Ok(Some(slot)) => {
                        if let Some(permit) = self.permit(slot, patience, asked).await? {
                            return Ok(Some(permit));
                        }
                    }
                    Ok(None) => {}
                    Err(error) => unanswered = Some(error),
                }
            }
            if let Some(error) = unanswered {
                return Err(error);
            }
            (looked, at_once) = (until, at_once.saturating_mul(2));
        }
        Ok(None)
    }

    async fn enter_slot(
        &self,
        slot: u32,
        room: Option<u64>,
        patience: WaitPolicy,
    ) -> Result<(u32, PendingLock), LockError> {
        let request = self.request(self.short_ttl(), &self.wanted.slot(slot), room)?;
        let request = request.one_of(self.wanted.permits, self.client.nodes.clock.now());
        Ok((slot, PendingLock::enter(&self.client, request, patience).await?))
    }

    /// Turns a reserved slot into a permit. Returns `None` if the lease was lost in the meantime.
    async fn permit(
        &self,
        (slot, pending): (u32, PendingLock),
        patience: WaitPolicy,
        asked: Time,
    ) -> Result<Option<Permit>, LockError> {
        pending.change(|request, _| request.count_from(asked));
        let guards = self.hand_out(&mut [pending], patience).await?;
        let Some(guard) = guards.and_then(|mut guards| guards.pop()) else {
            return Ok(None);
        };
        if self.hold.renewal != Renewal::Off && self.ttl > self.short_ttl() {
            guard.lengthen(Ttl::new(self.ttl)?);
        }
        Ok(Some(Permit::new(slot, guard)))
    }
}
