//! The fake network: the clients' hosts, their DNS, and their connections to the [`Fleet`].
//!
//! This is all that tests replace. A client gets a byte stream, and runs its supervisor, its
//! handshake and redis-rs on that as it would on TCP. As on TCP, a connection keeps the order of
//! its messages: a lost one is sent again, and a cut link delays everything until it is mended.
//!
//! Each connection has a task on its client's runtime, which moves the messages that are due.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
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
    io::{AsyncWriteExt, BufReader, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    sync::Notify,
    time::{sleep, timeout},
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

/// How often in a row one message can be lost.
const MOST_LOSSES: u32 = 8;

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

/// The servers, the clients' hosts, and the connections between them.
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
    /// The names that resolve to all their servers at once. The first server accepts first.
    pub(crate) headless: BTreeSet<String>,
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

/// One connection, with the messages that are under way on it.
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
    /// What befalls the next reply to a command.
    pub(crate) misplacement: Option<Misplacement>,
    /// Wakes the connection's task.
    changed: Arc<Notify>,
}

/// A fault of a server or a proxy, after which calls get each other's replies.
#[derive(Clone, Debug)]
#[cfg_attr(not(test), allow(dead_code))] // Only the crate's own tests misplace replies.
pub(crate) enum Misplacement {
    /// This stray reply comes first.
    Add(Response),
    Drop,
    Repeat,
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

/// What the task of a connection does next for its client.
enum Delivery {
    Bytes(Vec<u8>),
    EndOfStream,
    /// Nothing has arrived yet. The task waits for a change, or until the next message is due.
    Wait {
        changed: Arc<Notify>,
        limit: Option<Duration>,
    },
    /// Nothing more can arrive.
    Finished,
}

impl Network {
    /// A network with one host and no servers. It follows tokio's clock.
    pub(crate) fn new() -> Self {
        let clock = Clock::tokio();
        let state = NetworkState {
            fleet: Fleet {
                clock,
                servers: Vec::new(),
            },
            hosts: vec![Host::default()],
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

    /// Changes the state, and then wakes all connections, whose messages may now be due.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut NetworkState) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);

        for connection in state.connections.values() {
            connection.changed.notify_one();
        }
        result
    }

    /// Runs the commands that have reached a server, in the order of their arrival.
    pub(crate) fn serve(&self, server: ServerId) {
        let mut tap = self.tap.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let Some((exchange, mut reply)) = self.state().run_next(server) else {
                return;
            };

            // The tap runs while the state is unlocked, so that it can look at the servers.
            if let Some(tap) = &mut *tap {
                tap(&exchange, &mut reply);
            }
            self.state().answer(exchange.connection, reply);
        }
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Network").finish_non_exhaustive()
    }
}

impl NetworkState {
    /// The link between a host and a server, which is perfect until it is changed.
    pub(crate) fn link(&mut self, host: HostId, server: ServerId) -> &mut Link {
        self.hosts[host].links.entry(server).or_default()
    }

    /// Kills a server. Its connections are reset, and what was under way on them is lost.
    pub(crate) fn stop(&mut self, server: ServerId) {
        self.fleet.replicate();
        self.fleet.detach(server);
        self.fleet.servers[server].condition = Condition::Stopped;

        for connection in self.connections.values_mut() {
            if connection.server == server {
                connection.reset();
            }
        }
    }

    /// Adds a connection, and returns its id. Unless it `is_open`, the client will read only the
    /// end of the stream.
    fn add_connection(&mut self, host: HostId, server: ServerId, is_open: bool) -> u64 {
        let mut connection = Socket {
            host,
            server,
            is_open,
            ..Socket::default()
        };
        if !is_open {
            connection.reset();
        }

        self.last_connection += 1;
        self.connections.insert(self.last_connection, connection);
        self.last_connection
    }

    /// When the next command of a connection can run; `None` if there is none, or it is held up.
    fn next_command_at(&self, connection: &Socket) -> Option<Duration> {
        let server = &self.fleet.servers[connection.server];
        let link = self.hosts[connection.host].links.get(&connection.server);
        let is_blocked = link.is_some_and(|link| link.blocks_commands);
        if is_blocked || server.condition != Condition::Running {
            return None;
        }

        let (arrival, _) = connection.commands.front()?;
        Some(server.busy_until.max(*arrival))
    }

