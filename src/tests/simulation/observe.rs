//! Reads the keys of an independent server after each call, and notes what has changed.
//!
//! Three promises show in a single such change:
//!
//! - S4: no command runs late or out of order, and none harms another request.
//! - F4: a new request gets no vote past a live waiter.
//! - L2: no vote outlasts its ttl.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
    time::Duration,
};

use super::{
    count::{count, count_reply, judged},
    history::{Ms, NOBODY, Out, What},
    routes::connections,
    server::{Place, Seen, resource_index},
    world::World,
};
use crate::{
    node::codec,
    proto::message::Reply,
    testing::{network::Exchange, resp::Response},
};

/// By how much a vote may outlast its ttl. Both the client and the node round the ttl up.
const TTL_ROUNDING: Ms = 2;

static PRINTS_STEPS: LazyLock<bool> = LazyLock::new(|| std::env::var("STEPS").is_ok());

/// What the validators need to know of one command in a call.
pub(super) struct Command<'a> {
    key: &'a str,
    name: &'a str,
    id: &'a str,
    is_first_round: bool,
}

/// The commands in a call of `scripts/batch.lua`, which describes the format; `None` for any other
/// call.
pub(super) fn parse_batch(words: &[String]) -> Option<Vec<Command<'_>>> {
    /// The ticket is the fifth of a command's numbers, and is left off until the request has one.
    const NUMBERS_WITH_TICKET: usize = 5;

    let [verb, _script, key_count, rest @ ..] = words else {
        return None;
    };
    if verb != "EVALSHA" {
        return None;
    }

    let (keys, arguments) = rest.split_at_checked(key_count.parse().ok()?)?;
    let [_call, _deadline, counters, arguments @ ..] = arguments else {
        return None;
    };
    let keys_per_command = match counters.as_str() {
        "shared" => 3,
        "own" | "both" => 4,
        _ => return None,
    };

    let mut commands = Vec::new();
    for (keys, arguments) in keys.chunks(keys_per_command).zip(arguments.chunks(3)) {
        let [name, id, numbers] = arguments else {
            panic!("a command has three arguments, not {arguments:?}");
        };
        let is_release = name == "release" || name == "unlock";
        let has_ticket = numbers.split_whitespace().count() >= NUMBERS_WITH_TICKET;
        commands.push(Command {
            key: &keys[0],
            name,
            id,
            is_first_round: !is_release && !has_ticket,
        });
    }
    Some(commands)
}

/// The calls that have a command for one resource in a batch, and whether it is their first round.
type Callers = BTreeMap<u16, bool>;

/// The state of a resource on a node, before and after a batch or a loss of data.
struct Change<'a> {
    node: usize,
    resource: usize,
    /// The calls whose commands have run; empty if the node has lost data.
    callers: &'a [u16],
    /// The node's clock, in milliseconds.
    clock: u64,
    old: Seen,
    new: Seen,
}

impl Change<'_> {
    fn is_loss_of_data(&self) -> bool {
        self.callers.is_empty()
    }
}

impl World {
    /// Notes what a command has done to an independent server. May refuse `HELLO`, as some proxies
    /// do.
    pub(super) fn observe(&mut self, exchange: &Exchange, response: &mut Response) {
        let client = exchange.host;
        let node = exchange.server;
        if exchange.words[0] == "HELLO" {
            self.answer_hello(client, node, response);
        }

        let Some(commands) = parse_batch(&exchange.words) else {
            return;
        };
        let Ok(reply) = response else {
            return;
        };
        self.keep_busy(node, commands.len());

        let first_new_note = self.history.notes.len();
        for (resource, callers) in self.read_replies(exchange, &commands, reply) {
            self.look_for_newcomers(node, resource, &callers);
        }
        self.check_deadline(exchange, first_new_note);
    }

    /// Refuses `HELLO` on a route that has no pushes. Now and then a reconnect changes that.
    fn answer_hello(&mut self, client: usize, node: usize, response: &mut Response) {
        let route = &mut self.routes[client][node];
        let is_reconnect = route.session_changed_at > 0;
        if is_reconnect && self.rng.is(5) {
            route.has_pushes = !route.has_pushes;
        }

        if !route.has_pushes {
            *response = Err("ERR unknown command".to_owned());
        }
    }

