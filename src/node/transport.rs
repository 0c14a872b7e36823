//! Opening a connection.

use std::{future::ready, io, net::SocketAddr, sync::Arc, time::Duration};

use redis::{
    AsyncConnectionConfig, Client, ProtocolVersion, PushInfo, PushKind, RedisFuture, RedisResult,
    aio::{ConnectionManager, MultiplexedConnection, SendError},
    io::{AsyncDNSResolver, tcp::TcpSettings},
};
use tokio::{net::lookup_host, time::timeout};

#[cfg(feature = "tls")]
use super::tls;
use super::{
    Context, codec,
    connection::{Connection, Liveness},
    error,
    url::Address,
};
use crate::{error::NodeError, runtime::Owned};
#[cfg(feature = "test-util")]
use {
    crate::runtime::{Clock, spawn},
    futures::future::BoxFuture,
    tokio::io::DuplexStream,
};

/// More than redis-rs's 50 slots: concurrent calls that wait for a slot lose their order.
const SLOTS: usize = 8192;

/// A peer that does not acknowledge data within this time is considered gone.
#[cfg(any(target_os = "linux", target_os = "android"))]
const USER_TIMEOUT: Duration = Duration::from_secs(2);

/// The minimum timeout for a connection attempt.
pub(super) const CONNECT: Duration = Duration::from_secs(1);

/// Name resolution and byte streams, which are all that tests replace.
#[cfg(feature = "test-util")]
pub(crate) trait Transport: std::fmt::Debug + Send + Sync {
    fn clock(&self) -> Clock;

    fn resolve(&self, name: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>>;

    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<DuplexStream>>;
}

/// The server that a look-up has found.
#[derive(Clone)]
pub(super) enum Endpoint {
    /// In a cluster, each key begins with `tag`.
    Own {
        address: Box<Address>,
        tag: Option<Arc<str>>,
    },
    Supplied(ConnectionManager),
}

/// A fresh connection.
pub(super) struct Dialled {
    pub(super) connection: Connection,
    /// Records when the connection ends.
    pub(super) liveness: Arc<Liveness>,
    /// Whether the connection can carry pushes.
    pub(super) listens: bool,
}

/// What a host name stood for when it was looked up.
#[derive(Clone)]
pub(super) struct Resolved(Vec<SocketAddr>);

impl AsyncDNSResolver for Resolved {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        _: &'b str,
        _: u16,
    ) -> RedisFuture<'a, Box<dyn Iterator<Item = SocketAddr> + Send + 'a>> {
        Box::pin(ready(Ok(Box::new(self.0.iter().copied()) as Box<_>)))
    }
}

impl Endpoint {
    pub(super) fn address(&self) -> Option<&Address> {
        match self {
            Self::Own { address, .. } => Some(address),
            Self::Supplied(_) => None,
        }
    }

    /// The same keys on another server.
    pub(super) fn moved_to(&self, address: Address) -> Self {
        match self {
            Self::Own { tag, .. } => Self::Own { address: Box::new(address), tag: tag.clone() },
            Self::Supplied(_) => self.clone(),
        }
    }

    /// Opens a connection for a few questions, without pushes or a handshake.
    pub(super) async fn open(&self, context: &Context) -> Result<Connection, NodeError> {
        let resolved = self.resolve(context).await?;
        let dialled =
            timeout(self.patience(context), self.dial(context, resolved.as_ref(), 0, false)).await;
        Ok(dialled.unwrap_or(Err(NodeError::TimedOut))?.ok_or(NodeError::Broken)?.connection)
    }

    /// Looks the host name up, if there is one. This is apart from dialling, whose timeout is made for round trips: a
    /// resolver may take seconds, and has timeouts of its own.
    pub(super) async fn resolve(&self, context: &Context) -> Result<Option<Resolved>, NodeError> {
        let Some(host) = self.address().and_then(Address::host_name) else { return Ok(None) };
        match resolve(host, context).await {
            Ok(found) => Ok(Some(Resolved(found))),
            Err(error) => Err(NodeError::Down(format!("DNS: {error}"))),
        }
    }

    /// The timeout for a connection attempt, which allows `node_timeout` per round trip (L6).
    pub(super) fn patience(&self, context: &Context) -> Duration {
        context.settings.timing.node_timeout.saturating_mul(self.round_trips()).max(CONNECT)
    }

    /// The number of sequential round trips needed to establish a connection.
    fn round_trips(&self) -> u32 {
        // One each for the socket, `HELLO`, `INFO` and the subscription.
        let plain = 4;
        // TLS 1.2 adds two.
        if self.address().is_some_and(Address::is_encrypted) { plain + 2 } else { plain }
    }

