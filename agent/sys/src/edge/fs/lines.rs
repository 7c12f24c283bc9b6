//! An append-only file of lines with a single writer. The writer tracks the file's length, so it can truncate a
//! line that was not written completely. A power cut damages only the end.

use std::fs::{File, OpenOptions};
use std::io::Read;
use std::path::{Path, PathBuf};

use super::FsError;
use crate::edge::fs;
use crate::edge::os::{self, FileExt, MetadataExt, OpenOptionsExt};

/// The open file. Not opened with `O_APPEND`: Linux would then ignore the position of a write, and an
/// incomplete line could not be removed.
#[derive(Debug)]
pub struct LineFile {
    path: PathBuf,
    file: File,
    length: u64,
    mode: u32,
    /// Whether a failed write may have left bytes past `length`.
    has_partial_write: bool,
}

impl LineFile {
    /// Opens the file, or makes an empty one with this mode; a new one's directory is synced.
    pub fn open(path: &Path, mode: u32) -> Result<Self, FsError> {
        let fail = |doing| FsError::changing(path, doing);
        let is_new = fs::known_there(path).is_absent();
        let file =
            OpenOptions::new().create(true).truncate(false).read(true).write(true).mode(mode).open(path);
        let file = file.map_err(fail("open"))?;
        if is_new {
            // The mode of a new file passes through the umask.
            os::set_mode(&file, mode).map_err(fail("set the mode of"))?;
            fs::sync_directory(fs::directory_of(path)).map_err(fail("sync the directory of"))?;
        }
        let length = file.metadata().map_err(fail("look at"))?.len();
        Ok(Self { path: path.to_owned(), file, length, mode, has_partial_write: false })
    }

    /// The file's length in bytes, without the remains of a failed write.
    pub fn length(&self) -> u64 {
        self.length
    }

    pub fn tail(&self, max_bytes: u64) -> Result<Vec<u8>, FsError> {
        let size = self.length.min(max_bytes);
        let mut bytes = vec![0; usize::try_from(size).unwrap_or(0)];
        self.file.read_exact_at(&mut bytes, self.length - size).map_err(self.fail("read the end of"))?;
        Ok(bytes)
    }

    /// Writes at the end. Not synced.
    ///
    /// # Errors
    /// When it could not be written completely. The file is restored, now or before the next write.
    pub fn append(&mut self, bytes: &[u8]) -> Result<(), FsError> {
        if self.has_partial_write {
            self.file.set_len(self.length).map_err(self.fail("take back the half-written end of"))?;
            self.has_partial_write = false;
        }
        if let Err(source) = self.file.write_all_at(bytes, self.length) {
            self.has_partial_write = self.file.set_len(self.length).is_err();
            return Err(FsError::Change { path: self.path.clone(), doing: "append to", source });
        }
        self.length += bytes.len() as u64;
        Ok(())
    }

    /// Replaces everything after `from`, usually an incomplete last line, and syncs the file. After a crash, either
    /// the new bytes are complete, or the end is still an incomplete line.
    ///
    /// # Errors
    /// When any part fails; the file may then have its old end or the new one.
    pub fn replace_end(&mut self, from: u64, bytes: &[u8]) -> Result<(), FsError> {
        self.file.write_all_at(bytes, from).map_err(self.fail("write"))?;
        self.sync()?;
        self.file.set_len(from + bytes.len() as u64).map_err(self.fail("shorten"))?;
        self.length = from + bytes.len() as u64;
        self.sync()
    }

    /// Waits until the written data is on the disk.
    pub fn sync(&self) -> Result<(), FsError> {
        self.file.sync_data().map_err(self.fail("sync"))
    }

    /// Catches up with changes by other programs. A file that was removed or replaced is opened again. Bytes that
    /// another program has appended stay, and a missing line end is added.
    pub fn catch_up(&mut self) -> Result<(), FsError> {
        let meta = self.file.metadata().map_err(self.fail("look at"))?;
        let is_removed = meta.nlink() == 0;
        if is_removed {
            *self = Self::open(&self.path, self.mode)?;
        } else if self.has_partial_write || meta.len() == self.length {
            // After a failed write, the extra bytes are this writer's own, and `append` removes them.
            return Ok(());
        } else {
            self.length = meta.len();
        }
        match self.tail(1)?.first() {
            None | Some(b'\n') => Ok(()),
            Some(_) => self.append(b"\n"),
        }
    }

    fn fail(&self, doing: &'static str) -> impl Fn(std::io::Error) -> FsError {
        FsError::changing(&self.path, doing)
    }
}

/// Reads a log file and its rotated predecessor consistently, by retrying if the writer rotates meanwhile. Returns
/// the older one first; `None` stands for a missing file.
pub fn read_pair(older: &Path, newer: &Path) -> Result<[Option<Vec<u8>>; 2], FsError> {
    let fail = FsError::reading(newer);
    for _ in 0..3 {
        let mut file = fs::if_found(File::open(newer)).map_err(fail)?;
        let mut newer_bytes = None;
        let mut inode_read = None;
        if let Some(file) = &mut file {
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes).map_err(fail)?;
            newer_bytes = Some(bytes);
            inode_read = Some(file.metadata().map_err(fail)?.ino());
        }
        let older_bytes = fs::read(older)?;

        // After a rotation, the path leads to another file than the one that was read.
        let inode_at_path = std::fs::metadata(newer).ok().map(|meta| meta.ino());
        if inode_at_path == inode_read {
            return Ok([older_bytes, newer_bytes]);
        }
    }
    Err(fail(std::io::Error::other("it was renamed again and again while it was read")))
}
