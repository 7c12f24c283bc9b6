//! etcd's snapshot: checks it, counts its content, and rewrites it with a higher revision.
//!
//! A snapshot is a bbolt database, followed by its SHA-256. The bbolt bucket `key` maps each etcd revision to a change,
//! a protobuf `KeyValue`. `meta` has etcd's metadata. k3s keeps its CAs in "bootstrap" entries, one for each password.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{BufReader, Read, Seek, SeekFrom, Write};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use muster_sys::edge::fs::{self, FsError};
use muster_sys::edge::protobuf::{Field, take_field};

use super::host_paths::require_directory;
use super::pack::HashingReader;
use muster_k3s::etcd::bolt::{Bolt, BoltBucket, BoltError, TreeWriter, Writer};
use muster_k3s::etcd::bootstrap::{self, Entries};
use muster_k3s::secrets::key_file::ENCRYPTED;

const CHECKSUM_BYTES: u64 = 32;
/// The length of a revision as a key: 8 bytes for its number, `_`, and 8 for its position within the transaction.
/// The key of a deletion (a tombstone) has one more byte, `t`.
const REVISION_KEY_BYTES: usize = 17;
/// By how much a restore raises the revision: more than can be written since the snapshot.
pub const REVISION_INCREMENT: u64 = 1_000_000_000;
/// The prefix of the keys that hold k3s's CAs. It is followed by the first digits of the SHA-256 of the
/// password that decrypts them.
const BOOTSTRAP: &[u8] = bootstrap::PREFIX.as_bytes();

/// Kubernetes objects as etcd stores them, by their keys.
pub type Objects = BTreeMap<Vec<u8>, Vec<u8>>;

/// Maps the backup's bootstrap entries to those that the restored cluster must have.
pub type Rekey<'a> = &'a dyn Fn(Entries) -> anyhow::Result<Entries>;

