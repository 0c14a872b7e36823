//! Lists, inspects and revokes the locks of all clients. Start at [`Admin`].

// These calls bypass the driver, because they do not concern the client's own requests.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::{Duration, SystemTime},
};

use futures::{
    Stream, StreamExt,
    future::{join_all, try_join_all},
    stream::{self, BoxStream},
};
use tokio::sync::oneshot;

use crate::{
    driver::{Table, partitions::Client},
    error::{Cause, Error, ErrorKind, NodeError},
    node::codec::{self, Invocation, NodeReport},
    proto::{
        id::{self, Origin, uuid_of},
        quorum::Quorum,
        request::Tally,
        resource::{Resource, SEMAPHORE},
        timing::LEAST_INTERVAL,
    },
    runtime::spawn,
    telemetry,
};

/// Inspects and revokes the locks of any client. Returned by
/// [`FifoRedlock::admin`](crate::FifoRedlock::admin).
///
/// Each call queries all nodes, and waits at most `node_timeout` for a hung one. If the client is
/// still making its first connections, the call waits for them for at most `connect_timeout`. A
/// name covers both the lock and the semaphore of that name.
///
/// # Examples
///
/// ```
/// # use std::time::Duration;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), redlock_fifo::Error> {
/// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
/// let guard = redlock.lock("deploy", Duration::from_secs(10)).label("release 4.2").await?;
/// let admin = redlock.admin();
/// assert_eq!(admin.list().await?, ["deploy"]);
/// let deploy = admin.inspect("deploy").await?;
/// assert_eq!(deploy.holders()[0].label(), Some("release 4.2"));
/// assert!(deploy.waiters().is_empty());
/// # drop(guard);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Admin {
    pub(crate) client: Arc<Client>,
}

impl Admin {
    /// Returns the names that are locked or waited for on any node that replies, sorted.
    ///
    /// Only names under this client's `key_prefix` are listed, without the prefix. Each node scans
    /// all its keys (`SCAN`) in steps of about a millisecond, so keep this off hot paths.
    ///
    /// The scan reads the first bytes of every string under the prefix, so it is cheaper with a
    /// `key_prefix`. A lock of another Redlock client is listed only if somebody waits for it.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: nothing is changed, and the scans stop.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NoQuorum`] if too few nodes replied, or allowed the user to run `SCAN`.
    /// [`ErrorKind::Stopped`].
    pub async fn list(&self) -> Result<Vec<String>, Error> {
        // The scan runs in a separate task, which stops once this `Arc` is dropped.
        let caller = Arc::new(());
        let scans = self.client.partitions.iter().map(|partition| {
            ask_quorum(&partition.table, |node| scan(node, Arc::downgrade(&caller)))
        });
        let found = try_join_all(scans.collect::<Vec<_>>()).await?;
        let names: BTreeSet<String> = found.into_iter().flatten().flatten().flatten().collect();
        Ok(names.into_iter().collect())
    }

    /// Returns the holders and the waiters of `name`.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: nothing is changed.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NoQuorum`] if too few nodes replied, or while locks are paused after a restart
    /// or a failover: a key may then name a request that does not hold the lock yet.
    /// [`ErrorKind::Stopped`] and [`ErrorKind::InvalidArgument`].
    pub async fn inspect(&self, name: &str) -> Result<Inspection, Error> {
        let (table, prefix) = (
            &self.client.partition_of(name).table,
            &self.client.table.settings.key_prefix,
        );
        let both = async {
            let resources = [
                Resource::lock(prefix, name)?,
                Resource::semaphore(prefix, name)?,
            ];
            let inspection = inspect(table, &resources).await?;
            table.expect_votes().map(|()| inspection)
        };
        both.await.map_err(|kind| kind.for_name(name))
    }

