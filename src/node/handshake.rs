//! The handshake: which server a new connection leads to, and whether it can be a node.

use std::time::Duration;

use futures::future::join5;
use redis::{Cmd, RedisResult, Value, cmd};

use super::{
    codec::{self, Invocation, PinnedScript, Script},
    context::Context,
    error,
    info::{self, Eviction, Identity, Replication},
    transport::Connection,
};
use crate::{
    error::{Cause, WrongServer},
    proto::{
        id::digest,
        nodes::{Incarnation, NodeClock},
        resource::{Resource, term_keys},
    },
    runtime::Rng,
    settings::Settings,
};

/// What a handshake found.
#[derive(Debug)]
pub(super) struct ServerInfo {
    /// Identifies this incarnation of the server; `None` if the server reports no run id.
    pub(super) run_id: Option<String>,
    /// The id by which the sentinels or the cluster know the server, if it reports one.
    pub(super) process: Option<String>,
    pub(super) incarnation: Incarnation,
    pub(super) clock: NodeClock,
    /// The script for requests, which the handshake has loaded.
    pub(super) batch: PinnedScript,
    /// The script for the term record, which is loaded at its first call.
    pub(super) term: PinnedScript,
    /// `None` if the server hides its run id or its replication, so that no failover can be
    /// noticed.
    pub(super) replication: Option<Replication>,
    /// Whether the server has a term record, and so has been in a replicated group.
    pub(super) has_record: bool,
    /// The server's eviction settings; `None` if it evicts nothing or does not report them.
    pub(super) eviction: Option<Eviction>,
    /// Whether the client is subscribed to its channel.
    pub(super) listens: bool,
    /// Whether sentinels watch the server.
    pub(super) is_watched: bool,
    /// Why the server refuses writes at present, if it does.
    pub(super) refusal: Option<Cause>,
}

/// Performs the handshake, and subscribes to the client's channel if `listen` is set. This takes
/// two round trips.
pub(super) async fn handshake(
    connection: &Connection,
    context: &Context,
    listen: bool,
) -> Result<ServerInfo, Cause> {
    let first = [
        info::command("server"),
        info::command("replication"),
        info::command("memory"),
        cmd("TIME"),
        empty_write(connection, context),
        cmd("EXISTS")
            .arg(connection.key(&term_keys(&context.settings.key_prefix)[0]))
            .clone(),
    ];
    let mut cmds: Vec<_> = first
        .into_iter()
        .chain(Script::PRELOADED.map(Script::load))
        .collect();
    if !connection.is_supplied() {
        cmds.push(cmd("CLIENT").arg("SETNAME").arg(&*context.label).clone());
    }
    cmds.extend(connection.tag().map(|_| cmd("CLUSTER").arg("MYID").clone()));
    let sent = context.clock.now();
    let mut replies = connection
        .requests(cmds)
        .await
        .map_err(|error| error::in_handshake(&error))?;
    let received = context.clock.now();
    let member_id = connection
        .tag()
        .and_then(|_| Some(codec::text(&replies.pop()?.ok()?)?.to_owned()));
    // Only operators read the name, so the server may refuse it.
    replies.truncate(6 + Script::PRELOADED.len());
    let Ok([server, replication, memory, time, write, record, loads @ ..]) =
        <[_; 6 + Script::PRELOADED.len()]>::try_from(replies)
    else {
        return Err(error::not_redis());
    };

    let identity = Identity::of(server, replication)?;
    if identity.is_in_cluster && connection.tag().is_none() {
        return Err(WrongServer::InCluster.into());
    }
    if identity.is_replica {
        return Err(Cause::Replica);
    }
    let millis = codec::time(&error::required(time, "time")?).ok_or_else(error::not_redis)?;
    let into = Duration::from_millis(millis % 1000);
    for load in loads {
        error::required(load, "script|load")?;
    }
    let incarnation = Incarnation {
        // Zero stands for an unknown incarnation.
        id: identity
            .run_id
            .as_deref()
            .map_or(0, |run_id| digest(run_id) | 1),
        earliest_start: identity.earliest_start(sent, received, into),
        latest_start: identity.up_since(received, into),
        has_uptime: identity.has_uptime(),
    };
    let [batch, term] =
        [Script::Batch, Script::Term].map(|it| PinnedScript::of(it, incarnation.id));
    // The probe follows the subscription, which it must see (R4).
    let (subscribe, probe) = (
        subscribe(connection, context, listen),
        probe(connection, context),
    );
    let has_had_replica = identity
        .replication
        .as_ref()
        .is_some_and(|found| found.has_backlog);
    let (loaded, is_subscribed, is_heard, has_keys, is_watched) = join5(
        connection.request(&batch.load()),
        subscribe,
        probe,
        check_key_patterns(connection, context),
        async { has_had_replica && is_watched(connection).await },
    )
    .await;
    has_keys?;
    error::required(loaded, "script|load")?;
    let listens = is_heard? & is_subscribed?;
    let clock = NodeClock {
        micros: millis * 1000,
        at: received,
    };
    let (eviction, refusal) = (Eviction::of(memory), refusal(write));
    let Identity {
        run_id,
        replication,
        ..
    } = identity;
    Ok(ServerInfo {
        process: if connection.tag().is_some() {
            member_id
        } else {
            run_id.clone()
        },
        has_record: record == Ok(Value::Int(1)),
        run_id,
        incarnation,
        clock,
        batch,
        term,
        replication,
        eviction,
        listens,
        is_watched,
        refusal,
    })
}

