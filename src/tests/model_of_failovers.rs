//! An exhaustive model of R14, which checks that a server that can grant has every valid vote.
//!
//! Time passes in ticks, and a call is one atomic step. Each client has a lock of its own. The
//! primary lease is assumed: a primary stays reachable for the takeover delay after it is replaced.
//! The objections and a term's times come from the code that ships. `term.lua` is restated in
//! [`World::refresh`], because its absolute times would make every state a new one.
//!
//! The suite follows all runs of [`DEPTH`] steps, and `DEEP=1` all runs of any length.

use std::{thread::available_parallelism, time::Duration};

use stateright::{Checker, Model, Property};

use crate::{
    node::failover::{
        record::TermCause,
        takeover::{Inheritance, Objection, Server as TermServer, takeover},
        timing::TermTiming,
    },
    proto::time::Time,
};

type Ticks = u8;

const GRACE: Ticks = 2;
const ENTRY_TTL: Ticks = GRACE + 1;

/// The takeover delays that are tried. The short one leaves time for an early opening after an
/// outage. With the long one, time passes while an old primary is reachable.
const DELAYS: [Ticks; 2] = [1, 2];

const CLIENTS: usize = 2;
const SERVERS: usize = 2;

/// How many registrations a term can have.
const SERIALS: usize = 2;

/// Longer than the counterexample for any rule.
const DEPTH: usize = 14;

const INVARIANT: &str = "a server that can grant has every valid vote";
const EARLY: &str = "a vote outlasts a failover whose term opens early";

/// The rules that can be taken out of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A term's grace begins only after the takeover delay.
    TakeoverDelay,
    /// A renewal counts only a takeover delay after the client has joined, also in a first term.
    RenewalDelay,
    /// A member uses the node only once it is admitted.
    Admission,
    /// Replicas admit a member only if none has come or gone lately.
    SteadyReplicas,
    /// Only a copy of an open term lets a successor open early.
    OpenCopy,
    /// A member restores its votes before it checks in.
    Reclaim,
    Objection(Objection),
}

