//! What a waiting caller can observe of a request. The driver wakes the caller when that changes,
//! and so spares it the replies that decide nothing.

use super::{Cx, Phase, Request};
use crate::proto::vote::Standing;

/// A summary of everything that the `poll_*` methods of a request's caller depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Outlook {
    stage: Stage,
    /// How many nodes are failing.
    failing: usize,
    /// How many of those refuse the request for good.
    refusing: usize,
    /// How many nodes a try expects back at once.
    reconnecting: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Waiting {
        can_take: bool,
        is_recorded: bool,
        is_stuck: bool,
        /// For a try, how many nodes have replied.
        replied: Option<usize>,
        /// The position, if the caller follows it.
        position: Option<u64>,
    },
    Aside,
    Held {
        has_verdict: bool,
        confirmed_round: Option<u32>,
        /// With fewer valid votes, the lease may end sooner.
        valid_votes: usize,
    },
    Ended {
        has_outcome: bool,
    },
}

impl Request {
    /// Summarises the request for the driver, which wakes the caller only if the summary differs
    /// from the last one. Failing nodes are counted, because enough of them make the call fail.
    pub(crate) fn outlook(&self, cx: Cx<'_>) -> Outlook {
        let mut outlook = Outlook {
            stage: self.stage(cx),
            failing: 0,
            refusing: 0,
            reconnecting: 0,
        };

        for node in cx.nodes.indices() {
            if let Some(cause) = self.failure(node, cx) {
                outlook.failing += 1;
                outlook.refusing += usize::from(cause.is_lasting());
            }
            if self.is_try && self.may_reconnect(node, cx) {
                outlook.reconnecting += 1;
            }
        }

        outlook
    }

    /// The facts that a caller may be waiting for in the present phase. Each fact is left out
    /// unless a caller needs it, since every change costs a wakeup.
    fn stage(&self, cx: Cx<'_>) -> Stage {
        match self.phase {
            Phase::Waiting { .. } => Stage::Waiting {
                can_take: self.fresh_grant(cx).is_some(),
                is_recorded: self.recorded().is_some(),
                is_stuck: self.is_stuck(),
                replied: self.is_try.then(|| self.count_replies()),
                position: self.is_followed.then(|| self.progress.position()).flatten(),
            },
            Phase::Aside(_) => Stage::Aside,
            Phase::Held(_) => Stage::Held {
                // No caller waits for a verdict before it has begun a round.
                has_verdict: self.round > 0 && self.verdict(self.round, cx).is_some(),
                confirmed_round: self.confirmed_round(cx),
                valid_votes: self.validities(cx.now).count(),
            },
            Phase::Ended { .. } => Stage::Ended {
                has_outcome: self.release_outcome(cx).is_some(),
            },
        }
    }

    fn count_replies(&self) -> usize {
        self.count(|vote| *vote.standing() != Standing::Unknown)
    }
}
