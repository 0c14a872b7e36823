//! Connections: opening one or using the one that the user supplied, and sending commands.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use redis::{
    AsyncConnectionConfig, Cmd, ErrorKind, Pipeline, ProtocolVersion, PushInfo,
    RedisConnectionInfo, RedisResult, Value,
    aio::{ConnectionManager, MultiplexedConnection, SendError},
    cmd,
};
use tokio::time::timeout;

#[cfg(feature = "tls")]
use super::tls;
use super::{
    codec::{CallNumber, Invocation},
    context::Context,
    error, info,
    socket::{self, Stream},
    timing::CONNECT,
    url::Address,
};
use crate::{
    error::{Cause, Down},
    runtime::{Owned, spawn},
    settings::Credentials,
};

/// More than redis-rs's 50: concurrent calls that wait for room in its buffer lose their order.
const PIPELINE_BUFFER: usize = 8192;

/// Handles a push. It runs on the connection's task, so it must never block or panic.
pub(super) type OnPush = Box<dyn Fn(PushInfo) -> Result<(), SendError> + Send + Sync>;

/// The server that discovery has found.
#[derive(Clone)]
pub(super) enum Endpoint {
    /// A server to which this crate connects.
    Own {
        address: Box<Address>,
        /// In a cluster, the prefix of each key.
        tag: Option<Arc<str>>,
        known_as: KnownAs,
        /// The IP addresses of the host, once it has been resolved.
        resolved: Vec<SocketAddr>,
    },
    /// The server behind a connection that the user has supplied.
    Supplied(ConnectionManager),
}

/// What the sentinels or the shards say of a primary, besides its address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct KnownAs {
    /// The sentinels' configuration epoch, which rises with each failover.
    pub(super) epoch: Option<u64>,
    /// Its run id, or its id in the cluster. Sentinels learn it some seconds after a failover.
    pub(super) process: Option<String>,
}

impl Endpoint {
    pub(super) fn new(address: Address, tag: Option<Arc<str>>, known_as: KnownAs) -> Self {
        Self::Own {
            address: Box::new(address),
            tag,
            known_as,
            resolved: Vec::new(),
        }
    }

    /// A server that is no group's primary, or is only queried.
    pub(super) fn at(address: Address) -> Self {
        Self::new(address, None, KnownAs::default())
    }

    pub(super) fn address(&self) -> Option<&Address> {
        match self {
            Self::Own { address, .. } => Some(address),
            Self::Supplied(_) => None,
        }
    }

    pub(super) fn epoch(&self) -> Option<u64> {
        match self {
            Self::Own { known_as, .. } => known_as.epoch,
            Self::Supplied(_) => None,
        }
    }

    /// Whether the sentinels or shards mean the server that calls itself `process`; `None` if
    /// either side has not said. A host name can pass to another server while the old one runs on.
    pub(super) fn is_process(&self, process: Option<&str>) -> Option<bool> {
        let Self::Own { known_as, .. } = self else {
            return None;
        };
        let meant = known_as.process.as_deref()?;
        Some(meant == process?)
    }

    /// What tells the primaries of a group apart. The address is not enough, because sentinels may
    /// choose one server twice, with another in between.
    pub(super) fn address_and_epoch(&self) -> Option<(&str, Option<u64>)> {
        Some((self.address()?.server(), self.epoch()))
    }

    /// Whether a connection can carry pushes, which needs RESP3.
    pub(super) fn can_push(&self) -> bool {
        let Some(address) = self.address() else {
            return false;
        };
        address.info().redis_settings().protocol().supports_resp3()
    }

    /// Looks the host name up, if there is one. This is not part of connecting, whose timeout is
    /// made for round trips: a resolver may take seconds, and has timeouts of its own.
    pub(super) async fn resolve(&mut self, context: &Context) -> Result<(), Cause> {
        let Self::Own {
            address, resolved, ..
        } = self
        else {
            return Ok(());
        };

        let found = socket::resolve(address, context).await;
        *resolved = found.map_err(|error| Down::Dns(error.to_string()))?;
        Ok(())
    }

    /// Opens a connection for a few commands, without pushes or a handshake.
    pub(super) async fn open(mut self, context: &Context) -> Result<Connection, Cause> {
        self.resolve(context).await?;
        self.open_resolved(context).await
    }

    /// The IP addresses of the host; empty until it has been resolved.
    pub(super) fn resolved(&self) -> &[SocketAddr] {
        match self {
            Self::Own { resolved, .. } => resolved,
            Self::Supplied(_) => &[],
        }
    }

