//! Acquires one name or several for a single call (R12).
//!
//! For several names, the call tries them all at once. It keeps the leases that sort before the
//! first name that was taken, releases the others, waits for that name, and tries the rest again.
//! It thus never waits for a name while it holds a later one, so no cycle of waiters can form (L7).
//! Finally it raises every name's counter to the highest of the tokens, so that one token serves
//! them all (S2).
//!
//! With a `min_hold`, the call then waits until the nodes and their replicas have stored it, so
//! that a failover cannot free the lock early (S10).
//!
//! A *no-wait* call, such as `try_lock`, never waits for a holder. A *try* is one request that ends
//! if its name is taken. Any call for several names begins with tries, even one that may wait.
//!
//! All state is in the [`Acquisition`], so a future that works on it can be dropped and recreated
//! (C2). Dropping the acquisition gives up its places and leases (C5).

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures::{
    FutureExt, TryFutureExt,
    future::{BoxFuture, Shared, join_all, try_join_all},
};

use super::{
    guard::LockGuard,
    options::Options,
    watchdog::{PollMonitor, Watchdog},
};
use crate::{
    driver::{Entry, Watch},
    error::{Cause, Error, ErrorKind},
    proto::{
        id::Kind,
        request::{Cx, Hold, Limit, Request, Wait},
        resource::Resource,
        time::Time,
    },
    runtime::{Clock, spawn},
};

/// The places and leases of a call that has no guard yet.
pub(crate) struct Acquisition {
    options: Options,
    /// The resource of each name, in sorted order.
    resources: Vec<Arc<Resource>>,
    limit: Limit,

    /// The leases of the first names.
    held: Vec<Held>,
    /// The requests for the next names. There are several only while the call tries names without
    /// queueing.
    pending: VecDeque<Entry>,
    /// How many names the call tries at once. A name that is taken halves this, so that many
    /// contended names cost no more than a few commands each.
    window: usize,
    last_tries: Option<Tries>,

    /// The wait for the `min_hold`, once it has begun. It shares the entries until it ends.
    storing_hold: Option<Shared<BoxFuture<'static, Result<(), Error>>>>,
    /// When the call first had to start again, because it had lost a lease.
    first_restart: Option<Time>,
    watchdog: Option<Watchdog>,
}

/// The lease of one name.
struct Held {
    entry: Arc<Entry>,
    token: u64,
    /// When the call took its turn, if it had queued for this name behind another request. This is
    /// cleared if a later try meets an outage.
    turn_at: Option<Time>,
    /// The round that raises the token to the call's highest one, if that has begun.
    raise_round: Option<u32>,
}

/// A set of tries that the call has sent together.
#[derive(Clone, Copy)]
struct Tries {
    sent_at: Time,
    /// How many leases the call had by then.
    held_before: usize,
}

