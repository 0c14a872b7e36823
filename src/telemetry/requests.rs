//! The events and metrics of requests.

use std::time::Duration;

use super::{
    TARGET,
    limits::Limits,
    meter::{self, MODES, Meter, mode_index},
};
use crate::{
    error::{Cause, LeaseLost},
    proto::{
        event::{EventKind, Subject},
        id::Kind,
        quorum::NodeIndex,
        time::Time,
        timing::as_millis,
    },
};

/// The `help` of warnings about a lease that the servers no longer had.
const DELETED: &str = "another holder may have entered. Look for a restart in the log; if the work \
                       writes a key with the lock's name, set key_prefix; otherwise check \
                       maxmemory-policy";

/// Changes to the gauges, for each of the [`MODES`]. Several clients share each gauge, so these are
/// differences instead of totals.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Gauges {
    waiters: [i32; MODES.len()],
    on_bare_quorum: [i32; MODES.len()],
}

impl Gauges {
    /// Notes that a request has entered a queue, or left it.
    pub(crate) fn set_waiting(&mut self, kind: Kind, is_waiting: bool) {
        self.waiters[mode_index(kind)] += if is_waiting { 1 } else { -1 };
    }

    /// Notes that a lease has fallen to a bare quorum, or is no longer on one.
    pub(crate) fn set_on_bare_quorum(&mut self, kind: Kind, is_bare: bool) {
        self.on_bare_quorum[mode_index(kind)] += if is_bare { 1 } else { -1 };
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

/// The client's background task has ended with leases, waiters or releases outstanding.
pub(crate) fn stopped(cause: &str) {
    let help = "this client no longer renews or releases locks: await shutdown() before its \
                runtime ends; to continue, connect a new client on a long-lived runtime";
    error!(target: TARGET, cause, help, "client stopped");
}

/// Reports what happened to a request, at `now`. `name_of` returns a node's name.
pub(crate) fn emit<'a>(
    subject: &Subject,
    event: EventKind,
    name_of: impl Fn(NodeIndex) -> &'a str,
    limits: &Limits,
    now: Time,
) {
    let reporter = Reporter {
        subject,
        meter: Meter::of(subject.kind),
        limits,
        now,
    };

    match event {
        EventKind::InQueue { position } => reporter.in_queue(position),
        EventKind::Acquired { token, wait } => reporter.acquired(token, wait),
        EventKind::Left { position, wait } => reporter.left(position, wait),
        EventKind::Released { token, held } => reporter.released(token, held),
        EventKind::Lost {
            token,
            held,
            why,
            overdue,
            faults,
        } => {
            reporter.lost(token, held, why, overdue, &describe(&faults, name_of));
        }
        EventKind::LostUnnoticed { token } => reporter.lost_unnoticed(token),
        EventKind::Renewed { token, margin, ttl } => reporter.renewed(token, margin, ttl),
        EventKind::Foreign => reporter.foreign(),
        EventKind::Split => reporter.split(),
        EventKind::HoldNotStored => reporter.hold_not_stored(),
        EventKind::Unpolled { granted } => reporter.unpolled(granted),
        EventKind::InGrace { nodes } => reporter.in_grace(&nodes, name_of),
        EventKind::CutOff {
            timeout,
            waiter_ttl,
        } => reporter.cut_off(timeout, waiter_ttl),
    }
}

/// Lists the nodes that are at fault, each with its cause.
fn describe<'a>(faults: &[(NodeIndex, Cause)], name_of: impl Fn(NodeIndex) -> &'a str) -> String {
    let line = |(node, cause): &(NodeIndex, Cause)| format!("{}: {cause}", name_of(*node));
    faults.iter().map(line).collect::<Vec<_>>().join("; ")
}

