//! The hash chain of the decision log, in which each line holds the hash of the previous one. This file formats
//! lines, parses them, and finds where the chain is broken. Pure.

use serde::{Deserialize, Serialize};

use super::{Decision, Kind};

/// The `previous` hash of the first line.
pub const START: &str = "0000000000000000000000000000000000000000000000000000000000000000";

/// The `rule` of the first line after a rotation of the file.
pub const ROTATED: &str = "log-rotated";

const HASH_LENGTH: usize = START.len();
const BEFORE_HASH: &[u8] = b"{\"hash\":\"";
const AFTER_HASH: &[u8] = b"\",";
/// The offset at which a line's hashed content begins.
const CONTENT_OFFSET: usize = BEFORE_HASH.len() + HASH_LENGTH + AFTER_HASH.len();

/// One line, without its hash.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The hash of the line before.
    pub previous: String,
    /// Its number: one more than that of the line before.
    pub n: u64,
    /// Wall clock in milliseconds since 1970: for people, it may be wrong.
    #[serde(default)]
    pub unix_ms: i64,
    /// Seconds since boot, with milliseconds.
    #[serde(default)]
    pub boot_seconds: f64,
    #[serde(flatten)]
    pub decision: Decision,
}

/// The fields that lines of all versions have, so that a newer version's line can still be checked.
#[derive(Deserialize)]
struct ChainPosition {
    previous: String,
    n: u64,
}

impl ChainPosition {
    fn into_placeholder(self) -> Entry {
        let detail = "a newer version wrote this line; muster log --output json shows it";
        let decision = Decision::new(Kind::Other, "", "", detail);
        Entry { previous: self.previous, n: self.n, unix_ms: 0, boot_seconds: 0.0, decision }
    }
}

/// The end of a chain: the number and the hash of its last line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    /// The number; zero before the first line.
    pub n: u64,
    pub hash: String,
}

impl Default for Head {
    fn default() -> Self {
        Self { n: 0, hash: START.to_owned() }
    }
}

/// Formats an entry as a line with a newline, and returns the chain's new head, too.
pub fn line(entry: &Entry) -> Result<(String, Head), serde_json::Error> {
    let content = serde_json::to_string(entry)?;
    let hash = digest(content.as_bytes());
    // Insert the hash as the first field, after the opening brace.
    let line = format!("{{\"hash\":\"{hash}\",{}\n", &content[1..]);
    Ok((line, Head { n: entry.n, hash }))
}

/// Why a line is not valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LineError {
    Malformed,
    /// The line parses, but does not match its hash. Holds the number and the hash that it states.
    Changed(Head),
}

/// Parses a line, without its newline, and checks its hash.
pub fn read(line: &[u8]) -> Result<(Entry, Head), LineError> {
    let has_shape = line.len() > CONTENT_OFFSET
        && line.starts_with(BEFORE_HASH)
        && line[..CONTENT_OFFSET].ends_with(AFTER_HASH)
        && line.ends_with(b"}");
    if !has_shape {
        return Err(LineError::Malformed);
    }
    let hash = &line[BEFORE_HASH.len()..BEFORE_HASH.len() + HASH_LENGTH];
    let hash = std::str::from_utf8(hash).map_err(|_| LineError::Malformed)?.to_owned();
    let content = [b"{", &line[CONTENT_OFFSET..]].concat();
    let hash_matches = digest(&content) == hash;
    match serde_json::from_slice::<Entry>(&content) {
        Ok(entry) => {
            let head = Head { n: entry.n, hash };
            if hash_matches { Ok((entry, head)) } else { Err(LineError::Changed(head)) }
        }
        // The hash matches, so the line is not damaged: a newer version wrote it.
        Err(_) if hash_matches => {
            let position: ChainPosition =
                serde_json::from_slice(&content).map_err(|_| LineError::Malformed)?;
            let head = Head { n: position.n, hash };
            Ok((position.into_placeholder(), head))
        }
        Err(_) => Err(LineError::Malformed),
    }
}

/// The end of a file when its writer opens it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tail {
    /// The last valid line, if there is one.
    pub head: Option<Head>,
    /// Bytes after it: a line that a crash tore, or an end that was changed.
    pub torn_bytes: usize,
}

/// Finds the last valid line in the last bytes of a file.
pub fn tail(bytes: &[u8]) -> Tail {
    let mut end = bytes.len();
    while let Some(newline) = bytes[..end].iter().rposition(|&byte| byte == b'\n') {
        let from = bytes[..newline].iter().rposition(|&byte| byte == b'\n').map_or(0, |before| before + 1);
        if let Ok((_, head)) = read(&bytes[from..newline]) {
            return Tail { head: Some(head), torn_bytes: bytes.len() - newline - 1 };
        }
        end = newline;
    }
    Tail { head: None, torn_bytes: bytes.len() }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("line {line} of {file} {what}")]
