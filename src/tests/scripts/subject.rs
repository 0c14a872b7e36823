//! A node of either kind under test, and its time.
//!
//! Time is moved, not waited for: the memory node's clock is stepped, and on the server everything is made
//! older by as much.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::FutureExt;
use tokio::sync::mpsc;

use test_support::Server;

use crate::{
    config::Config,
    error::NodeError,
    holder::{ClientId, HolderId},
    message::{
        Answer, CallParams, Command, Enqueue, Enqueued, Extend, Extended, Release, Released,
        Replies, Reply, Report,
    },
    node::{
        Call, Context, EventSender, Node, NodeEvent, Source,
        address::Address,
        memory::{MemoryCluster, MemoryNode},
        redis::RedisNode,
        roster::Roster,
    },
    resource::Resource,
    runtime::clock::Clock,
    runtime::rng::Rng,
    time::Time,
};

pub(super) const TTL: Duration = Duration::from_secs(10);
pub(super) const LEASE: Duration = Duration::from_secs(5);

/// The commands of each kind by themselves.
pub(super) trait Scripts {
    fn enqueue(&self, batch: &[Enqueue], params: CallParams) -> Call<Vec<Enqueued>>;
    fn extend(&self, batch: &[Extend], params: CallParams) -> Call<Vec<Extended>>;
    fn release(&self, batch: &[Release], params: CallParams) -> Call<Vec<Released>>;
}

impl<N: Node + ?Sized> Scripts for N {
    fn enqueue(&self, batch: &[Enqueue], params: CallParams) -> Call<Vec<Enqueued>> {
        read(
            self.call(&batch.iter().cloned().map(Command::Enqueue).collect::<Vec<_>>(), params),
            Reply::enqueued,
        )
    }

    fn extend(&self, batch: &[Extend], params: CallParams) -> Call<Vec<Extended>> {
        read(
            self.call(&batch.iter().cloned().map(Command::Extend).collect::<Vec<_>>(), params),
            Reply::extended,
        )
    }

    fn release(&self, batch: &[Release], params: CallParams) -> Call<Vec<Released>> {
        read(
            self.call(&batch.iter().cloned().map(Command::Release).collect::<Vec<_>>(), params),
            Reply::released,
        )
    }
}

/// A call whose answers are all of one kind. It fails if one of its commands does.
fn read<T: 'static>(call: Call<Replies>, read: fn(Reply) -> Option<T>) -> Call<Vec<T>> {
    let all = move |answer: Answer<Replies>| {
        let one = |position| Ok(answer.at(position)?.read(read)?.value);
        let all: Result<_, NodeError> = (0..answer.value.len()).map(one).collect();
        all.map(|all| answer.map(|_| all))
    };
    call.map(move |outcome| outcome.and_then(all)).boxed()
}

/// One node and one client of it.
pub(super) struct Subject {
    pub(super) node: Arc<dyn Node>,
    kind: Kind,
    clock: Clock,
    signature: ClientId,
    events: mpsc::Receiver<(usize, NodeEvent)>,
}

enum Kind {
    Memory(MemoryNode),
    Redis(Server),
}

impl Subject {
    pub(super) fn memory() -> Self {
        let signature = ClientId::new(Rng.uuid(), "subject");
        let cluster = MemoryCluster::new(1);
        let (context, events) = context(cluster.clock(), &signature);
        Self {
            node: cluster.link(0, context).expect("a node"),
            kind: Kind::Memory(cluster.node(0)),
            clock: cluster.clock(),
            signature,
            events,
        }
    }

    pub(super) async fn redis() -> Self {
        let signature = ClientId::new(Rng.uuid(), "subject");
        let server = Server::start();
        let (context, events) = context(Clock::Boot, &signature);
        let address = Address::parse(0, &server.url()).expect("a url");
        let node =
            RedisNode::open(Source::Address(Box::new(address)), context, Arc::<Roster>::default());
        node.greeted().await.expect("a node");
        Self { node, kind: Kind::Redis(server), clock: Clock::Boot, signature, events }
    }

