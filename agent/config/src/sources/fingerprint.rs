//! Records the metadata (a `Stamp`) of the configuration's files when they are read, to detect later changes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use muster_sys::edge::os::MetadataExt;

/// The metadata of one path. It is compared only for equality.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Stamp {
    Absent,
    /// With the `errno`.
    Unreadable(Option<i32>),
    Present {
        inode: u64,
        device: u64,
        mode: u32,
        owner: (u32, u32),
        /// `None` for a directory or a device (`/dev/null`), whose times change although the configuration does not.
        content: Option<ContentStamp>,
    },
}

/// Each time is in seconds and nanoseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ContentStamp {
    size: u64,
    mtime: (i64, i64),
    ctime: (i64, i64),
}

/// The state of the configuration's sources at one moment: paths, times, sizes, modes. If two differ, loading
/// again may give another result.
///
/// Taken just before the sources are read, so that a change during the read is detected.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SourceStamps {
    directories: Vec<PathBuf>,
    files: Vec<PathBuf>,
    stamps: Stamps,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Link {
    NotFollowed,
    Followed,
}

type Stamps = BTreeMap<(PathBuf, Link), Stamp>;

impl SourceStamps {
    /// Looks at these files, and at these directories with everything in them that could be a drop-in.
    #[expect(clippy::disallowed_methods, reason = "a stamp keeps the error")]
    pub fn read(directories: Vec<PathBuf>, files: Vec<PathBuf>) -> Self {
        let mut stamps = Stamps::new();
        for directory in &directories {
            // The directory's own times change with every temporary file in it, so only its entries count.
            match std::fs::read_dir(directory) {
                Ok(entries) => {
                    let paths = entries.flatten().map(|entry| entry.path());
                    paths.filter(|path| is_drop_in(path)).for_each(|path| add_stamp(&path, &mut stamps));
                }
                Err(error) => {
                    stamps.insert((directory.clone(), Link::Followed), stamp_of_error(&error));
                }
            }
        }
        for path in &files {
            add_stamp(path, &mut stamps);
        }
        Self { directories, files, stamps }
    }

    pub fn read_again(&self) -> Self {
        Self::read(self.directories.clone(), self.files.clone())
    }

    pub fn is_unchanged(&self) -> bool {
        self.read_again() == *self
    }

    /// Records one more file that the configuration depends on. Call it before the file is read.
    pub fn watch(&mut self, path: &Path) {
        add_stamp(path, &mut self.stamps);
        self.files.push(path.to_owned());
    }
}

/// Whether a path is a drop-in: `*.toml`, and not hidden. Editors and `muster` itself write unfinished files
/// as hidden ones.
pub fn is_drop_in(path: &Path) -> bool {
    let name = path.file_name().map(|name| name.to_string_lossy());
    name.is_some_and(|name| name.ends_with(".toml") && !name.starts_with('.'))
}

#[expect(clippy::disallowed_methods, reason = "a stamp keeps the error")]
fn add_stamp(path: &Path, stamps: &mut Stamps) {
    let stamp = |metadata: std::io::Result<std::fs::Metadata>| match metadata {
        Ok(metadata) => Stamp::Present {
            inode: metadata.ino(),
            device: metadata.dev(),
            mode: metadata.mode(),
            owner: (metadata.uid(), metadata.gid()),
            content: (metadata.is_file() || metadata.is_symlink()).then(|| ContentStamp {
                size: metadata.size(),
                mtime: (metadata.mtime(), metadata.mtime_nsec()),
                ctime: (metadata.ctime(), metadata.ctime_nsec()),
            }),
        },
        Err(error) => stamp_of_error(&error),
    };
    // Record both the link and its target, because either may be replaced.
    let link = std::fs::symlink_metadata(path);
    if link.as_ref().is_ok_and(std::fs::Metadata::is_symlink) {
        stamps.insert((path.to_owned(), Link::Followed), stamp(std::fs::metadata(path)));
    }
    stamps.insert((path.to_owned(), Link::NotFollowed), stamp(link));
}

fn stamp_of_error(error: &std::io::Error) -> Stamp {
    match error.kind() {
        std::io::ErrorKind::NotFound => Stamp::Absent,
        _ => Stamp::Unreadable(error.raw_os_error()),
    }
}
