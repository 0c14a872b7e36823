//! The manual reads the same in the repository and in rustdoc, and its recipes match their
//! programs.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

fn path(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(relative)
}

fn read(relative: &str) -> String {
    fs::read_to_string(path(relative)).unwrap()
}

/// The stem and text of each file in `folder` that has this extension.
fn files(folder: &str, extension: &str) -> Vec<(String, String)> {
    let files = fs::read_dir(path(folder)).unwrap().filter_map(|entry| {
        let file = entry.unwrap().path();
        let name = file.file_name()?.to_str()?.strip_suffix(extension)?;
        Some((name.to_owned(), fs::read_to_string(&file).unwrap()))
    });
    files.collect()
}

fn pages() -> impl Iterator<Item = (String, String)> {
    files("src/docs", ".md")
        .into_iter()
        .filter(|(name, _)| name != "links")
}

/// The label and target of each `[label]: target` line.
fn definitions(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines()
        .filter_map(|line| line.strip_prefix('[')?.split_once("]: "))
}

/// Everything between `open` and `close`, outside of code blocks.
fn enclosed<'a>(text: &'a str, open: &'a str, close: char) -> impl Iterator<Item = &'a str> {
    let rests = text
        .split("```")
        .step_by(2)
        .flat_map(move |prose| prose.split(open).skip(1));
    rests.filter_map(move |rest| rest.split(close).next())
}

fn has_heading(text: &str, anchor: &str) -> bool {
    let headings = text
        .lines()
        .filter_map(|line| line.strip_prefix('#')?.split_once(' '));
    headings
        .map(|(_, heading)| heading.to_lowercase().replace(' ', "-"))
        .any(|heading| {
            heading.replace(
                |letter: char| !letter.is_alphanumeric() && !"-_".contains(letter),
                "",
            ) == anchor
        })
}

#[test]
fn every_link_resolves_in_the_repository() {
    let others = [
        "README.md",
        ".github/CONTRIBUTING.md",
        ".github/SECURITY.md",
    ]
    .map(String::from);
    for page in pages()
        .map(|(name, _)| format!("src/docs/{name}.md"))
        .chain(others)
    {
        let text = read(&page);
        for label in enclosed(&text, "][", ']') {
            assert!(
                definitions(&text).any(|(defined, _)| defined == label),
                "{page} must define [{label}]"
            );
        }
        let targets =
            enclosed(&text, "](", ')').chain(definitions(&text).map(|(_, target)| target));
        for target in targets.filter(|target| !target.starts_with("https://")) {
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let file = if file.is_empty() {
                path(&page)
            } else {
                path(&page).with_file_name(file)
            };
            assert!(file.exists(), "{page}: {target} is not a file");
            let found =
                anchor.is_empty() || has_heading(&fs::read_to_string(file).unwrap(), anchor);
            assert!(found, "{page}: {target} is not a heading");
        }
    }
}

#[test]
fn rustdoc_has_a_replacement_for_every_link_to_a_file() {
    let mut needed = BTreeSet::new();
    for (name, text) in pages() {
        for target in enclosed(&text, "](", ')') {
            let portable = target.starts_with("https://") || target.starts_with('#');
            assert!(portable, "{name}: link to {target} as [text][label]");
        }
        let local = definitions(&text).filter(|(_, target)| !target.starts_with("https://"));
        needed.extend(local.map(|(label, _)| label.to_owned()));
    }
    let links = read("src/docs/links.md");
    let defined = definitions(&links)
        .map(|(label, _)| label.to_owned())
        .collect();
    let odd: Vec<_> = needed.symmetric_difference(&defined).collect();
    assert!(
        odd.is_empty(),
        "missing or unused in src/docs/links.md: {odd:?}"
    );
    assert_eq!(
        read("src/lib.rs").matches("\"docs/links.md\"").count(),
        pages().count()
    );
}

#[test]
fn code_blocks_name_their_language_and_hide_nothing() {
    let readme = ("README.md".to_owned(), read("README.md"));
    for (name, text) in pages().chain([readme]) {
        for block in text.split("```").skip(1).step_by(2) {
            let language = block.split([',', '\n']).next().unwrap();
            assert!(
                !["", "no_run", "ignore"].contains(&language),
                "{name}: no language:\n{block}"
            );
            let hides = block
                .lines()
                .any(|line| line.split_whitespace().next() == Some("#"));
            assert!(
                language != "rust" || !hides,
                "{name}: hidden lines:\n{block}"
            );
        }
    }
}

#[test]
fn the_contents_list_every_page_by_its_title() {
    let contents = read("src/docs/README.md");
    for (name, text) in pages().filter(|(name, _)| name != "README") {
        let title = text.lines().next().unwrap().strip_prefix("# ").unwrap();
        assert!(contents.contains(&format!("[{title}][{name}]")), "{name}");
    }
}

#[test]
fn each_recipe_shows_the_start_of_its_program() {
    let page = read("src/docs/recipes.md");
    let mut programs = 0;
    for (name, text) in files("examples/recipes", ".rs") {
        let Some((start, _)) = text.split_once("pub(crate) async fn demo") else {
            continue;
        };
        // Leave out the comments on the module and on `demo`.
        let code = start
            .split_once("\n\n")
            .unwrap()
            .1
            .rsplit_once("\n\n")
            .unwrap()
            .0;
        assert!(
            page.contains(&format!("```rust\n{code}\n```")),
            "recipes.md should show:\n{code}"
        );
        assert!(
            page.contains(&format!("--example recipes -- {name}`")),
            "no command for {name}"
        );
        programs += 1;
    }
    assert_eq!(
        page.matches("```rust").count(),
        programs,
        "a recipe has no program"
    );
}

/// Rustdoc compiles the blocks marked `rust`. Those marked `rs` are fragments, which it leaves alone.
#[test]
fn each_rust_block_of_the_readme_is_a_doctest_or_a_copy_of_tested_code() {
    let unindented = |code: &str| Vec::from_iter(code.lines().map(str::trim_start)).join("\n");
    let tested = unindented(&read("examples/recipes/tests/readme.rs"));

    for block in read("README.md").split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            ("sh" | "rust,no_run", _) => {}
            ("rs", code) => assert!(tested.contains(&unindented(code)), "not a copy:\n{code}"),
            _ => panic!("nothing compiles this block:\n{block}"),
        }
    }
}
