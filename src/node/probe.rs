//! What `redlock-fifo doctor` needs of the library: a node's server, found and checked as a client
//! would.
//!
//! A probe joins no term and writes nothing. This is not part of the crate's API.

use std::time::Duration;

use futures::future::join_all;
use redis::aio::MultiplexedConnection;
use tokio::time::timeout;

pub use super::discovery::Sentinels;
use super::{
    codec,
    context::Context,
    discovery::Discovery,
    error,
    failover::{Primary, Task, TermState},
    handshake,
    history::KnownServers,
    info::{self, Replica},
    session::Session,
    transport::Endpoint,
    url::Target,
};
use crate::{
    error::{Cause, WrongServer},
    health::Recovery,
    proto::{
        nodes::{Nodes, Status},
        resource::{Resource, shared_counter, term_keys},
    },
};

/// How many extra connections the probe opens to find out whether an address leads to several
/// servers.
const TRIALS: usize = 8;

const EMPTY_SCRIPT: &str = "return 0";

/// One node, in one of the client's partitions.
#[derive(Debug)]
pub struct Probe {
    /// The node's name.
    pub node: String,
    /// The node's primary, or why a client could not use it.
    pub server: Result<ProbedServer, Cause>,
    /// The node's sentinels, if it has any.
    pub sentinels: Option<Sentinels>,
}

/// A server that has passed the handshake.
#[derive(Debug)]
pub struct ProbedServer {
    /// A connection to the server.
    pub connection: MultiplexedConnection,
    /// The server's host and port, or its socket.
    pub address: String,
    /// The number of the database that the URL names.
    pub db: i64,
    /// The prefix of each key; empty outside a cluster.
    pub tag: String,
    /// How long it took to find the server's IP address.
    pub look_up_time: Duration,
    /// Whether waiters would have to poll the server.
    pub is_polled: bool,
    /// Whether sentinels watch the server.
    pub is_watched: bool,
    /// Why the server refuses writes, if it does.
    pub refusal: Option<Cause>,
    /// Whether the server hides its run id or its replication ids from the client.
    pub hides_replication: bool,
    /// The replicas that the server lists.
    pub replicas: Vec<ProbedReplica>,
    /// If the server serves in terms: the keys of the term record, and how long the primary
    /// lease lasts.
    pub terms: Option<([String; 5], Duration)>,
    /// The key of the counter that all names share if there are fewer than three nodes.
    pub shared_counter: String,
    /// Why the server's votes do not count yet for a new client.
    pub pause: Option<Cause>,
    /// Whether a client has begun the server's term, and so its pause.
    pub is_term_begun: bool,
    /// How many replicas are still syncing, or have stopped acknowledging.
    pub silent_replicas: usize,
    /// What has become of the last failover.
    pub recovery: Option<Recovery>,
    /// Whether the server hides how often replicas have attached.
    pub hides_attachments: bool,
    /// How many shards the server's cluster has; zero outside a cluster.
    pub shards: usize,
    /// Whether sentinels or a cluster name the primary, rather than a plain address.
    pub is_group: bool,
    /// Whether `address_lag` applies to the node.
    pub has_lag: bool,
}

/// A replica, which would serve the clients after a failover.
#[derive(Debug)]
pub struct ProbedReplica {
    /// The replica's host and port.
    pub address: String,
    /// A connection on which the clients' user has logged in and run a script.
    pub connection: Result<MultiplexedConnection, Cause>,
}

/// The connections of a server.
#[derive(Debug)]
pub struct ClientList {
    /// The reply to `CLIENT LIST`.
    pub text: String,
    /// The number of the database that the URL names.
    pub db: i64,
}

/// The key, queue, waiters and counter of the lock `name`, and those of the semaphore. Empty if the
/// name is not valid.
pub fn keys(prefix: &str, name: &str) -> Vec<String> {
    let both = [
        Resource::lock(prefix, name),
        Resource::semaphore(prefix, name),
    ];
    both.iter()
        .flatten()
        .flat_map(Resource::keys)
        .map(str::to_owned)
        .collect()
}

/// Why `command` has failed on a probed server. As in all of the library's errors, the cause has no
/// text that the server may have echoed.
pub fn command_failure(error: &redis::RedisError, command: &str) -> Cause {
    // The server has passed the handshake. So a broken connection or a garbled reply says nothing
    // about its setup, and `NOPERM` may concern a key.
    let is_unavailable = error::is_forbidden(error) || error.code() == Some("ERR");
    if is_unavailable {
        error::missing(error, command)
    } else {
        error::failure(error)
    }
}

pub(crate) async fn probe(target: Target, context: Context) -> Probe {
    let (node, discovery) = (
        target.name(context.index),
        Discovery::new(target, context.clone(), Default::default()),
    );
    let server = match server(&discovery, &context).await {
        Err(Cause::WrongServer(WrongServer::InCluster)) if discovery.enter_cluster() => {
            server(&discovery, &context).await
        }
        server => server,
    };
    Probe {
        node,
        server,
        sentinels: discovery.survey().await,
    }
}