pub struct ChainFault {
    pub file: String,
    pub line: usize,
    pub what: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckedLog {
    pub lines: u64,
    /// The number of the first valid line.
    pub first: Option<u64>,
    pub head: Head,
    /// Bytes of a last line without a line end: it is being written, or a crash interrupted it. That is no
    /// fault, and the next start moves it to another file.
    pub torn_bytes: usize,
    pub faults: Vec<ChainFault>,
}

#[derive(Debug, Clone, Copy)]
pub struct ChainFile<'a> {
    pub name: &'a str,
    pub bytes: &'a [u8],
}

/// Checks a chain in one or two files, and passes every complete line and its entry to `visit`.
pub fn walk(
    older: Option<ChainFile<'_>>,
    newer: ChainFile<'_>,
    mut visit: impl FnMut(&[u8], Entry),
) -> CheckedLog {
    let mut walk =
        Walk { result: CheckedLog::default(), last: None, follows_damage: false, is_first_file: true };
    if let Some(older) = older {
        walk.check_file(older, &mut visit);
        walk.is_first_file = false;
        // Only the newer file may end in an incomplete line.
        if walk.result.torn_bytes > 0 {
            let line = older.bytes.iter().filter(|&&byte| byte == b'\n').count() + 1;
            walk.add_fault(older, line, "has no end".to_owned());
            walk.result.torn_bytes = 0;
            walk.follows_damage = true;
        }
    }
    walk.check_file(newer, &mut visit);
    walk.result
}

struct Walk {
    result: CheckedLog,
    /// The previous line, if it could be read.
    last: Option<Head>,
    /// Whether the previous line was damaged, so that the next one cannot be checked against it.
    follows_damage: bool,
    is_first_file: bool,
}

impl Walk {
    fn add_fault(&mut self, file: ChainFile<'_>, line: usize, what: String) {
        self.result.faults.push(ChainFault { file: file.name.to_owned(), line, what });
    }

    fn check_file(&mut self, file: ChainFile<'_>, visit: &mut impl FnMut(&[u8], Entry)) {
        for (index, line) in file.bytes.split_inclusive(|&byte| byte == b'\n').enumerate() {
            let line_no = index + 1;
            let Some(whole) = line.strip_suffix(b"\n") else {
                self.result.torn_bytes = line.len();
                return;
            };
            match read(whole) {
                Ok((entry, head)) => {
                    self.check_link(file, line_no, &entry);
                    self.follows_damage = false;
                    self.result.lines += 1;
                    self.result.first.get_or_insert(entry.n);
                    self.result.head = head.clone();
                    self.last = Some(head);
                    visit(whole, entry);
                }
                Err(LineError::Changed(head)) => {
                    let what = format!("(number {}) was changed: it does not match its hash", head.n);
                    self.add_fault(file, line_no, what);
                    self.last = Some(head);
                    self.follows_damage = false;
                }
                Err(LineError::Malformed) => {
                    self.add_fault(file, line_no, "is damaged: it is not a valid log line".to_owned());
                    self.follows_damage = true;
                }
            }
        }
    }

    /// Records a fault unless the entry continues the chain.
    fn check_link(&mut self, file: ChainFile<'_>, line_no: usize, entry: &Entry) {
        if self.follows_damage {
            return;
        }
        let fault = match &self.last {
            Some(last) => describe_broken_link(last, entry),
            None if self.may_be_first(file, line_no, entry) => None,
            None => Some(format!("has number {}: what came before it is missing", entry.n)),
        };
        if let Some(what) = fault {
            self.add_fault(file, line_no, what);
        }
    }

    /// Whether the log may begin with this entry. It must start the chain, except that the older of two files may
    /// continue a file that a rotation has deleted.
    fn may_be_first(&self, file: ChainFile<'_>, line_no: usize, entry: &Entry) -> bool {
        let starts_chain = entry.n == 1 && entry.previous == START;
        let starts_older_file = self.is_first_file && line_no == 1 && file.name == super::files::OLDER;
        starts_chain || (starts_older_file && entry.decision.rule == ROTATED)
    }
}

/// `None` if the entry is the successor of `last`.
fn describe_broken_link(last: &Head, entry: &Entry) -> Option<String> {
    let n = entry.n;
    let expected = last.n + 1;
    let missing = n.saturating_sub(expected);
    match missing {
        0 if n == expected && entry.previous == last.hash => None,
        0 => Some(format!("(number {n}) does not follow number {} before it", last.n)),
        1 => Some(format!("(number {n}): number {expected} is missing before it")),
        _ => Some(format!("(number {n}): numbers {expected} to {} are missing before it", n - 1)),
    }
}

fn digest(text: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, text))
}
