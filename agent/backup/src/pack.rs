//! The file format of a backup: a plain-text description, then an archive that is encrypted with the cluster token.
//!
//! ```text
//! muster-backup 1\n
//! {"id":"20261219T210000Z-1a2b3c","cluster":"muster",...}\n            at most 64 KiB
//! chunks: ChaCha20-Poly1305 of 65,536 bytes each, the last one may be shorter; 16 bytes more for its tag
//!     nonce: the chunk's number in 11 bytes, big endian, and 1 for the last one, else 0
//!     key: HKDF of the token, then of the SHA-256 of both lines (`identity::keys`),
//!         so a changed line makes decryption fail
//! in the chunks, a tar archive compressed by zstd: etcd-snapshot.db (unless an external database has the
//!     cluster), files/..., and manifest.json as the last one
//! ```
//!
//! A file without its last chunk is incomplete, and opening it fails.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::Path;

use muster_core::backup::{BackupInfo, DataVersion, Rank};
use muster_core::identity::BackupKey;
use muster_core::types::{CaHash, ClusterId};
use muster_sys::edge::fs;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use muster_k3s::passwords::PasswordHistory;

const MAGIC: &str = "muster-backup 1\n";
/// Longest second line.
const MAX_LINE_BYTES: u64 = 64 * 1024;
const CHUNK_BYTES: usize = 64 * 1024;
const TAG_BYTES: usize = 16;
pub const SNAPSHOT: &str = "etcd-snapshot.db";
const MANIFEST: &str = "manifest.json";
const MAX_MANIFEST_BYTES: u64 = 16 << 20;

/// Why a backup was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reason {
    /// It was due by the schedule.
    Schedule,
    /// An operator requested it.
    Hand,
    /// A reason that only another version knows.
    #[serde(other)]
    Other,
}

/// The description of a backup, which is not encrypted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// Its name: the time when it was made, and some random digits.
    pub id: String,
    pub cluster: String,
    pub cluster_id: ClusterId,
    /// The cluster's era. A cluster that is restored from this backup has the next era.
    pub era: u64,
    /// Hash of the cluster's CA.
    pub ca: CaHash,
    /// When etcd was asked for the snapshot, seconds since 1970.
    pub taken_unix: i64,
    /// Name of the server that made it.
    pub by: String,
    pub why: Reason,
    /// etcd's revision at the time of the snapshot.
    pub revision: u64,
    /// The number of the cluster's latest recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<u64>,
    /// The release of k3s.
    pub k3s: String,
    /// Random, so that no two backups have the same key.
    pub salt: String,
    /// Identifies the token that decrypts it, without revealing it. Absent for the cluster's first token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The revision of the cluster's settings that it contains. Absent without one, and in old backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<u64>,
    /// Whether the cluster's kubelets reserve memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reserves_memory: bool,
    /// Its place in the order of the cluster's backups. Old backups are ordered by their time instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<i64>,
    /// A fingerprint of the key, which distinguishes a wrong token from a damaged file. Absent in old backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_mark: Option<String>,
}

impl BackupHeader {
    pub fn version(&self) -> DataVersion {
        DataVersion { era: self.era, recovery: self.recovery.unwrap_or_default(), revision: self.revision }
    }

    pub fn rank(&self) -> Rank<'_> {
        Rank { era: self.era, sequence: self.sequence.unwrap_or(self.taken_unix), id: &self.id }
    }

    /// Explains why this key cannot decrypt the backup, after a [`PackError::Undecryptable`].
    pub fn explain_decryption_failure(&self, key: &BackupKey) -> &'static str {
        // The derived key is not used, so the header lines can be empty.
        let covers_token = key.derive_file_key(self.token.as_deref(), /* header lines: */ "").is_some();
        match &self.key_mark {
            Some(mark) if *mark != key.folder_id() => "the token is not that of its cluster",
            _ if !covers_token => "it needs another token, which muster token rotate has made",
            Some(_) => "the token is right, but the file is damaged or cut off",
            None => "it cannot be decrypted with this cluster's token, or it is damaged",
        }
    }

    pub fn info(&self) -> BackupInfo {
        BackupInfo {
            id: self.id.clone(),
            cluster: self.cluster_id.clone(),
            ca: self.ca.clone(),
            version: self.version(),
            taken_unix: self.taken_unix,
            sequence: self.rank().sequence,
        }
    }
}

