//! Names the key that made a script fail.
//!
//! A server's error does not say which key it is about, and checking the keys in every call would slow down all locks.
//! So the keys are examined after a call has failed, within the deadline of that call.

use redis::cmd;

use super::{connection::Connection, reply};
use crate::{error::NodeError, resource::Resource};

/// Whether a damaged key can cause `error`.
pub(super) fn may_explain(error: &NodeError) -> bool {
    match error {
        NodeError::NotALock | NodeError::Garbled => true,
        NodeError::Refused(code) => code == "ERR",
        _ => false,
    }
}

/// Returns the first damaged key of `resource`, if the server reports one.
pub(super) async fn find<'a>(connection: &Connection, resource: &'a Resource) -> Option<&'a str> {
    let (script, keys) = (include_str!("../scripts/damage.lua"), resource.keys());
    let sha = connection.request(cmd("SCRIPT").arg("LOAD").arg(script)).await.ok()?;
    let mut run = cmd("EVALSHA");
    run.arg(reply::text(&sha)?).arg(keys.len()).arg(&keys[..]);
    let place = reply::number(&connection.request(&run).await.ok()?)?;
    keys.get(usize::try_from(place).ok()?.checked_sub(1)?).copied()
}
