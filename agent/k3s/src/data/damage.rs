//! Finds the damaged files of k3s by reading them, and moves aside those that can be made again. Also keeps a
//! copy of the node's password, and measures etcd's database, whose size determines how long a start may take.
//!
//! | files | check | who makes them again |
//! |---|---|---|
//! | keys and certificates | whole PEM blocks | k3s; the authorities come from its datastore |
//! | a server's kubeconfigs | their form | k3s, when it makes their certificates again |
//! | the rest of `server/cred` | their form | k3s, from its datastore |
//! | the node's password | its form, and Muster's copy | Muster, from that copy |
//! | the name of the etcd member | its form | k3s draws a new one, and etcd renames the member |
//! | the kubelet's checkpoints, `dynamic-cert.json` | JSON | k3s |
//! | containerd's databases | every page, and that they know of the layers | containerd starts empty, and gets its images again |
//! | `data/HASH` | k3s's list of checksums | k3s unpacks itself |
//! | k3s itself | its ELF segments | Muster fetches it |
//! | etcd's database, log and `.snap` files | every page, every record, and that they fit together | the other servers |
//!
//! k3s rewrites the other kubeconfigs, `server/token`, `etc` and its own manifests at every start, and Muster rewrites
//! its configuration, so those need no check. Volumes, snapshots and a user's manifests and images are never read. An
//! unreadable file counts as neither intact nor damaged, and a binary that an operator replaced is not damaged.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use muster_core::k3s::K3sRole;
use muster_core::k3s::damage::{DamageSeen, DamagedFile};
use muster_core::types::{Known, Unread};
use muster_sys::edge::fs::mounts::Mounts;
use muster_sys::edge::fs::{self, FsError};
use ring::digest::{Context, SHA256};
use x509_parser::pem::Pem;
use zeroize::Zeroizing;

use super::discard::{self, Rename};
use super::reset::wal;
use crate::Paths;
use crate::etcd::bolt::{Bolt, BoltError};

const CONTAINERD: &str = "agent/containerd";
const KUBELET: &str = "var/lib/kubelet";
const ETCD_DATA: &str = "server/db/etcd/member";
const ETCD_LOG: &str = "server/db/etcd/member/wal";
const ETCD_NAME: &str = "server/db/etcd/name";
const ETCD_DATABASE: &str = "server/db/etcd/member/snap/db";
/// The name prefixes of k3s's own keys. They exclude a user's root and intermediate CAs in the same directory.
const KEY_NAMES: [&str; 7] = ["client", "serv", "request-header", "peer", "kube-", "token-ca", "apiserver-"];
/// k3s writes a kubeconfig in `server/cred` only together with its certificate in `server/tls`.
const KUBECONFIGS: [(&str, &str); 6] = [
    ("admin.kubeconfig", "client-admin.crt"),
    ("supervisor.kubeconfig", "client-supervisor.crt"),
    ("controller.kubeconfig", "client-controller.crt"),
    ("scheduler.kubeconfig", "client-scheduler.crt"),
    ("api-server.kubeconfig", "client-kube-apiserver.crt"),
    ("cloud-controller.kubeconfig", "client-k3s-cloud-controller.crt"),
];
const KUBELET_CHECKPOINTS: [&str; 6] = [
    "cpu_manager_state",
    "memory_manager_state",
    "dra_manager_state",
    "allocated_pods_state",
    "actuated_pods_state",
    "device-plugins/kubelet_internal_checkpoint",
];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Scope {
    /// Check a server's files, too. Only for a server that has been a member, because a joining one lacks some.
    pub is_member_server: bool,
    /// The large files, too: etcd's data and the programs.
    pub reads_large_files: bool,
    /// k3s is Ready, so it has read its files. Only the programs that it runs later, such as `runc`, are checked.
    pub is_ready: bool,
    /// k3s has crashed since it was last Ready.
    pub has_crashed: bool,
}

type IsWhole = fn(&[u8]) -> bool;

