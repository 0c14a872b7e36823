//! `revoke`: ends a lease from outside.

use std::io;

use redlock_fifo::{
    Error, ErrorKind,
    admin::{Admin, Handoff, Inspection, RequestInfo},
    unstable::{is_not_a_lock, is_ours, short_id},
};

use crate::{
    args,
    failure::{Failure, NOTHING},
    json::{self, Revoked},
    text::{Ids, describe, detailed, plain, print},
};

const AFTER_TTL: &str = "The holder will find out at its next renewal, but its work may go on. \
                         The next waiter gets the lock when the ttl expires.";
const NOW: &str = "The first waiter gets the lock at its next poll. If the old holder is alive, it \
                   will find out at its next renewal, but its work may go on.";
const FOREIGN_KEY: &str = "not revoked, because another program has set the key. If your clients \
                           use a prefix, pass it as --key-prefix. If the key is another library's \
                           lock, stop its holder first. Then let the lock expire, or free it with \
                           that library.";

/// Without this minimum, the client name `db` would also match any id that begins with `db`.
const SHORTEST_ID_PREFIX: usize = 8;

/// Ends the lease of the holder that `args` names, and returns the exit code.
pub(crate) async fn revoke(admin: &Admin, args: args::Revoke) -> Result<u8, Failure> {
    let name = &args.name;
    let inspection = match admin.inspect(name).await {
        Ok(inspection) => inspection,
        Err(error) if is_due_to_foreign_keys(&error) => {
            print_json_if_asked(&args, None, false)?;
            let message = format!("{}: {FOREIGN_KEY}", plain(name));
            return Err(Failure::new(NOTHING, message));
        }
        Err(error) => return Err(error.into()),
    };

    let id = match choose_holder(&args, &inspection) {
        Ok(id) => id,
        Err(reason) => {
            print_json_if_asked(&args, None, false)?;
            return Err(not_revoked(admin, name, &reason).await);
        }
    };

    let handoff = if args.now {
        Handoff::Now
    } else {
        Handoff::AfterTtl
    };
    // The nodes would overwrite or delete any value that equals `id`, even another program's data.
    let is_revoked = is_ours(id) && admin.revoke(name, id, handoff).await?;
    print_json_if_asked(&args, Some(id), is_revoked)?;
    if !is_revoked {
        let reason = format!("{} does not hold the lock", plain(short_id(id)));
        return Err(not_revoked(admin, name, &reason).await);
    }

    if !args.json {
        let holder = inspection.holders().iter().find(|holder| holder.id() == id);
        let summary = if holder.is_some_and(RequestInfo::is_revoked) {
            "removed the lease that had already been revoked".to_owned()
        } else {
            format!("revoked the lease of {}", short_id(id))
        };
        let consequence = consequence(&args, holder);
        print(&format!("{}: {summary}\n{consequence}\n", plain(name)))?;
    }
    Ok(0)
}

/// Whether the quorum has failed because too many nodes have a key that is not a lock.
fn is_due_to_foreign_keys(error: &Error) -> bool {
    let ErrorKind::NoQuorum {
        nodes,
        needed,
        failures,
        ..
    } = error.kind()
    else {
        return false;
    };

    let foreign_keys = failures.iter().filter(|failure| is_not_a_lock(failure));
    let usable_nodes = nodes - foreign_keys.count();
    usable_nodes < *needed
}

/// With `--json`, prints the outcome. Scripts get this object even if nothing was revoked.
fn print_json_if_asked(
    args: &args::Revoke,
    holder_id: Option<&str>,
    revoked: bool,
) -> io::Result<()> {
    if !args.json {
        return Ok(());
    }

    let outcome = Revoked {
        name: &args.name,
        holder_id,
        revoked,
    };
    print(&json::text(&outcome))
}

