//! File access: durable writes, and reads that distinguish absent from unreadable. The `known_*` functions return
//! a `Known`, which is a value, `Absent`, or `Unknown` with the cause. The submodules handle text files, files of
//! lines, state files, and mounts.

#![expect(clippy::disallowed_methods, reason = "this is the edge that everybody else must use")]

pub mod lines;
#[cfg(target_os = "linux")]
pub mod mounts;
pub mod state;
pub mod text;
#[cfg(target_os = "linux")]
pub mod watch;

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use muster_core::types::{Known, Unread, try_yes};

use super::os::{self, DirBuilderExt, MetadataExt, OpenOptionsExt, sync_directory};

#[derive(Debug, thiserror::Error)]
pub enum FsError {
    /// The file is there, or may be, and could not be read.
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    /// The new content is not in place; the old content, if any, is untouched.
    #[error("cannot write {} while {doing}; its old content is untouched", path.display())]
    Write { path: PathBuf, doing: &'static str, source: std::io::Error },
    #[error("cannot {doing} {}", path.display())]
    Change { path: PathBuf, doing: &'static str, source: std::io::Error },
}

impl FsError {
    /// Turns an I/O error into a [`FsError::Read`], for `map_err`.
    pub fn reading(path: &Path) -> impl Fn(std::io::Error) -> Self + Copy {
        move |source| Self::Read { path: path.to_owned(), source: add_advice(source) }
    }

    /// Turns an I/O error into a [`FsError::Change`], for `map_err`.
    pub fn changing(path: &Path, doing: &'static str) -> impl Fn(std::io::Error) -> Self + Copy {
        move |source| Self::Change { path: path.to_owned(), doing, source: add_advice(source) }
    }

    pub fn io(&self) -> &std::io::Error {
        let (Self::Read { source, .. } | Self::Write { source, .. } | Self::Change { source, .. }) = self;
        source
    }
}

impl From<Unread> for FsError {
    fn from(unread: Unread) -> Self {
        Self::Read { path: unread.what.into_owned().into(), source: std::io::Error::other(unread.cause) }
    }
}

/// Adds advice for an ordinary user who lacks a permission. Many callers keep only the error's text.
fn add_advice(error: std::io::Error) -> std::io::Error {
    // On other systems Muster is only a client, which never needs root.
    if cfg!(target_os = "linux") { advise_user(error, os::is_root()) } else { error }
}

fn advise_user(error: std::io::Error, is_root: bool) -> std::io::Error {
    if is_root || error.kind() != ErrorKind::PermissionDenied {
        return error;
    }
    std::io::Error::new(ErrorKind::PermissionDenied, "permission denied. Run this command as root")
}

/// Turns "no such file" into `None`.
pub fn if_found<T>(result: std::io::Result<T>) -> std::io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(add_advice),
    }
}

/// Returns the absolute path unchanged, except in a test, where it is moved below the test's root directory.
pub fn on_host(path: &str) -> PathBuf {
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        return seam.root().join(path.trim_start_matches('/'));
    }
    PathBuf::from(path)
}

/// The file of the running program.
pub fn own_program() -> std::io::Result<PathBuf> {
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        return Ok(seam.root().join("usr/local/bin/muster"));
    }
    std::env::current_exe()
}

/// Called before each change of a file, so that a test can make the change fail or simulate a crash.
#[cfg_attr(not(feature = "testing"), expect(unused_variables, reason = "only a seam reads them"))]
fn begin_change(verb: &'static str, path: &Path) -> Result<(), FsError> {
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        return seam.admit_change(verb, path).map_err(FsError::changing(path, verb));
    }
    Ok(())
}

pub fn directory_of(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new("/"))
}