/// A damaged file, and what is wrong with it.
type Finding = (PathBuf, &'static str);
type Checked = Result<Option<Finding>, Unread>;

struct EtcdCheck {
    damage: Option<Finding>,
    /// Whether the write-ahead log has every entry that etcd has applied, as far as it was checked.
    is_wal_verified: bool,
}

/// Checks the files in `scope`. The fields of `DamageSeen` about earlier repairs are left at their defaults.
pub fn find(paths: &Paths, scope: Scope) -> DamageSeen {
    let data = &paths.data_dir;
    let mut seen = DamageSeen::default();
    let mut checks = Vec::new();
    if !scope.is_ready {
        checks = check_small_files(paths, scope);
        checks.push(check_password(paths));
        checks.extend(check_dir(&data.join(CONTAINERD), |part| [check_containerd(&part)]));
        checks.push(check_binary(&paths.binary));
    }
    // Each unpacked release is in a directory named after its SHA-256, which has 64 hex digits.
    checks.extend(check_dir(&data.join("data"), |path| {
        (name(&path).len() == 64).then(|| check_release(path, scope))
    }));
    if scope.is_member_server && !scope.is_ready {
        // Other files are repaired from etcd, so check etcd fully if any of them is damaged.
        let reads_large_files =
            scope.reads_large_files || checks.iter().any(|check| matches!(check, Ok(Some(_))));
        let checked = check_etcd(data, Scope { reads_large_files, ..scope });
        seen.is_log_unverified = !checked.as_ref().is_ok_and(|check| check.is_wal_verified);
        checks.insert(0, checked.map(|check| check.damage));
    }
    for check in checks {
        match check {
            Ok(None) => {}
            Ok(Some((path, fault))) => {
                let is_etcd = path.starts_with(data.join(ETCD_DATA));
                seen.files.push(DamagedFile { path, fault, is_etcd });
            }
            Err(unread) => seen.unread = seen.unread.or(Some(unread)),
        }
    }
    seen
}

fn unread(path: &Path) -> impl Fn(std::io::Error) -> Unread {
    |error| Unread { what: path.display().to_string().into(), cause: error.to_string().into() }
}

fn read(path: &Path) -> Result<Option<Zeroizing<Vec<u8>>>, Unread> {
    fs::known_bytes(path).map(Zeroizing::new).into_result()
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>, Unread> {
    let names = fs::known_names(directory).into_result()?;
    Ok(names.into_iter().flatten().map(|name| directory.join(name)).collect())
}

/// Runs `check` on each entry of a directory. It may return any number of results, so `None` skips the entry.
fn check_dir<C: IntoIterator<Item = Checked>>(dir: &Path, check: impl Fn(PathBuf) -> C) -> Vec<Checked> {
    match entries(dir) {
        Ok(all) => all.into_iter().flat_map(check).collect(),
        Err(unread) => vec![Err(unread)],
    }
}

fn name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn check_small_file(path: PathBuf, is_whole: IsWhole) -> Checked {
    let Some(content) = read(&path)? else { return Ok(None) };
    let fault = if content.is_empty() { "is empty" } else { "is cut short or overwritten" };
    Ok(if is_whole(&content) { None } else { Some((path, fault)) })
}

/// Checks a file if it is one of k3s's keys or certificates. `None` for any other file.
fn check_key_file(path: PathBuf) -> Option<Checked> {
    let is_key = path.extension().is_some_and(|end| end == "crt" || end == "key")
        && KEY_NAMES.iter().any(|begin| name(&path).starts_with(begin));
    is_key.then(|| check_small_file(path, is_pem))
}

fn check_small_files(paths: &Paths, scope: Scope) -> Vec<Checked> {
    let data = &paths.data_dir;
    let kubelet = paths.root.join(KUBELET);

    let mut checks = check_dir(&data.join("agent"), check_key_file);
    checks.extend(KUBELET_CHECKPOINTS.map(|name| check_small_file(kubelet.join(name), is_json)));
    if scope.is_member_server {
        let is_live_directory =
            |path: &Path| !name(path).starts_with("discarded-") && !fs::known_directory(path).is_absent();
        checks.extend(check_dir(&data.join("server/tls"), |path| match check_key_file(path.clone()) {
            None if is_live_directory(&path) => check_dir(&path, check_key_file),
            checked => Vec::from_iter(checked),
        }));
        // `client-key` is the last field of a kubeconfig.
        let is_complete: IsWhole =
            |text| is_complete_text(text) && text.windows(10).any(|key| key == b"client-key");
        checks.extend(
            KUBECONFIGS.map(|(name, _)| check_small_file(data.join("server/cred").join(name), is_complete)),
        );
        let others: [(&str, IsWhole); 6] = [
            ("server/tls/dynamic-cert.json", is_json),
            ("server/cred/encryption-config.json", is_json),
            ("server/cred/encryption-state.json", |text| ends_in_hex(text, 64)),
            ("server/cred/passwd", is_complete_text),
            ("server/cred/ipsec.psk", is_complete_text),
            (ETCD_NAME, |text| ends_in_hex(text, 8)),
        ];
        checks.extend(others.map(|(path, is_whole)| check_small_file(data.join(path), is_whole)));
    }
    checks
}

fn is_complete_text(bytes: &[u8]) -> bool {
    is_text(bytes) && bytes.ends_with(b"\n")
}

fn is_text(bytes: &[u8]) -> bool {
    let is_plain = |text: &str| !text.chars().any(|c| c.is_control() && !c.is_ascii_whitespace());
    !bytes.trim_ascii().is_empty() && std::str::from_utf8(bytes).is_ok_and(is_plain)
}

fn is_json(bytes: &[u8]) -> bool {
    serde_json::from_slice::<serde::de::IgnoredAny>(bytes).is_ok()
}

/// Whether a text ends in a dash and this many hexadecimal digits.
fn ends_in_hex(bytes: &[u8], digits: usize) -> bool {
    let end = bytes.trim_ascii().rsplit(|byte| *byte == b'-').next().unwrap_or_default();
    is_text(bytes) && end.len() == digits && end.iter().all(u8::is_ascii_hexdigit)
}

fn is_pem(bytes: &[u8]) -> bool {
    let begun = bytes.windows(10).filter(|window| window == b"-----BEGIN").count();
    let whole = Pem::iter_from_buffer(bytes).map_while(Result::ok).count();
    is_text(bytes) && begun > 0 && whole == begun
}

fn password_copy(paths: &Paths) -> PathBuf {
    paths.node_password().with_file_name("password-copy")
}

/// A marker file. It exists while the password copy belongs to a Node that has only ever been an agent.
fn agent_mark(paths: &Paths) -> PathBuf {
    paths.node_password().with_file_name("password-of-agent")
}

pub fn forget_password(paths: &Paths) -> Result<(), FsError> {
    fs::remove(&agent_mark(paths))?;
    fs::remove(&password_copy(paths))?;
    Ok(())
}

/// Keeps a copy of the password with which this node is Ready. With a new one, the cluster would accept the
/// machine only after its Node was deleted.
pub fn copy_password(paths: &Paths, role: K3sRole) -> Result<(), FsError> {
    let Some(current) = read(&paths.node_password())? else { return Ok(()) };
    let is_damaged = check_password(paths)?.is_some();
    if is_damaged {
        return Ok(());
    }

    let copy = password_copy(paths);
    if read(&copy)?.as_ref() != Some(&current) {
        fs::write_atomic(&copy, &current, 0o600)?;
    }
    match role {
        K3sRole::Agent => fs::write_atomic(&agent_mark(paths), b"", 0o600),
        K3sRole::Server => fs::remove(&agent_mark(paths)).map(drop),
    }
}

/// Restores the node password of a rejoining machine, so that its Node accepts it. A former server that joins as an
/// agent gets a new password instead, so that its old Node, which has a server's labels, cannot be reused as it is.
pub fn restore_password(paths: &Paths, role: K3sRole) -> Result<(), FsError> {
    if role == K3sRole::Server {
        fs::remove(&agent_mark(paths))?;
    } else if fs::known_there(&agent_mark(paths)).into_result()?.is_none() {
        return Ok(());
    }

    let path = paths.node_password();
    if fs::known_there(&path).into_result()?.is_none()
        && let Some(password) = copied_password(paths)?
    {
        fs::write_atomic(&path, &password, 0o600)?;
    }
    Ok(())
}

/// Checks the node password. It is damaged if it is not text, or is a truncated form of Muster's copy.
fn check_password(paths: &Paths) -> Checked {
    let path = paths.node_password();
    let Some(content) = read(&path)? else { return Ok(None) };
    let current = content.trim_ascii();
    let copy = read(&password_copy(paths))?;
    let is_truncated = copy.is_some_and(|copy| copy.starts_with(current) && copy.trim_ascii() != current);
    Ok((is_truncated || !is_text(current)).then_some((path, "is empty, cut short or overwritten")))
}

/// The node's password as it was when the node was last Ready.
fn copied_password(paths: &Paths) -> Result<Option<Zeroizing<Vec<u8>>>, Unread> {
    Ok(read(&password_copy(paths))?.filter(|copy| is_text(copy)))
}

fn open(path: &Path) -> Result<Bolt, BoltError> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    // Read the start first, to surface I/O errors. `Bolt` would report unreadable metadata as damage.
    std::io::copy(&mut (&file).take(128 << 10), &mut std::io::sink())?;
    Bolt::open(file, length)
}

/// Runs a query on a Bolt database. `None` if the database is missing or damaged.
fn query<T>(path: &Path, ask: impl FnOnce(&Bolt) -> Result<T, BoltError>) -> Result<Option<T>, Unread> {
    match open(path).and_then(|database| ask(&database)) {
        Err(BoltError::Io(error)) if error.kind() != ErrorKind::NotFound => Err(unread(path)(error)),
        answer => Ok(answer.ok()),
    }
}

/// The value of a key in a bucket. Empty if there is no such key.
fn read_value(database: &Bolt, bucket: &str, key: &str) -> Result<Vec<u8>, BoltError> {
    let mut found = Vec::new();
    for bucket in database.buckets()?.iter().filter(|candidate| candidate.name == bucket.as_bytes()) {
        database.for_each_entry(bucket, &mut |entry_key, value| {
            if entry_key == key.as_bytes() {
                found.extend(value.iter());
            }
            Ok(())
        })?;
    }
    Ok(found)
}

/// The minor version of the newest etcd that has run this server's data as a cluster, and so may have converted it.
pub fn read_etcd_data_minor(paths: &Paths) -> Known<u32> {
    let read_versions = |database: &Bolt| {
        Ok([
            read_value(database, "cluster", "clusterVersion")?,
            read_value(database, "meta", "storageVersion")?,
        ])
    };
    let parse = |version: &Vec<u8>| std::str::from_utf8(version).ok()?.split('.').nth(1)?.parse().ok();
    match query(&paths.data_dir.join(ETCD_DATABASE), read_versions) {
        Ok(versions) => {
            let newest = versions.iter().flatten().filter_map(parse).max();
            newest.map_or_else(|| Known::unknown("etcd's database", "it has no version"), Known::Yes)
        }
        Err(unread) => Known::Unknown(unread),
    }
}

/// Whether a database fails its check. A writer reuses old pages, so the answer counts only if nothing was
/// committed meanwhile.
fn is_broken_database(path: &Path) -> Result<bool, Unread> {
    let last_commit = || query(path, |database| Ok(database.transaction()));
    let exists = fs::known_metadata(path).into_result()?.is_some();
    let commit_before = last_commit()?;
    let fails_check = exists && query(path, Bolt::check)?.is_none();
    Ok(fails_check && last_commit()? == commit_before)
}

/// Checks the database in `part`, which is one of the plugin directories in containerd's root.
fn check_containerd(part: &Path) -> Checked {
    let database = match name(part) {
        "io.containerd.metadata.v1.bolt" => part.join("meta.db"),
        other if other.starts_with("io.containerd.snapshotter.") => part.join("metadata.db"),
        _ => return Ok(None),
    };
    if is_broken_database(&database)? {
        return Ok(Some((database, "fails its check")));
    }
    Ok(has_forgotten_layers(part, &database)?.then_some((database, "lists none of the images' layers")))
}

/// Whether layers are on disk but the database is empty. containerd turns an empty file into a new database, and
/// then cannot start pods from the images that it already has.
fn has_forgotten_layers(part: &Path, database: &Path) -> Result<bool, Unread> {
    // One layer proves nothing, because containerd creates its directory before the database's first bucket.
    if entries(&part.join("snapshots"))?.len() < 2 {
        return Ok(false);
    }
    Ok(query(database, Bolt::buckets)?.is_some_and(|buckets| buckets.is_empty()))
}

/// Checks etcd's database, write-ahead log and snapshots. Without `reads_large_files`, they are read in full only
/// if their headers look wrong. Headers are always checked, because an empty file makes k3s hang rather than crash.
fn check_etcd(data: &Path, scope: Scope) -> Result<EtcdCheck, Unread> {
    let (database, log) = (data.join(ETCD_DATABASE), data.join(ETCD_LOG));
    // Other rules handle a server without data.
    if fs::known_there(&log).into_result()?.is_none() {
        return Ok(EtcdCheck { damage: None, is_wal_verified: true });
    }
    // Read the snapshots, then the database, then the log: each must be at least as new as the one before.
    let snapshots = read_snapshots(fs::directory_of(&database))?;
    let applied_index_read = query(&database, |opened| {
        Ok(read_value(opened, "meta", "consistent_index")?.try_into().map_or(0, u64::from_be_bytes))
    });
    // A failed read is reported further down, so that it does not hide damage to the log.
    let applied_index: Option<u64> = applied_index_read.clone().unwrap_or_default();
    let is_database_current = applied_index.is_some_and(|index| index >= snapshots.required_index);
    let are_headers_sound = is_database_current
        && snapshots.broken.is_none()
        && wal::read_member_id(&log).map_err(unread(&log))?.is_some();
    if are_headers_sound && !scope.reads_large_files {
        return Ok(EtcdCheck { damage: None, is_wal_verified: true });
    }

    let log_end = wal::last_entry(&log).map_err(unread(&log))?;
    let log_reaches = |index: u64| log_end.as_ref().is_some_and(|end| end.index >= index);
    // Since 3.6, a follower applies entries before it has saved them. After a power cut the leader sends them again,
    // so a log that is only behind the database counts as damage only if k3s has crashed.
    let is_log_behind = !log_reaches(applied_index.unwrap_or_default());
    if !log_reaches(snapshots.required_index) || (is_log_behind && scope.has_crashed) {
        let damage = Some((log, "lacks entries that etcd has applied"));
        return Ok(EtcdCheck { damage, is_wal_verified: false });
    }

    applied_index_read?;
    let damage = find_database_or_snapshot_damage(database, applied_index, snapshots, &log)?;
    Ok(EtcdCheck { damage, is_wal_verified: is_database_current && !is_log_behind })
}

fn find_database_or_snapshot_damage(
    database: PathBuf,
    applied_index: Option<u64>,
    snapshots: Snapshots,
    log: &Path,
) -> Result<Option<Finding>, Unread> {
    if is_broken_database(&database)? {
        return Ok(Some((database, "fails its check")));
    }
    if applied_index.unwrap_or_default() < snapshots.required_index {
        return Ok(Some((database, "lacks data that etcd's log no longer has")));
    }
    let Some(broken_snapshot) = snapshots.broken else { return Ok(None) };
    let has_gap_since_intact_snapshot =
        wal::find_last_gap_end(log).map_err(unread(log))? > snapshots.newest_intact_index;
    if has_gap_since_intact_snapshot {
        return Ok(Some((broken_snapshot, "fails its check, and etcd's log cannot replace it")));
    }
    Ok(None)
}

/// What etcd's snapshot files show. The indexes are raft indexes.
struct Snapshots {
    newest_intact_index: u64,
    /// The index that the database and the log must have reached. It is 0 while a database from the leader waits to
    /// replace the local one.
    required_index: u64,
    broken: Option<PathBuf>,
}

fn read_snapshots(directory: &Path) -> Result<Snapshots, Unread> {
    let files = entries(directory)?;
    let (newest_intact_index, broken) = find_newest_snapshot(&files)?;
    let has_leaders_database =
        files.iter().any(|path| name(path) == format!("{newest_intact_index:016x}.snap.db"));
    let required_index = if has_leaders_database { 0 } else { newest_intact_index };
    Ok(Snapshots { newest_intact_index, required_index, broken })
}

/// The index of the newest intact `.snap` file, and a newer broken one, which etcd may have renamed to `*.broken`.
fn find_newest_snapshot(files: &[PathBuf]) -> Result<(u64, Option<PathBuf>), Unread> {
    let (mut newest, mut broken) = (0, None);
    for path in files {
        let stem = name(path).trim_end_matches(".broken").strip_suffix(".snap");
        let index = stem.and_then(|stem| u64::from_str_radix(stem.split_once('-')?.1, 16).ok());
        let Some(index) = index else { continue };
        match read(path)?.map(|content| wal::is_intact_snapshot(&content)) {
            Some(true) if index >= newest => (newest, broken) = (index, None),
            Some(false) => broken = Some(path.clone()),
            _ => {}
        }
    }
    Ok((newest, broken))
}

/// Compares an unpacked release with its checksums. Without `reads_large_files`, only empty files are compared.
fn check_release(path: PathBuf, scope: Scope) -> Checked {
    let list = path.join("bin/.sha256sums");
    let metadata = |path: &Path| fs::known_metadata(path).into_result();
    let (Some(sums), Some(list_metadata)) = (read(&list)?, metadata(&list)?) else { return Ok(None) };
    let finding = (path, "has a file with a wrong checksum");
    if !is_complete_text(&sums) {
        return Ok(Some(finding));
    }
    for (wanted, file) in String::from_utf8_lossy(&sums).lines().filter_map(|line| line.split_once(' ')) {
        let program = list.with_file_name(file.trim_start());
        let Some(found) = metadata(&program)? else { continue };
        if found.len() > 0 && !scope.reads_large_files {
            continue;
        }
        // A file that is newer than the list was replaced by an operator: k3s dates the unpacked files to its build,
        // and disk damage changes no mtime.
        let is_replaced = found.mtime() > list_metadata.mtime() && !is_damaged_program(&program)?;
        if !is_replaced && checksum(&program).map_err(unread(&program))? != wanted {
            return Ok(Some(finding));
        }
    }
    Ok(None)
}

fn checksum(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let mut sum = Context::new(&SHA256);
    let mut buffer = vec![0; 256 << 10];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hex::encode(sum.finish())),
            count => sum.update(&buffer[..count]),
        }
    }
}

