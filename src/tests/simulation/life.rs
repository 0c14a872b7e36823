//! Pauses, starves and crashes a client by controlling when its tasks are polled.
//!
//! A paused client is like a process under SIGSTOP: none of its tasks is polled, time goes on, and
//! its incoming messages wait. A crashed client disappears silently. The client's background tasks
//! and its callers can also be starved separately.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    future::Future,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

use futures::future::BoxFuture;

use super::world::Sim;

/// One client's life.
#[derive(Clone, Debug, Default)]
pub(super) struct Life(Arc<Mutex<State>>);

/// A part of a client, which may have a runtime of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// The client's background tasks.
    Own,
    Callers,
    /// The tasks that await `lost()`, on yet another runtime.
    Watchers,
}

#[derive(Debug, Default)]
struct State {
    paused: bool,
    own_starved: bool,
    callers_starved: bool,
    dead: bool,
    gates: u64,
    wakers: BTreeMap<u64, Waker>,
}

impl Life {
    pub(super) fn pause(&self, paused: bool) {
        let mut state = self.state();
        state.paused = paused;
        state.wake();
    }

    /// Stops or resumes polling `part`.
    pub(super) fn starve(&self, part: Part, starved: bool) {
        let mut state = self.state();
        match part {
            Part::Own => state.own_starved = starved,
            Part::Callers => state.callers_starved = starved,
            Part::Watchers => {}
        }
        state.wake();
    }

    pub(super) fn is_starved(&self) -> bool {
        let state = self.state();
        state.own_starved || state.callers_starved
    }

    pub(super) fn end(&self) {
        let mut state = self.state();
        state.dead = true;
        state.wake();
    }

    pub(super) fn is_dead(&self) -> bool {
        self.state().dead
    }

    pub(super) fn is_paused(&self) -> bool {
        self.state().paused
    }

    /// Wraps a task of this client.
    pub(super) fn gate(&self, part: Part, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let mut state = self.state();
        state.gates += 1;
        Box::pin(Gate {
            life: self.clone(),
            part,
            place: state.gates,
            task: Some(task),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PartialEq for Life {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl State {
    fn stands_still(&self, part: Part) -> bool {
        self.paused
            || match part {
                Part::Own => self.own_starved,
                Part::Callers => self.callers_starved,
                Part::Watchers => false,
            }
    }

    fn wake(&mut self) {
        for waker in std::mem::take(&mut self.wakers).into_values() {
            waker.wake();
        }
    }
}

thread_local! {
    /// The client whose task is being polled.
    static CURRENT: RefCell<Option<Life>> = const { RefCell::new(None) };
    /// The world that observes each step of a client's background task.
    pub(super) static WATCHER: RefCell<Option<Sim>> = const { RefCell::new(None) };
}

/// Makes each task spawned on this thread belong to the client that spawned it.
pub(super) fn follow_spawns() {
    crate::runtime::WRAP.set(Some(|task| match CURRENT.with_borrow(Option::clone) {
        Some(life) => life.gate(Part::Own, task),
        None => task,
    }));
}

/// Runs `act` on behalf of `life`.
pub(super) fn within<T>(life: &Life, act: impl FnOnce() -> T) -> T {
    let before = CURRENT.replace(Some(life.clone()));
    let done = act();
    CURRENT.set(before);
    done
}

struct Gate {
    life: Life,
    part: Part,
    place: u64,
    task: Option<BoxFuture<'static, ()>>,
}

impl Future for Gate {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let (dead, still) = {
            let mut state = self.life.state();
            let waker = cx.waker();
            let known = state.wakers.get(&self.place);
            if known.is_none_or(|known| !known.will_wake(waker)) {
                state.wakers.insert(self.place, waker.clone());
            }
            (state.dead, state.stands_still(self.part))
        };
        let life = self.life.clone();
        if dead {
            within(&life, || self.task = None);
            return Poll::Ready(());
        }
        if still {
            return Poll::Pending;
        }
        let Some(task) = self.task.as_mut() else {
            return Poll::Ready(());
        };
        let done = catch_unwind(AssertUnwindSafe(|| {
            within(&life, || task.as_mut().poll(cx))
        }));
        let done = done.unwrap_or_else(|panic| {
            CURRENT.set(None);
            resume_unwind(panic)
        });
        // Only this task handles replies and pushes, so only it makes a vote count.
        if self.part == Part::Own {
            WATCHER.with_borrow(|sim| {
                sim.iter().for_each(|sim| sim.look_at_connections(&life));
                sim.iter().for_each(Sim::look_at_counts);
            });
        }
        if done.is_ready() {
            self.life.state().wakers.remove(&self.place);
            self.task = None;
        }
        done
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.life.state().wakers.remove(&self.place);
    }
}
