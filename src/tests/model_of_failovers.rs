//! An exhaustive model of R14, which checks that a server that can grant has every valid vote.
//!
//! Time passes in ticks, and a call is one atomic step. Each client has a lock of its own. The
//! primary lease is assumed: a primary stays reachable for the takeover delay after it is replaced.
//! The objections and a term's times come from the code that ships. `term.lua` is restated in
//! [`World::refresh`], because its absolute times would make every state a new one. For the same
//! reason, each time in a state is a timer that counts down, or an age.
//!
//! `FULL_SIZE=1` follows all runs of [`DEPTH`] steps, and `DEEP=1` all runs of any length.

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

// The checker copies and keeps every state, so the numbers in a state are bytes.
type Ticks = u8;
type ClientId = u8;
type ServerId = u8;
/// Counts the registrations of a term, from 1.
type Serial = u8;

const GRACE: Ticks = 2;
const ENTRY_TTL: Ticks = GRACE + 1;

/// A takeover delay that leaves time for an early opening after an outage.
const SHORT_DELAY: Ticks = 1;

/// A takeover delay that lets time pass while an old primary is reachable.
const LONG_DELAY: Ticks = 2;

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
    Restoring,
    /// A member with this objection does not check in.
    Objection(Objection),
}

/// R14, with at most one rule taken out.
struct Failovers {
    without: Option<Rule>,
    /// The takeover delay.
    delay: Ticks,
}

/// One state of the model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct World {
    servers: [Server; SERVERS],
    clients: [Client; CLIENTS],
    /// An old copy of a term record, which may yet be promoted.
    old_copy: Option<RecordCopy>,
}

/// A term record as a new primary would find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct RecordCopy {
    source: Source,
    record: Record,
}

/// Where a copy is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Source {
    /// A replica of this server that gets no more writes. The server still lists it.
    Stalled(ServerId),
    /// A replica that no server lists.
    Detached,
    /// A file, from which a server restarts.
    Snapshot,
}

/// The part of a term record that a successor reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Record {
    /// The highest serial given.
    serial: Serial,
    is_complete: bool,
    /// The members' entries, in the order of their serials.
    entries: [Option<Entry>; SERIALS],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Entry {
    /// `None` once the client has given up this id.
    owner: Option<ClientId>,
    /// How long ago the entry was prolonged.
    age: Ticks,
}

/// A primary, or a former one. The default is a server that is gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Server {
    /// For how long the server's replies may still count. The current primary's timer stands still
    /// above the takeover delay.
    reachable_for: Ticks,
    record: Record,
    /// The highest serial that the record admits.
    admitted: Serial,
    opens_in: Ticks,
    /// When a client that takes this restarted server for a lone one gets locks.
    opens_alone_in: Option<Ticks>,
    /// When a replica's coming or going is an entry ttl ago.
    steady_in: Ticks,
    /// Set while the term can open early.
    recovery: Option<Recovery>,
    /// The ttl of each client's key.
    key_ttls: [Ticks; CLIENTS],
}

/// What a new term knows from its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Recovery {
    /// The highest serial in the copy.
    inherited: Serial,
    /// Whether each client has yet to check in.
    awaited: [bool; CLIENTS],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Client {
    membership: Option<Membership>,
    /// The highest serial that the client has vouched for.
    vouched: Serial,
    is_admitted: bool,
    /// When its renewals begin to count in the term that it has joined.
    renews_in: Ticks,
    /// For how long its vote is valid.
    vote_valid_for: Ticks,
}

/// The server whose term a client has joined, and the client's serial there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Membership {
    server: ServerId,
    serial: Serial,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// A client joins a server's term if it must, refreshes its entry, and requests its vote.
    Refresh {
        client: ClientId,
        server: ServerId,
    },
    /// An admitted member decides to vouch for all clients. It may wait for any time before that.
    Vouch(ClientId),
    /// A client's process ends, and another one takes its place. It `leaves` its term first, or
    /// dies.
    End {
        client: ClientId,
        leaves: bool,
    },
    /// A server's present record becomes the old copy.
    Copy(Source, ServerId),
    /// The primary stops listing the stalled replica that has the old copy.
    Detach,
    /// A server restarts without its data.
    Restart(ServerId),
    /// The server with the old copy becomes the primary.
    PromoteCopy,
    /// A replica that has all of a server's writes becomes the primary.
    PromoteReplicaOf(ServerId),
    Tick,
}