#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// An I/O error with the file's name.
    #[error(transparent)]
    Fs(#[from] FsError),
    #[error(transparent)]
    Bolt(#[from] BoltError),
    #[error("the snapshot is cut short or damaged: its checksum does not fit")]
    Checksum,
    /// A part that etcd always writes is missing.
    #[error("the snapshot is none of etcd: {0}")]
    NotEtcd(&'static str),
    #[error("{0}")]
    Passwords(String),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary {
    /// The last of etcd's revisions.
    pub revision: u64,
    /// Number of existing keys by kind: `pods`, `apps.example.com/things`.
    pub objects: BTreeMap<String, u64>,
    /// The passwords that decrypt k3s's CAs, as the first 12 digits of their SHA-256.
    pub tokens: BTreeSet<String>,
    /// The highest variant of `Encryption` among the existing objects.
    pub encryption: Encryption,
}

/// Whose key has encrypted an object.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Encryption {
    #[default]
    None,
    /// A key of `secrets-encryption`, which k3s keeps in the snapshot.
    K3s,
    /// A key of the operator, or of a key service.
    Other,
}

impl Encryption {
    fn of(value: &[u8]) -> Self {
        // The value begins with the provider and the key's name. k3s adds the time to the names of later keys.
        const OF_K3S: [&[u8]; 2] = [b"aescbc:v1:aescbckey", b"secretbox:v1:secretboxkey"];
        match value.strip_prefix(ENCRYPTED) {
            None => Self::None,
            Some(rest) if OF_K3S.iter().any(|key| rest.starts_with(key)) => Self::K3s,
            Some(_) => Self::Other,
        }
    }
}

/// The time that a slow and busy machine may need for a database of this size.
pub(super) fn estimate_copy_time(bytes: u64) -> Duration {
    const BYTES_PER_SECOND: u64 = 2 << 20;
    Duration::from_secs(bytes / BYTES_PER_SECOND)
}

/// Checks the checksum at the end of a file. Returns the length of the database.
pub fn verify_checksum(path: &Path) -> Result<u64, SnapshotError> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len().checked_sub(CHECKSUM_BYTES).ok_or(SnapshotError::Checksum)?;
    let sum = digest(&mut file, length)?;
    let mut end = [0_u8; CHECKSUM_BYTES as usize];
    file.read_exact(&mut end)?;
    if sum == end { Ok(length) } else { Err(SnapshotError::Checksum) }
}

/// Makes a snapshot from the database of an etcd that has stopped.
pub(super) fn copy_database(database: &Path, target: &Path) -> Result<(), SnapshotError> {
    let mut source = HashingReader::new(File::open(database)?);
    let mut snapshot = fs::create_new(target)?;
    std::io::copy(&mut source, &mut snapshot)?;
    Ok(snapshot.write_all(source.sum.finish().as_ref())?)
}

fn digest(file: &mut File, length: u64) -> std::io::Result<Vec<u8>> {
    let mut hashing = HashingReader::new(file.take(length));
    std::io::copy(&mut BufReader::with_capacity(1 << 20, &mut hashing), &mut std::io::sink())?;
    Ok(hashing.sum.finish().as_ref().to_vec())
}

fn revision_key(number: u64, index: u64) -> Vec<u8> {
    [&number.to_be_bytes()[..], b"_", &index.to_be_bytes()].concat()
}

fn is_tombstone(revision: &[u8]) -> bool {
    revision.len() > REVISION_KEY_BYTES
}

/// The number of a revision; none if the key is not a revision.
fn number_of(revision: &[u8]) -> Option<u64> {
    let (number, _) = revision.first_chunk::<REVISION_KEY_BYTES>()?.split_first_chunk()?;
    Some(u64::from_be_bytes(*number)).filter(|number| i64::try_from(*number).is_ok())
}

/// The numbers of the fields of etcd's `KeyValue`.
const KEY: u64 = 1;
const VALUE: u64 = 5;

pub(super) fn key_of(message: &[u8]) -> Option<&[u8]> {
    field_of(message, KEY)
}

pub(super) fn field_of(mut message: &[u8], wanted: u64) -> Option<&[u8]> {
    while !message.is_empty() {
        if let (number, Field::Bytes(field)) = take_field(&mut message)?
            && number == wanted
        {
            return Some(field);
        }
    }
    // Protobuf omits an empty field.
    Some(b"")
}

/// Encodes etcd's `KeyValue` for a deletion, which has only the key.
fn deletion(key: &[u8]) -> Vec<u8> {
    bytes_field(KEY, key)
}

/// Encodes etcd's `KeyValue` for a key that is created at this revision.
fn creation(key: &[u8], value: &[u8], revision: u64) -> Vec<u8> {
    // The fields 2, 3 and 4 are `create_revision`, `mod_revision` and `version`.
    let numbers = [(2, revision), (3, revision), (4, 1)]
        .map(|(field, number)| [varint(field << 3), varint(number)].concat());
    [bytes_field(KEY, key), numbers.concat(), bytes_field(VALUE, value)].concat()
}

pub(super) fn bytes_field(field: u64, bytes: &[u8]) -> Vec<u8> {
    const LENGTH_DELIMITED: u64 = 2;
    [varint((field << 3) | LENGTH_DELIMITED), varint(bytes.len() as u64), bytes.to_vec()].concat()
}

fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number > 0x7f {
        bytes.push((number & 0x7f) as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}

/// The kind of an object by its key: `pods` for `/registry/pods/default/web`. If the first part is an API group,
/// which has a dot, the kind has two parts: `apps.example.com/things`.
pub(super) fn kind(key: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(key).ok()?.strip_prefix("/registry/")?;
    let mut parts = text.split('/');
    let first = parts.next()?;
    let kind = match parts.next() {
        Some(second) if first.contains('.') => format!("{first}/{second}"),
        _ => first.to_owned(),
    };
    Some(kind)
}

/// The digits that identify the password of a bootstrap entry. `None` for any other key.
fn bootstrap_id(key: &[u8]) -> Option<String> {
    Some(String::from_utf8_lossy(key.strip_prefix(BOOTSTRAP)?).into_owned())
}

/// Counts the objects in a snapshot. `length` is the length of its database, as `verify_checksum` returns it.
pub fn summary(path: &Path, length: u64) -> Result<Summary, SnapshotError> {
    let bolt = Bolt::open(File::open(path)?, length)?;
    let buckets = bolt.buckets()?;
    let changes = buckets.iter().find(|bucket| bucket.name == b"key");
    let changes = changes.ok_or(SnapshotError::NotEtcd("it has no keys"))?;

    // Replay all changes in order, to learn what exists at the end.
    let mut summary = Summary::default();
    let mut live_objects = LiveObjects::default();
    let mut is_malformed = false;
    bolt.for_each_entry(changes, &mut |revision, change| {
        let (Some(number), Some(key)) = (number_of(revision), key_of(change)) else {
            is_malformed = true;
            return Ok(());
        };
        summary.revision = number;
        if let Some(id) = bootstrap_id(key) {
            if is_tombstone(revision) {
                summary.tokens.remove(&id);
            } else {
                summary.tokens.insert(id);
            }
        }
        if is_tombstone(revision) {
            live_objects.remove(key);
        } else {
            live_objects.put(key, change);
        }
        Ok(())
    })?;
    if is_malformed {
        return Err(SnapshotError::NotEtcd("a change has another form"));
    }
    live_objects.count_into(&mut summary);
    Ok(summary)
}

/// The Kubernetes objects that exist. There may be millions, so a key is kept as a hash, and a kind as an index.
#[derive(Default)]
struct LiveObjects {
    /// Each object's index into `kinds` and its encryption, by the hash of its key.
    by_key_hash: HashMap<u64, (u32, Encryption)>,
    kinds: Vec<String>,
    kind_indices: HashMap<String, u32>,
}

impl LiveObjects {
    /// Records a creation or an update. A key that is not that of a Kubernetes object is ignored.
    fn put(&mut self, key: &[u8], change: &[u8]) {
        let Some(kind) = kind(key) else { return };
        let kind_index = *self.kind_indices.entry(kind).or_insert_with_key(|kind| {
            self.kinds.push(kind.clone());
            (self.kinds.len() - 1) as u32
        });
        let encryption = Encryption::of(field_of(change, VALUE).unwrap_or_default());
        self.by_key_hash.insert(hash_of_key(key), (kind_index, encryption));
    }

    fn remove(&mut self, key: &[u8]) {
        self.by_key_hash.remove(&hash_of_key(key));
    }

    /// Fills in the summary's `objects` and `encryption`.
    fn count_into(self, summary: &mut Summary) {
        for (kind_index, encryption) in self.by_key_hash.into_values() {
            summary.encryption = summary.encryption.max(encryption);
            *summary.objects.entry(self.kinds[kind_index as usize].clone()).or_default() += 1;
        }
    }
}

fn hash_of_key(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

fn open_bucket(path: &Path, name: &[u8]) -> Result<(Bolt, BoltBucket), SnapshotError> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let bolt = Bolt::open(file, length)?;
    let bucket = bolt.buckets()?.into_iter().find(|bucket| bucket.name == name);
    Ok((bolt, bucket.ok_or(SnapshotError::NotEtcd("a bucket is missing"))?))
}

/// The last revision in a snapshot, or in the database of an etcd that takes no writes.
pub fn read_revision(path: &Path) -> Result<u64, SnapshotError> {
    let (bolt, changes) = open_bucket(path, b"key")?;
    bolt.last_key(&changes)?.as_deref().and_then(number_of).ok_or(SnapshotError::NotEtcd("it has no keys"))
}

/// The names of the Nodes whose servers were members of etcd in a snapshot.
pub fn list_members(path: &Path) -> Result<BTreeSet<String>, SnapshotError> {
    let (bolt, members) = open_bucket(path, b"members")?;
    let mut names = BTreeSet::new();
    bolt.for_each_entry(&members, &mut |_, value| {
        let member: serde_json::Value = serde_json::from_slice(value).unwrap_or_default();
        // k3s appends random digits to the name of the Node.
        names.extend(member["name"].as_str().and_then(|name| Some(name.rsplit_once('-')?.0.to_owned())));
        Ok(())
    })?;
    Ok(names)
}

pub fn list_node_addresses(path: &Path) -> Result<BTreeSet<IpAddr>, SnapshotError> {
    let (bolt, changes) = open_bucket(path, b"key")?;
    let mut nodes = HashMap::new();
    bolt.for_each_entry(&changes, &mut |_, change| {
        if let Some(name) = name_of_node(key_of(change).unwrap_or_default()) {
            // A deletion has no value.
            nodes.insert(name.to_owned(), field_of(change, VALUE).and_then(read_node_address));
        }
        Ok(())
    })?;
    Ok(nodes.into_values().flatten().collect())
}

/// The objects below `prefix` whose key and value are `wanted`, in a snapshot or in the database of a stopped etcd.
pub(super) fn read_objects(
    path: &Path,
    prefix: &str,
    wanted: &dyn Fn(&[u8], &[u8]) -> bool,
) -> Result<Objects, SnapshotError> {
    let (bolt, changes) = open_bucket(path, b"key")?;
    let mut objects = Objects::new();
    bolt.for_each_entry(&changes, &mut |revision, change| {
        if let Some(key) = key_of(change).filter(|key| key.starts_with(prefix.as_bytes())) {
            match field_of(change, VALUE).filter(|value| !is_tombstone(revision) && wanted(key, value)) {
                Some(value) => objects.insert(key.to_vec(), value.to_vec()),
                None => objects.remove(key),
            };
        }
        Ok(())
    })?;
    Ok(objects)
}

pub fn name_of_node(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(key.strip_prefix(b"/registry/minions/")?).ok()
}

/// The API server stores a Node as protobuf, or as JSON if `storage-media-type` says so.
fn read_node_address(node: &[u8]) -> Option<IpAddr> {
    /// The protobuf encoding of a `NodeAddress` of the type `InternalIP`, up to the length of its address.
    const INTERNAL_IP: &[u8] = b"\x0a\x0aInternalIP\x12";

    if let Ok(node) = serde_json::from_slice::<serde_json::Value>(node) {
        let internal =
            node["status"]["addresses"].as_array()?.iter().find(|address| address["type"] == "InternalIP")?;
        return internal["address"].as_str()?.parse().ok();
    }
    let start = memchr::memmem::find(node, INTERNAL_IP)? + INTERNAL_IP.len();
    let (length, rest) = node[start..].split_first()?;
    std::str::from_utf8(rest.get(..usize::from(*length))?).ok()?.parse().ok()
}

/// The Node that a key belongs to. A restore deletes such keys, which would block a new machine with the same name.
fn find_node(key: &[u8]) -> Option<&str> {
    let key = std::str::from_utf8(key).ok()?.strip_prefix("/registry/")?;
    let object = ["minions/", "csinodes/", "leases/kube-node-lease/"]
        .iter()
        .find_map(|prefix| key.strip_prefix(prefix));
    object.or_else(|| key.strip_prefix("secrets/kube-system/")?.strip_suffix(".node-password.k3s"))
}

/// Whether a key belongs to one of the Nodes that are gone, or is the address of an API server.
pub fn is_stale_machine_key(key: &[u8], is_gone: impl Fn(&str) -> bool) -> bool {
    find_node(key).is_some_and(is_gone) || key.starts_with(b"/registry/masterleases/")
}

/// Prepares the snapshot of an opened backup for k3s: checks it, raises the revision, removes the keys for which
/// `should_delete` is true, and writes the `replacements`. Leftovers of an earlier attempt next to `target` are removed.
pub fn prepare(
    from: &Path,
    target: &Path,
    should_delete: &dyn Fn(&[u8]) -> bool,
    replacements: &Objects,
    rekey: Rekey<'_>,
) -> Result<(), SnapshotError> {
    let length = verify_checksum(from)?;
    if let Some(parent) = target.parent() {
        fs::remove_tree(parent)?;
        fs::create_directory(parent, 0o700)?;
    }
    let to = fs::create_new(target)?;
    write_with_raised_revision(from, length, REVISION_INCREMENT, should_delete, replacements, rekey, to)
        .map(drop)
}

/// Rewrites a snapshot with a revision that is higher by `increment`, and marks everything before it as compacted, as
/// `etcdutl snapshot restore --bump-revision --mark-compacted` does. A client that watched the cluster from a later
/// revision than the snapshot's must then list again, and does not silently miss writes.
///
/// It also deletes the keys for which `should_delete` is true, writes the `replacements`, and changes local-path's
/// hostPath volumes to require their directory. A pod whose data was lost then waits, instead of starting on an empty
/// directory.
pub fn write_with_raised_revision(
    from: &Path,
    length: u64,
    increment: u64,
    should_delete: &dyn Fn(&[u8]) -> bool,
    replacements: &Objects,
    rekey: Rekey<'_>,
    to: File,
) -> Result<u64, SnapshotError> {
    let bolt = Bolt::open(File::open(from)?, length)?;
    let buckets = bolt.buckets()?;
    let mut writer = Writer::new(to)?;
    let mut revision = 0;
    // Buckets come in the order of their names, so `key` has set `revision` before `meta` needs it.
    for bucket in &buckets {
        let mut tree = writer.bucket(bucket);
        match bucket.name.as_slice() {
            b"key" => {
                let state = copy_changes(&bolt, bucket, should_delete, &mut tree)?;
                // 0 means that there is no valid revision, which is an error below.
                revision = state.last_revision.and_then(|last| last.checked_add(increment)).unwrap_or(0);
                if i64::try_from(revision).is_err() {
                    return Err(SnapshotError::NotEtcd("its counter of changes is too high"));
                }
                append_transaction(revision, state, replacements, rekey, &mut tree)?;
            }
            b"meta" => {
                let mut metadata: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
                bolt.for_each_entry(bucket, &mut |key, value| {
                    metadata.insert(key.to_vec(), value.to_vec());
                    Ok(())
                })?;
                metadata.insert(b"scheduledCompactRev".to_vec(), revision_key(revision, 0));
                for (key, value) in &metadata {
                    tree.put(key, value)?;
                }
            }
            _ => bolt.for_each_entry(bucket, &mut |key, value| tree.put(key, value))?,
        }
        tree.finish()?;
    }
    if revision == 0 {
        return Err(SnapshotError::NotEtcd("it has no keys"));
    }
    let (mut file, length) = writer.finish()?;
    file.seek(SeekFrom::Start(0))?;
    let sum = digest(&mut file, length)?;
    file.write_all(&sum)?;
    file.sync_all()?;
    Ok(revision)
}

/// The state of a snapshot after its last change.
#[derive(Default)]
struct FinalState {
    last_revision: Option<u64>,
    bootstrap_entries: Entries,
    /// The existing keys for which `should_delete` is true.
    to_delete: BTreeSet<Vec<u8>>,
}

/// Copies every change into `tree`, and makes local-path's volumes require their directory.
fn copy_changes(
    bolt: &Bolt,
    changes: &BoltBucket,
    should_delete: &dyn Fn(&[u8]) -> bool,
    tree: &mut TreeWriter<'_>,
) -> Result<FinalState, BoltError> {
    let mut state = FinalState::default();
    bolt.for_each_entry(changes, &mut |revision, change| {
        state.last_revision = number_of(revision);
        let Some(key) = key_of(change) else { return tree.put(revision, change) };
        if let Some(id) = bootstrap_id(key) {
            match field_of(change, VALUE) {
                Some(value) if !is_tombstone(revision) => state.bootstrap_entries.insert(id, value.to_vec()),
                _ => state.bootstrap_entries.remove(&id),
            };
        }
        if should_delete(key) {
            if is_tombstone(revision) {
                state.to_delete.remove(key);
            } else {
                state.to_delete.insert(key.to_vec());
            }
        }
        tree.put(revision, &require_directory(key, change))
    })?;
    Ok(state)
}

/// Appends one transaction at `revision`, with the deletions, the replacements and the new bootstrap entries.
fn append_transaction(
    revision: u64,
    FinalState { bootstrap_entries: old_entries, mut to_delete, .. }: FinalState,
    replacements: &Objects,
    rekey: Rekey<'_>,
    tree: &mut TreeWriter<'_>,
) -> Result<(), SnapshotError> {
    let new_entries =
        rekey(old_entries.clone()).map_err(|error| SnapshotError::Passwords(error.to_string()))?;
    let bootstrap_key = |id: &String| [BOOTSTRAP, id.as_bytes()].concat();
    to_delete.extend(old_entries.keys().filter(|id| !new_entries.contains_key(*id)).map(bootstrap_key));

    let mut index = 0;
    for key in to_delete {
        let tombstone = [&revision_key(revision, index)[..], b"t"].concat();
        tree.put(&tombstone, &deletion(&key))?;
        index += 1;
    }
    for (key, value) in replacements {
        tree.put(&revision_key(revision, index), &creation(key, value, revision))?;
        index += 1;
    }
    for (id, value) in new_entries.iter().filter(|(id, _)| !old_entries.contains_key(*id)) {
        tree.put(&revision_key(revision, index), &creation(&bootstrap_key(id), value, revision))?;
        index += 1;
    }
    // An empty change ensures that the new revision exists.
    Ok(tree.put(&revision_key(revision, index), b"")?)
}

/// Writes a database without keys, from which a new etcd counts its revisions upwards.
pub fn write_empty_database(revision: u64, to: File) -> Result<(), SnapshotError> {
    let mut writer = Writer::new(to)?;
    let mut tree = writer.bucket(&BoltBucket::new("meta"));
    for key in ["finishedCompactRev", "scheduledCompactRev"] {
        tree.put(key.as_bytes(), &revision_key(revision, 0))?;
    }
    tree.finish()?;
    Ok(writer.finish()?.0.sync_all()?)
}

/// Fuzzes the database. If it can be counted, its revision can be raised, and the counts stay the same.
#[cfg(any(test, feature = "testing", fuzzing))]
pub fn fuzz(input: &[u8]) {
    let (Ok(mut from), Ok(to)) = (tempfile::NamedTempFile::new(), tempfile::NamedTempFile::new()) else {
        return;
    };
    if from.write_all(input).is_err() {
        return;
    }
    let length = input.len() as u64;
    let Ok(seen) = summary(from.path(), length) else { return };
    let Ok(target) = File::options().read(true).write(true).open(to.path()) else { return };
    let Ok(revision) =
        write_with_raised_revision(from.path(), length, 1, &|_| false, &Objects::new(), &Ok, target)
    else {
        return;
    };
    let again = verify_checksum(to.path()).and_then(|length| summary(to.path(), length));
    let again = again.expect("what was written can be read");
    assert_eq!((again.revision, again.objects), (revision, seen.objects));
}

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "it is for tests")]
pub mod testing {
    //! A small snapshot in etcd's format.

