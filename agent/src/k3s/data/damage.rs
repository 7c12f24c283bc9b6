//! Finds the damaged files of k3s by reading them, and moves aside those that can be made again.
//!
//! | files | check | who makes them again |
//! |---|---|---|
//! | keys and certificates | whole PEM blocks | k3s; the authorities come from its datastore |
//! | `server/cred`, without kubeconfigs | their form | k3s, from its datastore |
//! | the node's password | its form, and Muster's copy | Muster, from that copy |
//! | the name of the etcd member | its form | Muster, from etcd's list of members |
//! | the kubelet's checkpoints, `dynamic-cert.json` | JSON | k3s |
//! | containerd's databases | every page | containerd starts empty, and gets its images again |
//! | `data/HASH` | k3s's list of checksums | k3s unpacks itself |
//! | k3s itself | its ELF segments | Muster fetches it |
//! | etcd's database and log | every page, every record, and that they fit together | the other servers |
//!
//! k3s rewrites its kubeconfigs, `server/token`, `etc` and its own manifests at every start, and Muster its
//! configuration. Volumes, snapshots and a user's manifests and images are never read. A file that cannot be
//! read is not damaged.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use ring::digest::{Context, SHA256};
use x509_parser::pem::Pem;
use zeroize::Zeroizing;

use super::discard::{self, Rename};
use super::reset::wal;
use crate::backup::bolt::{Bolt, BoltError};
use crate::edge::fs::mounts::Mounts;
use crate::edge::fs::{self, FsError};
use crate::k3s::Paths;
pub use muster_core::k3s::damage::{DamageSeen, DamagedFile};

const UNREAD: &str = "a file that cannot be read is not damaged";
const CONTAINERD: &str = "agent/containerd";
const ETCD_NAME: &str = "server/db/etcd/name";
const ETCD_DATABASE: &str = "server/db/etcd/member/snap/db";
/// How the names of k3s's own keys begin. A user's root and intermediate authorities lie next to them.
const KEY_NAMES: [&str; 7] = ["client", "serv", "request-header", "peer", "kube-", "token-ca", "apiserver-"];
const KUBELET_CHECKPOINTS: [&str; 6] = [
    "cpu_manager_state",
    "memory_manager_state",
    "dra_manager_state",
    "allocated_pods_state",
    "actuated_pods_state",
    "device-plugins/kubelet_internal_checkpoint",
];

/// What a check reads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Scope {
    /// The files of a server that has been a member. One that joins has only a part of them.
    pub server: bool,
    /// The large files, too: etcd's data and the programs.
    pub large: bool,
    /// k3s is Ready, so it has read all its files but the programs that it runs later, such as `runc`.
    pub ready: bool,
}

/// Whether the content of a small file is whole.
type IsWhole = fn(&[u8]) -> bool;

pub fn find(paths: &Paths, scope: Scope) -> Vec<DamagedFile> {
    let data = &paths.data_dir;
    if scope.ready {
        let damaged = |(path, fault)| DamagedFile { path, fault, is_etcd: false };
        return programs(&data.join("data"), scope.large).map(damaged).collect();
    }
    let small = small_files(paths, scope).into_iter().filter_map(|(path, is_whole)| {
        let content = read(&path)?;
        let fault = if content.is_empty() { "is empty" } else { "is cut short or overwritten" };
        (!is_whole(&content)).then_some((path, fault))
    });
    let mut found: Vec<_> = small.collect();
    found.extend(password(paths));
    found.extend(containerd(&data.join(CONTAINERD)));
    found.extend(programs(&data.join("data"), scope.large));
    found.extend(is_cut_program(&paths.binary).then(|| (paths.binary.clone(), "is not a whole program")));
    let remade = found.into_iter().map(|(path, fault)| {
        let is_etcd = path.ends_with(ETCD_NAME) && original(paths, &path).is_none();
        DamagedFile { path, fault, is_etcd }
    });
    let of_etcd = (scope.server && scope.large).then(|| etcd(data)).flatten();
    of_etcd
        .map(|(path, fault)| DamagedFile { path, fault, is_etcd: true })
        .into_iter()
        .chain(remade)
        .collect()
}

