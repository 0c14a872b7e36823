//! Human-readable output.

use std::{
    fmt::Write as _,
    io::{self, Write as _, stderr, stdout},
    time::SystemTime,
};

use redlock_fifo::{Holder, Inspection, NodeInspection, Waiter};

/// Prints to stdout. Unlike `print!`, this does not panic if stdout is closed.
pub(crate) fn print(text: &str) -> io::Result<()> {
    let mut out = stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

/// Prints a line to stderr, ignoring errors.
pub(crate) fn complain(message: impl AsRef<str>) {
    let _ = writeln!(stderr(), "redlock-fifo: {}", message.as_ref());
}

/// Escapes control characters, so that an untrusted name or id cannot control the terminal or break the line.
pub(crate) fn plain(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter.is_control() {
            true => plain.extend(letter.escape_default()),
            false => plain.push(letter),
        }
    }
    plain
}

/// Whether `id` is the placeholder that keeps a lock closed after it was taken away.
pub(crate) fn is_taken_away(id: &str) -> bool {
    id.starts_with("taken away")
}

/// Describes the holder: its client name, its id if another Redlock client wrote it, or the number of readers
/// or permits.
pub(crate) fn who(holder: Option<&Holder>, readers: &[Holder], permits: &[Holder]) -> String {
    let is_live = |holder: &&Holder| !is_taken_away(holder.id());
    match (holder.filter(is_live), readers.iter().filter(is_live).count()) {
        (None, 0) if !permits.is_empty() => {
            format!("{} with permits", permits.len())
        }
        (None, 0) if holder.is_none() && readers.is_empty() => "nobody".into(),
        (None, 0) => "nobody (taken away)".into(),
        (None, 1) => "1 reader".into(),
        (None, readers) => format!("{readers} readers"),
        (Some(holder), _) => plain(holder.client_name().unwrap_or(holder.id())),
    }
}

/// The number of waiters. Nodes list only the first 1000, so longer lines use the nodes' counts.
pub(crate) fn waiting(seen: &Inspection) -> u64 {
    let listed = seen.waiters().len() as u64;
    let counted = seen.nodes().iter().map(|node| node.waiting()).max().unwrap_or(0);
    if listed < 1000 { listed } else { listed.max(counted) }
}

/// Whether the lock has a holder or a waiter on any node.
pub(crate) fn is_used(seen: &Inspection) -> bool {
    let is_held = |node: &NodeInspection| {
        node.holder().is_some() || !node.readers().is_empty() || !node.permits().is_empty()
    };
    !seen.waiters().is_empty() || seen.nodes().iter().any(is_held)
}

/// Describes the holder, the waiters, and any node that differs from the merged view. Indented lines belong to the name
/// above them. `ids` adds the holder ids.
pub(crate) fn describe(seen: &Inspection, ids: bool) -> String {
    let mut lines = vec![format!("{}, {} waiting", plain(seen.resource()), waiting(seen))];
    let holder = seen.holder();
    let mut held = format!("  held by {}", who(holder, seen.readers(), seen.permits()));
    if let Some(holder) = holder {
        let _ = write!(held, "{}, {:.1?} left", asked(holder.since()), holder.ttl());
        if let Some(counter) = holder.counter() {
            let _ = write!(held, ", counter {counter}");
        }
    }
    lines.push(held);
    if let (true, Some(holder)) = (ids, holder) {
        lines.push(format!("     {}", plain(holder.id())));
    }
    for reader in seen.readers().iter().chain(seen.permits()) {
        let (who, asked) = (who(Some(reader), &[], &[]), asked(reader.since()));
        lines.push(format!("  - {who}{asked}, {:.1?} left", reader.ttl()));
        if ids {
            lines.push(format!("     {}", plain(reader.id())));
        }
    }
    for (place, waiter) in (1..).zip(seen.waiters()) {
        let who = plain(waiter.client_name().unwrap_or(waiter.id()));
        let kind = if waiter.is_shared() { " (shared)" } else { "" };
        lines.push(format!("  {place}. {who}{kind}{}", asked(waiter.since())));
        if ids {
            lines.push(format!("     {}", plain(waiter.id())));
        }
    }
    for node in seen.nodes() {
        let (name, holds) = (node.node(), node.holder());
        let numbers =
            |waiters: &[Waiter]| -> Vec<u64> { waiters.iter().map(Waiter::number).collect() };
        let same = holds.map(Holder::id) == holder.map(Holder::id)
            && node.readers().len() == seen.readers().len();
        if let Some(error) = node.error() {
            lines.push(format!("  ! {name}: {error}"));
        } else if !same || numbers(node.waiters()) != numbers(seen.waiters()) {
            let waiting = node.waiters().len();
            let who = who(holds, node.readers(), node.permits());
            lines.push(format!("  ! {name}: held by {who}, {waiting} waiting"));
        }
    }
    lines.join("\n") + "\n"
}

/// Formats the age of a request from its client's timestamp. Empty for other Redlock clients, which record none.
#[allow(clippy::disallowed_methods, reason = "only the library takes the time from one place")]
fn asked(since: Option<SystemTime>) -> String {
    let age = since.map(|since| SystemTime::now().duration_since(since).unwrap_or_default());
    age.map_or_else(String::new, |age| format!(", asked {} s ago", age.as_secs()))
}
