//! The files of k3s that a server offers to the other machines.

use serde::{Deserialize, Serialize};

/// A binary or an image archive that was verified when it arrived.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ReleaseFile {
    pub release: String,
    /// Its name on the release site, which includes the architecture.
    pub name: String,
    pub sha256: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct SharedFiles {
    pub files: Vec<ReleaseFile>,
    /// The release that the server is downloading, until its first attempt ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fetches: Option<String>,
}

impl SharedFiles {
    pub fn find_checksum(&self, release: &str, name: &str) -> Option<&str> {
        self.files.iter().find(|file| file.release == release && file.name == name).map(|file| &*file.sha256)
    }
}
