//! Pushes: what a server sends without being asked.

use std::sync::Arc;

use redis::{PushInfo, PushKind, aio::SendError};

use crate::node::{
    Context,
    health::Health,
    reply::{self, text},
};

/// Returns the push handler. It runs on the connection's task, so it must never block or panic.
pub(super) fn listener(
    context: Context,
    health: Arc<Health>,
) -> impl Fn(PushInfo) -> Result<(), SendError> + Send + Sync + 'static {
    move |push| {
        match push.kind {
            PushKind::Disconnection => health.lose("the connection broke"),
            // Until the client knows of this connection, it would attribute a push to the previous one (S5).
            PushKind::Message if health.is_open() => {
                if let Some(event) = message(&context.channel, &push).and_then(reply::push) {
                    health.vote_pushed();
                    context.events.tell(event);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Returns the payload if `push` is a message on `channel`.
fn message<'a>(channel: &str, push: &'a PushInfo) -> Option<&'a str> {
    let [on, payload] = push.data.as_slice() else {
        return None;
    };
    if text(on)? == channel { text(payload) } else { None }
}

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
}