fn read(path: &Path) -> Option<Zeroizing<Vec<u8>>> {
    fs::known_bytes(path).assume_absent(UNREAD).map(Zeroizing::new)
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let (names, directory) = (fs::known_names(directory).assume_absent(UNREAD), directory.to_owned());
    names.into_iter().flatten().map(move |name| directory.join(name))
}

fn name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn small_files(paths: &Paths, scope: Scope) -> Vec<(PathBuf, IsWhole)> {
    let data = &paths.data_dir;
    let mut keys: Vec<PathBuf> = entries(&data.join("agent")).collect();
    let kubelet = paths.root.join("var/lib/kubelet");
    let mut files: Vec<(PathBuf, IsWhole)> =
        KUBELET_CHECKPOINTS.iter().map(|name| (kubelet.join(name), is_json as IsWhole)).collect();
    if scope.server {
        let top = entries(&data.join("server/tls")).filter(|path| !name(path).starts_with("discarded-"));
        keys.extend(top.flat_map(|path| entries(&path).chain([path])));
        let others: [(&str, IsWhole); 6] = [
            ("server/tls/dynamic-cert.json", is_json),
            ("server/cred/encryption-config.json", is_json),
            ("server/cred/encryption-state.json", |text| ends_in_hex(text, 64)),
            ("server/cred/passwd", |text| is_text(text) && text.ends_with(b"\n")),
            ("server/cred/ipsec.psk", |text| is_text(text) && text.ends_with(b"\n")),
            (ETCD_NAME, |text| ends_in_hex(text, 8)),
        ];
        files.extend(others.map(|(path, is_whole)| (data.join(path), is_whole)));
    }
    let is_key = |path: &PathBuf| {
        path.extension().is_some_and(|end| end == "crt" || end == "key")
            && KEY_NAMES.iter().any(|begin| name(path).starts_with(begin))
    };
    keys.into_iter().filter(is_key).map(|path| (path, is_pem as IsWhole)).chain(files).collect()
}

fn is_text(bytes: &[u8]) -> bool {
    let is_plain = |text: &str| !text.chars().any(|one| one.is_control() && !one.is_ascii_whitespace());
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

pub fn password_copy(paths: &Paths) -> PathBuf {
    paths.node_password().with_file_name("password-copy")
}

/// Keeps a copy of the password with which this node is Ready. With a new one, the cluster would accept the
/// machine only after its Node was deleted.
pub fn copy_password(paths: &Paths) -> Result<(), FsError> {
    let (copy, password) = (password_copy(paths), read(&paths.node_password()));
    match password.filter(|own| is_text(own) && read(&copy).as_ref() != Some(own)) {
        Some(own) if self::password(paths).is_none() => fs::write_atomic(&copy, &own, 0o600),
        _ => Ok(()),
    }
}

/// Gives a server that joins again the password with which its Node is known. An agent gets a new one, so that
/// a Node with a server's labels is replaced.
pub fn restore_password(paths: &Paths) -> Result<(), FsError> {
    let path = paths.node_password();
    match fs::known_there(&path).is_absent().then(|| original(paths, &path)).flatten() {
        Some(password) => fs::write_atomic(&path, &password, 0o600),
        None => Ok(()),
    }
}

fn password(paths: &Paths) -> Option<(PathBuf, &'static str)> {
    let (path, copy) = (paths.node_password(), read(&password_copy(paths)));
    let content = read(&path)?;
    let own = content.trim_ascii();
    let is_cut = copy.is_some_and(|copy| copy.starts_with(own) && copy.trim_ascii() != own);
    (is_cut || !is_text(own)).then_some((path, "is empty, cut short or overwritten"))
}

/// The content of a file that k3s would not make again as it was.
fn original(paths: &Paths, path: &Path) -> Option<Zeroizing<Vec<u8>>> {
    if path == paths.node_password() {
        return read(&password_copy(paths)).filter(|copy| is_text(copy));
    }
    if !path.ends_with(ETCD_NAME) {
        return None;
    }
    #[derive(serde::Deserialize)]
    struct Member {
        name: String,
    }
    let own = format!("{:x}", wal::own_id(&paths.data_dir.join("server/db/etcd/member/wal"))?);
    let member = value(&open(&paths.data_dir.join(ETCD_DATABASE)).ok()?, "members", &own)?;
    let name = serde_json::from_slice::<Member>(&member).ok()?.name.into_bytes();
    ends_in_hex(&name, 8).then(|| Zeroizing::new(name))
}

fn open(path: &Path) -> Result<Bolt, BoltError> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    // `Bolt` takes metadata that cannot be read for damaged.
    std::io::copy(&mut (&file).take(128 << 10), &mut std::io::sink())?;
    Bolt::open(file, length)
}

