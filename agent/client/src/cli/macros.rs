//! Macros that take the place of the standard library's in all modules of the command line.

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