    /// Makes a node spend the time that `commands` take, before it runs anything else.
    fn keep_busy(&self, node: usize, commands: usize) {
        let server = &self.servers[node];
        let cost = Duration::from_micros(commands as u64 * server.micros_per_command);
        if cost.is_zero() {
            return;
        }

        // Timers count whole milliseconds, so the server may have been free for most of the last
        // one.
        let earliest = Duration::from_millis(self.now() - 1);
        server.change(|server| server.busy_until = server.busy_until.max(earliest) + cost);
    }

    /// Counts the replies to a batch, and checks the order of its commands. Returns the calls whose
    /// commands have run, by resource.
    fn read_replies(
        &mut self,
        exchange: &Exchange,
        commands: &[Command<'_>],
        reply: &redis::Value,
    ) -> BTreeMap<usize, Callers> {
        let Some([_call, _clock, answers @ ..]) = reply.as_sequence() else {
            panic!("a batch has replied {reply:?}");
        };
        match answers.len() {
            0 => count("late request refused"),
            1 => {}
            _ => count("batch of several"),
        }

        let mut callers: BTreeMap<usize, Callers> = BTreeMap::new();
        for (command, reply) in commands.iter().zip(codec::replies(answers)) {
            let resource = resource_index(command.key);
            let call = self.history.owner(command.id, resource).unwrap_or(NOBODY);
            if *PRINTS_STEPS {
                println!(
                    "{:>6} ms node {}, call {call} ({}): {} -> {reply:?}",
                    self.now(),
                    exchange.server,
                    &command.id[..4],
                    command.name
                );
            }

            if reply.is_err() && self.servers[exchange.server].read(|server| server.refuses_writes)
            {
                continue;
            }
            let reply = reply.expect("a command that does not fail");
            count_reply(command.name, &reply);
            self.note_ticket(exchange.server, call, &reply);
            self.note_rivals(call, &reply);
            self.check_order(exchange, command.id, call);
            callers
                .entry(resource)
                .or_default()
                .insert(call, command.is_first_round);
        }
        callers
    }

    /// Notes the ticket under which a node has given `call` a place, if it has.
    fn note_ticket(&mut self, node: usize, call: u16, reply: &Reply) {
        if let Reply::Waiting {
            ticket,
            ahead: Some(_),
            ..
        } = reply
        {
            let now = self.now();
            let nodes = self.history.tickets.entry((call, *ticket)).or_default();
            nodes.entry(node).or_insert(now);
        }
    }

    /// Notes a list of votes that may leave no room for the permits of `call`.
    fn note_rivals(&mut self, call: u16, reply: &Reply) {
        let Reply::Voted {
            owners: Some(owners),
            ..
        } = reply
        else {
            return;
        };
        let own = self.history.call(call);
        let listed: u32 = owners.iter().map(|owner| owner.weight).sum();

        // Each node of a quorum may list as many different rivals.
        let quorum = self.history.settings_of(call).quorum as u32;
        let rivals = listed.saturating_sub(own.weight()) * quorum;
        if own.weight() + rivals > own.limit() {
            self.note(What::FindsRivals(call));
        }
    }

    /// S4: the commands of the request `id` run in the order in which they were sent (R1).
    fn check_order(&mut self, exchange: &Exchange, id: &str, call: u16) {
        let node = exchange.server;
        let previous = self.servers[node].last_run.insert(id.into(), exchange.sent);

        if previous.is_some_and(|previous| previous > exchange.sent) {
            let what = format!("a command ran on node {node} after a later one (R1)");
            self.broken("S4", &[call], what);
        }
    }

    /// S4: a batch that arrives long after its deadline creates no vote and no place (R1). Its
    /// effects are the notes from `first_note` on.
    fn check_deadline(&mut self, exchange: &Exchange, first_note: usize) {
        let latest = self.history.own[exchange.host].max_in_flight();
        let took = self.now() - exchange.sent.as_millis() as Ms;
        if took <= latest {
            return;
        }

        let mut effects = self.history.notes[first_note..].iter();
        let served_call = effects.find_map(|note| match note.what {
            What::Votes { call, .. } | What::Queues { call, .. } => Some(call),
            _ => None,
        });
        if let Some(call) = served_call {
            let what = format!("node {} obeyed a command after {took} ms", exchange.server);
            self.broken("S4", &[call], what);
        }
    }

    /// Notes what `callers` have done to a resource, and checks that no newcomer among them got a
    /// vote past a live waiter (F4).
    fn look_for_newcomers(&mut self, node: usize, resource: usize, callers: &Callers) {
        let now = self.now();
        let server = &self.servers[node];
        let waiters_before: BTreeSet<u16> = server.waiters(resource, now).collect();

        let mut newcomers = Vec::new();
        for (&call, &is_first_round) in callers {
            let is_known = waiters_before.contains(&call) || server.has_key(resource, call, now);
            if is_first_round && !is_known {
                newcomers.push(call);
            }
        }

        let calls: Vec<u16> = callers.keys().copied().collect();
        self.look(node, resource, &calls);

        // Only the state after the whole batch is seen, so a waiter with a command in it is exempt.
        let has_waited_throughout =
            |waiter: &u16| waiters_before.contains(waiter) && !callers.contains_key(waiter);
        for call in newcomers {
            let server = &self.servers[node];
            if !waiters_before.is_empty() {
                judged("F4");
            }
            if !server.has_key(resource, call, now) {
                continue;
            }

            let passed = server.waiters(resource, now).find(has_waited_throughout);
            if let Some(passed) = passed {
                let what = format!("node {node} voted for the newcomer {call} past {passed}");
                self.broken("F4", &[call, passed], what);
            }
        }
    }

    /// Notes a node's state after a restart or a flush.
    pub(super) fn look_after_loss(&mut self, node: usize) {
        let resources: Vec<usize> = self.servers[node].seen.keys().copied().collect();
        for resource in resources {
            self.look(node, resource, &[]);
        }
    }

    /// Notes what `callers` have changed for a resource on a node. `callers` is empty if the node
    /// lost data.
    pub(super) fn look(&mut self, node: usize, resource: usize, callers: &[u16]) {
        let now = self.now();
        let server = &mut self.servers[node];
        let new = server.read_keys(&self.history, resource, now);
        let old = server.seen.insert(resource, new.clone());
        let change = Change {
            node,
            resource,
            callers,
            clock: server.millis(now),
            old: old.unwrap_or_default(),
            new,
        };

        // A place may have expired before its waiter came back, and the waiters behind it may have
        // passed in between. The same goes for a vote. Both are noted as an end and a new
        // beginning.
        let revived_places = revived_places(&change);
        for &call in revived_places.iter().rev() {
            let expiry = change.old.places[&call].expiry;
            self.note_expired(&change, call, expiry, false);
        }
        for (&call, vote) in change.old.votes.iter().rev() {
            if vote.expiry <= change.clock && change.new.contains(call) {
                self.note_expired(&change, call, vote.expiry, true);
            }
        }

        self.note_removed_votes(&change);
        self.note_removed_places(&change);
        self.note_current_votes(&change);
        self.note_new_tickets(&change);

        for call in revived_places {
            self.note_place(&change, call);
        }
    }

    /// Notes why each vote that the node no longer has is gone.
    fn note_removed_votes(&mut self, change: &Change<'_>) {
        let node = change.node;

        for (&call, vote) in &change.old.votes {
            if change.new.votes.contains_key(&call) {
                continue;
            }
            if change.is_loss_of_data() {
                self.servers[node].note_lost_vote(change.resource, call, vote.expiry);
            }
            // The call is still on the node, as a waiter.
            if change.new.contains(call) {
                continue;
            }

            match self.innocent_cause(change, call, vote.expiry, true) {
                Some(why) => self.note(What::Out { call, node, why }),
                None => self.report_harm(change, call, "took its vote"),
            }
        }
    }

    /// Notes why each waiter that the node no longer has is gone.
    fn note_removed_places(&mut self, change: &Change<'_>) {
        let node = change.node;

        for (&call, place) in &change.old.places {
            if change.new.contains(call) || change.old.votes.contains_key(&call) {
                continue;
            }

            if let Some(why) = self.innocent_cause(change, call, place.expiry, false) {
                self.note(What::Out { call, node, why });
            } else if self.has_stopped_listening(call, node, place) {
                count("waiter removed for not listening");
                let why = Out::Unheard;
                self.note(What::Out { call, node, why });
            } else {
                self.report_harm(change, call, "threw it out of the queue");
            }
        }
    }

    /// Why a vote or a place of `call` is gone, unless another request has removed it.
    fn innocent_cause(
        &self,
        change: &Change<'_>,
        call: u16,
        expiry: u64,
        is_vote: bool,
    ) -> Option<Out> {
        if change.is_loss_of_data() {
            return Some(Out::Forgot);
        }
        if change.callers.contains(&call) {
            return Some(Out::Own);
        }
        if expiry <= change.clock {
            return Some(self.expired(change, call, expiry, is_vote));
        }
        None
    }

    /// Excuses the removal of a place: its client claimed to be subscribed, which an odd expiry
    /// says, and no longer is (R4).
    fn has_stopped_listening(&self, call: u16, node: usize, place: &Place) -> bool {
        if place.expiry.is_multiple_of(2) {
            return false;
        }

        let client = self.history.call(call).client;
        let mut state = self.network.state();
        connections(&mut state, client, node).all(|connection| connection.channel.is_none())
    }

    /// Notes the votes that have begun, and checks how long each vote lasts (L2, S4).
    fn note_current_votes(&mut self, change: &Change<'_>) {
        let node = change.node;

        for (&call, vote) in &change.new.votes {
            let old_expiry = change.old.votes.get(&call).map(|old| old.expiry);
            let has_grown = old_expiry.is_none_or(|old_expiry| old_expiry < vote.expiry);
            if has_grown && !change.is_loss_of_data() {
                self.check_ttl(change, call, vote.expiry);
            }

            let Some(old_expiry) = old_expiry.filter(|expiry| *expiry > change.clock) else {
                let up_since = self.servers[node].started;
                self.note(What::Votes {
                    call,
                    node,
                    up_since,
                });
                continue;
            };

            let has_shrunk = vote.expiry < old_expiry;
            if has_shrunk && change.is_loss_of_data() {
                self.servers[node].note_lost_vote(change.resource, call, old_expiry);
            } else if has_shrunk && !change.callers.contains(&call) {
                self.report_harm(change, call, "shortened its lease");
            }
        }
    }

    /// L2: a vote lasts no longer than its ttl, so that a dead holder delays others by no more.
    fn check_ttl(&mut self, change: &Change<'_>, call: u16, expiry: u64) {
        let ttl = self.history.call(call).longest_ttl;
        let left = expiry.saturating_sub(change.clock);

        if call != NOBODY && left > ttl + TTL_ROUNDING {
            let node = change.node;
            let what = format!("node {node} gave a vote of {left} ms, for a ttl of {ttl}");
            self.broken("L2", &[call], what);
        }
    }

    /// Notes the waiters that have joined the queue, or have got another ticket.
    fn note_new_tickets(&mut self, change: &Change<'_>) {
        for (&call, &Place { ticket, .. }) in &change.new.places {
            let old_place = change.old.places.get(&call);
            if old_place.is_none_or(|old| old.ticket != ticket) {
                self.note_place(change, call);
            }
        }
    }

    fn note_place(&mut self, change: &Change<'_>, call: u16) {
        self.note(What::Queues {
            call,
            node: change.node,
            ticket: change.new.places[&call].ticket,
            is_restored: change.is_loss_of_data(),
        });
    }

    fn note_expired(&mut self, change: &Change<'_>, call: u16, expiry: u64, is_vote: bool) {
        let node = change.node;
        let why = self.expired(change, call, expiry, is_vote);
        self.note(What::Out { call, node, why });
    }

    fn expired(&self, change: &Change<'_>, call: u16, expiry: u64, is_vote: bool) -> Out {
        let ago = change.clock - expiry;

        // A snapshot can bring back a place that has already expired. Date that at the restart.
        let started = self.servers[change.node].started;
        let expired_at = self.now().saturating_sub(ago).max(started);
        let healthy_since = self.history.healthy_since(call, change.node, expired_at);

        Out::Expired {
            vote: is_vote,
            ago,
            healthy: healthy_since.map_or(0, |since| expired_at - since),
        }
    }

    /// S4: reports that a batch has harmed `victim`. The report blames the batch's first caller.
    fn report_harm(&mut self, change: &Change<'_>, victim: u16, how: &str) {
        let culprit = change.callers[0];
        let node = change.node;
        let what = format!("call {culprit} harmed {victim} on node {node}: {how}");
        self.broken("S4", &[culprit, victim], what);
    }
}

/// The calls whose places had expired, and have been refreshed since.
fn revived_places(change: &Change<'_>) -> Vec<u16> {
    let mut calls = Vec::new();
    for (call, old) in &change.old.places {
        if let Some(new) = change.new.places.get(call)
            && old.expiry <= change.clock
            && new.expiry > old.expiry
        {
            calls.push(*call);
        }
    }
    calls
}
