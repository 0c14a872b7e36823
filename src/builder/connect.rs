//! Builds a client from nodes and settings: opens the nodes, and fails if they cannot form a quorum.

use std::{collections::BTreeMap, sync::Arc};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::sync::mpsc;

#[cfg(feature = "tls")]
use crate::node::tls;
use crate::{
    client::{Client, nodes::Nodes},
    config::Config,
    error::{BuildError, NoQuorum, NodeError, NodeFailure},
    holder::ClientId,
    node::{
        Context, EventSender, Node, NodeEvent, Source, label, redis::RedisNode, roster::Roster,
    },
    quorum::Quorum,
    runtime::{clock::Clock, rng::Rng},
};

/// The capacity of the node event channel. Excess events are dropped, and polling makes up for them.
const EVENTS: usize = 16 * 1024;

/// A client on the nodes of the simulation.
#[cfg(test)]
pub(crate) fn to_nodes(
    config: Config,
    clock: Clock,
    nodes: usize,
    open: impl Fn(usize, Context) -> Arc<dyn Node>,
) -> Client {
    config.validate().expect("valid settings");
    let shared = Shared::new(config, clock);
    let list = (0..nodes).map(|index| open(index, shared.context(index)));
    let list = list.collect();
    shared.finish(list)
}

/// Connects to real nodes, and returns once a quorum has completed the handshake.
pub(super) async fn on_servers(sources: Vec<Source>, config: Config) -> Result<Client, BuildError> {
    if sources.is_empty() {
        return Err(BuildError::NoNodes);
    }
    refuse_twins(&sources)?;
    #[cfg(feature = "tls")]
    tls::validate(&config.tls, sources.iter().any(Source::is_encrypted))?;
    let quorum = Quorum::of(sources.len());
    let names = sources.iter().enumerate().map(|(index, source)| source.name(index));
    let label = label(&config, names.collect()).into();
    let shared = Shared { label, ..Shared::new(config, Clock::Boot) };
    let roster = Arc::new(Roster::default());
    let open = |(index, source)| RedisNode::open(source, shared.context(index), roster.clone());
    let nodes: Vec<Arc<RedisNode>> = sources.into_iter().enumerate().map(open).collect();
    greet(&nodes, quorum.size(), &shared).await?;
    let list = nodes.into_iter().map(|node| node as Arc<dyn Node>).collect();
    Ok(shared.finish(list))
}

/// Rejects an address that appears twice, because that server would have two votes.
fn refuse_twins(sources: &[Source]) -> Result<(), BuildError> {
    let mut known = BTreeMap::new();
    for (second, source) in sources.iter().enumerate() {
        if let Source::Address(address) = source
            && let Some(first) = known.insert(address.server(), second)
        {
            let address = address.server().to_owned();
            return Err(BuildError::SameAddress { first, second, address });
        }
    }
    Ok(())
}

/// Waits until a quorum has completed the handshake, then up to `node_timeout` for the other nodes.
async fn greet(nodes: &[Arc<RedisNode>], quorum: usize, shared: &Shared) -> Result<(), BuildError> {
    let clock = shared.clock;
    let greeting = |(index, node): (usize, &Arc<RedisNode>)| {
        let node = node.clone();
        async move { (index, node.greeted().await) }
    };
    let mut greetings: FuturesUnordered<_> = nodes.iter().enumerate().map(greeting).collect();
    let mut failures: Vec<NodeFailure> = Vec::new();
    let mut greeted = 0;
    let mut patience = None;
    loop {
        let outcome = tokio::select! {
            biased;
            outcome = greetings.next() => outcome,
            () = async {
                match patience {
                    Some(deadline) => clock.sleep_until(deadline).await,
                    None => std::future::pending().await,
                }
            } => return Ok(()),
        };
        match outcome {
            None => break,
            Some((_, Ok(()))) => greeted += 1,
            Some((index, Err(error))) => {
                let node = nodes.get(index).map_or("?", |node| node.name());
                if let NodeError::WrongServer(problem) = error {
                    return Err(BuildError::WrongServer { node: node.to_owned(), problem });
                }
                failures.push(NodeFailure::new(node, error));
            }
        }
        if greeted >= quorum && patience.is_none() {
            patience = Some(clock.now().plus(shared.config.node_timeout));
        }
    }
    if greeted >= quorum {
        return Ok(());
    }
    Err(BuildError::NoQuorum(NoQuorum::new(quorum, greeted, failures)))
}

/// What the nodes of a client share while the client is being made.
pub(super) struct Shared {
    config: Arc<Config>,
    clock: Clock,
    id: ClientId,
    channel: Arc<str>,
    label: Arc<str>,
    sender: mpsc::Sender<(usize, NodeEvent)>,
    receiver: mpsc::Receiver<(usize, NodeEvent)>,
}

impl Shared {
    pub(super) fn new(config: Config, clock: Clock) -> Self {
        let (sender, receiver) = mpsc::channel(EVENTS);
        let name = config.client_name.clone().unwrap_or_else(default_name);
        let id = ClientId::new(Rng.uuid(), &name);
        let channel = id.channel().into();
        Self {
            config: Arc::new(config),
            clock,
            channel,
            label: Arc::default(),
            id,
            sender,
            receiver,
        }
    }

    pub(super) fn context(&self, index: usize) -> Context {
        Context {
            clock: self.clock,
            config: self.config.clone(),
            channel: self.channel.clone(),
            label: self.label.clone(),
            events: EventSender::new(index, self.sender.clone()),
        }
    }

    pub(super) fn finish(self, list: Vec<Arc<dyn Node>>) -> Client {
        let quorum = Quorum::of(list.len());
        let nodes = Nodes::new(list, quorum, self.config, self.clock, self.id);
        Client::new(Arc::new(nodes), self.receiver)
    }
}

/// Host name and process id.
fn default_name() -> String {
    #[cfg(unix)]
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    #[cfg(not(unix))]
    let host = std::env::var("COMPUTERNAME").unwrap_or_default();
    let host: String = host.chars().filter(|c| !c.is_control()).take(100).collect();
    format!("{host}:{}", std::process::id())
}
