//! The process that holds the lock. It runs the command, and releases the lock when the command's
//! last process has ended.
//!
//! While the command runs, this process never waits for stderr: a full pipe would keep it from
//! ending the command.

use std::{
    convert::Infallible,
    future::pending,
    io, panic,
    process::{self, Child, Command},
    thread,
    time::{Duration, Instant},
};

use futures::FutureExt;
use redlock_fifo::{ErrorKind, FifoRedlock, LockGuard, LockRequest};
use rustix::{
    io::Errno,
    process::{Pid, Signal, getpid, getppid, setsid},
    system::uname,
};
use tokio::time::{sleep, timeout};

use super::{
    TICK,
    deadline::Deadline,
    family::{self, Family},
    prepare,
};
use crate::{
    args::{CONNECT_TIMEOUT, NodeArgs, RunArgs, SHUTDOWN_LIMIT},
    doctor,
    failure::{Failure, LOST},
    signals::{Signals, exit_code},
    text::{complain, plain, who},
};

const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;

/// How long the holder waits before it reports what blocks it.
const NOTICE_AFTER: Duration = Duration::from_secs(1);

pub(crate) async fn hold(wrapper: i32, nodes: &NodeArgs, args: &RunArgs) -> Result<u8, Failure> {
    // The wrapper would mistake the exit code of a panic for the command's, and leave the command
    // running.
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        report(panic);
        process::abort();
    }));
    args.validate()?;
    // `show` must name the process that the user started, because only that one passes signals on.
    let host = uname()
        .nodename()
        .to_string_lossy()
        .replace(char::is_control, "");
    let builder = nodes.builder()?.client_name(format!("{host}:{wrapper}"));
    let signals = prepare()?;
    if !args.quiet {
        doctor::warn_of_disagreement(nodes).await;
    }
    let redlock = builder.connect_lazy()?;
    let period = match nodes.restart_grace {
        Duration::ZERO => args.ttl,
        grace => args.ttl.min(grace),
    };
    let mut holder = Holder {
        wrapper: Pid::from_raw(wrapper),
        signals,
        redlock,
        args,
        period,
    };
    let outcome = holder.run().await;
    // A lock that cannot be released now expires by itself.
    let redlock = holder.redlock.clone();
    tokio::select! {
        biased;
        _ = redlock.shutdown(SHUTDOWN_LIMIT) => {}
        _ = async { sleep(CONNECT_TIMEOUT).await; holder.interruption().await } => {}
    }
    outcome
}

struct Holder<'a> {
    wrapper: Option<Pid>,
    signals: Signals,
    redlock: FifoRedlock,
    args: &'a RunArgs,
    /// How long the lease lasts after a renewal.
    period: Duration,
}

