//! Acquires one name or several for a single call (R12).
//!
//! For several names, the call tries them all at once. It keeps the leases that sort before the
//! first name that was taken, releases the others, waits for that name, and tries the rest again.
//! It thus never waits for a name while it holds a later one, so no cycle of waiters can form (L7).
//! Finally it raises every name's counter to the highest of the tokens, so that one token serves
//! them all (S2).
//!
//! With a `min_hold`, the call then waits until that is durable (S10).
//!
//! All state is in the [`Acquisition`], so a future that works on it can be dropped and recreated
//! (C2). Dropping the acquisition gives up its places and leases (C5).

use std::{
    collections::VecDeque,
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use futures::{
    FutureExt, TryFutureExt,
    future::{BoxFuture, Shared, join_all, try_join_all},
};

use super::{guard::LockGuard, options::Options};
use crate::{
    driver::{Entry, Watch},
    error::{Cause, Error, ErrorKind},
    proto::{
        id::Kind,
        request::{Hold, Limit, Request, Wait},
        resource::Resource,
        time::Time,
    },
    runtime::{Clock, Owned, lock, spawn},
};

/// The places and leases of a call that has no guard yet.
pub(crate) struct Acquisition {
    options: Options,
    resources: Vec<Arc<Resource>>,
    limit: Limit,
    /// The leases of the first names, each with its token.
    held: Vec<(Arc<Entry>, u64)>,
    /// The requests for the next names. There are several only while the call tries names without
    /// queueing.
    asked: VecDeque<Entry>,
    /// How many names the call tries at once. A name that is taken halves this, so that many
    /// contended names cost no more than a few commands each.
    window: usize,
    /// How many leases the call had when it last sent tries, and when that was.
    last_tries: (usize, Time),
    /// The rounds that raise the tokens of those leases, once they have begun; `None` for a token
    /// that is high enough.
    rounds: Vec<Option<u32>>,
    /// The wait for the `min_hold`, once it has begun. It shares the entries until it ends.
    durable: Option<Shared<BoxFuture<'static, Result<(), Error>>>>,
    /// When the call first had to start again.
    first_restart: Option<Time>,
    watchdog: Option<Watchdog>,
}

impl Acquisition {
    /// Validates the options, and starts the time limit. Nothing is sent yet.
    pub(crate) async fn start(options: &Options) -> Result<Self, Error> {
        let resources = options.resources()?;
        options.wait_for_start().await;
        Ok(Self {
            resources,
            limit: options.limit(),
            options: options.clone(),
            window: options.names.len(),
            last_tries: (0, Time::ORIGIN),
            held: Vec::new(),
            asked: VecDeque::new(),
            rounds: Vec::new(),
            durable: None,
            first_restart: None,
            watchdog: None,
        })
    }

    /// Takes a place in the queue of the first name, and waits until a quorum has recorded it.
    pub(crate) async fn enqueue(mut self) -> Result<Self, Error> {
        let is_permit = matches!(self.options.kind, Kind::Permit { .. });
        if is_permit && self.limit.is_attempt && self.options.client.table.nodes.len() > 1 {
            let reason = "on several nodes, a ticket for permits needs a wait_timeout above zero";
            return Err(self.options.error(ErrorKind::invalid(reason)));
        }
        self.ask_next()?;
        let entry = &self.asked[0];
        let most = entry
            .table()
            .settings
            .fifo_queue_length
            .map_or(u64::MAX, u64::from);
        self.options
            .attempts(entry, |request, cx| {
                request.poll_enqueue(self.limit, most, cx)
            })
            .await?;
        if self.limit.is_attempt {
            self.limit.wait = Wait::ONE_ATTEMPT;
        }
        Ok(self)
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    /// The request whose turn the call is waiting for.
    pub(crate) fn waiting(&self) -> Option<&Entry> {
        self.asked.front()
    }

    /// Waits for the guard. A single attempt fails with `TimedOut` if another request is in its
    /// way.
    pub(crate) async fn guard(&mut self) -> Result<LockGuard, Error> {
        if let ([resource], Duration::ZERO) = (&self.resources[..], self.options.hold.min_hold) {
            if self.asked.is_empty() {
                self.asked
                    .push_back(self.options.ask(resource, self.limit.is_attempt)?);
            }
            let token = self.turn(Some(self.options.hold)).await?;
            return Ok(LockGuard::new(self.asked.pop_front(), token));
        }
        let watchdog = self
            .watchdog
            .get_or_insert_with(|| Watchdog::start(&self.options));
        let attendance = watchdog.attendance.clone();
        attendance.attend(self.all_names(&attendance)).await
    }

    /// Gives up all places and leases, and waits until a quorum has confirmed each.
    pub(crate) async fn leave(self) -> Result<(), Error> {
        let entries = self.held.iter().map(|(entry, _)| &**entry);
        let entries = entries.chain(&self.asked);
        // An earlier name's lease may be lost, but no work has relied on it.
        let is_gone = |error: &Error| matches!(error.kind(), ErrorKind::Lost(_));
        let outcomes = join_all(entries.map(|entry| entry.wait(Request::poll_release))).await;
        outcomes
            .into_iter()
            .filter_map(Result::err)
            .find(|it| !is_gone(it))
            .map_or(Ok(()), Err)
    }

    /// Waits for the turn of the first request that has no lease yet.
    async fn turn(&self, hold: Option<Hold>) -> Result<u64, Error> {
        let entry = &self.asked[0];
        self.options
            .attempts(entry, |request, cx| {
                request.poll_acquire(self.limit, hold, cx)
            })
            .await
    }

    async fn all_names(&mut self, attendance: &Attendance) -> Result<LockGuard, Error> {
        loop {
            self.collect(attendance).await?;
            let token = match self.common_token().await? {
                Some(token) if self.make_durable().await? => Some(token),
                _ => None,
            };
            let token = token.filter(|_| self.hand_out());
            let leases = std::mem::take(&mut attendance.lock().leases);
            if let Some(token) = token {
                let guard = LockGuard::new(
                    self.held.drain(..).filter_map(|it| Arc::into_inner(it.0)),
                    token,
                );
                // The work may hang, so the guard's owner cannot be relied on to notice a loss.
                let _entered = self.options.client.runtime.enter();
                spawn(
                    guard
                        .lost()
                        .map(move |_| leases.iter().for_each(Watch::stop_renewing)),
                );
                return Ok(guard);
            }
            self.held.clear();
            self.rounds.clear();
            // Each new request starts its own time limit, so the call itself must limit the time
            // spent on restarts.
            let now = self.clock().now();
            // An attempt that starts again much later could outlast another client's `min_hold`.
            let is_late = self.limit.is_attempt && !self.options.hold.min_hold.is_zero();
            if is_late || self.limit.end(*self.first_restart.get_or_insert(now)) <= now {
                return Err(self.out_of_time(&Cause::NoLease));
            }
        }
    }

    /// Applies the guard's options to all leases. If one is lost, the others must keep no
    /// `min_hold`.
    fn hand_out(&self) -> bool {
        let apply = |entry: &Entry, hold| entry.update(|it, cx| it.hold(hold, cx.now));
        let is_whole = self
            .held
            .iter()
            .all(|(entry, _)| apply(entry, self.options.hold));
        for (entry, _) in self.held.iter().filter(|_| !is_whole) {
            apply(
                entry,
                Hold {
                    min_hold: Duration::ZERO,
                    ..self.options.hold
                },
            );
        }
        is_whole
    }

    /// Gets a lease for each name in turn. Returns early if the earlier leases were given up.
    async fn collect(&mut self, attendance: &Attendance) -> Result<(), Error> {
        while self.held.len() < self.resources.len() {
            if self.asked.is_empty() {
                if self
                    .held
                    .first()
                    .is_some_and(|(entry, _)| entry.remaining().is_zero())
                {
                    break;
                }
                let next = self.resources[self.held.len()..].iter().take(self.window);
                let is_try = self.limit.is_attempt || self.resources.len() > 1;
                self.asked = next
                    .map(|it| self.options.ask(it, is_try))
                    .collect::<Result<_, _>>()?;
                self.last_tries = (self.held.len(), self.clock().now());
            }
            let is_try = self.asked[0].look(|request, _| request.is_try());
            match self.turn(None).await {
                Ok(token) => {
                    let entry = self.asked.pop_front();
                    attendance
                        .lock()
                        .leases
                        .extend(entry.as_ref().map(Entry::watch));
                    self.held
                        .extend(entry.map(|entry| (Arc::new(entry), token)));
                    if is_try && self.asked.is_empty() {
                        self.window = self.window.saturating_mul(2);
                    }
                    // A ticket that does not wait now has its first name, so it goes on to try the
                    // others.
                    if self.limit.wait == Wait::ONE_ATTEMPT {
                        self.limit = self.options.limit();
                    }
                }
                Err(error) if is_try => self.give_up_tries(error).await?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Releases the pending tries after the first of them has failed with `error`. Returns the
    /// error if it ends the call.
    async fn give_up_tries(&mut self, error: Error) -> Result<(), Error> {
        self.asked.clear();
        self.window = self.window.div_ceil(2);
        let ((held_before, sent), now) = (self.last_tries, self.clock().now());
        let pause = 2 * now.since(sent);
        let is_short = pause <= self.options.client.table.settings.timing.node_timeout;
        match error.kind() {
            ErrorKind::TimedOut { .. } | ErrorKind::NoQuorum { .. } if !self.limit.is_attempt => {
                self.limit.was_blocked |= matches!(error.kind(), ErrorKind::TimedOut { .. });
                self.ask_next()
            }
            // A simultaneous attempt may have got this name but not an earlier one. That attempt
            // finds out about as quickly as we did, and then releases the name. Without a second
            // try, both attempts would fail (L3).
            ErrorKind::TimedOut { .. } if held_before < self.held.len() && is_short => {
                self.clock().sleep_until(now.plus(pause)).await;
                Ok(())
            }
            _ => Err(error),
        }
    }

    fn ask_next(&mut self) -> Result<(), Error> {
        self.asked
            .push_back(self.options.ask(&self.resources[self.held.len()], false)?);
        Ok(())
    }

    /// Returns the highest of the names' tokens, once a quorum has recorded it for each name. Later
    /// leases of every name then get higher ones (R9). Free locks usually have equal tokens, and
    /// need no round for this.
    ///
    /// Returns `None` if a lease is missing or lost.
    async fn common_token(&mut self) -> Result<Option<u64>, Error> {
        let highest = self.held.iter().map(|(_, token)| *token).max();
        let Some(highest) = highest.filter(|_| self.held.len() == self.resources.len()) else {
            return Ok(None);
        };
        if self.rounds.is_empty() {
            let raise = |(entry, token): &(Arc<Entry>, u64)| {
                (*token < highest).then(|| entry.update(|it, _| it.raise_token(highest)))
            };
            self.rounds = self.held.iter().map(raise).collect();
        }
        let now = self.clock().now();
        let gives_up = if self.limit.is_attempt {
            now
        } else {
            self.limit.end(now)
        };
        let rounds = self.held.iter().zip(&self.rounds);
        let raised = rounds.filter_map(|((entry, _), round)| {
            round.map(|it| {
                self.options.attempts(entry, move |request, cx| {
                    request.poll_confirm(it, gives_up, cx)
                })
            })
        });
        let is_raised = self
            .unless_lost(try_join_all(raised), Cause::TimeLimit)
            .await?;
        Ok(is_raised.then_some(highest))
    }

    /// Waits until the `min_hold` of every name is durable. Returns false if a lease is lost first.
    async fn make_durable(&mut self) -> Result<bool, Error> {
        let min_hold = self.options.hold.min_hold;
        if min_hold.is_zero() {
            return Ok(true);
        }
        let begin = || {
            let holds = self
                .held
                .iter()
                .map(|(entry, _)| entry.clone().store_hold(min_hold));
            try_join_all(holds.collect::<Vec<_>>())
                .map_ok(drop)
                .boxed()
                .shared()
        };
        let durable = self.durable.get_or_insert_with(begin).clone();
        let outcome = self.unless_lost(durable, Cause::HoldNotStored).await;
        self.durable = None;
        outcome
    }

    /// Awaits `work`, and returns false if it fails because a lease is lost. At the time limit,
    /// this fails with the cause `if_late`.
    async fn unless_lost<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
        if_late: Cause,
    ) -> Result<bool, Error> {
        let clock = self.clock();
        let outcome = tokio::select! {
            biased;
            outcome = work => outcome,
            () = clock.sleep_until(self.limit.deadline()) => return Err(self.out_of_time(&if_late)),
        };
        match outcome.as_ref().map_err(Error::kind) {
            Err(ErrorKind::Lost(_)) => Ok(false),
            _ => outcome.map(|_| true),
        }
    }

    /// The error of a call that ran out of time although no other request blocked it. `cause` is
    /// for the nodes that have no problem of their own.
    fn out_of_time(&self, cause: &Cause) -> Error {
        let client = &self.options.client;
        if client.table.refuses(self.options.is_nested) {
            return self.options.error(ErrorKind::ShutDown);
        }

        let names = self.options.names.iter();
        let mut tables = names.map(|name| &client.partition_of(name).table);
        let table = tables.find(|table| table.has_problem());
        let kind = table.unwrap_or(&client.table).no_quorum_for(cause);
        self.options.error(kind)
    }

    fn clock(&self) -> Clock {
        self.options.client.table.clock
    }
}

/// A task that releases the leases of the earlier names if the call stays unpolled for a waiter ttl
/// (C4).
struct Watchdog {
    attendance: Arc<Attendance>,
    _task: Owned,
}

struct Attendance {
    clock: Clock,
    /// How long the call may stay unpolled, and how often it wakes its caller.
    idle_limit: Duration,
    interval: Duration,
    progress: Mutex<Progress>,
}

struct Progress {
    leases: Vec<Watch>,
    /// When the call was last polled.
    polled: Time,
}

impl Watchdog {
    fn start(options: &Options) -> Self {
        let (clock, timing) = (
            options.client.table.clock,
            &options.client.table.settings.timing,
        );
        let idle_limit = timing.waiter_ttl(options.ttl);
        let progress = Mutex::new(Progress {
            leases: Vec::new(),
            polled: clock.now(),
        });
        let attendance = Arc::new(Attendance {
            clock,
            idle_limit,
            interval: timing.keep_alive(idle_limit),
            progress,
        });
        let _entered = options.client.runtime.enter();
        Self {
            _task: Owned(spawn(attendance.clone().give_up_unpolled())),
            attendance,
        }
    }
}

impl Attendance {
    fn lock(&self) -> MutexGuard<'_, Progress> {
        lock(&self.progress)
    }

    /// Awaits `work`, and records the time of each poll.
    async fn attend<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let mut work = poll_fn(|cx| {
            self.lock().polled = self.clock.now();
            work.as_mut().poll(cx)
        });
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                // This wakes the caller, so that only a future that is not polled looks idle.
                () = self.clock.sleep_until(self.clock.now().plus(self.interval)) => {}
            }
        }
    }

    async fn give_up_unpolled(self: Arc<Self>) {
        loop {
            let (now, end) = (self.clock.now(), self.lock().polled.plus(self.idle_limit));
            if end <= now {
                // A release calls `tracing` subscribers, so it must not happen under the mutex.
                let leases = std::mem::take(&mut self.lock().leases);
                leases.iter().for_each(Watch::withdraw);
            }
            self.clock
                .sleep_until(if end <= now {
                    now.plus(self.idle_limit)
                } else {
                    end
                })
                .await;
        }
    }
}
