//! `top`: a live view of holders and waiters.

use std::{
    future::pending,
    io::{IsTerminal, Read, stdin, stdout},
    thread,
    time::Duration,
};

use redlock_fifo::admin::Admin;
#[cfg(unix)]
use rustix::{
    process::Signal,
    termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr},
};
use tokio::{sync::oneshot, time::sleep};

#[cfg(unix)]
use crate::signals;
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
    let terminal = Terminal::new();
    let refresh = async {
        loop {
            let (text, _) = look(admin, &names).await;
            // Highlight the lock names.
            let bold = |line: &str| match line.starts_with(' ') {
                true => format!("{line}\n"),
                false => format!("{BOLD}{line}{PLAIN}\n"),
            };
            let lines: String = text
                .lines()
                .take(rows().saturating_sub(2))
                .map(bold)
                .collect();
            // A shell resets the terminal when it stops or continues a job.
            terminal.read_keys();
            print(&format!("{CLEAR}{lines}(q quits)\n"))?;
            sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        biased;
        code = quit() => code,
        failure = refresh => failure,
    }
}

/// Waits for the key `q` or for a signal, and returns the exit code.
async fn quit() -> Result<u8, Failure> {
    let (press, pressed) = oneshot::channel();
    thread::Builder::new().spawn(move || {
        if stdin()
            .lock()
            .bytes()
            .map_while(Result::ok)
            .any(|key| key.eq_ignore_ascii_case(&b'q'))
        {
            let _ = press.send(());
        }
    })?;
    // Dying of a signal would leave the terminal without its echo.
    let signal = async {
        #[cfg(unix)]
        if let Some(signal) = signals::catch([Signal::INT, Signal::QUIT, Signal::TERM])?
            .recv()
            .await
        {
            return Ok(signals::exit_code(signal.as_raw()));
        }
        pending().await
    };
    tokio::select! {
        biased;
        code = signal => code,
        Ok(()) = pressed => Ok(0),
    }
}

/// The terminal on stdin. Its settings are restored when this is dropped.
struct Terminal {
    #[cfg(unix)]
    original: Option<Termios>,
}

impl Terminal {
    fn new() -> Self {
        Self {
            #[cfg(unix)]
            original: tcgetattr(stdin()).ok(),
        }
    }

    /// Makes keys arrive at once and without an echo. On systems other than Unix, they need Enter.
    fn read_keys(&self) {
        #[cfg(unix)]
        if let Some(mut settings) = self.original.clone() {
            settings.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
            let _ = tcsetattr(stdin(), OptionalActions::Now, &settings);
        }
    }
}

#[cfg(unix)]
impl Drop for Terminal {
    fn drop(&mut self) {
        if let Some(original) = &self.original {
            let _ = tcsetattr(stdin(), OptionalActions::Now, original);
        }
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
