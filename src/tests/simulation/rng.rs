//! The source of all randomness in a run: one seed.

use std::{cell::Cell, time::Duration};

use uuid::Uuid;

/// splitmix64: enough for choosing faults.
#[derive(Clone, Debug)]
pub(super) struct SeededRng(u64);

impl SeededRng {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x2545_f491_4f6c_dd1d))
    }

    /// Starts an independent stream of numbers.
    pub(super) fn fork(&mut self) -> Self {
        Self(self.next())
    }

    /// A number below `bound`, or zero if `bound` is zero.
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }

    /// A number from `least` to `most`, both included.
    pub(super) fn between(&mut self, least: u64, most: u64) -> u64 {
        least + self.below(most.saturating_sub(least) + 1)
    }

    /// An index into a list of `length` items.
    pub(super) fn index(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }

    /// Returns true with a probability of `percent`.
    pub(super) fn is(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())]
    }

    /// What `pick` would return, without using up a number.
    pub(super) fn peek<T: Copy>(&self, choices: &[T]) -> T {
        self.clone().pick(choices)
    }

    /// Picks one of the choices, with a probability in proportion to its weight.
    pub(super) fn pick_weighted<T: Copy>(&mut self, choices: &[(T, u64)]) -> T {
        let total = choices.iter().map(|(_, weight)| weight).sum();
        let mut drawn = self.below(total);

        for &(choice, weight) in choices {
            if drawn < weight {
                return choice;
            }
            drawn -= weight;
        }
        panic!("no choice has any weight");
    }

    /// A duration of up to `most` milliseconds.
    pub(super) fn millis(&mut self, most: u64) -> Duration {
        Duration::from_millis(self.below(most + 1))
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

thread_local! {
    /// The state of the generator of uuids.
    static UUIDS: Cell<u64> = const { Cell::new(0) };
    /// The call that is being polled. It is written into the uuids drawn meanwhile, so that a
    /// holder id on a node identifies its call.
    pub(super) static CALL: Cell<u16> = const { Cell::new(0) };
}

/// Derives this thread's uuids from `seed` from now on.
pub(in crate::tests) fn seed_uuids(seed: u64) {
    UUIDS.set(seed ^ 0x5851_f42d_4c95_7f2d);
    crate::runtime::SOURCE.set(Some(draw_uuid));
}

/// A random uuid whose second group of digits is the number of the current call.
fn draw_uuid() -> Uuid {
    let mut rng = SeededRng(UUIDS.get());
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&rng.next().to_be_bytes());
    bytes[8..].copy_from_slice(&rng.next().to_be_bytes());
    UUIDS.set(rng.0);

    bytes[4..6].copy_from_slice(&CALL.get().to_be_bytes());
    uuid::Builder::from_random_bytes(bytes).into_uuid()
}

/// The call that a holder id was drawn for. All requests of a `lock_all` name its first call.
pub(super) fn call_of(id: &str) -> Option<u16> {
    let second_group = id.get(9..13)?;
    u16::from_str_radix(second_group, 16).ok()
}