/// R14, with at most one rule taken out.
struct Failovers {
    without: Option<Rule>,
    delay: Ticks,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    servers: [Server; SERVERS],
    clients: [Client; CLIENTS],
    /// An old copy of a term record, which may yet be promoted.
    copy: Option<(Source, Record)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Source {
    /// A replica of this server that gets no more writes.
    Stalled(u8),
    Detached,
    Snapshot,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Record {
    serial: u8,
    is_complete: bool,
    /// By serial, from 1.
    entries: [Option<Entry>; SERIALS],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Entry {
    /// `None` once the client has given up this id.
    owner: Option<u8>,
    age: Ticks,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Server {
    /// For how long look-ups may still lead here: above the takeover delay for the primary, and 0
    /// if the server is gone.
    reach: Ticks,
    record: Record,
    admitted: u8,
    opens: Ticks,
    /// When a client that takes this restarted server for a lone one gets locks.
    opens_alone: Option<Ticks>,
    /// For how long the replicas are not steady.
    reattached: Ticks,
    /// The copy's serial and the members that are awaited, while the term can open early.
    recovery: Option<(u8, [bool; CLIENTS])>,
    /// The ttl of each client's key.
    keys: [Ticks; CLIENTS],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Client {
    /// The server whose term the client has joined, and its serial there.
    term: Option<(u8, u8)>,
    vouched: u8,
    is_admitted: bool,
    renews: Ticks,
    /// How long its vote is valid.
    vote: Ticks,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// A client joins a server's term if it must, refreshes its entry, and requests its vote.
    Refresh {
        client: u8,
        server: u8,
    },
    /// An admitted member decides to vouch for all clients. It may wait for any time before that.
    Vouch(u8),
    /// A client's process ends, and another one takes its place.
    End {
        client: u8,
        leaves: bool,
    },
    Copy(Source, u8),
    Detach,
    Restart(u8),
    PromoteCopy,
    PromoteReplicaOf(u8),
    Tick,
}

fn duration(ticks: Ticks) -> Duration {
    Duration::from_secs(ticks.into())
}

fn now() -> Time {
    Time::ORIGIN.plus(duration(100))
}

impl Failovers {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// A server that has `started` at that time, as the shipping code sees it.
    fn server(&self, started: Time) -> TermServer {
        let (grace, delay, entry_ttl) =
            (duration(GRACE), duration(self.delay), duration(ENTRY_TTL));
        let timing = TermTiming {
            restart_grace: grace,
            grace,
            delay,
            entry_ttl,
            ..TermTiming::default()
        };
        TermServer {
            timing,
            drift: 0.0,
            started,
            serves_since: started,
        }
    }

    /// How long after it began a term opens, and how long after a client has joined it renews.
    fn times(&self, cause: TermCause) -> (Ticks, Ticks) {
        let times = takeover(
            cause,
            now().plus(duration(self.delay)),
            now(),
            &self.server(now()),
        )
        .expect("a grace");
        let [opens, renews] =
            [times.opens, times.renews_from].map(|it| it.since(now()).as_secs() as Ticks);
        (
            if self.has(Rule::TakeoverDelay) {
                opens
            } else {
                GRACE
            },
            if self.has(Rule::RenewalDelay) {
                renews
            } else {
                0
            },
        )
    }

    /// Whether a member would check in with a server that is promoted now. An objection is taken
    /// out by an input that never meets it.
    fn checks_in(&self, vouched: u8, inherited: u8, age: Ticks, source: Source) -> bool {
        let has = |objection| self.has(Rule::Objection(objection));
        let copy = Inheritance {
            vouched_serial: if has(Objection::UnknownMember) {
                vouched.into()
            } else {
                0
            },
            inherited_serial: inherited.into(),
            prolonged_at: now().minus(duration(if has(Objection::LongOutage) { age } else { 0 })),
            begins_at: now().plus(duration(self.delay)),
        };
        let has_restarted = source == Source::Snapshot && has(Objection::Restart);
        Objection::of(
            copy,
            &self.server(if has_restarted { now() } else { Time::ORIGIN }),
        )
        .is_none()
    }

    /// The members that a copy makes a successor await; `None` if its term cannot open early.
    fn awaited(&self, source: Source, record: Record) -> Option<[bool; CLIENTS]> {
        let mut awaited = [false; CLIENTS];
        for entry in record.entries.into_iter().flatten() {
            awaited[usize::from(
                entry
                    .owner
                    .filter(|_| self.checks_in(0, 0, entry.age, source))?,
            )] = true;
        }
        (awaited.contains(&true) && (record.is_complete || !self.has(Rule::OpenCopy)))
            .then_some(awaited)
    }
}

impl World {
    fn entry(&self, client: usize, server: u8) -> Option<u8> {
        let (at, serial) = self.clients[client].term?;
        let entries = self.servers[usize::from(server)].record.entries;
        (at == server && entries[usize::from(serial) - 1].is_some()).then_some(serial)
    }

    /// Whether a client would count a new vote from a server.
    fn can_grant(&self, index: u8) -> bool {
        let server = &self.servers[usize::from(index)];
        let is_user =
            |client: usize| self.clients[client].is_admitted && self.entry(client, index).is_some();
        server.opens_alone == Some(0) || server.opens == 0 && (0..CLIENTS).any(is_user)
    }

    fn refresh(&mut self, model: &Failovers, client: usize, index: u8) -> Option<()> {
        let known = self.entry(client, index);
        let serial = known.or_else(|| self.join(model, client, index))?;
        let (server, me) = (
            &mut self.servers[usize::from(index)],
            &mut self.clients[client],
        );
        let record = &mut server.record;
        record.entries[usize::from(serial) - 1] = Some(Entry {
            owner: Some(client as u8),
            age: 0,
        });
        for entry in &mut record.entries {
            entry.take_if(|it| it.age >= ENTRY_TTL);
        }

        // `admit` and `open` in the script.
        let oldest = record.entries.iter().position(Option::is_some)? as u8 + 1;
        server.admitted = if record.is_complete {
            server.admitted.max(oldest).max(me.vouched)
        } else {
            record.serial
        };
        if server.opens == 0
            || server
                .recovery
                .is_some_and(|(_, awaited)| !awaited.contains(&true))
        {
            (server.opens, server.recovery, record.is_complete, me.renews) = (0, None, true, 0);
            // The script waits until all clients that took the server for a lone one have joined.
            server.opens_alone = None;
        }

        // `Member::handle_refresh`.
        let is_steady = server.reattached == 0 || !model.has(Rule::SteadyReplicas);
        let is_lacking = |(source, copy): (Source, Record)| {
            source == Source::Stalled(index) && copy.serial < serial
        };
        me.is_admitted |= serial <= server.admitted
            || is_steady && !self.copy.is_some_and(is_lacking)
            || !model.has(Rule::Admission);

        // `Vote::on_voted`. A request in the step of the check-in would restore the vote in time.
        let is_sent = known.is_some() || model.has(Rule::Reclaim);
        if is_sent && me.is_admitted && (server.opens == 0 || me.vote > 0) {
            server.keys[client] = GRACE;
            me.vote = if me.renews == 0 { GRACE } else { me.vote };
        }
        Some(())
    }

    /// Checks in if the client may, and registers it. Returns its serial, if one is left.
    fn join(&mut self, model: &Failovers, client: usize, index: u8) -> Option<u8> {
        let (server, me) = (&mut self.servers[usize::from(index)], self.clients[client]);
        if let Some((inherited, awaited)) = &mut server.recovery
            && awaited[client]
            && model.checks_in(me.vouched, *inherited, 0, Source::Detached)
        {
            awaited[client] = false;
            server.keys[client] = if model.has(Rule::Reclaim) { me.vote } else { 0 };
        }
        server.record.serial += 1;
        let serial = Some(server.record.serial).filter(|it| usize::from(*it) <= SERIALS)?;
        self.give_up_id(client);
        let renews = model.times(TermCause::Start).1;
        self.clients[client] = Client {
            term: Some((index, serial)),
            renews,
            vote: me.vote,
            ..Client::default()
        };
        Some(serial)
    }

    fn give_up_id(&mut self, client: usize) {
        for server in &mut self.servers {
            server.recovery.take_if(|(_, awaited)| awaited[client]);
        }
        for entry in self.entries() {
            entry.owner.take_if(|owner| usize::from(*owner) == client);
        }
    }

    fn entries(&mut self) -> impl Iterator<Item = &mut Entry> {
        let records = self
            .servers
            .iter_mut()
            .map(|it| &mut it.record)
            .chain(self.copy.as_mut().map(|it| &mut it.1));
        records.flat_map(|record| record.entries.iter_mut().flatten())
    }

    fn promote(&mut self, model: &Failovers, source: Source, copy: Record) -> Option<()> {
        let new = self.servers.iter().position(|it| it.reach == 0)?;
        self.servers
            .iter_mut()
            .for_each(|it| it.reach = it.reach.min(model.delay));
        if let Source::Stalled(old) = source {
            self.servers[usize::from(old)].reattached = ENTRY_TTL;
        }
        let (opens, _) = model.times(TermCause::Failover);
        let recovery = model
            .awaited(source, copy)
            .map(|awaited| (copy.serial, awaited));
        self.servers[new] = Server {
            reach: model.delay + 1,
            opens,
            recovery,
            ..Server::default()
        };
        Some(())
    }

    fn wipe(&mut self, index: u8) {
        self.servers[usize::from(index)] = Server::default();
        for client in &mut self.clients {
            if client.term.take_if(|(at, _)| *at == index).is_some() {
                client.renews = 0;
            }
        }
        if let Some((source, _)) = self
            .copy
            .as_mut()
            .filter(|it| it.0 == Source::Stalled(index))
        {
            *source = Source::Detached;
        }
    }

    fn tick(&mut self, model: &Failovers) {
        self.entries()
            .for_each(|entry| entry.age = (entry.age + 1).min(ENTRY_TTL));
        let of_clients = self
            .clients
            .iter_mut()
            .flat_map(|it| [&mut it.vote, &mut it.renews]);
        let of_servers = self.servers.iter_mut().flat_map(|it| {
            it.keys
                .iter_mut()
                .chain([&mut it.opens, &mut it.reattached])
                .chain(&mut it.opens_alone)
        });
        of_clients
            .chain(of_servers)
            .for_each(|timer| *timer = timer.saturating_sub(1));
        for index in 0..SERVERS {
            match self.servers[index].reach {
                1 => self.wipe(index as u8),
                reach if reach <= model.delay => {
                    self.servers[index].reach = reach.saturating_sub(1)
                }
                _ => {}
            }
        }
    }

    /// Forgets what cannot matter any more, so that equal states are found equal.
    fn tidy(&mut self, model: &Failovers) {
        self.copy
            .take_if(|(source, record)| model.awaited(*source, *record).is_none());
        for client in (0..CLIENTS).filter(|client| self.clients[*client].vote == 0) {
            self.servers
                .iter_mut()
                .for_each(|server| server.keys[client] = 0);
        }
    }
}

impl Model for Failovers {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let mut world = World::default();
        (world.servers[0].reach, world.servers[0].record.is_complete) = (self.delay + 1, true);
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        for server in (0..SERVERS as u8).filter(|it| world.servers[usize::from(*it)].reach > 0) {
            actions.extend((0..CLIENTS as u8).map(|client| Action::Refresh { client, server }));
            actions.extend(
                [Source::Stalled(server), Source::Snapshot].map(|it| Action::Copy(it, server)),
            );
            actions.extend([Action::Restart(server), Action::PromoteReplicaOf(server)]);
        }
        for client in 0..CLIENTS as u8 {
            actions.push(Action::Vouch(client));
            actions.extend([true, false].map(|leaves| Action::End { client, leaves }));
        }
        actions.extend([Action::Detach, Action::PromoteCopy, Action::Tick]);
    }

    fn next_state(&self, last: &World, action: Action) -> Option<World> {
        let (mut world, server) = (*last, |index: u8| last.servers[usize::from(index)]);
        match action {
            Action::Refresh { client, server } => world.refresh(self, client.into(), server)?,
            Action::Vouch(client) => {
                let me = &mut world.clients[usize::from(client)];
                let primary = server(me.term.filter(|_| me.is_admitted)?.0);
                me.vouched = Some(primary.record.serial).filter(|it| *it > primary.admitted)?;
            }
            Action::End { client, leaves } => {
                if leaves {
                    let (at, serial) = last.clients[usize::from(client)].term?;
                    world.servers[usize::from(at)].record.entries[usize::from(serial) - 1] = None;
                }
                world.give_up_id(client.into());
                world.clients[usize::from(client)] = Client::default();
            }
            Action::Copy(source, of) => world.copy = Some((source, server(of).record)),
            Action::Detach => {
                let (Source::Stalled(of), record) = last.copy? else {
                    return None;
                };
                (world.servers[usize::from(of)].reattached, world.copy) =
                    (ENTRY_TTL, Some((Source::Detached, record)));
            }
            Action::Restart(index) => {
                // Only an address lets a server pass for a lone one, and there a new primary must
                // not restart while its predecessor is reachable.
                let reach = server(index).reach;
                let may_seem_alone = last
                    .servers
                    .iter()
                    .all(|it| it.reach == 0 || it.reach >= reach);
                let (opens, opens_alone) = (
                    self.times(TermCause::Start).0,
                    may_seem_alone.then_some(GRACE),
                );
                world.wipe(index);
                world.servers[usize::from(index)] = Server {
                    reach,
                    opens,
                    opens_alone,
                    ..Server::default()
                };
            }
            Action::PromoteCopy => {
                let (source, record) = last.copy?;
                world.promote(self, source, record)?;
            }
            Action::PromoteReplicaOf(of) => {
                world.promote(self, Source::Stalled(of), server(of).record)?
            }
            Action::Tick => world.tick(self),
        }
        world.tidy(self);
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let invariant = Property::always(INVARIANT, |_, world: &World| {
            let has_votes =
                |server: &Server| (0..CLIENTS).all(|it| server.keys[it] >= world.clients[it].vote);
            (0..SERVERS).all(|it| !world.can_grant(it as u8) || has_votes(&world.servers[it]))
        });
        // The invariant would also hold if no term ever opened early.
        let early = Property::sometimes(EARLY, |model: &Self, world: &World| {
            world.can_grant(1)
                && world.servers[0].keys[0] > 0
                && world.servers[0].reach <= model.delay
        });
        vec![invariant, early]
    }
}

#[test]
fn s9_a_server_that_can_grant_has_every_valid_vote() {
    let depth = if std::env::var_os("DEEP").is_some() {
        usize::MAX
    } else {
        DEPTH
    };
    let threads = available_parallelism().map_or(1, usize::from);
    for delay in DELAYS {
        let checker = Failovers {
            without: None,
            delay,
        }
        .checker()
        .threads(threads);
        let checker = checker.target_max_depth(depth).spawn_bfs().join();
        println!(
            "{} states, depth {}",
            checker.unique_state_count(),
            checker.max_depth()
        );
        assert_eq!(
            checker.discovery(INVARIANT).map(|path| path.into_actions()),
            None
        );
        assert!(checker.discovery(EARLY).is_some());
    }
}

#[test]
fn each_rule_of_the_failover_is_needed() {
    let objections = [
        Objection::UnknownMember,
        Objection::LongOutage,
        Objection::Restart,
    ];
    let others = [
        Rule::TakeoverDelay,
        Rule::RenewalDelay,
        Rule::Admission,
        Rule::SteadyReplicas,
        Rule::OpenCopy,
        Rule::Reclaim,
    ];
    for rule in others.into_iter().chain(objections.map(Rule::Objection)) {
        let delay = DELAYS[usize::from(rule == Rule::TakeoverDelay)];
        let checker = Failovers {
            without: Some(rule),
            delay,
        }
        .checker()
        .target_max_depth(DEPTH);
        let path = checker.spawn_bfs().join().discovery(INVARIANT);
        let steps = path
            .unwrap_or_else(|| panic!("{rule:?} is not needed"))
            .into_actions();
        println!("without {rule:?}: {steps:?}");
    }
}
