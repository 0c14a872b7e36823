//! The tests that need the inside of the crate. `tests/README.md` says what each family proves.

mod model;
mod reconnects;
mod scripts;
mod simulation;

/// The value of a lock key while readers have its votes.
const SHARED: &str = "redlock-fifo:shared";