    pub(super) fn id(&self) -> HolderId {
        HolderId::new(Rng.uuid(), &self.signature, 1_700_000_000_000)
    }

    /// The client's time `millis` from now.
    pub(super) fn after(&self, millis: u64) -> Time {
        self.clock.now().plus(Duration::from_millis(millis))
    }

    /// Terms by the node's own clock, under which every counter is trusted.
    pub(super) fn params(&self) -> CallParams {
        CallParams {
            deadline: self.after(5000),
            waiter_ttl: LEASE,
            unheard: Duration::from_millis(500),
            start: 0,
            extra: 0,
            at: Time::default(),
            last_start: Time::default(),
            keep: Duration::from_secs(60),
            lead: i64::MIN,
        }
    }

    /// A first request.
    pub(super) fn ask(&self, id: &HolderId) -> Enqueue {
        Enqueue {
            resource: resource("r"),
            id: id.clone(),
            number: None,
            ttl: TTL,
            room: None,
            gives_back: false,
        }
    }

    pub(super) async fn enqueue(&self, ask: &Enqueue) -> Enqueued {
        let enqueue = || self.node.enqueue(std::slice::from_ref(ask), self.params());
        only(again_if_late(enqueue).await)
    }

    /// A first request, and the number that came of it.
    pub(super) async fn join(&self, id: &HolderId) -> u64 {
        match self.enqueue(&self.ask(id)).await {
            Enqueued::Voted { seq, .. } => seq,
            Enqueued::Waiting { number, .. } => number,
            other => panic!("not in: {other:?}"),
        }
    }

    pub(super) async fn extend(
        &self,
        id: &HolderId,
        ttl: Duration,
        token: u64,
        repair: bool,
    ) -> Extended {
        let ask = Extend { resource: resource("r"), id: id.clone(), ttl, token, repair };
        let extend = || self.node.extend(std::slice::from_ref(&ask), self.params());
        only(again_if_late(extend).await)
    }

    pub(super) async fn release(&self, id: &HolderId) -> Released {
        let ask = Release { resource: resource("r"), id: id.clone(), is_final: true };
        let release = || self.node.release(std::slice::from_ref(&ask), self.params());
        only(again_if_late(release).await)
    }

    pub(super) async fn inspect(&self) -> Report {
        self.report("r").await
    }

    pub(super) async fn report(&self, name: &str) -> Report {
        self.node.inspect(&resource(name), self.params().deadline).await.expect("carried out").value
    }

    /// The names that are in use, sorted.
    pub(super) async fn resources(&self, prefix: &str) -> Vec<String> {
        let (mut names, mut from) = (BTreeSet::new(), Some(0));
        while let Some(step) = from {
            let used = self.node.resources(prefix, step, self.params().deadline);
            let used = used.await.expect("carried out").value;
            names.extend(used.locks);
            from = used.next;
        }
        names.into_iter().collect()
    }

    pub(super) async fn take_away(&self, name: &str, id: &str, at_once: bool) -> bool {
        let taken = self.node.take_away(&resource(name), id, at_once, self.params().deadline);
        taken.await.expect("carried out").value
    }

    /// Who has the vote.
    pub(super) async fn holder(&self) -> Option<String> {
        self.inspect().await.holder.map(|(id, _)| id)
    }

    /// Who waits, in order.
    pub(super) async fn line(&self) -> Vec<String> {
        self.inspect().await.line.into_iter().map(|waiting| waiting.id).collect()
    }

    /// The next vote that the node tells of.
    pub(super) async fn told(&mut self) -> (String, u64, u64) {
        loop {
            if let NodeEvent::Voted { id, waiter_end, seq } = self.event().await {
                return (id, waiter_end, seq);
            }
        }
    }

    /// Lets time pass.
    pub(super) fn later(&self, millis: u64) {
        match &self.kind {
            Kind::Memory(node) => node.step_clock(millis as f64 / 1000.0),
            Kind::Redis(server) => age(server, millis),
        }
    }