/// Reads a whole file; `None` when it is not there.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>, FsError> {
    let fail = FsError::reading(path);
    // Opening a named pipe would wait for a writer.
    let opened = OpenOptions::new().read(true).custom_flags(os::O_NONBLOCK).open(path);
    let Some(mut file) = if_found(opened).map_err(fail)? else { return Ok(None) };
    if os::is_pipe(&file.metadata().map_err(fail)?) {
        return Err(fail(std::io::Error::other("it is not a regular file")));
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map_err(fail)?;
    Ok(Some(bytes))
}

/// Reads a whole text file; `None` when it is not there.
pub fn read_text(path: &Path) -> Result<Option<String>, FsError> {
    let Some(bytes) = read(path)? else { return Ok(None) };
    let text = String::from_utf8(bytes)
        .map_err(|error| std::io::Error::new(ErrorKind::InvalidData, error.utf8_error()));
    text.map(Some).map_err(FsError::reading(path))
}

/// Saves a value as JSON that only its owner can read, as [`write_atomic`] does.
pub fn write_json(path: &Path, value: &impl serde::Serialize) -> Result<(), FsError> {
    let text = serde_json::to_vec(value).map_err(|error| FsError::changing(path, "encode")(error.into()))?;
    write_atomic(path, &text, 0o600)
}

pub fn known_bytes(path: &Path) -> Known<Vec<u8>> {
    known(path, read(path))
}

pub fn known_text(path: &Path) -> Known<String> {
    known(path, read_text(path))
}

/// Reads a JSON file. Content that does not parse is `Unknown`.
pub fn known_json<T: serde::de::DeserializeOwned>(path: &Path) -> Known<T> {
    Known::of_result(path.display().to_string(), serde_json::from_str(&try_yes!(known_text(path))))
}

fn known<T>(path: &Path, content: Result<Option<T>, FsError>) -> Known<T> {
    match content {
        Ok(content) => content.map_or(Known::Absent, Known::Yes),
        Err(error) => Known::unknown(path.display().to_string(), error.io().to_string()),
    }
}

/// The metadata of a path. Symbolic links are followed.
pub fn known_metadata(path: &Path) -> Known<std::fs::Metadata> {
    match std::fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Known::Absent,
        result => Known::of_result(path.display().to_string(), result.map_err(add_advice)),
    }
}

/// Whether a path leads to a directory.
pub fn known_directory(path: &Path) -> Known<()> {
    known_metadata(path).and_then(|found| if found.is_dir() { Known::Yes(()) } else { Known::Absent })
}

/// Whether a path leads to a regular file.
pub fn known_file(path: &Path) -> Known<()> {
    known_metadata(path).and_then(|found| if found.is_file() { Known::Yes(()) } else { Known::Absent })
}

/// Whether the path exists: yes, absent, or unknown. Symbolic links are not followed.
pub fn known_there(path: &Path) -> Known<()> {
    known_entry(path).map(drop)
}

/// The metadata of a directory entry itself. Symbolic links are not followed.
pub fn known_entry(path: &Path) -> Known<std::fs::Metadata> {
    match std::fs::symlink_metadata(path) {
        Ok(found) => Known::Yes(found),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Known::Absent,
        Err(error) => Known::unknown(path.display().to_string(), add_advice(error).to_string()),
    }
}

/// The target of a symbolic link; absent if the path is no link.
pub fn known_link(path: &Path) -> Known<PathBuf> {
    let no_link = [ErrorKind::NotFound, ErrorKind::NotADirectory, ErrorKind::InvalidInput];
    match std::fs::read_link(path) {
        Err(error) if no_link.contains(&error.kind()) => Known::Absent,
        result => Known::of_result(path.display().to_string(), result.map_err(add_advice)),
    }
}

/// `Yes` if any part exists, `Absent` if all are known to be absent, and otherwise `Unknown`.
pub fn any_there(parts: impl IntoIterator<Item = Known<()>>) -> Known<()> {
    let mut unread = None;
    for part in parts {
        match part {
            Known::Yes(()) => return part,
            Known::Unknown(what) => unread = unread.or(Some(what)),
            Known::Absent => {}
        }
    }
    unread.map_or(Known::Absent, Known::Unknown)
}

