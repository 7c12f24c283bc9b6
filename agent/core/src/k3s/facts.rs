//! Facts about k3s's files on this machine, for the gate: data, configuration, and missing mounts.

use std::path::PathBuf;

use ring::digest::{SHA256, digest};

use crate::types::{CaHash, Datastore, Known, Rule, Why};

/// The kind of file that has a key or variable which Muster did not write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ForeignKind {
    /// A file in `config.yaml.d`: k3s reads it after config.yaml.
    ConfigDropIn,
    /// An environment file of k3s's own installer. Our units read it, without the variables that contradict Muster.
    Environment,
    /// A drop-in of our unit.
    UnitDropIn,
}

/// A file that Muster did not write, and that affects which cluster k3s is in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignConfigFile {
    pub kind: ForeignKind,
    pub path: PathBuf,
    /// The keys or variables, without their values.
    pub keys: Vec<String>,
}

/// The contents of k3s's data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskFacts {
    /// `server/db/etcd/member/wal`: with it k3s starts as an existing member, whatever the configuration.
    pub wal: Known<()>,
    /// `server/db/state.db`: a single-server database.
    pub sqlite: Known<()>,
    /// `server/db/etcd/tombstone`: this member was removed.
    pub tombstone: Known<()>,
    /// Hash of `server/tls/server-ca.crt`.
    pub ca: Known<CaHash>,
    /// `server/db/etcd/name`: this member's name.
    pub etcd_name: Known<String>,
    /// `agent/client-kubelet.crt`: the node has registered once.
    pub kubelet_certificate: Known<()>,
}

/// The placeholder in [`ForeignConfigFile::keys`] for a file that cannot be parsed.
pub const UNREADABLE: &str = "(unreadable)";

/// A file system for k3s's data that is not mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingMount {
    /// The mount point, or a dangling link.
    pub path: PathBuf,
    /// The file that records that the data was there; `None` if the mount is only configured.
    pub recorded_in: Option<PathBuf>,
    /// Set if a failed read leaves open whether a mount is missing. `path` is then the data directory.
    pub unread: Option<crate::types::Unread>,
}

impl MissingMount {
    /// Whether the machine's data is, or may be, on the missing mount. If a file records that it was there, `has_data`
    /// is ignored, because the data below the bare mount point may be an old copy.
    pub fn hides_data(&self, is_member: bool, has_data: bool) -> bool {
        let lacks_expected_data = is_member && !has_data;
        self.recorded_in.is_some() || lacks_expected_data
    }

    pub fn why(&self) -> Why {
        if let Some(unread) = &self.unread {
            let detail = format!("{} may be on a disk that is not mounted: {unread}", self.path.display());
            let next =
                "mount the disk, if there is one. Then repair that file, or delete it if it is Muster's";
            return Why::new(Rule::MountMissing, detail, next);
        }
        let detail = format!("k3s's data belongs on {}, which is not mounted", self.path.display());
        let advice =
            "k3s starts when it is mounted. Only if that disk is gone for good: remove its mount or link";
        let next = match &self.recorded_in {
            Some(file) => format!("{advice}, and delete {}", file.display()),
            None => advice.to_owned(),
        };
        Why::new(Rule::MountMissing, detail, next)
    }
}

/// The few keys of a configuration file that matter here, and a digest of the text. The text itself is not
/// kept: an operator's own keys may be secrets.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConfigFile {
    /// SHA-256 of the text.
    pub digest: String,
    pub by_muster: bool,
    /// `cluster-init` is set to something other than false.
    pub cluster_init: bool,
    /// `server`, when it is not empty.
    pub server: Option<String>,
    /// `token-file`, when it is not empty.
    pub token_file: Option<PathBuf>,
    /// A token is in the file itself. Muster never writes that.
    pub inline_token: bool,
    pub cluster_reset: bool,
    /// An argument for etcd or the API that decides which cluster the node is in, with its key.
    pub cluster_deciding_argument: Option<String>,
    /// The datastore: an external database if `datastore-endpoint` is set.
    pub datastore: Datastore,
    pub data_dir: Option<PathBuf>,
    pub node_name: Option<String>,
    /// `node-ip`, one or two addresses as text.
    pub node_ip: Vec<String>,
    /// The names of all keys, sorted.
    pub keys: Vec<String>,
}

impl ConfigFile {
    /// Whether the file on disk is this text, byte for byte.
    pub fn has_text(&self, text: &str) -> bool {
        self.digest == digest_of(text)
    }
}

pub fn digest_of(text: &str) -> String {
    hex::encode(digest(&SHA256, text.as_bytes()))
}
