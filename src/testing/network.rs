//! The fake network: the clients' hosts, their DNS, and their connections to the [`Fleet`].
//!
//! This is all that tests replace. A client gets a byte stream, and runs its supervisor, its
//! handshake and redis-rs on that as it would on TCP. As on TCP, a connection keeps the order of
//! its messages: a lost one is sent again, and a cut link delays everything until it is mended.
//!
//! Each connection has a task on its client's runtime, which moves the messages that are due.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    future::pending,
    io,
    net::{Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use redis::{PushKind, Value};
use tokio::{
    io::{AsyncWriteExt, BufReader, DuplexStream, duplex, split},
    sync::Notify,
    time::sleep,
};

use super::{
    lua::Message,
    resp::{self, Response, bulk},
    server::{Condition, Fleet, PORT, ServerId, host_name},
};
use crate::{
    node::Transport,
    runtime::{Clock, Rng},
};

/// How long TCP takes to send a lost segment again.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// A host's index in its network.
pub(crate) type HostId = usize;

/// Sees each command after it has run, and may change the reply as a proxy would.
pub(crate) type Tap = Box<dyn FnMut(&Exchange, &mut Response) + Send>;

/// A network and its servers. Clones are handles on the same network.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) clock: Clock,
    state: Arc<Mutex<NetworkState>>,
    /// Locked from a command's start until its reply is sent, so that replies keep their order.
    pub(crate) tap: Arc<Mutex<Option<Tap>>>,
}

pub(crate) struct NetworkState {
    pub(crate) fleet: Fleet,
    pub(crate) hosts: Vec<Host>,
    pub(crate) connections: BTreeMap<u64, Socket>,
    last_connection: u64,
}

/// A machine that clients run on.
#[derive(Clone, Debug, Default)]
pub(crate) struct Host {
    /// What names resolve to here. Several servers take turns, as behind a load balancer.
    pub(crate) names: BTreeMap<String, VecDeque<ServerId>>,
    pub(crate) dns_delay: Duration,
    /// The links to the servers. A server without an entry has a perfect link.
    pub(crate) links: BTreeMap<ServerId, Link>,
}

/// What happens to the messages between one host and one server. Rates are in percent.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    /// How long a message takes in each direction.
    pub(crate) delay: RangeInclusive<Duration>,
    pub(crate) loss: u32,
    pub(crate) blocks_commands: bool,
    pub(crate) blocks_replies: bool,
    /// Whether attempts to connect hang, while open connections work.
    pub(crate) blocks_connecting: bool,
    /// Pushes can also go astray on their own, as behind a proxy.
    pub(crate) push_loss: u32,
    pub(crate) push_repeats: u32,
    pub(crate) most_push_delay: Duration,
}

#[derive(Default)]
pub(crate) struct Socket {
    pub(crate) host: HostId,
    pub(crate) server: ServerId,
    /// The channel that the client has subscribed to.
    pub(crate) channel: Option<String>,
    /// Whether the server's end is open.
    pub(crate) is_open: bool,
    /// Each command is kept with the time at which it was sent.
    pub(crate) commands: Pipe<(Duration, Vec<String>)>,
    pub(crate) replies: Pipe<Vec<u8>>,
    /// When the last reply arrives. Later ones queue behind it.
    pub(crate) last_reply: Duration,
    changed: Arc<Notify>,
}

/// The messages under way in one direction, each with its arrival time. `None` ends the stream.
pub(crate) type Pipe<T> = VecDeque<(Duration, Option<T>)>;

/// A command that a server has run.
#[cfg_attr(not(test), allow(dead_code))] // Only the crate's own tests have a tap.
pub(crate) struct Exchange {
    pub(crate) connection: u64,
    pub(crate) host: HostId,
    pub(crate) server: ServerId,
    pub(crate) sent: Duration,
    pub(crate) words: Vec<String>,
}

