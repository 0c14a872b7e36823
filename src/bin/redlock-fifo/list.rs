//! `list`: every lock that is held or waited for.

use std::io::{IsTerminal, stdout};

use futures::{StreamExt, TryStreamExt, stream};
use redlock_fifo::{FifoRedlock, Holder, Inspection, LockError};

use crate::{
    failure::{Failure, NOTHING},
    json::{self, Listed},
    text::{complain, is_used, plain, print, waiting, who},
};

/// How many locks are inspected concurrently.
const AT_ONCE: usize = 32;

pub(crate) async fn list(redlock: &FifoRedlock, json: bool) -> Result<u8, Failure> {
    let locks = all(redlock).await?;
    if json {
        let locks: Vec<Listed> = locks.iter().map(Listed::new).collect();
        print(&json::text(&locks))?;
    } else {
        print(&table(&locks, stdout().is_terminal()))?;
    }
    Ok(if locks.is_empty() { NOTHING } else { 0 })
}

/// All locks that are in use, sorted by name.
pub(crate) async fn all(redlock: &FifoRedlock) -> Result<Vec<Inspection>, LockError> {
    let found = redlock.resources().await?;
    if !found.is_complete() {
        complain("the list may be incomplete: too many locks, or too many other keys to scan");
    }
    let looks = found.names().iter().map(|name| redlock.inspect(name));
    let seen: Vec<Inspection> = stream::iter(looks).buffered(AT_ONCE).try_collect().await?;
    // Some locks may have been released since the scan.
    Ok(seen.into_iter().filter(is_used).collect())
}

/// Formats the locks as aligned columns with a heading for people, or as tab-separated lines for programs.
fn table(locks: &[Inspection], aligned: bool) -> String {
    let row = |seen: &Inspection| {
        let left = seen
            .holder()
            .into_iter()
            .chain(seen.readers())
            .chain(seen.permits())
            .map(Holder::ttl)
            .max();
        let left = left.map_or("-".into(), |left| format!("{left:.1?}"));
        [
            plain(seen.resource()),
            who(seen.holder(), seen.readers(), seen.permits()),
            left,
            waiting(seen).to_string(),
        ]
    };
    let mut rows: Vec<[String; 4]> = locks.iter().map(row).collect();
    if !aligned || rows.is_empty() {
        return rows.iter().map(|row| row.join("\t") + "\n").collect();
    }
    rows.insert(0, ["NAME", "HOLDER", "TTL LEFT", "WAITING"].map(Into::into));
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let [name, holder, left] = [0, 1, 2].map(|column| width(column).unwrap_or(0));
    let line = |row: &[String; 4]| {
        format!("{:name$}  {:holder$}  {:left$}  {}\n", row[0], row[1], row[2], row[3])
    };
    rows.iter().map(line).collect()
}
