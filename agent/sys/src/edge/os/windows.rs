//! Users and files on Windows. It has no modes and no numbered owners: a new file gets the permissions of its
//! folder, and every file counts as private.

use std::fs::{DirBuilder, File, Metadata, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::time::{Duration, SystemTime};

pub const O_NONBLOCK: i32 = 0;

pub trait OpenOptionsExt {
    fn mode(&mut self, _mode: u32) -> &mut Self {
        self
    }

    fn custom_flags(&mut self, _flags: i32) -> &mut Self {
        self
    }
}

impl OpenOptionsExt for OpenOptions {}

pub trait DirBuilderExt {
    fn mode(&mut self, _mode: u32) -> &mut Self {
        self
    }
}

impl DirBuilderExt for DirBuilder {}

pub trait FileExt {
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
}

impl FileExt for File {
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let mut file = self;
        file.seek(SeekFrom::Start(offset))?;
        file.read_exact(bytes)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut file = self;
        file.seek(SeekFrom::Start(offset))?;
        file.write_all(bytes)
    }
}

pub trait MetadataExt {
    fn size(&self) -> u64;
    fn since_1970(&self) -> Duration;

    fn mode(&self) -> u32 {
        0o600
    }

    fn uid(&self) -> u32 {
        0
    }

    fn gid(&self) -> u32 {
        0
    }

    fn dev(&self) -> u64 {
        0
    }

    fn ino(&self) -> u64 {
        0
    }

    fn nlink(&self) -> u64 {
        1
    }

    fn blocks(&self) -> u64 {
        self.size().div_ceil(512)
    }

    fn mtime(&self) -> i64 {
        i64::try_from(self.since_1970().as_secs()).unwrap_or(i64::MAX)
    }

    fn mtime_nsec(&self) -> i64 {
        self.since_1970().subsec_nanos().into()
    }

    fn ctime(&self) -> i64 {
        self.mtime()
    }

    fn ctime_nsec(&self) -> i64 {
        self.mtime_nsec()
    }
}

impl MetadataExt for Metadata {
    fn size(&self) -> u64 {
        self.len()
    }

    fn since_1970(&self) -> Duration {
        self.modified().ok().and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok()).unwrap_or_default()
    }
}

pub fn is_root() -> bool {
    false
}

pub fn user_name(_id: u32) -> Option<String> {
    None
}

pub fn group_name(_id: u32) -> Option<String> {
    None
}

pub fn set_mode(_file: &File, _mode: u32) -> io::Result<()> {
    Ok(())
}

pub fn set_owner(_file: &File, _owner: (u32, u32)) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub fn protect_new_stdout() -> io::Result<()> {
    Ok(())
}

pub fn is_pipe(_file: &Metadata) -> bool {
    false
}

pub fn is_null(_file: &Metadata) -> bool {
    false
}

pub fn is_read_only(_directory: &Path) -> bool {
    false
}

pub fn is_full(_directory: &Path) -> bool {
    false
}

/// Windows cannot open a directory as a file.
pub fn sync_directory(_path: &Path) -> io::Result<()> {
    Ok(())
}
