//! The releases of k3s and of Muster that are wanted for a whole cluster.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::ClusterId;
use super::version::Version;

/// An operator's request to upgrade k3s on all machines. The request with the highest number wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Upgrade {
    /// Grows by one with every request; 0 where only the configuration names the release.
    pub number: u64,
    /// The release, such as `v1.37.1+k3s1`.
    pub release: String,
    pub cluster: ClusterId,
    /// Whether the API may go down during the upgrade, as it does with one or two servers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outage: bool,
    /// The SHA-256 of the binary by architecture, where the operator gave it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sums: BTreeMap<String, String>,
    /// Why the release did not work. Set only on a machine that has given the release up.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cause: String,
}

impl Upgrade {
    pub fn new(number: u64, release: &str, cluster: ClusterId) -> Self {
        let release = release.to_owned();
        Self { number, release, cluster, outage: false, sums: BTreeMap::new(), cause: String::new() }
    }
}

/// A release that `muster upgrade muster` has requested. The request with the highest number wins, and each
/// machine installs it only once.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MusterRelease {
    pub number: u64,
    pub version: String,
    pub cluster: ClusterId,
    /// The SHA-256 of the binary, by architecture.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sums: BTreeMap<String, String>,
}

/// The version that stands for a cancellation. It is older than every release, so no machine has to install it.
const CANCELLED_VERSION: &str = "0.0.0";

impl MusterRelease {
    /// The request that withdraws this one.
    pub fn cancellation(&self) -> Self {
        let number = self.number.saturating_add(1);
        Self {
            number,
            version: CANCELLED_VERSION.to_owned(),
            cluster: self.cluster.clone(),
            sums: BTreeMap::new(),
        }
    }

    pub fn is_cancellation(&self) -> bool {
        self.version == CANCELLED_VERSION
    }

    /// One machine's progress with this release. `cause` explains a failure, and may be empty.
    pub fn into_progress(self, stage: MusterStage, cause: &str) -> MusterProgress {
        MusterProgress { release: self, stage, cause: cause.to_owned() }
    }

    /// Compares the requested version with that of the running binary. A pre-release counts as its release.
    pub fn compare_to_running_version(&self) -> Ordering {
        Version::parse(&self.version).cmp(&Version::parse(env!("CARGO_PKG_VERSION")))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MusterStage {
    Fetching,
    Ready,
    /// The new binary runs, and is rolled back unless it proves healthy.
    Trial,
    Done,
    Failed,
    Skipped,
    #[serde(other)]
    Unknown,
}

/// One machine's progress with a Muster upgrade.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MusterProgress {
    pub release: MusterRelease,
    pub stage: MusterStage,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cause: String,
}

impl fmt::Display for MusterProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.release.is_cancellation() {
            return f.write_str("upgrade was cancelled");
        }
        let stage = match self.stage {
            MusterStage::Fetching => "is being fetched",
            MusterStage::Ready => "waits for its turn",
            MusterStage::Trial => "is on trial",
            MusterStage::Done => "is installed",
            MusterStage::Failed => "failed",
            MusterStage::Skipped => "is not installed",
            MusterStage::Unknown => "is in an unknown state",
        };
        let colon = if self.cause.is_empty() { "" } else { ": " };
        write!(f, "{} {stage}{colon}{}", self.release.version, self.cause)
    }
}