fn duration(ticks: Ticks) -> Duration {
    Duration::from_secs(ticks.into())
}

/// The time at which the shipping code is asked. It is late enough to subtract any age from.
fn now() -> Time {
    Time::ORIGIN.plus(duration(100))
}

fn ticks_until(time: Time) -> Ticks {
    time.since(now()).as_secs() as Ticks
}

fn count_down(timer: &mut Ticks) {
    *timer = timer.saturating_sub(1);
}

/// The decisions that come from the shipping code.
impl Failovers {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// A server that has `started` at that time, as the shipping code sees it.
    fn server(&self, started: Time) -> TermServer {
        let timing = TermTiming {
            restart_grace: duration(GRACE),
            grace: duration(GRACE),
            delay: duration(self.delay),
            entry_ttl: duration(ENTRY_TTL),
            ..TermTiming::default()
        };

        TermServer {
            timing,
            drift: 0.0,
            started,
            serves_since: started,
        }
    }

    /// When the takeover delay ends for a term that begins now.
    fn delay_end(&self) -> Time {
        now().plus(duration(self.delay))
    }

    /// How long after it began a term opens, unless it opens early.
    fn full_pause(&self, cause: TermCause) -> Ticks {
        if !self.has(Rule::TakeoverDelay) {
            return GRACE;
        }

        let times = takeover(cause, self.delay_end(), now(), &self.server(now()));
        ticks_until(times.expect("a grace").opens)
    }

    /// How long after a client has joined a term its renewals count there.
    fn renewal_delay(&self) -> Ticks {
        if !self.has(Rule::RenewalDelay) {
            return 0;
        }

        let times = takeover(
            TermCause::Start,
            self.delay_end(),
            now(),
            &self.server(now()),
        );
        ticks_until(times.expect("a grace").renews_from)
    }

    /// Whether a member that has `vouched` for a serial objects to a copy that ends at `inherited`.
    fn objects_to_serials(&self, vouched: Serial, inherited: Serial) -> bool {
        let copy = Inheritance {
            vouched_serial: vouched.into(),
            inherited_serial: inherited.into(),
            prolonged_at: now(),
            begins_at: self.delay_end(),
        };

        let objection = Objection::of(copy, &self.server(Time::ORIGIN));
        objection.is_some_and(|objection| self.has(Rule::Objection(objection)))
    }

    /// Whether a member objects to a copy that is promoted now, in which its entry has that `age`.
    ///
    /// The shipping code returns only the first objection. So an objection is taken out by an input
    /// that never meets it, which leaves the next one in force.
    fn objects_to_entry(&self, age: Ticks, source: Source) -> bool {
        let minds_outages = self.has(Rule::Objection(Objection::LongOutage));
        let age = if minds_outages { age } else { 0 };
        let copy = Inheritance {
            vouched_serial: 0,
            inherited_serial: 0,
            prolonged_at: now().minus(duration(age)),
            begins_at: self.delay_end(),
        };

        let minds_restarts = self.has(Rule::Objection(Objection::Restart));
        let has_restarted = minds_restarts && source == Source::Snapshot;
        let started = if has_restarted { now() } else { Time::ORIGIN };

        Objection::of(copy, &self.server(started)).is_some()
    }

    /// What a term awaits if it begins now with `copy`. Returns `None` if it cannot open early.
    fn recovery_from(&self, copy: RecordCopy) -> Option<Recovery> {
        if !copy.record.is_complete && self.has(Rule::OpenCopy) {
            return None;
        }

        let mut awaited = [false; CLIENTS];
        for entry in copy.record.entries.into_iter().flatten() {
            // Nobody checks in with an id that was given up.
            let owner = entry.owner?;
            if self.objects_to_entry(entry.age, copy.source) {
                return None;
            }
            awaited[usize::from(owner)] = true;
        }

        let recovery = Recovery {
            inherited: copy.record.serial,
            awaited,
        };
        recovery.awaits_anyone().then_some(recovery)
    }
}

impl Recovery {
    fn awaits(&self, client: ClientId) -> bool {
        self.awaited[usize::from(client)]
    }

    fn awaits_anyone(&self) -> bool {
        self.awaited.contains(&true)
    }
}

impl Record {
    fn has_entry(&self, serial: Serial) -> bool {
        self.entries[usize::from(serial) - 1].is_some()
    }

