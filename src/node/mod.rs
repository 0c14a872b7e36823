//! A node: one independent server, or one replicated group, that has one vote.
//!
//! Read the modules from top to bottom; each imports only those above it. [`timing`], [`error`] and
//! [`context`] serve them all.
//!
//! | module | what it does |
//! |---|---|
//! | [`url`] | Parses a node's URL. |
//! | [`info`], [`codec`] | Parse `INFO`; encode script calls, and parse their replies. |
//! | [`resolver`] | Resolves host names, on threads of its own. |
//! | [`socket`], `tls` | Open a byte stream to a server. |
//! | [`transport`] | Opens a connection, and sends commands. |
//! | [`discovery`] | Finds the primary, through sentinels or in a cluster. |
//! | [`handshake`] | Finds out which server a connection leads to, and whether it can be a node. |
//! | [`liveness`], [`session`] | Run calls on one connection, for as long as it is alive. |
//! | [`history`] | Remembers the earlier servers of a node. |
//! | [`failover`] | Decides when a session's replies count, and ends a failover's pause. |
//! | [`log`] | Remembers what has been logged. |
//! | [`backoff`] | Decides how long to wait before the next connection attempt. |
//! | [`supervisor`] | Drives all of these, and reports changes to the driver. |

mod backoff;
pub(crate) mod codec;
mod context;
mod discovery;
mod error;
pub(crate) mod failover;
mod handshake;
mod history;
pub(crate) mod info;
mod liveness;
mod log;
#[cfg(feature = "cli")]
pub(crate) mod probe;
mod resolver;
mod session;
mod socket;
pub(crate) mod supervisor;
pub(crate) mod timing;
#[cfg(feature = "tls")]
pub(crate) mod tls;
mod transport;
pub(crate) mod url;

#[cfg(feature = "test-util")]
pub(crate) use self::{
    context::Transport,
    discovery::{HASH_SLOTS, hash_slot},
};
pub(crate) use self::{
    context::{Context, Inbox, Pushed},
    handshake::connection_name,
    history::KnownServers,
    supervisor::Node,
};
