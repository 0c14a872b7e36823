//! Holder ids, the values stored in lock keys and queues.
//!
//! The format is `<uuid>:<client>:<period>:<client name>:<unix ms of the request>`, followed by
//! `:shared` for a reader and by `:<weight>/<limit>` for a permit. The uuid identifies the request,
//! and breaks ties between tickets at random. `<client>` is twelve hexadecimal digits that name the
//! client's channel. `<period>` is the lease period in milliseconds, which is how long a vote from
//! a handoff lasts (R3). A label follows the client name after a tab. A `min_hold` follows the time
//! after a `+`, in milliseconds. The name, label, time and `min_hold` are only for inspection.

use std::{fmt, sync::Arc, time::Duration};

use uuid::Uuid;

use super::timing::as_millis;

/// The prefix of every channel, so that an ACL can allow just these.
const CHANNEL_PREFIX: &str = "redlock-fifo:";

/// The placeholder of a vote that `scripts/revoke.lua` leaves to run out. For a shared vote, it is
/// followed by `:<id>`.
pub(crate) const TAKEN_AWAY: &str = "taken away";

/// The value of a lock's key while readers hold it; see `scripts/locks.lua`.
#[cfg(feature = "cli")]
const SHARED: &str = "redlock-fifo:shared";

/// Enough bytes for an id without a label.
const USUAL_LENGTH: usize = 128;

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    Exclusive,
    Shared,
    /// `weight` of a semaphore's `limit` permits.
    Permit {
        weight: u32,
        limit: u32,
    },
}

impl Kind {
    /// Splits a stored id into its kind and the text before it.
    pub(crate) fn split(id: &str) -> (Self, &str) {
        let Some((rest, last)) = id.rsplit_once(':') else {
            return (Self::Exclusive, id);
        };
        if last == "shared" {
            return (Self::Shared, rest);
        }

        // The last part of a writer's id is its time, which belongs to the rest.
        match Self::parse_permit(last) {
            Some(permit) => (permit, rest),
            None => (Self::Exclusive, id),
        }
    }

    /// Parses `<weight>/<limit>`.
    fn parse_permit(text: &str) -> Option<Self> {
        let (weight, limit) = text.split_once('/')?;
        Some(Self::Permit {
            weight: weight.parse().ok()?,
            limit: limit.parse().ok()?,
        })
    }
}

/// The parts that all holder ids of one client share.
#[derive(Clone, Debug)]
pub(crate) struct ClientId {
    name: Box<str>,
    /// Names the client's channel.
    digits: Box<str>,
}

impl ClientId {
    pub(crate) fn new(random: Uuid, name: &str) -> Self {
        // The last six bytes of a uuid are all random.
        let digits = format!("{:012x}", random.as_u128() & 0xffff_ffff_ffff);
        Self {
            name: name.into(),
            digits: digits.into(),
        }
    }

    /// The channel on which this client is notified of handoffs. It is the same on every node.
    pub(crate) fn channel(&self) -> String {
        format!("{CHANNEL_PREFIX}{}", self.digits)
    }
}

/// When a request was made, and with which `min_hold`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Made {
    pub(crate) unix_millis: u64,
    pub(crate) min_hold: Duration,
}

/// Identifies one request on the nodes.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct HolderId {
    uuid: Uuid,
    kind: Kind,
    period: Duration,
    text: Arc<str>,
}

impl HolderId {
    /// Builds the id of a request, in the format that the module describes.
    pub(crate) fn new(
        uuid: Uuid,
        client: &ClientId,
        label: Option<&str>,
        kind: Kind,
        period: Duration,
        made: Made,
    ) -> Self {
        // Every request builds an id, and `format!` would take three times as long.
        let mut text = String::with_capacity(USUAL_LENGTH);
        let mut number = itoa::Buffer::new();

        text.push_str(uuid.hyphenated().encode_lower(&mut Uuid::encode_buffer()));
        text.push(':');
        text.push_str(&client.digits);
        text.push(':');
        text.push_str(number.format(as_millis(period)));

        text.push(':');
        text.push_str(&client.name);
        if let Some(label) = label {
            text.push('\t');
            text.push_str(label);
        }

        text.push(':');
        text.push_str(number.format(made.unix_millis));
        if !made.min_hold.is_zero() {
            text.push('+');
            text.push_str(number.format(as_millis(made.min_hold)));
        }

        match kind {
            Kind::Exclusive => {}
            Kind::Shared => text.push_str(":shared"),
            Kind::Permit { weight, limit } => text.push_str(&format!(":{weight}/{limit}")),
        }

        Self {
            uuid,
            kind,
            period,
            text: text.into(),
        }
    }

