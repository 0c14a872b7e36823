//! Sockets to servers.

use std::{
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    thread,
    time::Duration,
};

use futures::future::select_ok;
use redis::{ConnectionAddr, aio::AsyncStream, io::tcp::socket2::SockRef};
use tokio::{
    net::TcpStream,
    sync::oneshot::{self, error::TryRecvError},
};

use crate::{
    error::NodeError,
    node::{address::Address, fault},
};

/// A peer that does not acknowledge data within this time is considered gone.
#[cfg(any(target_os = "linux", target_os = "android"))]
const USER_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection of any kind.
pub(super) type Stream = Box<dyn AsyncStream + Send + Unpin>;

/// Connects to `address`. For TCP, also returns the peer address.
pub(super) async fn open(address: &Address) -> Result<(Stream, Option<SocketAddr>), NodeError> {
    match address.info().addr() {
        ConnectionAddr::Tcp(host, port) => {
            let stream =
                tcp(address, host, *port).await.map_err(|error| fault::no_socket(&error))?;
            let peer = stream.peer_addr().ok();
            #[cfg(feature = "tls")]
            if address.is_encrypted() {
                // Never fall back to an unencrypted connection.
                let lacking = || NodeError::Down("TLS is not set up".to_owned());
                let tls = address.tls().ok_or_else(lacking)?;
                return Ok((Box::new(tls.over(host, stream).await?), peer));
            }
            Ok((Box::new(stream), peer))
        }
        #[cfg(unix)]
        ConnectionAddr::Unix(path) => match tokio::net::UnixStream::connect(path).await {
            Ok(stream) => Ok((Box::new(stream), None)),
            Err(error) => Err(fault::no_socket(&error)),
        },
        _ => Err(NodeError::Down("this socket type is not supported on this platform".to_owned())),
    }
}

/// Whether the host of `address` no longer resolves to `peer`. A look-up that fails proves nothing.
pub(super) async fn has_left(address: &Address, peer: SocketAddr) -> bool {
    let ConnectionAddr::Tcp(host, port) = address.info().addr() else {
        return false;
    };
    // A connection to 0.0.0.0 reaches this machine under another address.
    let is_peer = |found: &SocketAddr| found.ip() == peer.ip() || found.ip().is_unspecified();
    resolve(address, host, *port).await.is_ok_and(|found| !found.iter().any(is_peer))
}

async fn tcp(address: &Address, host: &str, port: u16) -> io::Result<TcpStream> {
    first(resolve(address, host, port).await?.into_iter()).await
}

async fn resolve(address: &Address, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let found = look_up(address, host.to_owned(), port).await?;
    address.look_over(&found);
    Ok(found)
}

/// Resolves `host`. The system resolver blocks and cannot be cancelled, so it would hold up shutdown on a runtime
/// thread. Look-ups therefore run on a dedicated thread, one at a time. If a look-up outlasts its connection attempt,
/// the next attempt uses the result.
async fn look_up(address: &Address, host: String, port: u16) -> io::Result<Vec<SocketAddr>> {
    let hangs = || io::Error::other("the host name is still being looked up");
    let mut in_flight = address.look_up().try_lock().map_err(|_| hangs())?;
    if let Some(told) = &mut *in_flight {
        match told.try_recv() {
            Err(TryRecvError::Empty) => return Err(hangs()),
            Ok(found) => {
                *in_flight = None;
                return found;
            }
            // The look-up thread panicked.
            Err(TryRecvError::Closed) => {}
        }
    }
    let (tell, told) = oneshot::channel();
    let look_up = move || {
        let found = (host.as_str(), port).to_socket_addrs();
        let _ = tell.send(found.map(Iterator::collect));
    };
    thread::Builder::new().spawn(look_up)?;
    let found = in_flight.insert(told).await;
    *in_flight = None;
    found.map_err(|_| hangs())?
}

/// Tries all `addresses` concurrently, and returns the first connection that succeeds.
async fn first(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    let attempts: Vec<_> = addresses.map(|address| Box::pin(connect(address))).collect();
    if attempts.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "no address found for the host"));
    }
    Ok(select_ok(attempts).await?.0)
}

/// Without `nodelay` a slow server costs 40 ms more. Without `linger` of zero, the bytes left in the socket of an
/// abandoned connection are still sent, and run late.
async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let socket = SockRef::from(&stream);
    socket.set_linger(Some(Duration::ZERO))?;
    #[cfg(any(target_os = "linux", target_os = "android"))]
    socket.set_tcp_user_timeout(Some(USER_TIMEOUT))?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_socket_sends_at_once_and_leaves_nothing_behind() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        let address = Address::parse(0, "redis://localhost").expect("an address");
        let stream = tcp(&address, "127.0.0.1", port).await.expect("connected");
        assert!(stream.nodelay().expect("set"));
        let socket = SockRef::from(&stream);
        assert_eq!(socket.linger().expect("set"), Some(Duration::ZERO));
        #[cfg(any(target_os = "linux", target_os = "android"))]
        assert_eq!(socket.tcp_user_timeout().expect("set"), Some(USER_TIMEOUT));
    }

    #[tokio::test]
    async fn a_slow_look_up_is_not_started_again_and_the_next_attempt_has_what_it_finds() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        // This name never resolves.
        let (host, address) = ("no.invalid", Address::parse(0, "redis://no.invalid"));
        let address = address.expect("an address");
        let (finds, in_flight) = oneshot::channel();
        *address.look_up().try_lock().expect("free") = Some(in_flight);
        let refused = tcp(&address, host, port).await.expect_err("refused");
        assert!(refused.to_string().contains("looked up"), "{refused}");
        finds.send(listener.local_addr().map(|found| vec![found])).expect("awaited");
        tcp(&address, host, port).await.expect("connected");
    }

    #[tokio::test]
    async fn a_name_has_left_a_peer_only_if_it_resolves_to_others() {
        let address = Address::parse(0, "redis://no.invalid").expect("an address");
        let [old, new] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 6379)));
        let failed = Err(io::ErrorKind::TimedOut.into());
        for (found, left) in [(Ok(vec![new]), true), (Ok(vec![new, old]), false), (failed, false)] {
            let (finds, in_flight) = oneshot::channel();
            finds.send(found).expect("awaited");
            *address.look_up().try_lock().expect("free") = Some(in_flight);
            assert_eq!(has_left(&address, old).await, left);
        }
    }

    #[tokio::test]
    async fn all_addresses_of_a_name_are_tried() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let listens = listener.local_addr().expect("an address");
        let nobody = SocketAddr::from(([127, 0, 0, 2], listens.port()));
        for addresses in [[nobody, listens], [listens, nobody]] {
            let stream = first(addresses.into_iter()).await.expect("connected");
            assert_eq!(stream.peer_addr().expect("connected"), listens);
        }
        assert!(first([nobody, nobody].into_iter()).await.is_err());
        assert!(first([].into_iter()).await.is_err());
    }
}
