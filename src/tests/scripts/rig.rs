//! A client's connection to one server, without the driver.

use std::{sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};

use super::subject::{client_of, id, resource_of};
use crate::{
    error::{Cause, WrongServer},
    node::{
        Context, Inbox, KnownServers, Node,
        codec::{self, Invocation},
        url::{Address, Target},
    },
    proto::{
        message::{Command, Op, Reply},
        nodes::SessionInfo,
        time::ServerTime,
        timing::as_millis,
    },
    runtime::Clock,
    settings::Settings,
};

/// How long a test waits for an expected event.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

/// Settings with a short `node_timeout`.
pub(super) fn impatient() -> Settings {
    let mut settings = Settings::default();
    settings.timing.node_timeout = Duration::from_millis(100);
    settings
}

pub(super) struct Rig {
    pub(super) node: Node,
    pub(super) context: Context,
}

impl Rig {
    pub(super) fn open(url: &str) -> Self {
        Self::open_with(url, Settings::default())
    }

    pub(super) fn open_with(url: &str, settings: Settings) -> Self {
        Self::new(0, address(url), settings, Arc::default())
    }

    pub(super) fn new(
        index: usize,
        source: Target,
        settings: Settings,
        known: Arc<KnownServers>,
    ) -> Self {
        let (inbox, _) = Inbox::new();
        let clock = Clock::Boot;
        let channel = client_of("a").channel().into();
        let connection_name = "redlock-fifo:test".into();
        let context = Context {
            index,
            node: "test".into(),
            partition: 0,
            clock,
            settings: Arc::new(settings),
            channel,
            connection_name,
            inbox,
            tls: Default::default(),
            transport: None,
        };

        Self {
            node: Node::open(source, context.clone(), known, clock.now()),
            context,
        }
    }

    pub(super) fn session(&self) -> Result<SessionInfo, Cause> {
        self.node.status().session
    }

    /// The outcome of the first connection attempt.
    pub(super) async fn greeted(&self) -> Result<SessionInfo, Cause> {
        until(|| self.node.status().attempt.is_some()).await;
        self.session()
    }

    /// The same rig, once connected.
    pub(super) async fn up(self) -> Self {
        self.back_after(0).await;
        self
    }

    /// Waits for a connection that is later than `session_id`.
    pub(super) async fn back_after(&self, session_id: u64) {
        until(|| self.session().is_ok_and(|session| session.id > session_id)).await;
    }

    /// Why the server behind `url` cannot be a node.
    pub(super) async fn problem(url: &str) -> WrongServer {
        match Self::open(url).greeted().await {
            Err(Cause::WrongServer(problem)) => problem,
            other => panic!("not a wrong server: {other:?}"),
        }
    }

    /// Sends a command of `request` for the lock `name` over the current connection.
    pub(super) fn call(
        &self,
        op: Op,
        request: &str,
        name: &str,
        timeout: Duration,
    ) -> impl Future<Output = Result<Vec<redis::Value>, Cause>> + use<> {
        let id = id(request);
        let now = self.context.clock.now();
        let session = self.session().ok();
        let millis = session.map_or(0, |session| session.clock.at(now, 0.0) / 1000);
        let resource = resource_of(&id, name);
        let ttl = id.period();
        let expiry = (millis + 600_000) | 1;
        let ticket = None;
        let since = None;
        let command = Command {
            op,
            resource,
            id,
            ticket,
            floor: 0,
            hint: 0,
            ttl,
            expiry: ServerTime::from_millis(expiry),
            since,
            timeout,
        };
        let batch = Invocation::batch(&[command], millis + as_millis(timeout), 3, "");

        self.node.call(
            session.map_or(0, |session| session.id),
            batch,
            now.plus(timeout),
        )
    }

    pub(super) async fn run(&self, op: Op, request: &str, name: &str) -> Result<Reply, Cause> {
        codec::replies(&self.call(op, request, name, TIMEOUT).await?).remove(0)
    }

    /// Takes a lock that must be free.
    pub(super) async fn lock(&self, name: &str) -> Result<(), Cause> {
        let reply = self.run(Op::Enqueue, "a", name).await?;
        assert!(matches!(reply, Reply::Voted { .. }), "{reply:?}");
        Ok(())
    }
}

pub(super) fn address(url: &str) -> Target {
    Target::Address(Box::new(Address::parse(url).expect("a url")))
}

/// Waits until `condition` holds.
pub(super) async fn until(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    timeout(TIMEOUT, wait).await.expect("in time");
}