impl Network {
    /// A network with one host and no servers. It follows tokio's clock.
    pub(crate) fn new() -> Self {
        let (clock, hosts) = (Clock::tokio(), vec![Host::default()]);
        let fleet = Fleet {
            clock,
            servers: Vec::new(),
        };
        let state = NetworkState {
            fleet,
            hosts,
            connections: BTreeMap::new(),
            last_connection: 0,
        };
        Self {
            clock,
            state: Arc::new(Mutex::new(state)),
            tap: Arc::default(),
        }
    }

    /// The network as the clients on `host` see it.
    pub(crate) fn transport(&self, host: HostId) -> Arc<dyn Transport> {
        Arc::new(Interface {
            network: self.clone(),
            host,
        })
    }

    /// Locks the state for reading. A change that may unblock messages must use
    /// [`change`](Self::change).
    pub(crate) fn state(&self) -> MutexGuard<'_, NetworkState> {
        // Ignore poisoning, which would only hide the original panic of a test.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut NetworkState) -> T) -> T {
        let mut state = self.state();
        let changed = change(&mut state);
        state
            .connections
            .values()
            .for_each(|connection| connection.changed.notify_one());
        changed
    }

    /// Runs the commands that have reached a server, in the order of their arrival.
    pub(crate) fn serve(&self, server: ServerId) {
        let mut tap = self.tap.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            // The tap runs while the state is unlocked, so that it can look at the servers.
            let Some((exchange, mut reply)) = self.state().run_next(server) else {
                return;
            };
            if let Some(tap) = &mut *tap {
                tap(&exchange, &mut reply);
            }
            self.state()
                .send_reply(exchange.connection, &reply, Duration::ZERO);
        }
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Network").finish_non_exhaustive()
    }
}

impl NetworkState {
    pub(crate) fn link(&mut self, host: HostId, server: ServerId) -> &mut Link {
        self.hosts[host].links.entry(server).or_default()
    }

    /// Kills a server. Its connections are reset, and what was under way on them is lost.
    pub(crate) fn stop(&mut self, server: ServerId) {
        self.fleet.replicate();
        self.fleet.detach(server);
        self.fleet.servers[server].condition = Condition::Stopped;
        self.connections
            .values_mut()
            .filter(|it| it.server == server)
            .for_each(Socket::reset);
    }

    /// When the next command of a connection can run, and when its next reply can be read.
    fn next(&self, connection: &Socket) -> [Option<Duration>; 2] {
        let server = &self.fleet.servers[connection.server];
        let link = self.hosts[connection.host].links.get(&connection.server);
        let accepts =
            server.condition == Condition::Running && link.is_none_or(|it| !it.blocks_commands);
        let command = connection.commands.front().filter(|_| accepts);
        let reply = connection
            .replies
            .front()
            .filter(|_| link.is_none_or(|it| !it.blocks_replies));
        [
            command.map(|(at, _)| server.busy_until.max(*at)),
            reply.map(|(at, _)| *at),
        ]
    }

    /// Runs the command that has waited longest at a server, and publishes its messages.
    fn run_next(&mut self, server: ServerId) -> Option<(Exchange, Response)> {
        let now = self.fleet.now();
        let is_due = |it: &Socket| self.next(it)[0].is_some_and(|due| due <= now);
        let due = self
            .connections
            .iter()
            .filter(|(_, it)| it.server == server && is_due(it));
        let id = *due.min_by_key(|(_, it)| it.commands[0].0)?.0;
        let connection = self.connections.get_mut(&id)?;
        let (host, (_, Some((sent, owned)))) = (connection.host, connection.commands.pop_front()?)
        else {
            connection.reset();
            return self.run_next(server);
        };
        let words: Vec<&str> = owned.iter().map(String::as_str).collect();
        let (reply, messages) = if let ["SUBSCRIBE", channel] = words[..] {
            connection.channel = Some(channel.to_owned());
            let data = vec![bulk(channel), Value::Int(1)];
            (
                Ok(Value::Push {
                    kind: PushKind::Subscribe,
                    data,
                }),
                Vec::new(),
            )
        } else {
            let subscribers = |channel: &str| listeners(&self.connections, server, channel).count();
            self.fleet.execute(server, &words, subscribers)
        };
        messages
            .iter()
            .for_each(|message| self.publish(server, message));
        Some((
            Exchange {
                connection: id,
                host,
                server,
                sent,
                words: owned,
            },
            reply,
        ))
    }

