//! A client's node for a simulated group. It uses [`Term`] and [`Belief`] as `node::redis` and `node::session` do.
//!
//! It keeps nothing from one session to the next, so it knows no more than a client that has just started.

use std::{
    convert::Infallible,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::ready, stream::FuturesUnordered};
use redis::Value;
use tokio::{
    sync::{Notify, oneshot, watch},
    time::sleep,
};

use super::group::{BACK, Member, THERE};
use crate::{
    error::NodeError,
    node::{
        Call, Context, Node, SharedClock,
        term::{Belief, Primary, Replica, Replication, Term, Witness},
        timeout_at,
        wire::Invocation,
    },
    proto::{
        message::Push,
        nodes::{Link, NodeClock, Run, Status},
        time::Time,
    },
    runtime::{Owned, spawn},
    tests::simulation::{
        count::count,
        history::Ms,
        world::{Sim, World},
    },
};

/// How long a look-up, a handshake or a beat may take, and the pause between two attempts to connect.
const PATIENCE: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(100);

pub(super) struct GroupNode {
    state: watch::Receiver<State>,
    _supervisor: Owned,
}

struct State {
    session: Result<(Arc<Session>, Run), NodeError>,
    attempt: Option<Time>,
    resumes: Option<Time>,
}

impl GroupNode {
    pub(super) fn open(sim: Sim, client: usize, context: Context) -> Self {
        let session = Err(NodeError::Down("connecting".to_owned()));
        let (sender, state) = watch::channel(State { session, attempt: None, resumes: None });
        let supervisor = async move {
            for epoch in 1.. {
                let attempt = Some(context.clock.now());
                let publish = |session, resumes| {
                    sender.send_replace(State { session, attempt, resumes });
                    context.inbox.changed();
                };
                let Err(cause) = serve(&sim, client, &context, epoch, &publish).await;
                publish(Err(NodeError::Down(cause.to_string())), None);
                sleep(RETRY).await;
            }
        };
        Self { state, _supervisor: Owned(spawn(supervisor)) }
    }
}

impl Node for GroupNode {
    fn name(&self) -> &str {
        "group"
    }

    fn status(&self) -> Status {
        let State { session, attempt, resumes } = &*self.state.borrow();
        let link = session.clone().map(|(session, run)| Link {
            epoch: session.epoch,
            run,
            clock: session.clock.get(),
            pushes: true,
        });
        Status { link, attempt: *attempt, resumes: *resumes }
    }

    fn refusal(&self) -> Option<NodeError> {
        None
    }

    fn call(&self, epoch: u64, invocation: Invocation, deadline: Time) -> Call {
        let session = self.state.borrow().session.clone();
        Box::pin(async move {
            match session? {
                (session, _) if session.epoch == epoch => session.call(invocation, deadline).await,
                _ => Err(NodeError::Broken),
            }
        })
    }
}

/// Connects, waits for the term and publishes the session. Returns why that has ended.
async fn serve(
    sim: &Sim,
    client: usize,
    context: &Context,
    epoch: u64,
    publish: &(impl Fn(Result<(Arc<Session>, Run), NodeError>, Option<Time>) + Sync),
) -> Result<Infallible, NodeError> {
    let (clock, asked) = (context.clock, context.clock.now());
    let connection = Connection::look_up(sim, client, context)?;
    let greet = |member: &mut Member, now| (member.server.millis(now), member.server.uptime(now));
    let (millis, uptime) = connection.ask(greet).await?;
    let latest_start = clock.now().minus(Duration::from_secs(uptime.saturating_sub(1)));
    let run =
        Run { id: connection.run, earliest_start: Time::ORIGIN, latest_start, is_successor: false };
    let reading = NodeClock { micros: millis * 1000, at: clock.now() };
    let session = Arc::new(Session {
        connection,
        epoch,
        clock: SharedClock::new(reading, &context.settings),
        belief: OnceLock::new(),
        lost: Notify::new(),
    });
    let subscriber = Arc::downgrade(&session);
    let subscribe = move |member: &mut Member, _| {
        member.sessions.push(subscriber);
        member.replication()
    };
    let primary = &session.connection;
    let replication = primary.ask(subscribe).await?;
    let (run_id, lag) = (run.id.to_string(), context.settings.address_lag);
    let mut term = Term::join(primary, context, (&run_id, run), replication, lag).await?;
    let wait = |resumes: Time| {
        publish(Err(NodeError::Failover { left: resumes.since(clock.now()) }), Some(resumes));
    };
    term.begin(primary, wait).await?;
    let belief = session.belief.get_or_init(|| Belief::new(clock, asked));
    publish(Ok((session.clone(), term.run(run))), None);
    tokio::select! {
        biased;
        () = session.lost.notified() => Err(NodeError::Broken),
        () = term.keep(primary, belief) => Err(NodeError::deposed()),
    }
}

pub(super) struct Session {
    connection: Connection,
    epoch: u64,
    clock: SharedClock,
    belief: OnceLock<Belief>,
    lost: Notify,
}

impl Session {
    pub(super) fn hears(&self, channel: &str) -> bool {
        *self.connection.context.channel == *channel
    }