    fn set_entry(&mut self, serial: Serial, entry: Option<Entry>) {
        self.entries[usize::from(serial) - 1] = entry;
    }

    /// `prolong` in the script: renews a member's entry, and removes the entries that have ended.
    fn prolong(&mut self, client: ClientId, serial: Serial) {
        let fresh = Entry {
            owner: Some(client),
            age: 0,
        };
        self.set_entry(serial, Some(fresh));

        for slot in &mut self.entries {
            slot.take_if(|entry| entry.age >= ENTRY_TTL);
        }
    }
}

impl Server {
    fn is_gone(&self) -> bool {
        self.reachable_for == 0
    }

    /// Whether the server has been replaced, or is gone.
    fn is_deposed(&self, model: &Failovers) -> bool {
        self.reachable_for <= model.delay
    }

    /// `admit` in the script, for a caller that has just prolonged its entry and has `vouched` for
    /// a serial.
    fn admit(&mut self, vouched: Serial) {
        if !self.record.is_complete {
            self.admitted = self.record.serial;
            return;
        }

        let oldest = (1..=self.record.serial).find(|serial| self.record.has_entry(*serial));
        let oldest = oldest.expect("the caller's entry");
        self.admitted = self.admitted.max(oldest).max(vouched);
    }

    /// `open` in the script: opens the term after the full pause, or once nobody is awaited.
    fn open_if_due(&mut self) {
        let all_checked_in = self
            .recovery
            .is_some_and(|recovery| !recovery.awaits_anyone());
        if self.opens_in > 0 && !all_checked_in {
            return;
        }

        self.opens_in = 0;
        self.recovery = None;
        self.record.is_complete = true;
        // The script waits until all clients that took the server for a lone one have joined.
        self.opens_alone_in = None;
    }

    fn count_down_timers(&mut self) {
        for key_ttl in &mut self.key_ttls {
            count_down(key_ttl);
        }
        count_down(&mut self.opens_in);
        count_down(&mut self.steady_in);
        if let Some(opens_alone_in) = &mut self.opens_alone_in {
            count_down(opens_alone_in);
        }
    }
}

/// What a state shows.
impl World {
    fn server(&self, server: ServerId) -> &Server {
        &self.servers[usize::from(server)]
    }

    fn server_mut(&mut self, server: ServerId) -> &mut Server {
        &mut self.servers[usize::from(server)]
    }

    fn client(&self, client: ClientId) -> &Client {
        &self.clients[usize::from(client)]
    }

    fn client_mut(&mut self, client: ClientId) -> &mut Client {
        &mut self.clients[usize::from(client)]
    }

    /// The entries of all records, including the old copy.
    fn entries_mut(&mut self) -> impl Iterator<Item = &mut Entry> {
        let on_servers = self.servers.iter_mut().map(|server| &mut server.record);
        let in_copy = self.old_copy.as_mut().map(|copy| &mut copy.record);

        let records = on_servers.chain(in_copy);
        records.flat_map(|record| record.entries.iter_mut().flatten())
    }

    /// A client's serial on a server, if it is a member there and its entry has not ended.
    fn serial_on(&self, client: ClientId, server: ServerId) -> Option<Serial> {
        let membership = self.client(client).membership?;
        let is_listed =
            membership.server == server && self.server(server).record.has_entry(membership.serial);
        is_listed.then_some(membership.serial)
    }

    /// Whether some client would count a new vote from a server.
    fn can_grant(&self, server: ServerId) -> bool {
        // Any new client may take the server for a lone one, and needs no membership then.
        if self.server(server).opens_alone_in == Some(0) {
            return true;
        }

        let has_admitted_member = client_ids().any(|client| {
            self.client(client).is_admitted && self.serial_on(client, server).is_some()
        });
        self.server(server).opens_in == 0 && has_admitted_member
    }

    /// Whether each client's key on a server lasts for as long as that client's vote is valid.
    fn has_every_valid_vote(&self, server: ServerId) -> bool {
        let key_ttls = self.server(server).key_ttls;
        let mut clients = self.clients.iter().zip(key_ttls);
        clients.all(|(client, key_ttl)| key_ttl >= client.vote_valid_for)
    }

    /// Whether all replicas that a server lists have acknowledged the entry with `serial`.
    fn is_on_all_replicas(&self, server: ServerId, serial: Serial) -> bool {
        match self.old_copy {
            Some(copy) if copy.source == Source::Stalled(server) => serial <= copy.record.serial,
            _ => true,
        }
    }
}

