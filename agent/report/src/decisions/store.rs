//! Stores the decision log: the current file, one rotated file, and a file for torn lines (those that a crash left
//! half-written). The lines form a hash chain. Its `Head` is the number (`n`) and the hash of the last line.

use std::path::{Path, PathBuf};

use muster_sys::edge::fs::lines::LineFile;
use muster_sys::edge::{clock, fs};

use super::chain::{self, Entry, Head};
use super::{Decision, Kind, files};

/// The rule for "an incomplete end was moved to another file".
pub const TORN: &str = "log-torn";
const DAMAGED: &str = "log-damaged";
const SUBJECT: &str = "decision log";

/// The largest file, in bytes: some 20,000 lines. Two files are kept.
const MAX_FILE_BYTES: u64 = 8 << 20;
const MAX_TORN_FILE_BYTES: u64 = 1 << 20;
/// How many bytes from the end are searched for the last whole line: more than any two lines.
const TAIL_BYTES: u64 = 128 << 10;
const RECENT_READ_BYTES: u64 = 32 << 10;
const LAST_EVENTS_READ_BYTES: u64 = 512 << 10;
const MODE: u32 = 0o600;

/// A decision that is not in the log, or possibly not. The caller decides whether to continue.
#[derive(Debug, thiserror::Error)]
pub enum DecisionError {
    /// The file system failed. Earlier lines are unchanged.
    #[error(transparent)]
    Io(#[from] fs::FsError),
    /// It cannot be written as JSON. Nothing changed.
    #[error("a decision cannot be written as JSON")]
    Json(#[from] serde_json::Error),
}

/// The open log. Only the process that has locked the ledger writes it.
#[derive(Debug)]
pub struct DecisionLog {
    directory: PathBuf,
    file: LineFile,
    head: Head,
    limit: u64,
}

impl DecisionLog {
    /// Opens the log of a state directory, or begins one. An incomplete end after a crash is moved to another
    /// file, and a line records that.
    pub fn open(state_dir: &Path) -> Result<Self, DecisionError> {
        Self::open_limited(state_dir, MAX_FILE_BYTES)
    }

    pub(super) fn open_limited(state_dir: &Path, limit: u64) -> Result<Self, DecisionError> {
        fs::create_directory(state_dir, 0o700)?;
        let file = LineFile::open(&state_dir.join(files::NEWER), MODE)?;
        let bytes = file.tail(TAIL_BYTES)?;
        let mut log = Self { directory: state_dir.to_owned(), file, head: Head::default(), limit };

        let tail = chain::tail(&bytes);
        if let Some(head) = tail.head {
            log.head = head;
            if tail.torn_bytes > 0 {
                log.move_torn_line(&bytes[bytes.len() - tail.torn_bytes..])?;
            }
        } else {
            let repair_notice = log.save_invalid_content(&bytes)?;
            log.begin_file(repair_notice)?;
        }
        Ok(log)
    }

    /// Saves the content of a file whose `end` has no valid line, and returns the notice about that. A long file is
    /// damaged, and is moved aside. A short one holds a first line that a crash tore.
    fn save_invalid_content(&mut self, end: &[u8]) -> Result<Option<Decision>, DecisionError> {
        if self.file.length() > TAIL_BYTES {
            let path = self.directory.join(files::NEWER);
            fs::rename(&path, &self.directory.join(files::DAMAGED))?;
            self.file = LineFile::open(&path, MODE)?;
            let detail = format!("its end had no complete line: kept in {}", files::DAMAGED);
            return Ok(Some(Decision::new(Kind::Verdict, SUBJECT, DAMAGED, detail)));
        }
        if end.is_empty() {
            return Ok(None);
        }
        save_torn_line(&self.directory, end)?;
        Ok(Some(torn_notice(end.len())))
    }

    /// Overwrites the file with its first lines, which continue the chain of the rotated file, if there is one.
    fn begin_file(&mut self, repair_notice: Option<Decision>) -> Result<(), DecisionError> {
        let mut notices = Vec::new();
        let older = self.directory.join(files::OLDER);
        if !fs::known_there(&older).is_absent() {
            let older_end = LineFile::open(&older, MODE)?.tail(TAIL_BYTES)?;
            if let Some(head) = chain::tail(&older_end).head {
                notices.push(rotation_notice(head.n));
                self.head = head;
            }
        }
        notices.extend(repair_notice);

        let mut lines = String::new();
        for notice in &notices {
            let (line, head) = self.render_line(notice)?;
            lines += &line;
            self.head = head;
        }
        if !lines.is_empty() {
            self.file.replace_end(0, lines.as_bytes())?;
        }
        Ok(())
    }

    pub fn head(&self) -> &Head {
        &self.head
    }

    /// The last decisions of the current file, enough for the status page.
    pub fn recent(&self) -> Result<Vec<Entry>, DecisionError> {
        let bytes = self.file.tail(RECENT_READ_BYTES)?;
        let lines = bytes.split(|&byte| byte == b'\n');
        Ok(lines.filter_map(|line| chain::read(line).ok()).map(|(entry, _)| entry).collect())
    }

    /// The last events of the cluster in this file, the newest first.
    pub fn last_events(&self, limit: usize) -> Result<Vec<Entry>, DecisionError> {
        let bytes = self.file.tail(LAST_EVENTS_READ_BYTES)?;
        let lines = bytes.rsplit(|&byte| byte == b'\n');
        let entries = lines.filter_map(|line| chain::read(line).ok()).map(|(entry, _)| entry);
        Ok(entries.filter(|entry| entry.decision.kind == Kind::Cluster).take(limit).collect())
    }

    /// Adds a line. With `sync` it is on the disk when this returns.
    ///
    /// # Errors
    /// When it is not in the log, or possibly not on the disk. The log can be written to again later.
    pub fn append(&mut self, decision: &Decision, sync: bool) -> Result<(), DecisionError> {
        self.file.catch_up()?;
        let (line, _) = self.render_line(decision)?;
        let length = line.len() as u64;
        if self.file.length() > 0 && self.file.length() + length > self.limit {
            self.rotate()?;
        }
        if self.file.length() == 0 && self.head.n > 0 {
            self.write_line(&rotation_notice(self.head.n))?;
        }
        self.write_line(decision)?;
        if sync {
            self.file.sync()?;
        }
        Ok(())
    }

    fn write_line(&mut self, decision: &Decision) -> Result<(), DecisionError> {
        let (line, head) = self.render_line(decision)?;
        self.file.append(line.as_bytes())?;
        self.head = head;
        Ok(())
    }

    /// The next line, and the head of the chain after it.
    fn render_line(&self, decision: &Decision) -> Result<(String, Head), DecisionError> {
        let entry = Entry {
            previous: self.head.hash.clone(),
            n: self.head.n + 1,
            unix_ms: clock::wall_milliseconds(),
            boot_seconds: (clock::since_boot().as_secs_f64() * 1_000.0).round() / 1_000.0,
            decision: decision.bounded(),
        };
        Ok(chain::line(&entry)?)
    }

    /// Replaces the older file with the current file, and starts a new file. The current file is synced first, so
    /// that the older file never ends in a torn line.
    fn rotate(&mut self) -> Result<(), DecisionError> {
        self.file.sync()?;
        let path = self.directory.join(files::NEWER);
        // It is absent if an earlier attempt was interrupted.
        if !fs::known_there(&path).is_absent() {
            fs::rename(&path, &self.directory.join(files::OLDER))?;
        }
        self.file = LineFile::open(&path, MODE)?;
        Ok(())
    }

    /// Moves a torn last line to the file of torn lines, and replaces it with a line that says so.
    fn move_torn_line(&mut self, end: &[u8]) -> Result<(), DecisionError> {
        save_torn_line(&self.directory, end)?;
        let from = self.file.length() - end.len() as u64;
        let (line, head) = self.render_line(&torn_notice(end.len()))?;
        self.head = head;
        self.file.replace_end(from, line.as_bytes())?;
        Ok(())
    }
}

fn rotation_notice(last: u64) -> Decision {
    let detail = format!("continues after number {last}, the last one in {}", files::OLDER);
    Decision::new(Kind::Verdict, SUBJECT, chain::ROTATED, detail)
}

fn torn_notice(bytes: usize) -> Decision {
    let detail = format!("{bytes} bytes at the end were an incomplete line: kept in {}", files::TORN_ENDS);
    Decision::new(Kind::Verdict, SUBJECT, TORN, detail)
}

fn save_torn_line(directory: &Path, end: &[u8]) -> Result<(), DecisionError> {
    let path = directory.join(files::TORN_ENDS);
    if LineFile::open(&path, MODE)?.length() > MAX_TORN_FILE_BYTES {
        fs::remove(&path)?;
    }
    fs::append_synced(&path, &[end, b"\n"].concat(), MODE)?;
    Ok(())
}
