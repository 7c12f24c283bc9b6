//! Tests typical mistakes and their messages: `agent/testdata/config/mistakes.txt`.

use std::fmt::Write;

use muster_sys::edge::fs;

use super::{ConfigError, Env, Flags, load};

/// Characters that are invisible, or that an editor might change.
const SIGNS: [(&str, &str); 3] = [("{nbsp}", "\u{a0}"), ("{bom}", "\u{feff}"), ("{curly}", "\u{201d}")];
const MAIN: &str = "/etc/muster/muster.toml";

/// The messages for the files and variables of one case.
fn said(case: &str) -> Vec<String> {
    let root = tempfile::tempdir().unwrap();
    let (mut env, mut files) = (Vec::new(), vec![(MAIN, String::new())]);
    for line in case.lines() {
        if let Some(variable) = line.strip_prefix("$ ") {
            env.push(variable.split_once('=').expect("a variable and its value"));
        } else if let Some(path) = line.strip_prefix("@ ") {
            files.push((path, String::new()));
        } else {
            let text = SIGNS.iter().fold(line.to_owned(), |line, (name, sign)| line.replace(name, sign));
            files.last_mut().unwrap().1 += &(text + "\n");
        }
    }
    // Provide a token in the machine's own place, so that the case shows only its own mistake.
    files.push(("/var/lib/muster/token", "0123456789abcdef-of-this-test\n".to_owned()));
    for (path, text) in files.iter().filter(|(_, text)| !text.is_empty()) {
        let path = root.path().join(path.trim_start_matches('/'));
        fs::create_directory(path.parent().unwrap(), 0o755).unwrap();
        fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
    }
    match load(root.path(), &Env::of(&env), &Flags::default()) {
        Ok(loaded) => panic!("{case:?} is taken; notes: {:?}", loaded.notes),
        Err(errors) => errors.problems.iter().map(ConfigError::line).collect(),
    }
}

#[test]
fn mistakes() {
    let mut cases = include_str!("../../testdata/config/mistakes.txt").split("\n== ");
    let mut now = cases.next().unwrap().to_owned();
    for case in cases {
        let (title, rest) = case.split_once('\n').unwrap();
        let input: Vec<&str> =
            rest.lines().filter(|line| !line.starts_with("=> ") && !line.is_empty()).collect();
        let _ = write!(now, "\n== {title}\n{}", input.join("\n"));
        for line in said(&input.join("\n")) {
            let _ = write!(now, "\n=> {line}");
        }
        now.push('\n');
    }
    muster_sys::manual::assert_file("agent/testdata/config/mistakes.txt", &now);
}
