//! Restart grace (S5): whether a node's vote counts.
//!
//! A restarted server may have forgotten leases that are still valid. Its vote therefore counts only once it has been
//! up for `restart_grace`, which must cover the longest lease of any client, not just this request's ttl. Nodes that
//! all started together are a new deployment and skip the grace, unless `cold_start_grace` is set. A fast rolling
//! restart can look the same. A client recognises one if it was still connected to one server's old run after another
//! server had restarted. Only a connection with pushes shows when it ends; without one, any restart counts as such.

use std::time::Duration;

use crate::{message::Incarnation, quorum::NodeIndex, time::Time};

/// Nodes that certainly started within this span count as one deployment. Uptimes are whole seconds and arrive with a
/// delay, so each start is only known as a range. All the ranges must fit into the span.
const TOGETHER: Duration = Duration::from_secs(5);

/// The known start times of a client's nodes.
#[derive(Clone, Debug)]
pub(crate) struct Grace {
    period: Duration,
    /// Whether nodes that started together are in grace, too.
    cold: bool,
    /// Each node's start, as reported by its latest connection; `None` if it was never reached.
    starts: Vec<Option<Start>>,
    /// A logical clock that counts the passes over all nodes.
    looks: u64,
    /// The earliest and the latest of `starts`, and whether they came one by one. Every vote needs these.
    range: Option<(Time, Time)>,
    one_by_one: bool,
}

/// The bounds on a node's start time.
#[derive(Clone, Copy, Debug)]
struct Start {
    epoch: u64,
    run: u64,
    earliest: Time,
    latest: Time,
    /// The first and last passes that found this run of the server connected.
    first: u64,
    last: u64,
    /// The last pass during which an earlier run may have been connected.
    before: Option<u64>,
}

impl Grace {
    pub(crate) fn new(nodes: usize, period: Duration, cold: bool) -> Self {
        Self { period, cold, starts: vec![None; nodes], looks: 0, range: None, one_by_one: false }
    }

    /// Begins a new pass over all nodes.
    pub(crate) fn look(&mut self) {
        self.looks += 1;
    }

    /// Records a node's start time, unless a newer connection is known. Nodes that do not vote matter too, because the
    /// voting nodes may have started together while the others did not.
    pub(crate) fn learn(&mut self, index: NodeIndex, incarnation: &Incarnation) {
        let looks = self.looks;
        let Some(start) = self.starts.get_mut(index) else {
            return;
        };
        let known = *start;
        if known.is_some_and(|known| known.epoch > incarnation.epoch) {
            return;
        }
        let same = known.filter(|known| known.run == incarnation.run);
        *start = Some(Start {
            epoch: incarnation.epoch,
            run: incarnation.run,
            earliest: incarnation.earliest_start,
            latest: incarnation.up_since,
            first: same.map_or(looks, |known| known.first),
            last: looks,
            before: match same {
                Some(known) => known.before,
                None => known.map(|known| if incarnation.pushes { known.last } else { u64::MAX }),
            },
        });
        let told = (incarnation.earliest_start, incarnation.up_since);
        if same.is_none_or(|same| (same.earliest, same.latest) != told) {
            let reached = || self.starts.iter().flatten();
            let first = reached().map(|start| start.earliest).min();
            self.range = first.zip(reached().map(|start| start.latest).max());
            self.one_by_one = self.started_one_by_one();
        }
    }

    /// The remaining grace of a node that started at `up_since`. This is a hot path, so the other nodes are examined
    /// only if the start is recent.
    pub(crate) fn left(&self, up_since: Time, now: Time) -> Duration {
        let left = self.period.saturating_sub(now.since(up_since));
        if left.is_zero() || self.cold || !self.started_together(up_since) {
            return left;
        }
        Duration::ZERO
    }

    /// When the restart grace of a node ends; `None` if the node is not subject to it.
    pub(crate) fn votes_from(&self, up_since: Time) -> Option<Time> {
        let fresh = !self.cold && self.started_together(up_since);
        (!fresh).then(|| up_since.plus(self.period))
    }

