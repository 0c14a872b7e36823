//! Connections: resolving a host name, opening a connection or using the one that the user
//! supplied, and sending commands.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::future::select_ok;
use redis::{
    AsyncConnectionConfig, Cmd, ConnectionAddr, ErrorKind, Pipeline, ProtocolVersion, PushInfo,
    RedisConnectionInfo, RedisResult, Value,
    aio::{ConnectionManager, MultiplexedConnection, SendError},
};
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, lookup_host},
    time::timeout,
};

#[cfg(any(target_os = "linux", target_os = "android"))]
use super::timing::USER_TIMEOUT;
#[cfg(feature = "tls")]
use super::tls;
use super::{codec::Invocation, context::Context, error, info, timing::CONNECT, url::Address};
use crate::{
    error::{Cause, Down},
    runtime::{Owned, Rng, spawn},
    settings::Credentials,
};

/// More than redis-rs's 50: concurrent calls that wait for room in its buffer lose their order.
const PIPELINE_BUFFER: usize = 8192;

/// Handles a push. It runs on the connection's task, so it must never block or panic.
pub(super) type OnPush = Box<dyn Fn(PushInfo) -> Result<(), SendError> + Send + Sync>;

/// The server that discovery has found.
#[derive(Clone)]
pub(super) enum Endpoint {
    Own {
        address: Box<Address>,
        /// In a cluster, the prefix of each key.
        tag: Option<Arc<str>>,
        known_as: KnownAs,
        /// The IP addresses of the host, once it has been resolved.
        resolved: Vec<SocketAddr>,
    },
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

/// A socket, with or without TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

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
        Some(known_as.process.as_deref()? == process?)
    }

    /// What tells the primaries of a group apart. Sentinels may choose one server twice, with
    /// another in between.
    pub(super) fn identity(&self) -> Option<(&str, Option<u64>)> {
        Some((self.address()?.server(), self.epoch()))
    }

    /// Whether a connection can carry pushes, which needs RESP3.
    pub(super) fn can_push(&self) -> bool {
        self.address()
            .is_some_and(|it| it.info().redis_settings().protocol().supports_resp3())
    }

    /// Opens a connection for a few commands, without pushes or a handshake.
    pub(super) async fn open(mut self, context: &Context) -> Result<Connection, Cause> {
        self.resolve(context).await?;
        self.open_resolved(context).await
    }

    /// Like [`open`](Self::open), but dials a random one of the host's IP addresses, not the one
    /// that answers first.
    pub(super) async fn open_any(mut self, context: &Context) -> Result<Connection, Cause> {
        self.resolve(context).await?;
        if let Self::Own { resolved, .. } = &mut self {
            *resolved = Vec::from_iter(resolved.iter().copied().min_by_key(|_| Rng.uuid()));
        }
        self.open_resolved(context).await
    }

    pub(super) async fn open_resolved(&self, context: &Context) -> Result<Connection, Cause> {
        let opened = timeout(self.connect_timeout(context), self.connect(context, None)).await;
        opened.unwrap_or(Err(Cause::TimedOut))?.ok_or(Cause::Broken)
    }

    /// Looks the host name up, if there is one. This is not part of connecting, whose timeout is
    /// made for round trips: a resolver may take seconds, and has timeouts of its own.
    pub(super) async fn resolve(&mut self, context: &Context) -> Result<(), Cause> {
        if let Self::Own {
            address, resolved, ..
        } = self
            && let Some(host) = address.host()
        {
            let found = match address.ip().or(host.0.parse().ok()) {
                Some(ip) => Ok(vec![(ip, host.1).into()]),
                None => resolve(host, context).await,
            };
            *resolved = found.map_err(|error| Down::Dns(error.to_string()))?;
        }
        Ok(())
    }

    /// The timeout for a connection attempt, which allows `node_timeout` per round trip (L6).
    pub(super) fn connect_timeout(&self, context: &Context) -> Duration {
        context
            .settings
            .timing
            .node_timeout
            .saturating_mul(self.round_trips())
            .max(CONNECT)
    }

    /// The number of sequential round trips needed to establish a connection.
    fn round_trips(&self) -> u32 {
        // One each for the socket, `HELLO`, `INFO` and the subscription.
        let plain = 4;
        // TLS 1.2 adds two.
        if self.address().is_some_and(Address::is_encrypted) {
            plain + 2
        } else {
            plain
        }
    }

    /// Opens a connection. Returns `None` if pushes are wanted, but the server or a proxy refuses
    /// the `HELLO` that they need.
    pub(super) async fn connect(
        &self,
        context: &Context,
        on_push: Option<OnPush>,
    ) -> Result<Option<Connection>, Cause> {
        let (address, tag, resolved) = match self {
            Self::Own {
                address,
                tag,
                resolved,
                ..
            } => (address, tag.clone(), resolved),
            Self::Supplied(manager) => {
                return Ok(Some(Connection::Supplied {
                    manager: manager.clone(),
                    run_id: None,
                }));
            }
        };
        let wants_pushes = on_push.is_some();
        match open(address, resolved, on_push, context).await? {
            Ok((own, task)) => Ok(Some(Connection::Own {
                own,
                tag,
                task: Arc::new(task),
            })),
            Err(error) if wants_pushes && error::refuses_pushes(&error) => Ok(None),
            Err(error) => Err(error::no_connection(&error)),
        }
    }
}

