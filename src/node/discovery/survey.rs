//! A survey of a node's sentinels, for `doctor`. Unlike a look-up, it does not stop at a majority.

use std::time::Duration;

use futures::future::join_all;
use redis::cmd;

use super::{
    lines::Line,
    poll::Poll,
    sentinel::{MOST_LINES, Sentinel, SentinelGroup, shared_id},
};
use crate::error::Cause;

/// What all sentinels of a node say, for `doctor`.
#[derive(Debug, Default)]
pub struct Sentinels {
    /// How many different ones have replied.
    pub reached: usize,
    /// How many exist, according to those.
    pub known: usize,
    /// How many the URL stands for.
    pub assumed: usize,
    /// Whether any of them knows the primary by a host name.
    pub monitor_a_name: bool,
    /// The longest `down-after-milliseconds` among them.
    pub down_after: Duration,
    /// How many of them take the primary to be down.
    pub see_down: usize,
    /// How many of them could not lead a failover, because they reach too few others.
    pub without_quorum: usize,
    /// Whether the user may ask them that.
    pub is_quorum_checked: bool,
    /// Why some addresses name no primary.
    pub failures: Vec<Cause>,
}

/// Queries all sentinels of `group` that can be reached, and sums up their replies.
pub(super) async fn survey(group: &SentinelGroup) -> Sentinels {
    let poll = poll_all(group).await;
    let down_after = poll.views().filter_map(|view| view.voter.down_after).max();

    let checks = poll.views().map(|view| has_quorum(group, view.voter.line));
    let checks = join_all(checks).await;

    let mut failures = poll.failures().to_vec();
    if poll.views().len() < poll.voter_count() {
        failures.extend(shared_id(&poll));
    }

    Sentinels {
        reached: poll.views().len(),
        known: poll.voter_count(),
        assumed: group.least,
        monitor_a_name: poll.views().any(|view| view.primary.needs_dns()),
        down_after: Duration::from_millis(down_after.unwrap_or(0)),
        see_down: poll.views().filter(|view| view.voter.sees_down).count(),
        without_quorum: checks.iter().filter(|check| **check == Some(false)).count(),
        is_quorum_checked: checks.iter().all(Option::is_some),
        failures,
    }
}

/// Collects the views of as many different sentinels as possible, and each address's failure.
async fn poll_all(group: &SentinelGroup) -> Poll<Sentinel<'_>> {
    let mut poll = Poll::new(group.least);

    let queries = group.each_line(1).into_iter().map(|line| group.ask(line));
    for reply in join_all(queries).await {
        poll.add(reply);
    }

    let accounted_for = poll.views().len() + poll.failures().len();
    if accounted_for >= poll.voter_count() {
        return poll;
    }

    // An address may lead to several sentinels, so further lines may reach the missing ones. Their
    // failures are dropped, so that no address is reported twice.
    let queries = group
        .each_line(MOST_LINES)
        .into_iter()
        .map(|line| group.ask(line));
    for view in join_all(queries).await.into_iter().flatten() {
        poll.add(Ok(view));
    }
    poll
}

/// Whether the sentinel on `line` reaches enough others to lead a failover; `None` if it does not
/// say.
async fn has_quorum(group: &SentinelGroup, line: Line<'_>) -> Option<bool> {
    let check = cmd("SENTINEL").arg("CKQUORUM").arg(&group.service).clone();

    match group.lines.request_if_open(line, &check).await? {
        Ok(_) => Some(true),
        Err(error) if error.code() == Some("NOQUORUM") => Some(false),
        Err(_) => None,
    }
}
