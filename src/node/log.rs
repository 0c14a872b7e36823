//! What a node logs about its connections. Each warning is given once, or less and less often.

use std::{sync::Arc, time::Duration};

use super::{
    failover::{Objection, TermState},
    handshake::ServerInfo,
    info::Replication,
    session::Session,
    timing::CONNECT,
};
use crate::{
    error::{Cause, SessionEnd},
    proto::{nodes::Incarnation, time::Time},
    telemetry::{self, Connected},
};

/// How many causes of one outage are logged as warnings at most.
const MOST_CAUSES: usize = 8;

/// What has already been logged about one node.
pub(super) struct NodeLog {
    name: Arc<str>,
    node_timeout: Duration,
    /// When the current outage began.
    down_since: Option<Time>,
    /// The causes that were logged for the current outage.
    causes: Vec<Cause>,
    has_warned: Warnings,
    /// The incarnation of the last server.
    incarnation: Option<Incarnation>,
    /// The id of the last term.
    term_id: Option<String>,
    /// Whether the state of a term has been reported at all, with or without an id.
    has_seen_term: bool,
    /// Whether a failover has been logged, but not yet the end of its pause.
    is_paused: bool,
}

/// The warnings that are given only once for each node.
#[derive(Default)]
struct Warnings {
    is_polled: bool,
    hides_replication: bool,
    bypasses_sentinels: bool,
}

impl NodeLog {
    pub(super) fn new(name: Arc<str>, node_timeout: Duration) -> Self {
        telemetry::node_known(&name);
        Self {
            name,
            node_timeout,
            down_since: None,
            causes: Vec::new(),
            has_warned: Warnings::default(),
            incarnation: None,
            term_id: None,
            has_seen_term: false,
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
        self.warn_of_setup(session);
        self.warn_of_restart(&session.found);

        let outage = self.down_since.take().map(|since| now.since(since));
        let is_news = is_worth_a_warning(short_lived);
        let connected = Connected::new(self.name.clone(), session.id, outage, is_news);

        if let Some(eviction) = &session.found.eviction {
            telemetry::may_evict(&self.name, &eviction.policy, eviction.maxmemory);
        }
        connected
    }

    /// Warns once of each weakness in how the node is set up.
    fn warn_of_setup(&mut self, session: &Session) {
        let found = &session.found;

        // A user who has chosen RESP2 in the URL has accepted polling.
        let is_supplied = session.connection.is_supplied();
        let expects_pushes = session.endpoint.can_push() || is_supplied;
        if expects_pushes && !found.listens && !self.has_warned.is_polled {
            self.has_warned.is_polled = true;
            telemetry::polled(&self.name, is_supplied, session.tears_pushes);
        }

        if found.replication.is_none() && !self.has_warned.hides_replication {
            self.has_warned.hides_replication = true;
            telemetry::replication_unknown(&self.name);
        }

        // Only a look-up through sentinels gives an epoch. Without one, the URL is a plain address,
        // which could lead back to a primary that the sentinels have replaced.
        let bypasses_sentinels = found.has_sentinels && session.endpoint.epoch().is_none();
        if bypasses_sentinels && !self.has_warned.bypasses_sentinels {
            self.has_warned.bypasses_sentinels = true;
            telemetry::sentinels_bypassed(&self.name);
        }
    }

    /// Warns if the server is another process than the last one, and nothing shows a failover.
    fn warn_of_restart(&mut self, found: &ServerInfo) {
        let previous = self.incarnation.replace(found.incarnation);
        let is_another = previous.is_some_and(|previous| previous.id != found.incarnation.id);
        let has_peers = found
            .replication
            .as_ref()
            .is_some_and(Replication::has_peers);

        // With replicas, another process means a failover, which `term` logs.
        if is_another && !has_peers {
            telemetry::restarted(&self.name);
        }
    }

    /// Logs the end of a session, which begins an outage. `short_lived` counts the short-lived
    /// sessions in a row, up to this one.
    pub(super) fn lost(&mut self, end: SessionEnd, short_lived: u32, now: Time) {
        self.down_since = Some(now);
        self.causes = vec![end.into()];

        if end == SessionEnd::Moved {
            telemetry::moved(&self.name);
        }

        // If a server has got a replica, the client only reconnects to join a term.
        let is_news = is_worth_a_warning(short_lived) && end != SessionEnd::Replicated;
        let cause = Cause::from(end).explain(self.node_timeout);
        telemetry::node_lost(&self.name, &cause, short_lived, is_news);
    }

    /// Logs a failed connection attempt, and warns once for each cause in an outage.
    pub(super) fn failed(&mut self, error: &Cause, now: Time) {
        let down_since = *self.down_since.get_or_insert(now);
        let is_news = self.is_news(error, now.since(down_since));

        match error {
            Cause::WrongServer(problem) if is_news => telemetry::not_a_node(&self.name, problem),
            _ => telemetry::not_reachable(&self.name, &error.explain(self.node_timeout), is_news),
        }
        if is_news {
            self.causes.push(error.clone());
        }
    }

    /// Whether `error` deserves a warning, in an outage that has lasted for `outage` so far.
    fn is_news(&self, error: &Cause, outage: Duration) -> bool {
        if self.causes.len() >= MOST_CAUSES || self.causes.contains(error) {
            return false;
        }

        // After the first cause, a transient one is logged only if it outlasts a quick restart.
        let is_wrong_server = matches!(error, Cause::WrongServer(_));
        self.causes.is_empty() || is_wrong_server || outage >= CONNECT
    }

    /// Logs a failover once, and later the end of the pause in which the new primary grants no
    /// locks. A *term* is one server's time as the primary. Its state is reported again and again,
    /// so only changes are logged.
    pub(super) fn term(&mut self, term: &TermState, now: Time) {
        let is_first_report = !self.has_seen_term;
        let is_new_term = self.term_id != term.id;
        self.has_seen_term = true;
        self.term_id.clone_from(&term.id);

        // Only a term that began with a failover has a recovery.
        let Some(recovery) = &term.recovery else {
            return;
        };
        let Some(takeover) = term.takeover else {
            return;
        };
        let pause_left = takeover.opens.since(now);
        let is_open = pause_left.is_zero();

        // A failover that was over before this client first connected is no news.
        let was_over_before = is_first_report && is_open;
        if is_new_term && !was_over_before {
            let objection = term.objection.map(Objection::text);
            telemetry::failover(&self.name, pause_left, recovery, objection);
            self.is_paused = true;
        }

        if is_open && self.is_paused {
            self.is_paused = false;
            telemetry::recovered(&self.name, now.since(term.joined), recovery);
        }
    }
}

/// Whether a connection that has been `short_lived` this often in a row is worth another warning.
fn is_worth_a_warning(short_lived: u32) -> bool {
    short_lived < 4 || short_lived.is_power_of_two()
}