    use super::*;

    fn change(key: &str, value: &str) -> Vec<u8> {
        let create_revision = vec![0x10, 0xac, 0x02];
        [bytes_field(KEY, key.as_bytes()), create_revision, bytes_field(VALUE, value.as_bytes())].concat()
    }

    /// Changes from revision 2 on; a value of none is a deletion.
    pub fn snapshot(path: &Path, changes: &[(&str, Option<&str>)]) {
        let mut writer = Writer::new(
            File::options().read(true).write(true).create(true).truncate(true).open(path).unwrap(),
        )
        .unwrap();
        for name in ["auth", "key", "members", "meta"] {
            let mut tree = writer.bucket(&muster_k3s::etcd::bolt::testing::named(name));
            if name == "key" {
                for (at, (key, value)) in changes.iter().enumerate() {
                    let mut revision = (at as u64 + 2).to_be_bytes().to_vec();
                    revision.extend(b"_\0\0\0\0\0\0\0\0");
                    revision.extend(value.is_none().then_some(b't'));
                    tree.put(&revision, &change(key, value.unwrap_or_default())).unwrap();
                }
            }
            if name == "meta" {
                tree.put(b"finishedCompactRev", &[0; REVISION_KEY_BYTES]).unwrap();
                tree.put(b"term", &[0; 8]).unwrap();
            }
            tree.finish().unwrap();
        }
        let (mut file, length) = writer.finish().unwrap();
        file.seek(SeekFrom::Start(0)).unwrap();
        let sum = digest(&mut file, length).unwrap();
        file.write_all(&sum).unwrap();
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "the tests damage files on purpose")]
mod tests {
    use super::*;

