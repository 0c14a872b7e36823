//! The world of a run: its network, its clients and their guards, and the history so far.
//!
//! Faults that are to happen later are actions on an agenda, which one task carries out in order.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use tokio::sync::Notify;

use super::{
    count::count,
    history::{Call, History, Kind, Ms, Note, Settings, What},
    life::Life,
    rng::SeededRng,
    server::Server,
};
use crate::{
    FifoRedlock, LockGuard,
    runtime::Clock,
    testing::network::{Link, Network},
};

/// A handle on the world.
#[derive(Clone, Debug)]
pub(super) struct Sim(Arc<Shared>);

struct Shared {
    world: Mutex<World>,
    rang: Notify,
}

type Action = Box<dyn FnOnce(&mut World) + Send>;

/// How many guards are checked after each event. A burst leaves hundreds.
const AT_ONCE: usize = 16;

/// A guard that has been handed out.
pub(super) struct Out {
    pub(super) call: u16,
    pub(super) guard: Weak<LockGuard>,
    /// When to check next that all nodes have the lease.
    pub(super) next: Ms,
    /// The end of the lease's validity at the last check.
    pub(super) valid_until: Ms,
}

pub(super) struct World {
    pub(super) clock: Clock,
    pub(super) rng: SeededRng,
    pub(super) history: History,
    pub(super) network: Network,
    /// The independent servers. A run of `failovers` has none, and judges only what the callers
    /// see.
    pub(super) servers: Vec<Server>,
    /// By client, then node.
    pub(super) routes: Vec<Vec<Route>>,
    pub(super) lives: Vec<Life>,
    /// When each client was added.
    pub(super) entered: Vec<Ms>,
    pub(super) guards: Vec<Out>,
    /// The clients whose requests are checked, and how many more checks to skip.
    pub(super) clients: Vec<FifoRedlock>,
    pub(super) skips: usize,
    agenda: BTreeMap<(Ms, u64), Action>,
    entries: u64,
    pub(super) rang: bool,
    /// The calls whose `lost()` is being awaited, and whether it has resolved.
    pub(super) watched: BTreeMap<u16, bool>,
}

/// One client's route to one server.
pub(super) struct Route {
    /// The current link, and the link without faults.
    pub(super) link: Link,
    pub(super) sound: Link,
    /// Whether the server lets the client subscribe.
    pub(super) has_pushes: bool,
    /// Until the client has connected, the link is perfect. A scenario can thus use a new client at
    /// once.
    pub(super) is_new: bool,
    /// The client's connection, and when it was made.
    pub(super) connection: Option<u64>,
    pub(super) connected: Ms,
    /// When the client last noticed that a connection had ended with its server's process.
    pub(super) noticed_restart: Ms,
    /// Since when all messages have arrived in time.
    pub(super) healthy: Option<Ms>,
}

impl Route {
    pub(super) fn new(sound: Link, has_pushes: bool) -> Self {
        Self {
            link: sound.clone(),
            sound,
            has_pushes,
            is_new: true,
            connection: None,
            connected: 0,
            noticed_restart: 0,
            healthy: None,
        }
    }
}

impl Sim {
    pub(super) fn new(
        network: &Network,
        rng: SeededRng,
        settings: Settings,
        servers: Vec<Server>,
    ) -> Self {
        let nobody = Call::new(usize::MAX, usize::MAX, Kind::Lock, 0);
        let history = History {
            settings,
            calls: vec![nobody],
            ..History::default()
        };
        Self(Arc::new(Shared {
            world: Mutex::new(World {
                clock: network.clock,
                network: network.clone(),
                rng,
                history,
                servers,
                routes: Vec::new(),
                lives: Vec::new(),
                entered: Vec::new(),
                guards: Vec::new(),
                clients: Vec::new(),
                skips: 0,
                agenda: BTreeMap::new(),
                entries: 0,
                rang: false,
                watched: BTreeMap::new(),
            }),
            rang: Notify::new(),
        }))
    }

    /// Runs `act` on the world.
    pub(super) fn with<T>(&self, act: impl FnOnce(&mut World) -> T) -> T {
        let mut world = self.world();
        let done = act(&mut world);
        if std::mem::take(&mut world.rang) {
            self.0.rang.notify_one();
        }
        done
    }

    pub(super) fn note(&self, what: What) {
        self.with(|world| world.note(what));
    }

    pub(super) fn now(&self) -> Ms {
        self.world().now()
    }

    /// Runs the agenda forever.
    pub(super) async fn run(self) {
        loop {
            let (clock, next) = {
                let mut world = self.world();
                let now = world.now();
                while let Some(entry) = world
                    .agenda
                    .first_entry()
                    .filter(|entry| entry.key().0 <= now)
                {
                    entry.remove()(&mut world);
                }
                world.rang = false;
                let next = world.agenda.first_key_value().map(|((at, _), _)| *at);
                (world.clock, next)
            };
            // The nodes must still back a lease in the last moment of its validity.
            let last = self.look_at(AT_ONCE);
            let rung = self.0.rang.notified();
            match next.into_iter().chain(last).min() {
                None => rung.await,
                Some(at) => {
                    let left = std::time::Duration::from_millis(at).saturating_sub(clock.elapsed());
                    tokio::select! {
                        biased;
                        () = rung => {}
                        () = clock.sleep_until(clock.now().plus(left)) => {}
                    }
                }
            }
        }
    }

    pub(super) fn world(&self) -> MutexGuard<'_, World> {
        self.0.world.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl World {
    pub(super) fn now(&self) -> Ms {
        self.clock.elapsed().as_millis() as Ms
    }

    pub(super) fn note(&mut self, what: What) {
        let at = self.now();
        match what {
            What::Forgotten(call) | What::Unpolled(call) => self.call_mut(call).idle = true,
            What::Polled(call) => self.call_mut(call).idle = false,
            What::Confirmed(call) => self.check_released(call),
            _ => {}
        }
        self.history.notes.push(Note { at, what });
    }

    pub(super) fn broken(&mut self, promise: &'static str, calls: &[u16], what: String) {
        self.note(What::Broken(promise, calls.to_vec(), what));
    }

    pub(super) fn fault(&mut self, fault: &'static str, on: String) {
        count(fault);
        self.note(What::Fault(fault, on));
    }

    /// Puts an action on the agenda.
    pub(super) fn after(&mut self, duration: Ms, act: impl FnOnce(&mut Self) + Send + 'static) {
        let at = self.now() + duration;
        self.at(at, act);
    }

    pub(super) fn at(&mut self, at: Ms, act: impl FnOnce(&mut Self) + Send + 'static) {
        self.entries += 1;
        self.agenda.insert((at, self.entries), Box::new(act));
        self.rang = true;
    }

    /// A new call of the workload.
    pub(super) fn call(&mut self, mut call: Call) -> u16 {
        call.asked = self.now();
        self.history.calls.push(call);
        (self.history.calls.len() - 1) as u16
    }

    pub(super) fn call_mut(&mut self, call: u16) -> &mut Call {
        &mut self.history.calls[usize::from(call)]
    }
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sim")
    }
}
