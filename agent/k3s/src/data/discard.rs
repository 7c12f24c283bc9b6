//! Moves aside k3s data that must not be used again: that of a new cluster that lost the bootstrap election, a
//! removed etcd member's database, or the leftovers of another cluster.
//!
//! ```text
//! directories, links and mounts --> plan --> moves, one rename each --> perform
//! ```
//!
//! Nothing is copied: everything moves within its own file system. If k3s's data directory, or a part of it,
//! is a mount or a link to another disk, that place stays and its content moves into a `discarded-N` in it.
//!
//! These stay in place: images and charts that were baked in, the operator's own files, and the container
//! runtime's own directory (a kubelet of the next cluster removes pods that it does not know).
//!
//! It is crash-safe, because each move is one rename. The next plan omits the finished moves, and repeats the
//! others under a new number.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_core::types::{Instant, Known, Unread};
use muster_sys::edge::fs::mounts::Mounts;
use muster_sys::edge::fs::{self, FsError};

use crate::Paths;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rename {
    pub from: PathBuf,
    /// The target, on the same file system.
    pub to: PathBuf,
}

/// Why data could not be moved aside. Earlier moves are not undone.
#[derive(Debug, thiserror::Error)]
pub enum DiscardError {
    /// A directory could not be read. Nothing is moved on incomplete knowledge.
    #[error(transparent)]
    Unread(#[from] Unread),
    /// A link whose disk is not there, or was never mounted.
    #[error("{} is a link that leads nowhere; nothing was moved. Mount its disk, or remove the link", .0.display())]
    DanglingLink(PathBuf),
    /// etcd's log directory is on its own disk. Its content cannot be kept inside it, because etcd replaces the
    /// whole directory at its next start.
    #[error("{} is a mount of its own, where etcd cannot begin a new log; nothing was moved. Unmount it", .0.display())]
    WalIsMount(PathBuf),
    #[error(transparent)]
    Move(#[from] FsError),
}

/// Paths that an image, an operator or the container runtime may own. k3s rewrites its own files in them.
const STAYING_PATHS: [&str; 7] = [
    "server/manifests",
    "server/static",
    "agent/images",
    "agent/pod-manifests",
    "agent/containerd",
    "agent/etc/containerd",
    "agent/etc/kubelet.conf.d",
];
/// The name prefixes of k3s's own entries in `server`. Other entries stay, because they are the operator's, such
/// as the audit policy from k3s's hardening guide, without which the API server does not start.
const K3S_PREFIXES: [&str; 8] = ["db", "tls", "cred", "etc", "token", "agent-token", "node-token", "kine"];
/// The directories that people put on another disk. A dangling link with one of these names means that a disk
/// is missing.
const DISK_PATHS: [&str; 5] = ["server", "agent", "server/db", "server/db/etcd", "server/db/etcd/member"];
/// How deep to search for links to other disks: `server/db` has them down to `etcd/member`.
const LINK_SEARCH_DEPTH: u32 = 2;

/// The renames in order; empty if there is nothing to move.
pub fn plan(paths: &Paths, mounts: &Mounts) -> Result<Vec<Rename>, DiscardError> {
    // `agent/etc` moves too, because the agent's remembered server addresses lead back to the old cluster.
    let mut moves = plan_parts(paths, mounts, &["server", "agent"])?;
    let password = paths.node_password();
    if fs::known_there(&password).into_result()?.is_some() {
        let directory = fs::directory_of(&password);
        let number = next_number(&names(directory)?, "password-discarded-");
        let to = directory.join(format!("password-discarded-{number}"));
        moves.push(Rename { from: password, to });
    }
    Ok(moves)
}

/// The renames that empty these directories of what k3s makes.
fn plan_parts(paths: &Paths, mounts: &Mounts, parts: &[&str]) -> Result<Vec<Rename>, DiscardError> {
    let mut moves = Vec::new();
    if let Some(data) = resolved(&paths.data_dir)? {
        let aside = find_free_path(&data, "discarded", mounts)?;
        let mut planner = Planner { data: &data, mounts, moves: &mut moves };
        for part in parts {
            planner.plan_move(Path::new(part), &data.join(part), &aside.join(part))?;
        }
    }
    Ok(moves)
}

/// Empties `server` before a backup is restored. If `is_retry`, the content comes from an earlier attempt and is
/// deleted instead of moved, because a copy for each attempt would fill the disk.
pub fn clear_for_restore(paths: &Paths, is_retry: bool) -> Result<(), DiscardError> {
    let mounts = Mounts::now().into_result()?.unwrap_or_default();
    let moves = plan_parts(paths, &mounts, &["server"])?;
    if !is_retry {
        return Ok(perform(&moves).map(drop)?);
    }

    for Rename { from, .. } in &moves {
        match fs::known_entry(from).into_result()? {
            Some(entry) if entry.is_dir() => fs::remove_tree(from)?,
            _ => fs::remove(from)?,
        }
    }
    Ok(())
}

/// Walks the data directory `data` and collects the renames.
struct Planner<'a> {
    data: &'a Path,
    mounts: &'a Mounts,
    moves: &'a mut Vec<Rename>,
}

/// How a path can be moved.
enum PathKind {
    Absent,
    /// One rename moves all of it.
    Whole,
    /// A directory that stays: it contains entries that stay, or that are on another disk.
    Split,
    /// A mount, or a link to another disk. Holds the directory's real path.
    Elsewhere(PathBuf),
}

impl Planner<'_> {
    /// Plans to move `from` to `to`. `part` is its name within k3s's data directory.
    fn plan_move(&mut self, part: &Path, from: &Path, to: &Path) -> Result<(), DiscardError> {
        if STAYING_PATHS.iter().any(|stays| part == Path::new(stays)) || is_operators_entry(part) {
            return Ok(());
        }
        let (directory, aside) = match self.classify(part, from)? {
            PathKind::Absent => return Ok(()),
            PathKind::Whole => {
                self.moves.push(Rename { from: from.to_owned(), to: to.to_owned() });
                return Ok(());
            }
            PathKind::Split => (from.to_owned(), to.to_owned()),
            PathKind::Elsewhere(disk) if part.ends_with("member/wal") => {
                return Err(DiscardError::WalIsMount(disk));
            }
            PathKind::Elsewhere(disk) => {
                let aside = find_free_path_in(&disk)?;
                (disk, aside)
            }
        };
        let mut names = names(&directory)?;
        // Move `db` first, so that no interruption leaves it next to another cluster's keys.
        names.sort_by_key(|name| name != "db");
        for name in names {
            if name != "lost+found" && !name.starts_with("discarded-") {
                self.plan_move(&part.join(&name), &directory.join(&name), &aside.join(&name))?;
            }
        }
        Ok(())
    }