    /// Returns a stream of the holders of `name`: the present ones, then again after each change.
    /// Followers use this to find the leader.
    ///
    /// While it is polled, the stream inspects the lock every `fifo_retry_delay` (200 ms), so it
    /// may skip a short lease. An item shows who held the lock a moment ago; only a guard proves
    /// that a lock is held. If too few nodes reply, the stream yields one error and continues. It
    /// ends after a shutdown, and after any other error.
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// use futures::StreamExt;
    ///
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), redlock_fifo::Error> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// # let _leader = redlock.lock("scheduler", Duration::from_secs(10)).label("10.0.3.7:8080").await?;
    /// let mut leaders = redlock.admin().watch("scheduler");
    /// while let Some(holders) = leaders.next().await {
    ///     let holders = holders.unwrap_or_default();
    ///     println!("the leader is at {:?}", holders.first().and_then(|leader| leader.label()));
    /// #   break;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self, name: impl Into<String>) -> Holders {
        let watcher = Watcher {
            admin: self.clone(),
            name: name.into(),
            last: None,
        };
        let next = |watcher: Option<Watcher>| async { watcher?.next().await };
        Holders(stream::unfold(Some(watcher), next).fuse().boxed())
    }

    /// Ends the lease of the holder `id`, as [`inspect`](Self::inspect) reported it. Returns false
    /// if `id` did not hold `name` at that time.
    ///
    /// Each node compares the id first, so a newer lease is left alone. The holder sees
    /// [`LeaseLost::Revoked`](crate::LeaseLost::Revoked) at its next renewal. `handoff` decides
    /// when the next waiter may get the lock. This cannot remove a waiter from the queue, or
    /// another Redlock client's value that is not UTF-8.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped after its first poll, the lease may be revoked all the same.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::NoQuorum`] if too few nodes replied; the lease may or may not survive.
    /// [`ErrorKind::Stopped`] and [`ErrorKind::InvalidArgument`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use std::time::Duration;
    /// use redlock_fifo::{LeaseLost, admin::Handoff};
    ///
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), redlock_fifo::Error> {
    /// # let redlock = redlock_fifo::FifoRedlock::in_memory(3);
    /// let guard = redlock.lock("deploy", Duration::from_secs(10)).await?;
    /// let admin = redlock.admin();
    /// for holder in admin.inspect("deploy").await?.holders() {
    ///     assert!(admin.revoke("deploy", holder.id(), Handoff::AfterTtl).await?);
    /// }
    /// assert_eq!(guard.lost().await, LeaseLost::Revoked);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn revoke(&self, name: &str, id: &str, handoff: Handoff) -> Result<bool, Error> {
        let (table, prefix) = (
            &self.client.partition_of(name).table,
            &self.client.table.settings.key_prefix,
        );
        let revoke = async {
            let resource = match mode_of(id) {
                Mode::Permits { .. } => Resource::semaphore(prefix, name)?,
                Mode::Exclusive | Mode::Shared => Resource::lock(prefix, name)?,
            };
            let call = Invocation::revoke(&resource, id, handoff == Handoff::Now);
            let answers = ask_all(table, |node| node.ask(call.clone(), codec::revoked)).await?;
            let revoked = answers.iter().filter(|answer| **answer == Ok(true)).count();
            let (tally, needed) = (
                Tally {
                    agreed: revoked,
                    ..tally(&answers)
                },
                table.quorum().size(),
            );
            if revoked < needed && revoked + tally.failures.len() >= needed {
                return Err(table.no_quorum(tally));
            }
            Ok(revoked >= needed)
        };
        revoke.await.map_err(|kind| kind.for_name(name))
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").finish_non_exhaustive()
    }
}

/// When the next waiter may get a lock whose lease is [revoked](Admin::revoke).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Handoff {
    /// After the holder's remaining ttl. The holder learns of the loss earlier, at its next
    /// renewal, so there is never a second holder. Until the ttl ends, [`Admin::inspect`] shows a
    /// [placeholder](RequestInfo::is_revoked).
    AfterTtl,
    /// At once. If the old holder is still alive, it keeps working beside the new one until its
    /// next renewal fails, for up to a third of its ttl. Use this for holders that are known to be
    /// dead.
    Now,
}

/// The holders of a name as they change; see [`Admin::watch`].
#[must_use = "streams do nothing unless polled"]
pub struct Holders(BoxStream<'static, Result<Vec<RequestInfo>, Error>>);

impl Stream for Holders {
    type Item = Result<Vec<RequestInfo>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx)
    }
}

