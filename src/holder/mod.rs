//! Holder ids, the values stored in lock keys and queues.
//!
//! The format is `<uuid>:push-<client>:<client name>:<unix ms of the request>`, plus `:shared` for a shared request. The
//! uuid identifies the request, and breaks ties between tickets at random. `<client>` is twelve hexadecimal digits that
//! name the client's channel for handoffs. A node that cannot push to the client gets `poll` instead of `push`, so that
//! it does not treat the unsubscribed client as dead. The name and time are only for human readers.

use std::{fmt, sync::Arc};

use uuid::Uuid;

/// The parts that all holder ids of one client share.
#[derive(Clone, Debug)]
pub(crate) struct ClientId {
    name: Arc<str>,
    /// Names the client's channel.
    digits: Arc<str>,
}

impl ClientId {
    pub(crate) fn new(random: Uuid, name: &str) -> Self {
        // The last six bytes of a uuid are all random.
        let digits = format!("{:012x}", random.as_u128() & 0xffff_ffff_ffff);
        Self { name: name.into(), digits: digits.into() }
    }

    /// The channel on which this client is notified of handoffs. It is the same on every node.
    pub(crate) fn channel(&self) -> String {
        format!("{CHANNEL_PREFIX}{}", self.digits)
    }
}

/// The prefix of every channel, so that an ACL can allow just these.
const CHANNEL_PREFIX: &str = "redlock-fifo:";

const SHARED_SUFFIX: &str = ":shared";

const PUSH: &str = ":push-";
const POLL: &str = ":poll-";

/// Identifies one request on the nodes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct HolderId {
    uuid: Uuid,
    text: Arc<str>,
}

impl HolderId {
    /// The id of a new request.
    pub(crate) fn new(uuid: Uuid, client: &ClientId, unix_millis: u64) -> Self {
        let ClientId { name, digits } = client;
        Self { uuid, text: format!("{uuid}{PUSH}{digits}:{name}:{unix_millis}").into() }
    }

    /// The same id for a request that shares the lock with other readers.
    pub(crate) fn shared(&self) -> Self {
        Self { uuid: self.uuid, text: format!("{}{SHARED_SUFFIX}", self.text).into() }
    }

    /// The id on a node that cannot push to the client.
    pub(crate) fn without_channel(&self) -> Self {
        Self { uuid: self.uuid, text: self.text.replacen(PUSH, POLL, 1).into() }
    }

    /// The uuid that identifies the request.
    pub(crate) fn uuid(&self) -> Uuid {
        self.uuid
    }

    /// The id as the nodes store it.
    pub(crate) fn text(&self) -> &Arc<str> {
        &self.text
    }
}

impl fmt::Debug for HolderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Whether a stored id is that of a shared request.
pub(crate) fn is_shared(id: &str) -> bool {
    id.ends_with(SHARED_SUFFIX)
}

/// Converts a request's id between the forms for nodes that can and cannot push. Returns `None` for a foreign id.
pub(crate) fn sibling(id: &str) -> Option<String> {
    let (from, to) = if ParsedId::of(id)?.listens { (PUSH, POLL) } else { (POLL, PUSH) };
    Some(id.replacen(from, to, 1))
}

/// A parsed holder id. Ids of other clients (redlock-py, redsync, …) do not parse, but still count as holders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ParsedId<'a> {
    pub(crate) uuid: Uuid,
    /// Whether the node pushes to the client.
    pub(crate) listens: bool,
    pub(crate) name: &'a str,
    pub(crate) unix_millis: u64,
}

impl<'a> ParsedId<'a> {
    /// Parses `text`. Returns `None` if this crate did not write it.
    pub(crate) fn of(text: &'a str) -> Option<Self> {
        let (uuid, rest) = text.strip_suffix(SHARED_SUFFIX).unwrap_or(text).split_once(':')?;
        let (client, rest) = rest.split_once(':')?;
        let (name, unix_millis) = rest.rsplit_once(':')?;
        let listens = match client.split_once('-')? {
            ("push", _) => true,
            ("poll", _) => false,
            _ => return None,
        };
        Some(Self {
            uuid: uuid.parse().ok()?,
            listens,
            name,
            unix_millis: unix_millis.parse().ok()?,
        })
    }

    /// The part of an id that identifies a request on all nodes: the uuid, or all of a foreign id.
    pub(crate) fn request(id: &'a str) -> &'a str {
        Self::of(id).and(id.split(':').next()).unwrap_or(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::rng::Rng;

    #[test]
    fn an_id_is_taken_apart_as_it_was_put_together() {
        let client = ClientId::new(Rng.uuid(), "web-1:4242");
        let id = HolderId::new(Rng.uuid(), &client, 1_700_000_000_000);
        let parts = ParsedId::of(id.text()).expect("our own id");
        assert_eq!(parts.uuid, id.uuid());
        assert_eq!(parts.name, "web-1:4242");
        assert_eq!(parts.unix_millis, 1_700_000_000_000);
        assert!(parts.listens);
    }

    #[test]
    fn the_id_on_a_node_that_does_not_push_names_no_channel_and_is_of_the_same_request() {
        let client = ClientId::new(Rng.uuid(), "batch");
        let id = HolderId::new(Rng.uuid(), &client, 0);
        let unheard = id.without_channel();
        assert!(!ParsedId::of(unheard.text()).expect("our own id").listens);
        assert_ne!(unheard, id);
        assert_eq!(ParsedId::request(unheard.text()), ParsedId::request(id.text()));
        assert_eq!(sibling(unheard.text()).as_deref(), Some(&**id.text()));
        assert_eq!(sibling(id.text()).as_deref(), Some(&**unheard.text()));
    }

    #[test]
    fn a_foreign_value_is_not_an_id() {
        for text in ["", "abcde", "a:b:c:d", "0123456789abcdef0123", "::::"] {
            assert_eq!(ParsedId::of(text), None, "{text}");
        }
    }
}
