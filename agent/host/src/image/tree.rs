//! Reads and changes the files of a machine image. The kernel resolves every path as if the image's root were `/`.
//!
//! An image is untrusted, and its links may point anywhere. `openat2` with `RESOLVE_IN_ROOT` resolves links and
//! `..` within the image, so nothing here can read, write or remove a file of the build machine. A removal uses an
//! open directory and one name in it, never a path.

use std::ffi::{OsStr, OsString};
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2, renameat};
use nix::sys::stat::{FileStat, Mode, SFlag, fchmod, fstat, fstatat};
use nix::unistd::{UnlinkatFlags, syncfs, unlinkat};

/// Deepest tree that is removed: each level keeps a directory open.
const DEPTH_LIMIT: usize = 200;

/// A path of an image that could not be read or changed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {doing} {} in the image", path.display())]
pub struct TreeError {
    pub doing: &'static str,
    /// The path within the image.
    pub path: PathBuf,
    #[source]
    pub source: std::io::Error,
}

impl TreeError {
    pub fn read(path: &Path, source: std::io::Error) -> Self {
        Self { doing: "read", path: path.to_owned(), source }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntryKind {
    Directory,
    File,
    Link,
    /// A socket, a pipe or a device.
    Other,
}

impl EntryKind {
    fn of(mode: u32) -> Self {
        let kind = SFlag::from_bits_truncate(mode & SFlag::S_IFMT.bits());
        match kind {
            SFlag::S_IFDIR => Self::Directory,
            SFlag::S_IFREG => Self::File,
            SFlag::S_IFLNK => Self::Link,
            _ => Self::Other,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TreeEntry {
    pub name: OsString,
    pub kind: EntryKind,
    /// Its size in bytes.
    pub size: u64,
}

/// The files of an image, or of this machine when the root is `/`.
#[derive(Debug)]
pub struct ImageTree {
    root: OwnedFd,
    path: PathBuf,
}

impl ImageTree {
    pub fn open(root: &Path) -> Result<Self, TreeError> {
        let fail =
            |source: std::io::Error| TreeError { doing: "open as a root", path: root.to_owned(), source };
        let path = root.canonicalize().map_err(fail)?;
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let fd = nix::fcntl::open(&path, flags, Mode::empty()).map_err(|errno| fail(errno.into()))?;
        Ok(Self { root: fd, path })
    }

    /// The canonical path of the image's root.
    pub fn root(&self) -> &Path {
        &self.path
    }

    /// The device and inode of the root, which identify the directory whatever its path.
    pub fn device_and_inode(&self) -> Result<(u64, u64), TreeError> {
        let stat = fstat(&self.root).map_err(|errno| error("look at", Path::new("/"), errno))?;
        Ok((stat.st_dev, stat.st_ino))
    }

    /// Opens a path, if it exists, with links followed within the image.
    fn resolve(&self, path: &Path, flags: OFlag) -> Result<Option<OwnedFd>, Errno> {
        let how = OpenHow::new()
            .flags(flags | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        let path_in_image = path.strip_prefix("/").unwrap_or(path);
        let path_in_image = if path_in_image.as_os_str().is_empty() { Path::new(".") } else { path_in_image };
        // EAGAIN: directories are being renamed concurrently, and the kernel requires a retry.
        for _attempt in 0..16 {
            match openat2(&self.root, path_in_image, how) {
                Ok(fd) => return Ok(Some(fd)),
                Err(Errno::ENOENT | Errno::ENOTDIR) => return Ok(None),
                Err(Errno::EAGAIN) => {}
                Err(errno) => return Err(errno),
            }
        }
        Err(Errno::EAGAIN)
    }

    /// Opens a path's parent directory, and returns it with the path's last component.
    fn parent<'a>(&self, path: &'a Path) -> Result<Option<(OwnedFd, &'a OsStr)>, Errno> {
        let Some(name) = path.file_name() else { return Err(Errno::EINVAL) };
        let parent = path.parent().unwrap_or(Path::new("/"));
        Ok(self.resolve(parent, OFlag::O_RDONLY | OFlag::O_DIRECTORY)?.map(|fd| (fd, name)))
    }

    /// The kind of entry at a path; its last component is not followed.
    pub fn kind(&self, path: &Path) -> Result<Option<EntryKind>, TreeError> {
        let fail = |errno| error("look at", path, errno);
        let Some((parent, name)) = self.parent(path).map_err(fail)? else { return Ok(None) };
        Ok(stat_in(&parent, name).map_err(fail)?.map(|stat| EntryKind::of(stat.st_mode)))
    }

    /// The sorted entries of a directory. `None` if there is no such directory.
    pub fn list_entries(&self, path: &Path) -> Result<Option<Vec<TreeEntry>>, TreeError> {
        let fail = |errno| error("list", path, errno);
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
        let Some(directory) = self.resolve(path, flags).map_err(fail)? else { return Ok(None) };
        entries(&directory).map(Some).map_err(fail)
    }

    /// The canonical path within the image, with all links followed. `None` if the target does not exist.
    pub fn canonicalize(&self, path: &Path) -> Result<Option<PathBuf>, TreeError> {
        let fail = |source| TreeError { doing: "follow", path: path.to_owned(), source };
        let Some(fd) = self.resolve(path, OFlag::O_PATH).map_err(|errno| fail(errno.into()))? else {
            return Ok(None);
        };
        #[expect(clippy::disallowed_methods, reason = "it returns every error")]
        let path_on_host = std::fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd())).map_err(fail)?;
        match path_on_host.strip_prefix(&self.path) {
            Ok(path_in_image) => Ok(Some(Path::new("/").join(path_in_image))),
            Err(_) => Err(fail(std::io::Error::other("it was moved meanwhile"))),
        }
    }

    /// Opens a regular file for reading, with links followed within the image. `None` if the path is missing
    /// or is not a regular file.
    pub fn file(&self, path: &Path) -> Result<Option<std::fs::File>, TreeError> {
        // Without O_NONBLOCK a pipe would block forever.
        let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
        let fd = match self.resolve(path, flags) {
            Ok(Some(fd)) => fd,
            // A socket, or a device without a driver.
            Ok(None) | Err(Errno::ENXIO | Errno::ENODEV) => return Ok(None),
            Err(errno) => return Err(error("read", path, errno)),
        };
        let stat = fstat(&fd).map_err(|errno| error("read", path, errno))?;
        Ok((EntryKind::of(stat.st_mode) == EntryKind::File).then(|| std::fs::File::from(fd)))
    }

    /// Reads at most `limit` bytes of a regular file. `None` if the path is missing or is something else.
    pub fn read(&self, path: &Path, limit: u64) -> Result<Option<Vec<u8>>, TreeError> {
        let Some(file) = self.file(path)? else { return Ok(None) };
        let mut bytes = Vec::new();
        file.take(limit).read_to_end(&mut bytes).map_err(|source| TreeError::read(path, source))?;
        Ok(Some(bytes))
    }

    /// The target of a link as it is written; none if there is no link.
    pub fn target(&self, path: &Path) -> Result<Option<PathBuf>, TreeError> {
        let fail = |errno| error("read the link", path, errno);
        let Some((parent, name)) = self.parent(path).map_err(fail)? else { return Ok(None) };
        match nix::fcntl::readlinkat(&parent, name) {
            Ok(target) => Ok(Some(target.into())),
            Err(Errno::EINVAL | Errno::ENOENT) => Ok(None),
            Err(errno) => Err(fail(errno)),
        }
    }

    /// Removes a path, with everything in it. A link is removed and not followed. A missing path is not an
    /// error. The removal is on the disk after [`ImageTree::sync`].
    ///
    /// # Errors
    /// When something remains. Entries that were removed before it stay removed.
    pub fn remove(&self, path: &Path) -> Result<(), TreeError> {
        let fail = |errno| error("remove", path, errno);
        let Some((parent, name)) = self.parent(path).map_err(fail)? else { return Ok(()) };
        remove_in(&parent, name, 0).map_err(fail)
    }

    /// Atomically replaces the file or link at a path with a small file. It is on the disk after
    /// [`ImageTree::sync`].
    ///
    /// # Errors
    /// When it fails. The old entry is then untouched.
    pub fn put(&self, path: &Path, content: &str, mode: u32) -> Result<(), TreeError> {
        use std::io::Write;
        let fail = |errno| error("write", path, errno);
        let Some((parent, name)) = self.parent(path).map_err(fail)? else {
            return Err(fail(Errno::ENOENT));
        };
        let temporary = [b".muster-seal-".as_slice(), name.as_bytes()].concat();
        let temporary = OsStr::from_bytes(&temporary);
        // An interrupted `muster image seal` may have left this file.
        remove_in(&parent, temporary, 0).map_err(fail)?;
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let file = openat(&parent, temporary, flags, Mode::from_bits_truncate(0o600)).map_err(fail)?;
        let mut file = std::fs::File::from(file);
        let io = |source| TreeError { doing: "write", path: path.to_owned(), source };
        file.write_all(content.as_bytes()).map_err(io)?;
        fchmod(&file, Mode::from_bits_truncate(mode)).map_err(fail)?;
        renameat(&parent, temporary, &parent, name).map_err(fail)
    }

    pub fn sync(&self) -> Result<(), TreeError> {
        syncfs(&self.root).map_err(|errno| error("sync", Path::new("/"), errno))
    }
}

fn error(doing: &'static str, path: &Path, errno: Errno) -> TreeError {
    let source = match errno {
        Errno::ENOSYS => std::io::Error::other("this kernel has no openat2 (Linux 5.6)"),
        errno => errno.into(),
    };
    TreeError { doing, path: path.to_owned(), source }
}

fn stat_in(parent: &impl AsFd, name: &OsStr) -> Result<Option<FileStat>, Errno> {
    match fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some(stat)),
        Err(Errno::ENOENT) => Ok(None),
        Err(errno) => Err(errno),
    }
}

fn entries(directory: &OwnedFd) -> Result<Vec<TreeEntry>, Errno> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    // Use a separate descriptor, because reading moves its position.
    let mut listed = Dir::openat(directory, ".", flags, Mode::empty())?;
    let mut all = Vec::new();
    for entry in listed.iter() {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name == "." || name == ".." {
            continue;
        }
        // Skip an entry that has disappeared since it was listed.
        if let Some(stat) = stat_in(directory, name)? {
            let size = u64::try_from(stat.st_size).unwrap_or(0);
            all.push(TreeEntry { name: name.to_owned(), kind: EntryKind::of(stat.st_mode), size });
        }
    }
    all.sort();
    Ok(all)
}

fn remove_in(parent: &OwnedFd, name: &OsStr, depth: usize) -> Result<(), Errno> {
    match unlinkat(parent, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => return Ok(()),
        // For a directory, Linux returns EISDIR and POSIX specifies EPERM.
        Err(Errno::EISDIR | Errno::EPERM) => {}
        Err(errno) => return Err(errno),
    }
    if depth >= DEPTH_LIMIT {
        return Err(Errno::ENAMETOOLONG);
    }
    // A directory: remove its content first. It is not followed if it has become a link in the meantime.
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    match openat(parent, name, flags, Mode::empty()) {
        Ok(directory) => {
            for entry in entries(&directory)? {
                remove_in(&directory, &entry.name, depth + 1)?;
            }
        }
        Err(Errno::ENOENT) => return Ok(()),
        // It is no directory, so the EPERM above was real, as for an immutable file.
        Err(Errno::ENOTDIR) => return Err(Errno::EPERM),
        Err(errno) => return Err(errno),
    }
    match unlinkat(parent, name, UnlinkatFlags::RemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(()),
        Err(errno) => Err(errno),
    }
}
