//! The process that holds the lock. It runs the command, and releases the lock when the command's
//! last process has ended.
//!
//! While the command runs, this process never waits for stderr: a full pipe would keep it from
//! ending the command.

use std::{
    convert::Infallible,
    ffi::OsString,
    future::pending,
    io, panic,
    process::{self, Child, Command},
    thread,
    time::{Duration, Instant},
};

use redlock_fifo::{Error, FifoRedlock, LockGuard, LockRequest, NodeHealth, admin::RequestInfo};
use rustix::{
    io::Errno,
    process::{Pid, Signal, getpid, getppid, setsid},
    system::uname,
};
use tokio::time::{sleep, timeout};

use super::{
    RELAYS, TICK,
    deadline::{Deadline, lease_period},
    family::{self, Family},
    prepare,
};
use crate::{
    args::{CONNECT_TIMEOUT, NodeArgs, RunArgs, SHUTDOWN_LIMIT},
    doctor,
    failure::{Failure, LOST},
    signals::{Signals, exit_code},
    text::{complain, explain, in_tool_terms, plain, who},
};

const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

/// How long the holder waits before it reports what blocks it.
const NOTICE_AFTER: Duration = Duration::from_secs(1);

/// How long the holder waits before it deals with the processes that outlive the command. A signal
/// to the whole job can kill the command before the wrapper has passed that signal to the holder.
const LEFTOVER_DELAY: Duration = Duration::from_secs(1);

/// A command that ends this soon after Ctrl-C counts as interrupted by it.
const INTERRUPT_WINDOW: Duration = Duration::from_secs(1);

/// Takes the lock, runs the command under it, and returns the exit code. `wrapper` is the id of the
/// process that has started this one.
pub(crate) async fn hold(wrapper: i32, nodes: &NodeArgs, args: &RunArgs) -> Result<u8, Failure> {
    abort_on_panic();
    args.validate()?;

    let builder = nodes.builder()?.client_name(client_name(wrapper));
    // Keep this short: `--no-wait` waits this long even beyond `--server-timeout`, and a scheduled
    // job that is tried too late could run twice.
    let builder = builder.connect_timeout(CONNECT_TIMEOUT);
    let signals = prepare(args.single_child)?;
    if !args.quiet {
        doctor::warn_of_disagreement(nodes).await;
    }

    let mut holder = Holder {
        wrapper: Pid::from_raw(wrapper),
        signals,
        redlock: builder.connect_lazy()?,
        args,
        restart_grace: nodes.restart_grace,
    };
    let outcome = holder.run().await;
    holder.shut_down().await;
    outcome
}

/// Makes a panic kill this process with a signal. The wrapper would mistake the exit code of a
/// panic for the command's, and leave the command running.
fn abort_on_panic() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        report(panic);
        process::abort();
    }));
}

/// The name that `show` displays for this request. It has the wrapper's id, because only that
/// process passes signals on.
fn client_name(wrapper: i32) -> String {
    let system = uname();
    let host = system.nodename().to_string_lossy();
    let host = host.replace(char::is_control, "");
    format!("{host}:{wrapper}")
}

struct Holder<'a> {
    wrapper: Option<Pid>,
    signals: Signals,
    redlock: FifoRedlock,
    args: &'a RunArgs,
    restart_grace: Duration,
}

