//! Helpers for the tests that compare generated files, such as the manual's pages, with the source code.
//!
//! These files have other readers, so they cannot be insta's snapshots. The same variable rewrites both:
//! `INSTA_UPDATE=always`.

use std::path::{Path, PathBuf};

use crate::edge::fs;

fn in_repository(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file)
}

/// Checks that this file of the repository has the text `wanted`, or rewrites it.
#[track_caller]
pub fn assert_file(file: &str, wanted: &str) {
    let path = in_repository(file);
    let text = fs::read_text(&path).unwrap().unwrap_or_default();
    if text == wanted {
        return;
    }

    let first = text.lines().zip(wanted.lines()).find(|(old, new)| old != new);
    assert!(
        std::env::var_os("INSTA_UPDATE").is_some_and(|mode| mode == "always"),
        "{file} is outdated: run the test with INSTA_UPDATE=always. First difference (old, new): {first:?}"
    );
    fs::write_volatile(&path, wanted.as_bytes(), 0o644).unwrap();
}

/// As [`assert_file`], for the part of a page between the HTML comments `NAME: begin` and `NAME: end`.
#[track_caller]
pub fn assert_section(page: &str, name: &str, wanted: &str) {
    let file = format!("docs/{page}");
    let text = fs::read_text(&in_repository(&file)).unwrap().unwrap_or_default();
    let open = format!("<!-- {name}: begin (generated) -->\n");
    let begin = text.find(&open).unwrap_or_else(|| panic!("{name} has no beginning")) + open.len();
    let end = text.find(&format!("<!-- {name}: end -->\n")).expect("the table's end");
    assert_file(&file, &[&text[..begin], wanted, &text[end..]].concat());
}

/// The source files of every crate of the agent, except the table of rules: tests search them for each rule's use.
pub fn sources() -> Vec<PathBuf> {
    let agent = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let below = std::fs::read_dir(agent).unwrap().map(|entry| entry.unwrap().path());

    let mut files = Vec::new();
    for package in below.chain([agent.to_owned()]).filter(|path| path.join("Cargo.toml").is_file()) {
        collect_sources(&package.join("src"), &mut files);
    }
    files
}

fn collect_sources(directory: &Path, into: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if entry.is_dir() {
            collect_sources(&entry, into);
        } else if entry.extension().is_some_and(|end| end == "rs") && !entry.ends_with("rule/table.rs") {
            into.push(entry);
        }
    }
}
