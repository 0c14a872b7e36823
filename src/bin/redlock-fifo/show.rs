//! `show`: everything the nodes know about one lock.

use redlock_fifo::FifoRedlock;

use crate::{
    failure::{Failure, NOTHING},
    json::{self, Shown},
    text::{describe, is_used, print},
};

pub(crate) async fn show(redlock: &FifoRedlock, name: &str, json: bool) -> Result<u8, Failure> {
    let seen = redlock.inspect(name).await?;
    print(&if json { json::text(&Shown::new(&seen)) } else { describe(&seen, true) })?;
    Ok(if is_used(&seen) { 0 } else { NOTHING })
}
