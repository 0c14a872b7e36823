//! Carries out the steps of a plot, and skips those that are not allowed.
//!
//! A plot is written for both topologies, its steps are shifted, and random ones are added. So a
//! step may be impossible when it is due, or break one of the operator's conditions in "Which
//! Redis?". Two holders would then be no bug. [`Skip`] lists the cases, and the sweep counts each.

use std::time::Duration;

use tokio::task::JoinHandle;

use super::{
    contender::{Contender, Contest, MOMENT, RestSignal},
    step::{Client, PRIMARY_0, SERVERS, Step, Ticks},
};
use crate::{
    proto::{resource::TERM, timing::as_millis},
    testing::{
        deployment::ENDPOINT,
        network::NetworkState,
        server::{ServerId, Shard, host_name},
        store::Store,
    },
    tests::simulation::{
        chaos,
        count::count,
        failovers::{
            faults::{self, HEALTHY_REPLICA_LAG, Keeps},
            group::has_key,
            setup::CLIENTS,
            stage::{Stage, pass},
            work::{is_shut_down, spawn_caller},
        },
        history::{Ms, What},
        life::Life,
        routes,
        run::{self, Process},
    },
};

pub(in crate::tests::simulation::failovers) const FAILOVER: &str = "failover: in a plot";

const TAKEN: &str = "plot step taken";

/// Why a step is not allowed.
#[derive(Clone, Copy)]
enum Skip {
    /// The step makes no sense for the servers' roles, such as promoting the primary.
    WrongRole,
    /// There is no snapshot to restore.
    NoSnapshot,
    /// A former primary must be a replica until its replies have stopped counting.
    DemotedLately,
    /// An address must never lead back to a primary that was not demoted, nor pass to a new server
    /// while the old one runs. Only look-ups through sentinels cover these cases.
    NeedsSentinels,
    /// A client that names a server by its own address breaks assumption 3. It would check in there
    /// if the sentinels returned to that server.
    Misaddressed,
    /// A new primary must keep running while its predecessor's replies may count.
    PromotedLately,
    /// Without `wait_after_cold_start`, a server that restarts without its term record passes for a
    /// new deployment. Assumption 1 excludes that.
    UnnoticedRestart,
}

impl Skip {
    /// The name in the sweep's counts.
    fn label(self) -> &'static str {
        match self {
            Self::WrongRole => "plot step skipped: the server has another role",
            Self::NoSnapshot => "plot step skipped: there is no snapshot",
            Self::DemotedLately => "plot step skipped: the replica was a primary too recently",
            Self::NeedsSentinels => "plot step skipped: only sentinels cover it",
            Self::Misaddressed => "plot step skipped: a client uses a server's own address",
            Self::PromotedLately => "plot step skipped: the primary was promoted too recently",
            Self::UnnoticedRestart => "plot step skipped: no client could notice the restart",
        }
    }
}

/// A server's becoming the primary.
#[derive(Clone, Copy)]
struct Promotion {
    server: ServerId,
    at: Ms,
}

/// The state of a run beyond its stage.
pub(super) struct Director<'a> {
    pub(super) stage: &'a mut Stage,
    contest: Contest,
    /// The successors of [`PRIMARY_0`], in order.
    promotions: Vec<Promotion>,
    /// How many failovers the sentinels have made.
    epoch: u64,
    /// Whether each host's DNS keeps an old address for as long as it may.
    dns_lags: [bool; CLIENTS],
    snapshot: Option<Store>,
    /// The processes that use a server's own address. They take no locks.
    misaddressed: Vec<Process>,
    /// The signal for the latest contender on each host.
    rest_signals: [RestSignal; CLIENTS],
    pub(super) contenders: Vec<JoinHandle<()>>,
}

impl<'a> Director<'a> {
    pub(super) fn new(stage: &'a mut Stage, contest: Contest) -> Self {
        Self {
            stage,
            contest,
            promotions: Vec::new(),
            epoch: 0,
            dns_lags: [false; CLIENTS],
            snapshot: None,
            misaddressed: Vec::new(),
            rest_signals: Default::default(),
            contenders: Vec::new(),
        }
    }

    /// Takes a step, unless it is not allowed. The history lists the step in either case, and the
    /// sweep's counts tell the cases apart.
    pub(super) fn take(&mut self, step: Step) {
        self.stage
            .sim
            .note(What::Fault("plot", format!("{step:?}")));

        match self.try_take(step) {
            Ok(()) => count(TAKEN),
            Err(skip) => count(skip.label()),
        }
    }

