//! Runs the tests at the end of the recipes' files.
//!
//! With `test = true` on the example instead, Cargo would not build the program that `all.rs` runs.

#![allow(dead_code, reason = "only the program runs the demos")]

#[path = "../billing.rs"]
mod billing;
#[path = "../cache_fill.rs"]
mod cache_fill;
#[path = "../long_job.rs"]
mod long_job;
#[path = "../payment.rs"]
mod payment;
#[path = "../stage.rs"]
mod stage;
#[path = "../transfer.rs"]
mod transfer;
