//! A poll: the voters' views of the primary, counted until a majority of all voters agrees (S9).

use std::collections::BTreeMap;

use futures::{StreamExt, stream::FuturesUnordered};

use crate::{
    error::{Cause, Down},
    node::{transport::KnownAs, url::Address},
    proto::quorum::Quorum,
};

/// The primary according to one voter.
#[derive(Clone)]
pub(super) struct View<V> {
    pub(super) primary: Address,
    pub(super) known_as: KnownAs,
    pub(super) voter: V,
}

/// What a poll needs to know of a sentinel, or of a member of a cluster.
pub(super) trait Voter: Clone {
    /// Identifies the voter, which counts once however many connections lead to it.
    fn id(&self) -> &str;

    /// How many voters exist according to this one.
    fn known_voters(&self) -> usize;

    /// Whether this voter takes `other` for a voter, too.
    fn accepts_voter(&self, other: &Self) -> bool;
}

impl<V: Voter> View<V> {
    /// Whether this view counts as a vote for the primary of `other`.
    fn supports(&self, other: &Self) -> bool {
        let is_same_server = self.primary.server() == other.primary.server();

        // Sentinels may choose one server twice, with another primary in between.
        let is_same_epoch = self.known_as.epoch == other.known_as.epoch;

        // This voter need not know the primary's process, but must not name another.
        let process = &self.known_as.process;
        let allows_process = process.is_none() || *process == other.known_as.process;

        // In a cluster, a member that has been replaced may still reply, and must not help to make
        // a majority.
        let accept_each_other =
            self.voter.accepts_voter(&other.voter) && other.voter.accepts_voter(&self.voter);

        is_same_server && is_same_epoch && allows_process && accept_each_other
    }
}

/// The replies to a look-up so far.
pub(super) struct Poll<V> {
    /// How many voters exist. Replies can only raise this number.
    voter_count: usize,
    /// The latest view of each voter that has replied, by the voter's id.
    views: BTreeMap<String, View<V>>,
    /// The earlier appearances of the voters that have replied more than once.
    repeats: Vec<V>,
    failures: Vec<Cause>,
}

impl<V: Voter> Poll<V> {
    /// A poll among at least `voter_count` voters.
    pub(super) fn new(voter_count: usize) -> Self {
        Self {
            voter_count,
            views: BTreeMap::new(),
            repeats: Vec::new(),
            failures: Vec::new(),
        }
    }

    pub(super) fn voter_count(&self) -> usize {
        self.voter_count
    }

    /// One view for each voter that has replied.
    pub(super) fn views(&self) -> impl ExactSizeIterator<Item = &View<V>> {
        self.views.values()
    }

    pub(super) fn repeats(&self) -> &[V] {
        &self.repeats
    }

    pub(super) fn failures(&self) -> &[Cause] {
        &self.failures
    }

    /// Runs `queries` together, and returns a view as soon as a majority supports it. The remaining
    /// queries are then dropped.
    pub(super) async fn majority<F>(&mut self, queries: impl Iterator<Item = F>) -> Option<View<V>>
    where
        F: Future<Output = Result<View<V>, Cause>>,
    {
        let mut queries: FuturesUnordered<F> = queries.collect();
        while let Some(reply) = queries.next().await {
            self.add(reply);
            if let Some(view) = self.winner() {
                return Some(view.clone());
            }
        }
        None
    }

    /// Records one voter's reply, or its failure for the error message.
    pub(super) fn add(&mut self, reply: Result<View<V>, Cause>) {
        let view = match reply {
            Ok(view) => view,
            Err(error) => {
                self.failures.push(error);
                return;
            }
        };

        // The client may know only some of the voters, but it needs a majority of all that exist.
        self.voter_count = self.voter_count.max(view.voter.known_voters());

        // Two connections may lead to one voter, which counts once. The repeat is noted, so that
        // the caller can dial again in the hope of reaching another.
        let id = view.voter.id().to_owned();
        let replaced = self.views.insert(id, view);
        if let Some(earlier) = replaced {
            self.repeats.push(earlier.voter);
        }
    }

    /// A view that a majority of all voters supports.
    fn winner(&self) -> Option<&View<V>> {
        let needed = Quorum::of(self.voter_count).size();
        self.views().find(|view| self.votes_for(view) >= needed)
    }

    fn votes_for(&self, candidate: &View<V>) -> usize {
        self.views().filter(|view| view.supports(candidate)).count()
    }

    /// The error for a poll without a majority. If problems of the setup, such as a wrong password,
    /// rule a majority out, this is one of those, so that requests fail at once. Otherwise it is
    /// the `outage`, which gets one voter's failure as an example.
    pub(super) fn failure(&self, outage: impl FnOnce(Option<Box<Cause>>) -> Down) -> Cause {
        let lasting: Vec<_> = self
            .failures
            .iter()
            .filter(|error| error.is_lasting())
            .collect();
        let first_lasting = lasting.first().copied();

        // Waiting cannot help if the other voters are too few for a majority. A voter with several
        // lines fails on each, so then the lines are counted.
        let line_count = self.views.len() + self.repeats.len() + self.failures.len();
        if let Some(error) = first_lasting
            && !Quorum::of(self.voter_count.max(line_count)).possible_without(lasting.len())
        {
            return error.clone();
        }

        let example = first_lasting.or(self.failures.first());
        outage(example.cloned().map(Box::new)).into()
    }
}