    fn try_take(&mut self, step: Step) -> Result<(), Skip> {
        match step {
            Step::Promote(server) => self.promote(server)?,
            Step::Stall(server) => self.stall(server),
            Step::Detach(server) => self.detach(server),
            Step::Follow(server, source) => self.follow(server, source)?,
            Step::Snapshot => self.save_snapshot(),
            Step::Restore => self.restore_snapshot()?,
            Step::Restart(server, keeps) => self.restart(server, keeps)?,
            Step::Hang(server, lasts) => self.hang(server, lasts),
            Step::Rename(server) => self.rename(server)?,
            Step::Ahead(server) => self.set_clock_ahead(server),

            Step::Start(client) => self.start(client),
            Step::Ticket(client) => self.take_lock_by_ticket(client),
            Step::Misaddress(server) => self.misaddress(server),
            Step::Rest(client) => self.rest_signals[client].send(),
            Step::Leave(client) => self.leave(client),
            Step::Abandon(client) => self.shut_down(client, Duration::ZERO),
            Step::Kill(client) => self.kill(client),
            Step::Freeze(client, lasts) => self.freeze(client, lasts),

            Step::SlowDns(client) => self.set_dns_delay(client, Ticks(2)),
            Step::Slow(client, server) => self.slow_down(client, server),
            Step::Cut(client, server) => self.set_cut(client, server, true),
            Step::Heal(client, server) => self.set_cut(client, server, false),
            Step::Lags(client, lags) => self.dns_lags[client] = lags,
        }
        Ok(())
    }

    /// Tells the sentinels of the primary, and each host of the server that its DNS names now.
    pub(super) fn announce_primary(&self) {
        let primary = self.primary();
        let stalest = self.stalest_allowed_primary();
        let state = &mut *self.stage.network.state();

        for (host, lags) in state.hosts.iter_mut().zip(self.dns_lags) {
            let server = if lags { stalest } else { primary };
            host.names.insert(ENDPOINT.to_owned(), [server].into());
        }

        for sentinel in &mut state.fleet.servers[SERVERS..] {
            sentinel.view[0] = Shard {
                primary,
                epoch: self.epoch,
                slots: 0..0,
            };
        }
    }

    fn primary(&self) -> ServerId {
        self.promotions.last().map_or(PRIMARY_0, |last| last.server)
    }

    /// The earliest primary that an address may lead to from now until the next moment.
    fn stalest_allowed_primary(&self) -> ServerId {
        let now = self.stage.sim.now();
        let lag = self.stage.setup.lag - MOMENT;

        let mut promotions = self.promotions.iter();
        let known_to_all = promotions.rfind(|promotion| promotion.at + lag <= now);
        known_to_all.map_or(PRIMARY_0, |promotion| promotion.server)
    }

    /// Whether the replies of the previous primary may still count.
    fn is_recent(&self, promotion: Promotion) -> bool {
        // The delay begins when a client reaches the new primary, a little after the promotion.
        let takeover_delay = as_millis(self.stage.setup.timing().delay) + 1000;
        self.stage.sim.now() < promotion.at + takeover_delay
    }

    fn note_promotion(&mut self, server: ServerId) {
        let at = self.stage.sim.now();
        self.promotions.push(Promotion { server, at });
    }

    fn is_replica(&self, server: ServerId) -> bool {
        faults::is_replica(&self.stage.network.state(), server)
    }

    fn millis(&self, Ticks(ticks): Ticks) -> Ms {
        ticks * self.contest.tick
    }

    fn duration(&self, ticks: Ticks) -> Duration {
        Duration::from_millis(self.millis(ticks))
    }
}

