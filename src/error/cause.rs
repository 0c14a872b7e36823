//! The causes of a node's failure. Only the crate and its tool match on them.

// These types are public only for the tool.
#![cfg_attr(not(feature = "cli"), allow(unreachable_pub))]
#![allow(missing_docs, reason = "each variant's message says what it means")]

use std::time::Duration;

/// Why one node cannot vote, or sent no usable reply.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Cause {
    /// There is no session whose replies count.
    #[error(transparent)]
    Down(#[from] Down),
    #[error("connection refused")]
    ConnectionRefused,
    /// This may be temporary, because a failover may be under way.
    #[error("the server is a replica, not the primary")]
    Replica,
    #[error("no reply in time")]
    TimedOut,
    #[error("the request's time limit ended before the reply")]
    TimeLimit,
    /// The connection broke with the command in flight, so the command may have run.
    #[error("the connection broke")]
    Broken,
    /// The server replied with this error code. `is_echoed` says that a script has reported it along
    /// with the call's number. A plain error reply has no number, and may be another call's (S11).
    #[error("the server refuses commands with {code}{}", meaning(code))]
    Refused { code: String, is_echoed: bool },
    /// One of the lock's keys has no expiry, or the wrong type.
    #[error(
        "the name, or a key of this lock ({{name}}:redlock-fifo:…), is in use by another \
         application (unless that program uses the key as a lock, set key_prefix)"
    )]
    NotALock,
    #[error("no longer has the lease")]
    NoLease,
    #[error("the min_hold was not stored in time; a replica may be hanging")]
    HoldNotStored,
    #[error("the reply was not understood")]
    Garbled,
    /// The command reached the node after its deadline, and did not run.
    #[error("the request arrived too late")]
    Late,
    #[error(
        "the server started recently, so it grants no locks for another {left:.1?} (see \
         restart_grace)"
    )]
    RestartGrace { left: Duration },
    #[error("failover: this node grants locks again in {left:.1?} at the latest")]
    Failover { left: Duration },
    /// Waiters avoid such a node, because its clock would inflate their tokens (R8).
    #[error("its clock is far ahead of the other nodes' (synchronize the clocks gradually)")]
    ClockAhead,
    #[error(transparent)]
    WrongServer(#[from] WrongServer),
}

impl Cause {
    /// The error of a server whose term as the primary is over.
    pub(crate) fn deposed() -> Self {
        Self::Refused {
            code: "READONLY".to_owned(),
            is_echoed: false,
        }
    }

    /// Turns the failure of one attempt into the reason why the node is down. Unlike the failure
    /// itself, that says nothing about the caller's command, and the next attempt may succeed.
    pub(crate) fn into_outage(self) -> Self {
        match self {
            Self::Down(_) => self,
            failure => Down::Failed(Box::new(failure)).into(),
        }
    }

    /// The failure that the others follow from.
    pub fn root(&self) -> &Self {
        let Self::Down(down) = self else { return self };
        down.underlying().map_or(self, Self::root)
    }

    /// The message, followed by the time limit and its setting if the server was too slow.
    pub(crate) fn explain(&self, node_timeout: Duration) -> String {
        match self.root() {
            Self::TimedOut | Self::Late | Self::Down(Down::Ended(SessionEnd::Silent)) => {
                format!("{self} (node_timeout is {node_timeout:?}; raise it for a slow server)")
            }
            _ => self.to_string(),
        }
    }

    /// Whether the server reports that its keys have moved to another server.
    pub(crate) fn is_deposed(&self) -> bool {
        matches!(self, Self::Refused { code, .. } if code == "READONLY" || code == "MOVED")
    }

    /// Whether the command has certainly not run. Only the script itself can tell, and its `ERR`
    /// may come from a command that has failed halfway.
    pub(crate) fn has_not_run(&self) -> bool {
        match self {
            Self::Refused { code, is_echoed } => *is_echoed && code != "ERR",
            Self::Late => true,
            _ => false,
        }
    }

    /// Whether a retry cannot help until somebody changes the setup.
    pub(crate) fn is_lasting(&self) -> bool {
        match self {
            Self::WrongServer(_) | Self::NotALock => true,
            Self::Refused { code, .. } => code == "NOPERM",
            _ => false,
        }
    }
}

