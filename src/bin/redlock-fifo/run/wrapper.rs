//! The process that the user started. It starts the holder, passes signals on, and returns the
//! holder's exit code.

use std::{
    env,
    io::{self, Read, Write},
    os::unix::process::ExitStatusExt,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, WaitStatus, getpid, kill_process, test_kill_process_group};
use signal_hook::low_level::emulate_default_handler;
use tokio::time::{sleep, timeout};

use super::{
    RELAYS, TICK,
    family::{self, Family},
    prepare,
    processes::{self, Process},
};
use crate::{
    failure::{Failure, LOST},
    signals::{Signals, exit_code},
};

/// A signal to the group can kill the [`Witness`] this long before it reaches this process's main
/// thread, if the machine is busy.
const LATEST_SIGNAL: Duration = Duration::from_millis(250);

/// Runs the holder, the second process that holds the lock, to its end, and returns its exit code.
/// If the holder is killed, this also kills the command, whose lease nobody renews any more.
pub(crate) async fn wrap(single_child: bool) -> Result<u8, Failure> {
    let mut signals = prepare(false)?;

    // If a shell starts this program with `exec`, this process inherits the shell's children. They
    // are not the command's, and must not be killed with it.
    let strangers = family::descendants(getpid());
    let mut family = Family::of(spawn_holder()?);

    let received = supervise(&mut family, &mut signals, single_child).await;
    if family.killed_by().is_some() {
        kill_orphans(&mut family, &strangers).await;
    }
    exit_like_child(&family, &received)
}

/// Starts this program again with the same arguments. `--wrapper` makes that process the holder.
fn spawn_holder() -> io::Result<Child> {
    Command::new(env::current_exe()?)
        .arg(format!("--wrapper={}", getpid()))
        .args(env::args_os().skip(1))
        .spawn()
}

/// Passes signals on, and keeps the holder running, until it has ended. Returns those signals,
/// because they may explain how the holder has ended.
async fn supervise(family: &mut Family, signals: &mut Signals, single_child: bool) -> Vec<Signal> {
    // The witness is a `cat` whose death shows that a signal went to the whole process group, so
    // that it need not be sent there again. It starts after the holder, so any such signal has
    // reached the holder too.
    let mut witness = Witness::start();
    let mut received = Vec::new();
    let mut pending = Vec::new();

    while family.code().is_none() {
        // CHLD only ends the wait early. The timeout also covers the case that CHLD is blocked.
        match timeout(TICK, signals.recv()).await {
            Ok(Some(Signal::CHILD) | None) => {}
            Ok(Some(first)) => {
                let burst = collect_burst(first, signals, family).await;
                let group_signal = witness.take_signal();
                for &signal in &burst {
                    let has_reached_group = group_signal == Some(signal.as_raw());
                    if !is_for_command_alone(signal) {
                        pending.push((signal, has_reached_group));
                    } else if !has_reached_group {
                        family.signal_child(signal);
                    }
                }
                if let Some(&(signal, _)) = pending.iter().find(|(_, to_group)| *to_group) {
                    hurry_holder(signal, family);
                }
                received.extend(burst);
            }
            Err(_elapsed) => witness.replace_if_killed_alone(),
        }

        // The holder may start the command before it sees a signal, so the signal waits for that.
        if !pending.is_empty() && has_started_command(family.child()) {
            for (signal, has_reached_group) in pending.drain(..) {
                if single_child && !has_reached_group {
                    request_relay(signal, family);
                } else {
                    pass_on(signal, has_reached_group, family);
                }
            }
        }

        family.reap(|pid, status| witness.note_exit(pid, status));

        // A stopped holder would let the lease expire while the command runs.
        family.signal_child(Signal::CONT);
    }
    received
}

/// Returns `first` and the signals that follow it within a tick, each of them once. Interrupts the
/// holder first, so that it starts no command during that tick.
async fn collect_burst(first: Signal, signals: &mut Signals, family: &Family) -> Vec<Signal> {
    interrupt_holder(first, family);

    // timeout(1) signals this process first, and then its group. Both must count as one signal.
    sleep(TICK).await;

    let mut burst = vec![first];
    while let Ok(signal) = signals.try_recv() {
        if signal != Signal::CHILD && !burst.contains(&signal) {
            interrupt_holder(signal, family);
            burst.push(signal);
        }
    }
    burst
}

/// Ends the holder's wait for the lock, unless `signal` is one that the holder would pass on.
fn interrupt_holder(signal: Signal, family: &Family) {
    if !is_for_command_alone(signal) {
        family.signal_child(signal);
    }
}

/// Cuts the holder's shutdown short with a second signal, because a user who signals the whole job
/// expects the prompt back. TERM cannot merge with Ctrl-C's INT, and the holder does not pass it on.
fn hurry_holder(first: Signal, family: &Family) {
    // HUP may only ask for a reload, but the holder takes TERM for a request to stop.
    let second = match first {
        Signal::HUP => Signal::HUP,
        _ => Signal::TERM,
    };
    family.signal_child(second);
}

/// Whether `signal` spares the command's descendants. The holder passes such a signal on.
fn is_for_command_alone(signal: Signal) -> bool {
    matches!(signal, Signal::USR1 | Signal::USR2)
}

/// Whether the `holder` has started the command, after which it moves to a group of its own. A
/// descendant proves less, because it may be a failed attempt to start a script that lacks `#!`.
fn has_started_command(holder: Pid) -> bool {
    test_kill_process_group(holder).is_ok()
}

/// Asks the holder to pass `signal` on.
fn request_relay(signal: Signal, family: &Family) {
    if let Some(&(_, request)) = RELAYS.iter().find(|(relayed, _)| *relayed == signal) {
        family.signal_child(request);
    }
}