fn check_binary(path: &Path) -> Checked {
    Ok(is_damaged_program(path)?.then(|| (path.to_owned(), "is not a whole program")))
}

/// Whether a program is damaged: neither a script nor ELF, or a 64-bit ELF file that ends before its segments do.
fn is_damaged_program(path: &Path) -> Result<bool, Unread> {
    let check = || -> std::io::Result<bool> {
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        let read_u64 = |at: u64| {
            let mut bytes = [0; 8];
            file.read_exact_at(&mut bytes, at).map(|()| u64::from_le_bytes(bytes))
        };
        match read_u64(0)?.to_le_bytes() {
            [0x7f, b'E', b'L', b'F', 2, 1, ..] => {}
            [0x7f, b'E', b'L', b'F', ..] | [b'#', b'!', ..] => return Ok(false),
            _ => return Ok(true),
        }
        // ELF64: `e_phoff` is at 32 and `e_phnum` at 56. A 56-byte program header has `p_offset` at 8, `p_filesz`
        // at 32.
        let (table, count) = (read_u64(32)?.min(length), read_u64(56)? & 0xffff);
        for header in (0..count).map(|nth| table + 56 * nth) {
            if read_u64(header + 8)?.saturating_add(read_u64(header + 32)?) > length {
                return Ok(true);
            }
        }
        Ok(false)
    };
    check().or_else(|error| match error.kind() {
        ErrorKind::UnexpectedEof => Ok(true),
        ErrorKind::NotFound => Ok(false),
        _ => Err(unread(path)(error)),
    })
}

