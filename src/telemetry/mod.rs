//! What the crate reports: `tracing` events and spans, and metrics ([`meter`]).
//!
//! `docs/monitoring.md` lists the metrics and the events above DEBUG, and tests compare it with
//! what is emitted. Those are stable: people filter and alert by them. Nothing above DEBUG is
//! emitted while all is well, and each warning says what to do in its `help` field. Callers pass
//! raw values, so nothing is formatted or allocated without a subscriber.

pub(crate) mod meter;

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tracing::{Instrument, Span, debug, debug_span, error, field::Empty, info, warn};

use self::meter::{MODES, Meter};
use crate::{
    error::{Cause, Error, ErrorKind, LeaseLost, SessionEnd, WrongServer},
    health::Recovery,
    proto::{
        event::{EventKind, Subject},
        id::Kind,
        time::Time,
        timing::as_millis as millis,
    },
    runtime::Clock,
};

/// The target of all events.
const TARGET: &str = "redlock_fifo";

/// The `help` of warnings about an unreachable node.
const AWAY: &str = "check this server; the client keeps reconnecting. Meanwhile no lock is granted and leases expire, unless a \
 majority of several nodes is still up";

/// The `help` of warnings about a lease that the servers no longer had.
const DELETED: &str = "another holder may have entered. If the work writes a key with the lock's name, set key_prefix; \
                       otherwise check the server's log and maxmemory-policy";

/// Rate limits for warnings that many requests may trigger at once.
#[derive(Debug, Default)]
pub(crate) struct Limits {
    unpolled: RateLimit,
    cut_off: RateLimit,
    refused: RateLimit,
    foreign: RateLimit,
    /// Whether the restart grace, and a failed request, have been logged since the last lock was
    /// acquired.
    grace: AtomicBool,
    has_failed: AtomicBool,
    unanswered: RateLimit,
}

/// Changes to the gauges, for each of the [`MODES`]. Several clients share each gauge, so these are
/// differences instead of totals.
#[derive(Debug, Default)]
pub(crate) struct Gauges {
    waiters: [i32; MODES.len()],
    on_bare_quorum: [i32; MODES.len()],
}

impl Gauges {
    /// Notes that a request has entered a queue, or left it.
    pub(crate) fn set_waiting(&mut self, kind: Kind, is_waiting: bool) {
        self.waiters[mode(kind)] += if is_waiting { 1 } else { -1 };
    }

    /// Notes that a lease has fallen to a bare quorum, or is no longer on one.
    pub(crate) fn set_on_bare_quorum(&mut self, kind: Kind, is_bare: bool) {
        self.on_bare_quorum[mode(kind)] += if is_bare { 1 } else { -1 };
    }

    /// Passes the changes to the recorder.
    pub(crate) fn record(&self) {
        for (index, mode) in MODES.into_iter().enumerate() {
            if self.waiters[index] != 0 {
                Meter::Mode(mode).change(meter::WAITERS, self.waiters[index]);
            }
            if self.on_bare_quorum[index] != 0 {
                Meter::Mode(mode).change(meter::BARE, self.on_bare_quorum[index]);
            }
        }
    }
}

/// The index of a kind of request in [`MODES`].
fn mode(kind: Kind) -> usize {
    match kind {
        Kind::Exclusive => 0,
        Kind::Shared => 1,
        Kind::Permit { .. } => 2,
    }
}

/// The client's background task has ended with leases, waiters or releases outstanding.
pub(crate) fn stopped(cause: &str) {
    let help = "this client no longer renews or releases locks: await shutdown() before its runtime ends; to \
                continue, connect a new client on a long-lived runtime";
    error!(target: TARGET, cause, help, "client stopped");
}

/// Lets one warning a minute through, and counts the others.
#[derive(Debug, Default)]
struct RateLimit(Mutex<(Time, u64)>);

impl RateLimit {
    const PAUSE: Duration = Duration::from_secs(60);

    /// Returns how many warnings were suppressed since the last one; `None` if this one is
    /// suppressed, too.
    fn pass(&self, now: Time) -> Option<u64> {
        let (next, suppressed) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if now < *next {
            *suppressed += 1;
            return None;
        }
        *next = now.plus(Self::PAUSE);
        Some(std::mem::take(suppressed))
    }
}

// ---- Calls

/// A public call that may wait. It runs in its own span.
pub(crate) struct CallSpan {
    span: Span,
    mode: &'static str,
    limits: Arc<Limits>,
    clock: Clock,
}

