//! What operators need: listing, inspecting and taking away locks. These calls bypass the driver, because they do not
//! concern the client's own requests.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::{Duration, SystemTime},
};

use futures::future::{join_all, try_join_all};
use tokio::sync::oneshot;

use crate::{
    client::FifoRedlock,
    driver::Table,
    error::{ClientStopped, LockError, NoQuorum, NodeError, NodeFailure},
    node::wire::{self, Invocation, Report},
    proto::{
        id::{Kind, name_and_time, uuid_of},
        quorum::Quorum,
        request::Tally,
        resource::{Resource, SEMAPHORE},
    },
    runtime::spawn,
    telemetry,
};

/// The limits on names found and on scan calls per node. The calls cover about ten million keys.
const MOST_NAMES: usize = 10_000;
const MOST_STEPS: usize = 10_000;

impl FifoRedlock {
    /// Returns the holder and the waiters of `resource`, both per node and merged. It covers the lock and the
    /// semaphore of that name.
    ///
    /// This changes nothing. It waits for all nodes, and for a hung one at most `node_timeout`.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Errors
    ///
    /// [`LockError::NoQuorum`] if too few nodes answered; [`LockError::Stopped`]; [`LockError::Argument`] if the
    /// name is not valid.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let guard = redlock.lock("deploy", Duration::from_secs(10)).await?;
    /// let inspection = redlock.inspect("deploy").await?;
    /// let holder = inspection.holder().expect("held");
    /// println!("held by {:?}, {} waiting", holder.client_name(), inspection.waiters().len());
    /// # drop(guard);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn inspect(&self, resource: &str) -> Result<Inspection, LockError> {
        let (table, prefix) = (&self.client.table, &self.client.table.settings.key_prefix);
        inspect(table, [Resource::lock(prefix, resource)?, Resource::semaphore(prefix, resource)?])
            .await
    }

    /// Returns the names that are locked or waited for, on any node that answers.
    ///
    /// Only names under this client's `key_prefix` are listed, in the form that [`lock`](Self::lock) takes. Each node
    /// scans all its keys (`SCAN`) in steps of about a millisecond, so keep this off hot paths. A node's scan stops at
    /// 10,000 names or ten million keys; see [`Resources::is_complete`].
    ///
    /// A name is found by its counter, which is kept for a minute after the last request or renewal. Locks of other
    /// Redlock clients may be missing, because those clients create no counter. A held lock may be missing if its
    /// holder has died, or if its renewals are more than a minute apart, which the default `restart_grace` prevents.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Errors
    ///
    /// [`LockError::NoQuorum`] if too few nodes answered, or let the user run `SCAN`; [`LockError::Stopped`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let guard = redlock.lock("deploy", Duration::from_secs(10)).await?;
    /// let resources = redlock.resources().await?;
    /// assert_eq!(resources.names(), ["deploy"]);
    /// for name in resources.names() {
    ///     let holder = redlock.inspect(name).await?.holder().cloned();
    ///     println!("{name}: {holder:?}");
    /// }
    /// # drop(guard);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn resources(&self) -> Result<Resources, LockError> {
        let table = &self.client.table;
        // The scan runs in a separate task, which stops once this `Arc` is dropped.
        let caller = Arc::new(());
        let found = ask_all(table, |node| scan(node, Arc::downgrade(&caller))).await?;
        need_quorum(table, &found).map_err(LockError::NoQuorum)?;
        let complete = found.iter().flatten().all(|(_, complete)| *complete);
        let names: BTreeSet<_> = found.into_iter().flatten().flat_map(|(names, _)| names).collect();
        Ok(Resources { names: names.into_iter().collect(), complete })
    }

    /// Takes the lock or the permits of `resource` away from the holder `holder_id`, as reported by
    /// [`inspect`](Self::inspect).
    ///
    /// Each node compares the id first, so a newer lease is left alone. `how` decides when the next in line may have
    /// the lock. The holder sees [`LeaseLost::Revoked`](crate::LeaseLost::Revoked) at its next renewal. This
    /// method cannot remove a waiter from the line, or another Redlock client's value that is not UTF-8.
    ///
    /// # Cancel safety
    ///
    /// Once this future has been polled, the lock is taken away even if the future is dropped.
    ///
    /// # Errors
    ///
    /// [`LockError::Argument`] if the name is not valid; [`LockError::Stopped`]. It is no error if some nodes fail,
    /// since the others have taken the lock away: see [`TakenAway`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// use redlock_fifo::{LeaseLost, TakeAway};
    ///
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let guard = redlock.lock("deploy", Duration::from_secs(10)).await?;
    /// if let Some(holder) = redlock.inspect("deploy").await?.holder() {
    ///     let taken = redlock.take_away("deploy", holder.id(), TakeAway::AfterTtl).await?;
    ///     assert!(taken.is_quorum());
    /// }
    /// assert_eq!(guard.lost().await, LeaseLost::Revoked);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn take_away(
        &self,
        resource: &str,
        holder_id: &str,
        how: TakeAway,
    ) -> Result<TakenAway, LockError> {
        let (table, prefix) = (&self.client.table, &self.client.table.settings.key_prefix);
        let resource = match uuid_of(holder_id).and(Kind::split(holder_id).0.permits()) {
            Some(_) => Resource::semaphore(prefix, resource)?,
            None => Resource::lock(prefix, resource)?,
        };
        let call = Invocation::take_away(&resource, holder_id, how == TakeAway::Now);
        let answers = ask_all(table, |node| node.ask(call.clone(), wire::taken_away)).await?;
        let taken = answers.iter().filter(|answer| **answer == Ok(true)).count();
        let failed = table.nodes.iter().zip(answers);
        let failures =
            failed.filter_map(|(node, answer)| Some(NodeFailure::new(node.name(), answer.err()?)));
        Ok(TakenAway { taken, quorum: table.quorum(), failures: failures.collect() })
    }
}