/// The names in a directory, sorted; absent when there is no such directory.
pub fn known_names(path: &Path) -> Known<Vec<String>> {
    let names = |entries: std::fs::ReadDir| {
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    };
    let listed: std::io::Result<Vec<String>> = match std::fs::read_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Known::Absent,
        entries => entries.and_then(names).map_err(add_advice),
    };
    let mut names = try_yes!(Known::of_result(path.display().to_string(), listed));
    names.sort();
    Known::Yes(names)
}

/// The prefix of a temporary file or link. Six letters and digits follow.
const TEMPORARY_PREFIX: &str = ".muster-";

/// Whether a name is that of one of Muster's temporary files or links. After a crash one may remain.
pub fn is_temporary(name: &str) -> bool {
    let random = name.strip_prefix(TEMPORARY_PREFIX).unwrap_or_default();
    random.len() == 6 && random.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// Replaces a file so that after a crash either the old or the new content is there, complete: a temporary
/// file next to the target, its mode set before the rename, the file synced, renamed, and the directory
/// synced.
pub fn write_atomic(path: &Path, content: &[u8], mode: u32) -> Result<(), FsError> {
    replace(path, content, mode, None, Durability::Synced)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    Synced,
    Volatile,
}

/// Writes a temporary file next to the target, and renames it into place.
fn replace(
    path: &Path,
    content: &[u8],
    mode: u32,
    owner: Option<(u32, u32)>,
    durability: Durability,
) -> Result<(), FsError> {
    begin_change("write", path)?;
    let fail =
        |doing| move |source| FsError::Write { path: path.to_owned(), doing, source: add_advice(source) };
    let directory = directory_of(path);
    let mut temporary = tempfile::Builder::new()
        .prefix(TEMPORARY_PREFIX)
        .tempfile_in(directory)
        .map_err(fail("making a temporary file beside it"))?;
    if let Some((uid, gid)) = owner {
        let made = temporary.as_file().metadata().map_err(fail("looking at the temporary file"))?;
        if (made.uid(), made.gid()) != (uid, gid) {
            os::set_owner(temporary.as_file(), (uid, gid)).map_err(fail("setting its owner"))?;
        }
    }
    // After the owner: changing an owner clears the set-id bits.
    os::set_mode(temporary.as_file(), mode).map_err(fail("setting its mode"))?;
    temporary.write_all(content).map_err(fail("writing its content"))?;
    if durability == Durability::Synced {
        temporary.as_file().sync_all().map_err(fail("syncing it"))?;
    }
    temporary.persist(path).map_err(|error| fail("renaming it into place")(error.error))?;
    match durability {
        Durability::Synced => sync_directory_of(path),
        Durability::Volatile => Ok(()),
    }
}

/// Writes a file that is needed only until the next boot, such as the status. A reader sees all of it or
/// nothing, but it is not synced.
pub fn write_volatile(path: &Path, content: &[u8], mode: u32) -> Result<(), FsError> {
    replace(path, content, mode, None, Durability::Volatile)
}

/// Overwrites an existing file without needing more space: the rest of its old length becomes spaces. This is
/// the fallback for [`write_volatile`] on a full disk. A reader may see a part of the old content for a moment.
/// False if the content does not fit, or there is no file.
pub fn overwrite_volatile(path: &Path, content: &[u8]) -> Result<bool, FsError> {
    begin_change("write", path)?;
    let fail = |source| FsError::Write { path: path.to_owned(), doing: "writing over it", source };
    let Some(mut file) = if_found(OpenOptions::new().write(true).open(path)).map_err(fail)? else {
        return Ok(false);
    };
    let length = usize::try_from(file.metadata().map_err(fail)?.len()).unwrap_or(0);
    if content.len() > length {
        return Ok(false);
    }
    let mut bytes = content.to_vec();
    bytes.resize(length, b' ');
    file.write_all(&bytes).map_err(fail)?;
    Ok(true)
}

/// Deletes a directory with everything in it, without following links. Use it only if a person asked for it.
pub fn remove_tree(path: &Path) -> Result<(), FsError> {
    begin_change("remove", path)?;
    if_found(std::fs::remove_dir_all(path)).map(drop).map_err(FsError::changing(path, "delete"))
}

/// Makes a directory and its missing parents with this mode, whatever the umask, and syncs their names. Existing
/// ones keep their mode.
pub fn create_directory(path: &Path, mode: u32) -> Result<(), FsError> {
    let fail = FsError::changing(path, "make the directory");
    let missing: Vec<&Path> = path.ancestors().take_while(|at| known_there(at).is_absent()).collect();
    if !missing.is_empty() {
        begin_change("create", path)?;
    }
    std::fs::DirBuilder::new().recursive(true).mode(mode).create(path).map_err(fail)?;

    // The ancestors of a relative path end with an empty path, which cannot be opened.
    let has_name = |at: &&Path| !at.as_os_str().is_empty();
    // Set the mode again, because the umask may have narrowed it. A umask leaves 0700 as it is.
    if cfg!(unix) && mode != 0o700 {
        for made in missing.iter().copied().filter(has_name) {
            set_mode(made, mode)?;
        }
    }
    let mut parents = missing.into_iter().filter_map(Path::parent).filter(has_name);
    parents.try_for_each(sync_directory).map_err(fail)
}

pub fn set_mode(path: &Path, mode: u32) -> Result<(), FsError> {
    let changed = File::open(path).and_then(|file| os::set_mode(&file, mode));
    changed.map_err(FsError::changing(path, "set the mode of"))
}

/// Removes a file. It is no error if there is none.
pub fn remove(path: &Path) -> Result<(), FsError> {
    begin_change("remove", path)?;
    if_found(std::fs::remove_file(path)).map(drop).map_err(FsError::changing(path, "remove"))
}

/// Removes an empty directory and syncs its parent. It is no error if there is none.
pub fn remove_directory(path: &Path) -> Result<(), FsError> {
    begin_change("remove", path)?;
    let fail = FsError::changing(path, "remove the directory");
    match std::fs::remove_dir(path) {
        Ok(()) => path.parent().map_or(Ok(()), sync_directory).map_err(fail),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(source) => Err(fail(source)),
    }
}

/// Moves a path to another place on the same file system and syncs both directories.
pub fn rename(from: &Path, to: &Path) -> Result<(), FsError> {
    begin_change("write", to)?;
    let fail = FsError::changing(from, "move aside");
    std::fs::rename(from, to).map_err(fail)?;
    for directory in [from.parent(), to.parent()].into_iter().flatten() {
        sync_directory(directory).map_err(fail)?;
    }
    Ok(())
}

/// Copies a file to a path that does not exist yet: completely and synced, or not at all. False if the source
/// is not a regular file.
pub fn copy_atomic(from: &Path, to: &Path, mode: u32) -> Result<bool, FsError> {
    begin_change("write", to)?;
    let fail_read = FsError::reading(from);
    let fail =
        |doing| move |source| FsError::Write { path: to.to_owned(), doing, source: add_advice(source) };
    let mut source = File::open(from).map_err(fail_read)?;
    if !source.metadata().map_err(fail_read)?.is_file() {
        return Ok(false);
    }
    let directory = directory_of(to);
    let mut temporary = tempfile::Builder::new()
        .prefix(TEMPORARY_PREFIX)
        .tempfile_in(directory)
        .map_err(fail("making a temporary file beside it"))?;
    os::set_mode(temporary.as_file(), mode).map_err(fail("setting its mode"))?;
    std::io::copy(&mut source, temporary.as_file_mut()).map_err(fail("copying its content"))?;
    temporary.as_file().sync_all().map_err(fail("syncing it"))?;
    temporary.persist(to).map_err(|error| fail("renaming it into place")(error.error))?;
    sync_directory_of(to)?;
    Ok(true)
}

/// Makes a symbolic link, unless the path exists.
#[cfg(unix)]
pub fn link_if_free(target: &Path, link: &Path) -> Result<bool, FsError> {
    begin_change("write", link)?;
    match std::os::unix::fs::symlink(target, link) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        Err(source) => Err(FsError::Change { path: link.to_owned(), doing: "make the link", source }),
    }
}