    const CHANGES: [(&str, Option<&str>); 10] = [
        ("/registry/pods/default/one", Some("1")),
        ("/registry/pods/default/two", Some("1")),
        ("/registry/pods/default/one", Some("2")),
        ("/registry/example.com/things/default/a", Some("x")),
        ("/bootstrap/0123456789ab", Some("salt:data")),
        ("/registry/pods/default/two", None),
        ("/registry/configmaps/kube-system/c", Some("")),
        ("/registry/minions/node1", Some("n")),
        ("/registry/secrets/kube-system/node1.node-password.k3s", Some("s")),
        ("/registry/secrets/kube-system/mine", Some("s")),
    ];

    #[test]
    fn the_address_of_a_node_is_read_in_both_encodings() {
        let protobuf = b"k8s\0\x2a\x16\x0a\x0aInternalIP\x12\x0810.0.0.7\x2a";
        let json = br#"{"status":{"addresses":[{"type":"InternalIP","address":"10.0.0.7"}]}}"#;

        assert_eq!(read_node_address(protobuf), Some([10, 0, 0, 7].into()));
        assert_eq!(read_node_address(json), Some([10, 0, 0, 7].into()));
        assert_eq!(read_node_address(&protobuf[..24]), None);
    }

    #[test]
    fn only_the_present_values_decide_which_keys_a_snapshot_needs() {
        let (one, two) = ("/registry/secrets/default/one", "/registry/secrets/default/two");
        let of_k3s = Some("k8s:enc:aescbc:v1:aescbckey-2026-01-01T00:00:00Z:x");
        let of_service = Some("k8s:enc:kms:v2:vault:x");
        let file = tempfile::NamedTempFile::new().unwrap();

        for (changes, wanted) in [
            ([(one, Some("a text about k8s:enc:kms")), (two, Some(""))], Encryption::None),
            ([(one, of_service), (one, None)], Encryption::None),
            ([(one, of_service), (one, of_k3s)], Encryption::K3s),
            ([(one, Some("k8s:enc:aescbc:v1:mine:x")), (two, of_k3s)], Encryption::Other),
        ] {
            testing::snapshot(file.path(), &changes);
            let found = summary(file.path(), verify_checksum(file.path()).unwrap()).unwrap();
            assert_eq!(found.encryption, wanted, "{changes:?}");
        }
    }

