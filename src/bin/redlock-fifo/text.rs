//! Human-readable output.

use std::{
    collections::BTreeSet,
    fmt::Display,
    io::{self, Write as _, stderr, stdout},
};

use redlock_fifo::{
    Error,
    admin::{Inspection, Mode, RequestInfo},
    unstable::{WrongServer, is_ours, short_id},
};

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
        if letter.is_control() {
            plain.extend(letter.escape_default());
        } else {
            plain.push(letter);
        }
    }
    plain
}

/// The settings that the library's messages name, and the tool's options for them.
const OPTIONS: &[(&str, &str)] = &[
    ("address_lag", "--address-lag"),
    ("clock_drift_factor", "--clock-drift-factor"),
    ("key_prefix", "--key-prefix"),
    ("min_hold", "--min-hold"),
    ("node_timeout", "--node-timeout"),
    ("`nodes`", "`--nodes` (LOCK_NODES)"),
    ("`partitions`", "`--partitions`"),
    ("restart_grace", "--restart-grace"),
    ("settings of the builder", "options; see --help"),
    ("tls_ca_pem", "--cacert"),
    ("tls_client_pem", "--cert and --key"),
];

/// Rewrites a message of the library, so that it advises the tool's options and variables.
pub(crate) fn in_tool_terms(message: impl Display) -> String {
    let mut message = message.to_string();
    for (setting, option) in OPTIONS {
        message = message.replace(setting, option);
    }

    // A sentinel's password belongs in the URL, as its own message says.
    if !message.contains("sentinel_password") {
        let problem = WrongServer::NeedsAuthentication.to_string();
        let advice = format!("{problem} (set LOCK_PASSWORD, and perhaps --user)");
        message = message.replace(&problem, &advice);
    }
    message
}

/// Like [`in_tool_terms`], but leaves the lock's name as it is.
pub(crate) fn explain(error: &Error) -> String {
    let problem = error.kind().to_string();
    error
        .to_string()
        .replace(&problem, &in_tool_terms(&problem))
}

/// How many holders a summary names.
const MOST_NAMED: usize = 3;

/// Summarizes the holders on one line: what they hold, and the first few by name.
pub(crate) fn who(holders: &[RequestInfo]) -> String {
    let mut names: Vec<_> = holders.iter().take(MOST_NAMED).map(named).collect();
    if holders.len() > MOST_NAMED {
        names.push("…".to_owned());
    }

    let names = names.join(", ");
    if names.is_empty() {
        return "nobody".into();
    }
    match shares(holders) {
        Some(shares) => format!("{shares}: {names}"),
        None => names,
    }
}

/// Counts the readers and the permits, as in "2 readers and 3 of 5 permits"; `None` if there are
/// none. Both can occur together, because a lock and a semaphore may have the same name.
fn shares(holders: &[RequestInfo]) -> Option<String> {
    let mut readers = 0;
    let mut used_permits = 0;
    let mut total_permits = 0;
    for holder in holders {
        match holder.mode() {
            Mode::Shared => readers += 1,
            Mode::Permits { count, total, .. } => {
                used_permits += u64::from(count);
                total_permits = u64::from(total);
            }
            _ => {}
        }
    }

    let mut parts = Vec::new();
    if readers > 0 {
        parts.push(counted(readers, "reader"));
    }
    if used_permits > 0 {
        let total = counted(total_permits, "permit");
        parts.push(format!("{used_permits} of {total}"));
    }

    if parts.is_empty() {
        return None;
    }
    Some(parts.join(" and "))
}

/// The number with its noun, as in "1 reader" and "2 readers".
pub(crate) fn counted(number: u64, noun: &str) -> String {
    let ending = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{ending}")
}

/// A request's client name and label. Another program's value is left out, because it may be data.
fn named(request: &RequestInfo) -> String {
    if !is_ours(request.id()) {
        return "another program that has set the key".into();
    }
    if request.is_revoked() {
        return "nobody (revoked)".into();
    }

    let name = request.client_name().unwrap_or(request.id());
    match request.label() {
        Some(label) => plain(&format!("{name} [{label}]")),
        None => plain(name),
    }
}