impl From<SessionEnd> for Cause {
    fn from(end: SessionEnd) -> Self {
        Down::Ended(end).into()
    }
}

/// Why a node has no session whose replies count. The client keeps trying.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Down {
    #[error("still connecting")]
    Connecting,
    /// The resolver's message.
    #[error("DNS: {0}")]
    Dns(String),
    #[error("DNS: the lookup is slow")]
    SlowDns,
    /// The operating system's message, which contains no login.
    #[error("cannot connect: {0}")]
    Io(String),
    #[error(
        "the socket file does not exist (start the server, or check the path against its `unixsocket`)"
    )]
    NoSocketFile,
    #[error(
        "the server closed the new connection: it may be at maxclients, expect TLS (rediss://), or \
         be a proxy whose server is down or that lacks INFO (twemproxy)"
    )]
    Closed,
    #[error("the server has too many clients (raise maxclients)")]
    TooManyClients,
    #[cfg_attr(not(feature = "tls"), allow(dead_code))]
    #[error("the server does not answer the TLS handshake (if this port has no TLS, use redis://)")]
    NoTlsReply,
    #[error(
        "the server refuses the TLS handshake, probably for lack of a client certificate (set \
         tls_client_pem)"
    )]
    NoClientCertificate,
    /// A new client without TLS has timed out. Some TLS ports ignore plain text.
    #[error("the port may be blocked, or expect TLS (rediss://): {0}")]
    NeverReplied(Box<Cause>),
    /// The test push of a handshake has shifted the replies (Valkey issue 4231).
    #[error("the server sends a notification as if it were a reply")]
    TornPush,
    #[error(transparent)]
    Ended(SessionEnd),
    #[error("the client's background task has ended")]
    Stopped,
    /// The last attempt has failed in this way; the next one may succeed.
    #[error("{0}")]
    Failed(Box<Cause>),
    /// The failure of a server that the node's name does not show.
    #[error("{role} {server}: {cause}")]
    At {
        role: Role,
        server: String,
        cause: Box<Cause>,
    },
    /// The last look-up has failed.
    #[error("{0}; so no look-up confirms the primary")]
    Unconfirmed(Box<Cause>),
    #[error("DNS or new connections are too slow, so no look-up confirms the primary")]
    SlowLookUps,
    #[error("neither the replicas nor another client has acknowledged this client yet")]
    NotAdmitted,
    #[error(
        "its address leads to another process than the sentinels or shards know (if this lasts, \
         check the addresses that they announce, and that sentinels have the servers' password as \
         auth-pass)"
    )]
    AnotherProcess,
    #[error("no shard serves the locks' hash slot")]
    SlotNotServed,
    /// `is_assumed` says that the number `known` comes from the URL, not from the sentinels.
    #[error(
        "{}only {reached} of {known} known sentinels reply ({})",
        lead_in(first),
        sentinel_advice(*is_assumed)
    )]
    TooFewSentinels {
        reached: usize,
        known: usize,
        is_assumed: bool,
        first: Option<Box<Cause>>,
    },
    #[error(
        "several addresses lead to a sentinel with the id {0:?}, which counts once (if the \
         sentinels were started from copies of one file, delete its line `sentinel myid`)"
    )]
    SharedId(String),
    #[error("{}no majority of the {role}s names the same primary{}", lead_in(first), disagreement_advice(*role, first))]
    NoMajority {
        role: Role,
        first: Option<Box<Cause>>,
    },
}

impl Down {
    /// The failure that has caused this one, if there is one.
    pub fn underlying(&self) -> Option<&Cause> {
        match self {
            Self::Failed(cause)
            | Self::At { cause, .. }
            | Self::Unconfirmed(cause)
            | Self::NeverReplied(cause) => Some(cause),
            Self::TooFewSentinels { first, .. } | Self::NoMajority { first, .. } => {
                first.as_deref()
            }
            _ => None,
        }
    }
}

