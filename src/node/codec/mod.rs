//! The wire format: how calls are encoded, and how replies and pushes are parsed. `scripts/*.lua`
//! specify it.
//!
//! Parsing is strict. A reply must have exactly the shape that the script's header gives, with
//! every number in range.
//!
//! | module | what it does |
//! |---|---|
//! | [`value`] | Reads single texts, numbers and lists. |
//! | [`echo`] | Checks that a script's reply belongs to its call. |
//! | [`answer`] | Parses what the replies of all scripts have in common. |
//! | [`script`], [`invocation`] | Assemble the scripts, and encode their calls. |
//! | [`batch`] | Parses the replies and pushes that requests get. |
//! | [`admin`] | Parses the replies of the operator's scripts. |
//! | [`plain`] | Parses the replies of plain Redis commands. |

mod admin;
mod answer;
mod batch;
mod echo;
mod invocation;
mod plain;
mod script;
#[cfg(test)]
mod tests;
mod value;

#[cfg(feature = "test-util")]
pub(crate) use self::invocation::words;
#[cfg(any(feature = "cli", feature = "test-util"))]
pub(crate) use self::script::sha1;
pub(crate) use self::{
    admin::{NodeReport, Parse, ReportedPlace, ReportedVote, page, report, revoked},
    answer::envelope,
    batch::{push, replies},
    echo::CallNumber,
    invocation::Invocation,
    script::Script,
    value::text,
};
pub(super) use self::{
    answer::{failure, read},
    plain::{
        ClusterMember, Shards, host_and_port, sentinel_field, sentinel_run_id, sentinel_sees_down,
        shards, time,
    },
    script::PinnedScript,
    value::{array, number, shown},
};
