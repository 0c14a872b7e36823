//! Imports run downward only, and few files may do what is dangerous.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The layers, from top to bottom. Modules in one layer do not import each other.
const LAYERS: &[&[&str]] = &[
    &["client"],
    &["admin"],
    &["lock"],
    &["driver", "testing"],
    &["node"],
    &["telemetry"],
    &["health", "settings"],
    &["runtime"],
    // The core imports no node, no clock, no telemetry, and nothing from tokio.
    &["proto"],
    &["error"],
];

fn layer(module: &str) -> usize {
    let found = LAYERS.iter().position(|layer| layer.contains(&module));
    found.unwrap_or_else(|| panic!("{module} has no layer"))
}

fn sources() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../src");
    let (mut found, mut folders) = (Vec::new(), vec![root.clone()]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path: PathBuf = entry.unwrap().path();
            // The program is another crate, which sees only what is public.
            if path == root.join("bin") {
                continue;
            }
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let name = path.strip_prefix(&root).unwrap().to_string_lossy().into_owned();
                // Tests may use what they like.
                if name.contains("tests/") {
                    continue;
                }
                let text = fs::read_to_string(&path).unwrap();
                // Comments may name anything.
                let code = text.split("\nmod tests {").next().unwrap().lines();
                let code: Vec<_> =
                    code.filter(|line| !line.trim_start().starts_with("//")).collect();
                found.push((name, code.join("\n")));
            }
        }
    }
    found
}

/// The modules that a file names in its `use crate::` lines and paths.
fn imports(text: &str) -> Vec<String> {
    let mut modules = Vec::new();
    for (at, _) in text.match_indices("crate::") {
        let rest = &text[at + "crate::".len()..];
        if let Some(list) = rest.strip_prefix('{') {
            let (mut depth, mut word) = (0, String::new());
            for letter in list.chars() {
                match letter {
                    '{' => depth += 1,
                    '}' if depth == 0 => break,
                    '}' => depth -= 1,
                    ',' if depth == 0 => modules.push(std::mem::take(&mut word)),
                    _ if depth == 0 => word.push(letter),
                    _ => {}
                }
            }
            modules.push(word);
        } else {
            modules.push(rest.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect());
        }
    }
    let first = |path: &String| path.trim().split("::").next().unwrap_or_default().to_owned();
    modules.iter().map(first).filter(|module| !module.is_empty()).collect()
}

#[test]
fn imports_run_downward_only() {
    for (file, text) in sources() {
        let module = file.split(['/', '.']).next().unwrap();
        if module == "lib" {
            continue;
        }
        for import in imports(&text) {
            assert!(module == import || layer(&import) > layer(module), "{file} imports {import}");
        }
    }
}

#[test]
fn only_the_nodes_name_the_redis_crate() {
    for (file, text) in sources() {
        let allowed = file.starts_with("node/")
            || file.starts_with("testing/")
            || file == "client/builder.rs";
        let names = text.contains("use redis::") || text.contains("redis::aio");
        assert!(allowed || !names, "{file} names the redis crate");
    }
}

/// The core only makes decisions, so it runs without a runtime.
#[test]
fn the_core_waits_for_nothing_locks_nothing_and_reads_no_clock() {
    let core = ["proto/", "settings.rs"];
    for (file, text) in sources() {
        if core.iter().any(|of| file.starts_with(of)) {
            for outside in ["tokio", "tracing", "Mutex", "Atomic", "async", "SystemTime", "Instant"]
            {
                assert!(!text.contains(outside), "{file} names {outside}");
            }
        }
    }
}

#[test]
fn few_files_spawn() {
    let spawners = [
        "lock/acquisition.rs",
        "admin.rs",
        "driver/mod.rs",
        "node/transport.rs",
        "node/supervisor.rs",
        "node/discovery.rs",
        "testing/mod.rs",
    ];
    for (file, text) in sources() {
        let allowed = file == "runtime.rs" || file == "testing/network.rs";
        assert!(allowed || !text.contains("tokio::spawn("), "{file} spawns");
        assert!(allowed || spawners.contains(&&*file) || !text.contains("spawn("), "{file} spawns");
    }
}