/// Makes a new file that only its owner can read and write.
pub fn create_new(path: &Path) -> Result<File, FsError> {
    begin_change("create", path)?;
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path);
    file.map_err(FsError::changing(path, "create"))
}

/// Opens a file for appending lines, made with this mode if it is new.
pub fn open_append(path: &Path, mode: u32) -> Result<File, FsError> {
    begin_change("open", path)?;
    let file = OpenOptions::new().create(true).append(true).mode(mode).open(path);
    file.map_err(FsError::changing(path, "open for appending"))
}

/// A lock that ends when it is dropped, and in a crash.
#[derive(Debug)]
pub struct FileLock(File);

impl Drop for FileLock {
    fn drop(&mut self) {
        // Closing is not enough: a child that another thread is starting has a copy of the open file.
        let _ = self.0.unlock();
    }
}

/// Locks a file, which is created if it is missing. Returns `None` if somebody else holds the lock.
pub fn try_lock_file(path: &Path) -> Result<Option<FileLock>, FsError> {
    let file = open_append(path, 0o600)?;

    match file.try_lock() {
        Ok(()) => Ok(Some(FileLock(file))),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(source)) => Err(FsError::changing(path, "lock")(source)),
    }
}

/// As [`write_atomic`], for a file of a given owner and group, set before the rename.
pub fn write_atomic_owned(path: &Path, content: &[u8], mode: u32, owner: (u32, u32)) -> Result<(), FsError> {
    replace(path, content, mode, Some(owner), Durability::Synced)
}