    /// Dials only `ip`, and not the address that answers first.
    pub(super) fn narrow_to(&mut self, ip: SocketAddr) {
        if let Self::Own { resolved, .. } = self {
            *resolved = vec![ip];
        }
    }

    /// Like [`open`](Self::open), for an endpoint that has been resolved already.
    pub(super) async fn open_resolved(&self, context: &Context) -> Result<Connection, Cause> {
        let attempt = self.connect(context, None);
        let Ok(outcome) = timeout(self.connect_timeout(context), attempt).await else {
            return Err(Cause::TimedOut);
        };
        outcome?.ok_or(Cause::Broken)
    }

    /// The timeout for a connection attempt, which allows `node_timeout` per round trip (L6).
    pub(super) fn connect_timeout(&self, context: &Context) -> Duration {
        let node_timeout = context.settings.timing.node_timeout;
        node_timeout.saturating_mul(self.round_trips()).max(CONNECT)
    }

    /// The number of sequential round trips needed to establish a connection.
    fn round_trips(&self) -> u32 {
        // The socket, `HELLO`, `INFO` and the subscription need one each. TLS 1.2 adds two.
        let is_encrypted = self.address().is_some_and(Address::is_encrypted);
        if is_encrypted { 6 } else { 4 }
    }

    /// Opens a connection, which has pushes if there is an `on_push`. Returns `None` if the server
    /// or a proxy refuses the `HELLO` that pushes need.
    pub(super) async fn connect(
        &self,
        context: &Context,
        on_push: Option<OnPush>,
    ) -> Result<Option<Connection>, Cause> {
        match self {
            Self::Own {
                address,
                tag,
                resolved,
                ..
            } => {
                let wants_pushes = on_push.is_some();
                let stream = open_stream(address, resolved, context).await?;
                let login = current_login(address, context);

                match log_in(stream, login, on_push, tag.clone()).await {
                    Ok(connection) => Ok(Some(connection)),
                    Err(error) if wants_pushes && error::refuses_pushes(&error) => Ok(None),
                    Err(error) => Err(error::no_connection(&error)),
                }
            }
            Self::Supplied(manager) => {
                let manager = manager.clone();
                Ok(Some(Connection::Supplied {
                    manager,
                    run_id: None,
                }))
            }
        }
    }
}

/// A connection that many calls share.
#[derive(Clone)]
pub(super) enum Connection {
    /// Made and watched by this crate. It closes with its last handle, even if replies are
    /// outstanding.
    Own {
        multiplexed: MultiplexedConnection,
        /// In a cluster, the prefix that puts all keys in one hash slot.
        tag: Option<Arc<str>>,
        /// The connection's task, which ends when this is dropped. Only the tool reads this field.
        #[cfg_attr(not(feature = "cli"), allow(dead_code))]
        task: Arc<Owned>,
    },
    /// Supplied by the user. The manager reconnects silently, perhaps to a server that has
    /// restarted.
    Supplied {
        manager: ConnectionManager,
        /// The only incarnation of the server whose replies are accepted; `None` during the
        /// handshake.
        run_id: Option<Arc<str>>,
    },
}

impl Connection {
    /// The crate's own connection as redis-rs's type, which stays open until its last handle is
    /// gone.
    #[cfg(feature = "cli")]
    pub(super) fn detach(self) -> Option<MultiplexedConnection> {
        let Self::Own {
            multiplexed, task, ..
        } = self
        else {
            return None;
        };
        std::mem::forget(task);
        Some(multiplexed)
    }

    /// Whether the user supplied this connection.
    pub(super) fn is_supplied(&self) -> bool {
        matches!(self, Self::Supplied { .. })
    }

    /// The prefix of each key; `None` unless the server is in a cluster.
    pub(super) fn tag(&self) -> Option<&str> {
        match self {
            Self::Own { tag, .. } => tag.as_deref(),
            Self::Supplied { .. } => None,
        }
    }

    /// Whether the connection was made for a member of a cluster.
    pub(super) fn is_for_cluster(&self) -> bool {
        self.tag().is_some()
    }

    /// The name that `key` has on this server.
    pub(super) fn key(&self, key: &str) -> String {
        format!("{}{key}", self.tag().unwrap_or_default())
    }

