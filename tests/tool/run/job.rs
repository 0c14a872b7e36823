//! Shell lines that run the program, and the processes that they start.

use std::{
    env,
    fs::{self, File},
    io::Write,
    os::{fd::OwnedFd, unix::process::ExitStatusExt},
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError},
    thread,
    time::Duration,
};

use procfs::process::{Process, all_processes};
use rustix::{
    process::{Pid, Signal, getsid, kill_process, kill_process_group},
    pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt},
};
use test_support::{Server, TIMEOUT, now, urls, waiting};

use crate::{lines, next_notice};

/// A shell in a session of its own. It is killed on drop.
pub(super) struct Job {
    child: Child,
    input: Option<File>,
    output: Receiver<String>,
    errors: Receiver<String>,
}

impl Job {
    /// Runs `script` under the lock. The job's process is the program itself.
    pub(super) fn run(servers: &[Server], options: &str, script: &str) -> Self {
        let line =
            format!(r#"exec redlock-fifo run {options} --node-timeout 10s -- sh -c "$SCRIPT""#);
        Self::shell(servers, &line, script)
    }

    /// Runs `line`, which finds `script` in `$SCRIPT`.
    pub(super) fn shell(servers: &[Server], line: &str, script: &str) -> Self {
        let mut command = command(servers, script);
        let mut child = command
            .args(["sh", "-c", line])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let input = OwnedFd::from(child.stdin.take().unwrap());
        Self::new(child, input)
    }

    /// The same with a controlling terminal for its input.
    pub(super) fn on_terminal(servers: &[Server], line: &str, script: &str) -> Self {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let keyboard = openpt(flags).expect("a terminal");
        unlockpt(&keyboard).unwrap();
        let terminal = ioctl_tiocgptpeer(&keyboard, flags).unwrap();
        let mut command = command(servers, script);
        let child = command
            .args(["--ctty", "sh", "-c", line])
            .stdin(terminal)
            .spawn()
            .unwrap();
        Self::new(child, keyboard)
    }

    fn new(mut child: Child, input: OwnedFd) -> Self {
        let output = lines(child.stdout.take());
        let errors = lines(child.stderr.take());
        Self {
            child,
            input: Some(input.into()),
            output,
            errors,
        }
    }

    pub(super) fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    pub(super) fn write(&self, text: &str) {
        self.input
            .as_ref()
            .unwrap()
            .write_all(text.as_bytes())
            .unwrap();
    }

    pub(super) fn close_input(&mut self) {
        self.input = None;
    }

    /// The next line of stdout.
    #[track_caller]
    pub(super) fn line(&self) -> String {
        match self.output.recv_timeout(TIMEOUT) {
            Ok(line) => line,
            Err(why) => panic!("{why}: {:?}", self.errors.try_iter().collect::<Vec<_>>()),
        }
    }

    /// The next line of stderr that is not about the servers.
    #[track_caller]
    pub(super) fn notice(&self) -> String {
        next_notice(&self.errors)
    }

    /// Asserts that the next line of stderr says that the job waits for the servers.
    #[track_caller]
    pub(super) fn waits_for_servers(&self) {
        let line = self.errors.recv_timeout(TIMEOUT).expect("a notice");
        assert!(line.contains("waiting for the servers"), "{line}");
    }

    /// The process whose id is the next line of stdout.
    #[track_caller]
    pub(super) fn process(&self) -> Pid {
        Pid::from_raw(self.line().parse().expect("a process id")).unwrap()
    }

    /// The same for the process that holds the lock. Waits for what may still be missing when the
    /// command starts.
    #[track_caller]
    pub(super) fn holder(&self) -> Pid {
        let holder = self.process();
        until("the holder has its own session", || {
            getsid(Some(holder)) == Ok(holder)
        });

        let wrapper = Process::new(holder.as_raw_pid())
            .unwrap()
            .stat()
            .unwrap()
            .ppid;
        witness_of(Pid::from_raw(wrapper).unwrap());
        holder
    }

    /// Asserts the exit code (or minus the signal) and the rest of stdout, and returns the rest of
    /// stderr.
    #[track_caller]
    pub(super) fn ends(mut self, code: i32, output: &[&str]) -> String {
        until("the job ends", || self.child.try_wait().unwrap().is_some());
        let status = self.child.wait().unwrap();
        let ended = status.code().or(status.signal().map(|signal| -signal));
        let printed = rest(&self.output);
        let told = rest(&self.errors);
        assert_eq!((ended, printed), (Some(code), output.join("\n")), "{told}");
        told
    }

    /// The same for a job whose stderr must contain `text`.
    #[track_caller]
    pub(super) fn fails(self, code: i32, text: &str) {
        let told = self.ends(code, &[]);
        assert!(told.contains(text), "{told}");
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if let Ok(None) = self.child.try_wait() {
            let _ = kill_process_group(self.pid(), Signal::KILL);
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

/// The `cat` by which `wrapper` recognizes a signal to the whole job. Waits until it has started.
#[track_caller]
pub(super) fn witness_of(wrapper: Pid) -> Pid {
    let mut witness = None;
    until("the wrapper has its witness", || {
        witness = all_processes()
            .unwrap()
            .filter_map(|process| process.ok()?.stat().ok())
            .find(|process| process.ppid == wrapper.as_raw_pid() && process.comm == "cat");
        witness.is_some()
    });
    Pid::from_raw(witness.unwrap().pid).unwrap()
}

/// A job that waits in the queue for `r`, and then prints which of `processes` still exist.
pub(super) fn successor(servers: &[Server], processes: &[Pid]) -> Job {
    let check = |pid| format!("test -e /proc/{pid} && echo beside {pid}; ");
    let job = Job::run(
        servers,
        "r",
        &(processes.iter().map(check).collect::<String>() + "true"),
    );
    until_waiting(servers);
    job
}

#[track_caller]
pub(super) fn until_waiting(servers: &[Server]) {
    until("a job waits", || {
        servers.iter().all(|server| waiting(server) == 1)
    });
}

#[track_caller]
pub(super) fn assert_busy(servers: &[Server], options: &str) {
    Job::run(servers, &format!("{options} --no-wait"), "echo ran").fails(1, "is locked");
}

#[track_caller]
pub(super) fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = now() + TIMEOUT;
    while !holds() {
        assert!(now() < deadline, "still not: {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

pub(super) fn send(process: Pid, signal: Signal) {
    kill_process(process, signal).expect("it exists");
}

/// Whether the process exists, even if only as a zombie.
pub(super) fn exists(process: Pid) -> bool {
    Path::new(&format!("/proc/{process}")).exists()
}

pub(super) fn is_stopped(process: Pid) -> bool {
    fs::read_to_string(format!("/proc/{process}/status"))
        .unwrap()
        .contains("State:\tT")
}

/// A command that ends in `setsid`. It ignores no signal, however the tests were started.
fn command(servers: &[Server], script: &str) -> Command {
    let folder = Path::new(env!("CARGO_BIN_EXE_redlock-fifo"))
        .parent()
        .unwrap();
    let mut command = Command::new("env");

    command
        .args(["--default-signal", "setsid"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command.env(
        "PATH",
        format!("{}:{}", folder.display(), env::var("PATH").unwrap()),
    );
    command
        .env("REDIS_URLS", urls(servers).join(","))
        .env_remove("REDISCLI_AUTH");
    command.env("SHELL", "/bin/sh").env("SCRIPT", script);
    command
}

#[track_caller]
fn rest(lines: &Receiver<String>) -> String {
    let mut rest = Vec::new();
    loop {
        match lines.recv_timeout(TIMEOUT) {
            Ok(line) => rest.push(line),
            Err(RecvTimeoutError::Disconnected) => return rest.join("\n"),
            Err(RecvTimeoutError::Timeout) => panic!("a process has outlived the job: {rest:?}"),
        }
    }
}