/// The space that a directory takes on the disk, without following links. Entries that cannot be read, or that
/// `includes` refuses, are left out with everything in them.
pub fn disk_usage(path: &Path, mut includes: impl FnMut(&std::fs::Metadata) -> bool) -> u64 {
    let mut bytes = 0;
    let mut to_visit = vec![path.to_owned()];
    while let Some(path) = to_visit.pop() {
        let Some(metadata) = std::fs::symlink_metadata(&path).ok().filter(&mut includes) else {
            continue;
        };
        bytes += metadata.blocks() * 512;
        if metadata.is_dir()
            && let Ok(entries) = std::fs::read_dir(&path)
        {
            to_visit.extend(entries.flatten().map(|entry| entry.path()));
        }
    }
    bytes
}

/// Replaces a file or link with a symbolic link, atomically and synced.
#[cfg(unix)]
pub fn link_atomic(target: &Path, link: &Path) -> Result<(), FsError> {
    begin_change("write", link)?;
    let fail = |doing| move |source| FsError::Write { path: link.to_owned(), doing, source };
    let directory = directory_of(link);
    let temporary = tempfile::Builder::new()
        .prefix(TEMPORARY_PREFIX)
        .make_in(directory, |name| std::os::unix::fs::symlink(target, name))
        .map_err(fail("making a temporary link beside it"))?;
    temporary.persist(link).map_err(|error| fail("renaming it into place")(error.error))?;
    sync_directory_of(link)
}

/// Makes a file's name durable. If this fails, the new content is already in place.
pub fn sync_directory_of(path: &Path) -> Result<(), FsError> {
    sync_directory(directory_of(path)).map_err(FsError::changing(path, "sync the directory of"))
}

/// Makes the content, the mode and the name of an existing file or directory durable.
pub fn sync_file(path: &Path) -> Result<(), FsError> {
    File::open(path).and_then(|file| file.sync_all()).map_err(FsError::changing(path, "sync"))?;
    sync_directory_of(path)
}