impl CallSpan {
    pub(crate) fn new(
        call: &'static str,
        names: &[String],
        kind: Kind,
        limits: Arc<Limits>,
        clock: Clock,
    ) -> Self {
        let (lock, names, mode) = (names.first(), names.len(), MODES[mode(kind)]);
        let span =
            debug_span!(target: TARGET, "lock", call, lock, names, mode, fencing_token = Empty);
        Self {
            span,
            mode,
            limits,
            clock,
        }
    }

    /// Runs the call. `token` extracts the fencing token from the result.
    pub(crate) async fn run<T>(
        self,
        call: impl Future<Output = Result<T, Error>>,
        token: impl Fn(&T) -> Option<u64>,
    ) -> Result<T, Error> {
        let outcome = call.instrument(self.span.clone()).await;
        match &outcome {
            Ok(value) => {
                self.span.record("fencing_token", token(value));
            }
            Err(error) => {
                self.span.in_scope(|| self.refused(error));
                // A caller that retries a call that fails at once must not starve the runtime.
                tokio::task::coop::consume_budget().await;
            }
        }
        outcome
    }

    /// Reports a call that ended without a guard.
    fn refused(&self, error: &Error) {
        let reason = match error.kind() {
            ErrorKind::TimedOut { .. } => Some("timed_out"),
            ErrorKind::QueueFull { .. } => Some("queue_full"),
            ErrorKind::NoQuorum { .. } => Some("no_quorum"),
            ErrorKind::ShutDown => Some("shut_down"),
            ErrorKind::Stopped => Some("stopped"),
            _ => None,
        };
        if let Some(reason) = reason {
            Meter::Mode(self.mode).count(meter::REFUSALS, 1, Some(("reason", reason)));
        }
        let (lock, error) = (error.name(), error.kind());
        let unanswered = matches!(error, ErrorKind::NoQuorum { .. });
        if unanswered && let Some(suppressed) = self.limits.unanswered.pass(self.clock.now()) {
            let help = "`error` gives the cause, and health() the present state; a scheduled job can use wait_for_servers";
            self.limits.has_failed.store(true, Ordering::Relaxed);
            warn!(target: TARGET, lock, %error, suppressed, help, "locks are unavailable");
        } else {
            debug!(target: TARGET, lock, %error, "no lock");
        }
    }
}

// ---- Requests

/// Emits an event with the fields that all request events share.
macro_rules! log {
    ($level:ident, $subject:expr, $($rest:tt)*) => {
        $level!(
            target: TARGET,
            lock = $subject.resource.name(),
            holder_id = &*$subject.holder_id,
            ticket = $subject.ticket,
            $($rest)*
        )
    };
}

