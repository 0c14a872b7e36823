//! Checks that healthy nodes renew a lease (L6), and that all of them hold it for its full ttl.
//!
//! A node is healthy for a client while all messages arrive in time; see `World::healthy_for`.

use super::{history::Ms, world::World};

/// A node that has been healthy for this long has received all pending releases.
const SETTLED: Ms = 5000;

impl World {
    /// Reports a lost lease if a quorum of its voters was healthy throughout (L6).
    pub(super) fn check_loss(&mut self, number: u16) {
        let call = self.history.call(number).clone();
        let settings = self.history.settings_of(number);
        let now = self.now();
        let Some(had) = call.had else { return };
        if call.limited || call.renews.is_none() || !settings.answers_in_time(call.ttl) {
            return;
        }
        // A fault at any time in this window may have cost the lease.
        let longest = call.longest + settings.ephemeral + 2 * settings.node_timeout;
        let duration = (now - call.asked).min(longest);
        let since = had.max(now.saturating_sub(call.longest));
        let well = |node: &usize| {
            let voted = self.servers[*node].voted_since(call.resource, number);
            // A vote that began in a node's grace does not count (R6).
            settings.counts_from(self.servers[*node].started) <= since
                && self.healthy_for(call.client, *node) >= duration
                && voted.is_some_and(|voted| voted <= since)
        };
        let healthy = (0..self.servers.len()).filter(well).count();
        if healthy >= settings.quorum {
            self.broken(
                "L6",
                &[number],
                format!(
                    "the lease was lost, but {healthy} of its nodes were well for {duration} ms"
                ),
            );
        }
    }

    /// Reports healthy nodes that hold a guard's key for too short a time. The key must last until
    /// the `valid_until` of a few round trips ago, or for two thirds of the ttl if it is renewed.
    pub(super) fn check_whole(&mut self, number: u16, valid_until: Ms) {
        let call = self.history.call(number).clone();
        let settings = self.history.settings_of(number).clone();
        let (now, few) = (self.now(), settings.few());
        if !settings.answers_in_time(call.ttl) || !settings.waits_in_time(call.first) {
            return;
        }
        let least = match call.renews {
            None => {
                let left = valid_until.saturating_sub(now);
                // The votes were refreshed at different times, so they may expire at different
                // times.
                left.saturating_sub(left / 50 + 3 + call.lag + few)
            }
            // A renewal is sent after a third of the ttl, and its reply comes a round trip later.
            Some(every) => {
                let due = now - call.changed >= few + every / 8;
                if !due || call.limited || every > call.ttl / 3 + 1 {
                    return;
                }
                call.ttl
                    .saturating_sub(call.ttl / 50 + every + few + call.lag)
            }
        };
        for node in 0..self.servers.len() {
            let server = &self.servers[node];
            let meddled = server.meddled.is_some_and(|meddled| {
                // The holder finds out at its next renewal.
                let known = call
                    .knows_after()
                    .map(|duration| meddled + duration + 2 * few);
                meddled >= call.asked && known.is_none_or(|known| now < known)
            });
            // A rival that got the vote meanwhile gives it back on its next request.
            let taken = self.rivals(node, number).next().is_some();
            let poll = self.history.settings.poll;
            let asks =
                |since: Ms| now < since + 2 * few + 2 * poll + call.knows_after().unwrap_or(0);
            let taken =
                taken && (asks(call.had.unwrap_or(now)) || server.meddled.is_some_and(asks));
            // A vote from an old snapshot stays until it expires.
            let own = server.has_key(call.resource, number, now).then_some(number);
            let restored = |holder| server.restored.contains(&holder);
            let taken = taken || self.rivals(node, number).chain(own).any(restored);
            let left = server.key_left(call.resource, number, now).unwrap_or(0);
            if left < least && !meddled && !taken && self.is_settled(node, call.resource, number) {
                self.broken(
                    "whole lease",
                    &[number],
                    format!("node {node} is well and has the lease for {left} ms of {least}"),
                );
            }
        }
    }

    /// The calls whose votes on a node keep that call from having one.
    fn rivals(&self, node: usize, number: u16) -> impl Iterator<Item = u16> {
        let holders = self.servers[node].holders(self.history.call(number).resource, self.now());
        holders.filter(move |other| *other != number && self.history.readers([number, *other]) < 2)
    }

