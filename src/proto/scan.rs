//! How a request for permits makes sure that they are free (S8).
//!
//! A quorum of votes is not enough: with two permits, three nodes could vote for {1, 2}, {2, 3} and
//! {3, 1}. So a request with a quorum *scans*: in each *round*, it asks every node to list the
//! requests that have its votes. A holder has a quorum of votes, so a request that is missing from
//! a quorum of one round's lists is *ruled out* as a holder. The others are *suspects*. The
//! scanning request gets its permits when they fit into the limit beside those of all suspects. See
//! *Permits* in `docs/protocol.md` for why that is safe.

use super::{
    message::{List, Listed},
    quorum::{NodeIndex, Quorum},
    time::Time,
    timing::doubling,
};

/// How many rounds follow one another without a pause.
const EAGER_ROUNDS: u32 = 3;

/// The scan of a request. It lasts only while the request's quorum of votes is unbroken.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Scan {
    /// When the first round began.
    began_at: Time,
    /// When the present round began.
    round_began_at: Time,
    rounds: u32,
    /// The lists of the present round.
    lists: Vec<(NodeIndex, List)>,
    /// The requests that may hold permits; `None` until a quorum has sent lists.
    suspects: Option<Vec<Listed>>,
}

impl Scan {
    pub(crate) fn new(now: Time) -> Self {
        Self {
            began_at: now,
            round_began_at: now,
            rounds: 1,
            lists: Vec::new(),
            suspects: None,
        }
    }

    pub(crate) fn round_began_at(&self) -> Time {
        self.round_began_at
    }

    pub(crate) fn next_round(&mut self, now: Time) {
        self.round_began_at = now;
        self.rounds = self.rounds.saturating_add(1);
        self.lists.clear();
    }

    /// When the next round is due, once a quorum has replied. `is_complete` says that no more
    /// replies are expected.
    pub(crate) fn next_round_at(&self, is_complete: bool) -> Time {
        if is_complete && self.rounds < EAGER_ROUNDS {
            return self.round_began_at;
        }
        doubling(self.began_at, self.round_began_at)
    }

    /// How many lists the present round has.
    pub(crate) fn lists(&self) -> usize {
        self.lists.len()
    }

    /// Adds a node's list to the present round. Once a quorum has sent lists, narrows the suspects
    /// down to the requests that may still have a quorum of votes.
    pub(crate) fn add(&mut self, node: NodeIndex, list: List, quorum: Quorum) {
        self.lists.retain(|(other, _)| *other != node);
        self.lists.push((node, list));

        // A request that is on at most `spare` lists is missing from a quorum of them.
        let Some(spare) = self.lists.len().checked_sub(quorum.size()) else {
            return;
        };
        let lists = self.lists.iter().map(|(_, list)| &**list);
        let mut suspects = on_at_least(spare + 1, lists);

        // A request that an earlier round has ruled out stays so. If it gets a quorum later, its
        // own scan will count this request.
        if let Some(earlier) = &self.suspects {
            suspects.retain(|suspect| earlier.binary_search(suspect).is_ok());
        }
        self.suspects = Some(suspects);
    }

    /// Whether the scan has found other requests that leave no room for `own`.
    pub(crate) fn is_full(&self, own: Listed) -> bool {
        self.suspects.is_some() && !self.has_room(own)
    }

    /// Whether the scan has shown that there is room for `own`.
    pub(crate) fn has_room(&self, own: Listed) -> bool {
        let Some(suspects) = &self.suspects else {
            return false;
        };

        // If clients disagree on the limit, the largest applies (S8).
        let limits = suspects.iter().map(|suspect| suspect.limit);
        let limit = limits.fold(own.limit, u32::max);
        weight_with(own, suspects) <= u64::from(limit)
    }
}

/// The requests that appear in at least `least` of `lists`, sorted.
pub(crate) fn on_at_least<'a>(
    least: usize,
    lists: impl Iterator<Item = &'a [Listed]>,
) -> Vec<Listed> {
    // The lists are sorted, and the stable sort merges such runs in linear time.
    let mut all: Vec<Listed> = lists.flatten().copied().collect();
    all.sort();

    all.chunk_by(PartialEq::eq)
        .filter(|same| same.len() >= least)
        .map(|same| same[0])
        .collect()
}

/// The weight of `own` and `others` together. `own` counts once, even if it is among them.
pub(crate) fn weight_with(own: Listed, others: &[Listed]) -> u64 {
    let others = others.iter().filter(|other| other.id != own.id);
    let weight_of_others: u64 = others.map(|other| u64::from(other.weight)).sum();
    weight_of_others + u64::from(own.weight)
}
