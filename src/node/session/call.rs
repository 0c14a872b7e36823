//! One call of a script over a session: encoding it, sending it, and reading its answer.

use std::sync::atomic::Ordering;

use redis::{Cmd, RedisResult, Value};

use super::Session;
use crate::{
    error::NodeError,
    message::{Answer, CallParams, Command},
    node::{
        encode::{Invocation, Script},
        reply, timeout_at,
    },
    telemetry,
    time::Time,
};

impl Session {
    /// Encodes a batch for this server and its clock.
    pub(in crate::node) fn encode(&self, batch: &[Command], params: &CallParams) -> Invocation {
        let now = self.clock.now();
        let deadline = self.found.node_clock.deadline(params.deadline, self.node_timeout, now);
        Invocation::batch(batch, params, &self.incarnation(), deadline)
    }

    /// Sends a call. If the server has forgotten the script or sees the deadline as passed, nothing runs and the call
    /// fails with `Late`; the caller may resend it. A dropped call sends nothing more.
    pub(in crate::node) async fn call(
        &self,
        request: &Invocation,
        deadline: Time,
    ) -> Result<Answer<Vec<Value>>, NodeError> {
        let sent = self.clock.now();
        let error = match timeout_at(self.clock, deadline, self.send(request)).await {
            Ok(reply) => match self.read(sent, request, reply) {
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
    async fn send(&self, request: &Invocation) -> Result<Value, NodeError> {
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

    fn read(
        &self,
        sent: Time,
        request: &Invocation,
        reply: Value,
    ) -> Result<Answer<Vec<Value>>, NodeError> {
        let (clock, received) = (&self.found.node_clock, self.clock.now());
        let answers = reply::answers(reply, request.commands, clock, sent, received);
        // A reply of the wrong shape may be another call's, so later replies may be shifted too.
        let answers = answers.inspect_err(|error| self.judge(error))?;
        if let Some(error) = answers.iter().find_map(reply::failure) {
            self.judge(&error);
            telemetry::node_failed(&self.name, &error);
        }
        Ok(Answer { sent, incarnation: self.incarnation(), value: answers })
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