    /// Whether the clients of a resource have had time to settle on a node, with no fault in the
    /// way.
    fn is_settled(&self, node: usize, resource: usize, number: u16) -> bool {
        let now = self.now();
        let client = self.history.call(number).client;
        let well = |client: usize| {
            let entered = now - self.entered[client];
            let link = &self.routes[client][node].link;
            self.healthy_for(client, node) >= SETTLED.min(entered)
                && link.push_loss == 0
                && link.most_push_delay.is_zero()
        };
        // Check the other live clients of the resource, and what crashed ones have left.
        let others = self.history.numbered().filter(|(other, call)| {
            *other != number && call.resource == resource && call.client != client
        });
        let mut others = others.map(|(_, call)| call.client);
        let left_over = self.rivals(node, number).any(|holder| {
            let call = self.history.call(holder);
            // A rival with a lone vote gives it back only once the other nodes have replied.
            let entered = now - self.entered[call.client];
            let hears = |node| self.healthy_for(call.client, node) >= SETTLED.min(entered);
            let all = (0..self.servers.len()).all(hears);
            call.idle || self.lives[call.client].is_dead() || !all
        });
        !left_over && well(client) && others.all(|other| self.lives[other].is_dead() || well(other))
    }

    /// Whether every lease should be on all nodes, and none is about to begin.
    pub(super) fn is_whole(&self) -> bool {
        let now = self.now();
        let few = self.history.settings.few();
        let owed = |call: u16| {
            let it = self.history.call(call);
            let meddled = self
                .servers
                .iter()
                .filter_map(|server| server.meddled)
                .max();
            // A holder finds out at its next renewal, or never if it does not renew.
            let known = match meddled.filter(|meddled| *meddled >= it.asked) {
                None => true,
                Some(meddled) => it
                    .knows_after()
                    .is_some_and(|duration| meddled + duration + 2 * few < now),
            };
            known && it.had.is_some_and(|had| had + few < now)
        };
        let calls = self.history.calls.iter().map(|call| call.resource);
        let mut resources: Vec<usize> = calls.skip(1).collect();
        resources.sort_unstable();
        resources.dedup();
        resources.into_iter().all(|resource| {
            let holders = self
                .servers
                .iter()
                .map(|server| server.holders(resource, now));
            let holders: Vec<Vec<u16>> = holders.map(Iterator::collect).collect();
            // No other lease can begin while a writer has its guard.
            let out = |call: &u16| self.is_out(*call) && !self.history.call(*call).shared;
            let guards = self.guards.iter().map(|out| out.call);
            let mut guards = guards.filter(|call| self.history.call(*call).resource == resource);
            // Without a guard, a grant may have only a few votes.
            let equal = holders.iter().all(|holder| *holder == holders[0]);
            (equal || holders.iter().flatten().any(out)) && guards.all(owed)
        })
    }

    fn is_out(&self, call: u16) -> bool {
        self.guards.iter().any(|out| out.call == call)
    }

    /// Reports a "no quorum" error as wrong if a quorum of the nodes was reachable throughout and
    /// past its grace.
    pub(super) fn check_no_quorum(&mut self, number: u16) {
        let call = self.history.call(number).clone();
        let settings = self.history.settings_of(number).clone();
        let (now, asked) = (self.now(), call.asked);
        let patient = now - asked > settings.round_trip();
        if !patient || !settings.answers_in_time(call.ttl) || !settings.waits_in_time(call.first) {
            return;
        }
        let could = |node: &usize| {
            // For all that a client knows, the old process served others until the client noticed
            // its end. A client that was paused therefore begins the grace late (R5).
            let noticed = self.routes[call.client][*node].noticed_restart;
            let counts = settings.counts_from(self.servers[*node].started.max(noticed)) <= asked;
            // The comparison is strict, because the node may have connected just after the call
            // began.
            counts && self.healthy_for(call.client, *node) > now - asked
        };
        let healthy = (0..self.servers.len()).filter(could).count();
        if healthy >= settings.quorum {
            self.broken(
                "verdicts",
                &[number],
                format!("no quorum, but {healthy} nodes could be reached all the time"),
            );
        }
    }
}
