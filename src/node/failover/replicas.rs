//! Which of the primary's writes a successor would have (R15, R16).
//!
//! A *successor* is the replica that a failover promotes. A write is *replicated* once every
//! replica has acknowledged it, and a *look-up*, which finds the primary anew, has shown that no
//! replica that left before that was promoted. The replicas' offsets are read with each *refresh*,
//! the client's regular call to the primary.

use std::time::Duration;

use super::timing::LOOK_UP_GAP;
use crate::proto::{time::Time, timing::PAUSE};

/// How far the replicas have got, as one refresh has found.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    /// When the refresh was sent.
    pub(super) sent_at: Time,
    /// The primary's offset then.
    pub(super) offset: u64,
    /// The lowest offset that a replica has acknowledged. Replicas that have fallen silent are left
    /// out, and without any replica this is `None`.
    pub(super) acknowledged: Option<u64>,
    /// Only a look-up from this time on shows that no replica has been promoted.
    pub(super) settles_at: Time,
}

/// Follows the [`Progress`] of one term's replicas.
#[derive(Debug, Default)]
pub(super) struct Acknowledgements {
    /// The replicas have acknowledged all writes that were confirmed before this time.
    replicated_until: Time,
    /// The oldest refresh whose offset the replicas have yet to acknowledge.
    unacknowledged: Option<Progress>,
}

impl Acknowledgements {
    pub(super) fn replicated_until(&self) -> Time {
        self.replicated_until
    }

    /// Advances `replicated_until` to the latest refresh whose offset all replicas have
    /// acknowledged. A look-up last confirmed the primary at `confirmed_at`.
    pub(super) fn note(&mut self, latest: Progress, confirmed_at: Time) {
        let oldest = *self.unacknowledged.get_or_insert(latest);

        // `acknowledged` leaves out a replica that has just left, and that one may be the successor.
        if confirmed_at < latest.settles_at {
            return;
        }

        // A busy primary is always ahead of its replicas, so they may only reach an older offset.
        let has_reached = |offset| latest.acknowledged.is_none_or(|lowest| lowest >= offset);
        if has_reached(latest.offset) {
            self.replicated_until = latest.sent_at;
            self.unacknowledged = None;
        } else if has_reached(oldest.offset) {
            self.replicated_until = oldest.sent_at;
            self.unacknowledged = Some(latest);
        }
    }
}

/// A caller's wait for the replicas to have its writes (S10).
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicationWait {
    pub(super) began_at: Time,
    /// A replica that hangs, lags or keeps leaving must not stop the caller beyond this time.
    pub(super) limit: Time,
}

/// What a caller that waits for the replicas does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    /// The caller may rely on its writes.
    Proceed,
    /// The primary is in doubt, so the caller must write again.
    Fail,
    /// The caller asks for another refresh after this pause.
    Retry(Duration),
}

impl ReplicationWait {
    /// Decides whether a caller that needs its writes to survive a failover may go on, must wait
    /// longer, or must write again. The caller has just asked for a refresh, and `has_refreshed`
    /// says whether one has succeeded since.
    pub(super) fn next_step(
        self,
        replicated_until: Time,
        has_refreshed: bool,
        now: Time,
    ) -> NextStep {
        if replicated_until >= self.began_at {
            return NextStep::Proceed;
        }

        // Healthy replicas take milliseconds, so the pauses begin short and grow with the wait.
        if now < self.limit {
            let pause = now.since(self.began_at) / 2;
            return NextStep::Retry(pause.clamp(PAUSE, LOOK_UP_GAP));
        }

        // At the limit the caller goes on without the replicas, so that a broken one cannot block
        // it for ever. But a primary that does not answer a refresh may have been replaced.
        if has_refreshed {
            NextStep::Proceed
        } else {
            NextStep::Fail
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::failover::takeover::tests::at;

    /// A refresh at the time `sent`, in seconds, while no replica has left.
    fn refresh(sent: u64, offset: u64, acknowledged: u64) -> Progress {
        Progress {
            sent_at: at(sent),
            offset,
            acknowledged: Some(acknowledged),
            settles_at: Time::ORIGIN,
        }
    }

    #[test]
    fn s10_writes_count_as_replicated_once_acknowledged_and_no_replica_can_have_been_promoted() {
        let after_a_loss = |settles_at| Progress {
            settles_at,
            ..refresh(101, 7, 7)
        };
        let cases = [
            (vec![refresh(101, 7, 7)], at(101)),
            (vec![refresh(101, 7, 6)], Time::ORIGIN),
            // A busy primary is always ahead of its replicas.
            (vec![refresh(101, 7, 6), refresh(102, 9, 7)], at(101)),
            (
                vec![refresh(101, 7, 6), refresh(102, 9, 7), refresh(103, 11, 8)],
                at(101),
            ),
            // The last look-up was at 100 s, and a replica has left just before it.
            (vec![after_a_loss(at(108))], Time::ORIGIN),
            (vec![after_a_loss(at(100))], at(101)),
        ];

        for (refreshes, expected) in cases {
            let mut acknowledgements = Acknowledgements::default();
            for progress in &refreshes {
                acknowledgements.note(*progress, at(100));
            }
            assert_eq!(
                acknowledgements.replicated_until(),
                expected,
                "{refreshes:?}"
            );
        }
    }

    #[test]
    fn s10_a_write_waits_for_the_replicas_until_its_limit_and_then_only_for_the_primary() {
        let wait = ReplicationWait {
            began_at: at(100),
            limit: at(113),
        };

        for (replicated_until, has_refreshed, now, expected) in [
            (at(100), true, at(100), NextStep::Proceed),
            (at(100), false, at(120), NextStep::Proceed),
            (at(99), true, at(100), NextStep::Retry(PAUSE)),
            (at(99), false, at(112), NextStep::Retry(LOOK_UP_GAP)),
            (at(99), true, at(113), NextStep::Proceed),
            (at(99), false, at(113), NextStep::Fail),
        ] {
            let step = wait.next_step(replicated_until, has_refreshed, now);
            assert_eq!(
                step, expected,
                "{replicated_until:?}, {has_refreshed}, {now:?}"
            );
        }
    }
}
