//! A proxy in front of real servers: an address that can move, a link that can be slow or silent,
//! and a place to change commands on their way.

use std::{
    io::{self, BufReader, Write},
    net::{Shutdown, TcpListener, TcpStream},
    os::unix::net::UnixStream,
    path::PathBuf,
    sync::{Arc, Condvar, Mutex},
    thread,
    time::Duration,
};

use crate::Server;

/// Rewrites the words of a command. An empty result drops the command.
type Rewrite = Arc<dyn Fn(&mut Vec<String>) + Send + Sync>;

/// A proxy on a local port. It stops accepting connections when it is dropped.
pub struct Proxy {
    port: u16,
    shared: Arc<Shared>,
}

/// What the proxy shares with its threads.
#[derive(Default)]
struct Shared {
    settings: Mutex<Settings>,
    changed: Condvar,
}

#[derive(Clone, Default)]
struct Settings {
    /// New connections go to these sockets in turn.
    targets: Vec<PathBuf>,
    is_blocked: bool,
    rewrite: Option<Rewrite>,
}

impl Proxy {
    /// A proxy that passes everything on to `server`.
    pub fn to(server: &Server) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Self {
            port: listener.local_addr().unwrap().port(),
            shared: Arc::default(),
        };

        proxy.point_to(&[server]);
        let shared = proxy.shared.clone();
        thread::spawn(move || {
            for (index, client) in listener.incoming().flatten().enumerate() {
                let targets = shared.settings.lock().unwrap().targets.clone();
                let Some(target) = targets.iter().cycle().nth(index).cloned() else {
                    return;
                };
                let shared = shared.clone();
                thread::spawn(move || {
                    let _ = forward(&client, target, &shared);
                    client.shutdown(Shutdown::Both)
                });
            }
        });
        proxy
    }

    /// A proxy that replaces each command that begins with `words`. For example, `ECHO` makes up a
    /// reply.
    pub fn replacing(server: &Server, words: &'static [&str], with: &[&str]) -> Self {
        let proxy = Self::to(server);
        let with = Vec::from_iter(with.iter().map(|word| word.to_string()));
        let rewrite = move |command: &mut Vec<String>| {
            if command.iter().take(words.len()).eq(words) {
                command.clone_from(&with);
            }
        };
        proxy.change(|settings| settings.rewrite = Some(Arc::new(rewrite)));
        proxy
    }

    /// A proxy that delays only the commands called `name`.
    pub fn delaying(server: &Server, name: &'static str, delay: Duration) -> Self {
        let proxy = Self::to(server);
        let hold_back = move |command: &mut Vec<String>| {
            if command[0] == name {
                thread::sleep(delay);
            }
        };
        proxy.change(|settings| settings.rewrite = Some(Arc::new(hold_back)));
        proxy
    }

    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Sends new connections to these servers in turn. Open ones stay, as when a DNS record
    /// changes.
    pub fn point_to(&self, servers: &[&Server]) {
        self.change(|settings| {
            settings.targets = servers.iter().map(|server| server.socket()).collect()
        });
    }

    /// Holds all commands back without closing anything, or lets them through again.
    pub fn block(&self, is_blocked: bool) {
        self.change(|settings| settings.is_blocked = is_blocked);
    }

    fn change(&self, change: impl FnOnce(&mut Settings)) {
        change(&mut self.shared.settings.lock().unwrap());
        self.shared.changed.notify_all();
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.change(|settings| *settings = Settings::default());
        // This wakes the thread that accepts, which then finds no target.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

/// Forwards one connection until either end closes it.
fn forward(client: &TcpStream, target: PathBuf, shared: &Shared) -> io::Result<()> {
    let mut server = UnixStream::connect(target)?;
    client.set_nodelay(true)?;
    let mut replies = server.try_clone()?;
    let mut to_client = client.try_clone()?;
    thread::spawn(move || {
        let _ = io::copy(&mut replies, &mut to_client);
        to_client.shutdown(Shutdown::Both)
    });
    let mut parser = redis::Parser::new();
    let mut commands = BufReader::new(client);

    while let Ok(command) = parser.parse_value(&mut commands) {
        let mut words: Vec<String> = redis::from_redis_value(command).map_err(io::Error::other)?;
        let settings = shared
            .changed
            .wait_while(shared.settings.lock().unwrap(), |settings| {
                settings.is_blocked
            })
            .unwrap()
            .clone();

        if let Some(rewrite) = &settings.rewrite {
            rewrite(&mut words);
        }
        if !words.is_empty() {
            server.write_all(&redis::Cmd::new().arg(words).get_packed_command())?;
        }
    }

    server.shutdown(Shutdown::Both)
}
