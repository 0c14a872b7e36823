//! The tests that need the inside of the crate. `tests/README.md` says what each family proves.

mod conformance;
mod model;
mod simulation;