fn value(database: &Bolt, bucket: &str, key: &str) -> Option<Vec<u8>> {
    let bucket = database.buckets().ok()?.into_iter().find(|one| one.name == bucket.as_bytes())?;
    let mut found = None;
    let mut keep = |other: &[u8], value: &[u8]| {
        found = found.take().or_else(|| (other == key.as_bytes()).then(|| value.to_vec()));
        Ok(())
    };
    database.each(&bucket, &mut keep).ok()?;
    found
}

/// Whether a database fails its check. A writer reuses old pages, so the answer counts only if nothing was
/// committed meanwhile.
fn is_broken_database(path: &Path) -> bool {
    let commit = || open(path).ok().map(|database| database.transaction());
    let before = commit();
    matches!(open(path).and_then(|database| database.check()), Err(BoltError::Damaged(_)))
        && commit() == before
}

fn containerd(directory: &Path) -> Option<(PathBuf, &'static str)> {
    let mut databases = entries(directory).filter_map(|part| match name(&part) {
        "io.containerd.metadata.v1.bolt" => Some(part.join("meta.db")),
        other => other.starts_with("io.containerd.snapshotter.").then(|| part.join("metadata.db")),
    });
    Some((databases.find(|path| is_broken_database(path))?, "fails its check"))
}

fn etcd(data: &Path) -> Option<(PathBuf, &'static str)> {
    let (database, log) = (data.join(ETCD_DATABASE), data.join("server/db/etcd/member/wal"));
    fs::known_there(&log).assume_absent("other rules handle a server without data")?;
    let misfit = misfit(database.clone(), log);
    // The log comes first, because a recovery trusts the end of a log that is not reported.
    match misfit {
        Some((ref path, _)) if *path != database => misfit,
        _ if is_broken_database(&database) => Some((database, "fails its check")),
        _ => misfit,
    }
}

/// The one of etcd's database and log that lacks what the other needs.
fn misfit(database: PathBuf, log: PathBuf) -> Option<(PathBuf, &'static str)> {
    // The snapshots come first, then the database, then the log: each is at least as new as the one before.
    let snapshots: Vec<PathBuf> = entries(fs::directory_of(&database)).collect();
    let index =
        |path: &PathBuf| u64::from_str_radix(name(path).strip_suffix(".snap")?.split_once('-')?.1, 16).ok();
    let snapshot = snapshots.iter().filter_map(index).max().unwrap_or_default();
    let is_received = snapshots.iter().any(|path| name(path) == format!("{snapshot:016x}.snap.db"));
    let applied = match open(&database) {
        Ok(opened) => {
            let unread = if opened.buckets().is_ok() { 0 } else { snapshot };
            let index = value(&opened, "meta", "consistent_index").and_then(|bytes| bytes.try_into().ok());
            index.map_or(unread, u64::from_be_bytes)
        }
        Err(BoltError::Io(error)) if error.kind() == ErrorKind::NotFound => 0,
        Err(BoltError::Damaged(_)) => snapshot,
        Err(_) => return None,
    };
    if applied < snapshot && !is_received {
        return Some((database, "lacks data that etcd's log no longer has"));
    }
    let end = wal::last_entry(&log).ok()?;
    end.is_none_or(|end| end.index < applied).then_some((log, "lacks entries that etcd has applied"))
}

/// The unpacked releases with a file whose checksum differs. Without `large`, only empty files are compared.
fn programs(directory: &Path, large: bool) -> impl Iterator<Item = (PathBuf, &'static str)> {
    let differs = move |release: &PathBuf| {
        let bin = release.join("bin");
        let sums = fs::known_text(&bin.join(".sha256sums")).assume_absent(UNREAD).unwrap_or_default();
        sums.lines().filter_map(|line| line.split_once(' ')).any(|(wanted, file)| {
            let path = bin.join(file.trim_start());
            let is_due =
                fs::known_metadata(&path).assume_absent(UNREAD).is_some_and(|file| large || file.len() == 0);
            is_due && wanted.len() == 64 && checksum(&path).is_ok_and(|sum| sum != wanted)
        })
    };
    let is_release = |path: &PathBuf| name(path).len() == 64;
    entries(directory)
        .filter(is_release)
        .filter(differs)
        .map(|path| (path, "has a file with a wrong checksum"))
}

