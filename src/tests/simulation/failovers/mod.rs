//! Failovers: the real client on one replicated deployment of each topology, or on a lone server
//! that restarts.
//!
//! A run is a `storm` of failovers and other faults under the usual workload, takes one `queue` of
//! waiters through one failover, has others attempt a `takeover` from a holder that stays behind,
//! has clients come and go as in a `deploy`, runs a scheduled job at `ticks`, takes a queue through
//! an `outage` without a failover, measures the `pauses` of busy queues, or plays a `plot`.
//! `SCENARIO` chooses one. The validators judge what the callers see, and [`invariant`] watches the
//! servers. All faults stay within the assumptions.

mod deploy;
mod directed;
mod events;
mod invariant;
mod pauses;
mod plots;
mod queue;
mod scenario;
mod setup;
mod stage;
mod storm;
mod takeover;
mod ticks;
mod validators;
mod work;

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

pub(super) use self::work::hold;
use self::{
    events::{
        BLIND, CRASH, CUT, DNS, Group, HANG, LOSS, OTHER_RESTARTS, PLANNED, PLOTTED,
        PRIMARY_RESTARTS, RESET, RESTART, SLOT_MOVE, SPLIT, STALL, STRANDED, SYNC, Truth, blind,
        cut, disturb, stall,
    },
    invariant::{BACKED, Clients},
    scenario::play,
    setup::{Proxy, Setup},
    stage::Stage,
    validators::{PROMISES, check_kept, check_order},
};
use super::{
    chaos,
    count::{self, count},
    history::{Call, History, Kind, Ms, Settings, What},
    life::{Life, Part},
    promises,
    rng::SeededRng,
    routes,
    run::{self, Outcome, Process},
    server::SEMAPHORES,
    work::Worker,
    world::{Sim, World},
};
use crate::{
    Builder, FifoRedlock, LockGuard, Recovery,
    node::failover::timing::TermTiming,
    proto::timing::as_millis,
    testing::{
        Topology,
        deployment::{Deployment, ENDPOINT},
        network::{Network, NetworkState},
        server::{SERVICE, ServerMode, host_name},
    },
};

/// What must occur in a sweep.
pub(super) const EXPECTED: &[&str] = &[
    CRASH,
    SPLIT,
    PLANNED,
    PLOTTED,
    SLOT_MOVE,
    STRANDED,
    RESTART,
    PRIMARY_RESTARTS,
    OTHER_RESTARTS,
    HANG,
    LOSS,
    CHURN,
    DEPLOY,
    STALL,
    CUT,
    BLIND,
    DNS,
    RESET,
    "failback",
    "a proxy moves a connection",
    ticks::RAN,
    pauses::REPLICA_REMOVED,
    pauses::REPLICA_ADDED,
    pauses::REPLICA_RESTARTS,
    pauses::REPLICAS_LOST,
    pauses::BLIP,
    pauses::RECONNECT,
    pauses::FRESH_SENTINEL,
    pauses::NO_CLIENT,
    OUTAGE,
    "order checked",
    "pause checked",
    "a term has opened early",
];

const CHURN: &str = "a client ends, and another one starts";

const DEPLOY: &str = "a client shuts down during a failover";

const OUTAGE: &str = "all clients lose their connections";

const CLIENTS: usize = 3;

/// Longer than all that is left to do once the faults have ended.
const SETTLED: Duration = Duration::from_secs(180);

/// Runs `seed` from beginning to end.
pub(super) fn run(seed: u64) -> Outcome {
    let history = run::in_virtual_time(seed, play(SeededRng::new(seed)));
    let violations = promises::violations(&history).filter(|it| PROMISES.contains(&it.promise));
    Outcome {
        violations: violations.collect(),
        history,
        counts: count::take(),
        beyond: None,
    }
}