    /// When the next reply of a connection can be read; `None` if there is none, or it is held up.
    fn next_reply_at(&self, connection: &Socket) -> Option<Duration> {
        let link = self.hosts[connection.host].links.get(&connection.server);
        if link.is_some_and(|link| link.blocks_replies) {
            return None;
        }

        let (arrival, _) = connection.replies.front()?;
        Some(*arrival)
    }

    /// The connection whose next command has waited longest at `server`, among those that can run
    /// now. The older connection wins a tie.
    fn longest_waiting(&self, server: ServerId) -> Option<u64> {
        let now = self.fleet.now();
        let candidates = self.connections.iter().filter_map(|(&id, connection)| {
            if connection.server != server || now < self.next_command_at(connection)? {
                return None;
            }
            let (arrival, _) = connection.commands.front()?;
            Some((*arrival, id))
        });

        let (_, id) = candidates.min()?;
        Some(id)
    }

    /// Runs the command that has waited longest at a server. Returns `None` if none is due.
    fn run_next(&mut self, server: ServerId) -> Option<(Exchange, Response)> {
        loop {
            let id = self.longest_waiting(server)?;
            let connection = self.connections.get_mut(&id)?;
            let (_arrival, command) = connection.commands.pop_front()?;

            let Some((sent, words)) = command else {
                // The client has closed its end, so the server closes its own.
                connection.reset();
                continue;
            };

            let exchange = Exchange {
                connection: id,
                host: connection.host,
                server,
                sent,
                words,
            };
            let words: Vec<&str> = exchange.words.iter().map(String::as_str).collect();
            let reply = match words[..] {
                ["SUBSCRIBE", channel] => Ok(connection.subscribe(channel)),
                _ => self.execute(server, &words),
            };
            return Some((exchange, reply));
        }
    }

    /// Runs a command on a server, and publishes the messages of its script.
    fn execute(&mut self, server: ServerId, words: &[&str]) -> Response {
        let subscribers = |channel: &str| listeners(&self.connections, server, channel).count();
        let (reply, messages) = self.fleet.execute(server, words, subscribers);

        for message in &messages {
            self.publish(server, message);
        }
        reply
    }

    /// Pushes a message to its channel's subscribers. Their links may lose, repeat or delay it.
    fn publish(&mut self, server: ServerId, message: &Message) {
        let push = Ok(Value::Push {
            kind: PushKind::Message,
            data: vec![bulk(&message.channel), bulk(&message.payload)],
        });

        let subscribers: Vec<u64> =
            listeners(&self.connections, server, &message.channel).collect();
        for id in subscribers {
            let host = self.connections[&id].host;
            let link = self.link(host, server).clone();
            for _ in 0..link.draw_push_copies() {
                let lateness = Rng.up_to(link.most_push_delay);
                self.send_reply(id, &push, lateness);
            }
        }
    }

    /// Sends the reply to a command, unless the connection is to misplace it.
    fn answer(&mut self, id: u64, reply: Response) {
        let connection = self.connections.get_mut(&id);
        match connection.and_then(|connection| connection.misplacement.take()) {
            Some(Misplacement::Add(stray)) => self.send_reply(id, &stray, Duration::ZERO),
            Some(Misplacement::Repeat) => self.send_reply(id, &reply, Duration::ZERO),
            Some(Misplacement::Drop) => return,
            None => {}
        }
        self.send_reply(id, &reply, Duration::ZERO);
    }

    /// Sends a reply or a push. It arrives after all earlier ones, and then `lateness` later.
    fn send_reply(&mut self, id: u64, reply: &Response, lateness: Duration) {
        let Some(transit) = self.draw_transit(id) else {
            return;
        };
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };

        let busy_until = self.fleet.servers[connection.server].busy_until;
        let sent = self.fleet.now().max(busy_until);
        connection.last_reply = sent.saturating_add(transit).max(connection.last_reply);

        // `last_reply` leaves out the lateness, so that later replies can overtake a late push.
        let arrival = connection.last_reply.saturating_add(lateness);
        let replies = &mut connection.replies;
        let index = replies.partition_point(|(other_arrival, _)| *other_arrival <= arrival);
        replies.insert(index, (arrival, Some(resp::encode(reply))));
        connection.changed.notify_one();
    }

