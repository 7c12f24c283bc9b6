//! A state file: a small file in which Muster remembers one value across restarts. A damaged one reads as
//! `Unknown`, not as absent, and is never overwritten.

use std::path::{Path, PathBuf};

use muster_core::types::{Known, Rule, Why, chain};
use serde::Serialize;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use super::FsError;

/// The `advice` for a file that is safe to delete, because Muster can rebuild its content.
pub const LEARNED_AGAIN: &str = "Muster learns its content again";

pub struct StateFile<T> {
    pub name: &'static str,
    /// What an operator must know or do about the damaged file, such as what follows if it is deleted.
    pub advice: &'static str,
    pub parse: fn(&[u8]) -> Option<T>,
    pub encode: fn(&T) -> Option<Zeroizing<Vec<u8>>>,
}

impl<T: Serialize + DeserializeOwned> StateFile<T> {
    pub const fn json(name: &'static str, advice: &'static str) -> Self {
        Self {
            name,
            advice,
            parse: |bytes| serde_json::from_slice(bytes).ok(),
            encode: |value| serde_json::to_vec(value).ok().map(Zeroizing::new),
        }
    }
}

impl<T> StateFile<T> {
    pub fn path(&self, directory: &Path) -> PathBuf {
        directory.join(self.name)
    }

    /// Reads the value. An error never quotes the file, which may hold secrets.
    pub fn read(&self, directory: &Path) -> Known<T> {
        let path = self.path(directory);
        super::known_bytes(&path).and_then(|bytes| {
            let parsed = (self.parse)(&Zeroizing::new(bytes));
            Known::of_result(path.display().to_string(), parsed.ok_or("it is damaged"))
        })
    }

    /// Writes the value atomically, for its owner only.
    ///
    /// # Errors
    /// [`FsError::Read`] if the file is there and cannot be read. It stays as it is.
    pub fn write(&self, directory: &Path, value: &T) -> Result<(), FsError> {
        let path = self.path(directory);
        // Fail on a damaged file, so that it is not overwritten.
        self.read(directory).into_result()?;
        let encoding_failed = || FsError::changing(&path, "encode")(std::io::ErrorKind::InvalidData.into());
        let bytes = (self.encode)(value).ok_or_else(encoding_failed)?;
        super::write_atomic(&path, &bytes, 0o600)
    }

    /// Writes a value that makes the old one obsolete. A damaged file is kept as `NAME.damaged`.
    pub fn replace(&self, directory: &Path, value: &T) -> Result<(), FsError> {
        if let Known::Unknown(unread) = self.read(directory) {
            let aside = directory.join(format!("{}.damaged", self.name));
            super::rename(&self.path(directory), &aside)?;
            tracing::warn!(to = %aside.display(), "{unread}; it was moved aside");
        }
        self.write(directory, value)
    }

    /// [`Self::write`] for a caller that tries again later. False if it failed.
    pub fn try_write(&self, directory: &Path, value: &T) -> bool {
        match self.write(directory, value) {
            Ok(()) => return true,
            // The file is damaged. That is not logged here, because `muster why` reports it.
            Err(FsError::Read { .. }) => {}
            Err(error) => tracing::warn!(error = %chain(&error), "{} was not saved; tried again", self.name),
        }
        false
    }
}

/// A [`StateFile`] of any type.
pub trait AnyStateFile {
    fn name(&self) -> &'static str;
    /// The reason to report if the file cannot be read.
    fn damage(&self, directory: &Path) -> Option<Why>;
}

impl<T> AnyStateFile for StateFile<T> {
    fn name(&self) -> &'static str {
        self.name
    }

    fn damage(&self, directory: &Path) -> Option<Why> {
        let unread = self.read(directory).into_result().err()?;
        let next = format!("put a good copy back, or delete the file: {}", self.advice);
        Some(Why::new(Rule::StateFileUnreadable, unread.to_string(), next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::fs;

    const FILE: StateFile<Vec<u8>> = StateFile::json("numbers.json", LEARNED_AGAIN);

    #[test]
    fn a_damaged_file_is_unknown_and_its_content_is_never_lost() {
        let state = tempfile::tempdir().unwrap();
        let (state, path) = (state.path(), FILE.path(state.path()));
        assert_eq!((FILE.read(state), FILE.damage(state)), (Known::Absent, None));
        FILE.write(state, &vec![1]).unwrap();
        assert_eq!(FILE.read(state), Known::Yes(vec![1]));

        fs::write_atomic(&path, b"[\"hunter2\"]", 0o600).unwrap();
        let why = FILE.damage(state).unwrap();
        assert!(why.detail.contains("numbers.json") && !why.detail.contains("hunter2"), "{why:?}");
        assert!(FILE.write(state, &vec![2]).is_err() && !FILE.try_write(state, &vec![2]));
        FILE.replace(state, &vec![3]).unwrap();
        assert_eq!(FILE.read(state), Known::Yes(vec![3]));
        assert_eq!(fs::read(&state.join("numbers.json.damaged")).unwrap().unwrap(), b"[\"hunter2\"]");
    }
}
