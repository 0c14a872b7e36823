//! The program for operators, run on real servers.

// A test may fail by panicking.
#![allow(clippy::unwrap_used)]

mod doctor;
mod foreign;
mod groups;
mod ids;
mod locks;
mod readers;
#[cfg(target_os = "linux")]
mod run;

use std::{
    io::{BufRead, BufReader, Read},
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
};

use test_support::{Server, TIMEOUT, urls};

fn start(servers: &[Server], args: &[&str]) -> Child {
    command(servers, args).spawn().expect("it runs")
}

fn command(servers: &[Server], args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_redlock-fifo"));
    // The program does not retry, and the machine may be busy.
    if !args.contains(&"--node-timeout") {
        command.args(["--node-timeout", "10s"]);
    }
    command
        .args(args)
        .env_remove("REDIS_URLS")
        .env_remove("REDISCLI_AUTH");
    if !servers.is_empty() {
        command.env("REDIS_URLS", urls(servers).join(","));
    }
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

/// Returns the child's stdout, stderr and exit code.
fn outcome(child: Child) -> (String, String, Option<i32>) {
    let (sender, ended) = mpsc::channel();
    thread::spawn(move || sender.send(child.wait_with_output()));
    let output = ended.recv_timeout(TIMEOUT).expect("it ends in time");
    let output = output.expect("it ends");
    let text = |bytes| String::from_utf8(bytes).expect("a text");
    (
        text(output.stdout),
        text(output.stderr),
        output.status.code(),
    )
}

/// The first of these `lines` of stderr that is not about the servers. `run` reports those whenever
/// connecting takes a second, as it may on a busy machine.
#[track_caller]
fn next_notice(lines: &Receiver<String>) -> String {
    loop {
        let line = lines.recv_timeout(TIMEOUT).expect("a notice");
        if !line.contains("the servers") {
            return line;
        }
    }
}

fn lines(pipe: Option<impl Read + Send + 'static>) -> Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    let lines = BufReader::new(pipe.unwrap()).lines();
    thread::spawn(move || {
        lines
            .map_while(Result::ok)
            .try_for_each(|line| sender.send(line))
    });
    receiver
}

fn first_line(from: &mut Option<impl Read>) -> String {
    let mut line = String::new();
    let mut reader = BufReader::new(from.as_mut().expect("piped"));
    reader.read_line(&mut line).expect("a line");
    line
}
