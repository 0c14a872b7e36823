//! Checks what healthy nodes owe a call: they renew its lease (L6), all of them hold the lease for
//! its full ttl, and they are never reported as "no quorum".
//!
//! A node is healthy for a client while all messages arrive in time; see `World::healthy_for`. A
//! lease is *whole* while it is on all nodes. That is no numbered promise, but L5 rests on it.

use std::collections::BTreeSet;

use super::{
    history::{Call, Ms, Pair, Settings},
    world::World,
};
use crate::{NodeError, error::Cause};

/// A node that has been healthy for this long has received all pending releases.
const SETTLED: Ms = 5000;

impl World {
    /// L6: reports a lost lease if a quorum of its voters was healthy throughout.
    pub(super) fn check_loss(&mut self, number: u16) {
        let call = self.history.call(number);
        let settings = self.history.settings_of(number);
        let now = self.now();
        let Some(granted) = call.granted else { return };

        let should_last = call.renewal_interval.is_some() && !call.may_end_by_itself;
        if !should_last || !settings.answers_in_time(call.ttl) {
            return;
        }

        // A fault at any time in this window may have cost the lease.
        let longest_window = call.longest_ttl + settings.ephemeral_ttl + 2 * settings.node_timeout;
        let window = (now - call.asked).min(longest_window);
        let last_ttl_began = granted.max(now.saturating_sub(call.longest_ttl));

        let could_renew = |node: &usize| {
            let server = &self.servers[*node];
            let voted_since = server.voted_since(call.resource, number);
            let had_voted = voted_since.is_some_and(|voted| voted <= last_ttl_began);
            // A vote that began in a node's grace does not count (R6).
            let was_past_grace = settings.counts_from(server.started) <= last_ttl_began;
            had_voted && was_past_grace && self.healthy_for(call.client, *node) >= window
        };
        let healthy = self.nodes().filter(could_renew).count();

        if healthy >= settings.quorum {
            let what =
                format!("the lease was lost, but {healthy} of its nodes were well for {window} ms");
            self.broken("L6", &[number], what);
        }
    }

    /// Reports the nodes that hold a guard's key for too short a time, and have no excuse.
    /// `valid_until` is the end of the guard's validity as of a few round trips ago.
    pub(super) fn check_whole(&mut self, number: u16, valid_until: Ms) {
        let call = self.history.call(number);
        let settings = self.history.settings_of(number);
        let resource = call.resource;
        let now = self.now();
        if !settings.suit(call) {
            return;
        }
        let Some(least) = least_key_lifetime(call, settings, valid_until, now) else {
            return;
        };

        for node in self.nodes() {
            let left = self.servers[node]
                .key_left(resource, number, now)
                .unwrap_or(0);
            if left >= least {
                continue;
            }

            let is_excused = self.has_unnoticed_meddling(node, number)
                || self.awaits_give_back(node, number)
                || self.has_vote_from_snapshot(node, number)
                || self.has_stuck_rival(node, number)
                || !self.is_settled(node, number);
            if !is_excused {
                let what =
                    format!("node {node} is well and has the lease for {left} ms of {least}");
                self.broken("whole lease", &[number], what);
            }
        }
    }

    /// Excuses a node: it lost keys during the call, and the holder has had no time to repair that.
    /// A holder finds out at its next renewal, or never if it does not renew.
    fn has_unnoticed_meddling(&self, node: usize, number: u16) -> bool {
        let call = self.history.call(number);
        let Some(meddled) = self.servers[node].meddled_at else {
            return false;
        };
        if meddled < call.asked {
            return false;
        }

        let spread_time = self.history.settings_of(number).spread_time();
        call.notices_loss_within()
            .is_none_or(|delay| self.now() < meddled + delay + 2 * spread_time)
    }

    /// Excuses a node: a rival got its vote around the grant, or after the node lost keys. The
    /// rival gives the vote back only on its next request (R7).
    fn awaits_give_back(&self, node: usize, number: u16) -> bool {
        if self.rivals(node, number).next().is_none() {
            return false;
        }

        let call = self.history.call(number);
        let now = self.now();
        let give_back_time = 2 * self.history.settings_of(number).spread_time()
            + 2 * self.history.settings.poll_interval
            + call.notices_loss_within().unwrap_or(0);

        let is_recent = |event: Ms| now < event + give_back_time;
        is_recent(call.granted.unwrap_or(now))
            || self.servers[node].meddled_at.is_some_and(is_recent)
    }

    /// Excuses a node: it has a vote from an old snapshot, which stays until it expires.
    fn has_vote_from_snapshot(&self, node: usize, number: u16) -> bool {
        let server = &self.servers[node];
        let resource = self.history.call(number).resource;
        let is_restored = |call: u16| server.restored.contains(&call);

        let has_own_vote = server.has_key(resource, number, self.now());
        (has_own_vote && is_restored(number)) || self.rivals(node, number).any(is_restored)
    }

    /// Excuses a node: its vote is with a rival that is in no state to give it back.
    fn has_stuck_rival(&self, node: usize, number: u16) -> bool {
        self.rivals(node, number).any(|rival| {
            let call = self.history.call(rival);
            // A rival with a lone vote gives it back only once the other nodes have replied.
            let hears_all = self
                .nodes()
                .all(|node| self.is_long_healthy(call.client, node));
            call.is_idle || self.lives[call.client].is_dead() || !hears_all
        })
    }

