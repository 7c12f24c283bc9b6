//! Generates the list in `docs/commands.md` and `tests/commands.txt` from the command-line definition.
//! `tests/scripts/check-docs` uses the latter to check the commands in the docs. The test here compares both
//! files, and writes them with `MUSTER_BLESS=1`.

use std::fmt::Write;
use std::path::Path;

use clap::{Arg, Command};
use muster_sys::edge::fs;

/// The Markdown table of commands for `docs/commands.md`.
fn generated() -> String {
    let root = crate::cli::command();
    let mut text = String::from("| command | what it does |\n|---|---|\n");
    for command in root.get_subcommands().filter(|command| !command.is_hide_set()) {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let first = about.split_once(". ").map_or(about.as_str(), |(first, _)| first);
        let parts = command.get_subcommands().filter(|inner| !inner.is_hide_set());
        let parts: Vec<&str> = parts.map(Command::get_name).collect();
        let name = [&[command.get_name()][..], parts.get(..1).unwrap_or_default()].concat().join(" ");
        let more: String = parts.iter().skip(1).map(|part| format!(", `{part}`")).collect();
        let _ = writeln!(text, "| `muster {name}`{more} | {} |", first.trim_end_matches('.'));
    }
    text
}

/// The arguments of each command, one line each: flags, `=` after those with a value, and `VALUE` for a
/// positional argument. The first line has the global flags.
fn grammar() -> String {
    let root = crate::cli::command();
    let mut commands = vec![("muster".to_owned(), &root)];
    collect(&root, "muster", &mut commands);
    let settings: Vec<_> = root.get_arguments().filter_map(Arg::get_long).collect();
    let mut text = String::new();
    for (path, command) in &commands {
        text.push_str(path);
        let own =
            |arg: &&Arg| path == "muster" || arg.get_long().is_none_or(|long| !settings.contains(&long));
        for arg in command.get_arguments().filter(own) {
            let value = if arg.get_action().takes_values() { "=" } else { "" };
            let long = arg.get_long().map(|long| format!("--{long}{value}"));
            let short = arg.get_short().map(|short| format!("-{short}{value}"));
            let names = [short, long].into_iter().flatten().collect::<Vec<_>>();
            let _ = write!(text, " {}", if names.is_empty() { "VALUE".to_owned() } else { names.join(" ") });
        }
        for flag in command.get_subcommands().filter_map(Command::get_long_flag) {
            let _ = write!(text, " --{flag}");
        }
        text.push('\n');
    }
    text
}

/// Collects the runnable commands, each with its full name.
fn collect<'a>(command: &'a Command, path: &str, into: &mut Vec<(String, &'a Command)>) {
    for inner in command.get_subcommands() {
        let path = format!("{path} {}", inner.get_name());
        if inner.has_subcommands() {
            if !inner.is_subcommand_required_set() {
                into.push((path.clone(), inner));
            }
            collect(inner, &path, into);
        } else {
            into.push((path, inner));
        }
    }
}

#[test]
fn the_page_of_commands_is_what_the_program_takes() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    muster_sys::manual::assert_section("commands.md", "commands", &generated());
    let path = root.join("tests/commands.txt");
    if std::env::var_os("MUSTER_BLESS").is_some() {
        fs::write_volatile(&path, grammar().as_bytes(), 0o644).unwrap();
    }
    assert!(
        fs::read_text(&path).unwrap() == Some(grammar()),
        "tests/commands.txt is not generated; run with MUSTER_BLESS=1"
    );
}