    fn publish(&mut self, server: ServerId, Message { channel, payload }: &Message) {
        let data = vec![bulk(channel), bulk(payload)];
        let push = Ok(Value::Push {
            kind: PushKind::Message,
            data,
        });
        for id in listeners(&self.connections, server, channel).collect::<Vec<_>>() {
            let link = self.link(self.connections[&id].host, server).clone();
            let copies = if happens(link.push_loss) {
                0
            } else {
                1 + u8::from(happens(link.push_repeats))
            };
            (0..copies).for_each(|_| self.send_reply(id, &push, Rng.up_to(link.most_push_delay)));
        }
    }

    /// Sends a reply or a push. It arrives after all earlier ones, and then `lateness` later.
    fn send_reply(&mut self, id: u64, reply: &Response, lateness: Duration) {
        let now = self.fleet.now();
        let Some(&Socket {
            host,
            server,
            is_open: true,
            ..
        }) = self.connections.get(&id)
        else {
            return;
        };
        let sent = now.max(self.fleet.servers[server].busy_until);
        let arrives = sent.saturating_add(self.link(host, server).transit());
        if let Some(Socket {
            replies,
            last_reply,
            changed,
            ..
        }) = self.connections.get_mut(&id)
        {
            *last_reply = arrives.max(*last_reply);
            let arrives = last_reply.saturating_add(lateness);
            let index = replies.partition_point(|(at, _)| *at <= arrives);
            replies.insert(index, (arrives, Some(resp::encode(reply))));
            changed.notify_one();
        }
    }

    /// Sends a command, or with `None` the end of the stream.
    fn send_command(&mut self, id: u64, words: Option<Vec<String>>) {
        let Some(&Socket {
            host,
            server,
            is_open: true,
            ..
        }) = self.connections.get(&id)
        else {
            return;
        };
        let now = self.fleet.now();
        let arrives = now.saturating_add(self.link(host, server).transit());
        if let Some(connection) = self.connections.get_mut(&id) {
            connection
                .commands
                .push_back((arrives, words.map(|words| (now, words))));
            connection.changed.notify_one();
        }
    }
}

impl Socket {
    /// Closes the server's end at once.
    pub(crate) fn reset(&mut self) {
        (self.is_open, self.channel) = (false, None);
        self.commands.clear();
        self.replies = [(Duration::ZERO, None)].into();
        self.changed.notify_one();
    }
}

impl Link {
    /// How long the next message takes.
    fn transit(&self) -> Duration {
        let (least, most) = (*self.delay.start(), *self.delay.end());
        let losses = (0..8).take_while(|_| happens(self.loss)).count() as u32;
        least + Rng.up_to(most.saturating_sub(least)) + RETRANSMISSION * losses
    }
}

impl Default for Link {
    fn default() -> Self {
        Self {
            delay: Duration::ZERO..=Duration::ZERO,
            loss: 0,
            blocks_commands: false,
            blocks_replies: false,
            blocks_connecting: false,
            push_loss: 0,
            push_repeats: 0,
            most_push_delay: Duration::ZERO,
        }
    }
}

/// The connections to `server` that have subscribed to `channel`.
fn listeners<'a>(
    connections: &'a BTreeMap<u64, Socket>,
    server: ServerId,
    channel: &'a str,
) -> impl Iterator<Item = u64> + 'a {
    let listens = move |it: &Socket| it.server == server && it.channel.as_deref() == Some(channel);
    connections
        .iter()
        .filter(move |(_, it)| listens(it))
        .map(|(id, _)| *id)
}

fn happens(percent: u32) -> bool {
    percent > 0 && Rng.uuid().as_fields().0 % 100 < percent
}

