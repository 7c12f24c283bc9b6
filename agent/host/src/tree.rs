//! Reads and writes a host's files by their absolute paths, under a root: `/` for this machine, or a mounted OS
//! image. In an image, no symbolic link may lead outside the root.

use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use muster_core::types::{Known, first_cause, try_known};
use muster_sys::edge::fs;

use crate::{Content, FileState, HostError};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tree {
    root: PathBuf,
}

impl Tree {
    pub fn new(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The location of an absolute path of the host. The last component is not followed. In an image, a link
    /// on the way that leads outside is refused, so that preparing an image can never touch the machine that
    /// prepares it.
    pub fn locate(&self, path: &str) -> Result<PathBuf, HostError> {
        let full_path = self.root.join(path.trim_start_matches('/'));
        if self.root == Path::new("/") {
            return Ok(full_path);
        }
        let fail = |source| HostError::ResolvePath { path: full_path.clone(), source };
        let root = self.root.canonicalize().map_err(fail)?;
        for ancestor in full_path.ancestors().skip(1) {
            match ancestor.canonicalize() {
                Ok(real) if real.starts_with(&root) => return Ok(full_path),
                Ok(_) => return Err(HostError::Outside { path: full_path }),
                // A missing directory is fine, but a dangling link is refused, because it may point outside.
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    if !fs::known_there(ancestor).is_absent() {
                        return Err(HostError::Outside { path: full_path });
                    }
                }
                Err(error) => return Err(fail(error)),
            }
        }
        Err(HostError::Outside { path: full_path })
    }

    /// Reads the file or link at a path, if there is one. Links are not followed.
    #[expect(clippy::disallowed_methods, reason = "it returns every error")]
    pub fn read(&self, path: &str) -> Result<Option<FileState>, HostError> {
        let at = self.locate(path)?;
        let fail = |source| fs::FsError::Read { path: at.clone(), source };
        let metadata = match std::fs::symlink_metadata(&at) {
            Ok(metadata) => metadata,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(None);
            }
            Err(error) => return Err(fail(error).into()),
        };
        if metadata.is_symlink() {
            let target = std::fs::read_link(&at).map_err(fail)?;
            return Ok(Some(FileState::Link { target: target.to_string_lossy().into_owned() }));
        }
        if !metadata.is_file() {
            return Err(HostError::NotAFile { path: at });
        }
        // The result is `None` if the file has been removed since its metadata was read.
        Ok(fs::read(&at)?.map(|bytes| FileState::File {
            content: Content::new(bytes),
            mode: metadata.permissions().mode() & 0o7777,
            uid: metadata.uid(),
            gid: metadata.gid(),
        }))
    }

    /// [`Tree::read`] as a [`Known`] value.
    pub fn file_state(&self, path: &str) -> Known<FileState> {
        to_known(path, self.read(path))
    }

    /// Reads the text at a path, following links that stay inside. A link to `/dev/null` is an empty text. A
    /// byte that is not UTF-8 becomes U+FFFD, so one Latin-1 letter in a comment does not make a file
    /// unreadable.
    pub fn read_text(&self, path: &str) -> Known<String> {
        match self.resolve_inside(path) {
            // A link that masks a unit points to `/dev/null`, which is outside an image.
            Err(HostError::Outside { .. }) if matches!(self.read(path), Ok(Some(state)) if state.masks()) => {
                Known::Yes(String::new())
            }
            resolved => to_known(path, resolved).and_then(|at| match fs::read(&at) {
                Ok(Some(bytes)) => Known::Yes(String::from_utf8_lossy(&bytes).into_owned()),
                Ok(None) => Known::Absent,
                Err(error) => Known::unknown(path.to_owned(), error.io().to_string()),
            }),
        }
    }

    /// Whether a path exists, with links followed as far as they stay inside.
    pub fn exists(&self, path: &str) -> Known<()> {
        to_known(path, self.resolve_inside(path)).and_then(|at| fs::known_there(&at))
    }

    /// Names in a directory, links to it followed as far as they stay inside.
    pub fn list_names(&self, path: &str) -> Known<Vec<String>> {
        to_known(path, self.resolve_inside(path)).and_then(|at| match fs::known_names(&at) {
            Known::Unknown(unread) => Known::unknown(path.to_owned(), unread.cause),
            known => known,
        })
    }

    /// Follows all links of a path within the tree. For a missing path, the result is that of its nearest existing
    /// directory.
    pub fn real_path(&self, path: &Path) -> Known<String> {
        for ancestor in path.ancestors().filter_map(Path::to_str) {
            let Some(location) = try_known!(to_known(ancestor, self.resolve_inside(ancestor))) else {
                continue;
            };
            let real = match location.canonicalize() {
                Ok(real) => real,
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                Err(error) => return Known::unknown(ancestor.to_owned(), error.to_string()),
            };
            return Known::of_result(ancestor.to_owned(), self.root.canonicalize()).map(|root| {
                let within_root = real.strip_prefix(root).unwrap_or(&real);
                format!("/{}", within_root.to_string_lossy().trim_start_matches('/'))
            });
        }
        Known::Absent
    }

    /// The location of a path. In an image all links are followed: the result is `None` if the path does not exist,
    /// and an error if it leads outside or is a dangling link.
    fn resolve_inside(&self, path: &str) -> Result<Option<PathBuf>, HostError> {
        let full_path = self.root.join(path.trim_start_matches('/'));
        if self.root == Path::new("/") {
            return Ok(Some(full_path));
        }
        let fail = |source| HostError::ResolvePath { path: full_path.clone(), source };
        let root = self.root.canonicalize().map_err(fail)?;
        match full_path.canonicalize() {
            Ok(real) if real.starts_with(&root) => Ok(Some(real)),
            Ok(_) => Err(HostError::Outside { path: full_path }),
            Err(error) if error.kind() == ErrorKind::NotFound => match fs::known_there(&full_path) {
                // The name exists but its target does not, so this is a dangling link, which may point outside.
                Known::Yes(()) => Err(HostError::Outside { path: full_path }),
                Known::Absent => Ok(None),
                Known::Unknown(unread) => Err(fs::FsError::from(unread).into()),
            },
            Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(None),
            Err(error) => Err(fail(error)),
        }
    }

    /// Writes or removes a file or a link. After a crash the path has the old content or the new one.
    ///
    /// # Errors
    /// When it fails. The old content is then untouched, except that a directory may not be synced.
    pub fn put(&self, path: &str, state: Option<&FileState>) -> Result<(), HostError> {
        let at = self.locate(path)?;
        match state {
            None => fs::remove_synced(&at)?,
            Some(FileState::Link { target }) => fs::link_atomic(Path::new(target), &at)?,
            Some(FileState::File { content, mode, uid, gid }) => {
                fs::write_atomic_owned(&at, content.bytes(), *mode, (*uid, *gid))?;
            }
        }
        Ok(())
    }

    /// Removes the temporary file that [`Tree::put`] left next to this path when its process died. The lock
    /// of the host ensures that no other process writes there.
    pub fn remove_leftovers(&self, path: &str) -> Result<(), HostError> {
        let at = self.locate(path)?;
        let Some(directory) = at.parent() else { return Ok(()) };
        let names = match fs::known_names(directory) {
            Known::Yes(names) => names,
            Known::Absent => return Ok(()),
            Known::Unknown(unread) => {
                let source = std::io::Error::other(unread.cause);
                return Err(fs::FsError::Read { path: directory.to_owned(), source }.into());
            }
        };
        for name in names.iter().filter(|name| fs::is_temporary(name)) {
            let leftover = directory.join(name);
            // Leave a directory alone, because Muster creates none with such a name.
            let entry =
                fs::known_entry(&leftover).assume_absent("an unreadable temporary file is not deleted");
            if entry.is_some_and(|entry| entry.is_file() || entry.is_symlink()) {
                fs::remove(&leftover)?;
            }
        }
        Ok(())
    }
}

