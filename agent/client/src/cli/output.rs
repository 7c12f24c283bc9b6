//! Printing that survives a closed or full output, so that a command never panics halfway through a change.

use std::fmt::Arguments;
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};

use muster_core::types::lock;
use muster_sys::edge::os;

use super::advice::recommends_command;

/// The first reason why something could not be printed.
static LOST: OnceLock<String> = OnceLock::new();
/// Whether standard output is reserved for JSON.
static IS_DIVERTED: AtomicBool = AtomicBool::new(false);
static HAS_RECOMMENDED: AtomicBool = AtomicBool::new(false);
/// Local paths, each with the name that messages show instead, because the user knows the file by that name.
static RENAMED: Mutex<Vec<(String, String)>> = Mutex::new(Vec::new());
static CAPTURED: Mutex<Option<String>> = Mutex::new(None);

/// Prints to standard output, if it can.
pub fn say(text: Arguments<'_>, end: &str) {
    let text = prepare(text);
    if IS_DIVERTED.load(Ordering::Relaxed) {
        let _ = write(&mut io::stderr().lock(), format_args!("{text}"), end);
    } else {
        write_stdout(&text, end);
    }
}

/// Sends everything but JSON to standard error from now on.
pub fn divert_text() {
    IS_DIVERTED.store(true, Ordering::Relaxed);
}

/// Prints a line of JSON to standard output, with the paths from `rename_file` replaced.
pub fn say_json(json: &str) {
    let rename = |json: String, (path, name): &(String, String)| {
        json.replace(
            &serde_json::Value::from(&**path).to_string(),
            &serde_json::Value::from(&**name).to_string(),
        )
    };
    let json = lock(&RENAMED).iter().fold(json.to_owned(), rename);
    write_stdout(&json, "\n");
}

/// Prints a line to standard error, if it can.
pub fn tell(text: Arguments<'_>) {
    let _ = write(&mut io::stderr().lock(), format_args!("{}", prepare(text)), "\n");
}

/// From now on, messages show this name in place of the path.
pub fn rename_file(path: &Path, name: String) {
    lock(&RENAMED).push((path.display().to_string(), name));
}

/// Replaces the paths from `rename_file` in a text.
pub fn with_users_names(text: String) -> String {
    lock(&RENAMED).iter().fold(text, |text, (path, name)| text.replace(path, name))
}

/// Runs `work`, and returns its result with the text that it would have printed to standard output.
pub fn capture<T>(work: impl FnOnce() -> T) -> (T, String) {
    *lock(&CAPTURED) = Some(String::new());
    let result = work();
    (result, lock(&CAPTURED).take().unwrap_or_default())
}

/// Whether a message has named a command that needs a machine of the cluster.
pub fn has_recommended_command() -> bool {
    HAS_RECOMMENDED.load(Ordering::Relaxed)
}

/// Resets `has_recommended_command`, after messages whose commands nobody needs to run.
pub fn forget_recommendations() {
    HAS_RECOMMENDED.store(false, Ordering::Relaxed);
}

fn prepare(text: Arguments<'_>) -> String {
    let text = with_users_names(text.to_string());
    HAS_RECOMMENDED.fetch_or(recommends_command(&text), Ordering::Relaxed);
    text
}

fn write_stdout(text: &str, end: &str) {
    match &mut *lock(&CAPTURED) {
        Some(captured) => captured.extend([text, end]),
        None => note(write(&mut io::stdout().lock(), format_args!("{text}"), end)),
    }
}

/// Protects a redirected output before a secret is printed, because a shell creates the file world-readable.
pub fn hide_from_other_users() {
    if os::protect_new_stdout().is_err() {
        eprintln!("Warning: the output has a secret, and other users may be able to read its file.");
    }
}

/// Why some of the output is missing, if it is.
pub fn lost() -> Option<&'static str> {
    note(io::stdout().flush());
    LOST.get().map(String::as_str)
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

fn note(written: io::Result<()>) {
    if let Err(error) = written {
        LOST.get_or_init(|| error.to_string());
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
