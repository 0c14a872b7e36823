//! The name of a lock or semaphore, and the keys that it has on every node.
//!
//! All keys of a resource must be in one hash slot, and no name may collide with a derived key of
//! another resource. The constructor refuses names that break this.

use std::hash::{Hash, Hasher};

use crate::error::ErrorKind;

/// The longest name of a resource, in bytes, prefix included: 16 KiB.
pub(crate) const MAX_NAME: usize = 16 * 1024;

const SUFFIXES: [&str; 3] = [
    ":redlock-fifo:queue",
    ":redlock-fifo:waiters",
    ":redlock-fifo:seq",
];

/// Follows the name in the first key of a semaphore, so that a lock of the same name is unrelated.
pub(crate) const SEMAPHORE: &str = ":redlock-fifo:permits";

/// Occurs in every key that the crate derives, and therefore in no name.
const RESERVED: &str = ":redlock-fifo:";

/// Follows the prefix in the keys of a replicated server's term record.
pub(crate) const TERM: &str = ":redlock-fifo:term";

/// A valid name and its four keys. The keys share one allocation, because every request builds its
/// own set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Resource {
    /// The keys, one after the other.
    keys: Box<str>,
    /// Where each key ends.
    ends: [usize; 4],
    /// Where the name starts and ends in the first key.
    name: (usize, usize),
}

impl Resource {
    /// Validates the name of a lock and derives its keys, which include `prefix`.
    pub(crate) fn lock(prefix: &str, name: &str) -> Result<Self, ErrorKind> {
        Self::new(prefix, name, "")
    }

    /// Like `lock`, but for a semaphore.
    pub(crate) fn semaphore(prefix: &str, name: &str) -> Result<Self, ErrorKind> {
        Self::new(prefix, name, SEMAPHORE)
    }

    fn new(prefix: &str, name: &str, kind: &str) -> Result<Self, ErrorKind> {
        let refuse = |reason| Err(ErrorKind::invalid(reason));
        if name.is_empty() {
            return refuse("the name is empty");
        }
        let length = prefix.len() + name.len();
        if length > MAX_NAME {
            return refuse("the name is longer than 16 KiB, with its prefix");
        }
        let suffixes: usize = SUFFIXES.iter().map(|suffix| suffix.len()).sum();
        let mut keys =
            String::with_capacity(4 * (length + kind.len()) + 2 * SUFFIXES.len() + suffixes);
        keys.push_str(prefix);
        keys.push_str(name);
        let (open, close) = match tag(&keys) {
            // `{R}` would share the queue of `R`, so a vote for `R` could go to a waiter for `{R}`.
            Some(tag) if tag.len() + 2 == length => {
                return refuse(
                    "the name is only a hash tag; remove the braces, or add text outside them",
                );
            }
            Some(_) => ("", ""),
            None if keys.contains(['{', '}']) => {
                return refuse(
                    "the name has a brace but no hash tag; remove it, or put text between two braces",
                );
            }
            None => ("{", "}"),
        };
        if keys.contains(RESERVED) {
            return refuse("the name contains `:redlock-fifo:`, which is reserved");
        }
        keys.push_str(kind);
        let (name, length) = ((prefix.len(), length), keys.len());
        let mut ends = [length; 4];
        for (end, suffix) in ends[1..].iter_mut().zip(SUFFIXES) {
            keys.push_str(open);
            keys.extend_from_within(..length);
            keys.push_str(close);
            keys.push_str(suffix);
            *end = keys.len();
        }
        Ok(Self {
            keys: keys.into(),
            ends,
            name,
        })
    }

    /// The name as the user gave it.
    pub(crate) fn name(&self) -> &str {
        &self.keys[self.name.0..self.name.1]
    }

    /// The keys in the order that the scripts expect: lock, queue, waiters, counter.
    pub(crate) fn keys(&self) -> [&str; 4] {
        let [lock, queue, waiters, counter] = self.ends;
        [0..lock, lock..queue, queue..waiters, waiters..counter].map(|key| &self.keys[key])
    }

    pub(crate) fn is_semaphore(&self) -> bool {
        self.name.1 < self.ends[0]
    }
}