/// The actions. One that returns `None` is not possible in this state.
impl World {
    /// A client joins a server's term if it must, refreshes its entry, and requests its vote.
    fn refresh(&mut self, model: &Failovers, client: ClientId, server: ServerId) -> Option<()> {
        let known_serial = self.serial_on(client, server);
        let serial = match known_serial {
            Some(serial) => serial,
            None => self.join(model, client, server)?,
        };

        let vouched = self.client(client).vouched;
        let primary = self.server_mut(server);
        primary.record.prolong(client, serial);
        primary.admit(vouched);
        primary.open_if_due();

        // On an open term every vote counts, so a renewal need not wait.
        if primary.opens_in == 0 {
            self.client_mut(client).renews_in = 0;
        }
        if self.admits(model, server, serial) {
            self.client_mut(client).is_admitted = true;
        }

        // A request in the step of the check-in would restore the vote in time, and so hide the
        // lack of `Rule::Restoring`.
        let has_just_joined = known_serial.is_none();
        if !has_just_joined || model.has(Rule::Restoring) {
            self.request_vote(client, server);
        }
        Some(())
    }

    /// `Member::handle_refresh`: whether the record or the replicas admit the member with `serial`.
    fn admits(&self, model: &Failovers, server: ServerId, serial: Serial) -> bool {
        if !model.has(Rule::Admission) || serial <= self.server(server).admitted {
            return true;
        }

        let is_steady = self.server(server).steady_in == 0 || !model.has(Rule::SteadyReplicas);
        is_steady && self.is_on_all_replicas(server, serial)
    }

    /// `Vote::on_voted`: an admitted client gets a new vote from an open term, or renews a valid
    /// one.
    fn request_vote(&mut self, client: ClientId, server: ServerId) {
        let requester = *self.client(client);
        let is_open = self.server(server).opens_in == 0;
        let is_renewal = requester.vote_valid_for > 0;
        if !requester.is_admitted || !(is_open || is_renewal) {
            return;
        }

        self.server_mut(server).key_ttls[usize::from(client)] = GRACE;
        if requester.renews_in == 0 {
            self.client_mut(client).vote_valid_for = GRACE;
        }
    }

    /// Checks a client in if it may, and registers it. Returns its serial, if one is left.
    fn join(&mut self, model: &Failovers, client: ClientId, server: ServerId) -> Option<Serial> {
        self.check_in(model, client, server);

        let record = &mut self.server_mut(server).record;
        if usize::from(record.serial) == SERIALS {
            return None;
        }
        record.serial += 1;
        let serial = record.serial;

        // Only the vote carries over to the new membership.
        self.give_up_id(client);
        *self.client_mut(client) = Client {
            membership: Some(Membership { server, serial }),
            renews_in: model.renewal_delay(),
            vote_valid_for: self.client(client).vote_valid_for,
            ..Client::default()
        };
        Some(serial)
    }

    /// Restores a client's vote and checks it in, if the term awaits it and it has no objection.
    /// [`Failovers::recovery_from`] has already applied the objections that depend on time.
    fn check_in(&mut self, model: &Failovers, client: ClientId, server: ServerId) {
        let member = *self.client(client);
        let primary = self.server_mut(server);
        let Some(recovery) = &mut primary.recovery else {
            return;
        };
        if !recovery.awaits(client) || model.objects_to_serials(member.vouched, recovery.inherited)
        {
            return;
        }

        recovery.awaited[usize::from(client)] = false;
        primary.key_ttls[usize::from(client)] = if model.has(Rule::Restoring) {
            member.vote_valid_for
        } else {
            0
        };
    }

    /// Ends a client's id. A term that awaits this id can no longer open early.
    fn give_up_id(&mut self, client: ClientId) {
        for server in &mut self.servers {
            server.recovery.take_if(|recovery| recovery.awaits(client));
        }
        for entry in self.entries_mut() {
            entry.owner.take_if(|owner| *owner == client);
        }
    }

    /// An admitted member vouches for all serials so far, if one of them is not admitted yet.
    fn vouch(&mut self, client: ClientId) -> Option<()> {
        let member = self.client(client);
        let primary = self.server(member.membership?.server);
        let newest = primary.record.serial;
        if !member.is_admitted || newest <= primary.admitted {
            return None;
        }

        self.client_mut(client).vouched = newest;
        Some(())
    }

