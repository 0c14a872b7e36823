//! `take-away`: ends a lease from outside.

use redlock_fifo::{FifoRedlock, TakeAway};

use crate::{
    args,
    failure::{Failure, NOTHING},
    json::{self, Taken},
    text::{complain, describe, is_taken_away, plain, print},
};

const AFTER_TTL: &str = "The holder will find out at its next renewal. The next waiter gets the lock when the ttl expires.";
const NOW: &str = "The first waiter gets the lock at its next poll. If the old holder is alive, it keeps working until its next renewal fails.";
const READERS: &str = "Other readers keep their leases, and a writer waits for them too.\n";

pub(crate) async fn take_away(redlock: &FifoRedlock, args: args::TakeAway) -> Result<u8, Failure> {
    let name = &args.name;
    let id = match args.holder {
        Some(id) => id,
        None => {
            let seen = redlock.inspect(name).await?;
            let Some(holder) = seen.holder() else {
                let why = match seen.readers() {
                    [] if !seen.permits().is_empty() => {
                        "this is a semaphore; name a holder with --holder"
                    }
                    [] => "no one holds the lock on a majority of the nodes",
                    _ => "readers hold the lock; name one of them with --holder",
                };
                complain(format!("{why}\n{}", describe(&seen, true).trim_end()));
                return Ok(NOTHING);
            };
            holder.id().to_owned()
        }
    };
    if is_taken_away(&id) && !args.now {
        let name = plain(name);
        complain(format!(
            "{name}: already taken away; use --now to free the lock before its ttl expires"
        ));
        return Ok(NOTHING);
    }
    let how = if args.now { TakeAway::Now } else { TakeAway::AfterTtl };
    let taken = redlock.take_away(name, &id, how).await?;
    if args.json {
        print(&json::text(&Taken::new(name, &id, &taken)))?;
    }
    for failure in taken.failures() {
        complain(format!("{}: {}", failure.node(), failure.error()));
    }
    let (name, id) = (plain(name), plain(&id));
    if taken.is_quorum() {
        if !args.json {
            let then = if args.now { NOW } else { AFTER_TTL };
            let readers = if id.ends_with(":shared") { READERS } else { "" };
            let nodes = taken.nodes();
            print(&format!(
                "{name}: taken away from {id}\non {nodes} nodes, which is a quorum. {then}\n{readers}"
            ))?;
        }
        return Ok(0);
    }
    complain(match taken.nodes() {
        0 => format!("{name}: {id} does not hold the lock"),
        nodes => format!(
            "{name}: taken away from {id} on only {nodes} of the nodes, which is not a quorum"
        ),
    });
    // The lease survives if a quorum of the other nodes still has it.
    let seen = redlock.inspect(&args.name).await?;
    complain(describe(&seen, true).trim_end());
    Ok(NOTHING)
}
