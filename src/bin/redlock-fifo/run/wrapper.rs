//! The process that the user started. It starts the holder, passes signals on, and returns the
//! holder's exit code.

use std::{
    env,
    io::{Read, Write},
    mem,
    os::unix::process::ExitStatusExt,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, WaitStatus, getpid, kill_process};
use signal_hook::low_level::emulate_default_handler;
use tokio::time::{sleep, timeout};

use super::{
    TICK,
    family::{self, Family},
    prepare,
    processes::{self, Process},
};
use crate::{
    failure::{Failure, LOST},
    signals::{Signals, exit_code},
};

/// How long after the witness's death a signal to the group may still reach this process's main
/// thread on a busy machine.
const LATEST_SIGNAL: Duration = Duration::from_millis(250);

pub(crate) async fn wrap() -> Result<u8, Failure> {
    let mut signals = prepare()?;
    // If a shell starts this program with `exec`, this process inherits the shell's children.
    let strangers = family::descendants(getpid());
    let mut holder = Command::new(env::current_exe()?);
    holder
        .arg(format!("--wrapper={}", getpid()))
        .args(env::args_os().skip(1));
    let (mut family, mut passed_on) = (Family::of(holder.spawn()?), Vec::new());
    // Start the witness after the holder, which must receive every signal that the witness does.
    let mut witness = SignalProbe::new();
    while family.code().is_none() {
        // The timeout also covers the case that CHLD is blocked.
        match timeout(TICK, signals.recv()).await {
            Ok(Some(Signal::CHILD) | None) => {}
            Ok(Some(signal)) => {
                passed_on.extend(pass_on(signal, &mut signals, &family, &mut witness).await)
            }
            // Only the witness was killed, not the group.
            Err(_) if witness.ended.is_some_and(|at| at.elapsed() > LATEST_SIGNAL) => {
                witness = SignalProbe::new()
            }
            Err(_) => {}
        }
        family.reap(|pid, status| witness.note(pid, status));
        // A stopped holder would let the lease expire while the command runs.
        family.signal_child(Signal::CONT);
    }
    drop(witness);
    if let Some(signal) = family.killed_by() {
        // Only the holder knew how long the lease lasts, so there is no time for TERM.
        let is_ours = |process: &Process| strangers.iter().all(|other| other.pid != process.pid);
        while family::signal(getpid(), Signal::KILL, is_ours) {
            sleep(TICK).await;
            family.reap(|_, _| {});
        }
        // A forwarded signal kills a holder that has only just started, which is no failure.
        if !passed_on.iter().any(|it| it.as_raw() == signal) {
            let cause = format!("the process that held the lock died of signal {signal}");
            return Err(Failure::new(
                LOST,
                format!("killed the command, because {cause}"),
            ));
        }
    }
    let code = family.code().unwrap_or(LOST);
    // A script stops at Ctrl-C only if its current command died of it. PID 1 cannot do that.
    if passed_on.contains(&Signal::INT)
        && code == exit_code(Signal::INT.as_raw())
        && !getpid().is_init()
    {
        emulate_default_handler(Signal::INT.as_raw())?;
    }
    Ok(code)
}

/// Sends `first`, and the signals that closely follow it, to the processes that have not received
/// them yet. Each process must receive a signal only once, because a second one often aborts its
/// clean-up. Returns the signals.
async fn pass_on(
    first: Signal,
    signals: &mut Signals,
    family: &Family,
    witness: &mut SignalProbe,
) -> Vec<Signal> {
    // timeout(1) signals this process first, and then its group.
    sleep(TICK).await;
    let mut all = vec![first];
    while let Ok(signal) = signals.try_recv() {
        all.extend((signal != Signal::CHILD && !all.contains(&signal)).then_some(signal));
    }
    let to_group = witness.take_signal();
    for &signal in &all {
        let reached = (to_group == Some(signal.as_raw()))
            .then(processes::own_group)
            .flatten();
        if !matches!(signal, Signal::USR1 | Signal::USR2) {
            // Signal the holder first, so that it starts no command after the search.
            family.signal_child(signal);
            family::signal(family.child(), signal, |it| Some(it.group) != reached);
        } else if reached.is_none() {
            family.signal_child(signal);
        }
    }
    all
}

/// The witness: a `cat` in this process group. A signal does not show whether it was sent to the
/// whole group, as Ctrl-C and `kill %1` are, but the witness dies if it was. Without `cat`, every
/// signal counts as sent to this process alone.
struct SignalProbe {
    cat: Option<Child>,
    ended: Option<Instant>,
    killed_by: Option<i32>,
}

impl SignalProbe {
    fn new() -> Self {
        let mut cat = Command::new("cat");
        let cat = cat
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn();
        Self {
            cat: cat.ok(),
            ended: None,
            killed_by: None,
        }
    }

    /// Records that a child has ended.
    fn note(&mut self, pid: Pid, status: WaitStatus) {
        if self
            .cat
            .take_if(|cat| Pid::from_child(cat) == pid)
            .is_some()
        {
            (self.ended, self.killed_by) = (Some(Instant::now()), status.terminating_signal());
        }
    }

    /// The signal that has killed the witness, if one has. A new witness then takes its place.
    fn take_signal(&mut self) -> Option<i32> {
        if let Some(cat) = &mut self.cat {
            let _ = kill_process(Pid::from_child(cat), Signal::CONT);
            // A process with a fatal signal pending echoes nothing.
            let (input, output) = cat.stdin.as_mut().zip(cat.stdout.as_mut())?;
            input
                .write_all(b"?")
                .and_then(|()| output.read_exact(&mut [0]))
                .err()?;
            self.killed_by = cat.wait().ok()?.signal();
        }
        mem::replace(self, Self::new()).killed_by
    }
}

impl Drop for SignalProbe {
    fn drop(&mut self) {
        if let Some(cat) = &mut self.cat {
            let _ = cat.kill().and_then(|()| cat.wait());
        }
    }
}