    /// Sends a command, or with `None` the end of the stream.
    fn send_command(&mut self, id: u64, words: Option<Vec<String>>) {
        let Some(transit) = self.draw_transit(id) else {
            return;
        };
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };

        let sent = self.fleet.now();
        let arrival = sent.saturating_add(transit);
        let command = words.map(|words| (sent, words));
        connection.commands.push_back((arrival, command));
        connection.changed.notify_one();
    }

    /// How long the next message on a connection takes; `None` if the connection is closed.
    fn draw_transit(&mut self, id: u64) -> Option<Duration> {
        let connection = self.connections.get(&id)?;
        if !connection.is_open {
            return None;
        }

        let link = self.link(connection.host, connection.server);
        Some(link.draw_transit())
    }

    /// Takes what has arrived for the client of a connection, or says how long to wait.
    fn next_delivery(&mut self, id: u64) -> Delivery {
        let Some(connection) = self.connections.get(&id) else {
            return Delivery::Finished;
        };
        if !connection.is_open && connection.replies.is_empty() {
            return Delivery::Finished;
        }

        let now = self.fleet.now();
        let reply_at = self.next_reply_at(connection);
        if reply_at.is_some_and(|due| due <= now) {
            let connection = self.connections.get_mut(&id);
            return connection.map_or(Delivery::Finished, Socket::take_reply);
        }

        // The connection's task also makes the server run its commands, so it must wake for those.
        let command_at = self.next_command_at(connection);
        let next_due = command_at.into_iter().chain(reply_at).min();
        Delivery::Wait {
            changed: connection.changed.clone(),
            limit: next_due.map(|due| due.saturating_sub(now)),
        }
    }
}

impl Socket {
    /// Closes the server's end at once. What was under way is lost, and the client reads the end of
    /// the stream.
    pub(crate) fn reset(&mut self) {
        self.is_open = false;
        self.channel = None;
        self.commands.clear();
        self.replies = [(Duration::ZERO, None)].into();
        self.changed.notify_one();
    }

    /// `SUBSCRIBE channel`. Returns the confirmation.
    fn subscribe(&mut self, channel: &str) -> Value {
        self.channel = Some(channel.to_owned());
        Value::Push {
            kind: PushKind::Subscribe,
            data: vec![bulk(channel), Value::Int(1)],
        }
    }

    fn take_reply(&mut self) -> Delivery {
        match self.replies.pop_front() {
            Some((_arrival, Some(bytes))) => Delivery::Bytes(bytes),
            Some((_arrival, None)) => Delivery::EndOfStream,
            None => Delivery::Finished,
        }
    }
}

impl Link {
    /// How long the next message takes, including the retransmissions if it is lost.
    fn draw_transit(&self) -> Duration {
        let mut losses = 0;
        while losses < MOST_LOSSES && happens(self.loss) {
            losses += 1;
        }

        let least = *self.delay.start();
        let spread = self.delay.end().saturating_sub(least);
        least + Rng.up_to(spread) + RETRANSMISSION * losses
    }

