//! `show`: everything the nodes know about one lock.

use redlock_fifo::admin::Admin;

use crate::{
    failure::{Failure, NOTHING},
    json::{self, Shown},
    text::{describe, is_used, print},
};

pub(crate) async fn show(admin: &Admin, name: &str, json: bool) -> Result<u8, Failure> {
    let seen = admin.inspect(name).await?;
    print(&if json {
        json::text(&Shown::new(name, &seen))
    } else {
        describe(name, &seen, true)
    })?;
    Ok(if is_used(&seen) { 0 } else { NOTHING })
}