    /// The bare command of another client; true if the key was set.
    pub(super) fn set_nx(&self, name: &str, value: &str, ttl: Duration) -> bool {
        match &self.kind {
            Kind::Memory(node) => node.set_nx(name, value, ttl),
            Kind::Redis(server) => {
                let millis = ttl.as_millis().to_string();
                let reply = server.command(&["SET", name, value, "NX", "PX", &millis]);
                reply != redis::Value::Nil
            }
        }
    }

    /// The bare `DEL` of a person.
    pub(super) fn delete(&self, name: &str) {
        match &self.kind {
            Kind::Memory(node) => node.delete(name),
            Kind::Redis(server) => {
                server.command(&["DEL", name]);
            }
        }
    }

    /// Writes keys that have nothing to do with locks; only on a server.
    pub(super) fn fill(&self, keys: usize) {
        let fill = "for i = 1, ARGV[1] do redis.call('SET', 'other:' .. i, '') end";
        self.server().command(&["EVAL", fill, "0", &keys.to_string()]);
    }

    pub(super) fn server(&self) -> &Server {
        match &self.kind {
            Kind::Redis(server) => server,
            Kind::Memory(_) => panic!("a memory node"),
        }
    }

    /// Forgets everything, without a restart.
    pub(super) fn flush(&self) {
        match &self.kind {
            Kind::Memory(node) => node.flush(),
            Kind::Redis(server) => {
                server.command(&["FLUSHALL"]);
            }
        }
    }

    async fn event(&mut self) -> NodeEvent {
        let patience = Duration::from_secs(20);
        let event = tokio::time::timeout(patience, self.events.recv()).await;
        event.expect("told in time").expect("a living node").1
    }
}

fn context(clock: Clock, signature: &ClientId) -> (Context, mpsc::Receiver<(usize, NodeEvent)>) {
    let (sender, events) = mpsc::channel(1000);
    let context = Context {
        clock,
        config: Arc::new(Config::default()),
        channel: signature.channel().into(),
        label: "redlock-fifo:test".into(),
        events: EventSender::new(0, sender),
    };
    (context, events)
}

pub(super) fn resource(name: &str) -> Arc<Resource> {
    Arc::new(Resource::new("", name).expect("a name"))
}

/// A call, and once more if the node refused it by its clock, which is known by then.
async fn again_if_late<T>(call: impl Fn() -> Call<T>) -> Result<Answer<T>, NodeError> {
    match call().await {
        Err(NodeError::Late) => call().await,
        outcome => outcome,
    }
}

/// The one answer of a batch of one.
pub(super) fn only<T>(answer: Result<Answer<Vec<T>>, NodeError>) -> T {
    let mut value = answer.expect("carried out").value;
    assert_eq!(value.len(), 1);
    value.remove(0)
}

fn age(server: &Server, millis: u64) {
    const OLDER: &str = "
        for i, key in ipairs(KEYS) do
          local left = redis.call('PTTL', key)
          if left >= 0 and left <= tonumber(ARGV[1]) then redis.call('DEL', key)
          elseif left > 0 then
            if string.sub(key, -7) == 'waiters' then
              for _, id in ipairs(redis.call('ZRANGE', key, 0, -1)) do
                local is_reader = tonumber(redis.call('ZSCORE', key, id)) < 0
                redis.call('ZINCRBY', key, is_reader and ARGV[1] or -ARGV[1], id)
              end
            end
            redis.call('PEXPIRE', key, left - ARGV[1])
          end
        end";
    let keys = server.keys();
    let (count, millis) = (keys.len().to_string(), millis.to_string());
    let mut command = vec!["EVAL", OLDER, &count];
    command.extend(keys.iter().map(String::as_str));
    command.push(&millis);
    server.command(&command);
}

/// Makes each behaviour a test on a memory node and one on a real server.
macro_rules! on_both {
    ($($behaviour:ident),+ $(,)?) => {
        mod memory {
            $(#[tokio::test]
            async fn $behaviour() {
                super::$behaviour(super::Subject::memory()).await;
            })+
        }
        mod redis {
            $(#[tokio::test]
            async fn $behaviour() {
                super::$behaviour(super::Subject::redis().await).await;
            })+
        }
    };
}
pub(super) use on_both;