    /// Whether the holder, and every other live client of its resource, has had time to settle on
    /// a node, with no fault in the way.
    fn is_settled(&self, node: usize, number: u16) -> bool {
        let holder = self.history.call(number);
        let is_undisturbed = |client: usize| {
            let link = &self.routes[client][node].link;
            let gets_pushes = link.push_loss == 0 && link.most_push_delay.is_zero();
            gets_pushes && self.is_long_healthy(client, node)
        };
        if !is_undisturbed(holder.client) {
            return false;
        }

        self.history
            .numbered()
            .filter(|(_, call)| call.resource == holder.resource)
            .all(|(_, call)| self.lives[call.client].is_dead() || is_undisturbed(call.client))
    }

    /// Whether a route has been healthy for [`SETTLED`], or for the whole life of its client.
    fn is_long_healthy(&self, client: usize, node: usize) -> bool {
        let age = self.now() - self.entered_at[client];
        self.healthy_for(client, node) >= SETTLED.min(age)
    }

    /// The calls whose votes on a node keep the call `number` from having one, or have expired too
    /// recently for it to have asked again.
    fn rivals(&self, node: usize, number: u16) -> impl Iterator<Item = u16> {
        let resource = self.history.call(number).resource;
        let just_now = self
            .now()
            .saturating_sub(2 * self.history.settings.round_trip());
        let holders = self.servers[node].holders(resource, just_now);
        holders.filter(move |other| {
            *other != number && self.history.pair(number, *other) != Pair::Shared
        })
    }

    /// Whether every lease should be on all nodes, and none is about to begin.
    pub(super) fn is_whole(&self) -> bool {
        let calls = self.history.numbered();
        let resources: BTreeSet<usize> = calls.map(|(_, call)| call.resource).collect();

        let may_begin = resources
            .iter()
            .any(|resource| self.may_lease_begin(*resource));
        !may_begin
            && self
                .guards
                .iter()
                .all(|guard| self.should_be_whole(guard.call))
    }

    /// Whether some request for `resource` may be about to get a lease on only a few of the nodes.
    fn may_lease_begin(&self, resource: usize) -> bool {
        let now = self.now();
        let holders_by_node: Vec<Vec<u16>> = self
            .servers
            .iter()
            .map(|server| server.holders(resource, now).collect())
            .collect();

        // No other lease can begin while a writer has its guard.
        let is_writer_with_guard =
            |call: &u16| self.has_guard(*call) && !self.history.call(*call).shared;
        if holders_by_node.iter().flatten().any(is_writer_with_guard) {
            return false;
        }

        holders_by_node.windows(2).any(|pair| pair[0] != pair[1])
    }

    /// Whether the holder `number` has had time to put its lease on all nodes, and to repair it
    /// after the last loss of keys.
    fn should_be_whole(&self, number: u16) -> bool {
        let call = self.history.call(number);
        let spread_time = self.history.settings.spread_time();
        let now = self.now();

        let meddled = self
            .servers
            .iter()
            .filter_map(|server| server.meddled_at)
            .max();
        if let Some(meddled) = meddled
            && meddled >= call.asked
        {
            // A holder finds out at its next renewal, or never if it does not renew.
            let is_repaired = call
                .notices_loss_within()
                .is_some_and(|delay| meddled + delay + 2 * spread_time < now);
            if !is_repaired {
                return false;
            }
        }

        call.granted
            .is_some_and(|granted| granted + spread_time < now)
    }

    /// L1: reports a "no quorum" error as wrong if a quorum of the nodes was reachable throughout
    /// the call, and past its grace.
    pub(super) fn check_no_quorum(&mut self, number: u16, failures: &[NodeError]) {
        let call = self.history.call(number);
        let settings = self.history.settings_of(number);
        let waited = self.now() - call.asked;
        if waited <= settings.round_trip() || !settings.suit(call) {
            return;
        }

        let could_vote = |node: &usize| {
            // For all that a client knows, the old process served others until the client noticed
            // its end. A client that was paused therefore begins the grace late (R5).
            let noticed = self.routes[call.client][*node].noticed_restart_at;
            let grace_began = self.servers[*node].started.max(noticed);
            let was_past_grace = settings.counts_from(grace_began) <= call.asked;

            // The comparison is strict, because the node may have connected just after the call
            // began.
            was_past_grace && self.healthy_for(call.client, *node) > waited
        };
        let healthy = self.nodes().filter(could_vote).count();

        if healthy >= settings.quorum {
            let what = format!("no quorum, but {healthy} nodes could be reached all the time");

            // A `lock_all` that keeps losing its leases blames that, and not the connections.
            let has_lost_lease = failures
                .iter()
                .any(|failure| failure.cause == Cause::NoLease);
            let promise = if has_lost_lease { "L6" } else { "no quorum" };
            self.broken(promise, &[number], what);
        }
    }
}

/// For how much longer every healthy node must have the key of a holder; `None` if that cannot be
/// told. The key must last until `valid_until`, or for two thirds of the ttl if it is renewed.
fn least_key_lifetime(call: &Call, settings: &Settings, valid_until: Ms, now: Ms) -> Option<Ms> {
    // The votes were refreshed at different times, so they may expire at different times.
    let spread = settings.spread_time() + call.lag;
    let clock_margin = |duration: Ms| duration / 50;

    let Some(interval) = call.renewal_interval else {
        let left = valid_until.saturating_sub(now);
        let rounding = 3;
        return Some(left.saturating_sub(clock_margin(left) + rounding + spread));
    };

    // The nodes need a moment to follow a new ttl, or a renewal that was turned on again.
    let has_just_changed = now - call.changed < settings.spread_time() + interval / 8;
    // After an extend by a shorter ttl, the history knows only an upper bound of the interval.
    let is_interval_stale = interval > call.ttl / 3 + 1;
    if has_just_changed || is_interval_stale || call.may_end_by_itself {
        return None;
    }

    // A renewal is sent after a third of the ttl, and its reply comes a round trip later.
    let margin = clock_margin(call.ttl) + interval + spread;
    Some(call.ttl.saturating_sub(margin))
}