    /// Sends a push to the client.
    pub(super) fn push(self: &Arc<Self>, world: &mut World, push: Push) {
        let session = Arc::downgrade(self);
        world.travel(self.connection.route, BACK, move |_| {
            let Some(session) = session.upgrade() else { return };
            let Context { clock, inbox, index, .. } = &session.connection.context;
            if session.belief.get().is_none_or(|belief| belief.covers(clock.now())) {
                inbox.push((*index, session.epoch, push));
            } else {
                count("push not believed");
            }
        });
    }

    async fn call(&self, invocation: Invocation, deadline: Time) -> Result<Vec<Value>, NodeError> {
        let (clock, belief) = (self.connection.context.clock, self.belief.get().unwrap());
        let (sent, script) = (clock.now(), invocation.clone());
        belief.need();
        let call = self.connection.request(deadline, move |world, at| world.evaluate(at, &script));
        let reply = call.await.inspect_err(|error| {
            if *error != NodeError::TimedOut {
                self.lost.notify_one();
            }
        })?;
        let received = clock.now();
        let answers = invocation.answers(reply, &self.clock, sent, received)?;
        if !belief.covers(received) {
            count("answer waited for a confirmation");
            let covered = timeout_at(clock, deadline, belief.wait_for(received).map(Ok));
            covered.await.map_err(|_| NodeError::Down("unconfirmed".to_owned()))?;
        }
        Ok(answers)
    }
}

/// A connection to one run of one member.
struct Connection {
    sim: Sim,
    context: Context,
    /// The client and the member.
    route: (usize, usize),
    run: u64,
}

impl Connection {
    /// Connects to the member to which the client's address leads.
    fn look_up(sim: &Sim, client: usize, context: &Context) -> Result<Self, NodeError> {
        let (_, member) = sim.with(|world| world.group.routes[client].address);
        Self::open(sim, (client, member), context)
    }

    fn open(sim: &Sim, route: (usize, usize), context: &Context) -> Result<Self, NodeError> {
        sim.with(|world| {
            if world.now() < world.group.routes[route.0].is_blind_until {
                return Err(NodeError::Down("no new connections".to_owned()));
            }
            let run = world.group.members[route.1].server.run;
            Ok(Self { sim: sim.clone(), context: context.clone(), route, run })
        })
    }

    /// Does `act` at the member, and brings its result back.
    async fn request<T: Send + 'static>(
        &self,
        deadline: Time,
        act: impl FnOnce(&mut World, usize) -> Result<T, NodeError> + Send + 'static,
    ) -> Result<T, NodeError> {
        let (route @ (_, at), run, (sender, reply)) = (self.route, self.run, oneshot::channel());
        let arrive = move |world: &mut World| {
            let member = &world.group.members[at];
            let is_open = member.is_up() && member.server.run == run;
            let outcome = if is_open { act(world, at) } else { Err(NodeError::Broken) };
            world.travel(route, BACK, move |_| drop(sender.send(outcome)));
        };
        self.sim.with(|world| world.travel(route, THERE, arrive));
        let reply = reply.map(|reply| reply.unwrap_or(Err(NodeError::Broken)));
        timeout_at(self.context.clock, deadline, reply).await
    }

    /// The same for a command that is no script.
    async fn ask<T: Send + 'static>(
        &self,
        read: impl FnOnce(&mut Member, Ms) -> T + Send + 'static,
    ) -> Result<T, NodeError> {
        let read = |world: &mut World, at: usize| {
            let now = world.now();
            Ok(read(&mut world.group.members[at], now))
        };
        self.request(self.context.clock.now().plus(PATIENCE), read).await
    }

    /// What a member says, if it is the run `run_id`.
    async fn hear(&self, member: usize, run_id: &str) -> Option<Witness> {
        let witness = Self::open(&self.sim, (self.route.0, member), &self.context).ok();
        let witness = witness.filter(|witness| witness.run.to_string() == run_id)?;
        let replication = witness.ask(|member, _| member.replication()).await.ok()?;
        let time = |member: &mut Member, now| member.server.millis(now);
        let (earlier, later) = (witness.ask(time).await.ok()?, self.ask(time).await.ok()?);
        let behind = Duration::from_millis((later + 1).saturating_sub(earlier));
        Some(Witness { replication, has_moved_slot: false, behind })
    }
}

impl Primary for Connection {
    async fn mark(&self, script: Invocation) -> Result<(Value, Replication), NodeError> {
        let deadline = self.context.clock.now().plus(PATIENCE);
        let reply = self.request(deadline, move |world, at| world.evaluate(at, &script)).await?;
        Ok((reply, self.ask(|member, _| member.replication()).await?))
    }

    async fn is_current(&self) -> Result<bool, NodeError> {
        let found = Self::look_up(&self.sim, self.route.0, &self.context)?;
        let is_primary = found.ask(|member, _| member.replication().is_primary).await?;
        // Only a server that can be a node takes the place of this one.
        let is_same = found.run == self.run;
        if is_same || is_primary { Ok(is_same) } else { Err(NodeError::deposed()) }
    }

    async fn replication_of(&self, replica: &Replica) -> Option<Replication> {
        let member =
            Self::open(&self.sim, (self.route.0, replica.port.into()), &self.context).ok()?;
        member.ask(|member, _| member.replication()).await.ok()
    }

    async fn witness(&self, run_id: &str, replicas: &[Replica]) -> Option<Witness> {
        let hearings = replicas.iter().map(|replica| self.hear(replica.port.into(), run_id));
        hearings.collect::<FuturesUnordered<_>>().filter_map(ready).next().await
    }
}
