//! Administrative operations. They bypass the ticker, because they do not concern the client's own requests.

use std::{
    collections::BTreeSet,
    iter,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::future::join_all;

use super::{Client, apart};
use crate::{
    error::{ClientStopped, LockError, NoQuorum, NodeError},
    holder,
    message::{Report, Used},
    node::{Call, Node},
    resource::Resource,
    runtime::clock::Clock,
    time::Time,
};

/// The limits on names found and on scan calls per node. The calls cover about ten million keys.
const MOST_NAMES: usize = 10_000;
const MOST_STEPS: usize = 10_000;

/// What each node answered.
type Answers<T> = Vec<Result<T, NodeError>>;

impl Client {
    /// Returns each node's report on a resource. Fails if fewer than a quorum answer.
    pub(crate) async fn inspect(&self, name: &str) -> Result<Answers<Report>, LockError> {
        let resource = self.resource(name)?;
        let inspect = move |node: Asked| {
            let resource = resource.clone();
            async move { node.ask(|node, deadline| node.inspect(&resource, deadline)).await }
        };
        let reports = self.ask_all(inspect).await?;
        self.need_quorum(reports).map_err(|failed| LockError::NoQuorum(failed.about(name)))
    }

    /// Returns the names in use, and whether the list is complete. Fails if fewer than a quorum answer.
    pub(crate) async fn resources(&self) -> Result<(BTreeSet<String>, bool), LockError> {
        let prefix: Arc<str> = self.nodes.config.key_prefix.as_str().into();
        // The scan runs in a separate task, which stops once this `Arc` is dropped.
        let caller = Arc::new(());
        let look = |node: Asked| {
            let (prefix, caller) = (prefix.clone(), Arc::downgrade(&caller));
            async move { node.resources(&prefix, &caller).await }
        };
        let found = self.ask_all(look).await?;
        let found = self.need_quorum(found).map_err(LockError::NoQuorum)?;
        let found: Vec<_> = found.into_iter().flatten().collect();
        let complete = found.iter().all(|(_, complete)| *complete);
        Ok((found.into_iter().flat_map(|(names, _)| names).collect(), complete))
    }

    /// Takes the lock away from holder `id`. Returns, for each node, whether the holder had its vote.
    pub(crate) async fn take_away(
        &self,
        resource: &str,
        id: &str,
        at_once: bool,
    ) -> Result<Answers<bool>, LockError> {
        let resource = self.resource(resource)?;
        // The holder uses a different id on nodes that cannot push to its client.
        let ids: Arc<[String]> = iter::once(id.to_owned()).chain(holder::sibling(id)).collect();
        let take = move |node: Asked| {
            let (resource, ids) = (resource.clone(), ids.clone());
            async move {
                let mut taken = false;
                for id in ids.iter() {
                    let take = |node: &dyn Node, deadline: Time| {
                        node.take_away(&resource, id, at_once, deadline)
                    };
                    taken = taken || node.ask(take).await?;
                }
                Ok(taken)
            }
        };
        self.ask_all(take).await
    }

    fn resource(&self, name: &str) -> Result<Arc<Resource>, LockError> {
        Ok(Arc::new(Resource::new(&self.nodes.config.key_prefix, name)?))
    }

    /// Runs `ask` on all nodes concurrently.
    async fn ask_all<T, F>(&self, ask: impl Fn(Asked) -> F) -> Result<Answers<T>, LockError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, NodeError>> + Send + 'static,
    {
        self.check_running()?;
        let (clock, timeout) = (self.nodes.clock, self.nodes.config.node_timeout);
        let nodes = self.nodes.list.iter().cloned();
        let asks: Vec<_> = nodes.map(|node| ask(Asked { node, clock, timeout })).collect();
        let answers = apart(join_all(asks)).await;
        answers.ok_or(LockError::Stopped(ClientStopped::RuntimeEnded))
    }

    fn need_quorum<T>(&self, answers: Answers<T>) -> Result<Answers<T>, NoQuorum> {
        let failure = |(index, answer): (usize, &Result<T, NodeError>)| {
            Some((index, answer.as_ref().err()?.clone()))
        };
        let failures: Vec<_> = answers.iter().enumerate().filter_map(failure).collect();
        if self.nodes.quorum.possible_without(failures.len()) {
            return Ok(answers);
        }
        Err(self.nodes.no_quorum(failures, 0))
    }
}

/// A node and the timeout for calls to it.
struct Asked {
    node: Arc<dyn Node>,
    clock: Clock,
    timeout: Duration,
}

impl Asked {
    async fn ask<T>(&self, call: impl Fn(&dyn Node, Time) -> Call<T>) -> Result<T, NodeError> {
        let deadline = self.clock.now().plus(self.timeout);
        let ask = || call(&*self.node, deadline);
        let answer = match ask().await {
            // The node had lost the script, which is now being reloaded.
            Err(NodeError::Late) => ask().await,
            answer => answer,
        };
        answer.map(|answer| answer.value)
    }

    /// Returns the names in use, and whether the list is complete.
    async fn resources(
        &self,
        prefix: &str,
        caller: &Weak<()>,
    ) -> Result<(BTreeSet<String>, bool), NodeError> {
        let (mut names, mut from) = (BTreeSet::new(), 0);
        for _ in 0..MOST_STEPS {
            let step = self.ask(|node, deadline| node.resources(prefix, from, deadline));
            let Used { locks, next } = step.await?;
            let ours = |lock: String| {
                let name = lock.strip_prefix(prefix)?;
                Resource::new(prefix, name).is_ok().then(|| name.to_owned())
            };
            names.extend(locks.into_iter().filter_map(ours));
            let Some(next) = next else {
                return Ok((names, true));
            };
            if names.len() >= MOST_NAMES || caller.strong_count() == 0 {
                break;
            }
            from = next;
        }
        Ok((names, false))
    }
}
