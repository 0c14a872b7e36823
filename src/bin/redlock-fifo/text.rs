//! Human-readable output.

use std::{
    collections::BTreeSet,
    io::{self, Write as _, stderr, stdout},
};

use redlock_fifo::admin::{Inspection, Mode, RequestInfo};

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

/// Escapes control characters, so that an untrusted name or id cannot control the terminal or break
/// the line.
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

/// How many holders a summary names.
const NAMED: usize = 3;

/// Summarizes the holders on one line: what they hold, and the first few by name.
pub(crate) fn who(holders: &[RequestInfo]) -> String {
    let mut names: Vec<_> = holders.iter().take(NAMED).map(named).collect();
    names.extend((holders.len() > NAMED).then(|| "…".to_owned()));
    match (kinds(holders), names.join(", ")) {
        (_, names) if names.is_empty() => "nobody".into(),
        (kinds, names) if kinds.is_empty() => names,
        (kinds, names) => format!("{kinds}: {names}"),
    }
}

/// Counts the readers and the permits; empty if there are none. A lock and a semaphore may have the
/// same name.
fn kinds(holders: &[RequestInfo]) -> String {
    let (mut readers, mut used, mut limit) = (0, 0, 0);
    for holder in holders {
        match holder.mode() {
            Mode::Shared => readers += 1,
            Mode::Permits { count, total, .. } => (used, limit) = (used + u64::from(count), total),
            _ => {}
        }
    }
    let readers = (readers > 0).then(|| counted(readers, "reader"));
    let permits = (used > 0).then(|| format!("{used} of {}", counted(limit.into(), "permit")));
    readers
        .into_iter()
        .chain(permits)
        .collect::<Vec<_>>()
        .join(" and ")
}

/// The number with its noun, as in "1 reader" and "2 readers".
pub(crate) fn counted(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// A request's client name and label, or its id if another Redlock client wrote it.
fn named(request: &RequestInfo) -> String {
    if request.is_revoked() {
        return "nobody (revoked)".into();
    }
    let label = request
        .label()
        .map_or_else(String::new, |label| format!(" [{label}]"));
    plain(&format!(
        "{}{label}",
        request.client_name().unwrap_or(request.id())
    ))
}

/// Describes a request by its name, mode and age.
pub(crate) fn detailed(request: &RequestInfo) -> String {
    let mode = match request.mode() {
        Mode::Shared => " (shared)".into(),
        Mode::Permits { count, .. } => format!(" ({})", counted(count.into(), "permit")),
        _ => String::new(),
    };
    // The time is the client's. Other Redlock clients record none.
    let age = request
        .requested_at()
        .map(|since| since.elapsed().unwrap_or_default());
    let age = age.map_or_else(String::new, |age| {
        format!(", asked {} s ago", age.as_secs())
    });
    format!("{}{mode}{age}", named(request))
}

/// Whether the lock has a holder or a waiter on any node.
pub(crate) fn is_used(seen: &Inspection) -> bool {
    let mut views = seen.nodes().filter_map(|(_, view)| view.ok());
    !seen.waiters().is_empty() || views.any(|view| !view.holders().is_empty())
}

/// Describes the holders, the waiters, and any node that differs from the merged view. Indented
/// lines belong to the name above them. `ids` adds the holder ids.
pub(crate) fn describe(name: &str, seen: &Inspection, ids: bool) -> String {
    let mut lines = vec![format!("{}, {} waiting", plain(name), seen.queue_length())];
    let id = |request: &RequestInfo| ids.then(|| format!("     id {}", plain(request.id())));
    let kinds = kinds(seen.holders());
    let before = if kinds.is_empty() { "held by" } else { "-" };
    if seen.holders().is_empty() {
        lines.push("  held by nobody".into());
    } else if !kinds.is_empty() {
        lines.push(format!("  held by {kinds}"));
    }
    for holder in seen.holders() {
        lines.push(format!(
            "  {before} {}, ttl {:.1?}",
            detailed(holder),
            holder.remaining()
        ));
        if !holder.min_hold().is_zero() {
            let hold = humantime::format_duration(holder.min_hold());
            lines.push(format!(
                "     min_hold {hold}: the ttl falls whether the job is running or done"
            ));
        }
        lines.extend(id(holder));
    }
    for (place, waiter) in (1..).zip(seen.waiters()) {
        lines.push(format!("  {place}. {}", detailed(waiter)));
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

/// Whether two views have the same holders, and the same waiters in the same order.
fn is_same(one: &Inspection, other: &Inspection) -> bool {
    fn ids(view: &Inspection) -> (BTreeSet<&str>, Vec<&str>) {
        (
            view.holders().iter().map(RequestInfo::id).collect(),
            view.waiters().iter().map(RequestInfo::id).collect(),
        )
    }
    ids(one) == ids(other)
}
