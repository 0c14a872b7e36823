//! Pushes: what a server sends without being asked.

use std::sync::Arc;

use redis::{PushInfo, PushKind, aio::SendError};

use crate::node::{
    Context, EventSender, NodeEvent,
    health::Health,
    reply::{digits, text},
};

/// The longest holder id accepted in a push.
const MAX_ID: usize = 512;

/// Returns the push handler. It runs on the connection's task, so it must never block or panic.
pub(super) fn listener(
    context: Context,
    health: Arc<Health>,
) -> impl Fn(PushInfo) -> Result<(), SendError> + Send + Sync + 'static {
    move |push| {
        match push.kind {
            PushKind::Disconnection => health.lose("the connection broke"),
            PushKind::Message => {
                if let Some(event) = event(&context, &push) {
                    deliver(event, &health, &context.events);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Passes a message on to the client.
pub(in crate::node) fn deliver(event: NodeEvent, health: &Health, events: &EventSender) {
    // Until the client knows of this connection, it would attribute a push to the previous one (S5).
    if health.is_open() {
        health.vote_pushed();
        events.tell(event);
    }
}

fn event(context: &Context, push: &PushInfo) -> Option<NodeEvent> {
    vote(message(&context.channel, push)?)
}

/// Parses a message about a vote.
pub(in crate::node) fn vote(payload: &str) -> Option<NodeEvent> {
    let (waiter_end, seq, id) = told(payload)?;
    let id = id.to_owned();
    Some(NodeEvent::Voted { id, waiter_end, seq })
}

/// Returns the payload if `push` is a message on `channel`.
fn message<'a>(channel: &str, push: &'a PushInfo) -> Option<&'a str> {
    let [on, payload] = push.data.as_slice() else {
        return None;
    };
    if text(on)? == channel { text(payload) } else { None }
}

/// Parses a payload into the end of the waiter ttl, the counter and the holder id.
fn told(payload: &str) -> Option<(u64, u64, &str)> {
    let mut parts = payload.splitn(3, ' ');
    let waiter_end = digits(parts.next()?)?;
    let seq = digits(parts.next()?)?;
    let id = parts.next().filter(|id| (1..=MAX_ID).contains(&id.len()))?;
    Some((waiter_end, seq, id))
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
mod tests {
    use redis::Value;

    use super::*;

    fn bulk(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    fn push(data: &[&str]) -> PushInfo {
        PushInfo { kind: PushKind::Message, data: data.iter().map(|text| bulk(text)).collect() }
    }

    #[test]
    fn only_messages_on_our_channel_count() {
        assert_eq!(message("c", &push(&["c", "5 6 an id"])), Some("5 6 an id"));
        assert_eq!(message("c", &push(&["d", "5 6 an id"])), None);
        assert_eq!(message("c", &push(&["c"])), None);
        assert_eq!(message("c", &push(&["c", "5 6 x", "more"])), None);
        let unreadable = Value::BulkString(vec![b'1', b' ', 0xff]);
        let data = vec![bulk("c"), unreadable];
        assert_eq!(message("c", &PushInfo { kind: PushKind::Message, data }), None);
    }

    #[test]
    fn a_push_is_read_strictly() {
        assert_eq!(told("12 34 an id"), Some((12, 34, "an id")));
        let long = format!("1 2 {}", "x".repeat(MAX_ID + 1));
        for payload in
            ["", "1 2", "1 2 ", "+1 2 x", "-1 2 x", "1  2", "9007199254740992 2 x", &long]
        {
            assert_eq!(told(payload), None, "{payload}");
        }
    }
}
