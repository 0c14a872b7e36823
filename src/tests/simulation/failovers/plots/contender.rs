//! A client's work in a plot: it takes one lock again and again.
//!
//! The work goes on for as long as a guard has promised, even if the guard reports a loss sooner. A
//! caller may rely on `remaining`, so a second holder within that time is a violation.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use crate::{
    FifoRedlock, LockGuard,
    proto::timing::as_millis,
    tests::simulation::{
        failovers::{
            stage::pass,
            work::{draw_call, is_shut_down, request_for},
        },
        history::{Kind, Ms, What},
        rng::SeededRng,
        world::{Sim, World},
    },
};

/// How often the plot advances, and a holder looks at its guard.
pub(super) const MOMENT: Ms = 100;

/// What all contenders of a run have in common.
#[derive(Clone, Copy)]
pub(super) struct Contest {
    pub(super) resource: usize,
    pub(super) longest_hold: Ms,
    /// How long a tick lasts.
    pub(super) tick: Ms,
}

/// Tells a contender to release its lock and end. Clones are handles on the same signal.
#[derive(Clone, Default)]
pub(super) struct RestSignal(Arc<AtomicBool>);

impl RestSignal {
    pub(super) fn send(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn is_sent(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// One client's part in the contest.
pub(super) struct Contender {
    pub(super) sim: Sim,
    pub(super) client: usize,
    pub(super) redlock: FifoRedlock,
    pub(super) contest: Contest,
    pub(super) rest: RestSignal,
}

impl Contender {
    /// Takes the lock again and again, until told to rest or until the client shuts down.
    pub(super) async fn run(self, mut rng: SeededRng) {
        let Contest {
            resource,
            longest_hold,
            tick,
        } = self.contest;

        while !self.must_stop() {
            // The longer ttl is the whole grace, which leaves the library no slack.
            let ttl = rng.pick(&[4 * tick, 10 * tick, 10 * tick]);
            let call = draw_call(&mut rng, self.client, resource, Kind::Lock, ttl);
            let request = request_for(&self.redlock, &call);
            let call = self.sim.with(|world| world.call(call));

            self.sim.note(What::Asks(call));
            tokio::select! {
                biased;
                Ok(guard) = request => {
                    let lasts = rng.between(longest_hold / 4, longest_hold);
                    self.hold(call, &guard, lasts).await;
                }
                () = until(|| self.must_stop()) => {}
            }
        }
    }

    fn must_stop(&self) -> bool {
        self.rest.is_sent() || is_shut_down(&self.redlock)
    }

    /// Holds a lease for `lasts`, or until it is lost or the contender is told to rest.
    async fn hold(&self, call: u16, guard: &LockGuard, lasts: Ms) {
        let end = self.sim.now() + lasts;

        if as_millis(guard.remaining()) > 0 {
            self.record_validity(call, guard);
            self.sim.note(What::Granted(call, guard.fencing_token()));
            self.watch_guard(call, guard, end).await;
        }

        // A lease that was lost ends in the history only when its promised validity does.
        if guard.is_held() {
            self.sim.note(What::Releases(call));
        }
    }

    /// Records each renewal of a lease, for as long as the contender holds it.
    async fn watch_guard(&self, call: u16, guard: &LockGuard, end: Ms) {
        loop {
            self.record_validity(call, guard);

            let is_lost = as_millis(guard.remaining()) == 0;
            if is_lost || self.sim.now() >= end || self.rest.is_sent() {
                return;
            }
            pass(MOMENT).await;
        }
    }

    fn record_validity(&self, call: u16, guard: &LockGuard) {
        let valid_until = self.sim.now() + as_millis(guard.remaining());
        self.sim
            .with(|world| prolong_validity(world, call, valid_until));
    }
}

/// Makes the history count a lease as valid until `valid_until`, unless it already does for longer.
fn prolong_validity(world: &mut World, call: u16, valid_until: Ms) {
    let promised = world.history.call(call).valid;
    if valid_until <= promised.max(world.now()) {
        return;
    }

    world.call_mut(call).valid = valid_until;
    world.at(valid_until - 1, move |world| {
        let was_renewed = world.history.call(call).valid != valid_until;
        if !was_renewed {
            world.note(What::Over(call));
        }
    });
}

/// Checks a condition at each moment, until it holds.
async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        pass(MOMENT).await;
    }
}