    /// Makes a supplied connection accept replies only from the server process whose run id the
    /// handshake has `found`. Such a connection reconnects silently, so a restart that has lost the
    /// locks would go unnoticed. The crate's own connection ends with the process anyway.
    pub(super) fn tie_to(&mut self, found: Option<&str>) -> Result<(), Cause> {
        let Self::Supplied { run_id, .. } = self else {
            return Ok(());
        };
        let Some(found) = found else {
            return Err(error::unsupported(
                "the server reports no run id, which a supplied connection needs (pass its URL \
                 instead)",
            ));
        };

        *run_id = Some(found.into());
        Ok(())
    }

    /// Sends one command.
    pub(super) async fn request(&self, cmd: &Cmd) -> RedisResult<Value> {
        match self {
            Self::Own { multiplexed, .. } => {
                let reply = multiplexed.clone().send_packed_command(cmd).await?;
                into_result(reply)
            }
            Self::Supplied { .. } => {
                // Only a pipeline can show which incarnation has replied. Box this path, so that it
                // does not enlarge the future of every call.
                let mut replies = Box::pin(self.requests(vec![cmd.clone()])).await?;
                replies.pop().unwrap_or(Ok(Value::Nil))
            }
        }
    }

    /// Runs a script, and loads it if the server has forgotten it.
    pub(super) async fn invoke(&self, invocation: &Invocation) -> RedisResult<Value> {
        let script = invocation.script;
        match self.run(invocation, script.hash()).await {
            Err(error) if error.code() == Some("NOSCRIPT") => {
                // Box this rare path, so that it does not enlarge the future of every call.
                Box::pin(self.load_and_run(script.load(), invocation, script.hash())).await
            }
            reply => reply,
        }
    }

    /// Runs the script that the server knows by `hash`, and accepts only this call's result (S11).
    pub(super) async fn run(&self, invocation: &Invocation, hash: &str) -> RedisResult<Value> {
        let number = CallNumber::draw();
        let call = invocation.encode(hash, self.tag(), number);
        number.accept(self.request(&call).await?)
    }

    /// Like [`run`](Self::run), but loads the script in the same pipeline, so that no flush comes
    /// between the two.
    pub(super) async fn load_and_run(
        &self,
        load: Cmd,
        invocation: &Invocation,
        hash: &str,
    ) -> RedisResult<Value> {
        let number = CallNumber::draw();
        let call = invocation.encode(hash, self.tag(), number);
        let mut replies = self.requests(vec![load, call]).await?.into_iter();
        let loaded = replies.next();
        let reply = replies.next().unwrap_or(Ok(Value::Nil));

        match (loaded, reply) {
            // The failure to load says more than the `NOSCRIPT` that follows from it.
            (Some(Err(load_error)), Err(_)) => Err(load_error),
            (_, reply) => number.accept(reply?),
        }
    }

    /// Sends commands in one round trip. A command that is refused does not hide the replies to the
    /// others.
    pub(super) async fn requests(&self, cmds: Vec<Cmd>) -> RedisResult<Vec<RedisResult<Value>>> {
        let mut pipeline = Pipeline::with_capacity(cmds.len() + 1);
        for cmd in cmds {
            pipeline.add_command(cmd);
        }
        let count = pipeline.len();

        // A supplied connection may have reconnected to another server process. Once the handshake
        // has found a run id, the replies are therefore checked against it.
        let replies = match self.clone() {
            Self::Own {
                mut multiplexed, ..
            } => multiplexed.send_packed_commands(&pipeline, 0, count).await,
            Self::Supplied {
                mut manager,
                run_id: None,
            } => manager.send_packed_commands(&pipeline, 0, count).await,
            Self::Supplied {
                manager,
                run_id: Some(run_id),
            } => send_to_incarnation(manager, pipeline, &run_id).await,
        };
        Ok(replies?.into_iter().map(into_result).collect())
    }
}

/// Sends `pipeline` over a supplied connection, and accepts the replies only from the incarnation
/// `run_id`.
///
/// If another incarnation replies, the commands fail as on a broken connection: they may have run,
/// their replies do not count, and the session ends (S2, S5).
async fn send_to_incarnation(
    mut manager: ConnectionManager,
    mut pipeline: Pipeline,
    run_id: &str,
) -> RedisResult<Vec<Value>> {
    // A pipeline travels over a single connection, so an `INFO` at its end shows who has replied.
    pipeline.add_command(info::command("server"));
    let count = pipeline.len();
    let mut replies = manager.send_packed_commands(&pipeline, 0, count).await?;

    let server = replies.pop();
    let is_same = server.and_then(|server| info::has_run_id(&server, run_id));
    if is_same != Some(true) {
        return Err((ErrorKind::Io, "the server may have restarted").into());
    }
    Ok(replies)
}

