//! The plots. Each says what happens, and which rule it attacks.
//!
//! The numbers of the rules and of the objections are those of "Why a failover is safe". A plot
//! begins with a mature term on [`PRIMARY_0`], whose only member is [`CLIENT_0`]. Its times are in
//! [`Ticks`].

use super::step::{
    CLIENT_0, CLIENT_1, CLIENT_2, Cue, PRIMARY_0, REPLICA_1, REPLICA_2, SPARE_3, Step::*, Ticks, at,
};
use crate::tests::simulation::failovers::faults::Keeps;

type Plot = &'static [Cue];

pub(super) const PLOTS: &[Plot] = &[
    PLAIN_FAILOVER,
    KEY_REACHES_NO_SUCCESSOR,
    LEASE_IS_ABANDONED,
    HOLDER_IS_LED_BACK,
    OLD_PRIMARY_CHANGES_ITS_MEMBERS,
    REPLICA_IS_REPLACED,
    REPLICA_RETURNS_MUCH_LATER,
    MEMBER_VOUCHES_FOR_A_NEWCOMER,
    NEWCOMERS_SEE_ONLY_EACH_OTHER,
    NO_MEMBER_SEES_THE_NEWCOMER,
    LAST_MEMBER_EXPIRES,
    HOLDER_HAS_SLOW_DNS,
    SLOW_HOLDER_FREEZES,
    SLOW_HOLDER_FOLLOWS,
    SUCCESSOR_KNOWS_NO_MEMBER,
    SNAPSHOT_LACKS_A_NEWCOMER,
    HOLDER_LEAVES_BEFORE_A_SLOW_CLOCK,
    HOLDER_ABANDONS_BEFORE_A_FAST_CLOCK,
    SUCCESSOR_LACKS_THE_TOKENS,
    EXPIRED_MEMBER_RETURNS,
    TWO_FAILOVERS_TO_SLOW_CLOCKS,
    TOKENS_PASS_THROUGH_TWO_FAILOVERS,
    COPY_OF_A_CLOSED_TERM,
    DEPOSED_SUCCESSOR_HAS_AN_HEIR,
    MEMBER_MISSES_A_TERM,
    OLD_PRIMARY_RESTARTS_EMPTY,
    OLD_PRIMARY_RESTARTS_WITH_ITS_KEYS,
    RESTARTED_PRIMARY_IS_REPLACED_SOON,
    RESTARTED_PRIMARY_IS_REPLACED_LATE,
    SENTINELS_RETURN_TO_AN_EMPTY_PRIMARY,
    TICKET_IS_LED_TO_A_RESTARTED_PRIMARY,
    PRIMARY_THAWS,
    PRIMARY_IS_PROMOTED_AGAIN,
    ANOTHER_ROUTE_CONFIRMS,
    HOST_NAME_PASSES_ON,
];

/// Nothing is planned but a failover between two contenders.
///
/// It attacks no rule of its own, and leaves the attack to the random steps.
const PLAIN_FAILOVER: Plot = &[at(1, Start(CLIENT_1)), at(8, Promote(REPLICA_1))];

/// The successor lists both members, but lacks the key of client 0.
///
/// It attacks the check-in (rule 5): the holder must restore its vote first.
const KEY_REACHES_NO_SUCCESSOR: Plot = &[
    at(0, Rest(CLIENT_0)),
    at(0, Start(CLIENT_1)),
    at(0, Rest(CLIENT_1)),
    at(3, Stall(REPLICA_1)),
    at(4, Start(CLIENT_0)),
    at(7, Promote(REPLICA_1)),
    at(7, Start(CLIENT_2)),
];

/// Both members shut down just before the failover, and the holder's lease is still valid.
///
/// It attacks leaving (rule 3): a client with a valid vote must stay listed, and must not check in
/// without that vote.
const LEASE_IS_ABANDONED: Plot = &[
    at(1, Start(CLIENT_1)),
    at(2, Stall(REPLICA_1)),
    at(7, Abandon(CLIENT_0)),
    at(7, Abandon(CLIENT_1)),
    at(8, Promote(REPLICA_1)),
    at(8, Start(CLIENT_2)),
];

/// The holder checks in with the second successor, and the address leads it back to the first.
///
/// It attacks the check-in (rule 5): an id must open one term at most.
const HOLDER_IS_LED_BACK: Plot = &[
    at(7, Cut(CLIENT_0, REPLICA_1)),
    at(8, Promote(REPLICA_1)),
    at(8, Start(CLIENT_1)),
    at(11, Promote(REPLICA_2)),
    at(12, Heal(CLIENT_0, REPLICA_1)),
    at(13, Lags(CLIENT_0, true)),
    at(13, Cut(CLIENT_0, REPLICA_2)),
];