/// Whether sentinels watch the server. Each of them subscribes to this channel there.
async fn is_watched(connection: &Connection) -> bool {
    let count = cmd("PUBSUB").arg(&["NUMSUB", "__sentinel__:hello"]).clone();
    let Ok(reply) = connection.request(&count).await else {
        return false;
    };
    let subscribers = match &reply {
        Value::Array(pair) => pair.get(1),
        _ => None,
    };
    subscribers
        .and_then(codec::number)
        .is_some_and(|subscribers| subscribers > 0)
}

/// A write that changes nothing, since its key never exists. A server that is full or cannot
/// persist refuses it.
pub(super) fn empty_write(connection: &Connection, context: &Context) -> Cmd {
    let key = connection.key(&format!(
        "{}{{{}}}",
        context.settings.key_prefix, context.channel
    ));
    cmd("SET").arg(key).arg(&["", "XX"]).clone()
}

/// Why the server refused an [`empty_write`]. A user who may not access its key may still access
/// the real lock keys.
pub(super) fn refusal(reply: RedisResult<Value>) -> Option<Cause> {
    reply
        .err()
        .filter(|error| error.code() != Some("NOPERM"))
        .as_ref()
        .map(error::failure)
}

/// Fetches a primary's run id over a connection that the crate opened. This is far cheaper than a
/// handshake.
pub(super) async fn run_id(connection: &Connection) -> Result<Option<String>, Cause> {
    let replies = connection
        .requests(vec![info::command("server"), info::command("replication")])
        .await;
    let replies = replies.map_err(|error| error::in_handshake(&error))?;
    let [server, replication] = replies.try_into().map_err(|_| error::not_redis())?;
    let identity = Identity::of(server, replication)?;
    if identity.is_replica {
        Err(Cause::Replica)
    } else {
        Ok(identity.run_id)
    }
}

