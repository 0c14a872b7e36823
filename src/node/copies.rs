//! Detects a second copy of this process, such as a restored virtual machine snapshot.
//!
//! Both copies have the same client id, and so the same channel. Each handshake publishes a random greeting on that
//! channel. A greeting that this client did not send must come from a copy.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
};

use crate::runtime::rng::Rng;

/// The prefix of every greeting.
pub(super) const GREETING: &str = "greeting ";

/// How many greetings are remembered. A server delivers them within moments.
const MOST: usize = 1000;

/// The greetings that this client sent recently.
#[derive(Debug, Default)]
pub(crate) struct Copies(Mutex<VecDeque<String>>);

impl Copies {
    /// Generates and records a greeting. It must be fresh, since a copy knows every value generated earlier.
    pub(super) fn greeting(&self) -> String {
        let greeting = format!("{GREETING}{}", Rng.uuid());
        let mut sent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        sent.truncate(MOST - 1);
        sent.push_front(greeting.clone());
        greeting
    }

    /// Whether a received greeting came from another copy.
    pub(super) fn is_from_copy(&self, greeting: &str) -> bool {
        let sent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        !sent.iter().any(|own| own == greeting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_copy_is_told_by_what_this_one_has_not_sent() {
        let copies = Copies::default();
        let own = copies.greeting();
        assert!(!copies.is_from_copy(&own));
        assert!(copies.is_from_copy("another"));
    }
}