/// The old primary's members change after a successor has begun, and its other replica is promoted
/// then.
///
/// It attacks the claim that no two successors of one term open early.
const OLD_PRIMARY_CHANGES_ITS_MEMBERS: Plot = &[
    at(8, Stall(REPLICA_1)),
    at(8, Cut(CLIENT_0, PRIMARY_0)),
    at(9, Cut(CLIENT_1, REPLICA_1)),
    at(9, Lags(CLIENT_1, true)),
    at(10, Start(CLIENT_1)),
    at(12, Promote(REPLICA_1)),
    at(18, Lags(CLIENT_1, false)),
    at(21, Promote(REPLICA_2)),
];

/// A new replica takes the place of one that has left. A newcomer arrives, and the replica that
/// left is promoted.
///
/// It attacks admission by the replicas: their number is the same, but they have changed.
const REPLICA_IS_REPLACED: Plot = &[
    at(0, Rest(CLIENT_0)),
    at(4, Cut(CLIENT_0, PRIMARY_0)),
    at(6, Detach(REPLICA_1)),
    at(6, Follow(SPARE_3, PRIMARY_0)),
    at(8, Start(CLIENT_1)),
    at(8, Cut(CLIENT_1, REPLICA_1)),
    at(9, Promote(REPLICA_1)),
    at(9, Start(CLIENT_2)),
];

/// A replica has been away for so long that the other one admits a newcomer. Then it is promoted.
///
/// It attacks the second objection, which must keep such an old copy from opening early.
const REPLICA_RETURNS_MUCH_LATER: Plot = &[
    at(4, Detach(REPLICA_1)),
    at(20, Cut(CLIENT_0, PRIMARY_0)),
    at(20, Lags(CLIENT_1, true)),
    at(20, Start(CLIENT_1)),
    at(22, Promote(REPLICA_1)),
    at(22, Cut(CLIENT_1, REPLICA_1)),
];

/// A member has vouched for a newcomer that the successor does not know.
///
/// It attacks the first objection.
const MEMBER_VOUCHES_FOR_A_NEWCOMER: Plot = &[
    at(0, Rest(CLIENT_0)),
    at(4, Stall(REPLICA_1)),
    at(5, Start(CLIENT_1)),
    at(5, Lags(CLIENT_1, true)),
    at(5, Cut(CLIENT_1, REPLICA_1)),
    at(9, Promote(REPLICA_1)),
    at(10, Start(CLIENT_2)),
];

/// The only member is cut off, and two newcomers register that the successor does not know.
///
/// It attacks admission: only an admitted member may vouch.
const NEWCOMERS_SEE_ONLY_EACH_OTHER: Plot = &[
    at(0, Rest(CLIENT_0)),
    at(4, Stall(REPLICA_1)),
    at(4, Cut(CLIENT_0, PRIMARY_0)),
    at(5, Start(CLIENT_1)),
    at(5, Start(CLIENT_2)),
    at(5, Cut(CLIENT_1, REPLICA_1)),
    at(5, Cut(CLIENT_2, REPLICA_1)),
    at(8, Promote(REPLICA_1)),
    at(10, Start(CLIENT_0)),
];

/// A replica has just left, and only the remaining one acknowledges a newcomer. The replica that
/// left is promoted.
///
/// It attacks admission by the replicas, which must wait while they are not steady.
const NO_MEMBER_SEES_THE_NEWCOMER: Plot = &[
    at(0, Rest(CLIENT_0)),
    at(4, Detach(REPLICA_1)),
    at(4, Cut(CLIENT_0, PRIMARY_0)),
    at(5, Start(CLIENT_1)),
    at(5, Cut(CLIENT_1, REPLICA_1)),
    at(8, Promote(REPLICA_1)),
    at(9, Start(CLIENT_2)),
];

/// A newcomer is admitted when the last member expires, just before the old primary's lease ends.
///
/// It attacks the second objection: the copy still lists the expired member, which must not check
/// in.
const LAST_MEMBER_EXPIRES: Plot = &[
    at(0, Rest(CLIENT_0)),
    at(4, Stall(REPLICA_1)),
    at(4, Cut(CLIENT_0, PRIMARY_0)),
    at(5, Start(CLIENT_1)),
    at(5, Lags(CLIENT_1, true)),
    at(5, Cut(CLIENT_1, REPLICA_1)),
    at(15, Promote(REPLICA_1)),
    at(15, Start(CLIENT_2)),
];