    /// Opens the connection `epoch`, with support for pushes if `listen` is set. Returns `None` if the server or a proxy
    /// refuses `HELLO`, which pushes require.
    pub(super) async fn dial(
        &self,
        context: &Context,
        resolved: Option<&Resolved>,
        epoch: u64,
        listen: bool,
    ) -> Result<Option<Dialled>, NodeError> {
        let (address, tag) = match self {
            Self::Own { address, tag } => (address, tag),
            Self::Supplied(manager) => {
                let connection = Connection::Supplied { manager: manager.clone(), run_id: None };
                return Ok(Some(Dialled { connection, liveness: Arc::default(), listens: false }));
            }
        };
        let login = address.info().redis_settings();
        let wanted = login.protocol();
        let protocol = if listen { wanted } else { ProtocolVersion::RESP2 };
        let listens = protocol.supports_resp3();
        let liveness = Arc::default();
        match open(address, resolved, protocol, context, epoch, &liveness).await? {
            Ok((own, task)) => Ok(Some(Dialled {
                connection: Connection::Own { own, tag: tag.clone(), _task: task.map(Arc::new) },
                liveness,
                listens,
            })),
            Err(error) if listens && error::refuses_pushes(&error) => Ok(None),
            Err(error) => Err(error::no_connection(&error)),
        }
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

/// Connects once. Returns the connection and, unless redis-rs owns it, its task. The inner error is redis-rs's, and
/// connecting with another protocol version may avoid it.
async fn open(
    address: &Address,
    resolved: Option<&Resolved>,
    protocol: ProtocolVersion,
    context: &Context,
    epoch: u64,
    liveness: &Arc<Liveness>,
) -> Result<RedisResult<(MultiplexedConnection, Option<Owned>)>, NodeError> {
    // No timeout of redis-rs is needed: every call has its own deadline, and so does the connection attempt.
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(SLOTS);
    let config = if protocol.supports_resp3() {
        config.set_push_sender(listener(context.clone(), epoch, liveness.clone()))
    } else {
        config
    };
    let config = match resolved {
        Some(resolved) => config.set_dns_resolver(resolved.clone()),
        None => config,
    };
    let client = client(address, protocol, context)?;
    #[cfg(feature = "test-util")]
    if let Some((transport, Resolved(found))) = context.transport.as_ref().zip(resolved) {
        let open = async {
            let stream = transport.connect(found[0]).await?;
            let login = client.get_connection_info().redis_settings();
            let (own, task) = MultiplexedConnection::new_with_config(login, stream, config).await?;
            Ok((own, Some(Owned(spawn(task)))))
        };
        return Ok(open.await);
    }
    let opened = client.get_multiplexed_async_connection_with_config(&config).await;
    #[cfg(feature = "tls")]
    if let Some(problem) = opened.as_ref().err().and_then(tls::problem) {
        return Err(problem);
    }
    Ok(opened.map(|own| (own, None)))
}

/// A redis-rs client for one attempt, so that each attempt uses the current password and certificate.
fn client(
    address: &Address,
    protocol: ProtocolVersion,
    context: &Context,
) -> Result<Client, NodeError> {
    let mut login = address.info().redis_settings().clone();
    if let Some(credentials) =
        context.settings.credentials.as_ref().filter(|_| !address.is_sentinel())
    {
        let (user, password) = credentials.tell();
        login = login.set_password(password);
        if !user.is_empty() {
            login = login.set_username(user);
        }
    }
    let login = login
        .set_protocol(protocol)
        .set_lib_name(env!("CARGO_PKG_NAME"), env!("CARGO_PKG_VERSION"));
    let info = address.info().clone().set_redis_settings(login).set_tcp_settings(tcp_settings());
    #[cfg(feature = "tls")]
    if address.is_encrypted() {
        return tls::client(info, &context.settings.tls);
    }
    Client::open(info).map_err(|error| error::no_connection(&error))
}

/// Without `nodelay` a slow server costs 40 ms more. Without `linger` of zero, the bytes left in the socket of an
/// abandoned connection are still sent, and run late.
fn tcp_settings() -> TcpSettings {
    let tcp = TcpSettings::default().set_nodelay(true).set_linger_time(Duration::ZERO);
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let tcp = tcp.set_user_timeout(USER_TIMEOUT);
    tcp
}

/// Returns the push handler. It runs on the connection's task, so it must never block or panic.
fn listener(
    context: Context,
    epoch: u64,
    liveness: Arc<Liveness>,
) -> impl Fn(PushInfo) -> Result<(), SendError> + Send + Sync + 'static {
    move |push| {
        match push.kind {
            PushKind::Disconnection => liveness.lose("the connection broke"),
            // A push from a primary that may have been replaced is dropped. The next poll finds its vote.
            PushKind::Message
                if liveness.belief.get().is_none_or(|it| it.covers(context.clock.now())) =>
            {
                if let Some(push) = message(&context.channel, &push).and_then(codec::push) {
                    context.inbox.push((context.index, epoch, push));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Returns the payload if `push` is a message on `channel`.
fn message<'a>(channel: &str, push: &'a PushInfo) -> Option<&'a str> {
    let [on, payload] = push.data.as_slice() else {
        return None;
    };
    if codec::text(on)? == channel { codec::text(payload) } else { None }
}

#[cfg(test)]
mod tests {
    use redis::Value;

    use super::*;

    fn bulk(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    fn push(data: &[&str]) -> PushInfo {
        PushInfo { kind: PushKind::Message, data: data.iter().map(|text| bulk(text)).collect() }
    }

    #[test]
    fn only_messages_on_our_channel_count() {
        assert_eq!(message("c", &push(&["c", "5 6 an id"])), Some("5 6 an id"));
        assert_eq!(message("c", &push(&["d", "5 6 an id"])), None);
        assert_eq!(message("c", &push(&["c"])), None);
        assert_eq!(message("c", &push(&["c", "5 6 x", "more"])), None);
        let unreadable = Value::BulkString(vec![b'1', b' ', 0xff]);
        let data = vec![bulk("c"), unreadable];
        assert_eq!(message("c", &PushInfo { kind: PushKind::Message, data }), None);
    }
}
