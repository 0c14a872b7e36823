//! Opening a connection.

pub(super) mod push;
mod socket;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use redis::{AsyncConnectionConfig, ProtocolVersion, RedisResult, aio::MultiplexedConnection};

use super::{
    Context,
    address::Address,
    connection::{Connection, Handed, Own},
    encode::SCRIPTS,
    fault,
    health::Health,
    node_clock::VAGUE,
};
use crate::error::NodeError;

use push::listener;

/// More than the driver's 50 slots: concurrent calls that wait for a slot lose their order.
const SLOTS: usize = 8192;

/// The minimum timeout for a connection attempt.
pub(super) const CONNECT: Duration = Duration::from_secs(1);

/// Where connections come from.
pub(super) enum Source {
    Address(Box<Address>),
    Handed(Arc<dyn Handed>),
}

/// A fresh connection.
pub(super) struct Dialled {
    pub(super) connection: Connection,
    /// Records when the connection ends.
    pub(super) health: Arc<Health>,
    /// Whether the connection can carry pushes.
    pub(super) listens: bool,
    /// The database, if it is known.
    pub(super) db: Option<i64>,
    /// The peer address, if the crate opened this connection over TCP.
    pub(super) peer: Option<SocketAddr>,
}

impl Source {
    /// The timeout for a connection attempt, which allows `node_timeout` per round trip (L6).
    pub(super) fn patience(&self, context: &Context) -> Duration {
        let node_timeout = context.config.node_timeout;
        // Over a very slow link, every handshake reads the clock twice.
        node_timeout
            .saturating_mul(self.round_trips() + u32::from(node_timeout > VAGUE))
            .max(CONNECT)
    }

    /// Whether the host name is known to no longer resolve to `peer`.
    pub(super) async fn has_left(&self, peer: SocketAddr) -> bool {
        match self {
            Self::Address(address) => socket::has_left(address, peer).await,
            Self::Handed(_) => false,
        }
    }

    /// The number of sequential round trips needed to establish a connection.
    fn round_trips(&self) -> u32 {
        // One each for the socket, `HELLO`, `INFO` and the subscription.
        let plain = 4;
        match self {
            // TLS 1.2 adds two.
            #[cfg(feature = "tls")]
            Self::Address(address) if address.is_encrypted() => plain + 2,
            // A user's connection sends commands one by one: up to five queries, each script, and the probe.
            Self::Handed(_) => 6 + SCRIPTS as u32,
            _ => plain,
        }
    }

    /// Opens a connection, with support for pushes if `listen` is set. Returns `None` if the server or a proxy refuses
    /// `HELLO`, which pushes require.
    pub(super) async fn dial(
        &self,
        context: &Context,
        listen: bool,
    ) -> Result<Option<Dialled>, NodeError> {
        let address = match self {
            Self::Address(address) => address,
            Self::Handed(handed) => {
                let connection = Connection::Handed(handed.clone());
                return Ok(Some(Dialled {
                    connection,
                    health: Arc::default(),
                    listens: false,
                    db: None,
                    peer: None,
                }));
            }
        };
        let settings = address.info().redis_settings();
        let (wanted, db) = (settings.protocol(), Some(settings.db()));
        let protocol = if listen { wanted } else { ProtocolVersion::RESP2 };
        let listens = protocol.supports_resp3();
        let mut closed = false;
        loop {
            let health = Arc::default();
            let error = match open(address, protocol, context, &health).await? {
                Ok((own, peer)) => {
                    let connection = Connection::Own(own);
                    return Ok(Some(Dialled { connection, health, listens, db, peer }));
                }
                Err(error) => error,
            };
            let refused = fault::no_connection(&error);
            match refused {
                _ if !listens => return Err(refused),
                // A proxy may answer `HELLO` with `NOAUTH` even if the password is right.
                NodeError::WrongServer(_) if error.code() != Some("NOAUTH") => return Err(refused),
                // Some servers answer `HELLO` by closing the connection. So does a server that shuts down, so this is
                // tried twice.
                NodeError::Broken | NodeError::Down(_) if !closed => closed = true,
                _ => return Ok(None),
            }
        }
    }
}

/// The inner error came from the server, and connecting with another protocol version may avoid it.
async fn open(
    address: &Address,
    protocol: ProtocolVersion,
    context: &Context,
    health: &Arc<Health>,
) -> Result<RedisResult<(Own, Option<SocketAddr>)>, NodeError> {
    let mut settings = address.info().redis_settings().clone();
    if let Some(credentials) = &context.config.credentials {
        let (user, password) = credentials.tell();
        settings = settings.set_password(password);
        if !user.is_empty() {
            settings = settings.set_username(user);
        }
    }
    let settings = settings
        .set_protocol(protocol)
        .set_lib_name(env!("CARGO_PKG_NAME"), env!("CARGO_PKG_VERSION"));

    // No driver timeout is needed: every call has its own deadline, and so does the handshake.
    let config =
        AsyncConnectionConfig::new().set_response_timeout(None).set_pipeline_buffer_size(SLOTS);
    let config = if protocol.supports_resp3() {
        config.set_push_sender(listener(context.clone(), health.clone()))
    } else {
        config
    };
    let (stream, peer) = socket::open(address).await?;
    let opened = MultiplexedConnection::new_with_config(&settings, stream, config).await;
    Ok(opened.map(|(connection, driver)| (Own::start(connection, driver), peer)))
}
