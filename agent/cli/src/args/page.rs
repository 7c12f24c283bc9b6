//! Generates the list in `docs/commands.md` and `tests/commands.txt` from the command-line definition.
//! `tests/scripts/check-docs` uses the latter to check the commands in the docs.

use std::fmt::Write;

use clap::{Arg, Command};
use muster_sys::manual;

/// The Markdown table of commands for `docs/commands.md`.
fn render_command_table() -> String {
    let root = crate::command();
    let mut text = String::from("| command | what it does |\n|---|---|\n");
    for command in root.get_subcommands().filter(|command| !command.is_hide_set()) {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        let summary = about.split_once(". ").map_or(about.as_str(), |(first, _)| first);
        let subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
        let subcommands: Vec<&str> = subcommands.map(Command::get_name).collect();
        // Only the first subcommand is written in full: `muster backup now`, `save`, `list`
        let names = format!("muster {} {}", command.get_name(), subcommands.join("`, `"));
        let _ = writeln!(text, "| `{}` | {} |", names.trim_end(), summary.trim_end_matches('.'));
    }
    text
}

/// The arguments of each command, one line each: flags, `=` after those with a value, and `VALUE` for a
/// positional argument. The first line has the global flags.
fn render_grammar() -> String {
    let root = crate::command();
    let mut commands = vec![("muster".to_owned(), &root)];
    collect(&root, "muster", &mut commands);
    let global_flags: Vec<_> = root.get_arguments().filter_map(Arg::get_long).collect();
    let mut text = String::new();
    for (path, command) in &commands {
        text.push_str(path);
        let is_listed =
            |arg: &&Arg| path == "muster" || arg.get_long().is_none_or(|long| !global_flags.contains(&long));
        for arg in command.get_arguments().filter(is_listed) {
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
    for subcommand in command.get_subcommands() {
        let path = format!("{path} {}", subcommand.get_name());
        if !subcommand.has_subcommands() || !subcommand.is_subcommand_required_set() {
            into.push((path.clone(), subcommand));
        }
        collect(subcommand, &path, into);
    }
}

#[test]
fn the_page_of_commands_is_what_the_program_takes() {
    manual::assert_section("commands.md", "commands", &render_command_table());
    manual::assert_file("tests/commands.txt", &render_grammar());
}
