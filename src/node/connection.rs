//! A connection, either opened by the crate or supplied by the user.

use futures::{FutureExt, future::BoxFuture};
use redis::{
    Cmd, ErrorKind, Pipeline, RedisResult, Value,
    aio::{ConnectionLike, MultiplexedConnection},
};
use std::{
    future::Future,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

/// A connection that many calls share.
#[derive(Clone)]
pub(super) enum Connection {
    /// Made and watched by this crate. It closes with its last handle, even if answers are outstanding.
    Own(MultiplexedConnection),
    /// Supplied by the user. It may reconnect by itself, and may lead to a cluster.
    Handed(Arc<dyn Handed>),
}

/// A type-erased driver connection.
pub(super) trait Handed: Send + Sync {
    fn request<'a>(&'a self, cmd: &'a Cmd) -> BoxFuture<'a, RedisResult<Value>>;
}

impl<C: ConnectionLike + Clone + Send + Sync + 'static> Handed for C {
    fn request<'a>(&'a self, cmd: &'a Cmd) -> BoxFuture<'a, RedisResult<Value>> {
        let request = async {
            let mut connection = self.clone();
            connection.req_packed_command(cmd).await
        };
        // A panic in this user code must not kill the task that runs all calls.
        let request = AssertUnwindSafe(Guarded(Some(request.boxed()))).catch_unwind();
        let panicked = |_| Err((ErrorKind::Io, "the connection panicked").into());
        request.map(move |reply| reply.unwrap_or_else(panicked)).boxed()
    }
}

/// Wraps a user's future, and catches a panic when that future is dropped.
struct Guarded<'a, T>(Option<BoxFuture<'a, T>>);

impl<T> Future for Guarded<'_, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        self.0.as_mut().map_or(Poll::Pending, |future| future.as_mut().poll(cx))
    }
}

impl<T> Drop for Guarded<'_, T> {
    fn drop(&mut self) {
        let _ = catch_unwind(AssertUnwindSafe(|| drop(self.0.take())));
    }
}

impl Connection {
    /// Whether the user supplied this connection.
    pub(super) fn is_handed(&self) -> bool {
        matches!(self, Self::Handed(_))
    }

    /// Sends one command.
    pub(super) async fn request(&self, cmd: &Cmd) -> RedisResult<Value> {
        let reply = match self {
            Self::Own(own) => own.clone().send_packed_command(cmd).await,
            Self::Handed(connection) => connection.request(cmd).await,
        };
        reply.and_then(refused)
    }

    /// Sends commands in one round trip, or one by one if they may be meant for different servers. A command that is
    /// refused does not hide the answers to the others.
    pub(super) async fn requests(&self, cmds: Vec<Cmd>) -> RedisResult<Vec<RedisResult<Value>>> {
        let mut replies = Vec::with_capacity(cmds.len());
        match self {
            Self::Own(own) => {
                let count = cmds.len();
                let mut pipeline = Pipeline::with_capacity(count);
                for cmd in cmds {
                    pipeline.add_command(cmd);
                }
                let mut connection = own.clone();
                let values = connection.send_packed_commands(&pipeline, 0, count).await?;
                replies.extend(values.into_iter().map(refused));
            }
            Self::Handed(_) => {
                for cmd in cmds {
                    match self.request(&cmd).await {
                        Err(error) if error.code().is_none() => return Err(error),
                        reply => replies.push(reply),
                    }
                }
            }
        }
        Ok(replies)
    }
}

/// Converts an error reply, which the driver returns as a value, into an `Err`.
fn refused(value: Value) -> RedisResult<Value> {
    match value {
        Value::ServerError(error) => Err(error.into()),
        value => Ok(value),
    }
}