/// The list of an archive's contents.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Objects of Kubernetes by kind.
    pub objects: BTreeMap<String, u64>,
    /// The passwords that decrypt k3s's CAs, as the first 12 digits of their SHA-256.
    pub tokens: BTreeSet<String>,
    /// SHA-256 of every file, by its name in the archive.
    pub files: BTreeMap<String, String>,
    /// Why each of these files or directories is not in the backup. Files with a secret are not listed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub omitted: BTreeMap<String, String>,
    /// The node of each PVC with a local volume, whose data no backup has. Absent if the API did not
    /// answer, and in old backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_claims: Option<BTreeMap<String, String>>,
}

impl Manifest {
    /// Whether the backup has etcd's snapshot. If an external database has the cluster, the backup has only files.
    pub fn has_snapshot(&self) -> bool {
        self.files.contains_key(SNAPSHOT)
    }

    /// Whether one of these passwords decrypts k3s's CAs in the backup.
    pub fn can_be_decrypted_with(&self, passwords: &PasswordHistory) -> bool {
        self.tokens.is_empty() || passwords.all().any(|set| self.tokens.contains(&set.id()))
    }
}

/// Why a file cannot be read as a backup, or cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum PackError {
    #[error("{0}")]
    Io(io::Error),
    #[error("it is no backup of Muster")]
    NotABackup,
    #[error("a newer version of Muster wrote it: {0}")]
    Newer(String),
    /// No key fits, or the file was modified.
    #[error("it cannot be decrypted with this cluster's token, or it is damaged")]
    Undecryptable,
    /// It ends too early, or a file in it has changed.
    #[error("it is damaged: {0}")]
    Damaged(String),
}

impl From<io::Error> for PackError {
    fn from(error: io::Error) -> Self {
        let mut next: Option<&(dyn std::error::Error + 'static)> = Some(&error);
        while let Some(cause) = next {
            // Recover these two errors, which the tar and zstd readers pass on wrapped in I/O errors.
            match cause.downcast_ref::<PackError>() {
                Some(PackError::Undecryptable) => return PackError::Undecryptable,
                Some(PackError::Damaged(what)) => return PackError::Damaged(what.clone()),
                _ => {}
            }
            // An I/O error hides what it wraps from the chain of sources.
            let inner = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
            next = inner.map(|inner| inner as &(dyn std::error::Error + 'static)).or_else(|| cause.source());
        }
        PackError::Io(error)
    }
}

fn nonce(number: u64, is_last: bool) -> Nonce {
    let mut bytes = [0_u8; 12];
    bytes[3..11].copy_from_slice(&number.to_be_bytes());
    bytes[11] = u8::from(is_last);
    Nonce::assume_unique_for_key(bytes)
}

fn cipher(key: &BackupKey, header: &BackupHeader, header_lines: &str) -> io::Result<LessSafeKey> {
    let bytes = key.derive_file_key(header.token.as_deref(), header_lines);
    let bytes = bytes.ok_or_else(|| io::Error::other(PackError::Undecryptable))?;
    let key = UnboundKey::new(&CHACHA20_POLY1305, &bytes[..]);
    key.map(LessSafeKey::new).map_err(|_| io::Error::other("the key has another length"))
}

struct EncryptingWriter<W> {
    to: W,
    key: LessSafeKey,
    chunk: Vec<u8>,
    number: u64,
}

impl<W: Write> EncryptingWriter<W> {
    fn encrypt_chunk(&mut self, is_last: bool) -> io::Result<()> {
        let sealed =
            self.key.seal_in_place_append_tag(nonce(self.number, is_last), Aad::empty(), &mut self.chunk);
        sealed.map_err(|_| io::Error::other("a chunk could not be sealed"))?;
        self.to.write_all(&self.chunk)?;
        self.chunk.clear();
        self.number += 1;
        Ok(())
    }

    fn finish(mut self) -> io::Result<W> {
        self.encrypt_chunk(/* is_last: */ true)?;
        Ok(self.to)
    }
}

impl<W: Write> Write for EncryptingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A full chunk waits until it is known whether another one follows.
        if self.chunk.len() == CHUNK_BYTES {
            self.encrypt_chunk(/* is_last: */ false)?;
        }
        let part = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..part]);
        Ok(part)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

struct DecryptingReader<R> {
    from: R,
    key: LessSafeKey,
    chunk: Vec<u8>,
    position: usize,
    number: u64,
    is_last_chunk: bool,
}

impl<R: BufRead> DecryptingReader<R> {
    fn decrypt_next_chunk(&mut self) -> io::Result<()> {
        let mut chunk = std::mem::take(&mut self.chunk);
        chunk.clear();
        (&mut self.from).take((CHUNK_BYTES + TAG_BYTES) as u64).read_to_end(&mut chunk)?;
        let is_last = self.from.fill_buf()?.is_empty();
        let decrypt = |is_last: bool, mut bytes: Vec<u8>| {
            let length =
                self.key.open_in_place(nonce(self.number, is_last), Aad::empty(), &mut bytes).ok()?.len();
            bytes.truncate(length);
            Some(bytes)
        };
        let Some(opened) = decrypt(is_last, chunk.clone()) else {
            // If the key is right and only the last chunk fails, the file was cut. The key is right if it has
            // decrypted an earlier chunk, or if it decrypts this one as a chunk that is not the last.
            let is_truncated = is_last && (self.number > 0 || decrypt(/* is_last: */ false, chunk).is_some());
            let ends_early = PackError::Damaged("its end is missing".to_owned());
            return Err(io::Error::other(if is_truncated { ends_early } else { PackError::Undecryptable }));
        };
        self.chunk = opened;
        self.position = 0;
        self.is_last_chunk = is_last;
        self.number += 1;
        Ok(())
    }
}

impl<R: BufRead> Read for DecryptingReader<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.position == self.chunk.len() {
            if self.is_last_chunk {
                return Ok(0);
            }
            self.decrypt_next_chunk()?;
        }
        let part = to.len().min(self.chunk.len() - self.position);
        to[..part].copy_from_slice(&self.chunk[self.position..self.position + part]);
        self.position += part;
        Ok(part)
    }
}

