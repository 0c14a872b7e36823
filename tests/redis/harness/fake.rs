//! A server that is none: it shakes hands as a node does, and then answers as a test wants it to.
//!
//! It speaks just enough of the protocol for the handshake. What it is asked after that, and with some
//! misbehaviour even before, goes to its [`Manner`].

use std::{
    collections::BTreeMap,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    task::AbortHandle,
    time::sleep,
};

/// What it does when it is asked; `None`: what a good server would.
pub(crate) type Manner = Arc<dyn Fn(&Call) -> Option<Vec<Act>> + Send + Sync>;

/// One step of an answer.
#[derive(Clone, Debug)]
pub(crate) enum Act {
    Send(Vec<u8>),
    /// One byte a second.
    Drip(Vec<u8>),
    Close,
    /// Answers nothing more on this connection.
    Hang,
    /// Takes nothing more from it either.
    Stop,
    Pause(Duration),
}

/// What a script is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Script {
    Requests,
    Other,
}

/// A command as it came.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) words: Vec<String>,
    /// The script that is to run.
    pub(crate) script: Option<Script>,
    /// Which connection it came over, from 0.
    pub(crate) connection: usize,
}

impl Call {
    /// A call of the script for requests.
    pub(crate) fn is_request(&self) -> bool {
        self.script == Some(Script::Requests)
    }
}

/// The clock that it shows.
pub(crate) fn now_millis() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(now.as_millis()).unwrap()
}

/// How often it was asked what.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) connections: AtomicUsize,
    pub(crate) open: AtomicUsize,
    /// Calls of the script for requests.
    pub(crate) requests: AtomicU64,
    /// The most of them on one connection.
    pub(crate) deepest: AtomicUsize,
}

/// One server. It is gone when dropped.
#[derive(Debug)]
pub(crate) struct Fake {
    url: String,
    pub(crate) counts: Arc<Counts>,
    task: AbortHandle,
}

impl Fake {
    pub(crate) async fn start(manner: Manner) -> Self {
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let run_id = format!("{:040x}", STARTED.fetch_add(1, Ordering::Relaxed));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("redis://{}", listener.local_addr().unwrap());
        let counts = Arc::<Counts>::default();
        let all = counts.clone();
        let accept = async move {
            // The connections end with this task.
            let mut serving = tokio::task::JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let serve = Connection {
                    place: all.connections.fetch_add(1, Ordering::Relaxed),
                    requests: 0,
                    stream: BufReader::new(stream),
                    loaded: BTreeMap::new(),
                    run_id: run_id.clone(),
                    manner: manner.clone(),
                    counts: all.clone(),
                };
                all.open.fetch_add(1, Ordering::Relaxed);
                let all = all.clone();
                serving.spawn(async move {
                    // However it ends: the other side has closed, or this one will.
                    let _ = serve.serve().await;
                    all.open.fetch_sub(1, Ordering::Relaxed);
                });
            }
        };
        let task = tokio::spawn(accept).abort_handle();
        Self { url, counts, task }
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    pub(crate) fn requests(&self) -> u64 {
        self.counts.requests.load(Ordering::Relaxed)
    }
}

impl Drop for Fake {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Connection {
    place: usize,
    requests: usize,
    stream: BufReader<TcpStream>,
    /// The scripts that were loaded, by their hashes.
    loaded: BTreeMap<String, Script>,
    run_id: String,
    manner: Manner,
    counts: Arc<Counts>,
}

impl Connection {
    /// `None` at its end.
    async fn serve(mut self) -> Option<()> {
        loop {
            let call = self.read().await?;
            let acts = (self.manner)(&call);
            for act in acts.unwrap_or_else(|| vec![Act::Send(self.decently(&call))]) {
                self.perform(act).await?;
            }
        }
    }

    async fn perform(&mut self, act: Act) -> Option<()> {
        match act {
            Act::Send(bytes) => self.stream.write_all(&bytes).await.ok(),
            Act::Drip(bytes) => {
                for byte in bytes {
                    self.stream.write_all(&[byte]).await.ok()?;
                    sleep(Duration::from_secs(1)).await;
                }
                Some(())
            }
            Act::Close => None,
            Act::Hang => {
                while self.read().await.is_some() {}
                None
            }
            Act::Stop => pending().await,
            Act::Pause(span) => {
                sleep(span).await;
                Some(())
            }
        }
    }

    async fn read(&mut self) -> Option<Call> {
        let count = self.line('*').await?;
        let mut words = Vec::with_capacity(count);
        for _ in 0..count {
            let length = self.line('$').await?;
            let mut word = vec![0; length + 2];
            self.stream.read_exact(&mut word).await.ok()?;
            words.push(String::from_utf8_lossy(&word[..length]).into_owned());
        }
        let script = words.get(1).and_then(|hash| self.loaded.get(hash)).copied();
        let call = Call { words, script, connection: self.place };
        if call.is_request() {
            self.requests += 1;
            self.counts.requests.fetch_add(1, Ordering::Relaxed);
            self.counts.deepest.fetch_max(self.requests, Ordering::Relaxed);
        }
        Some(call)
    }

    async fn line(&mut self, mark: char) -> Option<usize> {
        let mut line = String::new();
        self.stream.read_line(&mut line).await.ok()?;
        line.trim_end().strip_prefix(mark)?.parse().ok()
    }

    /// As a good server would answer that keeps nothing.
    fn decently(&mut self, call: &Call) -> Vec<u8> {
        let bulk = |text: &str| format!("${}\r\n{text}\r\n", text.len());
        let answer = match call.words[0].as_str() {
            "HELLO" => "%1\r\n$5\r\nproto\r\n:3\r\n".to_owned(),
            "INFO" if call.words[1] == "server" => bulk(&format!(
                "redis_version:7.0.15\r\nredis_mode:standalone\r\nrun_id:{}\r\nuptime_in_seconds:1\r\n",
                self.run_id
            )),
            "INFO" => bulk(
                "role:master\r\nmaster_replid:1\r\nmaster_replid2:0\r\nmaster_repl_offset:0\r\n",
            ),
            "TIME" => {
                let now = now_millis();
                let (seconds, micros) = (now / 1000, now % 1000 * 1000);
                format!("*2\r\n{}{}", bulk(&seconds.to_string()), bulk(&micros.to_string()))
            }
            "SCRIPT" => {
                let hash = sha1_smol::Sha1::from(&call.words[2]).digest().to_string();
                let is_for_requests = call.words[2].contains("local COMMANDS");
                let script = if is_for_requests { Script::Requests } else { Script::Other };
                self.loaded.insert(hash.clone(), script);
                bulk(&hash)
            }
            "SUBSCRIBE" => {
                format!(">3\r\n{}{}:1\r\n", bulk("subscribe"), bulk(&call.words[1]))
            }
            // As for a call that came after its deadline.
            "EVALSHA" if call.is_request() => format!("*1\r\n:{}\r\n", now_millis()),
            "EVALSHA" => bulk(""),
            _ => "+OK\r\n".to_owned(),
        };
        answer.into_bytes()
    }
}