    fn classify(&self, part: &Path, path: &Path) -> Result<PathKind, DiscardError> {
        let Some(kind) = fs::known_entry(path).into_result()? else { return Ok(PathKind::Absent) };
        if kind.is_symlink() {
            return match std::fs::canonicalize(path) {
                Ok(target) if self.is_outside(&target)? => Ok(PathKind::Elsewhere(target)),
                Err(error) if is_absence(&error) && is_disk_path(part) => {
                    Err(DiscardError::DanglingLink(path.to_owned()))
                }
                _ => Ok(PathKind::Whole),
            };
        }
        if !kind.is_dir() {
            return Ok(PathKind::Whole);
        }
        if self.mounts.is_file_system_root(path) {
            return Ok(PathKind::Elsewhere(path.to_owned()));
        }
        let has_staying_entries = STAYING_PATHS.iter().any(|stays| Path::new(stays).starts_with(part));
        let must_stay = has_staying_entries
            || self.mounts.has_mount_beneath(path)
            || self.contains_other_disk(part, path, LINK_SEARCH_DEPTH)?;
        Ok(if must_stay { PathKind::Split } else { PathKind::Whole })
    }

    /// Whether the target of a link is a directory outside the data directory.
    fn is_outside(&self, target: &Path) -> Result<bool, DiscardError> {
        Ok(!target.starts_with(self.data) && fs::known_directory(target).into_result()?.is_some())
    }