    fn started_together(&self, up_since: Time) -> bool {
        let (first, last) = self.range.unwrap_or((up_since, up_since));
        // Its own start need not be among them: a connection may break before it is seen.
        last.max(up_since).since(first) <= TOGETHER && !self.one_by_one
    }

    /// Whether one server's earlier run overlapped with another server's current run.
    fn started_one_by_one(&self) -> bool {
        let starts = || self.starts.iter().flatten().enumerate();
        starts().any(|(index, start)| {
            let beside =
                |(other, it): (usize, &Start)| other != index && Some(it.first) <= start.before;
            starts().any(beside)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(30);

    fn at(seconds: u64) -> Time {
        Time::default().plus(Duration::from_secs(seconds))
    }

    fn incarnation(epoch: u64, up_since: Time) -> Incarnation {
        Incarnation {
            up_since,
            earliest_start: up_since.minus(Duration::from_secs(2)),
            ..Incarnation::test(1, epoch)
        }
    }

    fn left(grace: &mut Grace, index: NodeIndex, up_since: Time, now: Time) -> Duration {
        grace.learn(index, &incarnation(1, up_since));
        grace.left(up_since, now)
    }

    #[test]
    fn a_node_that_restarted_alone_gives_no_vote_until_its_grace_is_over() {
        let mut grace = Grace::new(3, GRACE, false);
        assert_eq!(left(&mut grace, 0, at(0), at(100)), Duration::ZERO);
        assert_eq!(left(&mut grace, 1, at(100), at(110)), Duration::from_secs(20));
        assert_eq!(left(&mut grace, 1, at(100), at(130)), Duration::ZERO);
    }

    #[test]
    fn nodes_that_started_together_vote_at_once() {
        let mut grace = Grace::new(3, GRACE, false);
        assert_eq!(left(&mut grace, 0, at(100), at(101)), Duration::ZERO);
        assert_eq!(left(&mut grace, 1, at(103), at(105)), Duration::ZERO);
    }

    #[test]
    fn what_an_earlier_connection_tells_late_ends_no_grace() {
        let mut grace = Grace::new(2, GRACE, false);
        assert_eq!(left(&mut grace, 0, at(0), at(1)), Duration::ZERO);
        grace.learn(1, &incarnation(2, at(100)));
        grace.learn(1, &incarnation(1, at(0)));
        assert_eq!(grace.left(at(100), at(105)), Duration::from_secs(25));
    }

    #[test]
    fn nodes_that_restarted_shortly_after_each_other_are_no_new_deployment() {
        let mut grace = Grace::new(3, GRACE, false);
        grace.learn(0, &incarnation(1, at(0)));
        assert_eq!(left(&mut grace, 1, at(100), at(105)), Duration::from_secs(25));
        assert_eq!(left(&mut grace, 2, at(104), at(105)), Duration::from_secs(29));
    }

    /// The client learns of all three restarts in one pass, and cannot tell when the old runs ended.
    #[test]
    fn s5_polled_nodes_that_restarted_are_no_new_deployment() {
        let mut grace = Grace::new(3, GRACE, false);
        for (run, up_since) in [(1, at(0)), (2, at(100))] {
            grace.look();
            for index in 0..3 {
                grace.learn(
                    index,
                    &Incarnation { run, pushes: false, ..incarnation(run, up_since) },
                );
            }
        }
        assert_eq!(grace.left(at(100), at(105)), Duration::from_secs(25));
    }

    #[test]
    fn a_cold_start_grace_holds_for_them_too() {
        let mut grace = Grace::new(1, GRACE, true);
        assert_eq!(left(&mut grace, 0, at(100), at(101)), Duration::from_secs(29));
    }

    /// A node started, answered, and was gone again before its new connection was seen.
    #[test]
    fn s5_a_start_that_was_not_learned_is_not_together_with_those_that_were() {
        let mut grace = Grace::new(3, GRACE, false);
        for index in 0..3 {
            grace.learn(index, &incarnation(1, at(0)));
        }
        assert!(grace.left(at(0), at(1)).is_zero());
        assert_eq!(grace.left(at(100), at(101)), GRACE - Duration::from_secs(1));
    }
}