/// The failure that gives the `reason` why nothing was revoked, and the lock's present state.
async fn not_revoked(admin: &Admin, name: &str, reason: &str) -> Failure {
    let inspection = match admin.inspect(name).await {
        Ok(inspection) => inspection,
        Err(error) => return error.into(),
    };

    // A vote of ours shows that the prefix is right, so the advice on prefixes would mislead.
    let has_our_vote = our_votes(&inspection).next().is_some();
    let reason = if has_foreign_key(&inspection) && !has_our_vote {
        FOREIGN_KEY
    } else {
        reason
    };

    let state = describe(name, &inspection, Ids::Shown);
    let message = format!("{}: {reason}\n{}", plain(name), state.trim_end());
    Failure::new(NOTHING, message)
}

/// Whether another program has set the lock's key on any node.
fn has_foreign_key(inspection: &Inspection) -> bool {
    inspection.nodes().any(|(_, view)| match view {
        Ok(view) => view.holders().iter().any(|vote| !is_ours(vote.id())),
        Err(error) => is_not_a_lock(error),
    })
}

/// Tells the operator when the lock is free, now that the lease of `holder` has been revoked.
fn consequence(args: &args::Revoke, holder: Option<&RequestInfo>) -> String {
    if args.now {
        return NOW.to_owned();
    }

    let with_min_hold = holder.filter(|holder| !holder.min_hold().is_zero());
    match with_min_hold {
        Some(holder) => format!(
            "The lock has a min_hold, and stays taken for another {:.0?}. To run the job again \
             sooner, make sure that it has ended, and see --now in `revoke --help`.",
            holder.remaining()
        ),
        None => AFTER_TTL.to_owned(),
    }
}

/// The id to revoke, or the reason why there is none.
fn choose_holder<'a>(
    args: &'a args::Revoke,
    inspection: &'a Inspection,
) -> Result<&'a str, String> {
    let wanted = args.holder.as_deref();
    let candidates = candidates(inspection, wanted);

    let holder = match candidates[..] {
        [holder] => holder,
        // Pass an unknown `--holder` on as an id, and let the nodes decide: it may stand for all
        // readers, or for a holder that is not listed.
        [] => return wanted.ok_or("no one holds the lock on a majority of the nodes".to_owned()),
        _ => return Err(ambiguous(&candidates)),
    };

    if !is_ours(holder.id()) {
        return Err(FOREIGN_KEY.to_owned());
    }
    if holder.is_revoked() && !args.now {
        let reason = "already revoked; the lease ends when its ttl expires";
        return Err(reason.to_owned());
    }
    Ok(holder.id())
}

/// The holders that `wanted` names, or all of them if it is `None`.
fn candidates<'a>(inspection: &'a Inspection, wanted: Option<&str>) -> Vec<&'a RequestInfo> {
    let holders = inspection.holders().iter();
    let Some(wanted) = wanted else {
        return holders.collect();
    };

    // A printed id names just one holder. Look for it on each node, because a holder can drop off
    // the majority's list when one of its nodes fails.
    match our_votes(inspection).find(|vote| short_id(vote.id()) == wanted) {
        Some(holder) => vec![holder],
        None => holders
            .filter(|holder| is_named_by(holder, wanted))
            .collect(),
    }
}

/// Our holders according to each node that has replied.
fn our_votes(inspection: &Inspection) -> impl Iterator<Item = &RequestInfo> {
    let views = inspection.nodes().filter_map(|(_, view)| view.ok());
    let votes = views.flat_map(Inspection::holders);
    votes.filter(|vote| is_ours(vote.id()))
}

/// Whether `text` is the start of the holder's id, or its client name.
fn is_named_by(holder: &RequestInfo, text: &str) -> bool {
    // The user may have copied the id from JSON, which escapes the tab before a label.
    let starts_id = plain(holder.id()).starts_with(&plain(text));
    let is_long_enough = text.len() >= SHORTEST_ID_PREFIX;
    (starts_id && is_long_enough) || holder.client_name() == Some(text)
}

/// Lists the ids among which the user must choose.
fn ambiguous(holders: &[&RequestInfo]) -> String {
    let mut message = "there are several holders; pass one of these ids to --holder:".to_owned();
    for holder in holders.iter().filter(|holder| is_ours(holder.id())) {
        message += &format!("\n  {}  {}", short_id(holder.id()), detailed(holder));
    }
    message
}
