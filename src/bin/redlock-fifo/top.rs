//! `top`: a live view of holders and waiters.

use std::{
    io::{IsTerminal, stdout},
    time::Duration,
};

use redlock_fifo::admin::Admin;
use tokio::time::sleep;

use crate::{
    failure::{Failure, UNAVAILABLE},
    list,
    text::{describe, print},
};

const CLEAR: &str = "\x1b[H\x1b[2J";
const BOLD: &str = "\x1b[1m";
const PLAIN: &str = "\x1b[0m";

pub(crate) async fn top(admin: &Admin, names: Vec<String>, once: bool) -> Result<u8, Failure> {
    if once || !stdout().is_terminal() {
        let (text, code) = look(admin, &names).await;
        print(&text)?;
        return Ok(code);
    }
    loop {
        let (text, _) = look(admin, &names).await;
        // Highlight the lock names.
        let bold = |line: &str| match line.starts_with(' ') {
            true => format!("{line}\n"),
            false => format!("{BOLD}{line}{PLAIN}\n"),
        };
        let lines = text.lines().take(rows().saturating_sub(1));
        print(&format!("{CLEAR}{}", lines.map(bold).collect::<String>()))?;
        sleep(Duration::from_secs(1)).await;
    }
}

/// Returns the current view, including errors, and the matching exit code.
async fn look(admin: &Admin, names: &[String]) -> (String, u8) {
    let (mut text, mut code) = (String::new(), 0);
    if names.is_empty() {
        match list::all(admin).await {
            Ok(all) if all.is_empty() => text += "no locks\n",
            Ok(all) => text.extend(all.iter().map(|(name, seen)| describe(name, seen, false))),
            Err(error) => (text, code) = (format!("{error}\n"), UNAVAILABLE),
        }
    }
    for name in names {
        match admin.inspect(name).await {
            Ok(seen) => text += &describe(name, &seen, false),
            Err(error) => {
                text += &format!("{error}\n");
                code = UNAVAILABLE;
            }
        }
    }
    (text, code)
}

/// The height of the terminal, or 24 if it is unknown.
fn rows() -> usize {
    #[cfg(unix)]
    if let Ok(size) = rustix::termios::tcgetwinsize(stdout())
        && size.ws_row > 0
    {
        return size.ws_row.into();
    }
    24
}
