//! `top`: a live view of holders and waiters.

use std::{
    future::pending,
    io::{IsTerminal, Read, stdin, stdout},
    thread,
    time::{Duration, Instant},
};

use redlock_fifo::{Error, admin::Admin};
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
    text::{Ids, describe, print},
};

const CLEAR: &str = "\x1b[H\x1b[2J";
const BOLD: &str = "\x1b[1m";
const PLAIN: &str = "\x1b[0m";

const REDRAW_EVERY: Duration = Duration::from_secs(1);

/// The pause after a scan of all keys is this many times as long as the scan, to spare the server.
const PAUSE_FACTOR: u32 = 10;
const LONGEST_PAUSE_SECS: u64 = 30;

/// The rows that the view leaves free for the footer and for the cursor below it.
const FOOTER_ROWS: usize = 2;

/// Shows the locks `names`, or all if there are none, until the user quits. Returns the exit code.
pub(crate) async fn top(admin: &Admin, names: Vec<String>, once: bool) -> Result<u8, Failure> {
    if once || !stdout().is_terminal() {
        let view = View::fetch(admin, &names).await;
        print(&view.text)?;
        return Ok(if view.has_error { UNAVAILABLE } else { 0 });
    }

    let terminal = Terminal::new();
    tokio::select! {
        biased;
        code = wait_for_quit() => code,
        failure = keep_refreshing(admin, &names, &terminal) => failure,
    }
}

/// Fetches and shows the view again and again. This returns only if printing fails.
async fn keep_refreshing(
    admin: &Admin,
    names: &[String],
    terminal: &Terminal,
) -> Result<u8, Failure> {
    loop {
        let view = View::fetch(admin, names).await;
        let refresh_at = Instant::now() + Duration::from_secs(view.pause_secs());

        // A shell resets the terminal when it stops or continues a job, so set it up and redraw it
        // every second, even during a long pause.
        while Instant::now() < refresh_at {
            terminal.use_single_keys();
            print(&view.screen(terminal_height()))?;
            sleep(REDRAW_EVERY).await;
        }
    }
}

/// Waits for the key `q` or for a signal, and returns the exit code.
async fn wait_for_quit() -> Result<u8, Failure> {
    // Reading stdin blocks, so it needs a thread of its own.
    let (press, pressed) = oneshot::channel();
    thread::Builder::new().spawn(move || {
        for key in stdin().lock().bytes().map_while(Result::ok) {
            if key.eq_ignore_ascii_case(&b'q') {
                let _ = press.send(());
                return;
            }
        }
    })?;

    tokio::select! {
        biased;
        code = wait_for_signal() => code,
        Ok(()) = pressed => Ok(0),
    }
}

/// Waits for a signal that would end this process, and returns the exit code for it. Dying of the
/// signal would leave the terminal without its echo.
async fn wait_for_signal() -> Result<u8, Failure> {
    #[cfg(unix)]
    {
        let mut caught = signals::catch([Signal::INT, Signal::QUIT, Signal::TERM])?;
        if let Some(signal) = caught.recv().await {
            return Ok(signals::exit_code(signal.as_raw()));
        }
    }
    pending().await
}

/// The state of the locks at one moment. An error takes the place of what could not be read.
#[derive(Default)]
struct View {
    text: String,
    has_error: bool,
    /// How long the scan of all keys took; zero if there was none.
    scan_time: Duration,
}

impl View {
    /// Describes the locks `names`, or all that are in use if there are no names.
    async fn fetch(admin: &Admin, names: &[String]) -> Self {
        let mut view = Self::default();
        if names.is_empty() {
            let started = Instant::now();
            view.add(describe_all(admin).await);
            view.scan_time = started.elapsed();
        }

        for name in names {
            let inspection = admin.inspect(name).await;
            view.add(inspection.map(|inspection| describe(name, &inspection, Ids::Hidden)));
        }
        view
    }

    fn add(&mut self, description: Result<String, Error>) {
        match description {
            Ok(text) => self.text += &text,
            Err(error) => {
                self.text += &format!("{error}\n");
                self.has_error = true;
            }
        }
    }

    /// How many seconds to wait before fetching the next view.
    fn pause_secs(&self) -> u64 {
        // A failure may have taken long only because it timed out.
        if self.has_error {
            return 1;
        }

        let pause = self.scan_time * PAUSE_FACTOR;
        let whole_secs = pause.as_secs_f64().ceil() as u64;
        whole_secs.clamp(1, LONGEST_PAUSE_SECS)
    }

    /// The output that replaces the screen with as much of the view as fits into `height` rows.
    fn screen(&self, height: usize) -> String {
        let mut screen = CLEAR.to_owned();
        for line in self.text.lines().take(height.saturating_sub(FOOTER_ROWS)) {
            // Highlight the lock names, whose lines are not indented.
            if line.starts_with(' ') {
                screen += &format!("{line}\n");
            } else {
                screen += &format!("{BOLD}{line}{PLAIN}\n");
            }
        }

        match self.pause_secs() {
            1 => screen + "(q quits)\n",
            pause => screen + &format!("(refreshes every {pause} s; q quits)\n"),
        }
    }
}

/// Describes all locks that are in use.
async fn describe_all(admin: &Admin) -> Result<String, Error> {
    let locks = list::locks_in_use(admin).await?;
    if locks.is_empty() {
        return Ok("no locks\n".to_owned());
    }

    let descriptions = locks
        .iter()
        .map(|(name, inspection)| describe(name, inspection, Ids::Hidden));
    Ok(descriptions.collect())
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
    fn use_single_keys(&self) {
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

/// The height of the terminal, or 24 if it is unknown.
fn terminal_height() -> usize {
    #[cfg(unix)]
    if let Ok(size) = rustix::termios::tcgetwinsize(stdout())
        && size.ws_row > 0
    {
        return size.ws_row.into();
    }
    24
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_scan_that_has_succeeded_lengthens_the_pause() {
        let pause_after = |scan_ms, has_error| {
            let view = View {
                text: String::new(),
                has_error,
                scan_time: Duration::from_millis(scan_ms),
            };
            view.pause_secs()
        };

        assert_eq!(pause_after(0, false), 1);
        assert_eq!(pause_after(100, false), 1);
        assert_eq!(pause_after(1250, false), 13);
        assert_eq!(pause_after(60_000, false), 30);
        assert_eq!(pause_after(60_000, true), 1);
    }
}