/// The holder's look-ups are slow and stale, so it stays with the old primary for as long as it
/// can.
///
/// It attacks the primary lease (rule 1), which must run from the start of a look-up.
const HOLDER_HAS_SLOW_DNS: Plot = &[
    at(1, SlowDns(CLIENT_0)),
    at(7, Cut(CLIENT_0, REPLICA_1)),
    at(7, Lags(CLIENT_0, true)),
    at(8, Promote(REPLICA_1)),
    at(8, Start(CLIENT_1)),
];

/// The holder freezes on a slow link to the old primary, and thaws after the full pause.
///
/// It attacks the primary lease (rule 1): the replies that have waited for the holder must not
/// count.
const SLOW_HOLDER_FREEZES: Plot = &[
    at(1, Slow(CLIENT_0, PRIMARY_0)),
    at(6, Cut(CLIENT_0, REPLICA_1)),
    at(6, Freeze(CLIENT_0, Ticks(19))),
    at(7, Promote(REPLICA_1)),
    at(7, Start(CLIENT_1)),
];

/// One of two contenders has a slow link to the old primary, and the successor lacks the latest
/// handoffs.
///
/// It attacks the check-in (rule 5) while replies of the old primary are still under way.
const SLOW_HOLDER_FOLLOWS: Plot = &[
    at(1, Slow(CLIENT_0, PRIMARY_0)),
    at(1, Start(CLIENT_1)),
    at(4, Stall(REPLICA_1)),
    at(8, Promote(REPLICA_1)),
    at(8, Start(CLIENT_2)),
];

/// The only member leaves, and the successor lacks the next one.
///
/// It attacks the early opening (rule 6): a copy that lists nobody proves nothing.
const SUCCESSOR_KNOWS_NO_MEMBER: Plot = &[
    at(0, Leave(CLIENT_0)),
    at(3, Stall(REPLICA_1)),
    at(5, Start(CLIENT_1)),
    at(5, Cut(CLIENT_1, REPLICA_1)),
    at(8, Promote(REPLICA_1)),
    at(8, Start(CLIENT_2)),
];

/// The replicas admit a newcomer, and the primary restarts from a snapshot that lacks it.
///
/// It attacks the third objection.
const SNAPSHOT_LACKS_A_NEWCOMER: Plot = &[
    at(0, Rest(CLIENT_0)),
    at(7, Snapshot),
    at(7, Cut(CLIENT_0, PRIMARY_0)),
    at(8, Start(CLIENT_1)),
    at(11, Freeze(CLIENT_1, Ticks(20))),
    at(11, Restore),
    at(11, Heal(CLIENT_0, PRIMARY_0)),
    at(12, Start(CLIENT_2)),
];

/// The holder leaves just before a failover to a clock that is behind.
///
/// It attacks the tokens (S2): no remaining member has seen the highest one.
const HOLDER_LEAVES_BEFORE_A_SLOW_CLOCK: Plot = &[
    at(0, Ahead(PRIMARY_0)),
    at(0, Rest(CLIENT_0)),
    at(1, Start(CLIENT_1)),
    at(9, Leave(CLIENT_1)),
    at(10, Promote(REPLICA_1)),
    at(10, Start(CLIENT_2)),
];

/// The holder abandons its lease just before a failover to a clock that is ahead, by which the key
/// expires too soon.
///
/// It attacks leaving (rule 3): the successor must go on awaiting the holder.
const HOLDER_ABANDONS_BEFORE_A_FAST_CLOCK: Plot = &[
    at(0, Ahead(REPLICA_1)),
    at(0, Rest(CLIENT_0)),
    at(1, Start(CLIENT_1)),
    at(7, Abandon(CLIENT_1)),
    at(8, Promote(REPLICA_1)),
    at(8, Start(CLIENT_2)),
];

/// The successor lacks the latest tokens, and its clock is behind.
///
/// It attacks the tokens (S2): the term must not open below the counters that its members have
/// seen.
const SUCCESSOR_LACKS_THE_TOKENS: Plot = &[
    at(0, Ahead(PRIMARY_0)),
    at(0, Rest(CLIENT_0)),
    at(4, Stall(REPLICA_1)),
    at(6, Start(CLIENT_0)),
    at(7, Rest(CLIENT_0)),
    at(8, Promote(REPLICA_1)),
    at(8, Start(CLIENT_2)),
];

/// A client whose entry has expired returns to the old primary, which has just been replaced.
///
/// It attacks membership (rule 3): the client must not count that primary without a new admission.
const EXPIRED_MEMBER_RETURNS: Plot = &[
    at(1, Start(CLIENT_1)),
    at(5, Cut(CLIENT_0, PRIMARY_0)),
    at(19, Cut(CLIENT_0, REPLICA_1)),
    at(19, Lags(CLIENT_0, true)),
    at(20, Promote(REPLICA_1)),
    at(21, Heal(CLIENT_0, PRIMARY_0)),
];