impl Acquisition {
    /// Validates the options, and starts the time limit. Nothing is sent yet.
    pub(crate) async fn start(options: &Options) -> Result<Self, Error> {
        let resources = options.resources()?;
        options.wait_for_start().await;

        Ok(Self {
            options: options.clone(),
            resources,
            limit: options.limit(),
            held: Vec::new(),
            pending: VecDeque::new(),
            window: options.names.len(),
            last_tries: None,
            storing_hold: None,
            first_restart: None,
            watchdog: None,
        })
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    /// The request whose turn the call is waiting for.
    pub(crate) fn waiting(&self) -> Option<&Entry> {
        self.pending.front()
    }

    /// Takes a place in the queue of the first name, and waits until a quorum has recorded it.
    pub(crate) async fn enqueue(mut self) -> Result<Self, Error> {
        // On several nodes, a semaphore takes one more round trip after the votes, to count its
        // holders. A ticket with a time limit of zero would always fail before that.
        let is_permit = matches!(self.options.kind, Kind::Permit { .. });
        let has_several_nodes = self.options.client.table.nodes.len() > 1;
        if is_permit && has_several_nodes && self.limit.is_no_wait {
            let reason = "on several nodes, a ticket for permits needs a wait_timeout above zero";
            return Err(self.options.error(ErrorKind::invalid(reason)));
        }

        let entry = self.request_next(false)?;
        let queue_length = entry.table().settings.fifo_queue_length;
        let queue_length = queue_length.map_or(u64::MAX, u64::from);
        let poll =
            |request: &mut Request, cx: Cx<'_>| request.poll_enqueue(self.limit, queue_length, cx);
        self.options.poll_with_retries(&entry, poll).await?;
        self.pending.push_back(entry);

        // A no-wait call usually relies on its try, which ends by itself if the lock is taken. This
        // request has queued instead, so only a time limit of zero keeps it from waiting.
        if self.limit.is_no_wait {
            self.limit.wait = Wait::NO_WAIT;
        }
        Ok(self)
    }

    /// Waits until the call has all its names, and returns the guard. A no-wait call fails with
    /// `TimedOut` if another request is in its way.
    pub(crate) async fn guard(&mut self) -> Result<LockGuard, Error> {
        if self.resources.len() == 1 && self.options.hold.min_hold.is_zero() {
            return self.acquire_one().await;
        }

        // With several names or a `min_hold`, the call has leases before it has a guard. If the
        // caller stopped polling this future then, the driver would renew them for ever. The
        // watchdog notices that the polls have stopped, and releases the leases.
        let watchdog = self
            .watchdog
            .get_or_insert_with(|| Watchdog::start(&self.options));
        let monitor = watchdog.monitor();
        let outcome = monitor.record_polls(self.acquire_all(&monitor)).await;

        outcome.map_err(|error| match error.kind() {
            ErrorKind::NoQuorum { .. } | ErrorKind::TimedOut { .. } => {
                self.late_turn_error().unwrap_or(error)
            }
            _ => error,
        })
    }

    /// Gives up all places and leases, and waits until a quorum has confirmed each.
    pub(crate) async fn leave(self) -> Result<(), Error> {
        let entries = self.entries();
        let releases = entries.map(|entry| entry.wait(Request::poll_release));

        for outcome in join_all(releases).await {
            match outcome {
                Ok(_) => {}
                // An earlier name's lease may be lost, but no work has relied on it.
                Err(error) if matches!(error.kind(), ErrorKind::Lost(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Gets the lease of the only name, and gives it to a guard in the same step.
    async fn acquire_one(&mut self) -> Result<LockGuard, Error> {
        // A ticket has made its request earlier.
        if self.pending.is_empty() {
            let entry = self.request_next(self.limit.is_no_wait)?;
            self.pending.push_back(entry);
        }

        let token = self.wait_for_turn(Some(self.options.hold)).await?;
        Ok(LockGuard::new(self.pending.pop_front(), token))
    }

    /// Gets the leases of all names, and then gives them to a guard. Starts again if one of them is
    /// lost before that.
    async fn acquire_all(&mut self, monitor: &PollMonitor) -> Result<LockGuard, Error> {
        loop {
            self.collect(monitor).await?;
            let token = self.complete().await?;

            // The watchdog is done with these leases: they go to the guard, or are dropped below.
            let leases = monitor.take_leases();
            if let Some(token) = token {
                return Ok(self.make_guard(token, leases));
            }

            // An unfinished wait for the `min_hold` shares the old leases. It would keep them
            // alive, and the call would then queue behind itself.
            self.storing_hold = None;
            self.held.clear();
            if !self.may_restart() {
                return Err(self.out_of_time(&Cause::NoLease));
            }
        }
    }

    /// Makes the collected leases ready for a guard, and returns their common token. Returns `None`
    /// if a lease is missing or lost.
    async fn complete(&mut self) -> Result<Option<u64>, Error> {
        if self.held.len() < self.resources.len() {
            return Ok(None);
        }

        // The other instances of a scheduled job now find the lock busy, and leave the job to this
        // call. A shutdown must therefore let it finish.
        if !self.options.hold.min_hold.is_zero() {
            for held in &self.held {
                held.entry.update(|request, _| request.become_winner());
            }
        }

        let Some(token) = self.common_token().await? else {
            return Ok(None);
        };
        if !self.make_durable().await? {
            return Ok(None);
        }
        Ok(self.hand_out().then_some(token))
    }

    /// Moves all leases into a guard, and spawns a task that stops renewing all of them once one is
    /// lost. `leases` are that task's weak handles on them.
    fn make_guard(&mut self, token: u64, leases: Vec<Watch>) -> LockGuard {
        debug_assert!(
            self.storing_hold.is_none(),
            "nothing else shares the entries"
        );
        let entries = self
            .held
            .drain(..)
            .filter_map(|held| Arc::into_inner(held.entry));
        let guard = LockGuard::new(entries, token);

        // Once one lease is lost, the others must run out. The work may hang, so the guard's owner
        // cannot be relied on to notice the loss.
        let lost = guard.lost();
        let _entered = self.options.client.runtime.enter();
        spawn(async move {
            lost.await;
            for lease in leases {
                lease.stop_renewing();
            }
        });

        guard
    }

    /// Whether the call has time to start again after losing a lease.
    fn may_restart(&mut self) -> bool {
        // This is a scheduled job. If it started again much later, the `min_hold` of another client
        // that has run the job could be over, and the job would run twice.
        if self.limit.is_no_wait && !self.options.hold.min_hold.is_zero() {
            return false;
        }

        // Each new request starts its own time limit, so the call itself must limit the time that
        // it spends on restarts.
        let now = self.clock().now();
        let first_restart = *self.first_restart.get_or_insert(now);
        now < self.limit.end(first_restart)
    }

    /// Applies the guard's options, such as `min_hold` and `max_hold`, to all leases. Returns false
    /// if one of them is lost.
    fn hand_out(&self) -> bool {
        let apply = |held: &Held, hold| held.entry.update(|request, cx| request.hold(hold, cx.now));
        if self.held.iter().all(|held| apply(held, self.options.hold)) {
            return true;
        }

        // There will be no guard, so the other names must not stay taken for the `min_hold`.
        let without_min_hold = Hold {
            min_hold: Duration::ZERO,
            ..self.options.hold
        };
        for held in &self.held {
            apply(held, without_min_hold);
        }
        false
    }

    // ---- Collecting the leases

    /// Gets a lease for each name, in sorted order. Returns early, with names missing, if the first
    /// lease is gone, as when the watchdog has released it. The caller then starts again.
    async fn collect(&mut self, monitor: &PollMonitor) -> Result<(), Error> {
        while self.held.len() < self.resources.len() {
            if self.pending.is_empty() {
                let first = self.held.first();
                if first.is_some_and(|first| first.entry.remaining().is_zero()) {
                    return Ok(());
                }
                self.request_window()?;
            }

            let is_try = self.pending[0].look(|request, _| request.is_try());
            match self.wait_for_turn(None).await {
                Ok(token) => self.keep_lease(token, is_try, monitor),
                Err(error) if is_try => self.give_up_tries(error).await?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Requests the next `window` names at once. If the call has several names these are tries,
    /// because it must not wait for one name while it holds a later one (L7).
    fn request_window(&mut self) -> Result<(), Error> {
        let is_try = self.limit.is_no_wait || self.resources.len() > 1;
        let resources = self
            .resources
            .iter()
            .skip(self.held.len())
            .take(self.window);
        let entries = resources.map(|resource| self.options.request(resource, is_try));
        self.pending = entries.collect::<Result<_, _>>()?;

        self.last_tries = Some(Tries {
            sent_at: self.clock().now(),
            held_before: self.held.len(),
        });
        Ok(())
    }

    /// Makes a request for the first name that has no lease.
    fn request_next(&self, is_try: bool) -> Result<Entry, Error> {
        debug_assert!(
            self.pending.is_empty(),
            "L7: the call waits for one name at a time"
        );
        self.options
            .request(&self.resources[self.held.len()], is_try)
    }

    /// Waits for the turn of the first pending request, and returns its token.
    async fn wait_for_turn(&self, hold: Option<Hold>) -> Result<u64, Error> {
        let poll = |request: &mut Request, cx: Cx<'_>| request.poll_acquire(self.limit, hold, cx);
        self.options.poll_with_retries(&self.pending[0], poll).await
    }

    /// Adds the first pending request to the leases, now that it has got `token`.
    fn keep_lease(&mut self, token: u64, is_try: bool, monitor: &PollMonitor) {
        let Some(entry) = self.pending.pop_front() else {
            return;
        };
        let has_waited = !is_try && entry.look(Request::was_blocked);
        monitor.add_lease(entry.watch());
        self.held.push(Held {
            entry: Arc::new(entry),
            token,
            turn_at: has_waited.then(|| self.clock().now()),
            raise_round: None,
        });

        // A whole window of names was free, so try more of them next time.
        if is_try && self.pending.is_empty() {
            self.window = self.window.saturating_mul(2);
        }

        // `enqueue` gave a no-wait ticket a time limit of zero for its first name. The other names
        // are tries, which need their usual time for a round trip.
        if self.limit.wait == Wait::NO_WAIT {
            self.limit = self.options.limit();
        }
    }

    /// Releases the pending tries after the first of them has failed with `error`, because the call
    /// must not hold later names while it waits for that one (L7). Then prepares to queue or to try
    /// again, or returns the error if it ends the call.
    async fn give_up_tries(&mut self, error: Error) -> Result<(), Error> {
        // Only the tries may know of an outage, which must not pass for a late turn (L1).
        if self.pending.iter().any(sees_outage) {
            for held in &mut self.held {
                held.turn_at = None;
            }
        }
        self.pending.clear();

        // Try fewer names at once next time, or each taken name would waste a try for all the rest.
        self.window = self.window.div_ceil(2);

        let is_taken = matches!(error.kind(), ErrorKind::TimedOut { .. });
        let is_undecided = matches!(error.kind(), ErrorKind::NoQuorum { .. });

        // A call that may wait now queues for the name that it could not get.
        if !self.limit.is_no_wait && (is_taken || is_undecided) {
            // If the time runs out before the next reply, the error must still say that the lock
            // was busy.
            self.limit.was_blocked |= is_taken;
            let entry = self.request_next(false)?;
            self.pending.push_back(entry);
            return Ok(());
        }

        if is_taken && let Some(time) = self.second_try_at() {
            self.clock().sleep_until(time).await;
            return Ok(());
        }
        Err(error)
    }

    /// When a no-wait call tries again for a name that it has found taken; `None` if it does not.
    ///
    /// A simultaneous call may have got this name, but not an earlier one that we have just got.
    /// That call finds out about as quickly as we did, and then releases the name. Without a second
    /// try, both calls would fail (L3).
    fn second_try_at(&self) -> Option<Time> {
        let tries = self.last_tries?;
        let has_got_earlier_name = self.held.len() > tries.held_before;

        let now = self.clock().now();
        let pause = 2 * now.since(tries.sent_at);
        let is_short = pause <= self.options.client.table.settings.timing.node_timeout;

        (has_got_earlier_name && is_short).then(|| now.plus(pause))
    }

    // ---- Making them ready for a guard

    /// Returns the one fencing token for all names: the highest of their tokens. Each name with a
    /// lower token first has its counter raised on a quorum, or its next holder could get a token
    /// below this guard's (R9). Free locks usually have equal tokens, and need no round trip for
    /// this.
    ///
    /// Returns `None` if a lease is lost.
    async fn common_token(&mut self) -> Result<Option<u64>, Error> {
        let Some(highest) = self.held.iter().map(|held| held.token).max() else {
            return Ok(None);
        };

        // If an earlier future was dropped at the await below, it has begun these rounds already
        // (C2).
        for held in &mut self.held {
            if held.token < highest && held.raise_round.is_none() {
                let round = held.entry.update(|request, _| request.raise_token(highest));
                held.raise_round = Some(round);
            }
        }

        // A no-wait call does not retry nodes that fail, whereas others do until their time limit.
        let now = self.clock().now();
        let gives_up_at = if self.limit.is_no_wait {
            now
        } else {
            self.limit.end(now)
        };
        let confirmations = self.held.iter().filter_map(|held| {
            let round = held.raise_round?;
            let poll = move |request: &mut Request, cx: Cx<'_>| {
                request.poll_confirm(round, gives_up_at, cx)
            };
            Some(self.options.poll_with_retries(&held.entry, poll))
        });

        let is_raised = self
            .unless_lost(try_join_all(confirmations), &Cause::TimeLimit)
            .await?;
        Ok(is_raised.then_some(highest))
    }

    /// Waits until the nodes and their replicas have stored the `min_hold` of every name, so that
    /// it survives a failover. Returns false if a lease is lost first.
    async fn make_durable(&mut self) -> Result<bool, Error> {
        let min_hold = self.options.hold.min_hold;
        if min_hold.is_zero() {
            return Ok(true);
        }

        // The wait is kept in the acquisition, so that it survives if this future is dropped (C2).
        let storing_hold = self.storing_hold.get_or_insert_with(|| {
            let holds = self
                .held
                .iter()
                .map(|held| held.entry.clone().store_hold(min_hold));
            try_join_all(holds).map_ok(drop).boxed().shared()
        });
        let storing_hold = storing_hold.clone();

        let outcome = self.unless_lost(storing_hold, &Cause::HoldNotStored).await;
        self.storing_hold = None;
        outcome
    }

    /// Awaits `work`, and returns false if it fails because a lease is lost. That is no error,
    /// since the call has no guard yet and can start again. At the time limit, this fails with the
    /// cause `if_late`.
    async fn unless_lost<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
        if_late: &Cause,
    ) -> Result<bool, Error> {
        let clock = self.clock();
        let outcome = tokio::select! {
            biased;
            outcome = work => outcome,
            () = clock.sleep_until(self.limit.deadline()) => return Err(self.out_of_time(if_late)),
        };

        match outcome {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.kind(), ErrorKind::Lost(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The error of a failed call whose last turn left too little time for its remaining round
    /// trips. It names the lock that was busy. Returns `None` if something else may be to blame.
    fn late_turn_error(&self) -> Option<Error> {
        let held = self.held.iter().rfind(|held| held.turn_at.is_some())?;
        let turn_at = held.turn_at?;

        // An outage must not pass for a busy lock (L1), and only time reveals a replica that hangs.
        // So blame the nodes if the turn left them `node_timeout`, or half of the limit, to reply.
        let node_timeout = self.options.client.table.settings.timing.node_timeout;
        let time_waited = turn_at.since(self.limit.since);
        let time_left = self.limit.deadline().since(turn_at);
        if time_left >= node_timeout || time_left >= time_waited {
            return None;
        }
        if self.entries().any(sees_outage) {
            return None;
        }

        // If a later name is busy too, its own error says more.
        if let Some(entry) = self.waiting()
            && entry.look(Request::was_blocked)
        {
            return None;
        }

        let kind = ErrorKind::TimedOut {
            position: 0,
            holder_ttl: None,
            waited: self.clock().now().since(self.limit.since),
            is_foreign: false,
        };
        Some(kind.for_name(held.entry.name()))
    }

    /// The error of a call that ran out of time while no other request was blocking it. `cause` is
    /// for the nodes that have no problem of their own.
    fn out_of_time(&self, cause: &Cause) -> Error {
        let client = &self.options.client;

        // A shutdown ends the leases that have no guard yet, so the nodes are not to blame.
        if client.table.refuses(self.options.is_nested) {
            return self.options.error(ErrorKind::ShutDown);
        }

        // Of the names' partitions, one with a problem is the likeliest to be at fault.
        let names = self.options.names.iter();
        let mut tables = names.map(|name| &client.partition_of(name).table);
        let table = tables.find(|table| table.has_problem());

        let kind = table.unwrap_or(&client.table).no_quorum_for(cause);
        self.options.error(kind)
    }

    /// All of the call's requests, with a lease or without.
    fn entries(&self) -> impl Iterator<Item = &Entry> {
        let held = self.held.iter().map(|held| &*held.entry);
        held.chain(&self.pending)
    }

    fn clock(&self) -> Clock {
        self.options.client.table.clock
    }
}

/// Whether a request knows that too few nodes work.
fn sees_outage(entry: &Entry) -> bool {
    !entry.look(Request::has_working_quorum)
}
