//! Which fault voids which promise. Only this table switches validators off, and the page
//! `docs::faults` is printed from it.
//!
//! Besides the numbered promises, the table names four checks: "S2 in sequence"
//! (`promises::safety`), "whole lease" (`whole`), "no quorum", which says that this error is true
//! (`whole`), and "verdicts", which says that a try ends, and finds a lock taken only if it is.

/// A fault, what it voids, and why.
pub(super) struct Fault {
    pub(super) name: &'static str,
    /// The promises that do not hold under this fault.
    pub(super) voids: &'static [&'static str],
    pub(super) why: &'static str,
}

pub(super) const DELAY: &str = "messages are delayed";
pub(super) const LOSS: &str = "requests or replies are lost";
pub(super) const RESET: &str = "a connection is reset";
pub(super) const PARTITION: &str = "a client and a node are partitioned";
pub(super) const ONE_WAY: &str = "nothing gets through one way";
pub(super) const ISLAND: &str = "a client is cut off from all nodes";
pub(super) const PUSHES: &str = "pushes are lost, late or duplicated";
pub(super) const MISPLACED: &str = "a reply is added, dropped or repeated";
pub(super) const HUNG: &str = "a node hangs and resumes";
pub(super) const REFUSAL: &str = "a node refuses writes for a while";
pub(super) const CRASH: &str = "a node is down for a while";
pub(super) const EMPTY: &str = "a node restarts empty";
pub(super) const STALE: &str = "a node restarts without its last second of writes";
pub(super) const OLD: &str = "a node restarts with an old snapshot";
pub(super) const MEDDLED: &str = "one node loses keys while all other nodes have every lease";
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
pub(super) const OTHER_LISTS: &str = "clients' lists of nodes differ by more than one";

/// The faults that void no promise.
pub(super) const HARMLESS: &[&str] = &[
    DELAY, LOSS, RESET, PARTITION, ONE_WAY, ISLAND, PUSHES, MISPLACED, HUNG, REFUSAL, CRASH, EMPTY,
    STALE, OLD, MEDDLED, STARVED, PAUSE, LONG_PAUSE, DEATH, DROP, FORGET, ONE_MORE,
];

/// The faults that void promises. A run has at most one of them.
pub(super) const VOIDING: &[Fault] = &[
    Fault {
        name: FORWARD,
        voids: &[
            "S1",
            "S2",
            "S3",
            "S5",
            "F1",
            "F2",
            "F4",
            "L6",
            "C4",
            "whole lease",
            "no quorum",
            "verdicts",
        ],
        why: "Keys expire early, a restarted node looks older than it is, and waiters avoid a node whose clock is far ahead.",
    },
    Fault {
        name: BACK,
        voids: &["S1", "S4", "S5", "F3", "C3", "L2"],
        why: "A late command seems to be on time, and keys last longer. A step of more than about half of `restart_grace` can also void S2.",
    },
    Fault {
        name: RATE,
        voids: &[
            "S1",
            "S2",
            "S3",
            "S4",
            "S5",
            "F2",
            "L6",
            "C4",
            "whole lease",
            "no quorum",
        ],
        why: "The holder counts on its lease for longer than the nodes keep it, and waiters avoid a node whose clock has run far ahead.",
    },
    Fault {
        name: FLUSH,
        voids: &[
            "S1",
            "S2",
            "S2 in sequence",
            "S3",
            "F1",
            "F4",
            "L5",
            "L6",
            "whole lease",
        ],
        why: "The node loses its data without a restart, so it gets no grace.",
    },
    Fault {
        name: COLD,
        voids: &[
            "S1",
            "S2",
            "S3",
            "S5",
            "F1",
            "F4",
            "L5",
            "L6",
            "whole lease",
        ],
        why: "With `wait_after_cold_start` off, a client that connects afterwards sees a new deployment.",
    },
    Fault {
        name: FOREIGN,
        voids: &["F1", "F4", "verdicts", "whole lease"],
        why: "That client ignores the queue.",
    },
    Fault {
        name: OTHER_LISTS,
        voids: &["S1", "S2", "S2 in sequence", "F1"],
        why: "Two clients can each get a majority.",
    },
];

/// Whether `promise` must hold in a run that has this `fault`, besides any harmless ones.
pub(super) fn holds(promise: &str, fault: Option<&str>) -> bool {
    let Some(fault) = VOIDING.iter().find(|known| Some(known.name) == fault) else {
        return true;
    };

    // A promise for readers or permits is void whenever a promise that it rests on is.
    let rests_on: &[&str] = match promise {
        "S6" | "one count" => &["S1"],
        "S7" => &["S2"],
        "S8" => &["S1", "S2"],
        "F5" | "F7" => &["F1"],
        _ => &[promise],
    };
    !rests_on.iter().any(|basis| fault.voids.contains(basis))
}

/// The table in `docs::faults`. It omits the checks that are not numbered promises.
pub(super) fn table() -> String {
    let is_numbered = |promise: &&str| promise.len() == 2;

    let mut table = String::from("| fault | voids | why |\n|---|---|---|\n");
    for Fault { name, voids, why } in VOIDING {
        let numbered: Vec<_> = voids.iter().copied().filter(is_numbered).collect();
        table += &format!("| {name} | {} | {why} |\n", numbered.join(", "));
    }

    table += "\nThese faults void nothing, as long as a majority of the nodes keeps its data:\n\n";
    for name in HARMLESS {
        table += &format!("- {name}\n");
    }

    table
}