/// Merges the reports of all nodes on `resources`, which have one name. Fails if fewer than a quorum answer.
pub(crate) async fn inspect<const N: usize>(
    table: &Arc<Table>,
    resources: [Resource; N],
) -> Result<Inspection, LockError> {
    let name = resources.first().map_or("", Resource::name);
    let reports = |node: Asked| {
        let ask = |resource| node.clone().ask(Invocation::inspect(resource), wire::report);
        try_join_all(resources.iter().map(ask))
    };
    let reports = ask_all(table, reports).await?;
    need_quorum(table, &reports).map_err(|failed| LockError::NoQuorum(failed.about(name)))?;
    let nodes = table.nodes.iter().zip(reports).map(|(node, reports)| NodeInspection {
        node: node.name().to_owned(),
        view: reports.map(NodeView::new),
    });
    Ok(Inspection::merge(name, table.quorum(), nodes.collect()))
}

/// Runs `ask` on all nodes concurrently. A separate task does so, because the calls must not time out while the caller
/// goes unpolled.
async fn ask_all<T, F>(
    table: &Arc<Table>,
    ask: impl Fn(Asked) -> F,
) -> Result<Vec<Result<T, NodeError>>, LockError>
where
    T: Send + 'static,
    F: Future<Output = Result<T, NodeError>> + Send + 'static,
{
    if let Some(cause) = table.stopped() {
        return Err(LockError::Stopped(cause));
    }
    let asks =
        join_all((0..table.nodes.len()).map(|index| ask(Asked { table: table.clone(), index })));
    let (tell, told) = oneshot::channel();
    spawn(async move { drop(tell.send(asks.await)) });
    told.await.map_err(|_| LockError::Stopped(ClientStopped::RuntimeEnded))
}

fn need_quorum<T>(table: &Table, answers: &[Result<T, NodeError>]) -> Result<(), NoQuorum> {
    let failure = |(index, answer): (usize, &Result<T, NodeError>)| {
        Some((index, answer.as_ref().err()?.clone()))
    };
    let failures: Vec<_> = answers.iter().enumerate().filter_map(failure).collect();
    let agreed = answers.len() - failures.len();
    if agreed >= table.quorum().size() {
        return Ok(());
    }
    Err(table.no_quorum(Tally { agreed, failures, open: Vec::new() }))
}

/// One node of a client.
#[derive(Clone)]
struct Asked {
    table: Arc<Table>,
    index: usize,
}

impl Asked {
    async fn ask<T>(self, call: Invocation, parse: wire::Parse<T>) -> Result<T, NodeError> {
        let Table { nodes, settings, clock, limits, .. } = &*self.table;
        let (node, deadline) = (&nodes[self.index], clock.now().plus(settings.timing.node_timeout));
        let answer = node.call(node.status().link?.epoch, call, deadline).await;
        let answer = answer.and_then(|answers| parse(&answers));
        answer.inspect_err(|error| telemetry::call_failed(node.name(), error, limits, clock.now()))
    }
}

/// Returns the names in use on a node, and whether the list is complete.
async fn scan(node: Asked, caller: Weak<()>) -> Result<(BTreeSet<String>, bool), NodeError> {
    let prefix = &node.table.settings.key_prefix;
    let ours = |key: String| {
        let name = key.strip_suffix(SEMAPHORE).unwrap_or(&key).strip_prefix(prefix)?;
        Resource::lock(prefix, name).is_ok().then(|| name.to_owned())
    };
    let (mut names, mut cursor) = (BTreeSet::new(), 0);
    for _ in 0..MOST_STEPS {
        let (keys, next) =
            node.clone().ask(Invocation::resources(prefix, cursor), wire::page).await?;
        names.extend(keys.into_iter().filter_map(ours));
        match next {
            None => return Ok((names, true)),
            Some(_) if names.len() >= MOST_NAMES || caller.strong_count() == 0 => break,
            Some(next) => cursor = next,
        }
    }
    Ok((names, false))
}

