//! Notes what each command has changed on an independent server.

use std::{collections::BTreeMap, sync::LazyLock, time::Duration};

use super::{
    count::{count, count_reply},
    history::{Ms, Out, What},
    routes::connections,
    server::{Server, place_of},
    world::World,
};
use crate::{
    node::codec,
    testing::{network::Exchange, resp::Response},
};

static STEPS: LazyLock<bool> = LazyLock::new(|| std::env::var("STEPS").is_ok());

/// What the validators need to know of one command in a call.
struct Asked<'a> {
    key: &'a str,
    name: &'a str,
    id: &'a str,
    /// Whether this is a first round.
    is_first: bool,
}

/// The commands of a call of `scripts/batch.lua`; `None` for any other command.
fn commands(words: &[String]) -> Option<Vec<Asked<'_>>> {
    let [command, _, keys, rest @ ..] = words else {
        return None;
    };
    let (keys, args) = rest.split_at_checked(keys.parse().ok()?)?;
    let [_, counters, args @ ..] = args else {
        return None;
    };
    let stride = match &**counters {
        "shared" => 3,
        "own" | "both" => 4,
        _ => return None,
    };
    let asked = keys
        .chunks(stride)
        .zip(args.chunks(3))
        .map(|(keys, args)| Asked {
            key: &keys[0],
            name: &args[0],
            id: &args[1],
            is_first: !["release", "unlock"].contains(&&*args[0])
                && args[2].split_whitespace().count() < 5,
        });
    (command == "EVALSHA").then(|| asked.collect())
}

impl World {
    /// Notes what a command has done to an independent server. May refuse `HELLO`, as some proxies
    /// do.
    pub(super) fn observe(&mut self, exchange: &Exchange, reply: &mut Response) {
        let (
            &Exchange {
                host: client,
                server: node,
                sent,
                ..
            },
            now,
        ) = (exchange, self.now());
        if exchange.words[0] == "HELLO" {
            let route = &mut self.routes[client][node];
            route.has_pushes ^= route.connected > 0 && self.rng.is(5);
            if !route.has_pushes {
                *reply = Err("ERR unknown command".to_owned());
            }
        }
        let (Some(asked), Ok(reply)) = (commands(&exchange.words), &reply) else {
            return;
        };
        let cost = Duration::from_micros(asked.len() as u64 * self.servers[node].cost);
        if !cost.is_zero() {
            // Timers count whole milliseconds, so the server may have been free for most of the
            // last one.
            let earliest = Duration::from_millis(now - 1);
            self.servers[node].change(|it| it.busy_until = it.busy_until.max(earliest) + cost);
        }
        let (_, answers) = codec::envelope(reply.clone()).expect("a reply of the right shape");
        match answers.len() {
            0 => count("late request refused"),
            1 => {}
            _ => count("batch of several"),
        }
        let (replies, before) = (codec::replies(&answers), self.history.notes.len());
        // By resource: the calls in this batch, and whether each is a newcomer.
        let mut callers: BTreeMap<usize, BTreeMap<u16, bool>> = BTreeMap::new();
        for (
            Asked {
                key,
                name,
                id,
                is_first,
            },
            reply,
        ) in asked.into_iter().zip(replies)
        {
            let resource = place_of(key);
            let call = self.history.owner(id, resource).unwrap_or(0);
            if *STEPS {
                println!(
                    "{now:>6} ms node {node}, call {call} ({}): {name} -> {reply:?}",
                    &id[..4]
                );
            }
            count_reply(name, &reply.expect("a command that does not fail"));
            if self.servers[node].last_run.insert(id.into(), sent) > Some(sent) {
                self.broken(
                    "S4",
                    &[call],
                    format!("a command ran on node {node} after a later one (R1)"),
                );
            }
            callers.entry(resource).or_default().insert(call, is_first);
        }
        for (resource, callers) in callers {
            self.watch(node, resource, &callers);
        }
        let took = now - sent.as_millis() as Ms;
        let gives = |note: &super::history::Note| match note.what {
            What::Votes { call, .. } | What::Queues { call, .. } => Some(call),
            _ => None,
        };
        if took > 2 * self.history.own[client].node_timeout
            && let Some(call) = self.history.notes[before..].iter().find_map(gives)
        {
            self.broken(
                "S4",
                &[call],
                format!("node {node} obeyed a command after {took} ms"),
            );
        }
    }

    /// Notes what `callers` have done to a resource, and whether a newcomer got a vote past a live
    /// waiter.
    fn watch(&mut self, node: usize, resource: usize, callers: &BTreeMap<u16, bool>) {
        let (server, now) = (&self.servers[node], self.now());
        let before: Vec<u16> = server.live_waiters(resource, now).collect();
        let is_new = |call: &u16| {
            callers[call] && !before.contains(call) && !server.has_key(resource, *call, now)
        };
        let newcomers: Vec<u16> = callers.keys().copied().filter(is_new).collect();
        self.look(node, resource, &callers.keys().copied().collect::<Vec<_>>());
        for call in newcomers {
            let server = &self.servers[node];
            let waited = |other: &u16| before.contains(other) && !callers.contains_key(other);
            let past = server.live_waiters(resource, now).find(waited);
            if let Some(past) = past.filter(|_| server.has_key(resource, call, now)) {
                self.broken(
                    "F4",
                    &[call, past],
                    format!("node {node} voted for the newcomer {call} past {past}"),
                );
            }
        }
    }