/// Reports what happened to a request, at `now`.
pub(crate) fn emit<'a>(
    subject: &Subject,
    kind: EventKind,
    name: impl Fn(usize) -> &'a str,
    limits: &Limits,
    now: Time,
) {
    let mode = Meter::Mode(MODES[mode(subject.kind)]);
    match kind {
        EventKind::InQueue { position } => {
            mode.observe(meter::AHEAD, position as f64, None);
            log!(debug, subject, position, "in the queue");
        }
        EventKind::Acquired { token, wait } => {
            let flags = [&limits.grace, &limits.has_failed];
            if flags
                .map(|flag| flag.swap(false, Ordering::Relaxed))
                .contains(&true)
            {
                info!(target: TARGET, "locks are available again");
            }
            mode.observe(meter::WAIT, wait.as_secs_f64(), Some(("end", "acquired")));
            mode.change(meter::HOLDERS, 1);
            if subject.ticket.is_some() {
                mode.count(meter::HANDOFFS, 1, None);
            }
            let wait_ms = millis(wait);
            log!(
                debug,
                subject,
                fencing_token = token,
                wait_ms,
                "lock acquired"
            );
        }
        EventKind::Left { position, wait } => {
            mode.observe(meter::WAIT, wait.as_secs_f64(), Some(("end", "left")));
            let wait_ms = millis(wait);
            log!(debug, subject, position, wait_ms, "left the queue");
        }
        EventKind::Released { token, held } => {
            given_up(mode, held, "released");
            let held_ms = millis(held);
            log!(
                debug,
                subject,
                fencing_token = token,
                held_ms,
                "lock released"
            );
        }
        EventKind::Lost {
            token,
            held,
            why,
            overdue,
            faults,
        } => {
            given_up(mode, held, "lost");
            loss(mode, why);
            lost(
                subject,
                token,
                held,
                why,
                overdue,
                &described(&faults, name),
            );
        }
        EventKind::LostUnnoticed { token } => {
            loss(mode, LeaseLost::QuorumLost);
            let help = DELETED;
            let fencing_token = token;
            log!(
                warn,
                subject,
                fencing_token,
                help,
                "lease was lost before its release"
            );
        }
        EventKind::Renewed { token, margin, ttl } => {
            mode.count(meter::RENEWALS, 1, None);
            mode.observe(
                meter::MARGIN,
                margin.as_secs_f64() / ttl.as_secs_f64(),
                None,
            );
            let margin_ms = millis(margin);
            log!(
                debug,
                subject,
                fencing_token = token,
                margin_ms,
                "lease renewed"
            );
        }
        EventKind::Foreign => {
            if let Some(suppressed) = limits.foreign.pass(now) {
                let help = "a lock's name is its Redis key: set key_prefix to keep locks apart from your data, unless \
                            this is the lock of another Redlock client";
                log!(
                    warn,
                    subject,
                    suppressed,
                    help,
                    "another program has set the lock's key"
                );
            }
        }
        EventKind::Split => {
            mode.count(meter::SPLIT_VOTES, 1, None);
            log!(debug, subject, "votes are split, giving mine back");
        }
        EventKind::Unpolled { granted } => {
            mode.count(meter::UNPOLLED, 1, None);
            unpolled(subject, granted, limits.unpolled.pass(now));
        }
        EventKind::InGrace { nodes } => {
            // Warn only once until the next lock is acquired.
            if limits.grace.swap(true, Ordering::Relaxed) {
                return;
            }
            let help = "a new server looks like one that has restarted and forgotten locks, so new locks wait until those \
                        have expired (see wait_after_cold_start). In development and CI, add .restart_grace(Duration::ZERO) to the \
                        builder, or set LOCK_RESTART_GRACE=0s if you use Config. With several nodes, restart one at a time";
            for (node, left) in nodes {
                let (node, left_ms) = (name(node), millis(left));
                warn!(target: TARGET, node, left_ms, help, "server started recently, locks are paused");
            }
        }
        EventKind::CutOff {
            timeout,
            waiter_ttl,
        } => {
            let Some(suppressed) = limits.cut_off.pass(now) else {
                return;
            };
            let help = "the waiter lets others go first until Redis replies in time: check the servers, or use a \
                        ttl and a node_timeout of several round trips";
            let (timeout_ms, waiter_ttl_ms) = (millis(timeout), millis(waiter_ttl));
            log!(
                warn,
                subject,
                timeout_ms,
                waiter_ttl_ms,
                suppressed,
                help,
                "waiter stands aside"
            );
        }
    }
}

fn described<'a>(faults: &[(usize, Cause)], name: impl Fn(usize) -> &'a str) -> String {
    let described = faults
        .iter()
        .map(|(node, error)| format!("{}: {error}", name(*node)));
    described.collect::<Vec<_>>().join("; ")
}

fn lost(
    subject: &Subject,
    token: u64,
    held: Duration,
    why: LeaseLost,
    overdue: Duration,
    faults: &str,
) {
    let help = match why {
        LeaseLost::MaxHold => "the work is stuck, or max_hold is too short for it",
        LeaseLost::ShutDown => {
            "the work is stuck, or the shutdown's time limit is too short for it"
        }
        LeaseLost::Revoked => "ask the operator who revoked the lease",
        LeaseLost::QuorumLost => DELETED,
        _ => {
            "check the nodes in `faults`; if there are none, either auto_extend is off or this process stalled: look for \
             blocking calls and pauses, or raise the ttl"
        }
    };
    log!(
        warn,
        subject,
        fencing_token = token,
        held_ms = millis(held),
        overdue_ms = millis(overdue),
        cause = %why,
        %faults,
        help,
        "lease lost"
    );
}

fn unpolled(subject: &Subject, granted: Duration, warned: Option<u64>) {
    let granted_ms = millis(granted);
    let Some(suppressed) = warned else {
        log!(debug, subject, granted_ms, "granted, but nobody took it");
        return;
    };
    let help = "either the runtime is blocked, or a lock future or ticket is not being polled: await it in its own \
                task, or drop it";
    log!(
        warn,
        subject,
        granted_ms,
        suppressed,
        help,
        "granted, but nobody took it"
    );
}

fn given_up(mode: Meter<'_>, held: Duration, end: &'static str) {
    mode.observe(meter::HOLD, held.as_secs_f64(), Some(("end", end)));
    mode.change(meter::HOLDERS, -1);
}