/// Emits an event with the fields that all request events share.
macro_rules! log {
    ($level:ident, $reporter:expr, $($rest:tt)*) => {
        $level!(
            target: TARGET,
            lock = $reporter.subject.resource.name(),
            holder_id = &*$reporter.subject.holder_id,
            ticket = $reporter.subject.ticket,
            $($rest)*
        )
    };
}

/// Reports one event of a request. There is a method for each [`EventKind`].
struct Reporter<'a> {
    subject: &'a Subject,
    meter: Meter<'static>,
    limits: &'a Limits,
    now: Time,
}

impl Reporter<'_> {
    fn in_queue(&self, position: u64) {
        self.meter.observe(meter::AHEAD, position as f64, None);
        log!(debug, self, position, "in the queue");
    }

    /// Records the wait and the new holder. After a logged outage or pause, also logs its end.
    fn acquired(&self, fencing_token: u64, wait: Duration) {
        let ends_trouble = self.limits.note_success();
        if ends_trouble {
            info!(target: TARGET, "locks are available again");
        }

        self.observe_end(meter::WAIT, wait, "acquired");
        self.meter.change(meter::HOLDERS, 1);

        // Only a request that has had to wait reports a ticket.
        let has_queued = self.subject.ticket.is_some();
        if has_queued {
            self.meter.count(meter::HANDOFFS, 1, None);
        }

        let wait_ms = as_millis(wait);
        log!(debug, self, fencing_token, wait_ms, "lock acquired");
    }

    fn left(&self, position: u64, wait: Duration) {
        self.observe_end(meter::WAIT, wait, "left");

        let wait_ms = as_millis(wait);
        log!(debug, self, position, wait_ms, "left the queue");
    }

    fn released(&self, fencing_token: u64, held: Duration) {
        self.observe_end(meter::HOLD, held, "released");
        self.meter.change(meter::HOLDERS, -1);

        let held_ms = as_millis(held);
        log!(debug, self, fencing_token, held_ms, "lock released");
    }

    /// Records the end of a lease, and warns, because the holder's work was no longer protected.
    fn lost(&self, token: u64, held: Duration, why: LeaseLost, overdue: Duration, faults: &str) {
        self.observe_end(meter::HOLD, held, "lost");
        self.meter.change(meter::HOLDERS, -1);
        self.count_loss(why);

        log!(
            warn,
            self,
            fencing_token = token,
            held_ms = as_millis(held),
            overdue_ms = as_millis(overdue),
            cause = %why,
            %faults,
            help = help_for_loss(why),
            "lease lost"
        );
    }

    fn lost_unnoticed(&self, fencing_token: u64) {
        self.count_loss(LeaseLost::QuorumLost);
        log!(
            warn,
            self,
            fencing_token,
            help = DELETED,
            "lease was lost before its release"
        );
    }

    fn renewed(&self, fencing_token: u64, margin: Duration, ttl: Duration) {
        let ratio = margin.as_secs_f64() / ttl.as_secs_f64();
        self.meter.count(meter::RENEWALS, 1, None);
        self.meter.observe(meter::MARGIN, ratio, None);

        let margin_ms = as_millis(margin);
        log!(debug, self, fencing_token, margin_ms, "lease renewed");
    }

    /// Warns that a lock's key holds another program's value, which blocks the lock. Every request
    /// for that name meets the key, so the warning is limited to one a minute.
    fn foreign(&self) {
        let Some(suppressed) = self.limits.foreign.pass(self.now) else {
            return;
        };
        let help = "a lock's name is its Redis key: unless the other program uses the key as a \
                    lock, set key_prefix to keep locks apart from your data";
        log!(
            warn,
            self,
            suppressed,
            help,
            "another program has set the lock's key"
        );
    }

    fn split(&self) {
        self.meter.count(meter::SPLIT_VOTES, 1, None);
        log!(debug, self, "votes are split, giving mine back");
    }

    fn hold_not_stored(&self) {
        let help = "other instances may have found the lock busy, so a scheduled job may not run \
                    at this tick: give shutdown a longer limit";
        log!(warn, self, help, "shut down before the min_hold was stored");
    }

    /// Reports a waiter whose turn was passed on, because its future was not polled for `granted`.
    /// A blocked runtime does that to many waiters at once, so only one a minute gets a warning.
    fn unpolled(&self, granted: Duration) {
        self.meter.count(meter::UNPOLLED, 1, None);

        let granted_ms = as_millis(granted);
        let Some(suppressed) = self.limits.unpolled.pass(self.now) else {
            log!(debug, self, granted_ms, "granted, but nobody took it");
            return;
        };
        let help = "either the runtime is blocked, or a lock future or ticket is not being polled: \
                    await it in its own task, or drop it";
        log!(
            warn,
            self,
            granted_ms,
            suppressed,
            help,
            "granted, but nobody took it"
        );
    }

    /// Warns of the `nodes` that are in their grace, but only once until the next lock is acquired.
    fn in_grace<'a>(
        &self,
        nodes: &[(NodeIndex, Duration)],
        name_of: impl Fn(NodeIndex) -> &'a str,
    ) {
        let is_news = self.limits.note_grace();
        if !is_news {
            return;
        }

        let help = "a new server looks like one that has restarted and forgotten locks, so new \
                    locks wait until those have expired (see wait_after_cold_start). In \
                    development and CI, add .restart_grace(Duration::ZERO) to the builder, or set \
                    the key restart_grace to 0s in your Config (LOCK_RESTART_GRACE=0s in the \
                    example service). With several nodes, restart one at a time";
        for &(index, left) in nodes {
            let node = name_of(index);
            let left_ms = as_millis(left);
            warn!(target: TARGET, node, left_ms, help, "server started recently, locks are paused");
        }
    }

    /// Warns that a waiter has given up its places for now, because it cannot reach a quorum. An
    /// outage does that to all waiters, so the warning is limited to one a minute.
    fn cut_off(&self, timeout: Duration, waiter_ttl: Duration) {
        let Some(suppressed) = self.limits.cut_off.pass(self.now) else {
            return;
        };
        let help = "the waiter lets others go first until Redis serves it again; health() gives \
                    the cause. If the servers are only slow, use a ttl and a node_timeout of \
                    several round trips";
        log!(
            warn,
            self,
            timeout_ms = as_millis(timeout),
            waiter_ttl_ms = as_millis(waiter_ttl),
            suppressed,
            help,
            "waiter stands aside"
        );
    }

    /// Records how long a wait or a lease has lasted, and how it has ended.
    fn observe_end(&self, histogram: &'static str, duration: Duration, end: &'static str) {
        let seconds = duration.as_secs_f64();
        self.meter.observe(histogram, seconds, Some(("end", end)));
    }

    fn count_loss(&self, why: LeaseLost) {
        let cause = match why {
            LeaseLost::Expired => "expired",
            LeaseLost::QuorumLost => "quorum_lost",
            LeaseLost::Revoked => "revoked",
            LeaseLost::MaxHold => "max_hold",
            LeaseLost::ShutDown => "shut_down",
            LeaseLost::Released => return,
        };
        self.meter.count(meter::LOST, 1, Some(("cause", cause)));
    }
}

/// What an operator should do about a lost lease.
fn help_for_loss(why: LeaseLost) -> &'static str {
    match why {
        LeaseLost::MaxHold => "the work is stuck, or max_hold is too short for it",
        LeaseLost::ShutDown => {
            "drop your own guards before you call shutdown; if you did, the work is stuck, or the \
             shutdown's time limit is too short for it"
        }
        LeaseLost::Revoked => "ask the operator who revoked the lease",
        LeaseLost::QuorumLost => DELETED,
        LeaseLost::Expired | LeaseLost::Released => {
            "check the nodes in `faults`; if there are none, either auto_extend is off or this \
             process stalled: look for blocking calls and pauses, or raise the ttl"
        }
    }
}