impl Holder<'_> {
    /// Acquires the lock, runs the command, and releases the lock. Returns the command's exit code.
    async fn run(&mut self) -> Result<u8, Failure> {
        let guard = self.acquire().await?;
        let family = Family::of(self.spawn(&guard)?);

        // Leave the shell's job, so that Ctrl-Z or a signal to the whole job cannot stop the
        // renewals. Do so only now, so that the command stays in the job and keeps the terminal.
        // The wrapper learns from this step that the command has started.
        // This fails only for the leader of a process group, and a child never starts as one.
        let _ = setsid();

        let code = self.supervise(family, &guard).await?;
        if let Err(error) = guard.release().await {
            complain(explain(&error));
        }
        Ok(code)
    }

    /// Shuts the client down. After [`CONNECT_TIMEOUT`], a signal or the wrapper's death cuts that
    /// short, because a lock that cannot be released now expires by itself.
    async fn shut_down(&mut self) {
        let redlock = self.redlock.clone();
        let late_interruption = async {
            sleep(CONNECT_TIMEOUT).await;
            self.interruption().await
        };

        tokio::select! {
            biased;
            _ = redlock.shutdown(SHUTDOWN_LIMIT) => {}
            _ = late_interruption => {}
        }
    }

    /// Waits for the lock, until the time limit or an interruption.
    async fn acquire(&mut self) -> Result<LockGuard, Failure> {
        let request = self.request();

        // The report runs alongside the wait, and must not end it.
        let redlock = self.redlock.clone();
        let args = self.args;
        let report = async {
            report_long_wait(&redlock, &args.names).await;
            pending::<Infallible>().await
        };

        let outcome = tokio::select! {
            biased;
            signal = self.interruption() => return Err(Failure::silent(exit_code(signal.as_raw()))),
            outcome = request => outcome,
            never = report, if !args.quiet => match never {},
        };

        match outcome {
            Ok(guard) => Ok(guard),
            Err(error) if error.is_busy() => Err(self.conflict(&error).await),
            Err(error) => Err(error.into()),
        }
    }

    /// The failure for a request that has timed out because the lock was busy. It names the holders
    /// if they can be found.
    async fn conflict(&self, error: &Error) -> Failure {
        let code = self.args.conflict_exit_code;
        if self.args.quiet {
            return Failure::silent(code);
        }

        let name = error.name().unwrap_or_default();
        let mut holders = holders(&self.redlock, name).await;

        // If the turn came too late, this process may not have released its own lease yet.
        let own_name = client_name(Pid::as_raw(self.wrapper));
        holders.retain(|holder| holder.client_name() != Some(&own_name));

        let message = if holders.is_empty() {
            format!("{} is locked", plain(name))
        } else {
            format!("{} is locked by {}", plain(name), who(&holders))
        };
        Failure::new(code, message)
    }

    /// The request that the options describe.
    fn request(&self) -> LockRequest {
        let args = self.args;
        let mut request = if let Some(permits) = args.permits {
            debug_assert_eq!(args.names.len(), 1, "`validate` allows one semaphore");
            let semaphore = self.redlock.semaphore(&args.names[0], permits);
            semaphore.acquire_many(args.take, args.ttl)
        } else if args.shared {
            self.redlock.lock_all(&args.names, args.ttl).shared()
        } else {
            self.redlock.lock_all(&args.names, args.ttl)
        };

        request = match args.timeout {
            Some(limit) => request.wait_timeout(limit),
            None if args.no_wait => request.wait_timeout(Duration::ZERO),
            None => request.wait_forever(),
        };
        request = request.min_hold(args.min_hold);

        // `--no-wait` still waits for the servers, so that a failover does not skip the job.
        if args.no_wait {
            request = request.wait_for_servers(args.server_timeout());
        }
        // `--label "$USER"` is empty if `USER` is unset, and the library refuses an empty label.
        if let Some(label) = &args.label
            && !label.is_empty()
        {
            request = request.label(label);
        }
        request
    }

    /// Waits for a signal while no command runs. The wrapper's death counts as KILL.
    async fn interruption(&mut self) -> Signal {
        while !self.is_orphaned() {
            match self.next_signal().await {
                Some(Signal::CHILD) | None => {}
                Some(signal) => return signal,
            }
        }
        Signal::KILL
    }

    /// Whether the wrapper has died.
    fn is_orphaned(&self) -> bool {
        getppid() != self.wrapper
    }

    /// Waits for a signal, but only for one tick.
    async fn next_signal(&mut self) -> Option<Signal> {
        // A short lease needs shorter ticks; see `Deadline::enforce`.
        let period = lease_period(self.args.ttl, self.restart_grace);
        let tick = TICK.min(period / 50);
        let caught = timeout(tick, self.signals.recv()).await;
        caught.ok().flatten()
    }

    /// Starts the command with the fencing token of `guard`. A failure has a shell's exit code.
    fn spawn(&self, guard: &LockGuard) -> Result<Child, Failure> {
        let words = self.args.words();
        let token = guard.fencing_token().to_string();

        spawn_like_a_shell(&words, &token).map_err(|error| {
            let code = match error.kind() {
                io::ErrorKind::NotFound => NOT_FOUND,
                _ => NOT_EXECUTABLE,
            };
            let program = plain(&words[0].to_string_lossy());
            Failure::new(code, format!("{program}: {error}"))
        })
    }

    /// Waits until all of the command's processes have ended, and ends them if the lease cannot
    /// cover them any longer. Returns the command's exit code.
    async fn supervise(&mut self, mut family: Family, guard: &LockGuard) -> Result<u8, Failure> {
        let redlock = self.redlock.clone();
        let mut deadline = Deadline::new(guard, redlock, self.args, self.restart_grace);
        let mut leftovers = Leftovers::new(self.args.single_child);

        loop {
            let has_descendants = family.reap(|_, _| {});
            if !has_descendants {
                break;
            }

            deadline.enforce(&family, self.is_orphaned()).await;
            leftovers.tend(&family, &mut deadline);

            // The wrapper decides who gets every signal but USR1 and USR2.
            match self.next_signal().await {
                Some(signal @ (Signal::USR1 | Signal::USR2)) => family.signal_child(signal),
                Some(signal @ (Signal::INT | Signal::QUIT | Signal::TERM)) => {
                    leftovers.on_stop_request(signal)
                }
                Some(other) => relay_if_requested(other, &family),
                None => {}
            }
        }

        deadline.verdict()?;
        Ok(family.code().unwrap_or(LOST))
    }
}

/// Deals with the processes that outlive the command, and so keep the lock held.
struct Leftovers {
    /// When INT or QUIT last arrived, unless that has been dealt with.
    interrupted_at: Option<Instant>,
    /// Whether these processes must end if the command fails.
    must_end_on_failure: bool,
    /// When the command was first seen to have ended.
    command_ended_at: Option<Instant>,
    /// Whether the user has been told about these processes.
    are_reported: bool,
}

