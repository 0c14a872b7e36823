//! The quickstart serves its callers in order, in memory and on real servers.

use std::process::Command;

use test_support::{example, servers, urls};

#[track_caller]
fn assert_serves_in_order(quickstart: &mut Command) {
    let output = quickstart.output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}");

    let holders = text
        .lines()
        .filter_map(|line| Some(line.split_once(" has the lock")?.0));
    assert_eq!(
        Vec::from_iter(holders),
        ["Ann", "Ben", "Dan", "Eve"],
        "{text}"
    );
    for line in [
        "Ann is done",
        "Cleo hangs up",
        "Dan has failed",
        "Eve is done",
    ] {
        assert!(text.contains(line), "{text}");
    }
}

#[test]
fn in_memory() {
    assert_serves_in_order(&mut example("quickstart"));
}

#[test]
fn on_three_servers() {
    let servers = servers(3);
    assert_serves_in_order(example("quickstart").env("LOCK_NODES", urls(&servers).join(",")));
}
