//! Which fault voids which promise. The validators are switched off by this table and nothing else, and the
//! page `docs::faults` is printed from it.

/// A fault, what it voids, and why.
pub(super) struct Fault {
    pub(super) name: &'static str,
    /// The promises that do not hold beside it.
    pub(super) voids: &'static [&'static str],
    pub(super) why: &'static str,
}

pub(super) const DELAY: &str = "messages are delayed";
pub(super) const LOSS: &str = "requests or answers are lost";
pub(super) const RESET: &str = "a connection is reset";
pub(super) const PARTITION: &str = "a client and a node are partitioned";
pub(super) const ONE_WAY: &str = "nothing gets through one way";
pub(super) const ISLAND: &str = "a client is cut off from all nodes";
pub(super) const PUSHES: &str = "pushes are lost, late or duplicated";
pub(super) const HUNG: &str = "a node hangs and resumes";
pub(super) const CRASH: &str = "a node is down for a while";
pub(super) const EMPTY: &str = "a node restarts empty";
pub(super) const STALE: &str = "a node restarts without its last second of writes";
pub(super) const OLD: &str = "a node restarts with an old snapshot";
pub(super) const MEDDLED: &str = "one node's keys are deleted or flushed, or its clock jumps ahead, while all nodes have every lease";
pub(super) const STARVED: &str = "a client's background task or its callers stall";
pub(super) const PAUSE: &str = "a client is paused";
pub(super) const LONG_PAUSE: &str = "a client is paused past its ttl";
pub(super) const DEATH: &str = "a client crashes";
pub(super) const DROP: &str = "a future is dropped at some await";
pub(super) const FORGET: &str = "a ticket or future is forgotten";
pub(super) const FORWARD: &str = "a node's clock is stepped forward";
pub(super) const BACK: &str = "a node's clock is stepped back";
pub(super) const RATE: &str = "clocks drift apart by more than clock_drift_factor";
pub(super) const FLUSH: &str = "FLUSHALL on a live node";
pub(super) const COLD: &str = "all nodes lose their memory at once";
pub(super) const FOREIGN: &str = "another Redlock client takes the key";
pub(super) const ONE_MORE: &str = "some clients have one node more than others";
pub(super) const OTHER_LISTS: &str =
    "clients have lists of nodes whose majorities need not have a node in common";