fn checksum(path: &Path) -> std::io::Result<String> {
    let (mut file, mut sum, mut buffer) = (File::open(path)?, Context::new(&SHA256), vec![0; 256 << 10]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hex::encode(sum.finish())),
            count => sum.update(&buffer[..count]),
        }
    }
}

/// Whether a file is neither a script nor an ELF file, or one of 64 bits that ends before its segments do.
fn is_cut_program(path: &Path) -> bool {
    let check = || -> std::io::Result<bool> {
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        let number = |at: u64| {
            let mut bytes = [0; 8];
            file.read_exact_at(&mut bytes, at).map(|()| u64::from_le_bytes(bytes))
        };
        match number(0)?.to_le_bytes() {
            [0x7f, b'E', b'L', b'F', 2, 1, ..] => {}
            [0x7f, b'E', b'L', b'F', ..] | [b'#', b'!', ..] => return Ok(false),
            _ => return Ok(true),
        }
        let (table, count) = (number(32)?.min(length), number(56)? & 0xffff);
        for header in (0..count).map(|nth| table + 56 * nth) {
            if number(header + 8)?.saturating_add(number(header + 32)?) > length {
                return Ok(true);
            }
        }
        Ok(false)
    };
    check().unwrap_or_else(|error| error.kind() == ErrorKind::UnexpectedEof)
}

/// Whether the pods of this machine must end before these files move.
pub fn ends_pods(paths: &Paths, files: &[DamagedFile]) -> bool {
    files.iter().any(|file| file.path.starts_with(paths.data_dir.join(CONTAINERD)))
}

/// Moves the files aside, next to k3s's data directory or else within their own file system. k3s must be
/// stopped.
pub fn move_aside(paths: &Paths, files: &[DamagedFile]) -> anyhow::Result<()> {
    let (Some(data), Some(mounts)) = (discard::resolved(&paths.data_dir)?, Mounts::now().into_result()?)
    else {
        anyhow::bail!("{} is not there", paths.data_dir.display());
    };
    let aside = discard::spare(&data, "discarded", &mounts)?;
    let away = |from: &Path| -> anyhow::Result<()> {
        let part = from.strip_prefix(&paths.data_dir).or_else(|_| from.strip_prefix(&paths.root))?;
        let to = |to: PathBuf| discard::perform(&[Rename { from: from.to_owned(), to }]);
        match to(aside.join(part)) {
            Err(error) if error.io().kind() == ErrorKind::CrossesDevices => {
                to(discard::within(fs::directory_of(from))?.join(name(from)))?
            }
            moved => moved?,
        };
        Ok(())
    };
    for file in files.iter().filter(|file| !file.is_etcd) {
        if ends_pods(paths, std::slice::from_ref(file)) {
            // k3s would skip the images that this optional list names.
            let imported = paths.data_dir.join("agent/images/.cache.json");
            if fs::known_there(&imported).into_result()?.is_some() {
                fs::write_atomic(&imported, b"", 0o600)?;
            }
            // The parts belong together. The damaged one moves last, so that a crash leaves the evidence.
            let all = entries(&paths.data_dir.join(CONTAINERD));
            let mut parts: Vec<PathBuf> =
                all.filter(|part| name(part).starts_with("io.containerd.")).collect();
            parts.sort_by_key(|part| file.path.starts_with(part));
            parts.iter().try_for_each(|part| away(part))?;
        } else if let Some(content) = original(paths, &file.path) {
            // k3s would invent another content for a missing file, so it is never missing.
            let kept = aside.join(name(&file.path));
            fs::create_directory(&aside, 0o700)?;
            fs::copy_atomic(&file.path, &kept, 0o600)?;
            fs::write_atomic(&file.path, &content, 0o600)?;
        } else {
            away(&file.path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