/// Computes the SHA-256 of everything that is read through it.
pub(super) struct HashingReader<R> {
    from: R,
    pub(super) sum: Context,
}

impl<R: Read> HashingReader<R> {
    pub(super) fn new(from: R) -> Self {
        Self { from, sum: Context::new(&SHA256) }
    }

    fn hex(self) -> String {
        hex::encode(self.sum.finish())
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(to)?;
        self.sum.update(&to[..read]);
        Ok(read)
    }
}

/// Writes a backup to an empty file. `manifest` needs no checksums yet.
///
/// # Errors
/// A write error. The file is then not a valid backup.
pub fn write(
    to: File,
    about: &BackupHeader,
    key: &BackupKey,
    snapshot: Option<&Path>,
    files: &[(String, Vec<u8>)],
    mut manifest: Manifest,
) -> Result<(), PackError> {
    let lines = format!("{MAGIC}{}\n", serde_json::to_string(about).map_err(io::Error::other)?);
    let mut to = BufWriter::with_capacity(1 << 20, to);
    to.write_all(lines.as_bytes())?;
    let encryptor = EncryptingWriter {
        to,
        key: cipher(key, about, &lines)?,
        chunk: Vec::with_capacity(CHUNK_BYTES + TAG_BYTES),
        number: 0,
    };
    let mut archive = tar::Builder::new(zstd::Encoder::new(encryptor, /* level: */ 3)?);
    let mut put = |name: &str, length: u64, from: &mut dyn Read| -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_size(length);
        header.set_mode(0o600);
        header.set_mtime(about.taken_unix.unsigned_abs());
        archive.append_data(&mut header, name, from)
    };
    if let Some(snapshot) = snapshot {
        let from = File::open(snapshot)?;
        let length = from.metadata()?.len();
        let mut from = HashingReader::new(from);
        put(SNAPSHOT, length, &mut from)?;
        manifest.files.insert(SNAPSHOT.to_owned(), from.hex());
    }
    for (name, content) in files {
        let name = format!("files/{}", name.trim_start_matches('/'));
        let mut from = HashingReader::new(content.as_slice());
        put(&name, content.len() as u64, &mut from)?;
        manifest.files.insert(name, from.hex());
    }
    let text = serde_json::to_vec_pretty(&manifest).map_err(io::Error::other)?;
    put(MANIFEST, text.len() as u64, &mut text.as_slice())?;
    let compressor = archive.into_inner()?;
    let encryptor = compressor.finish()?;
    let buffered_file = encryptor.finish()?;
    buffered_file.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()?;
    Ok(())
}

