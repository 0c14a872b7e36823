//! The protocol, without I/O. `src/docs/protocol.md` states its rules, R1 to R16, and where each
//! one is implemented. Most of R14 is in `node::failover`.
//!
//! A [`request::Request`] is a state machine. The driver passes in the time and the state of the
//! nodes, sends the request's commands, and delivers the replies. Nothing here reads a clock or
//! draws a random number, so the model and the simulation can replay any run.

pub(crate) mod event;
pub(crate) mod id;
pub(crate) mod message;
pub(crate) mod nodes;
pub(crate) mod quorum;
pub(crate) mod request;
pub(crate) mod resource;
pub(crate) mod scan;
pub(crate) mod time;
pub(crate) mod timing;
pub(crate) mod vote;