/// The steps for the servers.
impl Director<'_> {
    /// Promotes a replica, or returns to a server that has stayed a primary.
    fn promote(&mut self, server: ServerId) -> Result<(), Skip> {
        if self.is_replica(server) {
            if !self.stage.group.is_fit(server, self.stage.sim.now()) {
                return Err(Skip::DemotedLately);
            }
            self.stage
                .network
                .change(|state| state.fleet.promote(server));
        } else {
            self.check_return_to(server)?;
        }

        count(FAILOVER);
        self.note_promotion(server);
        self.epoch += 1;
        Ok(())
    }

    /// Checks that a server which is no replica may be named as the primary.
    fn check_return_to(&self, server: ServerId) -> Result<(), Skip> {
        if server == self.primary() {
            return Err(Skip::WrongRole);
        }
        if !self.stage.setup.has_sentinels() {
            return Err(Skip::NeedsSentinels);
        }
        if !self.misaddressed.is_empty() {
            return Err(Skip::Misaddressed);
        }
        Ok(())
    }

    fn stall(&self, server: ServerId) {
        self.stage.network.change(|state| {
            state.fleet.servers[server].replication.lag = Duration::MAX;
        });
    }

    fn detach(&self, server: ServerId) {
        self.stage.network.change(|state| {
            let servers = &mut state.fleet.servers;
            servers[server].replication.lag = Duration::MAX;

            if let Some(primary) = servers[server].replication.primary {
                servers[primary].replication.replicas.remove(&server);
            }
        });
    }

    /// Makes `server` a healthy replica of `source`.
    fn follow(&self, server: ServerId, source: ServerId) -> Result<(), Skip> {
        // The argument assumes that only a primary's direct replicas are promoted.
        if server == self.primary() || server == source || self.is_replica(source) {
            return Err(Skip::WrongRole);
        }

        if !self.is_replica(server) {
            self.stage.group.note_demotion(server, self.stage.sim.now());
        }
        self.stage.network.change(|state| {
            state.fleet.servers[server].replication.lag = HEALTHY_REPLICA_LAG;
            state.fleet.follow(server, source);
        });
        Ok(())
    }

    fn save_snapshot(&mut self) {
        let state = self.stage.network.state();
        self.snapshot = Some(state.fleet.servers[PRIMARY_0].store.clone());
    }

    /// Restarts the first primary from its snapshot, if it is still the primary.
    fn restore_snapshot(&mut self) -> Result<(), Skip> {
        if self.primary() != PRIMARY_0 {
            return Err(Skip::WrongRole);
        }
        self.check_restart(PRIMARY_0, Keeps::Keys)?;

        self.stage.network.change(|state| {
            let snapshot = self.snapshot.take().ok_or(Skip::NoSnapshot)?;

            count(FAILOVER);
            state.stop(PRIMARY_0);
            state.fleet.start_from(PRIMARY_0, snapshot);
            Ok(())
        })
    }

    fn restart(&self, server: ServerId, keeps: Keeps) -> Result<(), Skip> {
        // A server that sentinels name never passes for a lone one, so it may restart at any time.
        if !self.stage.setup.has_sentinels() {
            self.check_restart(server, keeps)?;
        }

        self.stage
            .network
            .change(|state| faults::restart(state, server, keeps));
        Ok(())
    }

    /// Checks that a restart is safe even if the clients then take the server for a lone one.
    fn check_restart(&self, server: ServerId, keeps: Keeps) -> Result<(), Skip> {
        let waits_after_cold_start = self.stage.setup.cold != Some(false);
        let has_record = has_key(&self.stage.network.state(), server, TERM);
        let keeps_record = has_record && keeps == Keeps::Keys;
        if !waits_after_cold_start && !keeps_record {
            return Err(Skip::UnnoticedRestart);
        }

        let mut promotions = self.promotions.iter();
        if promotions.any(|promotion| promotion.server == server && self.is_recent(*promotion)) {
            return Err(Skip::PromotedLately);
        }
        Ok(())
    }

    fn hang(&self, server: ServerId, lasts: Ticks) {
        let lasts = self.millis(lasts);
        self.stage
            .sim
            .with(|world| faults::hang(world, server, lasts));
    }

    /// Makes `server` the primary by giving it the primary's host name. The epoch stays the same.
    fn rename(&mut self, server: ServerId) -> Result<(), Skip> {
        let old_primary = self.primary();
        if !self.stage.setup.has_sentinels() {
            return Err(Skip::NeedsSentinels);
        }
        if server == old_primary {
            return Err(Skip::WrongRole);
        }
        if self
            .promotions
            .last()
            .is_some_and(|last| self.is_recent(*last))
        {
            return Err(Skip::PromotedLately);
        }

        self.note_promotion(server);
        self.stage.network.change(|state| {
            faults::restart(state, server, Keeps::Nothing);
            exchange_host_names(state, old_primary, server);
        });
        Ok(())
    }

    /// Sets a clock as far ahead as assumption 2 allows.
    fn set_clock_ahead(&self, server: ServerId) {
        let micros = 1000 * self.stage.setup.grace / 2;
        self.stage.network.state().fleet.servers[server].step = micros as i64;
    }
}