/// A connection that many calls share.
#[derive(Clone)]
pub(super) enum Connection {
    /// Made and watched by this crate. It closes with its last handle, even if replies are
    /// outstanding.
    Own {
        own: MultiplexedConnection,
        /// In a cluster, the prefix that puts all keys in one hash slot.
        tag: Option<Arc<str>>,
        /// Only kept, unless the tool detaches it.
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
        let Self::Own { own, task, .. } = self else {
            return None;
        };
        std::mem::forget(task);
        Some(own)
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

    /// The name that `key` has on this server.
    pub(super) fn key(&self, key: &str) -> String {
        format!("{}{key}", self.tag().unwrap_or_default())
    }

    /// Ties the connection to the incarnation that the handshake found. The crate's own connection
    /// ends with that incarnation anyway.
    pub(super) fn tie_to(&mut self, found: Option<&str>) -> Result<(), Cause> {
        if let Self::Supplied { run_id, .. } = self {
            let missing = "the server reports no run id, which a supplied connection needs (pass its URL instead)";
            *run_id = Some(found.ok_or_else(|| error::unsupported(missing))?.into());
        }
        Ok(())
    }

    /// Sends one command.
    pub(super) async fn request(&self, cmd: &Cmd) -> RedisResult<Value> {
        match self {
            Self::Own { own, .. } => own.clone().send_packed_command(cmd).await.and_then(refused),
            Self::Supplied { .. } => {
                // Box this path, so that it does not enlarge the future of every call.
                let mut replies = Box::pin(self.requests(vec![cmd.clone()])).await?;
                replies.pop().unwrap_or(Ok(Value::Nil))
            }
        }
    }

    /// Runs a script, and loads it if the server has forgotten it.
    pub(super) async fn invoke(&self, invocation: &Invocation) -> RedisResult<Value> {
        let call = invocation.encode(invocation.script.hash(), self.tag());
        match self.request(&call).await {
            Err(error) if error.code() == Some("NOSCRIPT") => {
                // Box this rare path, so that it does not enlarge the future of every call.
                Box::pin(self.load_and_run(invocation.script.load(), call)).await
            }
            reply => reply,
        }
    }

    /// Loads a script and calls it in one pipeline, so that no flush comes between the two.
    pub(super) async fn load_and_run(&self, load: Cmd, call: Cmd) -> RedisResult<Value> {
        let mut replies = self.requests(vec![load, call]).await?.into_iter();
        let (loaded, reply) = (replies.next(), replies.next().unwrap_or(Ok(Value::Nil)));
        // If the script failed to load, report that error instead of the resulting `NOSCRIPT`.
        reply.map_err(|error| loaded.and_then(Result::err).unwrap_or(error))
    }

    /// Sends commands in one round trip. A command that is refused does not hide the replies to the
    /// others.
    ///
    /// A pipeline travels over a single connection, so an `INFO` at its end shows which incarnation
    /// has replied. If that is another incarnation, the commands fail as on a broken connection:
    /// they may have run, their replies do not count, and the session ends (S2, S5).
    pub(super) async fn requests(&self, cmds: Vec<Cmd>) -> RedisResult<Vec<RedisResult<Value>>> {
        let mut pipeline = Pipeline::with_capacity(cmds.len() + 1);
        for cmd in cmds {
            pipeline.add_command(cmd);
        }
        let values = match self.clone() {
            Self::Own { mut own, .. } => {
                own.send_packed_commands(&pipeline, 0, pipeline.len())
                    .await?
            }
            Self::Supplied {
                mut manager,
                run_id,
            } => {
                if run_id.is_some() {
                    pipeline.add_command(info::command("server"));
                }
                let mut values = manager
                    .send_packed_commands(&pipeline, 0, pipeline.len())
                    .await?;
                if let Some(run_id) = run_id
                    && !values
                        .pop()
                        .is_some_and(|server| info::has_run_id(&server, &run_id))
                {
                    return Err((ErrorKind::Io, "the server may have restarted").into());
                }
                values
            }
        };
        Ok(values.into_iter().map(refused).collect())
    }
}

/// Converts an error reply, which redis-rs returns as a value, into an `Err`.
fn refused(value: Value) -> RedisResult<Value> {
    match value {
        Value::ServerError(error) => Err(error.into()),
        value => Ok(value),
    }
}

#[cfg_attr(not(feature = "test-util"), allow(unused_variables))]
async fn resolve(host: (&str, u16), context: &Context) -> io::Result<Vec<SocketAddr>> {
    #[cfg(feature = "test-util")]
    if let Some(transport) = &context.transport {
        return transport.resolve(host.0).await;
    }
    Ok(lookup_host(host).await?.collect())
}

/// Connects once, and returns the connection and its task. The inner error is redis-rs's, and
/// connecting with another protocol version may avoid it.
async fn open(
    address: &Address,
    resolved: &[SocketAddr],
    on_push: Option<OnPush>,
    context: &Context,
) -> Result<RedisResult<(MultiplexedConnection, Owned)>, Cause> {
    // No timeout of redis-rs is needed: every call has its own deadline, and so does the connection
    // attempt.
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(PIPELINE_BUFFER);
    let (config, protocol) = match on_push {
        Some(on_push) => (config.set_push_sender(on_push), ProtocolVersion::RESP3),
        None => (config, ProtocolVersion::RESP2),
    };
    let dial = || dial(address, resolved, context);
    let stream = match address.is_encrypted() {
        #[cfg(feature = "tls")]
        true => tls::connect(address, dial, context).await?,
        _ => dial().await,
    };
    let open = async {
        let login = login(address, context).set_protocol(protocol);
        let (own, task) = MultiplexedConnection::new_with_config(&login, stream?, config).await?;
        Ok((own, Owned(spawn(task))))
    };
    Ok(open.await)
}

/// The login for one attempt, with the password that is current now.
fn login(address: &Address, context: &Context) -> RedisConnectionInfo {
    let mut login = address.info().redis_settings().clone();
    if let Some(credentials) = context
        .settings
        .credentials
        .as_ref()
        .filter(|_| !address.is_sentinel())
    {
        let Credentials { username, password } = credentials.get(&context.node);
        login = login.set_password(password);
        if let Some(username) = username {
            login = login.set_username(username);
        }
    }
    // `CLIENT SETINFO` would double the commands of a look-up. The handshake names the connection.
    login.set_skip_set_lib_name()
}

/// Opens a socket to the first of the `resolved` addresses that answers.
#[cfg_attr(not(feature = "test-util"), allow(unused_variables))]
async fn dial(
    address: &Address,
    resolved: &[SocketAddr],
    context: &Context,
) -> io::Result<Box<dyn Stream>> {
    match (address.info().addr(), resolved) {
        #[cfg(unix)]
        (ConnectionAddr::Unix(path), _) => {
            Ok(Box::new(tokio::net::UnixStream::connect(path).await?))
        }
        (_, []) => Err(io::Error::new(
            io::ErrorKind::NotFound,
            "the host has no address",
        )),
        _ => {
            #[cfg(feature = "test-util")]
            if let Some(transport) = &context.transport {
                return Ok(Box::new(transport.connect(resolved[0]).await?));
            }
            let attempts = resolved.iter().map(|it| Box::pin(TcpStream::connect(*it)));
            let (stream, _) = select_ok(attempts).await?;
            configure(&SockRef::from(&stream))?;
            Ok(Box::new(stream))
        }
    }
}

/// Without `nodelay` a slow server costs 40 ms more. Without `linger` of zero, the bytes left in
/// the socket of an abandoned connection are still sent, and run late.
fn configure(socket: &SockRef<'_>) -> io::Result<()> {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    socket.set_tcp_user_timeout(Some(USER_TIMEOUT))?;
    socket.set_tcp_nodelay(true)?;
    socket.set_linger(Some(Duration::ZERO))
}
