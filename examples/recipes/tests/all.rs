//! Each recipe asserts its own outcome, in memory and on real servers.

use test_support::{example, servers, urls};

#[test]
fn in_memory() {
    let status = example("recipes").arg("all").status();
    assert!(status.unwrap().success());
}

#[test]
fn on_three_servers() {
    let servers = servers(3);
    let nodes = urls(&servers).join(",");
    let status = example("recipes")
        .arg("all")
        .env("LOCK_NODES", nodes)
        .status();
    assert!(status.unwrap().success());
}