impl fmt::Debug for Holders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Holders")
    }
}

/// The state of a [`Holders`] stream.
struct Watcher {
    admin: Admin,
    name: String,
    /// The last item that was yielded; `None` before the first.
    last: Option<Seen>,
}

#[derive(PartialEq)]
enum Seen {
    HolderIds(Vec<String>),
    NoQuorum,
}

impl Watcher {
    /// The next item, and the watcher unless that item is the last.
    async fn next(mut self) -> Option<(<Holders as Stream>::Item, Option<Self>)> {
        let table = self.admin.client.table.clone();
        loop {
            if self.last.is_some() {
                table
                    .pause(
                        table.settings.timing.fifo_retry_delay.max(LEAST_INTERVAL),
                        false,
                    )
                    .await;
            }
            if table.is_shut_down() {
                return None;
            }
            let holders = self.admin.inspect(&self.name).await.map(|it| it.holders);
            let seen = match &holders {
                Ok(holders) => {
                    Seen::HolderIds(holders.iter().map(|holder| holder.id.clone()).collect())
                }
                Err(error) if matches!(error.kind(), ErrorKind::NoQuorum { .. }) => Seen::NoQuorum,
                Err(_) => return Some((holders, None)),
            };
            if self.last.as_ref() != Some(&seen) {
                self.last = Some(seen);
                return Some((holders, Some(self)));
            }
        }
    }
}

/// The holders and the waiters of a name; see [`Admin::inspect`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inspection {
    holders: Vec<RequestInfo>,
    waiters: Vec<RequestInfo>,
    queue_length: u64,
    nodes: Vec<(String, Result<Self, NodeError>)>,
}

impl Inspection {
    /// The exclusive holder, the readers, or the holders of permits; the oldest request first.
    /// Empty if the lock is free.
    ///
    /// Each node lists at most 1,000. For a semaphore, the list may include a request that has most
    /// of its votes and is about to get its permits.
    pub fn holders(&self) -> &[RequestInfo] {
        &self.holders
    }

    /// The waiters in order. Each node lists at most its first 1,000.
    pub fn waiters(&self) -> &[RequestInfo] {
        &self.waiters
    }

    /// How many requests are waiting, including those beyond the first 1,000.
    pub fn queue_length(&self) -> u64 {
        self.queue_length
    }

    /// Each node's name and its own view, in which the holders are the requests that have its vote.
    /// A node's view has no nodes.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, Result<&Self, &NodeError>)> {
        self.nodes
            .iter()
            .map(|(node, view)| (node.as_str(), view.as_ref()))
    }

    /// One node's view, from its reports on a lock and a semaphore.
    fn of_node(reports: Vec<NodeReport>) -> Self {
        let mut view = Self::default();
        for NodeReport {
            owner,
            shared,
            waiting,
            queue,
        } in reports
        {
            let votes = owner.into_iter().chain(shared);
            view.holders
                .extend(votes.map(|(id, remaining)| RequestInfo {
                    id,
                    ticket: 0,
                    remaining,
                }));
            // Ticket 0 is not a waiter but the holder, queued to regain a vote that the node lost.
            let (listed, queued) = (
                queue.len(),
                queue.into_iter().filter(|(_, ticket, _)| *ticket > 0),
            );
            view.waiters
                .extend(queued.map(|(id, ticket, remaining)| RequestInfo {
                    id,
                    ticket,
                    remaining,
                }));
            view.queue_length += waiting.saturating_sub(listed as u64);
        }
        view.queue_length += view.waiters.len() as u64;
        view
    }

    fn merge(quorum: Quorum, nodes: Vec<(String, Result<Self, NodeError>)>) -> Self {
        let views: Vec<&Self> = nodes
            .iter()
            .filter_map(|(_, view)| view.as_ref().ok())
            .collect();
        let mut votes: Vec<_> = views.iter().flat_map(|view| &view.holders).collect();
        votes.sort_by_key(|vote| (vote.id(), Reverse(vote.remaining)));
        let lease = |same: &[&RequestInfo]| {
            let least = match same.first()?.mode() {
                // A permit may be held unless a quorum lacks it.
                Mode::Permits { .. } => views.len().saturating_sub(quorum.size()),
                Mode::Exclusive | Mode::Shared => quorum.size() - 1,
            };
            same.get(least).copied().cloned()
        };
        let mut holders: Vec<_> = votes
            .chunk_by(|a, b| a.id == b.id)
            .filter_map(lease)
            .collect();
        holders.sort_by_key(RequestInfo::requested_at);

        let mut places = BTreeMap::<_, &RequestInfo>::new();
        for waiter in views.iter().flat_map(|view| &view.waiters) {
            let place = places.entry(waiter.id()).or_insert(waiter);
            *place = std::cmp::max_by_key(*place, waiter, |waiter| waiter.ticket);
        }
        for holder in &holders {
            places.remove(holder.id());
        }
        let mut waiters: Vec<_> = places.into_values().cloned().collect();
        waiters.sort_by_key(|waiter| waiter.ticket);
        let unlisted = views
            .iter()
            .map(|view| view.queue_length - view.waiters.len() as u64)
            .max();
        let queue_length = waiters.len() as u64 + unlisted.unwrap_or(0);
        Self {
            holders,
            waiters,
            queue_length,
            nodes,
        }
    }
}