fn loss(mode: Meter<'_>, why: LeaseLost) {
    let cause = match why {
        LeaseLost::Expired => "expired",
        LeaseLost::QuorumLost => "quorum_lost",
        LeaseLost::Revoked => "revoked",
        LeaseLost::MaxHold => "max_hold",
        LeaseLost::ShutDown => "shut_down",
        LeaseLost::Released => return,
    };
    mode.count(meter::LOST, 1, Some(("cause", cause)));
}

// ---- Nodes

/// A call to a node failed.
pub(crate) fn call_failed(node: &str, error: &Cause, limits: &Limits, now: Time) {
    let kind = match error {
        Cause::Down(_) | Cause::ConnectionRefused | Cause::Replica => "down",
        Cause::TimedOut | Cause::TimeLimit | Cause::HoldNotStored => "timed_out",
        Cause::Broken => "broken",
        Cause::Refused(_) => "refused",
        Cause::NotALock => "not_a_lock",
        Cause::NoLease => "no_lease",
        Cause::Garbled => "garbled",
        Cause::Late => "late",
        Cause::RestartGrace { .. } => "restart_grace",
        Cause::Failover { .. } => "failover",
        Cause::ClockAhead | Cause::WrongServer(_) => "wrong_server",
    };
    Meter::Node(node).count(meter::NODE_ERRORS, 1, Some(("error", kind)));
    // This was already reported when the node went down.
    if !matches!(error, Cause::Down(_) | Cause::WrongServer(_)) {
        debug!(target: TARGET, node, %error, "call failed");
    }
    if let Cause::Refused(code) = error {
        refuses(node, code, limits, now);
    }
}

/// A connected node refuses commands, so it cannot vote.
fn refuses(node: &str, code: &str, limits: &Limits, now: Time) {
    let Some(suppressed) = limits.refused.pass(now) else {
        return;
    };
    let help = "the server is connected but grants no locks: wait for the failover (READONLY), free some memory (OOM), \
                make the disk writable (MISCONF), restore its replicas (NOREPLICAS), end the running script (BUSY), or \
                grant access to the keys (NOPERM)";
    warn!(target: TARGET, node, code, suppressed, help, "node refuses commands");
}

/// Starts a node's series at zero, so that they appear even if the node never connects.
pub(crate) fn node_known(node: &str) {
    Meter::Node(node).change(meter::NODES_UP, 0);
    Meter::Node(node).count(meter::FAILOVERS, 0, None);
    for pause in ["short", "full"] {
        Meter::Node(node).count(meter::RECOVERIES, 0, Some(("pause", pause)));
    }
    for kind in
        "down timed_out broken refused not_a_lock garbled late failover wrong_server".split(' ')
    {
        Meter::Node(node).count(meter::NODE_ERRORS, 0, Some(("error", kind)));
    }
}

/// Counts an open connection in the metric until dropped.
pub(crate) struct Connected(Arc<str>);

impl Connected {
    /// `after` is the length of the preceding outage, if any, and is logged at INFO if `news` is
    /// set.
    pub(crate) fn new(node: Arc<str>, session: u64, after: Option<Duration>, news: bool) -> Self {
        Meter::Node(&node).change(meter::NODES_UP, 1);
        match after.map(millis) {
            Some(away_ms) if news => {
                info!(target: TARGET, node = &*node, session, away_ms, "node is back")
            }
            _ => debug!(target: TARGET, node = &*node, session, "connected"),
        }
        Self(node)
    }
}

impl Drop for Connected {
    fn drop(&mut self) {
        Meter::Node(&self.0).change(meter::NODES_UP, -1);
    }
}

/// A connection ended. `in_a_row` counts consecutive short-lived connections.
pub(crate) fn node_lost(node: &str, cause: SessionEnd, in_a_row: u32, news: bool) {
    if news {
        warn!(target: TARGET, node, %cause, in_a_row, help = AWAY, "node lost");
    } else {
        debug!(target: TARGET, node, %cause, in_a_row, "connection ended");
    }
}

/// A node has a new primary, whose votes count after `left` at the latest. `objection` says why
/// this client does not check in.
pub(crate) fn failover(node: &str, left: Duration, recovery: &Recovery, objection: Option<&str>) {
    Meter::Node(node).count(meter::FAILOVERS, 1, None);
    let is_quick = objection.is_none()
        && matches!(
            recovery,
            Recovery::Awaiting(_) | Recovery::ClockBehind | Recovery::Early
        );
    let expected = if is_quick {
        "about a second, once all clients have checked in"
    } else {
        "the full pause"
    };
    let help = "nothing to do: new locks wait as `expected` says, and for at_most_ms if a client is missing";
    warn!(target: TARGET, node, expected, %recovery, objection = objection.unwrap_or("none"), at_most_ms = millis(left), help, "failover");
}

