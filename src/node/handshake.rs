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
    error::{Cause, Down, WrongServer},
    proto::{
        id::digest,
        nodes::{Incarnation, NodeClock},
        resource::{Resource, term_keys},
        time::Time,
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
    pub(super) has_sentinels: bool,
    /// Why the server refuses writes at present, if it does.
    pub(super) refusal: Option<Cause>,
}

/// Performs the handshake, and subscribes to the client's channel if `listen` is set.
///
/// This takes two round trips. The [first](introduce) asks who the server is. The
/// [second](check_abilities) needs that answer, and tries what the client will do there.
pub(super) async fn handshake(
    connection: &Connection,
    context: &Context,
    listen: bool,
) -> Result<ServerInfo, Cause> {
    let sent = context.clock.now();
    let introduction = introduce(connection, context).await?;
    let received = context.clock.now();

    let identity = Identity::of(introduction.server, introduction.replication)?;
    // In a cluster, all keys need a common hash tag, which only a connection made for a cluster
    // adds. On this error, the caller connects again and uses the address as the cluster's seed.
    if identity.is_in_cluster && !connection.is_for_cluster() {
        return Err(WrongServer::InCluster.into());
    }
    if identity.is_replica {
        return Err(Cause::Replica);
    }

    let time = error::required(introduction.time, "time")?;
    let millis = codec::time(&time).ok_or_else(error::not_redis)?;
    for load in introduction.loads {
        error::required(load, "script|load")?;
    }

    let has_record = match introduction.record_exists {
        Ok(count) => codec::number(&count).ok_or(Cause::Garbled)? > 0,
        // Database 0 needs no `SELECT`, so only a command with a key shows this.
        Err(error) if error::forbids_database(&error) => {
            return Err(WrongServer::ForbiddenDatabase.into());
        }
        Err(_) => false,
    };

    // Only this process of the server gets these copies of the scripts. If a proxy switches to
    // another server, the next call therefore fails instead of running there unnoticed.
    let incarnation = incarnation(&identity, millis, sent, received);
    let batch = PinnedScript::of(Script::Batch, incarnation.id);
    let term = PinnedScript::of(Script::Term, incarnation.id);
    let abilities = check_abilities(connection, context, &identity, &batch, listen).await?;

    // Look-ups compare this id with the one that is announced for the primary. A cluster announces
    // member ids, and sentinels announce run ids.
    let process = if connection.is_for_cluster() {
        introduction.member_id
    } else {
        identity.run_id.clone()
    };

    Ok(ServerInfo {
        run_id: identity.run_id,
        process,
        incarnation,
        clock: NodeClock {
            micros: millis * 1000,
            at: received,
        },
        batch,
        term,
        replication: identity.replication,
        has_record,
        eviction: Eviction::of(introduction.memory),
        listens: abilities.listens,
        has_sentinels: abilities.has_sentinels,
        refusal: refusal(introduction.write),
    })
}

/// Fetches a primary's run id over a connection that the crate opened. This is far cheaper than a
/// handshake.
pub(super) async fn run_id(connection: &Connection) -> Result<Option<String>, Cause> {
    let commands = vec![info::command("server"), info::command("replication")];
    let replies = round_trip(connection, commands).await?;
    let [server, replication] = replies.try_into().map_err(|_| error::not_redis())?;

    let identity = Identity::of(server, replication)?;
    if identity.is_replica {
        return Err(Cause::Replica);
    }
    Ok(identity.run_id)
}

/// Sends `commands` together to a server that may not be Redis at all.
async fn round_trip(
    connection: &Connection,
    commands: Vec<Cmd>,
) -> Result<Vec<RedisResult<Value>>, Cause> {
    let replies = connection.requests(commands).await;
    replies.map_err(|error| error::in_handshake(&error))
}

// ---- The first round trip

/// The replies of the first round trip.
struct Introduction {
    /// The section *server* of `INFO`.
    server: RedisResult<Value>,
    /// The section *replication* of `INFO`.
    replication: RedisResult<Value>,
    /// The section *memory* of `INFO`.
    memory: RedisResult<Value>,
    time: RedisResult<Value>,
    /// The reply to an [`empty_write`].
    write: RedisResult<Value>,
    /// The reply to `EXISTS` for the term record.
    record_exists: RedisResult<Value>,
    /// The replies to loading the [preloaded](Script::PRELOADED) scripts.
    loads: Vec<RedisResult<Value>>,
    /// The server's id in its cluster, if it is in one and reports that id.
    member_id: Option<String>,
}