    pub(crate) fn uuid(&self) -> Uuid {
        self.uuid
    }

    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    /// The lease period, which is how long a vote from a handoff lasts.
    pub(crate) fn period(&self) -> Duration {
        self.period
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

/// The uuid of a stored id. The placeholder of a shared vote has the uuid of the request that it
/// stands in for.
pub(crate) fn uuid_of(id: &str) -> Option<Uuid> {
    let (uuid, _) = original_id(id).split_once(':')?;
    uuid.parse().ok()
}

/// Strips `taken away:` from the id of a revoked reader or permit.
fn original_id(id: &str) -> &str {
    let replaced_id = id
        .strip_prefix(TAKEN_AWAY)
        .and_then(|rest| rest.strip_prefix(':'));
    replaced_id.unwrap_or(id)
}

/// Whether `id` is a value that this crate writes, rather than another program's lock or data.
#[cfg(feature = "cli")]
pub fn is_ours(id: &str) -> bool {
    id == TAKEN_AWAY || id == SHARED || is_holder_id(original_id(id))
}

/// Whether `id` has every part of a holder id. [`Origin::of`] skips the client's digits and the
/// period, so it also accepts data such as `<uuid>:alice:05:34:27`.
#[cfg(feature = "cli")]
fn is_holder_id(id: &str) -> bool {
    let parts: Vec<&str> = id.split(':').collect();
    let [_uuid, digits, period, ..] = parts[..] else {
        return false;
    };

    let has_digits = digits.len() == 12 && u64::from_str_radix(digits, 16).is_ok();
    let has_period = period.parse::<u64>().is_ok();
    has_digits && has_period && Origin::of(id).is_some()
}

/// Cuts `id` off after its uuid, so that it has no name or label that a shell could interpret.
/// A value that contains no holder id stays whole.
#[cfg(feature = "cli")]
pub fn short_id(id: &str) -> &str {
    let original = original_id(id);
    if !is_holder_id(original) {
        return id;
    }

    let after_uuid = original.trim_start_matches(|letter| letter != ':');
    id.strip_suffix(after_uuid).unwrap_or(id)
}

/// The client that made a request, and the time of the request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Origin<'a> {
    pub(crate) client_name: &'a str,
    pub(crate) label: Option<&'a str>,
    pub(crate) made: Made,
}

impl<'a> Origin<'a> {
    /// Parses a stored id. Returns `None` for the ids of other libraries, such as redlock-py or
    /// redsync.
    pub(crate) fn of(id: &'a str) -> Option<Self> {
        // The name and the label may contain colons, so the other parts are cut off both ends.
        let (_, id) = Kind::split(id);
        let (id, time) = id.rsplit_once(':')?;
        let (uuid, id) = id.split_once(':')?;
        let (_client_digits, id) = id.split_once(':')?;
        let (_period, name_and_label) = id.split_once(':')?;

        // Only our own ids begin with a uuid.
        uuid.parse::<Uuid>().ok()?;

        let (client_name, label) = match name_and_label.split_once('\t') {
            Some((name, label)) => (name, Some(label)),
            None => (name_and_label, None),
        };
        let (unix_millis, min_hold) = time.split_once('+').unwrap_or((time, "0"));
        let made = Made {
            unix_millis: unix_millis.parse().ok()?,
            min_hold: Duration::from_millis(min_hold.parse().ok()?),
        };

        Some(Self {
            client_name,
            label,
            made,
        })
    }
}

/// Whether `text` can be a client name or a label of at most `most` bytes.
pub(crate) fn is_printable(text: &str, most: usize) -> bool {
    (1..=most).contains(&text.len()) && !text.chars().any(char::is_control)
}

/// Hashes with FNV-1a, which gives the same result in every process and version.
pub(crate) fn digest(text: &str) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x100_0000_01b3;

    let mut hash = OFFSET_BASIS;
    for byte in text.bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(PRIME);
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_parses_back_into_its_parts() {
        let uuid = Uuid::from_u128(7);
        let client = ClientId::new(uuid, "web-1:3/4");
        for kind in [
            Kind::Exclusive,
            Kind::Shared,
            Kind::Permit {
                weight: 2,
                limit: 10,
            },
        ] {
            let made = Made {
                unix_millis: 1_700_000,
                min_hold: Duration::from_secs(60),
            };
            let id = HolderId::new(
                uuid,
                &client,
                Some("a:shared"),
                kind,
                Duration::from_secs(1),
                made,
            );
            assert_eq!(Kind::split(id.text()).0, kind);
            assert_eq!(uuid_of(id.text()), Some(uuid));
            let origin = Origin {
                client_name: "web-1:3/4",
                label: Some("a:shared"),
                made,
            };
            assert_eq!(Origin::of(id.text()), Some(origin));
        }
    }

    #[test]
    fn a_foreign_value_is_not_an_id() {
        for text in ["", "abcde", "a:b:c:d:1", "0123456789abcdef0123", "::::"] {
            assert_eq!((uuid_of(text), Origin::of(text)), (None, None), "{text}");
        }
    }
}