/// Describes a request by its name, mode and age.
pub(crate) fn detailed(request: &RequestInfo) -> String {
    let mut text = named(request);

    match request.mode() {
        Mode::Shared => text += " (shared)",
        Mode::Permits { count, .. } => text += &format!(" ({})", counted(count.into(), "permit")),
        _ => {}
    }

    // The time is from the client's clock. Other Redlock clients record none.
    if let Some(requested_at) = request.requested_at() {
        let age = requested_at.elapsed().unwrap_or_default();
        text += &format!(", asked {} s ago", age.as_secs());
    }
    text
}

/// Whether the lock has a holder or a waiter on any node.
pub(crate) fn is_used(inspection: &Inspection) -> bool {
    let mut views = inspection.nodes().filter_map(|(_, view)| view.ok());
    let has_holder = views.any(|view| !view.holders().is_empty());
    has_holder || !inspection.waiters().is_empty()
}

/// Whether a description has the id of each holder and waiter.
#[derive(Clone, Copy)]
pub(crate) enum Ids {
    Shown,
    Hidden,
}

/// Describes the holders, the waiters, and any node that differs from the merged view. Only the
/// first line, which has the name, is not indented.
pub(crate) fn describe(name: &str, inspection: &Inspection, ids: Ids) -> String {
    let waiting = inspection.queue_length();
    let mut text = format!("{}, {waiting} waiting\n", plain(name));

    text += &holder_lines(inspection.holders(), ids);
    for (place, waiter) in (1..).zip(inspection.waiters()) {
        text += &format!("  {place}. {}\n", detailed(waiter));
        text += &id_line(waiter, ids);
    }
    text += &deviating_node_lines(inspection);
    text
}

/// Describes each holder. Readers and permits are listed below a line with their totals.
fn holder_lines(holders: &[RequestInfo], ids: Ids) -> String {
    if holders.is_empty() {
        return "  held by nobody\n".into();
    }

    let mut text = String::new();
    let lead_in = match shares(holders) {
        Some(shares) => {
            text += &format!("  held by {shares}\n");
            "-"
        }
        None => "held by",
    };

    for holder in holders {
        let ttl = holder.remaining();
        text += &format!("  {lead_in} {}, ttl {ttl:.1?}\n", detailed(holder));

        // A falling ttl would otherwise suggest that the holder is dead.
        if !holder.min_hold().is_zero() {
            let hold = humantime::format_duration(holder.min_hold());
            let note = "the ttl falls whether the job is running or done";
            text += &format!("     min_hold {hold}: {note}\n");
        }
        text += &id_line(holder, ids);
    }
    text
}

fn id_line(request: &RequestInfo, ids: Ids) -> String {
    match ids {
        Ids::Shown if is_ours(request.id()) => format!("     id {}\n", short_id(request.id())),
        _ => String::new(),
    }
}

/// One line, marked with `!`, for each node that has failed or differs from the `merged` view.
fn deviating_node_lines(merged: &Inspection) -> String {
    let mut text = String::new();
    for (node, view) in merged.nodes() {
        match view {
            Ok(view) if is_same(view, merged) => {}
            Ok(view) => {
                let holders = who(view.holders());
                let waiting = view.queue_length();
                text += &format!("  ! {node}: held by {holders}, {waiting} waiting\n");
            }
            Err(error) => text += &format!("  ! {node}: {error}\n"),
        }
    }
    text
}

/// Whether two views have the same holders, and the same waiters in the same order.
fn is_same(one: &Inspection, other: &Inspection) -> bool {
    let holders: BTreeSet<&str> = ids_of(one.holders()).collect();
    let other_holders: BTreeSet<&str> = ids_of(other.holders()).collect();
    holders == other_holders && ids_of(one.waiters()).eq(ids_of(other.waiters()))
}

fn ids_of(requests: &[RequestInfo]) -> impl Iterator<Item = &str> {
    requests.iter().map(RequestInfo::id)
}