/// Makes the first round trip, which reads the server's state, loads the scripts that are the same
/// for every server, and names the connection.
async fn introduce(connection: &Connection, context: &Context) -> Result<Introduction, Cause> {
    let [record_key, ..] = term_keys(&context.settings.key_prefix);

    // The name shows this client's settings in `CLIENT LIST`. A supplied connection belongs to the
    // user, and keeps its own name.
    let sets_name = !connection.is_supplied();

    let mut commands = vec![
        info::command("server"),
        info::command("replication"),
        info::command("memory"),
        cmd("TIME"),
        empty_write(connection, context),
        exists(connection, &record_key),
    ];
    if sets_name {
        let mut set_name = cmd("CLIENT");
        set_name.arg("SETNAME").arg(&*context.connection_name);
        commands.push(set_name);
    }
    if connection.is_for_cluster() {
        commands.push(cmd("CLUSTER").arg("MYID").clone());
    }

    let first_load = commands.len();
    commands.extend(Script::PRELOADED.map(Script::load));

    let mut replies = round_trip(connection, commands).await?;
    if are_shifted(&replies, first_load) {
        return Err(Cause::Garbled);
    }
    let loads = replies.split_off(first_load.min(replies.len()));

    let mut replies = replies.into_iter();
    let mut next = || replies.next().ok_or_else(error::not_redis);
    let server = next()?;
    let replication = next()?;
    let memory = next()?;
    let time = next()?;
    let write = next()?;
    let record_exists = next()?;

    if sets_name {
        // Only operators read the name, so the server may refuse it.
        replies.next();
    }
    let member_id = match replies.next() {
        Some(Ok(id)) => codec::text(&id).map(str::to_owned),
        _ => None,
    };

    Ok(Introduction {
        server,
        replication,
        memory,
        time,
        write,
        record_exists,
        loads,
        member_id,
    })
}

/// Whether the first script's hash is at the wrong index, which shows that an earlier reply was
/// added or dropped (S11).
fn are_shifted(replies: &[RedisResult<Value>], first_load: usize) -> bool {
    let hash = Script::PRELOADED[0].hash();
    let is_hash =
        |reply: &RedisResult<Value>| reply.as_ref().ok().and_then(codec::text) == Some(hash);
    replies
        .iter()
        .position(is_hash)
        .is_some_and(|index| index != first_load)
}

/// Identifies the server's process, and bounds the time of its start, from which the wait after a
/// restart is counted. The server reported its `identity` and its clock, `millis`, between `sent`
/// and `received`.
fn incarnation(identity: &Identity, millis: u64, sent: Time, received: Time) -> Incarnation {
    // The uptime counts only whole seconds of the server's clock. The fraction narrows it down.
    let into_second = Duration::from_millis(millis % 1000);

    // The lowest bit is set because a `PinnedScript` names an unknown incarnation as 0.
    let id = identity.run_id.as_deref().map(|run_id| digest(run_id) | 1);

    Incarnation {
        id,
        earliest_start: identity.earliest_start(sent, received, into_second),
        latest_start: identity.latest_start(received, into_second),
        has_uptime: identity.has_uptime(),
    }
}

/// A write that changes nothing, since its key never exists. A server that is full or cannot
/// persist refuses it.
pub(super) fn empty_write(connection: &Connection, context: &Context) -> Cmd {
    let prefix = &context.settings.key_prefix;
    let channel = &context.channel;
    let key = connection.key(&format!("{prefix}{{{channel}}}"));
    cmd("SET").arg(key).arg(&["", "XX"]).clone()
}

/// Why the server refused an [`empty_write`], if it did.
pub(super) fn refusal(reply: RedisResult<Value>) -> Option<Cause> {
    let error = match reply {
        Ok(Value::Nil) => return None,
        Ok(_) => return Some(Cause::Garbled),
        Err(error) => error,
    };

    // A user who may not access this key may still access the real lock keys.
    if error.code() == Some("NOPERM") {
        return None;
    }
    Some(error::failure(&error))
}

fn exists(connection: &Connection, key: &str) -> Cmd {
    cmd("EXISTS").arg(connection.key(key)).clone()
}