/// Removes a file and syncs its directory. It is no error if there is none.
pub fn remove_synced(path: &Path) -> Result<(), FsError> {
    remove(path)?;
    let synced = if_found(sync_directory(directory_of(path)));
    synced.map(drop).map_err(FsError::changing(path, "sync the directory of"))
}

/// Appends to a file, which is created with this mode if needed, and syncs it; a new file's directory is synced too.
/// After an error, a part of the bytes may be in the file.
pub fn append_synced(path: &Path, bytes: &[u8], mode: u32) -> Result<(), FsError> {
    let fail = |doing| FsError::changing(path, doing);
    let is_new = known_there(path).is_absent();
    let mut file = open_append(path, mode)?;
    if is_new {
        // The umask changes the mode of a new file, so it is set again.
        os::set_mode(&file, mode).map_err(fail("set the mode of"))?;
    }
    file.write_all(bytes).map_err(fail("append to"))?;
    file.sync_data().map_err(fail("sync"))?;
    if is_new {
        sync_directory(directory_of(path)).map_err(fail("sync the directory of"))?;
    }
    Ok(())
}

/// Appends without a sync. After an error or a power cut, the file may have none or only a part of the bytes.
pub fn append_volatile(path: &Path, bytes: &[u8], mode: u32) -> Result<(), FsError> {
    open_append(path, mode)?.write_all(bytes).map_err(FsError::changing(path, "append to"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn an_ordinary_user_is_told_to_become_root() {
        let describe =
            |code, is_root| advise_user(std::io::Error::from_raw_os_error(code), is_root).to_string();

        assert_eq!(describe(libc::EACCES, false), "permission denied. Run this command as root");
        assert!(
            !describe(libc::EACCES, true).contains("root") && !describe(libc::EIO, false).contains("root")
        );
    }

    /// Clippy cannot tell a fresh read from a fact that a rule has looked at.
    #[test]
    fn no_caller_drops_a_failed_read_without_a_reason() {
        let files = crate::manual::sources();
        let is_test = |path: &Path| {
            ["tests", "tests.rs", "testing.rs", "formats"].iter().any(|end| path.ends_with(end))
        };
        for file in files.iter().filter(|file| !is_test(file) && !is_test(directory_of(file))) {
            let text = read_text(file).unwrap().unwrap();
            let code: String = text.split("mod tests {").next().unwrap().split_whitespace().collect();
            for (at, _) in code.match_indices("fs::known_") {
                let mut depth = 0;
                let closes = |c: char| {
                    depth += i32::from(c == '(') - i32::from(c == ')');
                    c == ')' && depth <= 0
                };
                let (call, rest) = code[at..].split_once(closes).unwrap();
                assert!(!rest.starts_with(".yes()"), "{}: use assume_absent for {call})", file.display());
            }
        }
    }

    #[test]
    fn a_write_is_whole_with_its_mode_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ledger.json");
        write_atomic(&path, b"one", 0o600).unwrap();
        write_atomic(&path, b"two", 0o600).unwrap();
        assert_eq!(read_text(&path).unwrap().as_deref(), Some("two"));
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(known_names(directory.path()), Known::Yes(vec!["ledger.json".into()]));
    }

    #[test]
    fn absent_and_unreadable_are_two_answers() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(read(&directory.path().join("nothing")).unwrap(), None);
        assert!(read(directory.path()).is_err());
        assert!(known_text(directory.path()).is_unknown());
        assert!(known_text(&directory.path().join("nothing")).is_absent());
    }

    #[test]
    fn a_failed_write_leaves_the_old_content() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        std::fs::create_dir(&path).unwrap();
        assert!(write_atomic(&path, b"x", 0o600).is_err());
        assert_eq!(known_names(directory.path()), Known::Yes(vec!["file".into()]));
    }
}
