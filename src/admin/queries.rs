//! The operator's calls to the nodes of one partition. They bypass the driver, because they do not
//! concern the client's own requests.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
};

use futures::future::{join_all, try_join_all};
use tokio::sync::oneshot;

use super::inspection::Inspection;
use crate::{
    driver::Table,
    error::{Cause, ErrorKind},
    node::codec::{self, Invocation},
    proto::{
        quorum::NodeIndex,
        request::Tally,
        resource::{Resource, SEMAPHORE},
    },
    runtime::spawn,
    telemetry,
};

/// Returns the names that are in use on any node. The scans stop once `caller` is dropped.
pub(super) async fn list(
    table: &Arc<Table>,
    caller: &Arc<()>,
) -> Result<BTreeSet<String>, ErrorKind> {
    let answers = ask_quorum(table, |node| scan(node, Arc::downgrade(caller))).await?;

    let mut names = BTreeSet::new();
    for names_on_node in answers.into_iter().flatten() {
        names.extend(names_on_node);
    }
    Ok(names)
}

/// Returns the names in use on one node. Stops early if the `caller` is gone.
async fn scan(node: NodeRef, caller: Weak<()>) -> Result<BTreeSet<String>, Cause> {
    let prefix = &node.table.settings.key_prefix;
    let mut names = BTreeSet::new();

    let mut next_cursor = Some(0);
    while let Some(cursor) = next_cursor
        && caller.strong_count() > 0
    {
        let call = Invocation::list(prefix, cursor);
        let (keys, next) = node.clone().ask(call, codec::page).await?;
        names.extend(keys.iter().filter_map(|key| name_of(key, prefix)));
        next_cursor = next;
    }
    Ok(names)
}

/// The name of the lock or semaphore whose first key is `key`; `None` if no client with this
/// `prefix` could use that key.
fn name_of(key: &str, prefix: &str) -> Option<String> {
    let stem = key.strip_suffix(SEMAPHORE).unwrap_or(key);
    let name = stem.strip_prefix(prefix)?;
    Resource::lock(prefix, name).ok()?;
    Some(name.to_owned())
}

/// Merges the reports of all nodes on `resources`, which share one name.
pub(crate) async fn inspect(
    table: &Arc<Table>,
    resources: &[Resource],
) -> Result<Inspection, ErrorKind> {
    let ask_for_reports = |node: NodeRef| {
        let calls = resources.iter().map(Invocation::inspect);
        try_join_all(calls.map(|call| node.clone().ask(call, codec::report)))
    };
    let answers = ask_quorum(table, ask_for_reports).await?;

    let mut views = Vec::new();
    for (node, answer) in table.nodes.iter().zip(answers) {
        let view = match answer {
            Ok(reports) => Ok(Inspection::of_node(reports)),
            Err(cause) => Err(node.error(cause)),
        };
        views.push((node.name().to_owned(), view));
    }
    Ok(Inspection::merge(table.quorum(), views))
}

/// Revokes the votes of the holder `id`. Returns whether it had a quorum of them.
pub(super) async fn revoke(
    table: &Arc<Table>,
    resource: &Resource,
    id: &str,
    at_once: bool,
) -> Result<bool, ErrorKind> {
    let call = Invocation::revoke(resource, id, at_once);
    let answers = ask_all(table, |node| node.ask(call.clone(), codec::revoked)).await?;

    // Here a reply is not enough: a node agrees only if the holder had its vote.
    let mut tally = tally(&answers);
    tally.agreed = answers.iter().filter(|answer| **answer == Ok(true)).count();

    let needed = table.quorum().size();
    if tally.agreed >= needed {
        return Ok(true);
    }

    // The nodes that have failed may have the votes that would make a quorum.
    if tally.agreed + tally.failures.len() >= needed {
        return Err(table.no_quorum(tally));
    }
    Ok(false)
}

/// Like [`ask_all`], but fails if fewer than a quorum of the nodes reply.
async fn ask_quorum<T, F>(
    table: &Arc<Table>,
    ask: impl Fn(NodeRef) -> F,
) -> Result<Vec<Result<T, Cause>>, ErrorKind>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Cause>> + Send + 'static,
{
    let answers = ask_all(table, ask).await?;

    let tally = tally(&answers);
    if tally.agreed < table.quorum().size() {
        return Err(table.no_quorum(tally));
    }
    Ok(answers)
}

/// Runs `ask` on all nodes concurrently, and returns the answer of each.
async fn ask_all<T, F>(
    table: &Arc<Table>,
    ask: impl Fn(NodeRef) -> F,
) -> Result<Vec<Result<T, Cause>>, ErrorKind>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Cause>> + Send + 'static,
{
    table.started().await;
    if table.is_stopped() {
        return Err(ErrorKind::Stopped);
    }

    let nodes = (0..table.nodes.len()).map(|index| NodeRef {
        table: table.clone(),
        index,
    });
    let answers = join_all(nodes.map(ask));

    // The calls run in a separate task, so that they do not time out while the caller is not polled.
    let (sender, receiver) = oneshot::channel();
    spawn(async move {
        let _ = sender.send(answers.await);
    });
    receiver.await.map_err(|_| ErrorKind::Stopped)
}

/// Counts the nodes that have answered, and lists the failures of the others.
fn tally<T>(answers: &[Result<T, Cause>]) -> Tally {
    let mut tally = Tally::default();
    for (node, answer) in answers.iter().enumerate() {
        match answer {
            Ok(_) => tally.agreed += 1,
            Err(cause) => tally.failures.push((node, cause.clone())),
        }
    }
    tally
}

/// A handle on one node that a task can own.
#[derive(Clone)]
struct NodeRef {
    table: Arc<Table>,
    index: NodeIndex,
}

impl NodeRef {
    /// Makes one call over the node's present session, and parses the reply.
    async fn ask<T>(self, call: Invocation, parse: codec::Parse<T>) -> Result<T, Cause> {
        let table = &self.table;
        let node = &table.nodes[self.index];
        let session = node.status().session?;

        let deadline = table.clock.now().plus(table.settings.timing.node_timeout);
        let replies = node.call(session.id, call, deadline).await;
        let answer = replies.and_then(|replies| parse(&replies));

        if let Err(cause) = &answer {
            telemetry::call_failed(node.name(), cause, &table.limits, table.clock.now());
        }
        answer
    }
}
