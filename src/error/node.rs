//! Node errors.

use std::{fmt, time::Duration};

/// Why a server cannot be a node with its present setup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WrongServer {
    /// The server does not speak the Redis protocol.
    #[error("this is not a Redis server")]
    NotRedis,
    /// The server's version is below 6.2.
    #[error("the server is too old: {version} (6.2 or later is required)")]
    TooOld {
        /// The reported version, or `unknown`.
        version: String,
    },
    /// The user lacks permission to run a command.
    #[error("the user lacks permission for `{right}`")]
    MissingRights {
        /// The command that was refused.
        right: String,
    },
    /// A required command is missing: it was renamed, or a proxy does not forward it.
    #[error("the server, or a proxy in front of it, does not support `{command}`")]
    MissingCommand {
        /// The command that was refused.
        command: String,
    },
    /// The server cannot run Lua scripts. It may be a proxy, or Valkey without its Lua module.
    #[error("the server does not support Lua scripts")]
    NoScripts,
    /// A script was missing right after loading: a proxy or balancer spreads one connection over several servers.
    #[error("the address leads to several servers")]
    SeveralServers,
    /// The password is missing or wrong.
    #[error("authentication failed or is required")]
    NeedsAuthentication,
    /// The TLS handshake failed, for example because the server's certificate is untrusted, expired or for another host.
    /// This occurs only with the feature `tls`.
    #[error("the TLS handshake failed: {reason}")]
    Tls {
        /// What is wrong, in the words of rustls.
        reason: String,
    },
    /// The database in the URL does not exist.
    #[error("the server has no such database")]
    NoDatabase,
    /// The server is a replica; a lock needs masters.
    #[error("the server is a read-only replica")]
    Replica,
    /// The server is part of a Redis Cluster, which is not supported. Each node must be a standalone server.
    #[error("the server is part of a cluster (use a standalone server)")]
    ClusterNode,
    /// The server behind a supplied connection reports no run id, so the connection could hide a restart.
    #[error(
        "the server reports no run id, which a supplied connection needs (pass its URL instead)"
    )]
    NoRunId,
    /// Another node already uses this server.
    #[error("the server is the same as node {other}, at a different address")]
    SameServer {
        /// The other node's address.
        other: String,
    },
}

/// Why one node gave no usable answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// There is no connection; the cause of the last failed attempt is given.
    #[error("not connected ({0})")]
    Down(String),
    /// No answer within `node_timeout`.
    #[error("no answer in time")]
    TimedOut,
    /// The connection broke with the request in flight. The request may have run.
    #[error("the connection broke")]
    Broken,
    /// The server answered with an error.
    #[error("the server rejected the command with {0}")]
    Refused(String),
    /// The lock's key, or a key that the crate keeps beside it, has no expiry or the wrong type. So it belongs to
    /// another application. Use [`key_prefix`](crate::FifoRedlockBuilder::key_prefix) to keep the names apart.
    #[error(
        "the name, or a key of this lock ({{name}}:redlock-fifo:…), is in use by another application (set key_prefix)"
    )]
    NotALock,
    /// The answer is not one that the crate's scripts give.
    #[error("the answer was not understood")]
    Garbled,
    /// The request reached the node after its deadline and was not carried out.
    #[error("the request arrived too late")]
    Late,
    /// The node restarted less than `restart_grace` ago, so its vote does not count yet.
    #[error("started recently, can vote in {} ms", left.as_millis())]
    RestartGrace {
        /// The time until the node's vote counts again.
        left: Duration,
    },
    /// The server can never be a node.
    #[error(transparent)]
    WrongServer(#[from] WrongServer),
}

/// Fewer than a quorum of the nodes answered. Holds the nodes that had failed by then, each with its cause.
#[derive(Debug, Clone, PartialEq)]
pub struct NoQuorum {
    /// The resource that the nodes were asked about, for the message.
    resource: Option<Box<str>>,
    needed: usize,
    answered: usize,
    failures: Vec<NodeFailure>,
}

impl NoQuorum {
    pub(crate) fn new(needed: usize, answered: usize, failures: Vec<NodeFailure>) -> Self {
        Self { resource: None, needed, answered, failures }
    }

    /// Names the resource in the message, because a node's error does not say which key it is about.
    pub(crate) fn about(self, resource: &str) -> Self {
        Self { resource: Some(resource.into()), ..self }
    }

    /// How many nodes make a quorum.
    pub fn needed(&self) -> usize {
        self.needed
    }

    /// How many nodes gave an answer that counts.
    pub fn answered(&self) -> usize {
        self.answered
    }

    /// The nodes that have failed so far, each with its cause. The client did not wait for the remaining nodes, since
    /// they could not have made a quorum.
    pub fn failures(&self) -> &[NodeFailure] {
        &self.failures
    }
}

impl fmt::Display for NoQuorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} answers needed, {} so far", self.needed, self.answered)?;
        if let Some(resource) = &self.resource {
            write!(f, ", for `{resource}`")?;
        }
        for failure in &self.failures {
            write!(f, "; {}: {}", failure.node, failure.error)?;
        }
        Ok(())
    }
}

/// One node that failed, and how.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeFailure {
    node: String,
    error: NodeError,
}

impl NodeFailure {
    pub(crate) fn new(node: impl Into<String>, error: NodeError) -> Self {
        Self { node: node.into(), error }
    }

    /// The node's address, without credentials.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// What went wrong.
    pub fn error(&self) -> &NodeError {
        &self.error
    }
}
