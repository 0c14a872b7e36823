//! The connections to sentinels and to the members of a cluster, which are kept between look-ups.
//! These servers are called *voters*, because they vote on who the primary is.
//!
//! One address may lead to several sentinels, so it can have several connections: its *lines*. A
//! host name with several IP addresses gets a line for each, so that a silent one hides no other.
//! Lines decide only where the client dials. Voters are counted by their ids.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use redis::{Cmd, Value};
use tokio::time::timeout;

use crate::{
    error::{Cause, Down},
    node::{
        context::Context,
        error,
        transport::{Connection, Endpoint},
        url::Address,
    },
    proto::quorum::NodeIndex,
    runtime::{lock, spawn},
};

/// The connections to sentinels and shards, which all partitions of a client share.
pub(in crate::node) type VoterConnections = Arc<Mutex<BTreeMap<LineId, PendingConnection>>>;

/// A connection that is open, or being opened.
type PendingConnection = Shared<BoxFuture<'static, Result<Connection, Cause>>>;

/// Identifies a line among those of all nodes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::node) struct LineId {
    node: NodeIndex,
    server: String,
    ip: Option<SocketAddr>,
    number: usize,
}

/// One of the connections to an address.
#[derive(Clone, Copy)]
pub(super) struct Line<'a> {
    pub(super) address: &'a Address,
    /// One of the host's IP addresses; `None` for whichever answers first.
    pub(super) ip: Option<SocketAddr>,
    /// Counts the lines to the same place, from 0.
    pub(super) number: usize,
}

impl<'a> Line<'a> {
    pub(super) fn first(address: &'a Address) -> Self {
        Self {
            address,
            ip: None,
            number: 0,
        }
    }

    /// Where the line leads.
    pub(super) fn destination(self) -> (&'a str, Option<SocketAddr>) {
        (self.address.server(), self.ip)
    }
}

/// A command for a voter.
pub(super) struct Query {
    pub(super) command: Cmd,
    /// The permission that the command needs, which an error names.
    pub(super) right: &'static str,
}

/// The lines of one node.
pub(super) struct Lines {
    context: Context,
    connections: VoterConnections,
    /// The IP addresses that each host had when it was last dialled.
    resolved: Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>,
}

impl Lines {
    pub(super) fn new(context: &Context, connections: &VoterConnections) -> Self {
        Self {
            context: context.clone(),
            connections: connections.clone(),
            resolved: Arc::default(),
        }
    }

