//! `revoke`: ends a lease from outside.

use redlock_fifo::admin::{Admin, Handoff, RequestInfo};

use crate::{
    args,
    failure::{Failure, NOTHING},
    json::{self, Revoked},
    text::{describe, detailed, plain, print},
};

const AFTER_TTL: &str = "The holder will find out at its next renewal. The next waiter gets the lock when the ttl expires.";
const NOW: &str = "The first waiter gets the lock at its next poll. If the old holder is alive, it keeps working until its next renewal fails.";

pub(crate) async fn revoke(admin: &Admin, args: args::Revoke) -> Result<u8, Failure> {
    let (name, seen) = (&args.name, admin.inspect(&args.name).await?);
    let (handoff, then) = if args.now {
        (Handoff::Now, NOW)
    } else {
        (Handoff::AfterTtl, AFTER_TTL)
    };
    let target = target(&args, seen.holders());
    let is_kept = |it: &&RequestInfo| target == Ok(it.id()) && !it.min_hold().is_zero();
    let then = match seen.holders().iter().find(is_kept).filter(|_| !args.now) {
        Some(holder) => format!(
            "The lock stays taken for {:.0?}, the rest of its min_hold. With --now it is free at once, and the job may run again.",
            holder.remaining()
        ),
        None => then.to_owned(),
    };
    let revoked = match target {
        Ok(id) => admin.revoke(name, id, handoff).await?,
        Err(_) => false,
    };
    if args.json {
        print(&json::text(&Revoked {
            name,
            holder_id: target.as_deref().ok(),
            revoked,
        }))?;
    }
    let why = match target {
        Ok(_) if revoked && args.json => return Ok(0),
        Ok(id) if revoked => {
            print(&format!(
                "{}: revoked the lease of {}\n{then}\n",
                plain(name),
                plain(id)
            ))?;
            return Ok(0);
        }
        Ok(id) => format!("{} does not hold the lock", plain(id)),
        Err(why) => why,
    };
    let state = describe(name, &admin.inspect(name).await?, true);
    Err(Failure::new(
        NOTHING,
        format!("{}: {why}\n{}", plain(name), state.trim_end()),
    ))
}

/// The id to revoke, or why there is none.
fn target<'a>(args: &'a args::Revoke, holders: &'a [RequestInfo]) -> Result<&'a str, String> {
    let is_meant = |holder: &&RequestInfo| {
        // `show` escapes control characters, such as the tab before a label.
        let matches = |text: &str| {
            plain(holder.id()).starts_with(&plain(text)) || holder.client_name() == Some(text)
        };
        args.holder.as_deref().is_none_or(matches)
    };
    let holder = match holders.iter().filter(is_meant).collect::<Vec<_>>()[..] {
        [holder] => holder,
        // An id may stand for all readers, or for a holder that is not listed.
        [] => {
            return args
                .holder
                .as_deref()
                .ok_or("no one holds the lock on a majority of the nodes".to_owned());
        }
        ref several => return Err(ambiguous(several)),
    };
    if holder.is_revoked() && !args.now {
        return Err(
            "already revoked; use --now to free the lock before its ttl expires".to_owned(),
        );
    }
    Ok(holder.id())
}

/// Lists the ids among which the user must choose. The first part of an id is enough to name it.
fn ambiguous(holders: &[&RequestInfo]) -> String {
    let mut message = "there are several holders; pass one of these ids to --holder:".to_owned();
    for holder in holders {
        let id = holder.id().split(':').next().unwrap_or_default();
        message += &format!("\n  {}  {}", plain(id), detailed(holder));
    }
    message
}
