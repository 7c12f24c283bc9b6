//! Loads and saves the ledger, this machine's durable state. Its identity key and the votes that it has cast are
//! in one file, so that a machine cannot keep its identity and forget its votes.
//!
//! ```json
//! {"sha256":"…","ledger":"{…}"}
//! ```
//!
//! The inner text is hashed as it is; a torn, truncated or edited file is an error, never an empty ledger.
//!
//! The inner `version` is read first, and grows only when an older Muster must not use the file. Otherwise a newer
//! Muster only adds fields, which an older Muster writes back unchanged.

use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use muster_core::gossip::recovery_signature;
use muster_core::identity::{Fingerprint, NodeKey};
use muster_core::ledger::Record;
use muster_core::types::Known;
use serde::{Deserialize, Serialize};

use super::unknown::Unknown;
use crate::edge::fs::{self, FsError};

/// The ledger could not be read or written. If it cannot be read, Muster parks, because treating it as
/// empty would forget votes.
#[derive(Debug, thiserror::Error)]
pub enum LedgerError {
    /// The file exists and cannot be used. Nothing changed, and a person must check it.
    #[error("the ledger {} {}: {cause}", path.display(), if *newer { "was written by a newer version of muster" } else { "is damaged" })]
    Damaged {
        path: PathBuf,
        cause: String,
        /// It is intact, but only a newer program may use it.
        newer: bool,
    },
    /// The file system failed. The content on disk is unchanged.
    #[error(transparent)]
    Io(#[from] FsError),
    /// The lock file is held by another agent. Nothing changed.
    #[error("another muster holds {}", path.display())]
    Held { path: PathBuf },
    /// No new identity could be made. Nothing changed.
    #[error(transparent)]
    Key(#[from] muster_core::identity::KeyError),
}

fn damaged(path: &Path, cause: impl ToString) -> LedgerError {
    LedgerError::Damaged { path: path.to_owned(), cause: cause.to_string(), newer: false }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Outer {
    sha256: String,
    ledger: String,
}

/// The newest format that this program accepts. It still writes format 1, except to lock out an older Muster that
/// would do harm. During the adoption of an existing k3s, the older Muster would replace k3s's files. After a change
/// of k3s's passwords, it would put the old passwords back.
const VERSION: u64 = 2;

/// The part of a ledger that is read first, to decide whether the rest can be.
#[derive(Deserialize)]
struct Versioned {
    version: u64,
}

#[derive(Serialize, Deserialize)]
struct Inner {
    version: u64,
    key: String,
    fingerprint: Fingerprint,
    record: Record,
}

/// The open ledger, locked for this process.
#[derive(Debug)]
pub struct Ledger {
    path: PathBuf,
    key: NodeKey,
    fingerprint: Fingerprint,
    record: Record,
    /// The fields that a newer program left in the file.
    unknown: Unknown,
    /// If the file belonged to another machine and was moved aside: the part of the fingerprint that differed.
    pub cloned_from: Option<&'static str>,
    /// Whether a rotation of the token has changed k3s's passwords. If so, the next write uses the newer format.
    pub has_new_passwords: bool,
    in_doubt: bool,
    _lock: fs::FileLock,
}

impl Ledger {
    /// Opens the ledger in a state directory, or makes the first one. A ledger that belongs to another
    /// machine (a cloned disk) is put aside under another name, and a new identity is made.
    ///
    /// # Errors
    /// When the directory cannot be used, the file is there and cannot be read completely, or another agent
    /// holds it.
    pub fn open(state: &Path, cluster: &str, this_machine: &Fingerprint) -> Result<Self, LedgerError> {
        fs::create_directory(state, 0o700)?;
        let lock = take_lock(state)?;
        let path = state.join("ledger.json");
        let Some(text) = fs::read_text(&path)? else {
            return Self::create(path, cluster, this_machine, lock);
        };

        let content = verify_inner_text(&path, &text)?;
        let version = read_version(&path, &content)?;
        if version > VERSION {
            let cause = format!("it has format {version}, and this version of Muster reads format {VERSION}");
            return Err(LedgerError::Damaged { path, cause, newer: true });
        }
        let inner = parse(&path, &content)?;

        if let Some(part) = inner.fingerprint.find_difference(this_machine) {
            let aside = format!("ledger-of-another-machine-{}.json", inner.record.generation);
            fs::rename(&path, &state.join(aside))?;
            let mut ledger = Self::create(path, cluster, this_machine, lock)?;
            ledger.cloned_from = Some(part);
            return Ok(ledger);
        }

        let bytes = STANDARD.decode(&inner.key).map_err(|_| damaged(&path, "its key is not base64"))?;
        let key = NodeKey::from_pkcs8(&bytes).map_err(|error| damaged(&path, error))?;
        let unknown = find_unknown_fields(&content, &inner);
        Ok(Self {
            path,
            key,
            fingerprint: complete_fingerprint(inner.fingerprint, this_machine),
            unknown,
            record: inner.record,
            cloned_from: None,
            has_new_passwords: false,
            in_doubt: false,
            _lock: lock,
        })
    }

    /// Writes a ledger with a new identity.
    fn create(
        path: PathBuf,
        cluster: &str,
        this_machine: &Fingerprint,
        lock: fs::FileLock,
    ) -> Result<Self, LedgerError> {
        let ledger = Self {
            path,
            key: NodeKey::generate(&ring::rand::SystemRandom::new())?,
            fingerprint: this_machine.clone(),
            record: Record::new(cluster),
            unknown: Unknown::default(),
            cloned_from: None,
            has_new_passwords: false,
            in_doubt: false,
            _lock: lock,
        };
        ledger.write(&ledger.record)?;
        Ok(ledger)
    }

    pub fn key(&self) -> &NodeKey {
        &self.key
    }

    /// The last record that was loaded, or saved successfully.
    pub fn record(&self) -> &Record {
        &self.record
    }

    /// Writes a new record and syncs it. Only then does it become the current record.
    ///
    /// # Errors
    /// When it could not be written. The old record then stays in memory. The disk may have either: see
    /// [`Ledger::is_in_doubt`].
    pub fn commit(&mut self, mut record: Record) -> Result<(), LedgerError> {
        // Never lower a counter: the caller may have copied the record before gossip raised the generation.
        record.generation = record.generation.max(self.record.generation);
        record.ballot_counter = record.ballot_counter.max(self.record.ballot_counter);
        if let Some(recovery) = &mut record.recovery {
            recovery_signature::sign(recovery, &record.cluster, &self.key);
        }
        self.in_doubt = true;
        self.write(&record)?;
        self.in_doubt = false;
        self.record = record;
        Ok(())
    }

    /// Whether the last write failed. It may have failed after the file was replaced, so the disk may have
    /// a newer record than [`Ledger::record`].
    pub fn is_in_doubt(&self) -> bool {
        self.in_doubt
    }

    /// Increments, syncs and returns the generation, which counts the starts of gossip. Call it once for each start.
    pub fn next_generation(&mut self) -> Result<u64, LedgerError> {
        let mut record = self.record.clone();
        record.generation = record.generation.saturating_add(1);
        self.commit(record)?;
        Ok(self.record.generation)
    }

    fn write(&self, record: &Record) -> Result<(), LedgerError> {
        let locks_out_older_muster = record.pending_adoption_step().is_some() || self.has_new_passwords;
        let inner = Inner {
            version: if locks_out_older_muster { VERSION } else { 1 },
            key: STANDARD.encode(self.key.pkcs8()),
            fingerprint: self.fingerprint.clone(),
            record: record.clone(),
        };
        let encoding_failed = |error: serde_json::Error| damaged(&self.path, error);
        let ledger = if self.unknown.is_empty() {
            serde_json::to_string(&inner).map_err(encoding_failed)?
        } else {
            let mut value = serde_json::to_value(&inner).map_err(encoding_failed)?;
            self.unknown.restore(&mut value);
            value.to_string()
        };
        let outer = Outer { sha256: digest(&ledger), ledger };
        let text = serde_json::to_vec(&outer).map_err(encoding_failed)?;
        fs::write_atomic(&self.path, &text, 0o600)?;
        Ok(())
    }
}

/// Reads the record without the key, the lock or any right to write: for `muster gate` and
/// `muster founding show`. It also reads a newer version that has all the fields this program needs: no field
/// ever changes its meaning.
pub fn peek(state: &Path) -> Result<Option<Record>, LedgerError> {
    let path = state.join("ledger.json");
    let Some(text) = fs::read_text(&path)? else { return Ok(None) };
    parse(&path, &verify_inner_text(&path, &text)?).map(|inner| Some(inner.record))
}

/// Like [`peek`], but returns a `Known`.
pub fn known(state: &Path) -> Known<Record> {
    Known::of_result("the ledger", peek(state)).and_then(|record| record.map_or(Known::Absent, Known::Yes))
}

fn take_lock(state: &Path) -> Result<fs::FileLock, LedgerError> {
    let path = state.join("lock");
    fs::try_lock_file(&path)?.ok_or(LedgerError::Held { path })
}

/// The position is enough to find a fault; the parser's message could quote the key.
fn error_position(error: &serde_json::Error) -> String {
    format!("line {} column {}", error.line(), error.column())
}

/// The inner text, verified against its checksum.
fn verify_inner_text(path: &Path, text: &str) -> Result<String, LedgerError> {
    let outer: Outer = serde_json::from_str(text)
        .map_err(|error| damaged(path, format!("not whole at {}", error_position(&error))))?;
    if digest(&outer.ledger) != outer.sha256 {
        return Err(damaged(path, "its content does not match its checksum"));
    }
    Ok(outer.ledger)
}

fn read_version(path: &Path, content: &str) -> Result<u64, LedgerError> {
    let read = serde_json::from_str(content).map(|versioned: Versioned| versioned.version);
    read.map_err(|error| damaged(path, format!("it has no version at {}", error_position(&error))))
}

/// Parses the known fields. The checksum is valid, so anything unreadable comes from a newer program.
fn parse(path: &Path, content: &str) -> Result<Inner, LedgerError> {
    let version = read_version(path, content)?;
    serde_json::from_str(content).map_err(|error| {
        let cause = format!(
            "format {version} holds something that this version of Muster does not know, at {}",
            error_position(&error)
        );
        LedgerError::Damaged { path: path.to_owned(), cause, newer: true }
    })
}

fn find_unknown_fields(content: &str, inner: &Inner) -> Unknown {
    match (serde_json::from_str(content), serde_json::to_value(inner)) {
        (Ok(read), Ok(known)) => Unknown::between(&read, &known),
        // Both conversions succeeded a moment ago.
        _ => Unknown::default(),
    }
}

fn digest(text: &str) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()))
}

#[cfg(any(test, feature = "testing", fuzzing))]
pub(super) mod fuzz;

/// Fills in the parts of the machine's fingerprint that could not be read when the ledger was made.
fn complete_fingerprint(old: Fingerprint, this_machine: &Fingerprint) -> Fingerprint {
    Fingerprint {
        machine_id: old.machine_id.or_else(|| this_machine.machine_id.clone()),
        product_uuid: old.product_uuid.or_else(|| this_machine.product_uuid.clone()),
    }
}
