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
use tokio::task::JoinHandle;

/// One client's life.
#[derive(Clone, Debug, Default)]
pub(super) struct Life(Arc<Mutex<State>>);

/// A part of a client, which may have a runtime of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// The client's background tasks.
    Own,
    /// The tasks that call the library.
    Callers,
    /// The tasks that await `lost()`, on yet another runtime.
    Watchers,
}

#[derive(Debug, Default)]
struct State {
    is_paused: bool,
    is_own_starved: bool,
    are_callers_starved: bool,
    is_dead: bool,
    last_gate_id: u64,
    /// By the id of its gate: the waker of each task.
    wakers: BTreeMap<u64, Waker>,
}

impl Life {
    /// Stops or resumes polling all of the client's tasks.
    pub(super) fn set_paused(&self, is_paused: bool) {
        let mut state = self.state();
        state.is_paused = is_paused;
        state.wake_all();
    }

    /// Stops or resumes polling `part`.
    pub(super) fn set_starved(&self, part: Part, is_starved: bool) {
        let mut state = self.state();
        match part {
            Part::Own => state.is_own_starved = is_starved,
            Part::Callers => state.are_callers_starved = is_starved,
            Part::Watchers => {}
        }
        state.wake_all();
    }

    /// Kills the client. Each of its tasks is dropped instead of being polled again.
    pub(super) fn end(&self) {
        let mut state = self.state();
        state.is_dead = true;
        state.wake_all();
    }

    pub(super) fn is_dead(&self) -> bool {
        self.state().is_dead
    }

    pub(super) fn is_paused(&self) -> bool {
        self.state().is_paused
    }

    pub(super) fn is_starved(&self) -> bool {
        let state = self.state();
        state.is_own_starved || state.are_callers_starved
    }

    /// Wraps a task, so that it is polled only while this part of the client runs.
    pub(super) fn gate(&self, part: Part, task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let mut state = self.state();
        state.last_gate_id += 1;

        Box::pin(Gate {
            life: self.clone(),
            part,
            id: state.last_gate_id,
            task: Some(task),
        })
    }

    /// Spawns a task in this part of the client.
    pub(super) fn spawn(
        &self,
        part: Part,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        tokio::spawn(self.gate(part, Box::pin(task)))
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
        let is_starved = match part {
            Part::Own => self.is_own_starved,
            Part::Callers => self.are_callers_starved,
            Part::Watchers => false,
        };
        self.is_paused || is_starved
    }

    fn register(&mut self, gate_id: u64, waker: &Waker) {
        let known = self.wakers.get(&gate_id);
        if known.is_none_or(|known| !known.will_wake(waker)) {
            self.wakers.insert(gate_id, waker.clone());
        }
    }

    /// Wakes every task, so that its gate sees a change of the state.
    fn wake_all(&mut self) {
        for waker in std::mem::take(&mut self.wakers).into_values() {
            waker.wake();
        }
    }
}

type Observer = Box<dyn Fn(&Life)>;

thread_local! {
    /// The client whose task is being polled.
    static CURRENT: RefCell<Option<Life>> = const { RefCell::new(None) };
    /// Is called after each poll of a client's background task.
    pub(super) static AFTER_STEP: RefCell<Option<Observer>> = const { RefCell::new(None) };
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
    let outcome = act();
    CURRENT.set(before);
    outcome
}

/// A task of a client, which is polled only while its part of the client runs.
struct Gate {
    life: Life,
    part: Part,
    id: u64,
    /// `None` once the task has finished or has been killed.
    task: Option<BoxFuture<'static, ()>>,
}

impl Gate {
    fn poll_task(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(task) = &mut self.task else {
            return Poll::Ready(());
        };

        let poll = || within(&self.life, || task.as_mut().poll(cx));
        catch_unwind(AssertUnwindSafe(poll)).unwrap_or_else(|panic| {
            // The thread goes on to other tasks, which do not belong to this client.
            CURRENT.set(None);
            resume_unwind(panic)
        })
    }
}

impl Future for Gate {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let life = self.life.clone();
        life.state().register(self.id, cx.waker());

        if life.is_dead() {
            // Whatever the task spawns as it is dropped must die with the client, too.
            within(&life, || self.task = None);
            return Poll::Ready(());
        }
        if life.state().stands_still(self.part) {
            return Poll::Pending;
        }

        let outcome = self.poll_task(cx);

        // Only a background task handles replies and pushes, so only it makes a vote count.
        if self.part == Part::Own {
            AFTER_STEP.with_borrow(|observer| {
                if let Some(observe) = observer {
                    observe(&life);
                }
            });
        }

        if outcome.is_ready() {
            life.state().wakers.remove(&self.id);
            self.task = None;
        }
        outcome
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.life.state().wakers.remove(&self.id);
    }
}
