//! `show`: everything the nodes know about one lock.

use redlock_fifo::admin::Admin;

use crate::{
    failure::{Failure, NOTHING},
    json::{self, Shown},
    text::{Ids, describe, is_used, print},
};

/// Prints the holders and the waiters of the lock `name`, and returns the exit code.
pub(crate) async fn show(admin: &Admin, name: &str, json: bool) -> Result<u8, Failure> {
    let inspection = admin.inspect(name).await?;

    let output = if json {
        json::text(&Shown::new(name, &inspection))
    } else {
        describe(name, &inspection, Ids::Shown)
    };
    print(&output)?;

    Ok(if is_used(&inspection) { 0 } else { NOTHING })
}
