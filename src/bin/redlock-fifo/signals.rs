//! Catching signals.

use std::{io, thread};

use rustix::process::Signal;
use tokio::sync::mpsc;

/// The signals that have been caught, and not yet handled.
pub(crate) type Signals = mpsc::UnboundedReceiver<Signal>;

/// Catches `signals` from now on.
pub(crate) fn catch(signals: impl IntoIterator<Item = Signal>) -> io::Result<Signals> {
    let numbers = signals.into_iter().map(Signal::as_raw);
    let mut caught = signal_hook::iterator::Signals::new(numbers)?;

    // Waiting for a signal blocks, so it needs a thread of its own.
    let (sender, receiver) = mpsc::unbounded_channel();
    thread::Builder::new().spawn(move || {
        for signal in caught.forever().filter_map(Signal::from_named_raw) {
            let Ok(()) = sender.send(signal) else {
                return;
            };
        }
    })?;

    Ok(receiver)
}

/// The exit code that a shell reports for a process that was ended by `signal`.
pub(crate) fn exit_code(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}