/// Whether this machine's pods must be stopped before these files are moved aside.
pub fn needs_pods_stopped(paths: &Paths, files: &[DamagedFile]) -> bool {
    resets_containerd(paths, files)
        || files.iter().any(|file| file.path.starts_with(paths.root.join(KUBELET)))
}

pub fn resets_containerd(paths: &Paths, files: &[DamagedFile]) -> bool {
    files.iter().any(|file| file.path.starts_with(paths.data_dir.join(CONTAINERD)))
}

pub fn etcd_bytes(paths: &Paths) -> u64 {
    measure_database(&paths.data_dir.join(ETCD_DATABASE))
}

/// The total size of the temporary copies of etcd's database: k3s's own, a defragmentation's (`db.tmp.*`), and a
/// snapshot from the leader (`tmp*`).
pub fn measure_copies(paths: &Paths) -> u64 {
    let database = paths.data_dir.join(ETCD_DATABASE);
    let names =
        fs::known_names(fs::directory_of(&database)).assume_absent("k3s then gets no extra time to start");
    let temporary = names.iter().flatten().filter(|name| name.contains("tmp"));

    let of_etcd: u64 = temporary.map(|name| measure_database(&database.with_file_name(name))).sum();
    of_etcd + measure_database(&paths.data_dir.join("server/db/etcd-tmp/member/snap/db"))
}