/// The names that are locked or waited for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resources {
    names: Vec<String>,
    complete: bool,
}

impl Resources {
    /// The names, sorted.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Whether every node was scanned completely. If not, a node has too many keys, and some names may be missing.
    pub fn is_complete(&self) -> bool {
        self.complete
    }
}

/// The state of a resource, both per node and merged.
#[derive(Debug, Clone, PartialEq)]
pub struct Inspection {
    resource: String,
    holder: Option<Holder>,
    readers: Vec<Holder>,
    permits: Vec<Holder>,
    waiters: Vec<Waiter>,
    nodes: Vec<NodeInspection>,
}

impl Inspection {
    fn merge(resource: &str, quorum: Quorum, nodes: Vec<NodeInspection>) -> Self {
        let known: Vec<&NodeView> =
            nodes.iter().filter_map(|node| node.view.as_ref().ok()).collect();
        let holder = leases(known.iter().flat_map(|view| &view.holder), quorum.size()).pop();
        let readers = leases(known.iter().flat_map(|view| &view.readers), quorum.size());
        // A permit may be held unless a quorum lacks it.
        let least = (known.len() + 1).saturating_sub(quorum.size());
        let permits = leases(known.iter().flat_map(|view| &view.permits), least);
        let held_by: BTreeSet<_> =
            holder.iter().chain(&readers).chain(&permits).map(Holder::id).collect();
        let mut places = BTreeMap::<_, &Waiter>::new();
        for waiter in known.iter().flat_map(|view| &view.waiters) {
            let place = places.entry(waiter.id()).or_insert(waiter);
            *place = std::cmp::max_by_key(*place, waiter, |waiter| waiter.number);
        }
        let mut waiters: Vec<_> =
            places.into_values().filter(|it| !held_by.contains(it.id())).cloned().collect();
        waiters.sort_by_key(Waiter::number);
        Self { resource: resource.to_owned(), holder, readers, permits, waiters, nodes }
    }

    /// The name that was asked for.
    pub fn resource(&self) -> &str {
        &self.resource
    }

    /// The exclusive holder: the request that has the votes of a quorum. `None` if the lock is free, or if
    /// [`readers`](Self::readers) hold it.
    pub fn holder(&self) -> Option<&Holder> {
        self.holder.as_ref()
    }

    /// The holders of [shared](crate::LockRequest::shared) leases, the oldest request first. Each node lists at most
    /// 1000.
    pub fn readers(&self) -> &[Holder] {
        &self.readers
    }

    /// The holders of a semaphore's permits, the oldest request first. This includes a request that has most of its
    /// votes and may be about to enter.
    pub fn permits(&self) -> &[Holder] {
        &self.permits
    }

    /// The waiters in order. Each node lists at most its first 1000.
    pub fn waiters(&self) -> &[Waiter] {
        &self.waiters
    }

    /// Each node's own view, in the order in which the nodes were given.
    pub fn nodes(&self) -> &[NodeInspection] {
        &self.nodes
    }
}

/// The holder of a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    id: String,
    ttl: Duration,
    counter: Option<u64>,
}

impl Holder {
    /// The holder id. For an exclusive holder, this is the value of the lock key.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The name of the holder's client; `None` if another Redlock client wrote the key.
    pub fn client_name(&self) -> Option<&str> {
        name_and_time(&self.id).map(|(name, _)| name)
    }

    /// When the holder requested the lock, by its own clock.
    pub fn since(&self) -> Option<SystemTime> {
        since(&self.id)
    }

    /// How many permits the holder has; `None` if it holds a lock.
    pub fn permits(&self) -> Option<u32> {
        uuid_of(&self.id).and(Kind::split(&self.id).0.permits())
    }

    /// The time left on the lease.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// The resource's counter, an upper bound on the holder's fencing token; nodes do not store the token itself. The
    /// counter follows the clock, and rises with later requests and renewals. `None` if no client of this crate has
    /// requested the lock recently.
    pub fn counter(&self) -> Option<u64> {
        self.counter
    }
}

/// A request that is waiting for a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiter {
    id: String,
    number: u64,
    ttl: Duration,
}

impl Waiter {
    /// The waiter's holder id.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The name of the waiter's client.
    pub fn client_name(&self) -> Option<&str> {
        name_and_time(&self.id).map(|(name, _)| name)
    }

    /// When the waiter requested the lock, by its own clock.
    pub fn since(&self) -> Option<SystemTime> {
        since(&self.id)
    }