/// A holder or a waiter, as the nodes know it.
#[derive(Clone, PartialEq, Eq)]
pub struct RequestInfo {
    id: String,
    /// A waiter's ticket.
    ticket: u64,
    remaining: Duration,
}

impl RequestInfo {
    /// The id of the request, which [`revoke`](Admin::revoke) takes. For an exclusive holder, this
    /// is the value of the lock's key.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The [`client_name`](crate::Builder::client_name) of the requesting client; `None` if another
    /// Redlock client wrote the key.
    pub fn client_name(&self) -> Option<&str> {
        Some(Origin::of(&self.id)?.client_name)
    }

    /// The request's [`label`](crate::LockRequest::label), if it has one.
    pub fn label(&self) -> Option<&str> {
        Origin::of(&self.id)?.label
    }

    /// What the request is for.
    pub fn mode(&self) -> Mode {
        mode_of(&self.id)
    }

    /// When the request was made, by its client's clock. A holder may have got the lock much later.
    pub fn requested_at(&self) -> Option<SystemTime> {
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(
            Origin::of(&self.id)?.made.unix_millis,
        ))
    }

    /// The request's [`min_hold`](crate::LockRequest::min_hold), or zero. While that runs,
    /// [`remaining`](Self::remaining) falls whether or not the holder is still working.
    pub fn min_hold(&self) -> Duration {
        Origin::of(&self.id).map_or(Duration::ZERO, |origin| origin.made.min_hold)
    }

    /// The time left on a holder's lease, or on a waiter's place, unless its client renews it.
    pub fn remaining(&self) -> Duration {
        self.remaining
    }

    /// Whether this is the placeholder that keeps the lock closed after [`Handoff::AfterTtl`],
    /// rather than a real holder.
    pub fn is_revoked(&self) -> bool {
        self.id.starts_with(id::TAKEN_AWAY)
    }
}

impl fmt::Debug for RequestInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestInfo")
            .field("client_name", &self.client_name())
            .field("label", &self.label())
            .field("mode", &self.mode())
            .field("remaining", &self.remaining)
            .field("id", &self.id)
            .finish()
    }
}

/// What a [`RequestInfo`] is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Mode {
    /// The lock, for this request alone.
    Exclusive,
    /// The lock, together with other [readers](crate::LockRequest::shared).
    Shared,
    /// Permits of the semaphore.
    #[non_exhaustive]
    Permits {
        /// How many permits the request is for.
        count: u32,
        /// How many permits the semaphore has, according to the request's client.
        total: u32,
    },
}

fn mode_of(id: &str) -> Mode {
    match uuid_of(id).map(|_| id::Kind::split(id).0) {
        None | Some(id::Kind::Exclusive) => Mode::Exclusive,
        Some(id::Kind::Shared) => Mode::Shared,
        Some(id::Kind::Permit { weight, limit }) => Mode::Permits {
            count: weight,
            total: limit,
        },
    }
}

