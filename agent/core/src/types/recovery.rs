//! The record of a recovery: an operator's decision to give up a lost etcd quorum, and to continue with the data
//! of one server, the survivor.

use serde::{Deserialize, Serialize};

use super::{ClusterId, NodeId};

/// Maximum length of the reason, in characters. It is short because every machine gossips the record.
pub const MAX_REASON_CHARS: usize = 120;

/// A recovery decision. The survivor saves it before it acts, and then gossips it. Every node that accepts the
/// decision stores it, and servers whose data predates the decision discard that data.
///
/// Compare decisions with [`Recovery::is_same_decision`], not `==`: an older Muster drops the fields that it does not
/// know when it passes a decision on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Recovery {
    /// Grows by one with every decision about the cluster. The decision with the highest number wins.
    pub number: u64,
    pub cluster: ClusterId,
    /// The server whose data the cluster keeps.
    pub survivor: NodeId,
    /// The survivor's name, for display.
    pub name: String,
    /// The operator's reason, of at most [`MAX_REASON_CHARS`] characters.
    pub reason: String,
    /// Whether this decision keeps the survivor's cluster as it is, with all its members, instead of resetting it.
    /// No machine then discards data, and earlier decisions are void.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps: bool,
    /// The backup that replaces the survivor's data. The other servers then discard theirs, even with a quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<String>,
    /// The survivor's signature over [`Recovery::statement`], with its public key. Empty if the decision comes
    /// from a version of Muster that did not sign.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub signature: String,
}

impl Recovery {
    pub fn is_same_decision(&self, other: &Recovery) -> bool {
        (self.number, &self.survivor, &self.cluster) == (other.number, &other.survivor, &other.cluster)
    }

    /// The text that the survivor signs. It must not change, because other versions verify the signature. The name
    /// has a length prefix, so that a name with spaces cannot be confused with the start of the reason.
    pub fn statement(&self) -> String {
        let Self { number, cluster, survivor, name, reason, keeps, restores, .. } = self;
        let kind = match restores {
            Some(backup) => format!("restores:{backup}"),
            None if *keeps => "keeps".to_owned(),
            None => "resets".to_owned(),
        };
        format!("{number} {cluster} {survivor} {kind} {} {name} {reason}", name.len())
    }
}

/// The number of a decision; 0 for none.
pub fn recovery_number(recovery: Option<&Recovery>) -> u64 {
    recovery.map_or(0, |recovery| recovery.number)
}

/// The end of etcd's log on a disk. Among a majority of a cluster's members, the one with the greatest value
/// has everything that was ever acknowledged. etcd's own elections rely on the same fact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogEnd {
    /// The term of the last entry.
    pub term: u64,
    pub index: u64,
}

impl std::fmt::Display for LogEnd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "entry {} of term {}", self.index, self.term)
    }
}

/// The status of an etcd member, according to the committed entries in its own log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MemberStatus {
    /// It is a learner, or the log shows neither a vote nor a removal.
    #[default]
    Unconfirmed,
    Voter,
    Removed,
}