/// Reads the two header lines. Returns the description, and the lines' text, from which the key is derived.
fn read_header(from: &mut impl BufRead) -> Result<(BackupHeader, String), PackError> {
    let mut lines = String::new();
    let mut append_line = |max_bytes: u64| {
        // If it is not text, it is another kind of file.
        (&mut *from).take(max_bytes).read_line(&mut lines).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => PackError::NotABackup,
            _ => PackError::Io(error),
        })
    };
    // Leave room for a longer version number.
    append_line(MAGIC.len() as u64 + 8)?;
    append_line(MAX_LINE_BYTES)?;
    let Some(rest) = lines.strip_prefix(MAGIC) else {
        return Err(match lines.lines().next().and_then(|line| line.strip_prefix("muster-backup ")) {
            Some(version) => PackError::Newer(format!("format {version}")),
            None => PackError::NotABackup,
        });
    };
    if !rest.ends_with('\n') {
        return Err(PackError::Damaged("its second line has no end".to_owned()));
    }
    let about = serde_json::from_str(rest).map_err(|error| PackError::Damaged(error.to_string()))?;
    Ok((about, lines))
}

/// The largest size of a backup's description, in bytes.
pub const HEADER_READ_BYTES: usize = MAGIC.len() + MAX_LINE_BYTES as usize;

/// Reads the description from the beginning of a backup.
pub fn parse_header(mut start: &[u8]) -> Result<BackupHeader, PackError> {
    read_header(&mut start).map(|(about, _)| about)
}

/// Reads the description of a file. This needs no key.
pub fn about(path: &Path) -> Result<BackupHeader, PackError> {
    read_header(&mut BufReader::new(File::open(path)?)).map(|(about, _)| about)
}

/// Reads a whole backup, and compares every file with its checksum. With a directory, the files are written there.
pub fn open(
    path: &Path,
    key: &BackupKey,
    into: Option<&Path>,
) -> Result<(BackupHeader, Manifest), PackError> {
    let mut from = BufReader::with_capacity(1 << 20, File::open(path)?);
    let (about, lines) = read_header(&mut from)?;
    let key = cipher(key, &about, &lines)?;
    let decryptor =
        DecryptingReader { from, key, chunk: Vec::new(), position: 0, number: 0, is_last_chunk: false };
    let mut archive = tar::Archive::new(zstd::Decoder::new(decryptor)?);
    let manifest = read_archive(&mut archive, into)?;
    // Read to the end, so that the last chunk is authenticated too. The tar archive ends before it does.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    Ok((about, manifest))
}

/// Reads an archive, and compares every file with its checksum.
fn read_archive<R: Read>(archive: &mut tar::Archive<R>, into: Option<&Path>) -> Result<Manifest, PackError> {
    let mut sums = BTreeMap::new();
    let mut manifest: Option<Manifest> = None;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.to_string_lossy().into_owned();
        if name == MANIFEST {
            let mut text = Vec::new();
            (&mut entry).take(MAX_MANIFEST_BYTES).read_to_end(&mut text)?;
            let read = serde_json::from_slice(&text);
            manifest = Some(read.map_err(|error| PackError::Damaged(format!("{MANIFEST}: {error}")))?);
            if let Some(into) = into {
                create_file_in(into, MANIFEST)?.write_all(&text)?;
            }
            continue;
        }
        let mut from = HashingReader::new(&mut entry);
        match into {
            Some(into) => io::copy(&mut from, &mut create_file_in(into, &name)?)?,
            None => io::copy(&mut from, &mut io::sink())?,
        };
        sums.insert(name, from.hex());
    }
    let Some(manifest) = manifest else {
        return Err(PackError::Damaged(format!("there is no {MANIFEST} in it")));
    };
    match manifest.files.iter().find(|(name, sum)| sums.get(*name) != Some(sum)) {
        Some((name, _)) => Err(PackError::Damaged(format!("{name} is not what it was"))),
        None => Ok(manifest),
    }
}

