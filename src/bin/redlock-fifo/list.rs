//! `list`: every lock that is held or waited for.

use std::io::{IsTerminal, stdout};

use futures::{StreamExt, TryStreamExt, stream};
use redlock_fifo::{
    Error,
    admin::{Admin, Inspection, RequestInfo},
};

use crate::{
    failure::{Failure, NOTHING},
    json::{self, LockJson},
    text::{is_used, plain, print, who},
};

/// How many locks are inspected concurrently.
const AT_ONCE: usize = 32;

pub(crate) async fn list(admin: &Admin, json: bool) -> Result<u8, Failure> {
    let locks = all(admin).await?;
    if json {
        let locks: Vec<LockJson> = locks
            .iter()
            .map(|(name, seen)| LockJson::new(name, seen))
            .collect();
        print(&json::text(&locks))?;
    } else {
        print(&table(&locks, stdout().is_terminal()))?;
    }
    Ok(if locks.is_empty() { NOTHING } else { 0 })
}

/// All locks that are in use, sorted by name.
pub(crate) async fn all(admin: &Admin) -> Result<Vec<(String, Inspection)>, Error> {
    let names = admin.list().await?;
    let looks = names.iter().map(|name| admin.inspect(name));
    let seen: Vec<Inspection> = stream::iter(looks).buffered(AT_ONCE).try_collect().await?;
    // Some locks may have been released since the scan.
    Ok(names
        .into_iter()
        .zip(seen)
        .filter(|(_, seen)| is_used(seen))
        .collect())
}

/// Formats the locks as aligned columns with a heading for people, or as tab-separated lines for
/// programs.
fn table(locks: &[(String, Inspection)], aligned: bool) -> String {
    let row = |(name, seen): &(String, Inspection)| {
        let left = seen.holders().iter().map(RequestInfo::remaining).max();
        let left = left.map_or("-".into(), |left| format!("{left:.1?}"));
        [
            plain(name),
            who(seen.holders()),
            left,
            seen.queue_length().to_string(),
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
        format!(
            "{:name$}  {:holder$}  {:left$}  {}\n",
            row[0], row[1], row[2], row[3]
        )
    };
    rows.iter().map(line).collect()
}