/// Two failovers follow each other closely, both to clocks that are behind.
///
/// It attacks the tokens (S2), and the opening of a term whose predecessor has hardly begun (rule
/// 6).
const TWO_FAILOVERS_TO_SLOW_CLOCKS: Plot = &[
    at(0, Ahead(PRIMARY_0)),
    at(1, Start(CLIENT_1)),
    at(8, Promote(REPLICA_1)),
    at(9, Cut(CLIENT_1, REPLICA_2)),
    at(10, Promote(REPLICA_2)),
];

/// Only client 1 has seen the latest tokens. It reports them to the first successor and leaves. The
/// second successor's clock is behind.
///
/// It attacks the tokens (S2): the record must pass the highest counter on.
const TOKENS_PASS_THROUGH_TWO_FAILOVERS: Plot = &[
    at(0, Ahead(PRIMARY_0)),
    at(0, Ahead(REPLICA_1)),
    at(0, Rest(CLIENT_0)),
    at(1, Start(CLIENT_1)),
    at(1, Rest(CLIENT_1)),
    at(4, Stall(REPLICA_1)),
    at(6, Start(CLIENT_1)),
    at(7, Rest(CLIENT_1)),
    at(7, Promote(REPLICA_1)),
    at(7, Follow(REPLICA_2, REPLICA_1)),
    at(9, Leave(CLIENT_1)),
    at(10, Promote(REPLICA_2)),
    at(10, Start(CLIENT_2)),
];

/// The second successor's copy is of a term that still awaits the holder.
///
/// It attacks the early opening (rule 6): only a complete copy lists every client with a vote.
const COPY_OF_A_CLOSED_TERM: Plot = &[
    at(7, Cut(CLIENT_0, REPLICA_1)),
    at(7, Cut(CLIENT_0, REPLICA_2)),
    at(7, Lags(CLIENT_0, true)),
    at(8, Promote(REPLICA_1)),
    at(8, Follow(REPLICA_2, REPLICA_1)),
    at(8, Start(CLIENT_1)),
    at(11, Promote(REPLICA_2)),
];

/// A deposed successor outlives its pause, and its own replica is promoted.
///
/// It attacks the early opening (rule 6): a primary that no look-up confirms must not complete its
/// record.
const DEPOSED_SUCCESSOR_HAS_AN_HEIR: Plot = &[
    at(7, Cut(CLIENT_0, REPLICA_1)),
    at(7, Lags(CLIENT_0, true)),
    at(8, Promote(REPLICA_1)),
    at(8, Start(CLIENT_1)),
    at(8, Cut(CLIENT_1, REPLICA_2)),
    at(9, Follow(SPARE_3, REPLICA_1)),
    at(13, Lags(CLIENT_0, false)),
    at(16, Promote(REPLICA_2)),
    at(16, Lags(CLIENT_1, true)),
    at(21, Lags(CLIENT_1, false)),
    at(24, Cut(CLIENT_0, SPARE_3)),
    at(25, Promote(SPARE_3)),
];

/// A member misses a whole term, and then reaches another replica of its old primary.
///
/// It attacks the second objection: the term in between may have granted locks.
const MEMBER_MISSES_A_TERM: Plot = &[
    at(7, Cut(CLIENT_0, REPLICA_1)),
    at(8, Promote(REPLICA_1)),
    at(8, Start(CLIENT_1)),
    at(8, Cut(CLIENT_1, REPLICA_2)),
    at(22, Promote(REPLICA_2)),
    at(22, Lags(CLIENT_1, true)),
];

/// The primary is replaced, and restarts empty. A new client reaches it before the address moves.
///
/// It attacks the rule that a young server needs look-ups, even if it seems to be alone.
const OLD_PRIMARY_RESTARTS_EMPTY: Plot = &[
    at(7, Promote(REPLICA_1)),
    at(7, Restart(PRIMARY_0, Keeps::Nothing)),
    at(7, Lags(CLIENT_1, true)),
    at(8, Start(CLIENT_1)),
];

/// The primary is replaced, and restarts with its keys. A new client reaches it before the address
/// moves.
///
/// It attacks the rule that a server with a term record is never a lone one.
const OLD_PRIMARY_RESTARTS_WITH_ITS_KEYS: Plot = &[
    at(7, Promote(REPLICA_1)),
    at(7, Restart(PRIMARY_0, Keeps::Keys)),
    at(7, Lags(CLIENT_1, true)),
    at(7, Cut(CLIENT_1, REPLICA_1)),
    at(8, Start(CLIENT_1)),
    at(9, Start(CLIENT_2)),
];

