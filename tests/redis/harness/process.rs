//! Other processes: this test binary, run again.
//!
//! A child runs [`worker_process`](super::worker::worker_process) alone, which does what lines on its input
//! say and reports in lines on its stderr. It ends when its input does, that is with its parent, however
//! that ends.

use std::{
    env,
    io::{BufRead, BufReader, Write},
    process::{Child, ChildStdin, Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use test_support::Server;

use super::worker::{MARK, ORDER};
use crate::clients::{PATIENCE, urls};

/// A child process with a client of its own.
#[derive(Debug)]
pub(crate) struct Worker {
    child: Child,
    input: Option<ChildStdin>,
    reports: mpsc::Receiver<Vec<String>>,
}

impl Worker {
    /// Starts one and waits until it is connected.
    pub(crate) fn start(servers: &[Server]) -> Self {
        Self::start_at(&urls(servers), "")
    }

    /// The same with a `fifo_ephemeral_ttl` of `lease`.
    pub(crate) fn start_with_lease(servers: &[Server], lease: Duration) -> Self {
        Self::start_at(&urls(servers), &format!("lease={}", lease.as_millis()))
    }

    /// The same with nodes at `urls` and `settings` as a worker knows them, between commas.
    pub(crate) fn start_at(urls: &[String], settings: &str) -> Self {
        let mut child = Command::new(env::current_exe().expect("this program"))
            .args(["harness::worker::worker_process", "--exact", "--nocapture"])
            .env(ORDER, format!("{settings} {}", urls.join(" ")))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("a process");
        let (sender, reports) = mpsc::channel();
        let errors = BufReader::new(child.stderr.take().expect("piped"));
        thread::spawn(move || {
            for line in errors.lines().map_while(Result::ok) {
                match line.strip_prefix(MARK) {
                    Some(report) => {
                        let words = report.split(' ').map(str::to_owned).collect();
                        // A test that has seen enough listens no more.
                        let _ = sender.send(words);
                    }
                    None => eprintln!("worker: {line}"),
                }
            }
        });
        let input = child.stdin.take();
        let worker = Self { child, input, reports };
        worker.expect("connected");
        worker
    }

    /// Gives an order.
    pub(crate) fn order(&mut self, line: &str) {
        let input = self.input.as_mut().expect("it lives");
        writeln!(input, "{line}").expect("it reads");
    }

    /// The next report.
    pub(crate) fn report(&self) -> Vec<String> {
        let report = self.reports.recv_timeout(PATIENCE);
        report.expect("a report: the worker hangs or died")
    }

    /// The next report without its first word, which must be `word`.
    pub(crate) fn expect(&self, word: &str) -> Vec<String> {
        let mut report = self.report();
        assert_eq!(report.remove(0), word, "{report:?}");
        report
    }

    /// All reports from now on, until the end of its life; nothing is left to be read here.
    pub(crate) fn take_reports(&mut self) -> mpsc::Receiver<Vec<String>> {
        std::mem::replace(&mut self.reports, mpsc::channel().1)
    }

    /// Kills it, as a crash would.
    pub(crate) fn kill(&mut self) {
        self.child.kill().expect("killed");
        self.child.wait().expect("gone");
        self.input = None;
    }

    /// Stops it in its tracks.
    pub(crate) fn pause(&self) {
        self.signal("STOP");
    }

    /// Lets it go on.
    pub(crate) fn resume(&self) {
        self.signal("CONT");
    }

    fn signal(&self, signal: &str) {
        let sent = Command::new("sh")
            .args(["-c", &format!("kill -{signal} {}", self.child.id())])
            .status();
        assert!(sent.expect("a shell").success(), "not delivered: {signal}");
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// One acquisition, as it is reported and as it is read again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Acquisition {
    pub(crate) asked: Duration,
    /// When `enqueue` returned; nothing is known of that where `lock` was called.
    pub(crate) recorded: Option<Duration>,
    pub(crate) acquired: Duration,
    /// When `release` was called.
    pub(crate) released: Duration,
    pub(crate) token: u64,
}

impl Acquisition {
    /// What a worker reports.
    pub(crate) fn write(&self) -> String {
        let recorded = self.recorded.unwrap_or_default();
        let times = [self.asked, recorded, self.acquired, self.released];
        let [asked, recorded, acquired, released] = times.map(|time| time.as_nanos());
        let token = self.token;
        format!("served {asked} {recorded} {acquired} {released} {token}")
    }

    /// Reads what a worker reports, without the first word.
    pub(crate) fn read(words: &[String]) -> Self {
        let numbers: Vec<u64> = words.iter().map(|word| word.parse().expect("a number")).collect();
        let [asked, recorded, acquired, released, token] = numbers[..] else {
            panic!("not an acquisition: {words:?}");
        };
        Self {
            asked: Duration::from_nanos(asked),
            recorded: (recorded > 0).then(|| Duration::from_nanos(recorded)),
            acquired: Duration::from_nanos(acquired),
            released: Duration::from_nanos(released),
            token,
        }
    }
}
