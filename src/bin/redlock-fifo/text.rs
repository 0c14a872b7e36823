//! Human-readable output.

use std::{
    collections::BTreeSet,
    io::{self, Write as _, stderr, stdout},
    time::SystemTime,
};

use redlock_fifo::admin::{Inspection, Mode, Request};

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

/// Sums the holders up: the one holder by name, or the number of readers or permits.
pub(crate) fn who(holders: &[Request]) -> String {
    let live: Vec<_> = holders.iter().filter(|holder| !holder.is_revoked()).collect();
    match (live.first().map(|first| first.mode()), &live[..]) {
        (None, _) if holders.is_empty() => "nobody".into(),
        (None, _) => "nobody (revoked)".into(),
        (Some(Mode::Exclusive), [holder]) => named(holder),
        (Some(Mode::Shared), [_]) => "1 reader".into(),
        (Some(Mode::Shared), _) => format!("{} readers", live.len()),
        (Some(_), _) => format!("{} with permits", live.len()),
    }
}

/// A request's client name and label, or its id if another Redlock client wrote it.
fn named(request: &Request) -> String {
    let label = request.label().map_or_else(String::new, |label| format!(" [{label}]"));
    plain(&format!("{}{label}", request.client_name().unwrap_or(request.id())))
}

/// Whether the lock has a holder or a waiter on any node.
pub(crate) fn is_used(seen: &Inspection) -> bool {
    let mut views = seen.nodes().filter_map(|(_, view)| view.ok());
    !seen.waiters().is_empty() || views.any(|view| !view.holders().is_empty())
}

/// Describes the holders, the waiters, and any node that differs from the merged view. Indented lines belong to the name
/// above them. `ids` adds the holder ids.
pub(crate) fn describe(name: &str, seen: &Inspection, ids: bool) -> String {
    let mut lines = vec![format!("{}, {} waiting", plain(name), seen.queue_length())];
    let id = |request: &Request| ids.then(|| format!("     {}", plain(request.id())));
    let lease = |holder: &Request| {
        format!("{}, {:.1?} left", asked(holder.requested_at()), holder.remaining())
    };
    match seen.holders() {
        [holder] if holder.mode() == Mode::Exclusive => {
            lines.push(format!("  held by {}{}", who(seen.holders()), lease(holder)));
            lines.extend(id(holder));
        }
        holders => {
            lines.push(format!("  held by {}", who(holders)));
            for holder in holders {
                lines.push(format!("  - {}{}", who_exactly(holder), lease(holder)));
                lines.extend(id(holder));
            }
        }
    }
    for (place, waiter) in (1..).zip(seen.waiters()) {
        let kind = if waiter.mode() == Mode::Shared { " (shared)" } else { "" };
        lines.push(format!("  {place}. {}{kind}{}", named(waiter), asked(waiter.requested_at())));
        lines.extend(id(waiter));
    }
    for (node, view) in seen.nodes() {
        match view {
            Err(error) => lines.push(format!("  ! {node}: {error}")),
            Ok(view) if !is_same(view, seen) => {
                let (who, waiting) = (who(view.holders()), view.queue_length());
                lines.push(format!("  ! {node}: held by {who}, {waiting} waiting"));
            }
            Ok(_) => {}
        }
    }
    lines.join("\n") + "\n"
}

fn who_exactly(holder: &Request) -> String {
    if holder.is_revoked() { "nobody (revoked)".into() } else { named(holder) }
}

/// Whether two views have the same holders, and the same waiters in the same order.
fn is_same(one: &Inspection, other: &Inspection) -> bool {
    fn ids(view: &Inspection) -> (BTreeSet<&str>, Vec<&str>) {
        (
            view.holders().iter().map(Request::id).collect(),
            view.waiters().iter().map(Request::id).collect(),
        )
    }
    ids(one) == ids(other)
}

/// Formats the age of a request from its client's timestamp. Empty for other Redlock clients, which record none.
#[allow(clippy::disallowed_methods, reason = "only the library takes the time from one place")]
fn asked(since: Option<SystemTime>) -> String {
    let age = since.map(|since| SystemTime::now().duration_since(since).unwrap_or_default());
    age.map_or_else(String::new, |age| format!(", asked {} s ago", age.as_secs()))
}