fn measure_database(path: &Path) -> u64 {
    let database = fs::known_metadata(path);
    database.assume_absent("k3s then gets no extra time to start").map_or(0, |database| database.len())
}

/// Deletes the layers in one of containerd's directories. They are useless without its databases, and the
/// images need their space again.
fn delete_layers(part: &Path, mounts: &Mounts) -> anyhow::Result<()> {
    for name in ["blobs", "ingest", "snapshots", "snapshotter/snapshots"] {
        let Some(layers) = discard::resolved(&part.join(name))? else { continue };
        anyhow::ensure!(!mounts.has_mount_beneath(&layers), "something is mounted in {}", layers.display());
        fs::remove_tree(&part.join(name))?;
    }
    Ok(())
}

/// Deletes containerd's layers, and returns its directories, which must all move because they depend on each other.
/// The one with the `damaged` file is last, so that after a crash the next check still finds it.
fn prepare_containerd_reset(paths: &Paths, damaged: &Path, mounts: &Mounts) -> anyhow::Result<Vec<PathBuf>> {
    // Empty k3s's list of imported images, or k3s would not import them again.
    let imported = paths.data_dir.join("agent/images/.cache.json");
    if fs::known_there(&imported).into_result()?.is_some() {
        fs::write_atomic(&imported, b"", 0o600)?;
    }
    let mut parts = entries(&paths.data_dir.join(CONTAINERD))?;
    parts.retain(|part| name(part).starts_with("io.containerd."));
    parts.sort_by_key(|part| damaged.starts_with(part));
    for part in &parts {
        if let Err(error) = delete_layers(part, mounts) {
            tracing::warn!("some image layers are kept with the damaged files: {error:#}");
        }
    }
    Ok(parts)
}