    /// Replaces a client's process. One that `leaves` removes its entry first.
    fn end(&mut self, client: ClientId, leaves: bool) -> Option<()> {
        if leaves {
            let Membership { server, serial } = self.client(client).membership?;
            self.server_mut(server).record.set_entry(serial, None);
        }

        self.give_up_id(client);
        *self.client_mut(client) = Client::default();
        Some(())
    }

    fn copy_of(&self, server: ServerId, source: Source) -> RecordCopy {
        let record = self.server(server).record;
        RecordCopy { source, record }
    }

    /// Lets a primary notice that its stalled replica has left.
    fn detach(&mut self) -> Option<()> {
        let copy = self.old_copy.as_mut()?;
        let Source::Stalled(primary) = copy.source else {
            return None;
        };

        copy.source = Source::Detached;
        self.server_mut(primary).steady_in = ENTRY_TTL;
        Some(())
    }

    /// Restarts a server without its data. It begins a term that shows no predecessor.
    fn restart(&mut self, model: &Failovers, server: ServerId) {
        // Only an address lets a server pass for a lone one, and there a new primary must not
        // restart while its predecessor is reachable.
        let reachable_for = self.server(server).reachable_for;
        let mut others = self.servers.iter();
        let has_predecessor =
            others.any(|other| !other.is_gone() && other.reachable_for < reachable_for);

        self.remove_server(server);
        *self.server_mut(server) = Server {
            reachable_for,
            opens_in: model.full_pause(TermCause::Start),
            opens_alone_in: (!has_predecessor).then_some(GRACE),
            ..Server::default()
        };
    }

    /// Makes the server that has `copy` the primary, if the model has room for another server.
    fn promote(&mut self, model: &Failovers, copy: RecordCopy) -> Option<()> {
        let successor = server_ids().find(|server| self.server(*server).is_gone())?;

        // Fact 1: after the takeover delay, no reply of an earlier primary counts.
        for server in &mut self.servers {
            server.reachable_for = server.reachable_for.min(model.delay);
        }
        if let Source::Stalled(old_primary) = copy.source {
            self.server_mut(old_primary).steady_in = ENTRY_TTL;
        }

        *self.server_mut(successor) = Server {
            reachable_for: model.delay + 1,
            opens_in: model.full_pause(TermCause::Failover),
            recovery: model.recovery_from(copy),
            ..Server::default()
        };
        Some(())
    }

    /// Ends a server's process, and with it the memberships in its term.
    fn remove_server(&mut self, server: ServerId) {
        *self.server_mut(server) = Server::default();

        for client in &mut self.clients {
            if client
                .membership
                .is_some_and(|membership| membership.server == server)
            {
                client.membership = None;
                client.renews_in = 0;
            }
        }

        if let Some(copy) = &mut self.old_copy
            && copy.source == Source::Stalled(server)
        {
            copy.source = Source::Detached;
        }
    }

    /// Lets one tick pass. A deposed primary is removed when its replies stop counting.
    fn tick(&mut self, model: &Failovers) {
        // Ages stop at the ttl, so that the states stay finite.
        for entry in self.entries_mut() {
            entry.age = (entry.age + 1).min(ENTRY_TTL);
        }
        for client in &mut self.clients {
            count_down(&mut client.vote_valid_for);
            count_down(&mut client.renews_in);
        }

        for id in server_ids() {
            let server = self.server_mut(id);
            server.count_down_timers();

            if server.reachable_for == 1 {
                self.remove_server(id);
            } else if server.is_deposed(model) {
                count_down(&mut server.reachable_for);
            }
        }
    }

    /// Forgets what cannot matter any more, so that equal states are found equal.
    fn tidy(&mut self, model: &Failovers) {
        self.old_copy
            .take_if(|copy| model.recovery_from(*copy).is_none());

        for (index, client) in self.clients.iter().enumerate() {
            if client.vote_valid_for == 0 {
                for server in &mut self.servers {
                    server.key_ttls[index] = 0;
                }
            }
        }
    }
}

fn client_ids() -> impl Iterator<Item = ClientId> {
    0..CLIENTS as ClientId
}

fn server_ids() -> impl Iterator<Item = ServerId> {
    0..SERVERS as ServerId
}

impl Model for Failovers {
    type State = World;
    type Action = Action;