/// One host's access to the network. A server's IP address is its index.
#[derive(Debug)]
struct Interface {
    network: Network,
    host: HostId,
}

impl Transport for Interface {
    fn clock(&self) -> Clock {
        self.network.clock
    }

    fn resolve(&self, name: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let state = &mut *self.network.state();
        let host = &mut state.hosts[self.host];
        let server = match host.names.get_mut(name) {
            Some(servers) => servers
                .pop_front()
                .inspect(|server| servers.push_back(*server)),
            None => (0..state.fleet.servers.len()).find(|server| host_name(*server) == name),
        };
        let address = server.map(|server| vec![(Ipv6Addr::from(server as u128), PORT).into()]);
        let delay = host.dns_delay;
        Box::pin(async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            address.ok_or_else(|| io::Error::other("no such host"))
        })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<DuplexStream>> {
        let server = if let SocketAddr::V6(it) = address {
            it.ip().to_bits() as usize
        } else {
            0
        };
        let (network, host) = (self.network.clone(), self.host);
        let mut state = self.network.state();
        let link = state.link(host, server);
        if link.blocks_connecting {
            return pending().boxed();
        }
        let hears_refusal = !link.blocks_commands && !link.blocks_replies;
        let is_open = matches!(
            state.fleet.servers[server].condition,
            Condition::Running | Condition::Paused
        );
        if !is_open && hears_refusal {
            return Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) });
        }
        state.last_connection += 1;
        let id = state.last_connection;
        let mut connection = Socket {
            host,
            server,
            is_open,
            ..Socket::default()
        };
        if !is_open {
            connection.reset();
        }
        state.connections.insert(id, connection);
        drop(state);
        let (near, far) = duplex(usize::MAX);
        // This task belongs to the network, so it must go on while a test pauses the client.
        tokio::spawn(Carrier { network, id }.run(far));
        Box::pin(async { Ok(near) })
    }
}

/// Moves the messages of one connection. The connection closes when this task or its runtime ends.
struct Carrier {
    network: Network,
    id: u64,
}

impl Carrier {
    async fn run(self, stream: DuplexStream) {
        let (reader, mut writer) = split(stream);
        let send = async {
            let mut reader = BufReader::new(reader);
            while let Some(words) = resp::read_command(&mut reader).await {
                self.network.state().send_command(self.id, Some(words));
            }
            self.network.state().send_command(self.id, None);
            pending().await
        };
        let deliver = async {
            // Commands that are under way still arrive after the client has closed its end.
            while let Some(reply) = self.next_reply().await {
                let _ = match reply {
                    Some(bytes) => writer.write_all(&bytes).await,
                    None => writer.shutdown().await,
                };
            }
        };
        tokio::select! {
            biased;
            () = send => {}
            () = deliver => {}
        }
    }

    /// Runs commands until something arrives for the client. Returns `None` when nothing more can
    /// arrive.
    async fn next_reply(&self) -> Option<Option<Vec<u8>>> {
        loop {
            let server = self.network.state().connections.get(&self.id)?.server;
            self.network.serve(server);
            let (changed, wait) = {
                let mut state = self.network.state();
                let (now, next) = (
                    state.fleet.now(),
                    state.next(state.connections.get(&self.id)?),
                );
                let connection = state.connections.get_mut(&self.id)?;
                if next[1].is_some_and(|due| due <= now)
                    || !connection.is_open && connection.replies.is_empty()
                {
                    return connection.replies.pop_front().map(|(_, reply)| reply);
                }
                let wait = next
                    .into_iter()
                    .flatten()
                    .min()
                    .map(|due| due.saturating_sub(now));
                (connection.changed.clone(), wait)
            };
            match wait {
                Some(wait) => drop(tokio::time::timeout(wait, changed.notified()).await),
                None => changed.notified().await,
            }
        }
    }
}

impl Drop for Carrier {
    fn drop(&mut self) {
        self.network.state().connections.remove(&self.id);
    }
}
