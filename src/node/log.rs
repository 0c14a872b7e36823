//! What a node logs about its connections. Each warning is given once, or less and less often.

use std::sync::Arc;

use super::{
    failover::{Objection, TermState},
    session::Session,
    timing::CONNECT,
};
use crate::{
    error::{Cause, SessionEnd},
    proto::time::Time,
    telemetry::{self, Connected},
};

/// How many causes of one outage are logged as warnings at most.
const MOST_CAUSES: usize = 8;

/// What has already been logged about one node.
pub(super) struct NodeLog {
    name: Arc<str>,
    /// When the current outage began, and the causes that were logged for it.
    down_since: Option<Time>,
    causes: Vec<Cause>,
    /// Whether the client has warned that this node must be polled, and that it hides its
    /// replication.
    is_polled: bool,
    hides_replication: bool,
    /// Whether it has warned that the node's URL bypasses its sentinels.
    bypasses_sentinels: bool,
    /// The last server's incarnation.
    incarnation: Option<u64>,
    /// The id of the last term, and whether locks are known to be paused in it.
    term: Option<String>,
    is_paused: bool,
}

impl NodeLog {
    pub(super) fn new(name: Arc<str>) -> Self {
        telemetry::node_known(&name);
        Self {
            name,
            down_since: None,
            causes: Vec::new(),
            is_polled: false,
            hides_replication: false,
            bypasses_sentinels: false,
            incarnation: None,
            term: None,
            is_paused: false,
        }
    }

    /// Logs a new session. `short_lived` counts the short-lived sessions just before it. The node
    /// counts as up until the result is dropped.
    pub(super) fn connected(
        &mut self,
        session: &Session,
        short_lived: u32,
        now: Time,
    ) -> Connected {
        let found = &session.found;
        let must_poll =
            !found.listens && (session.endpoint.can_push() || session.connection.is_supplied());
        if must_poll && !std::mem::replace(&mut self.is_polled, true) {
            telemetry::polled(&self.name, session.connection.is_supplied());
        }
        if found.replication.is_none() && !std::mem::replace(&mut self.hides_replication, true) {
            telemetry::replication_unknown(&self.name);
        }
        if found.is_watched && session.endpoint.epoch().is_none() && !self.bypasses_sentinels {
            self.bypasses_sentinels = true;
            telemetry::sentinels_bypassed(&self.name);
        }
        let is_another = self
            .incarnation
            .replace(found.incarnation.id)
            .is_some_and(|it| it != found.incarnation.id);
        if is_another && !found.replication.as_ref().is_some_and(|it| it.has_peers()) {
            telemetry::restarted(&self.name);
        }
        let away = self.down_since.take().map(|down| now.since(down));
        let connected = Connected::new(self.name.clone(), session.id, away, is_news(short_lived));
        if let Some(eviction) = &found.eviction {
            telemetry::may_evict(&self.name, &eviction.policy, eviction.maxmemory);
        }
        connected
    }

    pub(super) fn lost(&mut self, end: SessionEnd, short_lived: u32, now: Time) {
        if end == SessionEnd::Moved {
            telemetry::moved(&self.name);
        }
        (self.down_since, self.causes) = (Some(now), vec![end.into()]);
        let is_news = is_news(short_lived) && end != SessionEnd::Replicated;
        telemetry::node_lost(&self.name, end, short_lived, is_news);
    }

    /// Warns once per cause in an outage. Further transient causes are logged only if they outlast
    /// a quick restart.
    pub(super) fn failed(&mut self, error: &Cause, now: Time) {
        let lasts = now.since(*self.down_since.get_or_insert(now)) >= CONNECT;
        let wrong = matches!(error, Cause::WrongServer(_));
        let news = self.causes.is_empty() || wrong || lasts;
        let news = news && self.causes.len() < MOST_CAUSES && !self.causes.contains(error);
        match error {
            Cause::WrongServer(problem) if news => telemetry::not_a_node(&self.name, problem),
            error => telemetry::not_reachable(&self.name, error, news),
        }
        if news {
            self.causes.push(error.clone());
        }
    }

    /// Logs the failover that began a term, and the end of its pause.
    pub(super) fn term(&mut self, term: &TermState, now: Time) {
        let previous = self.term.replace(term.id.clone());
        let Some((takeover, recovery)) = term.takeover.zip(term.recovery.as_ref()) else {
            return;
        };
        let left = takeover.opens.since(now);
        // A failover that was over before this client first connected is no news.
        if previous != self.term && (previous.is_some() || !left.is_zero()) {
            telemetry::failover(
                &self.name,
                left,
                recovery,
                term.objection.map(Objection::text),
            );
            self.is_paused = true;
        }
        if left.is_zero() && std::mem::take(&mut self.is_paused) {
            telemetry::recovered(&self.name, now.since(term.joined), recovery);
        }
    }
}

/// Whether a connection that keeps ending is worth another warning.
fn is_news(short_lived: u32) -> bool {
    short_lived < 4 || short_lived.is_power_of_two()
}
