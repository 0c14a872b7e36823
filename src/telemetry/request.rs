//! What is reported about requests.

use std::{sync::atomic::Ordering, time::Duration};

use tracing::{debug, trace, warn};

use super::{Limits, STEPS, TARGET, meter, millis};
use crate::{
    error::LeaseLost,
    event::{Event, EventKind, Fault, Subject},
    time::Time,
};

/// Emits an event with the fields that all request events share.
macro_rules! tell {
    ($level:ident, $subject:expr, $($rest:tt)*) => {
        $level!(
            target: TARGET,
            resource = $subject.resource.name(),
            holder_id = &*$subject.holder_id,
            ticket = $subject.ticket,
            $($rest)*
        )
    };
}

/// Reports what happened to a request, at `now`.
pub(crate) fn emit<'a>(event: Event, name: impl Fn(usize) -> &'a str, limits: &Limits, now: Time) {
    let Event { subject, kind } = event;
    match kind {
        EventKind::Step(words) => trace!(target: STEPS, holder_id = &*subject.holder_id, "{words}"),
        EventKind::InLine { position } => {
            meter::observe(meter::AHEAD, position as f64, None);
            tell!(debug, subject, position, "in line");
        }
        EventKind::Acquired { token, wait } => {
            limits.grace.store(false, Ordering::Relaxed);
            let end = Some(("end", "acquired"));
            meter::observe(meter::WAIT, wait.as_secs_f64(), end);
            meter::change(meter::HOLDERS, 1.0, None);
            if subject.ticket.is_some() {
                meter::count(meter::HANDOFFS, None);
            }
            let wait_ms = millis(wait);
            tell!(debug, subject, fencing_token = token, wait_ms, "lock acquired");
        }
        EventKind::Left { position, wait } => {
            meter::observe(meter::WAIT, wait.as_secs_f64(), Some(("end", "left")));
            let wait_ms = millis(wait);
            tell!(debug, subject, position, wait_ms, "left the line");
        }
        EventKind::Released { token, held } => {
            given_up(held, "released");
            let held_ms = millis(held);
            tell!(debug, subject, fencing_token = token, held_ms, "lock released");
        }
        EventKind::Lost { token, held, why, overdue, faults } => {
            lost(&subject, token, held, why, overdue, &described(&faults, name));
        }
        EventKind::LostUnnoticed { token } => {
            loss(LeaseLost::QuorumLost);
            let help = "another holder may have been working at the same time: keys were deleted or evicted, or \
                        servers lost their data";
            let fencing_token = token;
            tell!(warn, subject, fencing_token, help, "lease was lost before its release");
        }
        EventKind::Renewed { token, margin, usual, ttl } => renewed(
            &subject,
            token,
            margin,
            usual,
            ttl,
            limits.late.pass_if(margin < usual / 2, now),
        ),
        EventKind::Split => {
            meter::count(meter::SPLIT_VOTES, None);
            tell!(debug, subject, "votes are split, giving mine back");
        }
        EventKind::Unpolled { granted } => unpolled(&subject, granted, limits.unpolled.pass(now)),
        EventKind::InGrace { nodes } => {
            // Warn only once until the next lock is acquired.
            if limits.grace.swap(true, Ordering::Relaxed) {
                return;
            }
            let help = "no lock is granted until the restart grace ends: restart nodes one at a time, restart_grace \
                        apart, and start new ones together";
            for (node, left) in nodes {
                let (node, left_ms) = (name(node), millis(left));
                warn!(target: TARGET, node, left_ms, help, "node started recently, its vote does not count yet");
            }
        }
        EventKind::NotALock { node } => {
            let Some(suppressed) = limits.not_a_lock.pass(now) else {
                return;
            };
            let help = "another application uses a key of this lock: use another name, or set key_prefix on all clients";
            let node = name(node);
            tell!(warn, subject, node, suppressed, help, "key is not a lock");
        }
        EventKind::TooSlow { waited, waiter_ttl } => {
            let Some(suppressed) = limits.too_slow.pass(now) else {
                return;
            };
            let help = "the waiter may lose its turn to others: use a ttl and a fifo_ephemeral_ttl of several round \
                        trips";
            let (waited_ms, waiter_ttl_ms) = (millis(waited), millis(waiter_ttl));
            tell!(
                warn,
                subject,
                waited_ms,
                waiter_ttl_ms,
                suppressed,
                help,
                "nodes answer too slowly for so short a lease"
            );
        }
    }
}

fn described<'a>(faults: &[Fault], name: impl Fn(usize) -> &'a str) -> String {
    let described = faults.iter().map(|(node, fault)| match fault {
        Some(error) => format!("{}: {error}", name(*node)),
        None => format!("{}: no longer has the lease", name(*node)),
    });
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
    given_up(held, "lost");
    loss(why);
    let help = match why {
        LeaseLost::MaxHold => "the work is stuck, or max_hold is too short for it",
        LeaseLost::Drained => "the work is stuck, or the drain limit is too short for it",
        LeaseLost::QuorumLost => {
            "keys were deleted or evicted, or servers lost their data: check their logs and maxmemory-policy"
        }
        _ => {
            "see `faults` for the nodes that did not answer; if there are none, this process stalled: look for \
             blocking calls and pauses, or raise the ttl; without auto_extend, a lease expires after its ttl"
        }
    };
    tell!(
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

/// Reports a renewal. If it deserves a warning, `late` holds the number of suppressed warnings.
fn renewed(
    subject: &Subject,
    token: u64,
    margin: Duration,
    usual: Duration,
    ttl: Duration,
    late: Option<u64>,
) {
    meter::count(meter::RENEWALS, None);
    let ratio = margin.as_secs_f64() / ttl.as_secs_f64();
    meter::observe(meter::MARGIN, ratio, None);
    let margin_ms = millis(margin);
    let fencing_token = token;
    tell!(debug, subject, fencing_token, margin_ms, "lease renewed");
    if let Some(suppressed) = late {
        let help = "nodes are slow or unresponsive, or this process stalled: another delay could cause the lease to be \
                    lost";
        let usual_ms = millis(usual);
        tell!(
            warn,
            subject,
            fencing_token,
            margin_ms,
            usual_ms,
            suppressed,
            help,
            "lease renewed late"
        );
    }
}

fn unpolled(subject: &Subject, granted: Duration, warned: Option<u64>) {
    let granted_ms = millis(granted);
    meter::count(meter::UNPOLLED, None);
    let Some(suppressed) = warned else {
        tell!(debug, subject, granted_ms, "granted, but nobody took it");
        return;
    };
    let help = "a lock future or ticket is kept but not polled, or the runtime is blocked: await it in a task of \
                its own, or drop it";
    tell!(warn, subject, granted_ms, suppressed, help, "granted, but nobody took it");
}

fn given_up(held: Duration, end: &'static str) {
    meter::observe(meter::HOLD, held.as_secs_f64(), Some(("end", end)));
    meter::change(meter::HOLDERS, -1.0, None);
}

fn loss(why: LeaseLost) {
    let cause = match why {
        LeaseLost::Expired => "expired",
        LeaseLost::QuorumLost => "quorum_lost",
        LeaseLost::MaxHold => "max_hold",
        LeaseLost::Drained => "drained",
        LeaseLost::Released => return,
    };
    meter::count(meter::LOST, Some(("cause", cause)));
}
