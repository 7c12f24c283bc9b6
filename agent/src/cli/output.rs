//! Printing that survives a closed or full output, so that no change panics halfway.
//!
//! The macros take the place of the standard library's in all modules of the command line.

use std::fmt::Arguments;
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::stat::{Mode, fchmod, fstat};

/// The first reason why something could not be printed.
static LOST: OnceLock<String> = OnceLock::new();
/// Whether standard output is reserved for JSON.
static IS_DIVERTED: AtomicBool = AtomicBool::new(false);

macro_rules! print {
    ($($arg:tt)*) => { $crate::cli::output::say(format_args!($($arg)*), "") };
}

macro_rules! println {
    () => { $crate::cli::output::say(format_args!(""), "\n") };
    ($($arg:tt)*) => { $crate::cli::output::say(format_args!($($arg)*), "\n") };
}

/// Like `println!`, and breaks long lines on a terminal.
macro_rules! paragraph {
    ($($arg:tt)*) => { $crate::cli::terminal::screen::paragraph(&format!($($arg)*)) };
}

macro_rules! eprintln {
    ($($arg:tt)*) => { $crate::cli::output::tell(format_args!($($arg)*)) };
}

/// Prints to standard output, if it can.
pub(super) fn say(text: Arguments<'_>, end: &str) {
    if IS_DIVERTED.load(Ordering::Relaxed) {
        let _ = write(&mut io::stderr().lock(), text, end);
    } else {
        note(write(&mut io::stdout().lock(), text, end));
    }
}

/// Sends everything but JSON to standard error from now on.
pub(super) fn divert_text() {
    IS_DIVERTED.store(true, Ordering::Relaxed);
}

pub(super) fn say_json(json: &str) {
    note(write(&mut io::stdout().lock(), format_args!("{json}"), "\n"));
}

/// Prints a line to standard error, if it can.
pub(super) fn tell(text: Arguments<'_>) {
    let _ = write(&mut io::stderr().lock(), text, "\n");
}

/// Call this before printing a secret. A shell creates the file behind `>` readable by every user.
pub(super) fn hide_from_other_users() {
    let Ok(file) = fstat(io::stdout()) else { return };
    let is_new_file = file.st_mode & libc::S_IFMT == libc::S_IFREG && file.st_size == 0;
    if is_new_file && fchmod(io::stdout(), Mode::S_IRUSR | Mode::S_IWUSR).is_err() {
        eprintln!("Warning: the output has a secret, and other users may be able to read its file.");
    }
}

/// Why some of the output is missing, if it is.
pub(super) fn lost() -> Option<&'static str> {
    note(io::stdout().flush());
    LOST.get().map(String::as_str)
}

fn write(stream: &mut impl Write, text: Arguments<'_>, end: &str) -> io::Result<()> {
    stream.write_all(without_escapes(&text.to_string()).as_bytes())?;
    stream.write_all(end.as_bytes())
}

/// Replaces the characters that would control a terminal. Texts come from users and from other machines, and
/// also a pipe may end at a terminal, as with ssh.
pub(super) fn without_escapes(text: &str) -> String {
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
