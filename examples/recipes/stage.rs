//! What the demos need to stage a scene: failing clients, waits for a state, and a little HTTP.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use redlock_fifo::{FifoRedlock, admin::Handoff};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    net::{TcpListener, TcpStream},
    time::sleep,
};

/// A client that refuses every request at once.
pub(crate) async fn shut_down_client() -> Result<FifoRedlock> {
    let redlock = FifoRedlock::in_memory(1);
    redlock.shutdown(Duration::ZERO).await?;
    Ok(redlock)
}

/// Checks at compile time that a recipe's future is `Send`, as `tokio::spawn` requires.
pub(crate) fn spawnable<F: Future + Send>(recipe: F) -> F {
    recipe
}

/// Ends the lease on `name`, as an operator would.
pub(crate) async fn revoke(redlock: &FifoRedlock, name: &str) -> Result<()> {
    let lock = redlock.admin().inspect(name).await?;
    let holder = lock.holders().first().context("the lock is not held")?;
    assert!(
        redlock
            .admin()
            .revoke(name, holder.id(), Handoff::Now)
            .await?
    );
    Ok(())
}

/// Waits until `name` is held and has this many waiters.
pub(crate) async fn until_waiting(redlock: &FifoRedlock, name: &str, waiters: usize) -> Result<()> {
    let has_them = async || {
        let lock = redlock.admin().inspect(name).await?;
        Ok(!lock.holders().is_empty() && lock.waiters().len() == waiters)
    };
    until(
        &format!("`{name}` has a holder and {waiters} waiters"),
        has_them,
    )
    .await
}

pub(crate) async fn until(what: &str, mut is_so: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    for _ in 0..6000 {
        if is_so().await? {
            return Ok(());
        }
        sleep(Duration::from_millis(10)).await;
    }
    bail!("waited in vain until {what}")
}

/// The server-sent events of a response.
pub(crate) struct Events(Lines<BufReader<TcpStream>>);

impl Events {
    /// Serves `routes` on a free port, and posts to `path`.
    pub(crate) async fn post(routes: axum::Router, path: &str) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        tokio::spawn(axum::serve(listener, routes).into_future());

        let mut stream = TcpStream::connect(address).await?;
        stream
            .write_all(format!("POST {path} HTTP/1.0\r\n\r\n").as_bytes())
            .await?;
        Ok(Self(BufReader::new(stream).lines()))
    }

    pub(crate) async fn next(&mut self) -> Result<String> {
        while let Some(line) = self.0.next_line().await? {
            if let Some(data) = line.strip_prefix("data: ") {
                println!("< {data}");
                return Ok(data.to_owned());
            }
        }
        bail!("the events have ended")
    }
}
