//! A partition between the opening of its nodes and the start of its driver.

use std::sync::Arc;

use tokio::sync::mpsc;

use crate::{
    driver::Driver,
    error::{BuildError, Cause, NodeError},
    node::{Context, Inbox, KnownServers, Node, Pushed, url::Target},
    proto::{
        id::ClientId,
        nodes::{Nodes, Status},
        time::Time,
    },
    runtime::{Clock, Rng},
    settings::Settings,
};

/// The most characters of the host name in a default client name.
const LONGEST_HOST_NAME: usize = 100;

/// A partition whose driver does not run yet.
pub(super) struct Opening {
    nodes: Vec<Node>,
    /// What the contexts of all its nodes have in common.
    context: Context,
    id: ClientId,
    pushes: mpsc::Receiver<Pushed>,
}

impl Opening {
    /// A partition without nodes. It gets an id of its own, which names the channel on which the
    /// servers notify its waiters.
    pub(super) fn new(mut settings: Settings, partition: usize, connection_name: &str) -> Self {
        let name = settings.client_name.get_or_insert_with(default_name);
        let id = ClientId::new(Rng.uuid(), name);
        let (inbox, pushes) = Inbox::new();

        let context = Context {
            // `context_of` fills these two in for each node.
            index: 0,
            node: Arc::default(),
            partition,
            clock: Clock::Boot,
            settings: Arc::new(settings),
            channel: id.channel().into(),
            connection_name: connection_name.into(),
            inbox,
            #[cfg(feature = "tls")]
            tls: Arc::default(),
            #[cfg(feature = "test-util")]
            transport: None,
        };
        Self {
            nodes: Vec::new(),
            context,
            id,
            pushes,
        }
    }

    /// Makes the nodes use the network and the clock of `transport`.
    #[cfg(feature = "test-util")]
    pub(super) fn set_transport(&mut self, transport: Arc<dyn crate::node::Transport>) {
        self.context.clock = transport.clock();
        self.context.transport = Some(transport);
    }

    /// The context of the node that has this `index` in the client's list.
    pub(super) fn context_of(&self, index: usize, target: &Target) -> Context {
        Context {
            index,
            node: target.name(index).into(),
            ..self.context.clone()
        }
    }

    /// Begins to connect to the `targets`.
    pub(super) fn open_nodes(&mut self, targets: &[Target], known_servers: &Arc<KnownServers>) {
        let now = self.context.clock.now();
        for (index, target) in targets.iter().enumerate() {
            let context = self.context_of(index, target);
            let node = Node::open(target.clone(), context, known_servers.clone(), now);
            self.nodes.push(node);
        }
    }

    /// Starts the driver once a quorum has completed the handshake, and the other nodes have had a
    /// `node_timeout` more to show whether they are suitable.
    pub(super) async fn start_when_connected(self) -> Result<Driver, BuildError> {
        let Context {
            clock,
            settings,
            inbox,
            ..
        } = &self.context;
        let timing = &settings.timing;

        let mut known = Nodes::new(self.statuses(), timing);
        let began_at = clock.now();
        let limit = began_at.plus(settings.connect_timeout);
        // Set once there is a quorum: until when the other nodes are awaited.
        let mut others_until: Option<Time> = None;

        loop {
            let now = clock.now();
            let statuses = self.statuses();
            let failures = self.failures(&statuses)?;
            let has_tried_all = statuses.iter().all(|status| status.attempt.is_some());
            known.update(statuses, now, timing);

            let has_quorum = known.quorum().possible_without(failures.len());
            if has_quorum {
                let others_until = *others_until.get_or_insert(now.plus(timing.node_timeout));
                let has_waited = has_tried_all || others_until <= now;

                // Servers that have just started grant no locks for a while, unless all of them
                // prove to be a new deployment. Wait for the nodes that could still show that, or
                // the first `try_lock` would find the locks paused (R5).
                let is_decided = has_waited && !known.may_leave_grace(now, timing);
                if is_decided || limit <= now {
                    return Ok(self.start(known));
                }
            } else if limit <= now {
                let waited = now.since(began_at);
                return Err(BuildError::Unreachable { waited, failures });
            }

            let wake_at = match others_until {
                Some(time) if now < time => time.min(limit),
                _ => limit,
            };
            tokio::select! {
                biased;
                () = inbox.notify.notified() => {}
                () = clock.sleep_until(wake_at) => {}
            }
        }
    }

    /// The nodes that have not been reached. Fails if a server has turned out to be unsuitable.
    fn failures(&self, statuses: &[Status]) -> Result<Vec<NodeError>, BuildError> {
        let mut failures = Vec::new();
        for (node, status) in self.nodes.iter().zip(statuses) {
            let Err(cause) = &status.session else {
                continue;
            };

            // A replicated node counts as down until it has admitted the client, but it has been
            // reached.
            if status.resumes.is_some() {
                continue;
            }

            let error = node.error(cause.clone());
            if matches!(cause, Cause::WrongServer(_)) {
                return Err(BuildError::WrongServer(error));
            }
            failures.push(error);
        }
        Ok(failures)
    }

    /// Starts the driver, whatever the state of the nodes.
    pub(super) fn start_now(self) -> Driver {
        let known = Nodes::new(self.statuses(), &self.context.settings.timing);
        self.start(known)
    }

    /// Starts the driver with what the partition `first` knows of the nodes. Otherwise this one
    /// could mistake a server that the client has seen restart for a new deployment (S5).
    pub(super) fn start_after(self, first: &Driver) -> Driver {
        let mut known = first.table.known();
        let now = first.table.clock.now();
        known.update(self.statuses(), now, &self.context.settings.timing);
        self.start(known)
    }

    fn start(self, known: Nodes) -> Driver {
        Driver::start(self.nodes, known, self.context, self.id, self.pushes)
    }

    fn statuses(&self) -> Vec<Status> {
        self.nodes.iter().map(Node::status).collect()
    }
}

/// Host name and process id.
fn default_name() -> String {
    #[cfg(unix)]
    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    #[cfg(not(unix))]
    let host = std::env::var("COMPUTERNAME").unwrap_or_default();

    // Like a name that the user sets, this one must be short and have no control characters.
    let printable = host.chars().filter(|character| !character.is_control());
    let host: String = printable.take(LONGEST_HOST_NAME).collect();
    format!("{host}:{}", std::process::id())
}
