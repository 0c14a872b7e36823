//! Holder ids, the values stored in lock keys and queues.
//!
//! The format is `<uuid>:<client name>:<unix ms of the request>`, plus `:shared` for a shared request. The uuid
//! identifies the request, and breaks ties between tickets at random. A version 8 uuid ends in twelve digits (the
//! *node* of older UUID layouts) that name the client's channel for handoffs. A node that cannot push to the client
//! gets version 4 instead, so that it does not treat the unsubscribed client as dead. The name and time are only for
//! human readers.

use std::{fmt, ops::Range, sync::Arc};

use smallvec::SmallVec;
use uuid::Uuid;

/// The parts that all holder ids of one client share.
#[derive(Clone, Debug)]
pub(crate) struct ClientId {
    name: Arc<str>,
    /// Six bytes that name the client's channel.
    node: [u8; 6],
}

impl ClientId {
    pub(crate) fn new(random: Uuid, name: &str) -> Self {
        let [.., a, b, c, d, e, f] = *random.as_bytes();
        Self { name: name.into(), node: [a, b, c, d, e, f] }
    }

    /// The channel on which this client is notified of handoffs. It is the same on every node.
    pub(crate) fn channel(&self) -> String {
        let [a, b, c, d, e, f] = self.node;
        format!("{CHANNEL_PREFIX}{a:02x}{b:02x}{c:02x}{d:02x}{e:02x}{f:02x}")
    }

    fn uuid(&self, random: Uuid) -> Uuid {
        let mut bytes = *random.as_bytes();
        bytes[6] = (bytes[6] & 0x0f) | 0x80;
        bytes[10..].copy_from_slice(&self.node);
        Uuid::from_bytes(bytes)
    }
}

/// The prefix of every channel, so that an ACL can allow just these.
pub(crate) const CHANNEL_PREFIX: &str = "redlock-fifo:";

/// The value of a lock key while readers have its votes.
pub(crate) const SHARED: &str = "redlock-fifo:shared";

const SHARED_SUFFIX: &str = ":shared";

/// The index of the version digit in a hyphenated uuid.
const VERSION: usize = 14;

/// The digits of a hyphenated uuid that name the client's channel.
const CLIENT: Range<usize> = 24..36;

/// Identifies one request on the nodes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct HolderId {
    uuid: Uuid,
    text: Arc<str>,
}

impl HolderId {
    /// The id of a new request.
    pub(crate) fn new(random: Uuid, client: &ClientId, unix_millis: u64) -> Self {
        let uuid = client.uuid(random);
        let mut text = SmallVec::<[u8; 128]>::new();
        text.extend_from_slice(uuid.hyphenated().encode_lower(&mut [0; 36]).as_bytes());
        for part in [":", &client.name, ":", itoa::Buffer::new().format(unix_millis)] {
            text.extend_from_slice(part.as_bytes());
        }
        Self { uuid, text: String::from_utf8_lossy(&text).into() }
    }

    /// The same id for a request that shares the lock with other readers.
    pub(crate) fn shared(&self) -> Self {
        Self { uuid: self.uuid, text: format!("{}{SHARED_SUFFIX}", self.text).into() }
    }

    /// The id on a node that cannot push to the client: it names no channel.
    pub(crate) fn without_channel(&self) -> Self {
        let mut text = self.text.to_string();
        text.replace_range(VERSION..=VERSION, "4");
        Self { uuid: self.uuid, text: text.into() }
    }

    /// Whether a node would notify this request on `channel`.
    pub(crate) fn has_channel(&self, channel: &str) -> bool {
        self.text.get(VERSION..=VERSION) == Some("8")
            && self.text.get(CLIENT) == channel.strip_prefix(CHANNEL_PREFIX)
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
    let other = if ParsedId::of(id)?.channel().is_some() { "4" } else { "8" };
    let mut sibling = id.to_owned();
    sibling.replace_range(VERSION..=VERSION, other);
    Some(sibling)
}

/// A parsed holder id. Ids of other clients (redlock-py, redsync, …) do not parse, but still count as holders.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ParsedId<'a> {
    pub(crate) uuid: Uuid,
    pub(crate) name: &'a str,
    pub(crate) unix_millis: u64,
}

impl<'a> ParsedId<'a> {
    /// Parses `text`. Returns `None` if this crate did not write it.
    pub(crate) fn of(text: &'a str) -> Option<Self> {
        let (uuid, rest) = text.strip_suffix(SHARED_SUFFIX).unwrap_or(text).split_once(':')?;
        let (name, unix_millis) = rest.rsplit_once(':')?;
        Some(Self {
            uuid: Uuid::try_parse(uuid).ok().filter(|_| uuid.len() == 36)?,
            name,
            unix_millis: unix_millis.parse().ok()?,
        })
    }

    /// The id without its version digit, which identifies a request across all nodes.
    pub(crate) fn request(id: &'a str) -> (&'a str, &'a str) {
        match Self::of(id) {
            Some(_) => (&id[..VERSION], &id[VERSION + 1..]),
            None => (id, ""),
        }
    }

    /// The channel of the client that wrote this id, if it listens.
    pub(crate) fn channel(&self) -> Option<String> {
        let text = self.uuid.hyphenated().to_string();
        (self.uuid.get_version_num() == 8).then(|| format!("{CHANNEL_PREFIX}{}", &text[CLIENT]))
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
        assert_eq!(parts.channel(), Some(client.channel()));
    }

    #[test]
    fn the_id_on_a_node_that_does_not_push_names_no_channel_and_is_of_the_same_request() {
        let client = ClientId::new(Rng.uuid(), "batch");
        let id = HolderId::new(Rng.uuid(), &client, 0);
        let unheard = id.without_channel();
        assert_eq!(ParsedId::of(unheard.text()).expect("our own id").channel(), None);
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
