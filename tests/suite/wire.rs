//! The page of the wire protocol says of the scripts what they say themselves.

const PAGE: &str = include_str!("../../src/docs/wire.md");

macro_rules! scripts {
    ($($name:literal),*) => {
        [$(($name, include_str!(concat!("../../src/scripts/", $name, ".lua")))),*]
    };
}

fn scripts() -> [(&'static str, &'static str); 14] {
    scripts![
        "basics",
        "votes",
        "settle",
        "enqueue",
        "enqueue_uncontended",
        "enqueue_contended",
        "extend",
        "release",
        "release_uncontended",
        "release_contended",
        "inspect",
        "resources",
        "take_away",
        "handshake"
    ]
}

#[test]
fn the_page_has_each_script_as_its_header_describes_it() {
    let scripts = scripts();
    let blocks = PAGE.split("\n```text\n").skip(1);
    let blocks: Vec<&str> = blocks.map(|rest| rest.split("\n```\n").next().unwrap()).collect();
    assert_eq!(blocks.len(), scripts.len() + 1, "the message comes last");
    for ((name, script), block) in scripts.into_iter().zip(&blocks) {
        let header = script.lines().map_while(|line| line.strip_prefix("--"));
        let header: Vec<&str> = header.map(|line| line.strip_prefix(' ').unwrap_or(line)).collect();
        assert_eq!(*block, header.join("\n"), "{name}");
    }
}

#[test]
fn no_script_changes_without_a_new_version_on_the_page() {
    let lines = scripts().into_iter().flat_map(|(_, script)| script.lines()).map(str::trim);
    let code = lines.filter(|line| !line.starts_with("--")).flat_map(str::bytes);
    // FNV-1a, since the standard hasher may differ between releases of Rust.
    let hash =
        code.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    assert!(
        PAGE.contains(&format!("| `{hash:08x}` |")),
        "add a version with the fingerprint {hash:08x}"
    );
}