    #[test]
    fn a_snapshot_is_counted_and_raised_and_a_wrong_byte_is_seen() {
        let directory = tempfile::tempdir().unwrap();
        let (one, two) = (directory.path().join("one"), directory.path().join("two"));
        testing::snapshot(&one, &CHANGES);
        let length = verify_checksum(&one).unwrap();
        let seen = summary(&one, length).unwrap();
        assert_eq!(seen.revision, 11);
        let objects: Vec<_> = seen.objects.iter().map(|(kind, count)| (kind.as_str(), *count)).collect();
        let all = [("configmaps", 1), ("example.com/things", 1), ("minions", 1), ("pods", 1), ("secrets", 2)];
        assert_eq!(objects, all);
        assert_eq!(seen.tokens, ["0123456789ab".to_owned()].into());
        let again = |gone: &dyn Fn(&[u8]) -> bool| {
            let _ = std::fs::remove_file(&two);
            let file = muster_sys::edge::fs::create_new(&two).unwrap();
            assert_eq!(
                write_with_raised_revision(
                    &one,
                    length,
                    REVISION_INCREMENT,
                    gone,
                    &Objects::new(),
                    &Ok,
                    file
                )
                .unwrap(),
                11 + REVISION_INCREMENT
            );
            summary(&two, verify_checksum(&two).unwrap()).unwrap()
        };
        assert_eq!(again(&|_| false), Summary { revision: 11 + REVISION_INCREMENT, ..seen.clone() });
        // The keys of lost machines are removed with them.
        assert_eq!(read_revision(&one).unwrap(), 11);
        assert_eq!(again(&|key| is_stale_machine_key(key, |name| name == "node")).objects, seen.objects);
        let rest = again(&|key| is_stale_machine_key(key, |name| name == "node1"));
        let objects: Vec<_> = rest.objects.iter().map(|(kind, count)| (kind.as_str(), *count)).collect();
        assert_eq!(objects, [("configmaps", 1), ("example.com/things", 1), ("pods", 1), ("secrets", 1)]);
        let mut bytes = std::fs::read(&one).unwrap();
        bytes[9_000] ^= 1;
        std::fs::write(&one, &bytes).unwrap();
        assert!(matches!(verify_checksum(&one), Err(SnapshotError::Checksum)));
        std::fs::write(&one, b"").unwrap();
        assert!(matches!(verify_checksum(&one), Err(SnapshotError::Checksum)));
    }

    #[test]
    fn a_restore_can_exchange_the_bootstrap_entry() {
        let room = tempfile::tempdir().unwrap();
        let [from, to, again] = ["from", "to/snapshot", "again/snapshot"].map(|name| room.path().join(name));
        testing::snapshot(&from, &CHANGES);
        let new = Entries::from([("ba9876543210".to_owned(), vec![b'x'; 20_000])]);
        let exchange = |old: Entries| {
            assert_eq!(old, [("0123456789ab".to_owned(), b"salt:data".to_vec())].into());
            Ok(new.clone())
        };
        prepare(&from, &to, &|_| false, &Objects::new(), &exchange).unwrap();
        assert_eq!(
            summary(&to, verify_checksum(&to).unwrap()).unwrap().tokens,
            ["ba9876543210".to_owned()].into()
        );
        let is_new =
            |entries: Entries| if entries == new { Ok(entries) } else { anyhow::bail!("another entry") };
        prepare(&to, &again, &|_| false, &Objects::new(), &is_new).unwrap();
    }
}