pub(super) const FAULTS: &[Fault] = &[
    Fault {
        name: DELAY,
        voids: &[],
        why: "validity counts from when a command was sent, and nodes reject late requests",
    },
    Fault {
        name: LOSS,
        voids: &[],
        why: "the client retries unanswered commands, and eventually withdraws them",
    },
    Fault {
        name: RESET,
        voids: &[],
        why: "the command may run or not, and the request sends that node nothing more until the command's deadline has passed",
    },
    Fault {
        name: PARTITION,
        voids: &[],
        why: "a holder that cannot reach a quorum loses its lease, and its guard says so in time",
    },
    Fault {
        name: ONE_WAY,
        voids: &[],
        why: "to its sender, a request that is executed but never answered is the same as a lost one",
    },
    Fault {
        name: ISLAND,
        voids: &[],
        why: "its places in line and its leases expire, and other clients are unaffected",
    },
    Fault {
        name: PUSHES,
        voids: &[],
        why: "the state on the nodes is what counts, and the stamp in a push reveals whether it is stale",
    },
    Fault {
        name: HUNG,
        voids: &[],
        why: "when the node wakes, it rejects the commands whose deadline has passed",
    },
    Fault {
        name: CRASH,
        voids: &[],
        why: "a minority is not needed, and nothing is granted without a quorum",
    },
    Fault {
        name: EMPTY,
        voids: &[],
        why: "as long as a majority keeps its data, the node's vote is ignored until every lease it may have forgotten has expired",
    },
    Fault {
        name: STALE,
        voids: &[],
        why: "stale entries, such as a lease that has since been released, also expire during the restart grace",
    },
    Fault {
        name: OLD,
        voids: &[],
        why: "the restart grace covers a snapshot of any age, and a vote raises an old counter to the node's clock",
    },
    Fault {
        name: MEDDLED,
        voids: &[],
        why: "the other nodes still have the lease. However, a lease may be on a bare quorum for a few round trips after it is granted, or after the client could first notice a lost vote. During that time, one node can void S1",
    },
    Fault {
        name: STARVED,
        voids: &[],
        why: "its leases are either renewed when it resumes or lost, and `lost()` completes on time wherever it is polled",
    },
    Fault { name: PAUSE, voids: &[], why: "its leases are either renewed when it resumes or lost" },
    Fault {
        name: LONG_PAUSE,
        voids: &[],
        why: "the guard reports the loss at its next check, and the fencing token stops writes made without a check",
    },
    Fault { name: DEATH, voids: &[], why: "its leases and places expire" },
    Fault { name: DROP, voids: &[], why: "the client withdraws everything it sent" },
    Fault { name: FORGET, voids: &[], why: "a grant that nobody polls is passed on" },
    Fault {
        name: ONE_MORE,
        voids: &[],
        why: "any majority of one list shares a node with any majority of the other",
    },
    Fault {
        name: FORWARD,
        voids: &["S1", "S2", "S3", "S5", "F1", "F2", "F4", "L6", "whole lease", "verdicts"],
        why: "keys and places expire early, and a restarted node looks older than it is",
    },
    Fault {
        name: BACK,
        voids: &["S1", "S4", "S5", "F3", "C3", "L2"],
        why: "a late request may appear to be on time, even after its release. Leases, places and graces last longer by the size of the step. To a client that connects later, the node seems to have started later, perhaps together with a node that has just restarted. If the step exceeds `restart_grace / 2 - 1 s`, a data loss also voids S2. A step of more than a minute voids S2 for each lock that was idle for less than the step, because its counter may have expired",
    },
    Fault {
        name: RATE,
        voids: &["S1", "S2", "S3", "S4", "S5", "F2", "L6", "C4", "whole lease"],
        why: "the holder trusts its lease for longer than the nodes keep it, and a restarted node looks older than it is. Deadlines are off by the drift since the client last read the node's clock",
    },
    Fault {
        name: FLUSH,
        voids: &["S1", "S2", "S2 in sequence", "S3", "F1", "F4", "L5", "L6", "whole lease"],
        why: "the node loses its data without a visible restart, so there is no grace. Its counter may restart below tokens from nodes whose clocks are ahead",
    },
    Fault {
        name: COLD,
        voids: &["S1", "S2", "S3", "S5", "F1", "F4", "L5", "L6", "whole lease"],
        why: "no node remembers the lease, and a client that connects afterwards sees a new deployment; set `cold_start_grace` if this can happen. A second loss soon afterwards, or a restart within five seconds, can also void S2 in sequence. That requires the clocks to differ by more than half the time between the two events",
    },
    Fault {
        name: FOREIGN,
        voids: &["F1", "F4", "verdicts", "whole lease"],
        why: "such a client ignores the line. S1 still holds between the two, unless a node restarts (see below)",
    },
    Fault {
        name: OTHER_LISTS,
        voids: &["S1", "S2", "S2 in sequence", "F1"],
        why: "two clients can each get a majority. Change lists one node at a time",
    },
];

/// Whether `promise` holds beside `fault`.
pub(super) fn holds(promise: &str, fault: Option<&str>) -> bool {
    let voided = |known: &&Fault| Some(known.name) == fault && known.voids.contains(&promise);
    !FAULTS.iter().any(|known| voided(&known))
}

/// The faults that void something: they befall runs of their own.
pub(super) fn voiding() -> impl Iterator<Item = &'static Fault> {
    FAULTS.iter().filter(|fault| !fault.voids.is_empty())
}

/// The table as a page has it.
pub(super) fn table() -> String {
    let mut told = String::from("| fault | voids | because |\n|---|---|---|\n");
    for Fault { name, voids, why } in FAULTS {
        let voids = if voids.is_empty() { "nothing".to_owned() } else { voids.join(", ") };
        told += &format!("| {name} | {voids} | {why} |\n");
    }
    told
}
