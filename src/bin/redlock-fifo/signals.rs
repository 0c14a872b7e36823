//! Catching signals.

use std::{io, thread};

use rustix::process::Signal;
use tokio::sync::mpsc;

pub(crate) type Signals = mpsc::UnboundedReceiver<Signal>;

/// Catches `signals` from now on.
pub(crate) fn catch(signals: impl IntoIterator<Item = Signal>) -> io::Result<Signals> {
    let mut caught = signal_hook::iterator::Signals::new(signals.into_iter().map(Signal::as_raw))?;
    let (sender, receiver) = mpsc::unbounded_channel();
    let pass_on = move || {
        caught
            .forever()
            .filter_map(Signal::from_named_raw)
            .try_for_each(|it| sender.send(it))
    };
    thread::Builder::new().spawn(pass_on)?;
    Ok(receiver)
}

/// The exit code that a shell reports for a process that was ended by `signal`.
pub(crate) fn exit_code(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}