impl Holder<'_> {
    async fn run(&mut self) -> Result<u8, Failure> {
        let guard = self.acquire().await?;
        let family = Family::of(self.spawn(&guard)?);
        // This fails only for the leader of a process group, and a child never starts as one.
        let _ = setsid();
        let code = self.supervise(family, &guard).await?;
        if let Err(error) = guard.release().await {
            complain(error.to_string());
        }
        Ok(code)
    }

    async fn acquire(&mut self) -> Result<LockGuard, Failure> {
        let (request, redlock) = (self.request(), self.redlock.clone());
        let report =
            report_wait(redlock, self.args.names.clone()).then(|()| pending::<Infallible>());
        let is_quiet = self.args.quiet;
        let outcome = tokio::select! {
            biased;
            signal = self.interruption() => return Err(Failure::silent(exit_code(signal.as_raw()))),
            outcome = request => outcome,
            never = report, if !is_quiet => match never {},
        };
        match outcome {
            Err(error) if matches!(error.kind(), ErrorKind::TimedOut { .. }) => {
                let (code, name) = (
                    self.args.conflict_exit_code,
                    error.name().unwrap_or_default(),
                );
                if is_quiet {
                    return Err(Failure::silent(code));
                }
                let holders = holders(&self.redlock, name)
                    .await
                    .map(|who| format!(" by {who}"));
                Err(Failure::new(
                    code,
                    format!("{} is locked{}", plain(name), holders.unwrap_or_default()),
                ))
            }
            outcome => Ok(outcome?),
        }
    }

    fn request(&self) -> LockRequest {
        let RunArgs { names, ttl, .. } = self.args;
        let request = match self.args.permits {
            Some(permits) => {
                let semaphore = self.redlock.semaphore(&names[0], permits);
                semaphore.acquire_many(self.args.take, *ttl)
            }
            None if self.args.shared => self.redlock.lock_all(names, *ttl).shared(),
            None => self.redlock.lock_all(names, *ttl),
        };
        let request = match self
            .args
            .timeout
            .or(self.args.no_wait.then_some(Duration::ZERO))
        {
            Some(limit) => request.wait_timeout(limit),
            None => request.wait_forever(),
        };
        let request = request.min_hold(self.args.min_hold);
        let request = if self.args.no_wait {
            request.wait_for_servers(self.args.server_timeout())
        } else {
            request
        };
        self.args.label.iter().fold(request, LockRequest::label)
    }

    /// Waits for a signal, or for the wrapper's death, while no command runs.
    async fn interruption(&mut self) -> Signal {
        while !self.is_orphaned() {
            match self.next_signal().await {
                Some(Signal::CHILD) | None => {}
                Some(signal) => return signal,
            }
        }
        Signal::KILL
    }

    fn is_orphaned(&self) -> bool {
        getppid() != self.wrapper
    }

    /// Waits for a signal, but only for one tick.
    async fn next_signal(&mut self) -> Option<Signal> {
        let caught = timeout(TICK.min(self.period / 50), self.signals.recv()).await;
        caught.ok().flatten()
    }

    fn spawn(&self, guard: &LockGuard) -> Result<Child, Failure> {
        let token = guard.fencing_token().to_string();
        let spawn = |program, args| {
            Command::new(program)
                .args(args)
                .env("FENCING_TOKEN", &token)
                .spawn()
        };
        let words = self.args.words();
        let spawned = match spawn(words[0].clone(), words[1..].to_vec()) {
            // Shells run a file that has no `#!` line as a script.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NOEXEC) => spawn(
                "/bin/sh".into(),
                [&["-c".into(), r#""$0" "$@""#.into()], &words[..]].concat(),
            ),
            spawned => spawned,
        };
        spawned.map_err(|error| {
            let code = if error.kind() == io::ErrorKind::NotFound {
                NOT_FOUND
            } else {
                NOT_EXECUTABLE
            };
            Failure::new(
                code,
                format!("{}: {error}", plain(&words[0].to_string_lossy())),
            )
        })
    }

    /// Waits until all of the command's processes have ended. Returns the command's exit code.
    async fn supervise(&mut self, mut family: Family, guard: &LockGuard) -> Result<u8, Failure> {
        let mut deadline = Deadline::new(guard, self.redlock.admin(), self.args, self.period);
        let (mut interrupted, mut notice_at) =
            (None::<Instant>, Some(Instant::now() + NOTICE_AFTER));
        while family.reap(|_, _| {}) {
            deadline.enforce(&family, self.is_orphaned()).await;
            let now = Instant::now();
            if family.code().is_none() {
                notice_at = Some(now + NOTICE_AFTER);
            } else if interrupted
                .take()
                .is_some_and(|at| now <= at + NOTICE_AFTER)
            {
                // Background jobs ignore Ctrl-C, but the user expects the prompt back.
                family::signal(getpid(), Signal::TERM, |it| it.ignores(Signal::INT));
            } else if notice_at.take_if(|at| *at <= now).is_some() && !self.args.quiet {
                let left: Vec<_> = family::descendants(getpid())
                    .iter()
                    .map(|it| it.pid.to_string())
                    .collect();
                notify(format!(
                    "the command has ended; waiting for the processes that it left: {}",
                    left.join(" ")
                ));
            }

            // The wrapper sends the other signals to the command itself.
            match self.next_signal().await {
                Some(signal @ (Signal::USR1 | Signal::USR2)) => family.signal_child(signal),
                Some(Signal::INT | Signal::QUIT) => interrupted = Some(Instant::now()),
                _ => {}
            }
        }
        deadline.verdict()?;
        Ok(family.code().unwrap_or(LOST))
    }
}

/// Reports what blocks the request, if the wait is long.
async fn report_wait(redlock: FifoRedlock, names: Vec<String>) {
    sleep(NOTICE_AFTER).await;
    let health = redlock.health();
    if !health.is_ready() {
        return notify(format!("waiting for the servers, which are {health}"));
    }
    for name in names {
        if let Some(who) = holders(&redlock, &name).await {
            notify(format!(
                "waiting for {}, which is held by {who}",
                plain(&name)
            ));
        }
    }
}

async fn holders(redlock: &FifoRedlock, name: &str) -> Option<String> {
    let seen = redlock.admin().inspect(name).await.ok()?;
    (!seen.holders().is_empty()).then(|| who(seen.holders()))
}

/// Prints a notice from another thread, because stderr may be a full pipe.
fn notify(notice: String) {
    let _ = thread::Builder::new().spawn(move || complain(notice));
}