/// The steps for the clients and the network.
impl Director<'_> {
    /// Starts a contender on a host, in place of the previous one.
    fn start(&mut self, client: Client) {
        self.revive(client);

        let previous = std::mem::take(&mut self.rest_signals[client]);
        previous.send();

        let Process { redlock, life } = self.stage.processes[client].clone();
        let contender = Contender {
            sim: self.stage.sim.clone(),
            client,
            redlock,
            contest: self.contest,
            rest: self.rest_signals[client].clone(),
        };
        let task = spawn_caller(&life, contender.run(self.stage.rng.fork()));
        self.contenders.push(task);
    }

    /// Starts a new process on a host, if the last one has died or shut down.
    fn revive(&mut self, client: Client) {
        let Process { redlock, life } = &self.stage.processes[client];
        if !life.is_dead() && !is_shut_down(redlock) {
            return;
        }

        // The new process gets a life of its own, so nothing could thaw the old one later.
        self.stage.sim.with(|world| {
            chaos::resume(world, client);
            world.lives[client] = Life::default();
        });
        self.stage.replace(client);
    }

    /// Lets a client leave a grant unused for a while. Such a ticket renews its vote in another way
    /// than a guard does.
    fn take_lock_by_ticket(&self, client: Client) {
        let Process { redlock, life } = &self.stage.processes[client];
        let request = redlock.lock(format!("own{client}"), self.duration(Ticks(10)));
        let unused_for = self.millis(Ticks(3));
        let held_for = self.millis(Ticks(15));

        spawn_caller(life, async move {
            let Ok(mut ticket) = request.enqueue().await else {
                return;
            };
            pass(unused_for).await;

            let _guard = ticket.acquire().await;
            pass(held_for).await;
        });
    }

    /// Starts a process that names a server by its own address. This breaks assumption 3, but the
    /// other clients must stay safe, unless their own address also fails them.
    fn misaddress(&mut self, server: ServerId) {
        let url = format!("redis://{}", host_name(server));
        let builder = self.stage.setup.builder(&[url]);

        let process = run::start_client(&self.stage.sim, CLIENTS - 1, builder);
        self.misaddressed.push(process);
    }

    fn leave(&self, client: Client) {
        self.rest_signals[client].send();
        self.shut_down(client, self.duration(Ticks(1)));
    }

    /// Shuts a client down. A lease that is not released within `limit` is left to expire.
    fn shut_down(&self, client: Client, limit: Duration) {
        let Process { redlock, life } = self.stage.processes[client].clone();

        spawn_caller(&life, async move {
            let _ = redlock.shutdown(limit).await;
            // The first limit may have left the client no time to leave its term.
            let _ = redlock.shutdown(Duration::from_secs(1)).await;
        });
    }

    fn kill(&self, client: Client) {
        self.stage
            .sim
            .with(|world| chaos::die(world, client, String::new()));
    }

    fn freeze(&self, client: Client, lasts: Ticks) {
        let lasts = self.millis(lasts);
        self.stage
            .sim
            .with(|world| chaos::pause(world, client, lasts, String::new()));
    }

    pub(super) fn set_dns_delay(&self, client: Client, delay: Ticks) {
        self.stage.network.state().hosts[client].dns_delay = self.duration(delay);
    }

    /// Makes a round trip take nearly the default `node_timeout`.
    fn slow_down(&self, client: Client, server: ServerId) {
        let slow = routes::link((150, 240));
        self.stage.network.state().link(client, server).delay = slow.delay;
    }

    fn set_cut(&self, client: Client, server: ServerId, is_cut: bool) {
        self.stage.network.change(|state| {
            let link = state.link(client, server);
            link.blocks_commands = is_cut;
            link.blocks_replies = is_cut;
        });
    }
}

/// Exchanges the names of two servers, both in what the sentinels announce and in DNS.
fn exchange_host_names(state: &mut NetworkState, one: ServerId, other: ServerId) {
    let name_of_one = state.fleet.servers[one].announced_as;
    let name_of_other = state.fleet.servers[other].announced_as;
    state.fleet.servers[one].announced_as = name_of_other;
    state.fleet.servers[other].announced_as = name_of_one;

    for host in &mut state.hosts {
        host.names.insert(host_name(name_of_other), [one].into());
        host.names.insert(host_name(name_of_one), [other].into());
    }
}