/// Runs `handshake.lua`, which tries every command that the scripts use. Returns false if scripts
/// cannot publish to the client.
async fn probe(connection: &Connection, context: &Context) -> Result<bool, Cause> {
    // One call may carry any names, so these keys have different hash tags.
    let (prefix, uuid) = (&context.settings.key_prefix, Rng.uuid());
    let keys = ["a", "b"].map(|tag| format!("{prefix}{{redlock-fifo:probe:{tag}}}:{uuid}"));
    let script = Invocation::handshake(keys.each_ref().map(String::as_str), &context.channel);
    let reply = match connection.invoke(&script).await {
        Ok(reply) => reply,
        // The user has no access to the probe's keys, but may still have access to the real lock
        // keys.
        Err(error) if error.code() == Some("NOPERM") && !error::is_forbidden(&error) => {
            return Ok(true);
        }
        Err(error) if error::spans_shards(&error) => {
            return Err(error::unsupported(
                "the service spreads keys over shards, and a script cannot span them (give all clients a \
                 key_prefix with a hash tag, such as \"{locks}\")",
            ));
        }
        Err(error) => return Err(error::missing(&error, "evalsha")),
    };
    let found = codec::text(&reply).map(|found| found.split_once(' ').unwrap_or((found, "")));
    match found {
        Some(("", "")) => Ok(true),
        Some(("unheard", "")) => Ok(false),
        Some((command, why)) if is_word(command) => {
            let command = command.to_ascii_lowercase();
            Err(match why {
                "unknown" => error::unsupported(format!(
                    "the server does not let scripts call `{command}`, which locks need (use another service or plan)"
                )),
                _ => error::lacking(&command),
            })
        }
        _ => Err(error::not_redis()),
    }
}

/// Fails if the user may access a lock's key, but not its queue, whose key begins with a brace. A
/// user who may access neither may still have access to the real names.
async fn check_key_patterns(connection: &Connection, context: &Context) -> Result<(), Cause> {
    let prefix = &context.settings.key_prefix;
    let Ok(resource) = Resource::lock(prefix, "redlock-fifo-probe") else {
        return Ok(());
    };
    let exists = |key: &&str| cmd("EXISTS").arg(connection.key(key)).clone();
    let replies = connection
        .requests(resource.keys()[..2].iter().map(exists).collect())
        .await;
    match replies.as_deref() {
        Ok([Ok(_), Err(error)]) if error.code() == Some("NOPERM") => {
            Err(error::lacking(&format!("~{{{prefix}*")))
        }
        _ => Ok(()),
    }
}

/// Subscribes to the client's channel if `listen` is set. Returns false if `listen` is unset or the
/// server refuses. redis-rs must not resubscribe automatically, because commands would then get
/// each other's replies.
async fn subscribe(
    connection: &Connection,
    context: &Context,
    listen: bool,
) -> Result<bool, Cause> {
    let (Connection::Own { own, .. }, true) = (connection, listen) else {
        return Ok(false);
    };
    match own.clone().subscribe(&*context.channel).await {
        Ok(()) => Ok(true),
        Err(error) if error::refuses_pushes(&error) => Ok(false),
        Err(error) => Err(error::in_handshake(&error)),
    }
}

fn is_word(text: &str) -> bool {
    text.len() <= 32 && text.bytes().all(|byte| byte.is_ascii_uppercase())
}

/// The name for the connections of a client with these `nodes`, in any order. Node names contain no
/// credentials.
///
/// Clients of one lock must use the same nodes, graces and partitions (S1, S5), and `CLIENT LIST`
/// shows whether they do. The name is
/// `redlock-fifo:<prefix>:<nodes>:<restart_grace in ms>:<wait_after_cold_start as 0 or 1>:<address_lag
/// in ms>:<partitions>`. The key prefix and the nodes appear as digests,
/// because a connection's name may contain only printable ASCII without spaces.
pub(crate) fn label(settings: &Settings, mut nodes: Vec<String>) -> String {
    nodes.sort_unstable();
    let [prefix, nodes] = [&settings.key_prefix, &nodes.join("\n")].map(|text| digest(text) >> 32);
    let (grace, cold) = (
        settings.timing.restart_grace.as_millis(),
        u8::from(settings.timing.wait_after_cold_start != Some(false)),
    );
    let (lag, partitions) = (settings.address_lag.as_millis(), settings.partitions);
    format!("redlock-fifo:{prefix:08x}:{nodes:08x}:{grace}:{cold}:{lag}:{partitions}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients of different versions are compared during a rollout.
    #[test]
    fn the_label_is_the_same_in_every_version() {
        let label = label(&Settings::default(), vec!["foobar".to_owned()]);
        assert_eq!(label, "redlock-fifo:cbf29ce4:85944171:30000:1:5000:1");
    }
}