    /// Notes what `callers` have changed for a resource on a node. `callers` is empty if the node
    /// lost data.
    pub(super) fn look(&mut self, node: usize, resource: usize, callers: &[u16]) {
        let (now, by) = (self.now(), callers.first().copied());
        let server = &mut self.servers[node];
        let (millis, new) = (server.millis(now), server.see(&self.history, resource, now));
        let old = server
            .seen
            .insert(resource, new.clone())
            .unwrap_or_default();
        let up_since = server.started;
        let mut notes = Vec::new();
        let stands = |call: u16| new.votes.contains_key(&call) || new.queued.contains_key(&call);
        let harmed = |by, whom, how: &str| {
            What::Broken(
                "S4",
                vec![by, whom],
                format!("call {by} harmed {whom} on node {node}: {how}"),
            )
        };
        let mut gone = |server: &mut Server, call: u16, until: u64, vote: bool| {
            let why = match by {
                None => {
                    if vote {
                        server.loses(resource, call, until);
                    }
                    Some(Out::Forgot)
                }
                _ if callers.contains(&call) => Some(Out::Own),
                _ if until <= millis => Some(Out::Expired {
                    vote,
                    ago: millis - until,
                    healthy: 0,
                }),
                // An odd expiry says that the client listens.
                _ if !vote
                    && until % 2 == 1
                    && connections(
                        &mut self.network.state(),
                        self.history.call(call).client,
                        node,
                    )
                    .all(|connection| connection.channel.is_none()) =>
                {
                    count("waiter removed for not listening");
                    Some(Out::Unheard)
                }
                Some(by) => {
                    let how = if vote {
                        "took its vote"
                    } else {
                        "threw it out of the queue"
                    };
                    notes.push(harmed(by, call, how));
                    None
                }
            };
            notes.extend(why.map(|why| What::Out { call, node, why }));
        };
        for (&call, &(until, _)) in old
            .votes
            .iter()
            .filter(|(it, _)| !new.votes.contains_key(it))
        {
            if !stands(call) {
                gone(server, call, until, true);
            } else if by.is_none() {
                server.loses(resource, call, until);
            }
        }
        for (call, (_, end)) in &old.queued {
            if !stands(*call) && !old.votes.contains_key(call) {
                gone(server, *call, *end, false);
            }
        }
        for (&call, &(until, _)) in &new.votes {
            let before = old.votes.get(&call).map(|(until, _)| *until);
            let ttl = self.history.calls[usize::from(call)].longest;
            let left = until.saturating_sub(millis);
            let grown = by.is_some() && before.is_none_or(|before| before < until);
            // Both the client and the node round the ttl up.
            if grown && left > ttl + 2 && call != 0 {
                let what = format!("node {node} gave a vote of {left} ms, for a ttl of {ttl}");
                notes.push(What::Broken("L2", vec![call], what));
            }
            let same = before.filter(|until| *until > millis);
            if same.is_none() {
                notes.push(What::Votes {
                    call,
                    node,
                    up_since,
                });
            }
            if let Some(ended) = same
                && until < ended
            {
                match by {
                    None => server.loses(resource, call, ended),
                    Some(by) if !callers.contains(&call) => {
                        let how = "shortened its lease";
                        notes.push(harmed(by, call, how));
                    }
                    Some(_) => {}
                }
            }
        }
        for (call, (ticket, _)) in &new.queued {
            if old
                .queued
                .get(call)
                .is_none_or(|(before, _)| before != ticket)
            {
                notes.push(What::Queues {
                    call: *call,
                    node,
                    ticket: *ticket,
                });
            }
        }
        // A vote may have expired before it was given again.
        let expired = old.votes.iter().filter(|(_, (until, _))| *until <= millis);
        for (&call, &(until, _)) in expired.filter(|(call, _)| stands(**call)) {
            let why = Out::Expired {
                vote: true,
                ago: millis - until,
                healthy: 0,
            };
            notes.insert(0, What::Out { call, node, why });
        }
        // A place may also have expired before its waiter came back. The waiters behind it may have
        // passed in between.
        let expired = old.queued.iter().filter(|(_, (_, until))| *until <= millis);
        for (&call, &(_, until)) in expired {
            if let Some(&(ticket, _)) = new
                .queued
                .get(&call)
                .filter(|(_, now_until)| *now_until > until)
            {
                let why = Out::Expired {
                    vote: false,
                    ago: millis - until,
                    healthy: 0,
                };
                notes.insert(0, What::Out { call, node, why });
                notes.push(What::Queues { call, node, ticket });
            }
        }
        for mut note in notes {
            if let What::Out {
                call,
                why: Out::Expired { healthy, .. },
                ..
            } = &mut note
            {
                *healthy = self.healthy_for(self.history.call(*call).client, node);
            }
            self.note(note);
        }
    }

    /// Notes a node's state after a restart or a flush.
    pub(super) fn look_at_all(&mut self, node: usize) {
        let resources: Vec<usize> = self.servers[node].seen.keys().copied().collect();
        for resource in resources {
            self.look(node, resource, &[]);
        }
    }
}
