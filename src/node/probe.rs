//! What `redlock-fifo doctor` needs of the library: a node's server, found and checked as a client
//! would.
//!
//! A probe joins no term and writes nothing. This is not part of the crate's API.

use std::time::Duration;

use futures::future::join_all;
use redis::{aio::MultiplexedConnection, cmd};
use tokio::time::timeout;

pub use super::discovery::Sentinels;
use super::{
    codec,
    context::Context,
    discovery::{Discovery, VoterConnections},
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
    error::{Cause, Down, WrongServer},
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
    /// Whether that is because the server tears pushes.
    pub tears_pushes: bool,
    /// Whether sentinels watch the server.
    pub has_sentinels: bool,
    /// Why the server refuses writes, if it does.
    pub refusal: Option<Cause>,
    /// Whether the server hides its run id or its replication ids from the client.
    pub hides_replication: bool,
    /// The replicas that the server lists.
    pub replicas: Vec<ProbedReplica>,
    /// Set if clients allow for a failover of this server.
    pub terms: Option<ProbedTerms>,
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

/// How clients keep track of a replicated server's terms as the primary.
#[derive(Debug)]
pub struct ProbedTerms {
    /// The keys of the term record.
    pub record_keys: [String; 5],
    /// How long the primary lease lasts.
    pub primary_lease: Duration,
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
pub fn keys_of_name(prefix: &str, name: &str) -> Vec<String> {
    let lock = Resource::lock(prefix, name);
    let semaphore = Resource::semaphore(prefix, name);

    let resources = lock.iter().chain(&semaphore);
    resources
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

/// Examines the server and the sentinels of the node `target`.
pub(crate) async fn probe(target: Target, context: Context) -> Probe {
    let discovery = Discovery::new(target, context.clone(), VoterConnections::default());
    let mut server = examine(&discovery, &context).await;

    // Like a client, start over if the address turns out to lead into a cluster.
    if matches!(server, Err(Cause::WrongServer(WrongServer::InCluster))) {
        let has_entered = discovery.enter_cluster();
        if has_entered {
            server = examine(&discovery, &context).await;
        }
    }

    // This explains whatever else has failed.
    if discovery.has_foreign_seed().await {
        server = Err(WrongServer::SeveralServers.into());
    }

    let sentinels = discovery.survey().await;
    Probe {
        node: discovery.name(),
        server,
        sentinels,
    }
}

/// The connections of the node's server, if it lists them.
pub(crate) async fn client_list(target: Target, context: Context) -> Option<ClientList> {
    let discovery = Discovery::new(target, context.clone(), VoterConnections::default());
    let endpoint = discovery.find().await.ok()?;
    // This closes the look-up's connections, which the list would otherwise show.
    drop(discovery);

    let db = endpoint.address()?.db();
    let mut connection = endpoint.open(&context).await.ok()?.detach()?;

    let list = cmd("CLIENT").arg("LIST").clone();
    let text = list.query_async(&mut connection).await.ok()?;
    Some(ClientList { text, db })
}

/// Connects to the node's server as a client would, and gathers what `doctor` reports on it.
async fn examine(discovery: &Discovery, context: &Context) -> Result<ProbedServer, Cause> {
    let look_up_began = context.clock.now();
    let endpoint = look_up(discovery, context).await?;
    let look_up_time = context.clock.now().since(look_up_began);

    let primary = open(&endpoint, discovery, context).await?;
    let primary_lease = primary.term_lease();
    let term = read_term(&primary, discovery, context).await?;
    let pause = pause(&primary, &term, context);
    let attachments = attachments(&primary.session, context).await;

    let Session {
        found,
        connection,
        tears_pushes,
        ..
    } = primary.session;
    let tag = connection.tag().unwrap_or_default().to_owned();
    let supplied_error = || error::unsupported("a supplied connection cannot be examined");
    let connection = connection.detach().ok_or_else(supplied_error)?;
    let address = endpoint.address().ok_or_else(supplied_error)?;

    // Behind a load balancer, two clients could each get a lock from a different server.
    expect_one_server(&endpoint, &found.run_id, context).await?;

    let replicas = match &found.replication {
        Some(replication) => replication.replicas.as_slice(),
        None => &[],
    };
    let silent_replicas = replicas.iter().filter(|replica| !replica.is_heard).count();
    let logins = replicas
        .iter()
        .map(|replica| reach(&endpoint, replica, context));
    let replicas = join_all(logins).await;

    let prefix = &context.settings.key_prefix;
    Ok(ProbedServer {
        connection,
        address: address.server().to_owned(),
        db: address.db(),
        tag,
        look_up_time,
        is_polled: !found.listens,
        tears_pushes,
        has_sentinels: found.has_sentinels,
        refusal: found.refusal,
        hides_replication: found.replication.is_none(),
        replicas,
        terms: primary_lease.map(|primary_lease| ProbedTerms {
            record_keys: term_keys(prefix),
            primary_lease,
        }),
        shared_counter: shared_counter(prefix),
        pause,
        is_term_begun: term.id.is_some(),
        recovery: term.recovery,
        silent_replicas,
        hides_attachments: attachments.is_none(),
        shards: discovery.shard_count(),
        is_group: discovery.is_group(),
        // Two majorities of the sentinels always overlap. An address or a cluster may go on leading
        // to the old primary for a while.
        has_lag: !discovery.has_sentinels(),
    })
}

/// Finds the node's server, and resolves its host name.
async fn look_up(discovery: &Discovery, context: &Context) -> Result<Endpoint, Cause> {
    let mut endpoint = discovery.find().await?;
    match endpoint.resolve(context).await {
        Ok(()) => Ok(endpoint),
        Err(error) => Err(discovery.locate(&endpoint, error)),
    }
}

/// Opens a session to `endpoint`, as a client would that knows no earlier server of the node.
async fn open(
    endpoint: &Endpoint,
    discovery: &Discovery,
    context: &Context,
) -> Result<Primary, Cause> {
    let known = KnownServers::default();
    let session_id = 0;
    let now = context.clock.now();

    let opened = Primary::open(endpoint, now, session_id, discovery, &known, context).await;
    opened.map_err(|error| discovery.locate(endpoint, error))
}

/// Reads the state of the server's term without joining it. A server without terms has the default.
async fn read_term(
    primary: &Primary,
    discovery: &Discovery,
    context: &Context,
) -> Result<TermState, Cause> {
    if primary.term_lease().is_none() {
        return Ok(TermState::default());
    }

    let task = Task {
        primary,
        discovery,
        context,
    };
    task.inspect().await
}

/// Why a new client that had only this server would not count its votes yet.
fn pause(primary: &Primary, term: &TermState, context: &Context) -> Option<Cause> {
    let now = context.clock.now();
    let status = Status {
        session: Ok(primary.info(term.takeover)),
        attempt: Some(now),
        resumes: None,
    };

    let nodes = Nodes::new(vec![status], &context.settings.timing);
    nodes.grace(0, now)
}

/// Reads the server's [attachments](info::attachments); `None` if it hides them, or does not reply.
async fn attachments(session: &Session, context: &Context) -> Option<String> {
    let limit = session.endpoint.connect_timeout(context);
    let command = info::command("stats");
    let reply = timeout(limit, session.connection.request(&command)).await;

    let Ok(Ok(stats)) = reply else {
        return None;
    };
    info::attachments(
        session.found.replication.as_ref()?,
        &info::text(&stats).ok()?,
    )
}

/// Fails if further connections to `endpoint` lead to a server with another `run_id`. Also fails if
/// none of them succeeds, because clients confirm the primary over such connections.
async fn expect_one_server(
    endpoint: &Endpoint,
    run_id: &Option<String>,
    context: &Context,
) -> Result<(), Cause> {
    let mut endpoints = vec![endpoint.clone(); TRIALS];

    // The quickest of a name's IP addresses would hide the others.
    for ip in endpoint.resolved() {
        let mut narrowed = endpoint.clone();
        narrowed.narrow_to(*ip);
        endpoints.push(narrowed);
    }

    let trials = endpoints
        .iter()
        .map(|endpoint| fetch_run_id(endpoint, context));
    let outcomes = join_all(trials).await;

    if outcomes.iter().flatten().any(|found| found != run_id) {
        return Err(WrongServer::SeveralServers.into());
    }
    if outcomes.iter().all(Result::is_err)
        && let Some(Err(failure)) = outcomes.into_iter().next()
    {
        return Err(Down::Unconfirmed(Box::new(failure)).into());
    }
    Ok(())
}

/// The run id of the server that a new connection to `endpoint` leads to.
async fn fetch_run_id(endpoint: &Endpoint, context: &Context) -> Result<Option<String>, Cause> {
    let connection = endpoint.open_resolved(context).await?;

    let limit = endpoint.connect_timeout(context);
    let outcome = timeout(limit, handshake::run_id(&connection)).await;
    outcome.unwrap_or(Err(Cause::TimedOut))
}

/// Tries to use a `replica` of `primary`, within the time limit of a connection attempt.
async fn reach(primary: &Endpoint, replica: &Replica, context: &Context) -> ProbedReplica {
    let limit = primary.connect_timeout(context);
    let outcome = timeout(limit, log_in(primary, replica, context)).await;

    ProbedReplica {
        address: format!("{}:{}", replica.host, replica.port),
        connection: outcome.unwrap_or(Err(Cause::TimedOut)),
    }
}

/// Logs in to a replica and runs a script there. Users and their rights are not replicated, so
/// either may fail although it works on the primary.
async fn log_in(
    primary: &Endpoint,
    replica: &Replica,
    context: &Context,
) -> Result<MultiplexedConnection, Cause> {
    let primary = primary.address().ok_or(Cause::Garbled)?;
    let address = primary.at(&replica.host, replica.port);
    let address = address.ok_or(Cause::Garbled)?;

    // The primary may list the replica by IP address, although certificates have host names.
    let endpoint = Endpoint::at(address.certified_as(primary.host_name()));
    let connection = endpoint.open(context).await?;

    let load = cmd("SCRIPT").arg("LOAD").arg(EMPTY_SCRIPT).clone();
    error::required(connection.request(&load).await, "script|load")?;

    let hash = codec::sha1(EMPTY_SCRIPT);
    let run = cmd("EVALSHA").arg(hash).arg(0).clone();
    error::required(connection.request(&run).await, "evalsha")?;

    connection.detach().ok_or(Cause::Garbled)
}