/// Moves the files aside, next to k3s's data directory or else within their own file system. k3s must be stopped.
pub fn move_aside(paths: &Paths, files: &[DamagedFile]) -> anyhow::Result<()> {
    let (Some(data), Some(mounts)) = (discard::resolved(&paths.data_dir)?, Mounts::now().into_result()?)
    else {
        anyhow::bail!("{} is not there", paths.data_dir.display());
    };
    let aside = discard::find_free_path(&data, "discarded", &mounts)?;
    let move_away = |from: &Path| -> anyhow::Result<()> {
        let part = from.strip_prefix(&paths.data_dir).or_else(|_| from.strip_prefix(&paths.root))?;
        let move_to = |to: PathBuf| discard::perform(&[Rename { from: from.to_owned(), to }]);
        match move_to(aside.join(part)) {
            Err(error) if error.io().kind() == ErrorKind::CrossesDevices => {
                move_to(discard::find_free_path_in(fs::directory_of(from))?.join(name(from)))?
            }
            moved => moved?,
        };
        Ok(())
    };
    for file in files.iter().filter(|file| !file.is_etcd) {
        if file.path.starts_with(paths.data_dir.join(CONTAINERD)) {
            let parts = prepare_containerd_reset(paths, &file.path, &mounts)?;
            parts.iter().try_for_each(|part| move_away(part))?;
        } else if file.path == paths.node_password()
            && let Some(password) = copied_password(paths)?
        {
            // Overwrite the file rather than move it, because k3s would generate a new password if it were missing.
            let damaged_copy = aside.join(name(&file.path));
            fs::create_directory(&aside, 0o700)?;
            fs::copy_atomic(&file.path, &damaged_copy, 0o600)?;
            fs::write_atomic(&file.path, &password, 0o600)?;
        } else {
            // A kubeconfig takes its certificate along (see `KUBECONFIGS`). The damaged file moves last.
            let certificate = KUBECONFIGS.iter().find(|(kubeconfig, _)| name(&file.path) == *kubeconfig);
            let certificate = certificate.map(|(_, name)| paths.data_dir.join("server/tls").join(name));
            for path in certificate.iter().chain([&file.path]) {
                if !fs::known_there(path).is_absent() {
                    move_away(path)?;
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