/// The first key determines the others, so it is enough to hash that.
impl Hash for Resource {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(&self.keys.as_bytes()[..self.ends[0]]);
    }
}

/// The key of the counter that all names share on a single node.
pub(crate) fn shared_counter(prefix: &str) -> String {
    format!("{prefix}{}", SUFFIXES[2])
}

/// The keys of a replicated server's term record; see `term.lua`.
pub(crate) fn term_keys(prefix: &str) -> [String; 5] {
    ["", ":ends", ":serials", ":stamps", ":awaited"].map(|set| format!("{prefix}{TERM}{set}"))
}

/// A key's Redis Cluster hash tag: the text between the first `{` and the next `}`, unless it is
/// empty.
pub(crate) fn tag(key: &str) -> Option<&str> {
    let (_, rest) = key.split_once('{')?;
    let (tag, _) = rest.split_once('}')?;
    (!tag.is_empty()).then_some(tag)
}

/// The first key of the lock or semaphore that `key` belongs to, and the index of `key` among its
/// four keys.
#[cfg(feature = "test-util")]
pub(crate) fn owner_of(key: &str) -> (&str, usize) {
    let stem = |(index, suffix)| Some((key.strip_suffix(suffix)?, index));
    match (1..).zip(SUFFIXES).find_map(stem) {
        Some((stem, index)) => (
            tag(stem)
                .filter(|tag| tag.len() + 2 == stem.len())
                .unwrap_or(stem),
            index,
        ),
        None => (key, 0),
    }
}

/// Whether `prefix` itself contains a hash tag.
pub(crate) fn has_tag(prefix: &str) -> bool {
    tag(prefix).is_some()
}

#[cfg(test)]
mod tests {
    use proptest::{prop_assert, prop_assume, proptest};

    use super::*;

    #[test]
    fn derived_keys_share_the_hash_slot_of_the_name() {
        let plain = Resource::lock("", "invoice:42").expect("valid");
        assert_eq!(plain.keys()[0], "invoice:42");
        assert!(
            plain.keys()[1..]
                .iter()
                .all(|key| tag(key) == Some("invoice:42"))
        );

        let tagged = Resource::lock("app:", "{tenant}:a").expect("valid");
        assert_eq!(tagged.keys()[0], "app:{tenant}:a");
        assert!(
            tagged.keys()[1..]
                .iter()
                .all(|key| tag(key) == Some("tenant"))
        );
        assert_eq!(tagged.keys()[3], "app:{tenant}:a:redlock-fifo:seq");
    }

    proptest! {
        // With a shared key, one resource's vote could pass to a waiter for the other.
        #[test]
        fn s1_no_two_resources_share_a_key(
            one in "[{}ab]{1,4}(:redlock-fifo:(queue|waiters|seq))?",
            other in "[{}ab]{1,4}(:redlock-fifo:(queue|waiters|seq))?",
        ) {
            for other in [other, format!("{{{one}}}"), format!("{one}:redlock-fifo:seq")] {
                prop_assume!(one != other);
                if let (Ok(one), Ok(other)) = (Resource::lock("", &one), Resource::lock("", &other)) {
                    prop_assert!(one.keys().iter().all(|key| !other.keys().contains(key)));
                }
            }
        }
    }

    #[test]
    fn names_that_would_leave_their_hash_slot_or_collide_are_refused() {
        let refused = |name: &str| Resource::lock("", name).expect_err(name).to_string();
        assert!(refused("").contains("empty"));
        for name in ["{", "a{b", "a}b", "a{}b", "}{"] {
            assert!(refused(name).contains("no hash tag"), "{name}");
        }
        assert!(refused("{a}").contains("only a hash tag"));
        let prefixed = Resource::lock("{a", "}");
        assert!(prefixed.is_err_and(|error| error.to_string().contains("only a hash tag")));
        assert!(Resource::lock("", "{a}b").is_ok() && Resource::lock("b", "{a}").is_ok());
        assert!(refused("{a}:redlock-fifo:queue").contains("reserved"));
        assert!(refused(&"x".repeat(MAX_NAME + 1)).contains("longer"));
        assert!(Resource::lock("", &"x".repeat(MAX_NAME)).is_ok());
        assert!(Resource::lock("", "a__5").is_ok());
    }
}