// ---- The second round trip

/// What the second round trip has found.
struct Abilities {
    /// Whether the client is subscribed to its channel, and scripts can publish to it there.
    listens: bool,
    /// Whether sentinels watch the server.
    has_sentinels: bool,
}

/// Makes the second round trip, which loads `batch` and subscribes if `listen` is set. Fails if the
/// server or the user cannot do everything that locks need.
async fn check_abilities(
    connection: &Connection,
    context: &Context,
    identity: &Identity,
    batch: &PinnedScript,
    listen: bool,
) -> Result<Abilities, Cause> {
    // The subscription goes out before the probe, which checks that the server counts this client
    // as a subscriber. If not, scripts would take the client's waiters for dead (R4). The probe goes
    // last, because a torn push can swallow a later reply, and the handshake would then time out.
    let (loaded, has_sentinels, key_access, subscribed, heard) = join5(
        connection.request(&batch.load()),
        has_sentinels(connection, identity),
        check_key_patterns(connection, context),
        subscribe(connection, context, listen),
        probe(connection, context),
    )
    .await;

    // The replies were still in step for the subscription, so the probe's own push has shifted them.
    if subscribed == Ok(true) && heard == Err(Cause::Garbled) {
        return Err(Down::TornPush.into());
    }

    key_access?;
    error::required(loaded, "script|load")?;
    let is_heard = heard?;
    let is_subscribed = subscribed?;

    Ok(Abilities {
        listens: is_subscribed && is_heard,
        has_sentinels,
    })
}

/// Subscribes to the client's channel if `listen` is set. Returns whether the client is subscribed.
///
/// Each session subscribes anew. redis-rs could do that after a reconnect, but its resubscription
/// shifts the replies, so that commands would get each other's.
async fn subscribe(
    connection: &Connection,
    context: &Context,
    listen: bool,
) -> Result<bool, Cause> {
    if !listen {
        return Ok(false);
    }
    let Connection::Own { multiplexed, .. } = connection else {
        return Ok(false);
    };

    // A server that refuses subscriptions for good is still usable, because waiters can poll it.
    match multiplexed.clone().subscribe(&*context.channel).await {
        Ok(()) => Ok(true),
        Err(error) if error::refuses_pushes(&error) => Ok(false),
        Err(error) => Err(error::in_handshake(&error)),
    }
}

/// Runs `handshake.lua`, which tries every command that the scripts use, so that a missing
/// permission shows now and not halfway through taking a lock. Returns false if scripts cannot
/// publish to the client.
async fn probe(connection: &Connection, context: &Context) -> Result<bool, Cause> {
    // One script call may carry the locks of many names. Two keys with different hash tags show
    // whether the service allows that.
    let prefix = &context.settings.key_prefix;
    let uuid = Rng.uuid();
    let [first, second] =
        ["a", "b"].map(|tag| format!("{prefix}{{redlock-fifo:probe:{tag}}}:{uuid}"));
    let invocation = Invocation::handshake([&first, &second], &context.channel);

    let error = match connection.invoke(&invocation).await {
        Ok(reply) => return read_probe(&reply),
        Err(error) => error,
    };

    // A user who may not access the probe's keys may still access the real lock keys.
    if error.code() == Some("NOPERM") && !error::is_forbidden(&error) {
        send_test_push(connection, context).await?;
        return Ok(true);
    }
    // The first round trip has shown that this is Redis, so the reply was only misplaced.
    if error::failure(&error) == Cause::Garbled {
        return Err(Cause::Garbled);
    }
    if error::spans_shards(&error) {
        return Err(error::unsupported(
            "the service spreads keys over shards, and a script cannot span them (give all \
             clients a key_prefix with a hash tag, such as \"{locks}\")",
        ));
    }
    Err(error::missing(&error, "evalsha"))
}

/// Publishes the long message of `handshake.lua`, for a user who cannot run that script. Fails if
/// the message shifts the replies.
async fn send_test_push(connection: &Connection, context: &Context) -> Result<(), Cause> {
    let mut publish = cmd("PUBLISH");
    publish.arg(&*context.channel).arg("-".repeat(1024));

    match connection.request(&publish).await {
        Ok(Value::Int(_)) | Err(_) => Ok(()),
        Ok(_) => Err(Cause::Garbled),
    }
}

