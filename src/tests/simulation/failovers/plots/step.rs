//! The language of the plots: their clients and servers, their time, and their steps.

use std::fmt;

use crate::{
    testing::server::ServerId,
    tests::simulation::{
        failovers::{faults::Keeps, setup::CLIENTS},
        rng::SeededRng,
    },
};

/// A host, and the latest process on it.
pub(super) type Client = usize;

/// The only client that runs when a plot begins. It is a member, and contends for the lock.
pub(super) const CLIENT_0: Client = 0;
pub(super) const CLIENT_1: Client = 1;
pub(super) const CLIENT_2: Client = 2;

/// The servers, by their roles when a plot begins. A report shows only their numbers.
pub(super) const PRIMARY_0: ServerId = 0;
pub(super) const REPLICA_1: ServerId = 1;
pub(super) const REPLICA_2: ServerId = 2;
/// A replica that is detached before the plot begins.
pub(super) const SPARE_3: ServerId = 3;

/// How many servers there are, apart from the sentinels that follow them.
pub(super) const SERVERS: usize = 4;

/// A duration in a plot, which means the same under each topology.
///
/// A primary lease lasts 2.5 ticks, `address_lag` 3, the grace 10, and a member's entry about 13.
#[derive(Clone, Copy)]
pub(super) struct Ticks(pub(super) u64);

impl fmt::Debug for Ticks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A step, and how long after the beginning of its plot it is due.
#[derive(Clone, Copy)]
pub(super) struct Cue {
    pub(super) at: Ticks,
    pub(super) step: Step,
}

pub(super) const fn at(ticks: u64, step: Step) -> Cue {
    Cue {
        at: Ticks(ticks),
        step,
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    // What happens to the servers.
    /// The server becomes the primary and gets the address. The old primary runs on.
    Promote(ServerId),
    /// The replica gets no more writes. Its primary goes on listing it.
    Stall(ServerId),
    /// The replica gets no more writes, and its primary stops listing it.
    Detach(ServerId),
    /// The first server becomes a replica of the second.
    Follow(ServerId, ServerId),
    /// [`PRIMARY_0`] saves its keys.
    Snapshot,
    /// [`PRIMARY_0`] restarts with the keys that it has saved.
    Restore,
    /// The server restarts, and is no replica then.
    Restart(ServerId, Keeps),
    /// The server's process stands still.
    Hang(ServerId, Ticks),
    /// The server restarts empty, and takes the primary's host name. The sentinels notice no
    /// failover, and the old primary runs on.
    Rename(ServerId),
    /// The server's clock is half a grace ahead. This holds from the start, whenever it is due.
    Ahead(ServerId),

    // What the clients do.
    /// The client begins to contend for the lock, in a new process if its last one has ended.
    Start(Client),
    /// The client gets a ticket for a lock of its own, and takes the lock three ticks later.
    Ticket(Client),
    /// A process that takes no locks connects to the server's own address.
    Misaddress(ServerId),
    /// The client releases the lock and takes no more, but stays a member.
    Rest(Client),
    /// The client releases the lock and shuts down.
    Leave(Client),
    /// The client shuts down, and lets its lease expire.
    Abandon(Client),
    /// The client's process dies.
    Kill(Client),
    /// The client's process stands still.
    Freeze(Client, Ticks),

    // What happens to the network.
    /// The client's DNS takes two ticks to answer.
    SlowDns(Client),
    /// The link is slow, but replies still arrive in time.
    Slow(Client, ServerId),
    /// The link holds back all messages until it is healed.
    Cut(Client, ServerId),
    Heal(Client, ServerId),
    /// Whether the client's DNS keeps each old address for as long as `address_lag` allows.
    Lags(Client, bool),
}

impl Step {
    /// Draws a step for any client and server. Promotions and starts are twice as likely as others.
    pub(super) fn draw(rng: &mut SeededRng) -> Self {
        let client = rng.below(CLIENTS as u64) as usize;
        let server = rng.below(SERVERS as u64) as usize;
        let source = rng.below(SERVERS as u64) as usize;
        let lasts = Ticks(rng.pick(&[1, 2, 4, 8, 14]));
        let keeps = Keeps::draw(rng);
        let lags = rng.is(70);

        rng.pick(&[
            Self::Promote(server),
            Self::Stall(server),
            Self::Detach(server),
            Self::Follow(server, source),
            Self::Snapshot,
            Self::Restore,
            Self::Restart(server, keeps),
            Self::Hang(server, lasts),
            Self::Rename(server),
            Self::Start(client),
            Self::Ticket(client),
            Self::Misaddress(server),
            Self::Rest(client),
            Self::Leave(client),
            Self::Abandon(client),
            Self::Kill(client),
            Self::Freeze(client, lasts),
            Self::Cut(client, server),
            Self::Heal(client, server),
            Self::Lags(client, lags),
            Self::Promote(server),
            Self::Start(client),
        ])
    }
}
