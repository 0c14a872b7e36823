//! A network of a given delay between the subjects and the servers: a process with a `link` to each server.

use std::{
    io::{BufRead, BufReader, stdin},
    net::TcpListener,
    process::{Child, Command, Stdio, exit},
    thread,
    time::Duration,
};

use test_support::Server;

use crate::link::Link;

/// The process, as its parent sees it.
pub(crate) struct Relay {
    child: Child,
    /// Where the servers are reached through it.
    pub(crate) urls: Vec<String>,
}

impl Relay {
    /// Every direction takes `delay`.
    pub(crate) fn start(servers: &[Server], delay: Duration) -> Self {
        let program = std::env::current_exe().expect("this program has a path");
        let mut command = Command::new(program);
        command.arg("--relay").arg(delay.as_micros().to_string());
        command.args(servers.iter().map(Server::url));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("a process");
        let output = BufReader::new(child.stdout.take().expect("piped"));
        let urls = output.lines().take(servers.len()).map(|line| line.expect("a URL")).collect();
        Self { child, urls }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// `DELAY_US URL…`: prints the URL that stands for each, and ends with its parent.
pub(crate) fn work(words: &[String]) -> ! {
    let delay = Duration::from_micros(words[0].parse().expect("a number"));
    for url in &words[1..] {
        let server = url.trim_start_matches("redis://").parse().expect("an address");
        let door = TcpListener::bind("127.0.0.1:0").expect("a free port");
        println!("redis://{}", door.local_addr().expect("an address"));
        thread::spawn(move || Link::new(door, server, delay).run());
    }
    let _until_it_ends = stdin().lines().count();
    exit(0)
}
