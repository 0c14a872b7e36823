//! `revoke`: ends a lease from outside.

use redlock_fifo::admin::{Admin, Handoff, Mode};

use crate::{
    args,
    failure::{Failure, NOTHING},
    json::{self, Revoked},
    text::{complain, describe, plain, print},
};

const AFTER_TTL: &str = "The holder will find out at its next renewal. The next waiter gets the lock when the ttl expires.";
const NOW: &str = "The first waiter gets the lock at its next poll. If the old holder is alive, it keeps working until its next renewal fails.";

pub(crate) async fn revoke(admin: &Admin, args: args::Revoke) -> Result<u8, Failure> {
    let name = &args.name;
    let seen = admin.inspect(name).await?;
    let holder = match (&args.holder, seen.holders()) {
        // `show` escapes control characters, such as the tab before a label.
        (Some(id), holders) => holders.iter().find(|it| it.id() == id || plain(it.id()) == *id),
        (None, [holder]) if holder.mode() == Mode::Exclusive => Some(holder),
        (None, holders) => {
            let why = match holders {
                [] => "no one holds the lock on a majority of the nodes",
                _ => "the lock is shared; name one of its holders with --holder",
            };
            complain(format!("{why}\n{}", describe(name, &seen, true).trim_end()));
            return Ok(NOTHING);
        }
    };
    let id = holder.map(|holder| holder.id().to_owned()).or(args.holder).unwrap_or_default();
    if holder.is_some_and(|holder| holder.is_revoked()) && !args.now {
        let name = plain(name);
        complain(format!(
            "{name}: already revoked; use --now to free the lock before its ttl expires"
        ));
        return Ok(NOTHING);
    }
    let (handoff, then) =
        if args.now { (Handoff::Now, NOW) } else { (Handoff::AfterTtl, AFTER_TTL) };
    let revoked = admin.revoke(name, &id, handoff).await?;
    if args.json {
        print(&json::text(&Revoked { name, holder_id: &id, revoked }))?;
    } else if revoked {
        print(&format!("{}: revoked the lease of {}\n{then}\n", plain(name), plain(&id)))?;
    }
    if revoked {
        return Ok(0);
    }
    complain(format!("{}: {} does not hold the lock", plain(name), plain(&id)));
    complain(describe(name, &admin.inspect(name).await?, true).trim_end());
    Ok(NOTHING)
}
