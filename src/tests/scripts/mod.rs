//! Tests the Lua scripts against their headers, memory nodes against real servers, and a client's
//! connection to one server. [`subject`] explains the transcripts.

mod calls;
mod connection;
mod counter;
mod differential;
mod handshake;
mod holders;
mod permits;
mod queue;
mod readers;
mod rig;
mod subject;
mod term;