fn to_known<T>(path: &str, result: Result<Option<T>, HostError>) -> Known<T> {
    match result {
        Ok(value) => value.map_or(Known::Absent, Known::Yes),
        Err(error) => Known::unknown(path.to_owned(), first_cause(&error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_cannot_lead_outside_itself() {
        let outside = tempfile::tempdir().unwrap();
        let image = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(outside.path(), image.path().join("etc")).unwrap();
        let tree = Tree::new(image.path());
        let file = FileState::File { content: Content::new("x"), mode: 0o644, uid: 0, gid: 0 };
        assert!(matches!(tree.put("/etc/fstab", Some(&file)), Err(HostError::Outside { .. })));
        assert!(tree.file_state("/etc/fstab").is_unknown());
        assert!(tree.list_names("/etc").is_unknown());
        assert_eq!(std::fs::read_dir(outside.path()).unwrap().count(), 0);
    }

    #[test]
    fn only_what_a_put_left_is_swept() {
        let image = tempfile::tempdir().unwrap();
        let etc = image.path().join("etc");
        std::fs::create_dir(&etc).unwrap();
        std::fs::create_dir(etc.join(".muster-dIrect")).unwrap();
        for name in [".muster-Ab12Cd", ".muster-notes.txt", ".muster-abc", "muster-Ab12Cd", "fstab"] {
            fs::write_volatile(&etc.join(name), b"x", 0o600).unwrap();
        }
        std::os::unix::fs::symlink("/dev/null", etc.join(".muster-xyzXYZ")).unwrap();
        let tree = Tree::new(image.path());
        tree.remove_leftovers("/etc/fstab").unwrap();
        tree.remove_leftovers("/not/there/at/all").unwrap();
        let left = tree.list_names("/etc");
        let left = left.yes().unwrap();
        assert_eq!(left, &[".muster-abc", ".muster-dIrect", ".muster-notes.txt", "fstab", "muster-Ab12Cd"]);
    }

    #[test]
    fn links_inside_are_followed_for_reading_and_a_null_link_is_empty() {
        let image = tempfile::tempdir().unwrap();
        let etc = image.path().join("etc");
        std::fs::create_dir(&etc).unwrap();
        fs::write_atomic(&etc.join("sysctl.conf"), b"a=1", 0o644).unwrap();
        std::os::unix::fs::symlink("sysctl.conf", etc.join("99.conf")).unwrap();
        std::os::unix::fs::symlink("/dev/null", etc.join("off.conf")).unwrap();
        let tree = Tree::new(image.path());
        assert_eq!(tree.read_text("/etc/99.conf"), Known::Yes("a=1".into()));
        assert_eq!(tree.read_text("/etc/off.conf"), Known::Yes(String::new()));
        assert_eq!(tree.file_state("/etc/off.conf"), Known::Yes(FileState::null_link()));
        assert_eq!(tree.read_text("/etc/none/at/all"), Known::Absent);
    }
}