/// Parses the reply of `handshake.lua`: whether scripts can publish to the client, or else the
/// first command that has failed.
fn read_probe(reply: &Value) -> Result<bool, Cause> {
    let Some([finding]) = codec::array(reply) else {
        return Err(error::not_redis());
    };
    let text = codec::text(finding).ok_or_else(error::not_redis)?;
    let (command, reason) = match text.split_once(' ').unwrap_or((text, "")) {
        ("", "") => return Ok(true),
        ("unheard", "") => return Ok(false),
        ("verbatim", "") => return Err(WrongServer::ReplicatesScripts.into()),
        failure => failure,
    };

    // The command appears in an error, so arbitrary server output must not pass.
    if !is_command_name(command) {
        return Err(error::not_redis());
    }

    let command = command.to_ascii_lowercase();
    if reason == "unknown" {
        return Err(error::unsupported(format!(
            "the server does not let scripts call `{command}`, which locks need (use another \
             service or plan)"
        )));
    }
    Err(error::lacking(&command))
}

fn is_command_name(text: &str) -> bool {
    text.len() <= 32 && text.bytes().all(|byte| byte.is_ascii_uppercase())
}

/// Catches an ACL that allows the keys `~PREFIX*` but not `~{PREFIX*`. A lock's own key then works,
/// but its queue's key, which begins with a brace, does not. A denial of both is no error, because
/// the user may be limited to the real names.
async fn check_key_patterns(connection: &Connection, context: &Context) -> Result<(), Cause> {
    let prefix = &context.settings.key_prefix;
    let Ok(resource) = Resource::lock(prefix, "redlock-fifo-probe") else {
        return Ok(());
    };

    let [key, queue, ..] = resource.keys();
    let commands = vec![exists(connection, key), exists(connection, queue)];
    let replies = connection.requests(commands).await;

    if let Ok([Ok(_), Err(queue_error)]) = replies.as_deref()
        && queue_error.code() == Some("NOPERM")
    {
        let pattern = format!("~{{{prefix}*");
        return Err(error::lacking(&pattern));
    }
    Ok(())
}

/// Whether sentinels watch the server, so that the client can warn if its URL bypasses them. Only a
/// server that has had a replica lately is asked, because no other can fail over.
async fn has_sentinels(connection: &Connection, identity: &Identity) -> bool {
    let replication = identity.replication.as_ref();
    if !replication.is_some_and(|replication| replication.has_backlog) {
        return false;
    }

    // Each sentinel subscribes to this channel on the servers that it watches.
    let count = cmd("PUBSUB").arg(&["NUMSUB", "__sentinel__:hello"]).clone();
    let Ok(reply) = connection.request(&count).await else {
        return false;
    };
    let Some([_channel, subscribers, ..]) = codec::array(&reply) else {
        return false;
    };
    codec::number(subscribers).is_some_and(|subscribers| subscribers > 0)
}

// ---- The name of a connection

/// The name for the connections of a client. It encodes the key prefix, the names of the `nodes` in
/// any order, and the settings that all clients of a lock must share.
///
/// Clients that differ in these can hold a lock together (S1, S5). `redlock-fifo doctor` finds such
/// clients by comparing the names in `CLIENT LIST`.
pub(crate) fn connection_name(settings: &Settings, mut nodes: Vec<String>) -> String {
    nodes.sort_unstable();

    // These two appear as digests, because a connection's name may contain only printable ASCII
    // without spaces.
    let prefix = digest(&settings.key_prefix) >> 32;
    let nodes = digest(&nodes.join("\n")) >> 32;

    let grace = settings.timing.restart_grace.as_millis();
    let cold_start = u8::from(settings.timing.wait_after_cold_start != Some(false));
    let lag = settings.address_lag.as_millis();
    let partitions = settings.partitions;
    let drift = settings.timing.clock_drift_factor;

    format!("redlock-fifo:{prefix:08x}:{nodes:08x}:{grace}:{cold_start}:{lag}:{partitions}:{drift}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients of different versions are compared during a rollout.
    #[test]
    fn the_label_is_the_same_in_every_version() {
        let connection_name = connection_name(&Settings::default(), vec!["foobar".to_owned()]);
        assert_eq!(
            connection_name,
            "redlock-fifo:cbf29ce4:85944171:30000:1:5000:1:0.01"
        );
    }
}