    /// Returns one line for each server that `address` stands for, as of its last dial. If there are
    /// several, hangs up the line to whichever answered first.
    pub(super) fn refresh<'a>(&self, address: &'a Address) -> Vec<Line<'a>> {
        let server = address.server();
        let mut ips = match lock(&self.resolved).get(server) {
            Some(resolved) if are_several_hosts(resolved) => {
                resolved.iter().copied().map(Some).collect()
            }
            _ => BTreeSet::from([None]),
        };

        // DNS may list only some addresses at a time, so a line to an IP address stays until it fails.
        let is_to_host = |id: &LineId| id.node == self.context.index && id.server == server;
        let mut connections = lock(&self.connections);
        let open = connections.keys().filter(|id| is_to_host(id));
        ips.extend(open.map(|id| id.ip).filter(Option::is_some));
        connections.retain(|id, _| !is_to_host(id) || ips.contains(&id.ip));

        ips.into_iter()
            .map(|ip| Line {
                ip,
                ..Line::first(address)
            })
            .collect()
    }

    /// Sends `queries` over `line` in one round trip, and dials first if necessary. Each query can
    /// fail on its own.
    pub(super) async fn query<const N: usize>(
        &self,
        line: Line<'_>,
        queries: [Query; N],
    ) -> Result<[Result<Value, Cause>; N], Cause> {
        let pending = self.connection(line);
        let was_open = pending.peek().is_some();
        let connection = pending.await?;

        let rights = queries.each_ref().map(|query| query.right);
        let commands = Vec::from(queries.map(|query| query.command));
        let limit = self.context.settings.timing.node_timeout;
        let replies = match timeout(limit, connection.requests(commands)).await {
            Ok(Ok(replies)) => replies,
            Ok(Err(error)) if was_open => return Err(error::failure(&error)),
            // A failure on a new connection may show that the server is not Redis at all.
            Ok(Err(error)) => return Err(error::in_handshake(&error)),
            Err(_) => return Err(Cause::TimedOut),
        };

        let mut outcomes = Vec::with_capacity(N);
        for (reply, right) in replies.into_iter().zip(rights) {
            outcomes.push(error::required(reply, right));
        }
        outcomes.try_into().map_err(|_| Cause::Garbled)
    }

    /// Sends `command` over `line` without dialling. Returns `None` if the line has no connection,
    /// or if no reply comes in time.
    #[cfg(feature = "cli")]
    pub(super) async fn request_if_open(
        &self,
        line: Line<'_>,
        command: &Cmd,
    ) -> Option<redis::RedisResult<Value>> {
        let pending = lock(&self.connections).get(&self.id(line))?.clone();
        let connection = pending.await.ok()?;

        let limit = self.context.settings.timing.node_timeout;
        timeout(limit, connection.request(command)).await.ok()
    }

    /// Forgets the connection of `line`, so that the next query dials anew.
    pub(super) fn hang_up(&self, line: Line<'_>) {
        lock(&self.connections).remove(&self.id(line));
    }

    /// The connection of `line`. Dials if there is none, or if the last attempt has failed.
    fn connection(&self, line: Line<'_>) -> PendingConnection {
        // Leave other nodes' attempts alone, because peeking at one that has panicked panics too.
        let mut connections = lock(&self.connections);
        connections.retain(|id, pending| {
            id.node != self.context.index || !matches!(pending.peek(), Some(Err(_)))
        });

        let entry = connections.entry(self.id(line));
        entry.or_insert_with(|| self.dial(line)).clone()
    }

    /// Starts to open a connection for `line`.
    fn dial(&self, line: Line<'_>) -> PendingConnection {
        let mut endpoint = Endpoint::at(line.address.clone());
        let context = self.context.clone();
        let resolved = self.resolved.clone();
        let LineId { server, ip, .. } = self.id(line);

        // The name is resolved for each dial, because an old IP address may have passed to a stranger.
        let attempt = async move {
            endpoint.resolve(&context).await?;
            lock(&resolved).insert(server, endpoint.resolved().to_vec());
            if let Some(ip) = ip {
                if !endpoint.resolved().contains(&ip) {
                    return Err(Down::Dns(format!("the name no longer leads to {ip}")).into());
                }
                endpoint.narrow_to(ip);
            }
            endpoint.open_resolved(&context).await
        };
        let pending = attempt.boxed().shared();

        // A look-up stops at a majority, so a task of its own finishes the attempt. The slowest
        // server would otherwise be dialled anew each time.
        drop(spawn(pending.clone().map(drop)));
        pending
    }

    fn id(&self, line: Line<'_>) -> LineId {
        LineId {
            node: self.context.index,
            server: line.address.server().to_owned(),
            ip: line.ip,
            number: line.number,
        }
    }
}

/// Whether `now` has a line to a place that `before` lacked, so that another attempt may help.
pub(super) fn has_new_line(before: &[Line<'_>], now: &[Line<'_>]) -> bool {
    let tried: BTreeSet<_> = before.iter().map(|line| line.destination()).collect();
    now.iter().any(|line| !tried.contains(&line.destination()))
}

/// Whether these IP addresses may be of several hosts. One host often has one of each version.
fn are_several_hosts(ips: &[SocketAddr]) -> bool {
    let ipv4_count = ips.iter().filter(|ip| ip.is_ipv4()).count();
    ipv4_count > 1 || ips.len() - ipv4_count > 1
}
