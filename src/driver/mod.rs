//! The driver: the background task of one partition, and the table of requests that it serves.
//!
//! The driver sends the commands of all requests in batches, and delivers all replies and pushes.
//! The state on the nodes thus does not depend on whether a caller polls its future (C4, L6), and a
//! slow node never delays another.
//!
//! Each module uses only those below it:
//!
//! | module | what it holds |
//! |---|---|
//! | [`partitions`] | All drivers of a client, and its shutdown. |
//! | [`entry`] | A caller's handles on its request. |
//! | [`task`] | The loop that sends and receives. |
//! | [`table`] | The mutex around the state, and the waits for it to change. |
//! | [`state`] | The requests, and everything that follows when one of them changes. |
//! | [`outages`] | When requests must wait for other clients to return. |
//! | [`row`] | One request, and what its callers have been told about it. |
//! | [`schedule`], [`queues`], [`batch`] | When commands are due, in which order they go, and with which others. |
//! | [`congestion`] | How many commands a slow node may have in flight. |
//! | [`reports`] | What a change of the connections means for the requests. |
//! | [`releases`] | The releases that a new primary may lack. |

mod batch;
mod congestion;
mod entry;
mod outages;
pub(crate) mod partitions;
mod queues;
pub(crate) mod releases;
mod reports;
mod row;
mod schedule;
mod state;
mod table;
mod task;

pub(crate) use self::{
    entry::{Entry, Watch},
    row::Caller,
    table::Table,
    task::Driver,
};

/// Identifies a request in the table. Keys rise in order of arrival.
type Key = u64;
