//! `run`: a command under a lock.

use std::{io, os::unix::process::ExitStatusExt, time::Duration};

use futures::{
    Stream, StreamExt,
    stream::{self, SelectAll},
};
use redlock_fifo::{Builder, Error, FifoRedlock, LockGuard};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    process::Command,
    signal::unix::{SignalKind, signal},
    time::timeout,
};

use crate::{
    args,
    failure::{Failure, NOTHING},
    text::{complain, plain},
};

const LOST: u8 = 70;
const CANNOT_RUN: u8 = 127;

const ENDING: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];
/// `TSTP` is caught but not forwarded, because a stopped command would hold the lock forever.
const OTHERS: [Signal; 4] = [Signal::TSTP, Signal::CONT, Signal::USR1, Signal::USR2];

pub(crate) async fn run(builder: Builder, args: args::Run) -> Result<u8, Failure> {
    let redlock = builder.fifo_retry_count(None).fifo_queue_length(None).connect().await?;
    let code = locked(&redlock, args).await;
    // `shutdown` waits for pending releases. That can take the rest of the ttl, so let a signal interrupt it.
    let mut signals = ENDING.into_iter().map(listen).collect::<io::Result<SelectAll<_>>>()?;
    tokio::select! {
        _ = redlock.shutdown(Duration::MAX) => {}
        _ = signals.next() => {}
    }
    code
}

/// Acquires the lock and runs the command. Signal handlers are installed first; otherwise a signal could kill this
/// process and leave the command running without its lock.
async fn locked(redlock: &FifoRedlock, args: args::Run) -> Result<u8, Failure> {
    let mut signals = ENDING.into_iter().map(listen).collect::<io::Result<SelectAll<_>>>()?;
    let guard = tokio::select! {
        biased;
        guard = wait(redlock, &args) => guard?,
        Some(signal) = signals.next() => return Ok(ended_by(signal.as_raw())),
    };
    let Some(guard) = guard else {
        complain(format!("{} is locked", plain(&args.name)));
        return Ok(NOTHING);
    };
    for signal in OTHERS {
        signals.push(listen(signal)?);
    }
    let mut words = args.command.into_iter();
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words).process_group(0);
    supervise(command, guard, signals).await
}

/// Returns a stream that yields `which` each time that signal arrives.
fn listen(which: Signal) -> io::Result<impl Stream<Item = Signal> + Unpin> {
    let mut heard = signal(SignalKind::from_raw(which.as_raw()))?;
    Ok(stream::poll_fn(move |cx| heard.poll_recv(cx).map(|heard| heard.map(|()| which))))
}

/// Waits for the lock, and prints the position in line whenever it changes.
async fn wait(redlock: &FifoRedlock, args: &args::Run) -> Result<Option<LockGuard>, Error> {
    let (name, ttl) = (&args.name, args.ttl);
    let request = || {
        let request = redlock.lock(name, ttl);
        if args.shared { request.shared() } else { request }
    };
    let free = request().try_acquire().await;
    if args.no_wait || matches!(free, Ok(Some(_))) {
        return free;
    }
    let in_line = async {
        let mut ticket = request().enqueue().await?;
        let mut positions = ticket.positions();
        loop {
            tokio::select! {
                biased;
                guard = ticket.acquire() => return guard,
                Some(ahead) = positions.next() => {
                    complain(format!("waiting for {}, {ahead} ahead", plain(name)));
                }
            }
        }
    };
    timeout(args.timeout.unwrap_or(Duration::MAX), in_line).await.ok().transpose()
}

/// Runs the command until it exits, or kills it if the lease is lost.
async fn supervise(
    mut command: Command,
    guard: LockGuard,
    mut signals: impl Stream<Item = Signal> + Unpin,
) -> Result<u8, Failure> {
    command.env("FENCING_TOKEN", guard.fencing_token().to_string());
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => {
            complain(format!("{:?}: {error}", command.as_std().get_program()));
            return Ok(CANNOT_RUN);
        }
    };
    let group = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
    let group = group.ok_or_else(|| io::Error::other("the command has no process id"))?;
    let mut lost = guard.lost();
    let status = loop {
        tokio::select! {
            biased;
            why = &mut lost => {
                let _ = kill_process_group(group, Signal::KILL); // The command may have just exited.
                complain(format!("killed the command because the lease was lost: {why}"));
                return Ok(LOST);
            }
            status = child.wait() => break status?,
            Some(signal) = signals.next() => {
                if signal != Signal::TSTP {
                    let _ = kill_process_group(group, signal);
                }
                if ENDING.contains(&signal) {
                    let _ = kill_process_group(group, Signal::CONT); // A stopped process handles no signals.
                }
            }
        }
    };
    if let Err(error) = guard.release().await {
        complain(error.to_string());
    }
    let code = status.code().and_then(|code| code.try_into().ok());
    Ok(code.or(status.signal().map(ended_by)).unwrap_or(NOTHING))
}

/// The exit code that a shell reports for a process killed by `signal`.
fn ended_by(signal: i32) -> u8 {
    u8::try_from(signal).map_or(NOTHING, |signal| 128 + signal)
}