/// Converts an error reply, which redis-rs returns as a value, into an `Err`.
fn into_result(reply: Value) -> RedisResult<Value> {
    match reply {
        Value::ServerError(error) => Err(error.into()),
        reply => Ok(reply),
    }
}

/// Opens a socket, with TLS if the address asks for it. The outer error is already classified: a
/// failed TLS handshake, or a missing socket file.
async fn open_stream(
    address: &Address,
    resolved: &[SocketAddr],
    context: &Context,
) -> Result<io::Result<Box<dyn Stream>>, Cause> {
    if address.is_encrypted() {
        #[cfg(feature = "tls")]
        return tls::connect(address, resolved, context).await;

        // The parser refuses such a URL. Check again, so that no password is ever sent unencrypted.
        #[cfg(not(feature = "tls"))]
        return Err(error::unsupported(super::url::NO_TLS_FEATURE));
    }

    let is_unix_socket = address.host().is_none();
    match socket::dial(address, resolved, context).await {
        Err(error) if is_unix_socket && error.kind() == io::ErrorKind::NotFound => {
            Err(Down::NoSocketFile.into())
        }
        stream => Ok(stream),
    }
}

/// The login for one attempt, with the password that is current now.
fn current_login(address: &Address, context: &Context) -> RedisConnectionInfo {
    let mut login = address.info().redis_settings().clone();

    // The callback is for the servers with the data. A sentinel's login is in the URL.
    if let Some(callback) = &context.settings.credentials
        && !address.is_sentinel()
    {
        let Credentials { username, password } = callback.get(&context.node);
        login = login.set_password(password);
        if let Some(username) = username {
            login = login.set_username(username);
        }
    }

    // `CLIENT SETINFO` would double the commands of a look-up. The handshake names the connection.
    login.set_skip_set_lib_name()
}

/// Logs in over `stream`, and spawns the connection's task. If the stream could not be opened,
/// returns that error as redis-rs's, so that all failures are classified alike.
async fn log_in(
    stream: io::Result<Box<dyn Stream>>,
    login: RedisConnectionInfo,
    on_push: Option<OnPush>,
    tag: Option<Arc<str>>,
) -> RedisResult<Connection> {
    // No timeout of redis-rs is needed: every call has its own deadline, and so does the connection
    // attempt.
    let mut config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(PIPELINE_BUFFER);

    // Only pushes need RESP3, which some servers and proxies refuse.
    let mut protocol = ProtocolVersion::RESP2;
    if let Some(on_push) = on_push {
        config = config.set_push_sender(on_push);
        protocol = ProtocolVersion::RESP3;
    }
    // redis-rs hides why the short form of `AUTH` has failed, so `authenticate` sends that itself.
    let is_short = protocol == ProtocolVersion::RESP2 && login.username().is_none();
    let short_password = login.password().filter(|_| is_short);
    let setup = match short_password {
        Some(_) => RedisConnectionInfo::default().set_skip_set_lib_name(),
        None => login.clone(),
    };
    let setup = setup.set_protocol(protocol);

    let (multiplexed, task) =
        MultiplexedConnection::new_with_config(&setup, stream?, config).await?;
    let task = Arc::new(Owned(spawn(task)));
    let connection = Connection::Own {
        multiplexed,
        tag,
        task,
    };

    if let Some(password) = short_password {
        authenticate(&connection, password, login.db()).await?;
    }
    Ok(connection)
}

/// Logs in with only a password, which is all that some proxies accept, and selects the database.
///
/// A server without a password refuses that form, but accepts any password for the user `default`.
/// That is how `HELLO` logs in, so a login that works for a session must work here too.
async fn authenticate(connection: &Connection, password: &str, db: i64) -> RedisResult<()> {
    let mut commands = vec![cmd("AUTH").arg(password).clone()];
    if db != 0 {
        commands.push(cmd("SELECT").arg(db).clone());
    }
    let mut replies = connection.requests(commands).await?.into_iter();

    let mut login = replies.next().unwrap_or(Ok(Value::Nil));
    if login.as_ref().is_err_and(error::has_no_password) {
        login = connection
            .request(cmd("AUTH").arg("default").arg(password))
            .await;
    }
    login.map_err(error::in_login)?;

    replies.next().transpose()?;
    Ok(())
}
