//! A connection, either opened by the crate or supplied by the user.

use std::sync::Arc;

use redis::{
    Cmd, ErrorKind, Pipeline, RedisResult, Value,
    aio::{ConnectionManager, MultiplexedConnection},
};

use super::handshake::{info, is_from_run};
use crate::error::WrongServer;

/// A connection that many calls share.
#[derive(Clone)]
pub(super) enum Connection {
    /// Made and watched by this crate. It closes with its last handle, even if answers are outstanding.
    Own(MultiplexedConnection),
    /// Supplied by the user. The manager reconnects without a word, perhaps to a server that has restarted.
    Supplied {
        manager: ConnectionManager,
        /// The only run of the server whose answers are accepted; `None` during the handshake.
        run_id: Option<Arc<str>>,
    },
}

impl Connection {
    /// Whether the user supplied this connection.
    pub(super) fn is_supplied(&self) -> bool {
        matches!(self, Self::Supplied { .. })
    }

    /// Ties the connection to the run that the handshake found. The crate's own connection ends with that run anyway.
    pub(super) fn tie_to(&mut self, found: Option<&str>) -> Result<(), WrongServer> {
        if let Self::Supplied { run_id, .. } = self {
            *run_id = Some(found.ok_or(WrongServer::NoRunId)?.into());
        }
        Ok(())
    }

    /// Sends one command.
    pub(super) async fn request(&self, cmd: &Cmd) -> RedisResult<Value> {
        match self {
            Self::Own(own) => own.clone().send_packed_command(cmd).await.and_then(refused),
            Self::Supplied { .. } => {
                // Box this path, so that it does not enlarge the future of every call.
                let mut replies = Box::pin(self.requests(vec![cmd.clone()])).await?;
                replies.pop().unwrap_or(Ok(Value::Nil))
            }
        }
    }

    /// Sends commands in one round trip. A command that is refused does not hide the answers to the others.
    ///
    /// A pipeline travels over a single connection, so an `INFO` at its end tells which run has answered. If that is
    /// another run, the commands fail as on a broken connection: they may have run, their answers do not count, and the
    /// session ends (S2, S5).
    pub(super) async fn requests(&self, cmds: Vec<Cmd>) -> RedisResult<Vec<RedisResult<Value>>> {
        let mut pipeline = Pipeline::with_capacity(cmds.len() + 1);
        for cmd in cmds {
            pipeline.add_command(cmd);
        }
        let values = match self.clone() {
            Self::Own(mut own) => own.send_packed_commands(&pipeline, 0, pipeline.len()).await?,
            Self::Supplied { mut manager, run_id } => {
                if run_id.is_some() {
                    pipeline.add_command(info("server"));
                }
                let mut values = manager.send_packed_commands(&pipeline, 0, pipeline.len()).await?;
                if let Some(run_id) = run_id
                    && !values.pop().is_some_and(|server| is_from_run(&server, &run_id))
                {
                    return Err((ErrorKind::Io, "the server may have restarted").into());
                }
                values
            }
        };
        Ok(values.into_iter().map(refused).collect())
    }
}

/// Converts an error reply, which the driver returns as a value, into an `Err`.
fn refused(value: Value) -> RedisResult<Value> {
    match value {
        Value::ServerError(error) => Err(error.into()),
        value => Ok(value),
    }
}
