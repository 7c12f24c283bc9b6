//! Printing that survives a closed or full output, so that a command never panics halfway through a change.
//! The crate's `print!` macros end here. Output can also be captured, diverted to standard error, or have its file
//! paths replaced, and control characters are always removed.

use std::fmt::Arguments;
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};

use muster_core::types::lock;
use muster_sys::edge::os;

use super::advice::recommends_command;

static FIRST_WRITE_ERROR: OnceLock<String> = OnceLock::new();
static IS_STDOUT_ONLY_FOR_JSON: AtomicBool = AtomicBool::new(false);
static HAS_RECOMMENDED_COMMAND: AtomicBool = AtomicBool::new(false);
/// Local paths, each with the name that messages show instead, such as an uploaded file's path on the workstation.
static SHOWN_FILE_NAMES: Mutex<Vec<(String, String)>> = Mutex::new(Vec::new());
static CAPTURED_STDOUT: Mutex<Option<String>> = Mutex::new(None);

/// Prints to standard output, if it can.
pub fn say(text: Arguments<'_>, end: &str) {
    let text = prepare(text);
    if IS_STDOUT_ONLY_FOR_JSON.load(Ordering::Relaxed) {
        let _ = write(&mut io::stderr().lock(), format_args!("{text}"), end);
    } else {
        write_stdout(&text, end);
    }
}

/// Sends everything but JSON to standard error from now on.
pub fn divert_text() {
    IS_STDOUT_ONLY_FOR_JSON.store(true, Ordering::Relaxed);
}

/// Prints a line of JSON to standard output, with the paths from `show_path_as` replaced.
pub fn print_json_line(json: &str) {
    let quote = |text: &str| serde_json::Value::from(text).to_string();
    let mut json = json.to_owned();
    for (path, name) in lock(&SHOWN_FILE_NAMES).iter() {
        json = json.replace(&quote(path), &quote(name));
    }
    write_stdout(&json, "\n");
}

/// Prints a line to standard error, if it can.
pub fn tell(text: Arguments<'_>) {
    let _ = write(&mut io::stderr().lock(), format_args!("{}", prepare(text)), "\n");
}

/// From now on, messages show this name in place of the path.
pub fn show_path_as(path: &Path, name: String) {
    lock(&SHOWN_FILE_NAMES).push((path.display().to_string(), name));
}

/// Replaces the paths from `show_path_as` in a text.
pub fn replace_shown_paths(text: String) -> String {
    lock(&SHOWN_FILE_NAMES).iter().fold(text, |text, (path, name)| text.replace(path, name))
}

/// Runs `work`, and returns its result with the text that it would have printed to standard output.
pub fn capture<T>(work: impl FnOnce() -> T) -> (T, String) {
    *lock(&CAPTURED_STDOUT) = Some(String::new());
    let result = work();
    (result, lock(&CAPTURED_STDOUT).take().unwrap_or_default())
}

/// Whether a message has named a command that needs a machine of the cluster.
pub fn has_recommended_command() -> bool {
    HAS_RECOMMENDED_COMMAND.load(Ordering::Relaxed)
}

/// Resets `has_recommended_command`, after messages whose commands nobody needs to run.
pub fn forget_recommendations() {
    HAS_RECOMMENDED_COMMAND.store(false, Ordering::Relaxed);
}

/// Replaces the paths in a message that is about to be printed, and records whether it recommends a command.
fn prepare(text: Arguments<'_>) -> String {
    let text = replace_shown_paths(text.to_string());
    if recommends_command(&text) {
        HAS_RECOMMENDED_COMMAND.store(true, Ordering::Relaxed);
    }
    text
}

fn write_stdout(text: &str, end: &str) {
    match &mut *lock(&CAPTURED_STDOUT) {
        Some(captured) => captured.extend([text, end]),
        None => remember_error(write(&mut io::stdout().lock(), format_args!("{text}"), end)),
    }
}

/// Protects a redirected output before a secret is printed, because a shell creates the file world-readable.
pub fn hide_from_other_users() {
    if os::protect_new_stdout().is_err() {
        eprintln!("Warning: the output has a secret, and other users may be able to read its file.");
    }
}

/// Flushes standard output, and returns why some of the output is missing, if it is.
pub fn flush_and_find_error() -> Option<&'static str> {
    remember_error(io::stdout().flush());
    FIRST_WRITE_ERROR.get().map(String::as_str)
}

fn write(stream: &mut impl Write, text: Arguments<'_>, end: &str) -> io::Result<()> {
    stream.write_all(without_escapes(&text.to_string()).as_bytes())?;
    stream.write_all(end.as_bytes())
}

/// Replaces terminal control characters with spaces, because texts come from users and other machines. This also
/// applies to pipes, which may end at a terminal, as with ssh.
pub fn without_escapes(text: &str) -> String {
    let is_escape =
        |at: usize, c: char| c.is_control() && c != '\n' && c != '\t' && !text[at..].starts_with("\r\n");
    let reorders_text = |c: char| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.char_indices().map(|(at, c)| if is_escape(at, c) || reorders_text(c) { ' ' } else { c }).collect()
}

fn remember_error(written: io::Result<()>) {
    if let Err(error) = written {
        FIRST_WRITE_ERROR.get_or_init(|| error.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_escape_is_printed() {
        let mut printed = Vec::new();
        write(&mut printed, format_args!("a\u{1b}[2J\u{9b}b\rä\tc\r\n"), "\n").unwrap();
        assert_eq!(printed, "a [2J b ä\tc\r\n\n".as_bytes());
        assert_eq!(without_escapes("a\u{202e}b"), "a b");
    }
}