    /// Whether the waiter wants a [shared](crate::LockRequest::shared) lease.
    pub fn is_shared(&self) -> bool {
        Kind::split(&self.id).0 == Kind::Shared
    }

    /// The waiter's ticket number.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// How long the waiter keeps its place without another keep-alive.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }
}

/// One node's view.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeInspection {
    node: String,
    view: Result<NodeView, NodeError>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct NodeView {
    holder: Option<Holder>,
    readers: Vec<Holder>,
    permits: Vec<Holder>,
    waiting: u64,
    waiters: Vec<Waiter>,
}

impl NodeInspection {
    /// The node's address, without credentials.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// The error, if the node gave no usable answer.
    pub fn error(&self) -> Option<&NodeError> {
        self.view.as_ref().err()
    }

    /// The request that has this node's exclusive vote.
    pub fn holder(&self) -> Option<&Holder> {
        self.view.as_ref().ok()?.holder.as_ref()
    }

    /// The requests that have shared votes on this node, up to 1000.
    pub fn readers(&self) -> &[Holder] {
        self.view.as_ref().map_or(&[], |view| &view.readers)
    }

    /// The requests that have a semaphore's votes on this node, up to 1000.
    pub fn permits(&self) -> &[Holder] {
        self.view.as_ref().map_or(&[], |view| &view.permits)
    }

    /// The number of waiters on this node.
    pub fn waiting(&self) -> u64 {
        self.view.as_ref().map_or(0, |view| view.waiting)
    }

    /// The waiters on this node in order, up to the first 1000.
    pub fn waiters(&self) -> &[Waiter] {
        self.view.as_ref().map_or(&[], |view| &view.waiters)
    }
}

impl NodeView {
    /// Combines a node's reports on a lock and a semaphore.
    fn new(reports: Vec<Report>) -> Self {
        let mut view = Self::default();
        for Report { owner, shared, counter, waiting, line } in reports {
            let vote = |(id, ttl)| Holder { id, ttl, counter };
            view.holder = view.holder.or(owner.map(vote));
            for vote in shared.into_iter().map(vote) {
                if vote.permits().is_some() { &mut view.permits } else { &mut view.readers }
                    .push(vote);
            }
            view.waiting += waiting;
            // Number 0 is not a waiter: it is the holder, in line for a vote that the node forgot.
            let line = line.into_iter().filter(|(_, number, _)| *number > 0);
            view.waiters.extend(line.map(|(id, number, ttl)| Waiter { id, number, ttl }));
        }
        view
    }
}

/// The requests that have at least `least` of these votes, the oldest first.
fn leases<'a>(votes: impl Iterator<Item = &'a Holder>, least: usize) -> Vec<Holder> {
    let mut votes: Vec<_> = votes.collect();
    votes.sort_by_key(|vote| (vote.id(), Reverse(vote.ttl)));
    let lease = |same: &[&Holder]| {
        let counter = same.iter().filter_map(|vote| vote.counter).max();
        Some(Holder { counter, ..(*same.get(least.saturating_sub(1))?).clone() })
    };
    let mut leases: Vec<_> = votes.chunk_by(|a, b| a.id == b.id).filter_map(lease).collect();
    leases.sort_by_key(Holder::since);
    leases
}

fn since(id: &str) -> Option<SystemTime> {
    let millis = name_and_time(id)?.1;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(millis))
}

/// When the next in line may have a lock that is taken away.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TakeAway {
    /// After the holder's remaining ttl. The holder learns of the loss earlier, at its next renewal, so there is never
    /// a second holder. Until the ttl ends, [`Holder::id`] shows a placeholder that begins with `taken away`.
    AfterTtl,
    /// At once. If the old holder is still alive, it keeps working beside the new one until its next renewal fails, for
    /// up to a third of its ttl. Two holders may overlap for that long. Meant for holders that are known to be dead.
    Now,
}

/// The result of taking a lock away.
#[derive(Debug, Clone, PartialEq)]
#[must_use = "a holder that keeps a quorum of the nodes keeps its lease"]
pub struct TakenAway {
    taken: usize,
    quorum: Quorum,
    failures: Vec<NodeFailure>,
}

impl TakenAway {
    /// How many nodes took the vote away. The other nodes failed, or had not voted for this holder.
    pub fn nodes(&self) -> usize {
        self.taken
    }

    /// Whether a quorum took the vote away, which guarantees that the lease is over. Otherwise the lease may survive on
    /// the other nodes; check with [`inspect`](crate::FifoRedlock::inspect).
    pub fn is_quorum(&self) -> bool {
        self.taken >= self.quorum.size()
    }

    /// The nodes that failed, each with its cause. A node that did not answer may still have taken the lock away.
    pub fn failures(&self) -> &[NodeFailure] {
        &self.failures
    }
}