/// The primary restarts empty and gets a new client. It is replaced during its grace, which ends
/// before its replies stop counting.
///
/// It attacks the second objection at its limit.
const RESTARTED_PRIMARY_IS_REPLACED_SOON: Plot = &[
    at(4, Cut(CLIENT_0, PRIMARY_0)),
    at(4, Restart(PRIMARY_0, Keeps::Nothing)),
    at(5, Start(CLIENT_2)),
    at(5, Lags(CLIENT_2, true)),
    at(5, Cut(CLIENT_2, REPLICA_1)),
    at(10, Promote(REPLICA_1)),
];

/// The primary restarts empty, and grants the lock to a new client before it is replaced.
///
/// It attacks the second objection.
const RESTARTED_PRIMARY_IS_REPLACED_LATE: Plot = &[
    at(4, Cut(CLIENT_0, PRIMARY_0)),
    at(4, Restart(PRIMARY_0, Keeps::Nothing)),
    at(5, Start(CLIENT_2)),
    at(5, Cut(CLIENT_2, REPLICA_1)),
    at(18, Promote(REPLICA_1)),
];

/// The sentinels return to a primary that has restarted empty since. An address may not do that.
///
/// It attacks the beginning of a term (rule 2): only the epoch shows that there was a predecessor.
const SENTINELS_RETURN_TO_AN_EMPTY_PRIMARY: Plot = &[
    at(3, Promote(REPLICA_1)),
    at(3, Restart(PRIMARY_0, Keeps::Nothing)),
    at(17, Cut(CLIENT_0, PRIMARY_0)),
    at(17, Cut(CLIENT_0, REPLICA_1)),
    at(18, Promote(PRIMARY_0)),
    at(18, Start(CLIENT_1)),
];

/// A granted ticket checks in with the successor, and the address leads it to the restarted
/// primary.
///
/// It attacks the delay of renewals (rule 7), which must also hold in a first term.
const TICKET_IS_LED_TO_A_RESTARTED_PRIMARY: Plot = &[
    at(6, Ticket(CLIENT_0)),
    at(7, Restart(PRIMARY_0, Keeps::Nothing)),
    at(7, Promote(REPLICA_1)),
    at(8, Lags(CLIENT_0, true)),
    at(9, Cut(CLIENT_0, REPLICA_1)),
    at(9, Start(CLIENT_1)),
];

/// A primary thaws long after it was replaced.
///
/// It attacks the primary lease (rule 1): the commands that have waited for the server must grant
/// nothing.
const PRIMARY_THAWS: Plot = &[
    at(5, Hang(PRIMARY_0, Ticks(14))),
    at(6, Promote(REPLICA_1)),
    at(19, Start(CLIENT_1)),
    at(20, Start(CLIENT_2)),
];

/// A primary is demoted, and promoted again as soon as it may be. A frozen client misses both. The
/// plot tries three times, and the director skips the attempts that come too early or too late.
///
/// It attacks the operator's condition on how long a former primary must be a replica.
const PRIMARY_IS_PROMOTED_AGAIN: Plot = &[
    at(0, Rest(CLIENT_0)),
    at(0, Start(CLIENT_1)),
    at(0, Rest(CLIENT_1)),
    at(3, Stall(REPLICA_1)),
    at(4, Start(CLIENT_0)),
    at(7, Freeze(CLIENT_1, Ticks(6))),
    at(7, Cut(CLIENT_0, PRIMARY_0)),
    at(7, Cut(CLIENT_0, REPLICA_1)),
    at(7, Promote(REPLICA_1)),
    at(7, Follow(PRIMARY_0, REPLICA_1)),
    at(8, Promote(PRIMARY_0)),
    at(9, Promote(PRIMARY_0)),
    at(10, Promote(PRIMARY_0)),
];

/// The old primary keeps a client whose address never moves.
///
/// It attacks the shared look-up (rule 1), which must serve only clients that name the node alike.
const ANOTHER_ROUTE_CONFIRMS: Plot = &[
    at(1, Misaddress(PRIMARY_0)),
    at(7, Cut(CLIENT_0, REPLICA_1)),
    at(8, Promote(REPLICA_1)),
    at(8, Start(CLIENT_1)),
];

/// The primary's host name passes to a new server. This needs sentinels.
///
/// It attacks the look-up (rule 1), which must compare processes and not addresses.
const HOST_NAME_PASSES_ON: Plot = &[at(7, Rename(SPARE_3)), at(8, Start(CLIENT_1))];
