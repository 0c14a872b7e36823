//! The hash slot of a cluster in which a partition keeps its keys.

use std::sync::Arc;

use crate::{
    proto::resource::{self, has_tag},
    settings::Settings,
};

/// How many hash slots a cluster has.
pub(crate) const HASH_SLOTS: usize = 16_384;

/// The hash slot that holds all keys of a node.
pub(super) struct HashSlot {
    pub(super) number: usize,
    /// The prefix that puts a key in this hash slot.
    pub(super) tag: Arc<str>,
}

impl HashSlot {
    /// The hash slot for the client's `partition`. Clients of all versions must agree on it.
    pub(super) fn new(settings: &Settings, partition: usize) -> Self {
        // A hash tag in the key prefix already puts all keys in one hash slot.
        let prefix = &settings.key_prefix;
        if has_tag(prefix) {
            return Self {
                number: hash_slot(prefix),
                tag: "".into(),
            };
        }

        // Each partition gets an equal range of the hash slots, and takes one in the middle half of
        // that range. Shards of equal size then get equal shares of the partitions.
        let start = partition * HASH_SLOTS / settings.partitions;
        let width = HASH_SLOTS / settings.partitions;
        let margin = width / 4;
        let middle = (start + margin)..(start + width - margin);

        // A key's slot is a hash of its tag, so try numbered tags until one falls into that range.
        (0..u32::MAX)
            .map(|serial| Self::candidate(prefix, serial))
            .find(|slot| middle.contains(&slot.number))
            .unwrap_or_else(|| Self::candidate(prefix, 0))
    }

    /// The hash slot of the tag with this `serial` number.
    fn candidate(prefix: &str, serial: u32) -> Self {
        let tag = format!("{{{prefix}redlock-fifo:{serial}}}");
        Self {
            number: hash_slot(&tag),
            tag: tag.into(),
        }
    }
}

/// The hash slot of a key that has a hash tag (redis.io, "Redis cluster specification").
pub(crate) fn hash_slot(key: &str) -> usize {
    let tag = resource::tag(key).unwrap_or(key);
    let checksum = crc16::State::<crc16::XMODEM>::calculate(tag.as_bytes());
    usize::from(checksum) % HASH_SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_slots_are_those_of_the_cluster_specification() {
        assert_eq!(hash_slot("{123456789}"), 0x31c3);
        assert_eq!(hash_slot("a{foo}b{bar}"), 12_182);
    }

    /// Clients of different versions must agree on the keys.
    #[test]
    fn partitions_are_spread_evenly_and_never_change() {
        let slots = |partitions| {
            let settings = Settings {
                partitions,
                ..Settings::default()
            };
            (0..partitions).map(move |partition| HashSlot::new(&settings, partition))
        };

        for count in [3, 6, 30, 255] {
            let on = |shard| {
                slots(count)
                    .filter(|slot| slot.number * 3 / HASH_SLOTS == shard)
                    .count()
            };
            assert_eq!([0, 1, 2].map(on), [count / 3; 3]);
        }

        let tags: Vec<_> = slots(3).map(|slot| slot.tag.to_string()).collect();
        assert_eq!(
            tags,
            ["{redlock-fifo:21}", "{redlock-fifo:1}", "{redlock-fifo:0}"]
        );
    }
}
