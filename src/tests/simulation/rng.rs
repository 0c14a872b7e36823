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

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }

    pub(super) fn between(&mut self, least: u64, most: u64) -> u64 {
        least + self.below(most.saturating_sub(least) + 1)
    }

    /// Returns true with a probability of `of_hundred` percent.
    pub(super) fn is(&mut self, of_hundred: u64) -> bool {
        self.below(100) < of_hundred
    }

    pub(super) fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len() as u64) as usize]
    }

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
    static UUIDS: Cell<u64> = const { Cell::new(0) };
    /// The call that is being polled. It is written into the uuids drawn meanwhile, so that a
    /// holder id on a node identifies its call.
    pub(super) static CALL: Cell<u16> = const { Cell::new(0) };
}

/// Derives this thread's uuids from `seed` from now on.
pub(in crate::tests) fn seed_uuids(seed: u64) {
    UUIDS.set(seed ^ 0x5851_f42d_4c95_7f2d);
    crate::runtime::SOURCE.set(Some(draw));
}

fn draw() -> Uuid {
    let mut rng = SeededRng(UUIDS.get());
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&rng.next().to_be_bytes());
    bytes[8..].copy_from_slice(&rng.next().to_be_bytes());
    bytes[4..6].copy_from_slice(&CALL.get().to_be_bytes());
    UUIDS.set(rng.0);
    uuid::Builder::from_random_bytes(bytes).into_uuid()
}

/// The call that a holder id was drawn for. All requests of a `lock_all` name its first call.
pub(super) fn call_of(id: &str) -> Option<u16> {
    u16::from_str_radix(id.get(9..13)?, 16).ok()
}