    /// Whether a link beneath a directory leads to another disk, present or missing, or the directory
    /// contains a subvolume.
    fn contains_other_disk(&self, part: &Path, directory: &Path, depth: u32) -> Result<bool, DiscardError> {
        for name in names(directory)? {
            let (part, path) = (part.join(&name), directory.join(&name));
            let Some(metadata) = fs::known_entry(&path).into_result()? else { continue };
            let is_other_disk = if metadata.is_symlink() {
                match std::fs::canonicalize(&path) {
                    Ok(to) => self.is_outside(&to)?,
                    Err(_) => is_disk_path(&part),
                }
            } else if !metadata.is_dir() {
                false
            } else if self.mounts.is_file_system_root(&path) {
                true
            } else {
                depth > 1 && self.contains_other_disk(&part, &path, depth - 1)?
            };
            if is_other_disk {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// A free path on the same file system for keeping some of k3s's data: `k3s-WHAT-N` next to the data
/// directory, or `WHAT-N` in it if it is a file system of its own. `data` must contain no links.
pub fn find_free_path(data: &Path, what: &str, mounts: &Mounts) -> Result<PathBuf, DiscardError> {
    let (directory, prefix) = match (data.parent(), data.file_name()) {
        (Some(parent), Some(name)) if !mounts.is_file_system_root(data) => {
            (parent, format!("{}-{what}-", name.to_string_lossy()))
        }
        _ => (data, format!("{what}-")),
    };
    let number = next_number(&names(directory)?, &prefix);
    Ok(directory.join(format!("{prefix}{number}")))
}

/// A free `discarded-N` in a directory.
pub fn find_free_path_in(directory: &Path) -> Result<PathBuf, DiscardError> {
    Ok(directory.join(format!("discarded-{}", next_number(&names(directory)?, "discarded-"))))
}

/// Whether a directory is the root of a file system. A missing directory is not.
pub fn is_mount(path: &Path) -> bool {
    Mounts::now()
        .assume_absent("the answer only decides where copies of snapshots go")
        .is_some_and(|mounts| mounts.is_file_system_root(path))
}

/// A directory's path with links resolved, or `None` if it does not exist.
pub fn resolved(path: &Path) -> Result<Option<PathBuf>, DiscardError> {
    match std::fs::canonicalize(path) {
        Ok(path) => Ok(Some(path)),
        Err(error) if is_absence(&error) => match find_dangling_link(path) {
            Some(link) => Err(DiscardError::DanglingLink(link)),
            None => Ok(None),
        },
        Err(error) => Err(unread(path, &error)),
    }
}

/// The dangling link that makes a path seem absent, if any. The link's disk is missing, so the data may still exist.
pub fn find_dangling_link(path: &Path) -> Option<PathBuf> {
    let ancestor = path.ancestors().find(|ancestor| !fs::known_there(ancestor).is_absent())?;
    fs::known_link(ancestor).assume_absent("the caller's own read of the path then fails, too")?;
    let is_dangling = std::fs::canonicalize(ancestor).is_err_and(|error| is_absence(&error));
    is_dangling.then(|| ancestor.to_owned())
}

/// Whether `part` is an entry directly in `server` that an operator put there.
fn is_operators_entry(part: &Path) -> bool {
    let name = part.strip_prefix("server").ok().and_then(Path::to_str).unwrap_or_default();
    // k3s writes no YAML or JSON file there, so such a file is the operator's even if it has one of k3s's prefixes.
    let is_yaml_or_json = [".yaml", ".yml", ".json"].iter().any(|ending| name.ends_with(ending));
    let is_of_k3s = !is_yaml_or_json && K3S_PREFIXES.iter().any(|prefix| name.starts_with(prefix));

    let is_directly_in_server = !name.is_empty() && !name.contains('/');
    is_directly_in_server && !is_of_k3s
}

fn is_disk_path(part: &Path) -> bool {
    DISK_PATHS.iter().any(|disk| part == Path::new(disk))
}

fn is_absence(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn unread(path: &Path, error: &std::io::Error) -> DiscardError {
    DiscardError::Unread(Unread { what: path.display().to_string().into(), cause: error.to_string().into() })
}

fn names(path: &Path) -> Result<Vec<String>, DiscardError> {
    Ok(fs::known_names(path).into_result()?.unwrap_or_default())
}

/// One more than the highest number that names with this prefix carry; 1 when there is none.
fn next_number(names: &[String], prefix: &str) -> u64 {
    let numbers = names.iter().filter_map(|name| name.strip_prefix(prefix)?.parse::<u64>().ok());
    numbers.max().map_or(1, |highest| highest.saturating_add(1))
}

/// Performs and logs the renames in order, and returns their number. A missing source was already moved.
///
/// # Errors
/// At the first move that fails. The earlier moves were made, the later ones were not, and a new plan
/// continues from there. No empty directory is left for the failed move.
pub fn perform(moves: &[Rename]) -> Result<usize, FsError> {
    let mut moved = 0;
    for step in moves {
        if fs::known_there(&step.from).is_absent() {
            continue;
        }
        let directory = fs::directory_of(&step.to);
        let new_directories: Vec<&Path> =
            directory.ancestors().take_while(|at| fs::known_there(at).is_absent()).collect();
        let done = fs::create_directory(directory, 0o700).and_then(|()| fs::rename(&step.from, &step.to));
        if let Err(error) = done {
            // A directory that is not empty stays.
            let _ = new_directories.iter().try_for_each(|directory| fs::remove_directory(directory));
            return Err(error);
        }
        tracing::warn!(from = %step.from.display(), to = %step.to.display(), "moved aside");
        moved += 1;
    }
    Ok(moved)
}

const FIRST_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(120);

/// Moves data aside with a back-off. A failure is logged once.
#[derive(Debug, Default)]
pub struct Discarder {
    failed: Option<Failed>,
}

#[derive(Debug)]
struct Failed {
    cause: String,
    pause: Duration,
    retry_at: Instant,
}

impl Discarder {
    /// The cause of the last failure, while its backoff lasts. `None` if an attempt may be made now.
    pub fn backoff_cause(&self, now: Instant) -> Option<String> {
        self.failed.as_ref().filter(|failed| now < failed.retry_at).map(|failed| failed.cause.clone())
    }

    /// Moves aside everything that ties this machine to a cluster, and returns the number of moves.
    pub fn run(&mut self, paths: &Paths, now: Instant) -> anyhow::Result<usize> {
        let result = match Mounts::now() {
            Known::Yes(mounts) => {
                plan(paths, &mounts).and_then(|moves| perform(&moves).map_err(DiscardError::from))
            }
            Known::Absent => Ok(0),
            Known::Unknown(unread) => Err(DiscardError::Unread(unread)),
        };
        self.update_backoff(result.map_err(|error| anyhow::anyhow!(describe_failure(&error))), now)
    }

    /// Updates the backoff from an attempt's result, and passes the result on.
    fn update_backoff(&mut self, result: anyhow::Result<usize>, now: Instant) -> anyhow::Result<usize> {
        let last = self.failed.take();
        if let Err(error) = &result {
            let cause = error.to_string();
            if last.as_ref().is_none_or(|last| last.cause != cause) {
                tracing::error!(%cause, "data could not be moved aside");
            }
            let pause = last.map_or(FIRST_BACKOFF, |last| last.pause.saturating_mul(2).min(MAX_BACKOFF));
            self.failed = Some(Failed { cause, pause, retry_at: now + pause });
        }
        result
    }
}

fn describe_failure(error: &DiscardError) -> String {
    let DiscardError::Move(moved) = error else { return error.to_string() };
    let hint = match moved.io().kind() {
        // Muster's own systemd sandbox causes this error, too.
        ErrorKind::ReadOnlyFilesystem => {
            "; the disk is read-only, or the data is in /home, /root or /usr, where Muster's unit may not write: allow it with \
             ReadWritePaths= (systemctl edit muster)"
        }
        _ => "",
    };
    format!("{moved}: {}{hint}", moved.io())
}

#[cfg(test)]
mod tests;