/// The connections of the node's server, if it lists them.
pub(crate) async fn client_list(target: Target, context: Context) -> Option<ClientList> {
    let endpoint = Discovery::new(target, context.clone(), Default::default())
        .find()
        .await
        .ok()?;
    let db = endpoint.address()?.db();
    let mut connection = endpoint.open(&context).await.ok()?.detach()?;
    let text = redis::cmd("CLIENT")
        .arg("LIST")
        .query_async(&mut connection)
        .await
        .ok()?;
    Some(ClientList { text, db })
}

async fn server(discovery: &Discovery, context: &Context) -> Result<ProbedServer, Cause> {
    let asked = context.clock.now();
    let mut endpoint = discovery.find().await?;
    endpoint
        .resolve(context)
        .await
        .map_err(|error| discovery.locate(&endpoint, error))?;
    let look_up_time = context.clock.now().since(asked);
    let known = KnownServers::default();
    let primary = Primary::open(
        &endpoint,
        context.clock.now(),
        0,
        discovery,
        &known,
        context,
    )
    .await;
    let primary = primary.map_err(|error| discovery.locate(&endpoint, error))?;
    let delay = primary.term_lease();
    let task = Task {
        primary: &primary,
        discovery,
        context,
    };
    let term = if delay.is_some() {
        task.inspect().await?
    } else {
        TermState::default()
    };
    // What a new client would make of this server alone.
    let (now, timing) = (context.clock.now(), &context.settings.timing);
    let status = Status {
        session: Ok(primary.session.info(term.takeover)),
        attempt: Some(now),
        resumes: None,
    };
    let pause = Nodes::new(vec![status], timing).grace(0, now);
    let Session {
        found, connection, ..
    } = primary.session;
    let stats = info::command("stats");
    let stats = timeout(
        endpoint.connect_timeout(context),
        connection.request(&stats),
    )
    .await;
    let attachments = found
        .replication
        .as_ref()
        .and_then(|it| info::attachments(it, &stats.ok()?.ok()?));
    let tag = connection.tag().unwrap_or_default().to_owned();
    let (Some(own), Some(address)) = (connection.detach(), endpoint.address()) else {
        return Err(error::unsupported(
            "a supplied connection cannot be examined",
        ));
    };
    let trial = async |_| {
        timeout(
            endpoint.connect_timeout(context),
            handshake::run_id(&endpoint.open_resolved(context).await.ok()?),
        )
        .await
        .ok()?
        .ok()
    };
    if join_all((0..TRIALS).map(trial))
        .await
        .into_iter()
        .flatten()
        .any(|it| it != found.run_id)
    {
        return Err(WrongServer::SeveralServers.into());
    }
    let replicas = found
        .replication
        .iter()
        .flat_map(|replication| &replication.replicas);
    let replicas = join_all(replicas.map(|replica| reach(&endpoint, replica, context))).await;
    Ok(ProbedServer {
        connection: own,
        address: address.server().to_owned(),
        db: address.db(),
        tag,
        look_up_time,
        is_polled: !found.listens,
        is_watched: found.is_watched,
        refusal: found.refusal,
        hides_replication: found.replication.is_none(),
        replicas,
        terms: delay.map(|delay| (term_keys(&context.settings.key_prefix), delay)),
        shared_counter: shared_counter(&context.settings.key_prefix),
        pause,
        is_term_begun: !term.id.is_empty(),
        recovery: term.recovery,
        silent_replicas: found
            .replication
            .iter()
            .map(|it| it.replicas.len() - it.heard_replicas())
            .sum(),
        hides_attachments: attachments.is_none(),
        shards: discovery.shard_count(),
        is_group: discovery.is_group(),
        has_lag: !discovery.has_sentinels(),
    })
}

async fn reach(primary: &Endpoint, replica: &Replica, context: &Context) -> ProbedReplica {
    let log_in = timeout(
        primary.connect_timeout(context),
        log_in(primary, replica, context),
    );
    ProbedReplica {
        address: format!("{}:{}", replica.host, replica.port),
        connection: log_in.await.unwrap_or(Err(Cause::TimedOut)),
    }
}

/// Logs in to a replica and runs a script there. Users and their rights are not replicated.
async fn log_in(
    primary: &Endpoint,
    replica: &Replica,
    context: &Context,
) -> Result<MultiplexedConnection, Cause> {
    let primary = primary.address().ok_or(Cause::Garbled)?;
    let address = primary
        .at(&replica.host, replica.port)
        .ok_or(Cause::Garbled)?;
    let connection = Endpoint::at(address.certified_as(primary.host_name()))
        .open(context)
        .await?;

    let load = redis::cmd("SCRIPT").arg("LOAD").arg(EMPTY_SCRIPT).clone();
    error::required(connection.request(&load).await, "script|load")?;
    let run = redis::cmd("EVALSHA")
        .arg(codec::sha1(EMPTY_SCRIPT))
        .arg(0)
        .clone();
    error::required(connection.request(&run).await, "evalsha")?;

    connection.detach().ok_or(Cause::Garbled)
}
