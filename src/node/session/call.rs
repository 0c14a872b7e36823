//! One call of a script over a session: encoding it, sending it, and reading its answer.

use std::{
    slice,
    sync::{Arc, atomic::Ordering},
};

use redis::{Cmd, RedisResult, Value};

use super::Session;
use crate::{
    error::NodeError,
    message::{Answer, CallParams, Command, Release, Replies, millis_up},
    node::{
        Payload,
        dial::push,
        encode::{Encoded, Header, Script},
        reply::{self, envelope},
        timeout_at,
    },
    telemetry,
    time::Time,
};

/// By how many milliseconds a deadline may be early, so that several nodes can get the same call. Short timeouts get
/// less, because a command that is refused as late costs another round trip (L6).
const SLACK: u64 = 4;

impl Session {
    /// Encodes a call with these parameters.
    pub(in crate::node) fn encode(
        &self,
        payload: &mut Payload,
        params: &CallParams,
    ) -> Arc<Encoded<Replies>> {
        let now = self.clock.now();
        let listens = |release: &Release| self.pushes && release.id.has_channel(&self.channel);
        let header = Header {
            deadline: self.found.node_clock.deadline(params.deadline, self.node_timeout, now),
            start: params.start,
            floor: params.floor(&self.incarnation()),
            keep: millis_up(params.keep),
            unheard: millis_up(params.unheard),
            waiter_ttl: millis_up(params.waiter_ttl),
            listens: matches!(payload.commands(), [Command::Release(only)] if listens(only)),
        };
        let timeout = millis_up(params.deadline.since(now));
        let slack = match payload.commands().first().is_some_and(Command::is_final_release) {
            // The node never refuses a final release. Its deadline only serves as an estimate of the clock.
            true => timeout / 8,
            false => SLACK.min(timeout / 64),
        };
        payload.encode(self.scripts(), header, slack)
    }

    /// Sends a call. If the server has forgotten the script or sees the deadline as passed, nothing runs and the call
    /// fails with `Late`; the caller may resend it. A dropped call sends nothing more.
    pub(in crate::node) async fn call<T>(
        &self,
        request: &Encoded<T>,
        deadline: Time,
    ) -> Result<Answer<T>, NodeError> {
        let sent = self.clock.now();
        let error = match timeout_at(self.clock, deadline, self.send(request)).await {
            Ok(reply) => match self.read(sent, request, &reply) {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            },
            Err(error) => error,
        };
        if error == NodeError::TimedOut {
            self.unanswered(sent);
        }
        telemetry::call_failed(&self.name, &error);
        Err(error)
    }

    /// Sends the command. After `NOSCRIPT`, nothing has run, and the next call reloads all scripts.
    async fn send<T>(&self, request: &Encoded<T>) -> Result<Value, NodeError> {
        let forgotten = self.forgotten.swap(false, Ordering::Relaxed);
        let reply = if forgotten {
            // Box this rare path, so that it does not enlarge the future of every call.
            Box::pin(self.reload(&request.cmd)).await?
        } else {
            self.connection.request(&request.cmd).await
        };
        if !forgotten && matches!(&reply, Err(error) if error.code() == Some("NOSCRIPT")) {
            self.forgotten.store(true, Ordering::Relaxed);
            self.health.heard(self.clock.now());
            return Err(NodeError::Late);
        }
        self.heard(reply)
    }

    /// Loads all scripts and runs a command, in one round trip.
    async fn reload(&self, run: &Cmd) -> Result<RedisResult<Value>, NodeError> {
        let mut commands: Vec<Cmd> = Script::ALL.into_iter().map(Script::load).collect();
        commands.push(run.clone());
        let replies = self.connection.requests(commands).await;
        let mut replies = replies.map_err(|error| self.failed(&error))?;
        let reply = replies.pop().ok_or(NodeError::Garbled)?;
        // If a script failed to load, report that error instead of the resulting `NOSCRIPT`.
        let refused = replies.into_iter().find_map(Result::err);
        Ok(match (reply, refused) {
            (Err(_), Some(refused)) => Err(refused),
            (reply, _) => reply,
        })
    }

    fn read<T>(
        &self,
        sent: Time,
        request: &Encoded<T>,
        reply: &Value,
    ) -> Result<Answer<T>, NodeError> {
        if request.may_carry_message()
            && self.pushes
            && let Some(vote) = reply::text(reply).and_then(push::vote)
        {
            push::deliver(vote, &self.health, &self.events);
            return self.read(sent, request, &Value::Int(reply::VOTE_RELEASED));
        }
        if request.is_short
            && matches!(reply, Value::Int(reply::VOTE_RELEASED..))
            && let Some(value) = request.decode(0, slice::from_ref(reply))
        {
            let incarnation = self.incarnation();
            return Ok(Answer { sent, incarnation, value });
        }
        if reply::is_counter(reply) {
            // An unusable counter affects only this resource, so keep the session.
            return Err(NodeError::Garbled);
        }
        let Some((millis, answers)) = envelope(reply) else {
            // Even the envelope is wrong. This may be another call's answer, so later answers may be shifted too.
            self.health.lose("an answer was not understood");
            return Err(NodeError::Garbled);
        };
        let (clock, received) = (&self.found.node_clock, self.clock.now());
        clock.learn(millis, sent, received);
        if request.has_deadline && answers.is_empty() {
            clock.correct(millis, sent, received);
            return Err(NodeError::Late);
        }
        if request.answers.is_some_and(|expected| expected != answers.len()) {
            self.health.lose("an answer was not understood");
            return Err(NodeError::Garbled);
        }
        let value = request.decode(millis, answers).ok_or(NodeError::Garbled)?;
        let incarnation = self.incarnation();
        Ok(Answer { sent, incarnation, value })
    }

    fn heard(&self, reply: RedisResult<Value>) -> Result<Value, NodeError> {
        match reply {
            Ok(value) => {
                self.health.heard(self.clock.now());
                Ok(value)
            }
            Err(error) => Err(self.failed(&error)),
        }
    }
}