    /// Server 0 is the primary. Its term is open, and has no members.
    fn init_states(&self) -> Vec<World> {
        let mut world = World::default();
        let primary = world.server_mut(0);
        primary.reachable_for = self.delay + 1;
        primary.record.is_complete = true;

        vec![world]
    }

    /// Offers every action for the servers that exist. `next_state` refuses the impossible ones.
    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        for server in server_ids() {
            if world.server(server).is_gone() {
                continue;
            }

            for client in client_ids() {
                actions.push(Action::Refresh { client, server });
            }
            actions.push(Action::Copy(Source::Stalled(server), server));
            actions.push(Action::Copy(Source::Snapshot, server));
            actions.push(Action::Restart(server));
            actions.push(Action::PromoteReplicaOf(server));
        }

        for client in client_ids() {
            actions.push(Action::Vouch(client));
            for leaves in [true, false] {
                actions.push(Action::End { client, leaves });
            }
        }

        actions.extend([Action::Detach, Action::PromoteCopy, Action::Tick]);
    }

    fn next_state(&self, last: &World, action: Action) -> Option<World> {
        let mut world = *last;

        match action {
            Action::Refresh { client, server } => world.refresh(self, client, server)?,
            Action::Vouch(client) => world.vouch(client)?,
            Action::End { client, leaves } => world.end(client, leaves)?,
            Action::Copy(source, server) => world.old_copy = Some(last.copy_of(server, source)),
            Action::Detach => world.detach()?,
            Action::Restart(server) => world.restart(self, server),
            Action::PromoteCopy => world.promote(self, last.old_copy?)?,
            Action::PromoteReplicaOf(server) => {
                let copy = last.copy_of(server, Source::Stalled(server));
                world.promote(self, copy)?;
            }
            Action::Tick => world.tick(self),
        }

        world.tidy(self);
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let invariant = Property::always(INVARIANT, |_, world: &World| {
            let mut granting = server_ids().filter(|server| world.can_grant(*server));
            granting.all(|server| world.has_every_valid_vote(server))
        });

        // The invariant would also hold if no term ever opened early. A successor that can grant
        // while its predecessor is still there has not taken the full pause.
        let early = Property::sometimes(EARLY, |model: &Self, world: &World| {
            let predecessor = world.server(0);
            let has_old_vote = predecessor.key_ttls[0] > 0;
            predecessor.is_deposed(model) && has_old_vote && world.can_grant(1)
        });

        vec![invariant, early]
    }
}

#[test]
fn s9_a_server_that_can_grant_has_every_valid_vote() {
    let is_deep = std::env::var_os("DEEP").is_some();
    let depth = if is_deep {
        usize::MAX
    } else {
        test_support::size(10, DEPTH)
    };
    let threads = available_parallelism().map_or(1, usize::from);

    for delay in [SHORT_DELAY, LONG_DELAY] {
        let model = Failovers {
            without: None,
            delay,
        };
        let search = model.checker().threads(threads).target_max_depth(depth);
        let checker = search.spawn_bfs().join();

        let states = checker.unique_state_count();
        println!("{states} states, depth {}", checker.max_depth());

        let counterexample = checker.discovery(INVARIANT).map(|path| path.into_actions());
        assert_eq!(counterexample, None);
        assert!(checker.discovery(EARLY).is_some());
    }
}

#[test]
fn each_rule_of_the_failover_is_needed() {
    let rules = [
        Rule::TakeoverDelay,
        Rule::RenewalDelay,
        Rule::Admission,
        Rule::SteadyReplicas,
        Rule::OpenCopy,
        Rule::Restoring,
        Rule::Objection(Objection::UnknownMember),
        Rule::Objection(Objection::LongOutage),
        Rule::Objection(Objection::Restart),
    ];

    for rule in rules {
        // The takeover delay matters only if an old primary can renew a vote after time has passed.
        let delay = match rule {
            Rule::TakeoverDelay => LONG_DELAY,
            _ => SHORT_DELAY,
        };
        let model = Failovers {
            without: Some(rule),
            delay,
        };
        let checker = model.checker().target_max_depth(DEPTH).spawn_bfs().join();

        let Some(counterexample) = checker.discovery(INVARIANT) else {
            panic!("{rule:?} is not needed");
        };
        println!("without {rule:?}: {:?}", counterexample.into_actions());
    }
}
