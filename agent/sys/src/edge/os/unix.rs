//! Users and files on Linux and macOS.

#![expect(clippy::disallowed_methods, reason = "this is the edge that everybody else must use")]

use std::fs::{File, Metadata, Permissions};
use std::io;
pub use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;

pub use libc::O_NONBLOCK;
use nix::sys::stat::{Mode, fchmod, fstat};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{Group, User, geteuid};

pub fn is_root() -> bool {
    geteuid().is_root()
}

pub fn user_name(id: u32) -> Option<String> {
    Some(User::from_uid(id.into()).ok()??.name)
}

pub fn group_name(id: u32) -> Option<String> {
    Some(Group::from_gid(id.into()).ok()??.name)
}

pub fn set_mode(file: &File, mode: u32) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(mode))
}

pub fn set_owner(file: &File, (user, group): (u32, u32)) -> io::Result<()> {
    std::os::unix::fs::fchown(file, Some(user), Some(group))
}

/// If standard output is an empty file, lets only its owner read it.
pub fn protect_new_stdout() -> io::Result<()> {
    let Ok(file) = fstat(io::stdout()) else { return Ok(()) };
    if file.st_mode & libc::S_IFMT == libc::S_IFREG && file.st_size == 0 {
        fchmod(io::stdout(), Mode::S_IRUSR | Mode::S_IWUSR)?;
    }
    Ok(())
}

pub fn is_pipe(file: &Metadata) -> bool {
    file.file_type().is_fifo()
}

/// Whether the file is `/dev/null`.
pub fn is_null(file: &Metadata) -> bool {
    file.file_type().is_char_device()
        && std::fs::metadata("/dev/null").is_ok_and(|null| null.rdev() == file.rdev())
}

pub fn is_read_only(directory: &Path) -> bool {
    statvfs(directory).is_ok_and(|system| system.flags().contains(FsFlags::ST_RDONLY))
}

pub fn is_full(directory: &Path) -> bool {
    statvfs(directory).is_ok_and(|system| system.blocks() > 0 && system.blocks_available() == 0)
}

pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
