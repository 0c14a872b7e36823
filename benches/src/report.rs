//! Formats figures and tables as Markdown.

use std::time::Duration;

/// A heading, a paragraph and a table. Cells are separated by ` | ` in `columns` and in each row.
pub fn section(title: &str, about: &str, columns: &str, rows: &[String]) -> String {
    let rule = "---|".repeat(columns.split('|').count());
    let rows = rows.join(" |\n| ");
    format!("\n## {title}\n\n{about}\n\n| {columns} |\n|{rule}\n| {rows} |\n")
}

/// Formats a duration with two or three significant digits.
pub fn time(duration: Duration) -> String {
    match duration.as_secs_f64() * 1e3 {
        ms @ ..10.0 => format!("{ms:.2} ms"),
        ms @ ..1000.0 => format!("{ms:.0} ms"),
        ms => format!("{:.1} s", ms / 1e3),
    }
}

pub fn kept_or_lost(is_kept: bool) -> &'static str {
    if is_kept { "kept" } else { "lost" }
}

pub fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times.get(times.len() / 2).copied().unwrap_or_default()
}
