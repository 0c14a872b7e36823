//! Each recipe asserts its own outcome, in memory and on real servers.

use std::process::Command;

use test_support::{example, servers, urls};

#[track_caller]
fn assert_all_pass(recipes: &mut Command) {
    let output = recipes.arg("all").output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{printed}{errors}");
}

#[test]
fn in_memory() {
    assert_all_pass(&mut example("recipes"));
}

#[test]
fn on_three_servers() {
    let servers = servers(3);
    assert_all_pass(example("recipes").env("LOCK_NODES", urls(&servers).join(",")));
}
