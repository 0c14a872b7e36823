//! The sources of time, randomness and tasks. The simulation replaces them with its own.

pub(crate) mod clock;
pub(crate) mod rng;
pub(crate) mod task;
