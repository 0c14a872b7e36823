//! Clients whose ways to real servers can be made to fail.

use std::path::PathBuf;

use redlock_fifo::{BuildError, FifoRedlock};
use tokio::runtime::{Builder, Runtime};

use test_support::Server;

pub(crate) use super::proxy::{Link, Way};
use crate::clients::{patient, until};

/// A runtime that carries between clients and servers.
pub(crate) fn carrier() -> Runtime {
    let mut builder = Builder::new_multi_thread();
    let builder = builder.worker_threads(2).enable_all();
    builder.build().expect("a runtime")
}

/// Where `server` listens.
pub(crate) fn socket(server: &Server) -> PathBuf {
    let url = server.socket_url();
    url.strip_prefix("redis+unix://").expect("a socket").into()
}

/// A way to `server`, for as long as the carrier lives.
pub(crate) fn link(carrier: &Runtime, server: &Server) -> Link {
    Link::start(carrier, socket(server))
}

/// A client over these ways, whose waiters never give up.
pub(crate) async fn over(links: &[Link]) -> Result<FifoRedlock, BuildError> {
    patient().nodes(links.iter().map(Link::url)).connect().await
}

pub(crate) fn links(carrier: &Runtime, servers: &[Server]) -> Vec<Link> {
    let link = |server| link(carrier, server);
    servers.iter().map(link).collect()
}

/// Breaks all connections over these links, and then carries like that.
pub(crate) async fn cut(links: &[Link], servers: &[Server], next: Way) {
    for (link, server) in links.iter().zip(servers) {
        link.set(Way::Cut);
        // But for the one that asks.
        let clients = || server.text(&["CLIENT", "LIST"]).lines().count();
        until("all are gone", || clients() == 1).await;
        link.set(next);
    }
}