/// Why a server cannot be a node until somebody changes the setup.
#[derive(Debug, Clone, PartialEq, Eq, Hash, thiserror::Error)]
pub enum WrongServer {
    #[error("the password is missing or wrong")]
    NeedsAuthentication,
    #[error("the password is missing or wrong (add ?sentinel_password=… to the URL)")]
    NeedsSentinelPassword,
    /// A command, or a pattern of keys.
    #[error("the user lacks permission for `{0}`")]
    MissingRights(String),
    #[error(
        "the user may not use this database (check its number in the URL; if that is right, allow \
         it with the ACL rule db=…)"
    )]
    ForbiddenDatabase,
    #[error("the server replicates whole scripts (set lua-replicate-commands yes)")]
    ReplicatesScripts,
    #[cfg_attr(not(feature = "tls"), allow(dead_code))]
    #[error("the TLS handshake failed: {0}")]
    Tls(String),
    #[error("the server is part of a cluster (pass its URL instead of a connection)")]
    InCluster,
    /// Behind a load balancer, clients could each get the lock from another server.
    #[error("the address leads to several servers")]
    SeveralServers,
    /// The server is not Redis, is too old, lacks a command, or the like.
    #[error("{0}")]
    Unsupported(String),
    /// The problem of a server that the node's name does not show.
    #[error("{role} {server}: {problem}")]
    At {
        role: Role,
        server: String,
        problem: Box<Self>,
    },
}

impl WrongServer {
    /// Whether this may come from an address that leads to the wrong server only for a while. A
    /// login that the node itself refuses does not.
    pub(super) fn may_pass(&self) -> bool {
        matches!(
            self,
            Self::Tls(_)
                | Self::SeveralServers
                | Self::ReplicatesScripts
                | Self::Unsupported(_)
                | Self::At { .. }
        )
    }

    /// The problem itself, whichever server has it.
    pub fn root(&self) -> &Self {
        match self {
            Self::At { problem, .. } => problem.root(),
            _ => self,
        }
    }
}

/// A server's part in a look-up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Role {
    #[error("sentinel")]
    Sentinel,
    #[error("shard")]
    Shard,
    #[error("the announced primary")]
    Primary,
}

/// Why a session has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum SessionEnd {
    #[error("the connection broke")]
    Broken,
    #[error("no reply in time")]
    Silent,
    #[error("a reply was not understood")]
    Garbled,
    /// The next handshake reports the details.
    #[error("the server can no longer be used")]
    Unusable,
    #[error("the address leads to several servers")]
    SeveralServers,
    #[error("another server is the primary")]
    Deposed,
    /// The client's entry in the term record has expired.
    #[error("this client was silent for too long")]
    Expelled,
    /// The client has left the term for good.
    #[error("the client is shut down")]
    Left,
    /// A lone server has got a replica, so the next session must join a term.
    #[error("the server has got a replica")]
    Replicated,
    /// New connections reach another server, although this one is still running.
    #[error("its address leads to another server")]
    Moved,
    /// A proxy has kept the connection open, and switched to another server.
    #[error("another server replies on the connection")]
    Switched,
}

/// The beginning of a message that names a voter's failure first, if there is one.
fn lead_in(first: &Option<Box<Cause>>) -> String {
    match first {
        Some(cause) => format!("{cause}; "),
        None => String::new(),
    }
}

fn sentinel_advice(is_assumed: bool) -> &'static str {
    if is_assumed {
        "list them all; if fewer exist, add ?sentinel_count=… to the URL"
    } else {
        "list them all; if some have stopped for good, run SENTINEL RESET on the others"
    }
}

/// The advice for shards that have all replied, and may only spell the primary's address differently.
fn disagreement_advice(role: Role, first: &Option<Box<Cause>>) -> &'static str {
    if role == Role::Shard && first.is_none() {
        " (if this lasts, give all members the same cluster-preferred-endpoint-type)"
    } else {
        ""
    }
}

/// What a server's error code means, in parentheses; empty for an unknown code.
fn meaning(code: &str) -> &'static str {
    match code {
        "OOM" => " (out of memory)",
        "MISCONF" => " (it cannot write to its disk)",
        "NOREPLICAS" => " (too few replicas)",
        "NOPERM" => " (the user lacks permission)",
        "DENIED" => " (it is in protected mode: give it a password)",
        "BUSY" => " (another client's script is running)",
        "READONLY" | "MOVED" => " (it is not the primary)",
        "ASK" | "TRYAGAIN" => " (the locks' hash slot is being moved)",
        _ => "",
    }
}