/// A node's address leads to another process than before, and nothing shows a failover.
pub(crate) fn restarted(node: &str) {
    let help = "its votes count again after restart_grace; on a single node, new locks pause for that long, \
                and leases end unless the server has kept its data";
    warn!(target: TARGET, node, help, "server has restarted");
}

/// The pause after a failover has ended, `paused` after this client reached the new primary.
pub(crate) fn recovered(node: &str, paused: Duration, recovery: &Recovery) {
    let pause = if *recovery == Recovery::Early {
        "short"
    } else {
        "full"
    };
    Meter::Node(node).count(meter::RECOVERIES, 1, Some(("pause", pause)));
    info!(target: TARGET, node, paused_ms = millis(paused), %recovery, "locks resume");
}

/// A server does not report whether it has replicas.
pub(crate) fn replication_unknown(node: &str) {
    let help = "INFO lacks the run id or the replication ids, so a failover of this node can give a lock two holders: have your store \
                check fencing tokens, or use independent nodes";
    warn!(target: TARGET, node, help, "failovers are not covered");
}

/// Sentinels watch a server that the client reaches by a plain address.
pub(crate) fn sentinels_bypassed(node: &str) {
    let help = "if the address ever leads back to a primary that was replaced, a lock can have two \
                holders: use a redis+sentinel:// URL";
    warn!(target: TARGET, node, help, "sentinels watch this server");
}

/// A client ends while it is a member of a node's term.
pub(crate) fn still_a_member(node: &str) {
    let help = "a failover in the next 40 s would wait for this client, and take the full pause: \
                await `shutdown` before the process ends, and give it time";
    warn!(target: TARGET, node, help, "client ended without leaving");
}

/// A node cannot push: its server does not let the client subscribe, or the user has supplied its
/// connection.
pub(crate) fn polled(node: &str, is_supplied: bool) {
    let help = if is_supplied {
        "a supplied connection cannot receive notifications, so handoffs are slower: pass the node's URL instead"
    } else {
        "the server refuses HELLO, SUBSCRIBE or PUBLISH, so handoffs are slower: allow these and the channels \
         redlock-fifo:*, or add ?protocol=resp2 to the URL to accept polling"
    };
    warn!(target: TARGET, node, help, "node is polled");
}

/// The server at a node's address cannot be used as a node.
pub(crate) fn not_a_node(node: &str, problem: &WrongServer) {
    let help = "this server grants no locks until the setup is fixed as `problem` says";
    warn!(target: TARGET, node, %problem, help, "not a node");
}

/// Waiters avoid a node because of its clock.
pub(crate) fn clock_ahead(node: &str) {
    let help = "this node grants no locks while a majority has earlier clocks: synchronize the clocks, and then restart it \
                without its data";
    warn!(target: TARGET, node, help, "node's clock is far ahead");
}

/// A server evicts keys when its memory is full.
pub(crate) fn may_evict(node: &str, policy: &str, maxmemory: u64) {
    let help = "if a lock key is evicted, its vote is lost: set maxmemory-policy to noeviction, or use dedicated \
                servers for locks";
    warn!(target: TARGET, node, policy, maxmemory, help, "node may evict locks");
}

/// A node's address no longer leads to the connected server.
pub(crate) fn moved(node: &str) {
    let help = "this client is switching to the new server; unless this is a failover, two can hold the same lock \
                until all have switched: stop a server before reassigning its address";
    warn!(target: TARGET, node, help, "address leads to another server");
}

/// There is no connection to a node: the first failure of an outage, or a later one.
pub(crate) fn not_reachable(node: &str, cause: &Cause, news: bool) {
    if news {
        warn!(target: TARGET, node, %cause, help = AWAY, "node not reachable");
    } else {
        debug!(target: TARGET, node, %cause, "attempt failed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_warning_a_minute_passes_and_counts_the_suppressed_ones() {
        let limit = RateLimit::default();
        let at = |seconds| Time::default().plus(Duration::from_secs(seconds));
        assert_eq!(limit.pass(at(5)), Some(0));
        assert_eq!(limit.pass(at(5)), None);
        assert_eq!(limit.pass(at(64)), None);
        assert_eq!(limit.pass(at(65)), Some(2));
        assert_eq!(limit.pass(at(125)), Some(0));
    }
}
