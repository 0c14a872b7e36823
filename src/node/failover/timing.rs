//! The durations of the failover. Safety rests on [`TermTiming`], [`YOUNG`] and [`LONE_CHECK_AGE`];
//! the other constants pace the traffic, or detect servers that break the assumptions.
//!
//! A client counts a primary's replies only for a *primary lease* after a *look-up* has found that
//! primary anew. It is also a *member* in the primary's *term record*, a list of clients for which
//! a successor waits, and *refreshes* its entry there. A *lone* server has no replicas.

use std::time::Duration;

use crate::settings::Settings;

/// How long the primary lease lasts after a look-up through sentinels or shards.
const GROUP_LEASE: Duration = Duration::from_secs(3);

/// The same for a plain address, whose look-ups need DNS. A resolver tries its next name server
/// after 5 s.
const ADDRESS_LEASE: Duration = Duration::from_secs(8);

/// How often a member refreshes the term record.
pub(super) const REFRESH: Duration = Duration::from_secs(1);

/// A refresh prolongs the member's entry only if the last one that did so is this old. The others
/// write nothing, and so cost no replication.
pub(super) const PROLONG: Duration = Duration::from_millis(1500);

/// The least interval between two look-ups. The term record gives one client the next look-up when
/// the shared one is this old.
pub(super) const LOOK_UP_GAP: Duration = Duration::from_millis(500);

/// A client makes a look-up of its own if its confirmation is this old. While a failover may be
/// under way, half of that is enough.
pub(super) const LOOK_UP_AGE: Duration = Duration::from_secs(2);

/// After this long without a call, a client is idle. It then refreshes the term record and looks
/// the primary up less often. Its next call may have to wait for a look-up.
pub(super) const IDLE: Duration = Duration::from_secs(30);
pub(super) const IDLE_REFRESH: Duration = Duration::from_secs(2);
pub(super) const IDLE_SHARED_AGE: Duration = Duration::from_secs(3);
pub(super) const IDLE_LOOK_UP_AGE: Duration = Duration::from_secs(6);

/// How long after a replica's promotion look-ups lead to it, besides `address_lag`.
const ANNOUNCEMENT: Duration = Duration::from_secs(3);

/// How often a client refreshes the term record while a new term may be about to open.
pub(super) const RECHECK: Duration = Duration::from_millis(200);

/// While any client is connected, even an idle one, a look-up is recorded within this time.
const LONGEST_GAP: Duration = Duration::from_secs(8);

/// How long a new member waits for the replicas to acknowledge its entry, before it asks again.
pub(super) const ACKNOWLEDGEMENT: Duration = Duration::from_millis(100);

/// A new member that waits longer than this for its admission reports its node as down.
pub(super) const SLOW_ADMISSION: Duration = Duration::from_secs(4);

/// For this much of its uptime, a server that seems to be alone may be a primary that has restarted
/// and is about to lose its address. Failovers take a minute or two at worst.
pub(crate) const YOUNG: Duration = Duration::from_secs(600);

/// A lone server needs no look-ups, but gets one after this time and a random part of as much
/// again. A client thus follows an address that an operator has moved.
pub(super) const LONE_LOOK_UP: Duration = Duration::from_secs(60);

/// A lone server's reply counts only if the server had no replica this long before the call.
pub(super) const LONE_CHECK_AGE: Duration = Duration::from_secs(5);

/// The durations that all clients of a node must agree on. Each allows for the drift of clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TermTiming {
    /// The longest that a reply keeps a vote valid.
    pub(crate) restart_grace: Duration,
    /// How long to wait until that is surely over.
    pub(crate) grace: Duration,
    /// How long after a look-up a reply counts.
    pub(crate) primary_lease: Duration,
    /// The takeover delay: how long after a client has reached a new primary the replies of an
    /// earlier one may still count.
    pub(crate) delay: Duration,
    /// How long a member's entry lasts after it was prolonged. It outlasts every vote that a
    /// refresh lets count.
    pub(crate) entry_ttl: Duration,
    /// How long a client that took the server for a lone one may have valid votes.
    pub(crate) lone_votes: Duration,
    /// For this long after a replica has left, it may turn out to have been promoted.
    pub(crate) unsettled: Duration,
}

impl TermTiming {
    /// Derives the durations from the settings.
    ///
    /// `lag` is how long a look-up may still lead to a primary after another look-up has led to its
    /// successor. `is_group` is set if sentinels or shards name the primary.
    pub(crate) fn new(settings: &Settings, lag: Duration, is_group: bool) -> Self {
        let timing = &settings.timing;
        let primary_lease = if is_group { GROUP_LEASE } else { ADDRESS_LEASE };

        // Another client's look-up may reach the old primary for `lag` more, and its replies then
        // count for a primary lease.
        let delay = timing.by_a_slow_clock(primary_lease + lag);

        // A reply counts for a primary lease after a refresh, and its vote is valid for at most a
        // grace. A member's entry must outlast both, or a successor would not wait for a holder.
        let vote_lifetime = (primary_lease + timing.restart_grace).max(LONGEST_GAP);

        Self {
            restart_grace: timing.restart_grace,
            grace: timing.grace(),
            primary_lease,
            delay,
            entry_ttl: timing.by_a_slow_clock(vote_lifetime + PROLONG),
            lone_votes: timing.by_a_slow_clock(vote_lifetime + LONE_CHECK_AGE),
            // Sentinels, too, may name the old primary for some seconds after a promotion.
            unsettled: ANNOUNCEMENT + settings.address_lag,
        }
    }
}
