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

/// Prints all locks that are in use, and returns the exit code.
pub(crate) async fn list(admin: &Admin, json: bool) -> Result<u8, Failure> {
    let locks = locks_in_use(admin).await?;

    let output = if json {
        let objects: Vec<LockJson> = locks
            .iter()
            .map(|(name, inspection)| LockJson::new(name, inspection))
            .collect();
        json::text(&objects)
    } else {
        table(&locks, stdout().is_terminal())
    };
    print(&output)?;

    Ok(if locks.is_empty() { NOTHING } else { 0 })
}

/// All locks that have a holder or a waiter, sorted by name.
pub(crate) async fn locks_in_use(admin: &Admin) -> Result<Vec<(String, Inspection)>, Error> {
    let names = admin.list().await?;

    let queries = names.iter().map(|name| admin.inspect(name));
    let replies = stream::iter(queries).buffered(AT_ONCE);
    let inspections: Vec<Inspection> = replies.try_collect().await?;

    // Some locks may have been released since the scan.
    let mut locks: Vec<_> = names.into_iter().zip(inspections).collect();
    locks.retain(|(_, inspection)| is_used(inspection));
    Ok(locks)
}

/// Formats the locks as aligned columns with a heading for people, or as tab-separated lines for
/// programs.
fn table(locks: &[(String, Inspection)], is_for_people: bool) -> String {
    let mut rows: Vec<Row> = locks
        .iter()
        .map(|(name, inspection)| Row::new(name, inspection))
        .collect();
    if !is_for_people || rows.is_empty() {
        return rows.iter().map(Row::tab_separated).collect();
    }

    rows.insert(0, Row::heading());
    aligned(&rows)
}

/// Pads each column but the last to the width of its widest cell.
fn aligned(rows: &[Row]) -> String {
    let name_width = widest(rows.iter().map(|row| &row.name));
    let holder_width = widest(rows.iter().map(|row| &row.holder));
    let ttl_width = widest(rows.iter().map(|row| &row.ttl));

    let mut text = String::new();
    for row in rows {
        text += &format!(
            "{:name_width$}  {:holder_width$}  {:ttl_width$}  {}\n",
            row.name, row.holder, row.ttl, row.waiting
        );
    }
    text
}

fn widest<'a>(cells: impl Iterator<Item = &'a String>) -> usize {
    cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
}

/// One line of the table.
struct Row {
    name: String,
    holder: String,
    ttl: String,
    waiting: String,
}

impl Row {
    fn heading() -> Self {
        Self {
            name: "NAME".into(),
            holder: "HOLDER".into(),
            ttl: "TTL LEFT".into(),
            waiting: "WAITING".into(),
        }
    }

    /// Summarizes a lock. If it has several holders, the row shows the longest remaining ttl.
    fn new(name: &str, inspection: &Inspection) -> Self {
        let holders = inspection.holders();
        let ttl = match holders.iter().map(RequestInfo::remaining).max() {
            Some(longest) => format!("{longest:.1?}"),
            None => "-".into(),
        };

        Self {
            name: plain(name),
            holder: who(holders),
            ttl,
            waiting: inspection.queue_length().to_string(),
        }
    }

    fn tab_separated(&self) -> String {
        format!(
            "{}\t{}\t{}\t{}\n",
            self.name, self.holder, self.ttl, self.waiting
        )
    }
}
