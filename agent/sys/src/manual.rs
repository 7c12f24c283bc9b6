//! Helpers for the tests that compare the manual's pages with the source code.

use std::path::{Path, PathBuf};

use crate::edge::fs;

/// Checks that the page has `wanted` between the HTML comments `NAME: begin` and `NAME: end`. If `MUSTER_BLESS` is
/// set, it writes `wanted` there instead.
pub fn assert_section(page: &str, name: &str, wanted: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(page);
    let text = fs::read_text(&path).unwrap().unwrap_or_default();
    let open = format!("<!-- {name}: begin (generated) -->\n");
    let begin = text.find(&open).unwrap_or_else(|| panic!("{name} has no beginning")) + open.len();
    let end = text.find(&format!("<!-- {name}: end -->\n")).expect("the table's end");
    if std::env::var_os("MUSTER_BLESS").is_some() {
        let new = format!("{}{wanted}{}", &text[..begin], &text[end..]);
        fs::write_volatile(&path, new.as_bytes(), 0o644).unwrap();
        return;
    }
    assert!(
        text[begin..end] == *wanted,
        "{name} of docs/{page} is not generated; run the test with MUSTER_BLESS=1"
    );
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
