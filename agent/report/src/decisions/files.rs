//! The names of the log's files in the state directory.

/// The file that is written to.
pub const NEWER: &str = "decisions.jsonl";
/// The previous file, kept until the next one replaces it.
pub const OLDER: &str = "decisions.previous.jsonl";
/// Incomplete last lines.
pub const TORN_ENDS: &str = "decisions.torn";
/// A file that does not end with a complete line.
pub const DAMAGED: &str = "decisions.damaged.jsonl";