impl Leftovers {
    fn new(single_child: bool) -> Self {
        Self {
            interrupted_at: None,
            must_end_on_failure: single_child,
            command_ended_at: None,
            are_reported: false,
        }
    }

    /// Notes INT, QUIT or TERM. The command may die of it while its workers finish their tasks.
    fn on_stop_request(&mut self, signal: Signal) {
        self.must_end_on_failure = false;
        if signal != Signal::TERM {
            self.interrupted_at = Some(Instant::now());
        }
    }

    /// Once the command has ended, ends its background jobs if the user has just pressed Ctrl-C.
    /// After [`LEFTOVER_DELAY`], reports the remaining processes, and ends them if a failure requires it.
    fn tend(&mut self, family: &Family, deadline: &mut Deadline<'_>) {
        let Some(code) = family.code() else {
            return;
        };
        let now = Instant::now();
        let ended_at = *self.command_ended_at.get_or_insert(now);

        let interrupted_at = self.interrupted_at.take();
        if interrupted_at.is_some_and(|at| now <= at + INTERRUPT_WINDOW) {
            // Background jobs ignore Ctrl-C, but the user expects the prompt back.
            family::signal(getpid(), Signal::TERM, |process| {
                process.ignores(Signal::INT)
            });
            return;
        }

        if self.are_reported || now < ended_at + LEFTOVER_DELAY {
            return;
        }
        self.are_reported = true;

        let has_failed = code != 0 && !deadline.is_ending();
        if has_failed && self.must_end_on_failure {
            report_leftovers("the command has failed; ending the processes that it left");
            deadline.terminate();
        } else {
            report_leftovers("the command has ended; waiting for the processes that it left");
        }
    }
}

/// If `received` is a request in [`RELAYS`], sends its signal to the command. If the command has
/// ended, the signal goes to the processes that it has left.
fn relay_if_requested(received: Signal, family: &Family) {
    let Some(&(signal, _)) = RELAYS.iter().find(|(_, request)| *request == received) else {
        return;
    };

    if family.code().is_none() {
        family.signal_child(signal);
        // A stopped command would not handle the signal.
        family.signal_child(Signal::CONT);
    } else {
        family::signal(getpid(), signal, |_| true);
    }
}

/// Starts the program that is the first of `words`, with the others as its arguments.
fn spawn_like_a_shell(words: &[OsString], token: &str) -> io::Result<Child> {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).env("FENCING_TOKEN", token);

    match command.spawn() {
        // Shells run a file that has no `#!` line as a script.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOEXEC) => {
            let mut shell = Command::new("/bin/sh");
            shell.args(["-c", r#"exec "$0" "$@""#]).args(words);
            shell.env("FENCING_TOKEN", token).spawn()
        }
        outcome => outcome,
    }
}

/// Sleeps for [`NOTICE_AFTER`], and then reports what blocks the request: first the servers if they
/// are not ready, and then the holders.
async fn report_long_wait(redlock: &FifoRedlock, names: &[String]) {
    sleep(NOTICE_AFTER).await;

    let health = redlock.health();
    if !health.is_ready() {
        let state = in_tool_terms(&health);
        notify(format!("waiting for the servers, which are {state}"));

        // A first attempt to connect may still be under way, and only its failure shows the cause.
        sleep(CONNECT_TIMEOUT).await;
        let health = redlock.health();
        let mut problems = health.nodes().iter().filter_map(NodeHealth::problem);
        if !health.is_ready() && problems.any(|problem| problem.resumes_in().is_none()) {
            let state = in_tool_terms(&health);
            notify(format!("the servers are still {state}"));
        }

        while !redlock.health().is_ready() {
            sleep(NOTICE_AFTER).await;
        }
        // Let the request take a free lock first, or the notice could name this process.
        sleep(NOTICE_AFTER).await;
    }

    for name in names {
        let holders = holders(redlock, name).await;
        if !holders.is_empty() {
            let name = plain(name);
            let holders = who(&holders);
            notify(format!("waiting for {name}, which is held by {holders}"));
        }
    }
}

/// Lists the processes that the command has left. This ignores `--quiet`, because they may keep
/// every later run of a cron job from starting.
fn report_leftovers(message: &str) {
    let processes = family::descendants(getpid());
    let pids: Vec<String> = processes
        .iter()
        .map(|process| process.pid.to_string())
        .collect();

    notify(format!("{message}: {}", pids.join(" ")));
}

/// The holders of `name`; none if the nodes cannot tell.
async fn holders(redlock: &FifoRedlock, name: &str) -> Vec<RequestInfo> {
    match redlock.admin().inspect(name).await {
        Ok(inspection) => inspection.holders().to_vec(),
        Err(_) => Vec::new(),
    }
}

/// Prints a notice from another thread, because stderr may be a full pipe.
fn notify(notice: String) {
    let _ = thread::Builder::new().spawn(move || complain(notice));
}