/// Makes a new file below a directory, readable only by its owner.
fn create_file_in(into: &Path, name: &str) -> Result<File, PackError> {
    let path = Path::new(name);
    if !path.components().all(|part| matches!(part, std::path::Component::Normal(_))) {
        return Err(PackError::Damaged(format!("{name:?} is no name of a file in it")));
    }
    let path = into.join(path);
    if let Some(parent) = path.parent() {
        fs::create_directory(parent, 0o700).map_err(io::Error::other)?;
    }
    fs::create_new(&path).map_err(|error| PackError::Io(io::Error::other(error)))
}

/// Fuzzes the header of a backup and its unencrypted archive. Nothing may be written outside the target directory.
#[cfg(any(test, feature = "testing", fuzzing))]
pub fn fuzz(input: &[u8]) {
    let _ = parse_header(input);
    let Ok(directory) = tempfile::tempdir() else { return };
    let inside = directory.path().join("inside");
    if fs::create_directory(&inside, 0o700).is_ok() {
        let _ = read_archive(&mut tar::Archive::new(input), Some(&inside));
    }
    let names = fs::known_names(directory.path());
    assert_eq!(names.yes().map(Vec::as_slice), Some(&["inside".to_owned()][..]), "a file left its directory");
}

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "it is for tests")]
pub mod testing {
    use muster_core::types::Secret;

    use super::*;

    pub fn key(token: &str) -> BackupKey {
        BackupKey::derive("muster", &Secret::new(token.to_owned()))
    }

    pub fn about(id: &str, taken_unix: i64) -> BackupHeader {
        BackupHeader {
            id: id.to_owned(),
            cluster: "muster".to_owned(),
            cluster_id: ClusterId::from_digest(&[1; 32]),
            era: 1,
            ca: CaHash::from_digest(&[1; 32]),
            taken_unix,
            by: "node1".to_owned(),
            why: Reason::Schedule,
            revision: 8,
            recovery: None,
            k3s: "v1.36.3+k3s1".to_owned(),
            salt: "00".repeat(16),
            token: None,
            settings: None,
            reserves_memory: false,
            sequence: None,
            key_mark: None,
        }
    }

    /// A backup's archive before encryption.
    pub fn archive() -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for (name, text) in
            [(SNAPSHOT, "snapshot"), ("files/etc/rancher/k3s/config.yaml", "a: b\n"), (MANIFEST, "{}")]
        {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            archive.append_data(&mut header, name, text.as_bytes()).unwrap();
        }
        archive.into_inner().unwrap()
    }

    /// Writes a backup with a snapshot of `size` bytes.
    pub fn backup(path: &Path, about: &BackupHeader, token: &str, size: usize) {
        let directory = tempfile::tempdir().unwrap();
        let snapshot = directory.path().join("snapshot");
        // Data that compresses badly fills more than one chunk.
        let bytes: Vec<u8> =
            (0..size as u32).flat_map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes()).take(size).collect();
        std::fs::write(&snapshot, bytes).unwrap();
        let files = [("/etc/rancher/k3s/config.yaml".to_owned(), b"write-kubeconfig-mode: 0600\n".to_vec())];
        write(File::create(path).unwrap(), about, &key(token), Some(&snapshot), &files, Manifest::default())
            .unwrap();
    }
}

#[cfg(test)]
#[expect(
    clippy::disallowed_methods,
    reason = "the tests damage files on purpose, and call the manual's reader"
)]
mod tests {
    use muster_core::types::Secret;

    use super::testing::{about as sample, backup, key};
    use super::*;

    const TOKEN: &str = "correct-horse-battery-staple";

    #[test]
    fn a_backup_tells_which_password_of_k3s_it_needs() {
        let mut manifest = Manifest::default();
        let passwords = |password: &str| {
            let mut settings = muster_core::config::testing::settings(&[]);
            settings.k3s.token = Some(Secret::new(password.to_owned()));
            PasswordHistory::of(&settings)
        };
        assert!(
            manifest.can_be_decrypted_with(&passwords("password")),
            "a cluster without a datastore of its own has none in it"
        );
        // The first digits of SHA-256 of "password".
        manifest.tokens.insert("5e884898da28".to_owned());
        assert!(manifest.can_be_decrypted_with(&passwords("password")));
        assert!(!manifest.can_be_decrypted_with(&passwords("another")));
    }

