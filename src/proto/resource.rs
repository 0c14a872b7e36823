//! The name of a lock or semaphore, and the keys that it has on every node.
//!
//! All keys of a resource must be in one hash slot, and no name may collide with a derived key of
//! another resource. The constructor refuses names that break this.

use std::hash::{Hash, Hasher};

use crate::error::ErrorKind;

/// The longest name of a resource, in bytes, prefix included: 16 KiB.
pub(crate) const MAX_NAME: usize = 16 * 1024;

const QUEUE: &str = ":redlock-fifo:queue";
const WAITERS: &str = ":redlock-fifo:waiters";
const COUNTER: &str = ":redlock-fifo:seq";

/// What ends the keys that are derived from a resource's first key, in the order of the scripts.
const SUFFIXES: [&str; 3] = [QUEUE, WAITERS, COUNTER];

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
    /// Where the name starts in the first key.
    name_start: usize,
    /// Where the name ends in the first key.
    name_end: usize,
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

    /// Builds the keys. The first one is the prefix, the name and `kind_suffix`.
    fn new(prefix: &str, name: &str, kind_suffix: &str) -> Result<Self, ErrorKind> {
        if name.is_empty() {
            return Err(ErrorKind::invalid("the name is empty"));
        }
        let name_end = prefix.len() + name.len();
        if name_end > MAX_NAME {
            return Err(ErrorKind::invalid(
                "the name is longer than 16 KiB, with its prefix",
            ));
        }

        let first_key_end = name_end + kind_suffix.len();
        let derived_length = |suffix: &str| "{}".len() + first_key_end + suffix.len();
        let capacity = first_key_end + SUFFIXES.map(derived_length).iter().sum::<usize>();
        let mut keys = String::with_capacity(capacity);

        keys.push_str(prefix);
        keys.push_str(name);
        check_name(&keys).map_err(ErrorKind::invalid)?;
        let needs_tag = !has_tag(&keys);
        keys.push_str(kind_suffix);

        // A derived key gets the first key as its hash tag, unless that already has one.
        let [queue_end, waiters_end, counter_end] = SUFFIXES.map(|suffix| {
            if needs_tag {
                keys.push('{');
            }
            keys.extend_from_within(..first_key_end);
            if needs_tag {
                keys.push('}');
            }
            keys.push_str(suffix);
            keys.len()
        });

        Ok(Self {
            keys: keys.into(),
            ends: [first_key_end, queue_end, waiters_end, counter_end],
            name_start: prefix.len(),
            name_end,
        })
    }

    /// The name as the user gave it.
    pub(crate) fn name(&self) -> &str {
        &self.keys[self.name_start..self.name_end]
    }

    /// The keys in the order that the scripts expect: lock, queue, waiters, counter.
    pub(crate) fn keys(&self) -> [&str; 4] {
        let [lock, queue, waiters, counter] = self.ends;
        [0..lock, lock..queue, queue..waiters, waiters..counter].map(|key| &self.keys[key])
    }

    pub(crate) fn is_semaphore(&self) -> bool {
        self.name_end < self.first_key().len()
    }

    fn first_key(&self) -> &str {
        let [end, ..] = self.ends;
        &self.keys[..end]
    }
}

/// The first key determines the others, so it is enough to hash that.
impl Hash for Resource {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(self.first_key().as_bytes());
    }
}

/// Checks that the keys derived from a name, prefix included, can share its hash slot and are no
/// other resource's keys.
fn check_name(name: &str) -> Result<(), &'static str> {
    // `{R}` would share the queue of `R`, so a vote for `R` could go to a waiter for `{R}`.
    if only_tag(name).is_some() {
        return Err("the name is only a hash tag; remove the braces, or add text outside them");
    }
    if !has_tag(name) && name.contains(['{', '}']) {
        return Err(
            "the name has a brace but no hash tag; remove it, or put text between two braces",
        );
    }
    if name.contains(RESERVED) {
        return Err("the name contains `:redlock-fifo:`, which is reserved");
    }
    Ok(())
}

/// The key of the counter that all names share on a single node.
pub(crate) fn shared_counter(prefix: &str) -> String {
    [prefix, COUNTER].concat()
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
    for (index, suffix) in (1..).zip(SUFFIXES) {
        if let Some(stem) = key.strip_suffix(suffix) {
            return (only_tag(stem).unwrap_or(stem), index);
        }
    }
    (key, 0)
}

/// The hash tag of `text`, if there is nothing outside its braces.
fn only_tag(text: &str) -> Option<&str> {
    tag(text).filter(|tag| tag.len() + "{}".len() == text.len())
}

pub(crate) fn has_tag(key: &str) -> bool {
    tag(key).is_some()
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
