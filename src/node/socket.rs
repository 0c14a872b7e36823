//! Host names and sockets: the byte stream below a connection.

use std::{io, net::SocketAddr, time::Duration};

use futures::future::select_ok;
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

#[cfg(any(target_os = "linux", target_os = "android"))]
use super::timing::USER_TIMEOUT;
use super::{context::Context, resolver, url::Address};

/// A socket, with or without TLS.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The IP addresses of `address`, with its port. A Unix socket has none.
#[cfg_attr(not(feature = "test-util"), allow(unused_variables))]
pub(super) async fn resolve(address: &Address, context: &Context) -> io::Result<Vec<SocketAddr>> {
    let Some((host, port)) = address.host() else {
        return Ok(Vec::new());
    };
    if let Some(ip) = address.resolved_ip().or(host.parse().ok()) {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }

    #[cfg(feature = "test-util")]
    if let Some(transport) = &context.transport {
        return transport.resolve(host).await;
    }

    resolver::resolve(host, port).await
}

/// Opens the Unix socket at `address`, or else a socket to the first of the `resolved` addresses
/// that answers.
#[cfg_attr(not(all(unix, feature = "test-util")), allow(unused_variables))]
pub(super) async fn dial(
    address: &Address,
    resolved: &[SocketAddr],
    context: &Context,
) -> io::Result<Box<dyn Stream>> {
    #[cfg(unix)]
    if let redis::ConnectionAddr::Unix(path) = address.info().addr() {
        let stream = tokio::net::UnixStream::connect(path).await?;
        return Ok(Box::new(stream));
    }

    let Some(first) = resolved.first() else {
        return Err(io::Error::new(
            io::ErrorKind::NotFound,
            "the host has no address",
        ));
    };

    #[cfg(feature = "test-util")]
    if let Some(transport) = &context.transport {
        let stream = transport.connect(*first).await?;
        return Ok(Box::new(stream));
    }

    let attempts = resolved.iter().map(|ip| Box::pin(TcpStream::connect(*ip)));
    let (stream, _) = select_ok(attempts).await?;
    configure(&SockRef::from(&stream))?;
    Ok(Box::new(stream))
}

/// Sets the options of a TCP socket.
fn configure(socket: &SockRef<'_>) -> io::Result<()> {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    socket.set_tcp_user_timeout(Some(USER_TIMEOUT))?;

    // Without this option, a slow server costs 40 ms more.
    socket.set_tcp_nodelay(true)?;

    // The bytes left in an abandoned socket would otherwise still be sent, and run late.
    socket.set_linger(Some(Duration::ZERO))
}