    /// How many copies of the next push arrive.
    fn draw_push_copies(&self) -> u32 {
        if happens(self.push_loss) {
            return 0;
        }
        if happens(self.push_repeats) { 2 } else { 1 }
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
    connections
        .iter()
        .filter(move |(_, connection)| connection.server == server)
        .filter(move |(_, connection)| connection.channel.as_deref() == Some(channel))
        .map(|(id, _)| *id)
}

/// Draws whether an event with a chance of `percent` happens. A chance of zero draws nothing.
fn happens(percent: u32) -> bool {
    if percent == 0 {
        return false;
    }

    let (random, ..) = Rng.uuid().as_fields();
    random % 100 < percent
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
        let mut state = self.network.state();
        let server_count = state.fleet.servers.len();
        let host = &mut state.hosts[self.host];

        // The answer is fixed now, so a slow look-up can return a server that has been replaced.
        let servers: Vec<ServerId> = match host.names.get(name) {
            Some(servers) if host.headless.contains(name) => servers.clone().into(),
            _ => Vec::from_iter(host.look_up(name, server_count)),
        };
        let delay = host.dns_delay;

        Box::pin(async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            if servers.is_empty() {
                return Err(io::Error::other("no such host"));
            }
            Ok(servers.into_iter().map(address_of).collect())
        })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<DuplexStream>> {
        let server = server_at(address);
        let mut state = self.network.state();

        let link = state.link(self.host, server);
        if link.blocks_connecting {
            return pending().boxed();
        }

        // A refusal is a message too, so the client hears it only if both directions work.
        let hears_refusal = !link.blocks_commands && !link.blocks_replies;
        let condition = state.fleet.servers[server].condition;
        let is_listening = matches!(condition, Condition::Running | Condition::Paused);
        if !is_listening && hears_refusal {
            return Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) });
        }

        let id = state.add_connection(self.host, server, is_listening);
        drop(state);

        let (client_end, network_end) = duplex(usize::MAX);
        let carrier = Carrier {
            network: self.network.clone(),
            id,
        };
        // This task belongs to the network, so it must go on while a test pauses the client.
        tokio::spawn(carrier.run(network_end));
        Box::pin(async { Ok(client_end) })
    }
}

impl Host {
    /// The server that `name` leads to now, in a fleet of `server_count` servers.
    fn look_up(&mut self, name: &str, server_count: usize) -> Option<ServerId> {
        let Some(servers) = self.names.get_mut(name) else {
            return (0..server_count).find(|&server| host_name(server) == name);
        };

        // The servers behind one name take turns.
        let server = servers.pop_front()?;
        servers.push_back(server);
        Some(server)
    }
}

fn address_of(server: ServerId) -> SocketAddr {
    SocketAddr::from((Ipv6Addr::from(server as u128), PORT))
}

/// The inverse of [`address_of`]. Every IPv4 address leads to the first server.
fn server_at(address: SocketAddr) -> ServerId {
    match address {
        SocketAddr::V6(address) => address.ip().to_bits() as usize,
        SocketAddr::V4(_) => 0,
    }
}

/// Moves the messages of one connection. The connection closes when this task or its runtime ends.
struct Carrier {
    network: Network,
    id: u64,
}

impl Carrier {
    /// Moves messages in both directions, until nothing more can arrive for the client.
    async fn run(self, stream: DuplexStream) {
        let (reader, mut writer) = split(stream);
        tokio::select! {
            biased;
            () = self.send_commands(reader) => {}
            () = self.deliver_replies(&mut writer) => {}
        }
    }

    /// Puts the client's commands on their way to the server. This never returns.
    async fn send_commands(&self, reader: ReadHalf<DuplexStream>) {
        let mut reader = BufReader::new(reader);
        while let Some(words) = resp::read_command(&mut reader).await {
            self.network.state().send_command(self.id, Some(words));
        }
        self.network.state().send_command(self.id, None);

        // Commands that are under way still arrive after the client has closed its end.
        pending().await
    }

    /// Lets the server run the commands that are due, and hands the client what has arrived.
    async fn deliver_replies(&self, writer: &mut WriteHalf<DuplexStream>) {
        while let Some(server) = self.server() {
            self.network.serve(server);

            // Writing fails if the client has gone, but its last commands must still run.
            let delivery = self.network.state().next_delivery(self.id);
            match delivery {
                Delivery::Bytes(bytes) => {
                    let _ = writer.write_all(&bytes).await;
                }
                Delivery::EndOfStream => {
                    let _ = writer.shutdown().await;
                }
                Delivery::Wait { changed, limit } => wait_for_change(&changed, limit).await,
                Delivery::Finished => return,
            }
        }
    }

    /// The server at the other end, unless the connection has been removed.
    fn server(&self) -> Option<ServerId> {
        let state = self.network.state();
        Some(state.connections.get(&self.id)?.server)
    }
}

impl Drop for Carrier {
    fn drop(&mut self) {
        self.network.state().connections.remove(&self.id);
    }
}

/// Waits until `changed` is notified, but no longer than `limit`.
async fn wait_for_change(changed: &Notify, limit: Option<Duration>) {
    match limit {
        Some(limit) => {
            let _ = timeout(limit, changed.notified()).await;
        }
        None => changed.notified().await,
    }
}
