//! Macros that take the place of the standard library's in all modules of the command line.

macro_rules! print {
    ($($arg:tt)*) => { $crate::output::say(format_args!($($arg)*), "") };
}

macro_rules! println {
    () => { $crate::output::say(format_args!(""), "\n") };
    ($($arg:tt)*) => { $crate::output::say(format_args!($($arg)*), "\n") };
}

/// Like `println!`, and breaks long lines on a terminal.
macro_rules! paragraph {
    ($($arg:tt)*) => { $crate::terminal::screen::paragraph(&format!($($arg)*)) };
}

macro_rules! eprintln {
    ($($arg:tt)*) => { $crate::output::tell(format_args!($($arg)*)) };
}
