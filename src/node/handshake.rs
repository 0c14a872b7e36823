//! The handshake: which server a new connection leads to, and whether it can be a node.

mod eviction;
mod identity;

use std::{sync::Arc, time::Duration};

use futures::future::join;
use redis::{Cmd, RedisResult, Value, cmd};

use super::{
    Context,
    connection::Connection,
    encode::Script,
    fault,
    node_clock::{NodeClock, VAGUE},
    reply,
};
use crate::{
    error::{NodeError, WrongServer},
    runtime::rng::Rng,
    time::Time,
};

pub(super) use eviction::Eviction;
use identity::Identity;
pub(super) use identity::is_from_run;

/// What a handshake found.
#[derive(Debug)]
pub(super) struct ServerInfo {
    /// Identifies this run of the server; `None` if the server reports no run id.
    pub(super) run_id: Option<String>,
    pub(super) up_since: Time,
    pub(super) earliest_start: Time,
    /// Shared with the roster, which compares the nodes' clocks.
    pub(super) node_clock: Arc<NodeClock>,
    /// The server's eviction settings; `None` if it evicts nothing or does not report them.
    pub(super) eviction: Option<Eviction>,
    /// Whether the client is subscribed to its channel.
    pub(super) listens: bool,
}

/// Performs the handshake, and subscribes to the client's channel if `listen` is set. This takes two round trips.
pub(super) async fn shake(
    connection: &Connection,
    context: &Context,
    listen: bool,
) -> Result<ServerInfo, NodeError> {
    let first = [info("server"), info("replication"), info("memory"), cmd("TIME")];
    let mut cmds: Vec<_> = first.into_iter().chain(Script::ALL.map(Script::load)).collect();
    if !connection.is_supplied() {
        cmds.push(cmd("CLIENT").arg("SETNAME").arg(&*context.label).clone());
    }
    let sent = context.clock.now();
    let mut replies =
        connection.requests(cmds).await.map_err(|error| fault::in_handshake(&error))?;
    let received = context.clock.now();
    // Only operators read the name, so the server may refuse it.
    replies.truncate(4 + Script::ALL.len());
    let Ok([server, replication, memory, time, loads @ ..]) =
        <[_; 4 + Script::ALL.len()]>::try_from(replies)
    else {
        return Err(WrongServer::NotRedis.into());
    };

    let identity = Identity::of(server, replication)?;
    let millis = reply::time(&has(time, "time")?).ok_or(WrongServer::NotRedis)?;
    let into = Duration::from_millis(millis % 1000);
    let node_clock = if received.since(sent) > VAGUE {
        read_clock(connection, context).await?
    } else {
        NodeClock::read(millis, sent, received)
    };
    for load in loads {
        has(load, "script|load")?;
    }
    let (probed, listens) =
        join(probe(connection, context), subscribe(connection, context, listen)).await;
    probed?;
    let listens = listens?;
    Ok(ServerInfo {
        up_since: identity.up_since(received, into),
        earliest_start: identity.earliest_start(sent, received, into),
        run_id: identity.run_id,
        node_clock: Arc::new(node_clock),
        eviction: Eviction::of(memory),
        listens,
    })
}

/// Fetches the server's run id over a connection that the crate opened. This is far cheaper than a handshake.
pub(super) async fn run_id(connection: &Connection) -> Result<Option<String>, NodeError> {
    let replies = connection.requests(vec![info("server"), info("replication")]).await;
    let replies = replies.map_err(|error| fault::in_handshake(&error))?;
    let [server, replication] = replies.try_into().map_err(|_| WrongServer::NotRedis)?;
    Ok(Identity::of(server, replication)?.run_id)
}

/// Runs `handshake.lua`, which tries every command that the scripts use.
pub(super) async fn probe(connection: &Connection, context: &Context) -> Result<(), NodeError> {
    let stem = format!("{}{{redlock-fifo:probe:{}}}", context.config.key_prefix, Rng.uuid());
    let keys = [format!("{stem}:a"), format!("{stem}:b")];
    let mut run = Script::Handshake.run(&keys.each_ref().map(String::as_str));
    run.arg(&*context.channel);
    let mut reply = connection.request(&run).await;
    if matches!(&reply, Err(error) if error.code() == Some("NOSCRIPT")) {
        // The scripts may have been flushed. Pipeline the load and the call, so that no flush comes between them.
        let again = connection.requests(vec![Script::Handshake.load(), run]).await;
        reply = again.and_then(|mut replies| replies.pop().unwrap_or(Ok(Value::Nil)));
    }
    let reply = match reply {
        Ok(reply) => reply,
        // The user has no access to the probe's keys, but may still have access to the real lock keys.
        Err(error) if error.code() == Some("NOPERM") && !fault::is_forbidden(&error) => {
            return Ok(());
        }
        Err(error) => return Err(fault::missing(&error, "evalsha")),
    };
    let found = reply::text(&reply).map(|found| found.split_once(' ').unwrap_or((found, "")));
    match found {
        Some(("", "")) => Ok(()),
        Some((command, why)) if is_word(command) => {
            let command = command.to_ascii_lowercase();
            Err(if why == "unknown" { fault::unknown(&command) } else { fault::lacking(&command) })
        }
        _ => Err(WrongServer::NotRedis.into()),
    }
}

/// Subscribes to the client's channel if `listen` is set. Returns false if it is not, or if the server refuses. The
/// driver must not resubscribe automatically: that shifts replies, so that commands get each other's answers.
async fn subscribe(
    connection: &Connection,
    context: &Context,
    listen: bool,
) -> Result<bool, NodeError> {
    let (Connection::Own(own), true) = (connection, listen) else {
        return Ok(false);
    };
    match own.clone().subscribe(&*context.channel).await {
        Ok(()) => Ok(true),
        Err(error) if fault::refuses_pushes(&error) => Ok(false),
        Err(error) => Err(fault::in_handshake(&error)),
    }
}

/// The command that asks for one section of `INFO`.
pub(super) fn info(section: &str) -> Cmd {
    let mut info = cmd("INFO");
    info.arg(section);
    info
}

/// Reads the clock by itself, because a stall of this process or of the server has spoiled the first reading (S2).
async fn read_clock(connection: &Connection, context: &Context) -> Result<NodeClock, NodeError> {
    let sent = context.clock.now();
    let time = has(connection.request(&cmd("TIME")).await, "time")?;
    let received = context.clock.now();
    if received.since(sent) > VAGUE.max(context.config.node_timeout) {
        return Err(NodeError::TimedOut);
    }
    Ok(NodeClock::read(reply::time(&time).ok_or(WrongServer::NotRedis)?, sent, received))
}

fn has(reply: RedisResult<Value>, command: &str) -> Result<Value, NodeError> {
    reply.map_err(|error| fault::missing(&error, command))
}

fn is_word(text: &str) -> bool {
    text.len() <= 32 && text.bytes().all(|byte| byte.is_ascii_uppercase())
}