/// Merges the reports of all nodes on `resources`, which share one name.
pub(crate) async fn inspect(
    table: &Arc<Table>,
    resources: &[Resource],
) -> Result<Inspection, ErrorKind> {
    let reports = |node: Asked| {
        let ask = |resource| {
            node.clone()
                .ask(Invocation::inspect(resource), codec::report)
        };
        try_join_all(resources.iter().map(ask))
    };
    let nodes = table.nodes.iter().zip(ask_quorum(table, reports).await?);
    let views = nodes.map(|(node, reports)| {
        let view = reports
            .map(Inspection::of_node)
            .map_err(|cause| node.error(cause));
        (node.name().to_owned(), view)
    });
    Ok(Inspection::merge(table.quorum(), views.collect()))
}

/// Like [`ask_all`], but fails if fewer than a quorum of the nodes reply.
async fn ask_quorum<T, F>(
    table: &Arc<Table>,
    ask: impl Fn(Asked) -> F,
) -> Result<Vec<Result<T, Cause>>, ErrorKind>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Cause>> + Send + 'static,
{
    let answers = ask_all(table, ask).await?;
    match tally(&answers) {
        tally if tally.agreed < table.quorum().size() => Err(table.no_quorum(tally)),
        _ => Ok(answers),
    }
}

/// Runs `ask` on all nodes concurrently. The calls run in a separate task, so that they do not time
/// out while the caller is not polled.
async fn ask_all<T, F>(
    table: &Arc<Table>,
    ask: impl Fn(Asked) -> F,
) -> Result<Vec<Result<T, Cause>>, ErrorKind>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Cause>> + Send + 'static,
{
    table.started().await;
    if table.is_stopped() {
        return Err(ErrorKind::Stopped);
    }
    let asks = join_all((0..table.nodes.len()).map(|index| {
        ask(Asked {
            table: table.clone(),
            index,
        })
    }));
    let (tell, told) = oneshot::channel();
    spawn(async move { drop(tell.send(asks.await)) });
    told.await.map_err(|_| ErrorKind::Stopped)
}

fn tally<T>(answers: &[Result<T, Cause>]) -> Tally {
    let failure =
        |(index, answer): (usize, &Result<T, Cause>)| Some((index, answer.as_ref().err()?.clone()));
    let failures: Vec<_> = answers.iter().enumerate().filter_map(failure).collect();
    Tally {
        agreed: answers.len() - failures.len(),
        failures,
        ..Tally::default()
    }
}

/// One node of a client.
#[derive(Clone)]
struct Asked {
    table: Arc<Table>,
    index: usize,
}

impl Asked {
    async fn ask<T>(self, call: Invocation, parse: codec::Parse<T>) -> Result<T, Cause> {
        let Table {
            nodes,
            settings,
            clock,
            limits,
            ..
        } = &*self.table;
        let (node, deadline) = (
            &nodes[self.index],
            clock.now().plus(settings.timing.node_timeout),
        );
        let answer = node.call(node.status().session?.id, call, deadline).await;
        let answer = answer.and_then(|answers| parse(&answers));
        answer.inspect_err(|error| telemetry::call_failed(node.name(), error, limits, clock.now()))
    }
}

/// Returns the names in use on a node. Stops early if the `caller` is gone.
async fn scan(node: Asked, caller: Weak<()>) -> Result<BTreeSet<String>, Cause> {
    let prefix = &node.table.settings.key_prefix;
    let ours = |key: String| {
        let name = key
            .strip_suffix(SEMAPHORE)
            .unwrap_or(&key)
            .strip_prefix(prefix)?;
        Resource::lock(prefix, name)
            .is_ok()
            .then(|| name.to_owned())
    };
    let (mut names, mut cursor) = (BTreeSet::new(), Some(0));
    while let Some(from) = cursor.filter(|_| caller.strong_count() > 0) {
        let (keys, next) = node
            .clone()
            .ask(Invocation::list(prefix, from), codec::page)
            .await?;
        names.extend(keys.into_iter().filter_map(ours));
        cursor = next;
    }
    Ok(names)
}