/// Sends `signal` to those of the command's processes that have not received it yet.
/// `has_reached_group` says that it was sent to this whole process group.
///
/// Each process must receive a signal only once, because a second one often aborts its clean-up.
fn pass_on(signal: Signal, has_reached_group: bool, family: &Family) {
    let reached_group = if has_reached_group {
        processes::own_group()
    } else {
        None
    };

    let is_unreached = |process: &Process| Some(process.group) != reached_group;
    family::signal(family.child(), signal, is_unreached);
}

/// Kills all processes that a dead holder has left, but none of the `strangers`. Only the holder
/// knew how long the lease lasts, so there is no time for TERM.
async fn kill_orphans(family: &mut Family, strangers: &[Process]) {
    let is_orphan =
        |process: &Process| strangers.iter().all(|stranger| stranger.pid != process.pid);
    loop {
        let has_found_any = family::signal(getpid(), Signal::KILL, is_orphan);
        if !has_found_any {
            return;
        }

        // A killed process stays listed until it is reaped.
        sleep(TICK).await;
        family.reap(|_, _| {});
    }
}

/// Returns the exit code of the holder, which has ended, or fails if it was killed from outside. If
/// Ctrl-C has ended the command, this process dies of INT instead of returning.
fn exit_like_child(family: &Family, received: &[Signal]) -> Result<u8, Failure> {
    // A signal that was passed on kills a holder that has only just started, which is no failure.
    if let Some(fatal) = family.killed_by()
        && !received.iter().any(|signal| signal.as_raw() == fatal)
    {
        let cause = format!("the process that held the lock died of signal {fatal}");
        let message = format!("killed the command, because {cause}");
        return Err(Failure::new(LOST, message));
    }

    let code = family.code().unwrap_or(LOST);

    // A shell script that runs this tool stops at Ctrl-C only if the tool dies of INT, and goes on
    // after a mere exit code. PID 1 cannot die that way.
    let interrupt = Signal::INT.as_raw();
    let was_interrupted = received.contains(&Signal::INT) && code == exit_code(interrupt);
    if was_interrupted && !getpid().is_init() {
        emulate_default_handler(interrupt)?;
    }
    Ok(code)
}

/// A `cat` in this process group. A signal does not show whether it was sent to the whole group, as
/// Ctrl-C and `kill %1` are, but the witness dies if it was. Without `cat`, every signal counts as
/// sent to this process alone.
struct Witness {
    /// `None` if `cat` could not be started, or has been reaped.
    cat: Option<Child>,
    ended_at: Option<Instant>,
    killed_by: Option<i32>,
}

impl Witness {
    fn start() -> Self {
        let cat = Command::new("cat")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn();

        Self {
            cat: cat.ok(),
            ended_at: None,
            killed_by: None,
        }
    }

    /// Records how the witness has ended, if it is the child `pid` that was just reaped.
    fn note_exit(&mut self, pid: Pid, status: WaitStatus) {
        if self.cat.as_ref().map(Pid::from_child) != Some(pid) {
            return;
        }

        self.cat = None;
        self.ended_at = Some(Instant::now());
        self.killed_by = status.terminating_signal();
    }

    /// Starts a new witness if the old one has died, and no signal to this process has followed.
    /// That death must not make a later signal look as if it had been sent to the group.
    fn replace_if_killed_alone(&mut self) {
        if self.ended_at.is_some_and(|at| at.elapsed() > LATEST_SIGNAL) {
            *self = Self::start();
        }
    }

    /// The signal that has killed the witness, if one has. A new witness then takes its place.
    fn take_signal(&mut self) -> Option<i32> {
        // The witness may be dying without having been reaped yet.
        if let Some(cat) = &mut self.cat {
            if echoes(cat) {
                return None;
            }
            let status = cat.wait().ok()?;
            self.killed_by = status.signal();
        }

        let signal = self.killed_by;
        *self = Self::start();
        signal
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        if let Some(cat) = &mut self.cat {
            let _ = cat.kill().and_then(|()| cat.wait());
        }
    }
}

/// Whether `cat` still echoes a byte. A process with a fatal signal pending does not.
fn echoes(cat: &mut Child) -> bool {
    // A stopped `cat` would neither echo nor die.
    let _ = kill_process(Pid::from_child(cat), Signal::CONT);

    // Without the pipes, nothing shows that `cat` is dying.
    let Some((input, output)) = cat.stdin.as_mut().zip(cat.stdout.as_mut()) else {
        return true;
    };

    // Some versions of `cat` echo nothing until a line is complete.
    input.write_all(b"\n").is_ok() && output.read_exact(&mut [0]).is_ok()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use test_support::soon;
    use tokio::sync::mpsc;

    use super::*;

    /// A holder that sees TERM too late. It starts its command at the next CONT, by which time the
    /// wrapper has dealt with TERM. Like the real one, it then leaves the job, and ends with the
    /// command.
    const LATE_HOLDER: &str = "
        start() { trap - TERM CONT; exec setsid cat < <(exec sleep 100); }
        trap 'trap start CONT' TERM
        echo
        while read -t 0.01; (($? > 128)); do :; done";

    #[tokio::test]
    async fn a_command_that_starts_just_after_a_signal_still_gets_it() {
        let mut holder = Command::new("bash")
            .args(["-c", LATE_HOLDER])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let _input = holder.stdin.take();
        holder.stdout.take().unwrap().read_exact(&mut [0]).unwrap();

        let (sender, mut signals) = mpsc::unbounded_channel();
        sender.send(Signal::TERM).unwrap();

        let mut family = Family::of(holder);
        let supervision = supervise(&mut family, &mut signals, false);
        soon("the command ends", supervision).await;
        assert_eq!(family.code(), Some(0));
    }
}
