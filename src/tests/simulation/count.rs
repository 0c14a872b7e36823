//! Counts the faults and the protocol branches that occur in a run. A case that never occurs is not
//! tested, so a count of zero fails.

use std::{borrow::Cow, cell::RefCell, collections::BTreeMap};

use crate::proto::message::Reply;

pub(super) type Counts = BTreeMap<Cow<'static, str>, u64>;

/// The cases that must occur, in addition to the faults.
pub(super) const EXPECTED: &[&str] = &[
    "reset, command lost",
    "reset, command still runs",
    "connection replaced after timeouts",
    "late request refused",
    "batch of several",
    "free lock taken",
    "vote given back",
    "vote repaired",
    "holder in the queue with ticket 0",
    "lease gone",
    "lease restored on the only node",
    "lease restored on a majority",
    "lease restored by a writer",
    "lease restored by a reader",
    "lease restored for permits",
    "outranked",
    "scan answered",
    "try refused without a place",
    "waiter removed for not listening",
    "shared votes side by side",
    "queue full",
    "shutdown amid the work",
    "F1 judged",
    "F2 judged",
    "F3 judged",
    "F4 judged",
    "F5 judged",
    "F7 judged",
    "C1 judged",
    "C2 judged",
    "C3 judged",
    "C4 judged",
    "order judged",
];

thread_local! {
    static COUNTS: RefCell<Counts> = const { RefCell::new(Counts::new()) };
}

/// Counts one occurrence of `what`.
pub(super) fn count(what: impl Into<Cow<'static, str>>) {
    COUNTS.with_borrow_mut(|counts| *counts.entry(what.into()).or_default() += 1);
}

/// Counts a case that the validator of `promise` has judged, whether it was kept or broken.
pub(super) fn judged(promise: &str) {
    count(format!("{promise} judged"));
}

/// Counts a case that would break `promise`, but for an exception in the guarantees.
pub(super) fn excused(promise: &str, exception: &str) {
    count(format!("{promise} excused: {exception}"));
}

/// Counts a node's reply to the command `name`.
pub(super) fn count_reply(name: &str, reply: &Reply) {
    if name == "give back" {
        count("vote given back");
        return;
    }

    let case = match reply {
        Reply::Voted {
            outranked, owners, ..
        } => case_of_vote(name, *outranked, owners.is_some()),
        Reply::Waiting { .. } if name == "repair" => "holder in the queue with ticket 0",
        Reply::Waiting { ahead: None, .. } => "try refused without a place",
        Reply::Gone => "lease gone",
        _ => "other reply",
    };
    count(case);
}

fn case_of_vote(name: &str, is_outranked: bool, has_owners: bool) -> &'static str {
    if name == "repair" {
        "vote repaired"
    } else if name == "lock" || name == "try lock" {
        "free lock taken"
    } else if is_outranked {
        "outranked"
    } else if has_owners {
        "scan answered"
    } else {
        "other reply"
    }
}

/// Returns and resets this thread's counts.
pub(super) fn take() -> Counts {
    COUNTS.take()
}