    #[test]
    fn a_backup_is_read_again_by_its_token_alone() {
        let directory = tempfile::tempdir().unwrap();
        let (path, into) = (directory.path().join("one"), directory.path().join("into"));
        for size in [0, 1, CHUNK_BYTES, 700_000] {
            let _ = std::fs::remove_dir_all(&into);
            std::fs::create_dir(&into).unwrap();
            backup(&path, &sample("one", 5), TOKEN, size);
            assert_eq!(about(&path).unwrap(), sample("one", 5));
            let (_, manifest) = open(&path, &key(TOKEN), Some(&into)).unwrap();
            assert_eq!(manifest.files.len(), 2);
            assert_eq!(std::fs::metadata(into.join(SNAPSHOT)).unwrap().len(), size as u64);
            let config = std::fs::read_to_string(into.join("files/etc/rancher/k3s/config.yaml")).unwrap();
            assert_eq!(config, "write-kubeconfig-mode: 0600\n");
            assert!(matches!(
                open(&path, &key("another-token-of-this-size"), None),
                Err(PackError::Undecryptable)
            ));
        }
    }

    #[test]
    fn files_alone_are_a_backup_where_a_database_has_the_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let (path, files) =
            (directory.path().join("one"), [("/etc/muster/muster.toml".to_owned(), b"a".to_vec())]);
        let to = File::create(&path).unwrap();
        write(to, &sample("one", 5), &key(TOKEN), None, &files, Manifest::default()).unwrap();
        let (_, manifest) = open(&path, &key(TOKEN), None).unwrap();
        assert!(!manifest.has_snapshot());
        assert_eq!(manifest.files.keys().collect::<Vec<_>>(), ["files/etc/muster/muster.toml"]);
        backup(&path, &sample("one", 5), TOKEN, 1);
        assert!(open(&path, &key(TOKEN), None).unwrap().1.has_snapshot());
    }

    /// The reader in the manual opens what this version writes.
    #[test]
    #[ignore = "needs python3-cryptography"]
    fn a_backup_opens_without_muster() {
        let page = include_str!("../../../docs/development/formats.md");
        let reader = page.split("```python\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let (path, token) = (directory.path().join("one"), directory.path().join("token"));
        backup(&path, &sample("one", 5), TOKEN, 300_000);
        std::fs::write(&token, format!("{TOKEN}\n")).unwrap();
        let mut python = std::process::Command::new("python3");
        let opened = python.args(["-c", reader]).arg(&path).arg("muster").arg(&token).output().unwrap();
        let sample = String::from_utf8_lossy(&opened.stderr);
        assert!(opened.status.success(), "python3 with python3-cryptography: {sample}");
        let mut archive = tar::Archive::new(zstd::Decoder::new(opened.stdout.as_slice()).unwrap());
        let names: Vec<String> = archive
            .entries()
            .unwrap()
            .map(|one| one.unwrap().path().unwrap().display().to_string())
            .collect();
        assert_eq!(names, [SNAPSHOT, "files/etc/rancher/k3s/config.yaml", MANIFEST]);
    }

    #[test]
    fn a_backup_that_was_cut_or_changed_anywhere_is_none() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("one");
        backup(&path, &sample("one", 5), TOKEN, 300_000);
        let whole = std::fs::read(&path).unwrap();
        let start = whole.iter().enumerate().filter(|(_, byte)| **byte == b'\n').nth(1).unwrap().0 + 1;
        let read = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            open(&path, &key(TOKEN), None)
        };
        assert!(read(&whole).is_ok());
        for chunks in [0, 1, 2] {
            let cut = read(&whole[..start + chunks * (CHUNK_BYTES + TAG_BYTES)]).unwrap_err();
            assert!(matches!(cut, PackError::Damaged(_) | PackError::Undecryptable), "{chunks}: {cut:?}");
        }
        for at in (0..whole.len()).step_by(4_001).chain([20, start, whole.len() - 1]) {
            let mut changed = whole.clone();
            changed[at] ^= 1;
            assert!(read(&changed).is_err(), "byte {at}");
        }
        assert!(matches!(read(b"muster-backup 2\n{}\n"), Err(PackError::Newer(_))));
        for other in [&b""[..], b"PK\x03\x04", b"\xff\xfe\n\n", b"\n\n\n"] {
            assert!(matches!(read(other), Err(PackError::NotABackup)), "{other:?}");
        }
    }
}
