//! The marker object in the store that lets only one machine restore a cluster.
//!
//! A candidate for founder (a "nominee") takes the marker and restores the backup. The other machines then vote on
//! its cluster, by Paxos. Attempts sort by era, which grows with each restore, and then by Paxos ballot.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::types::{ClusterId, Instance};

/// The marker's content: the nominee that restores the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restorer {
    /// Node ID.
    pub node: String,
    pub name: String,
    /// Counter of its ballot.
    pub ballot: u64,
    /// Whether the marker is final, because the vote is about to begin. No other machine may then take it in this
    /// era.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sealed: bool,
    /// The era of the restored cluster.
    #[serde(default)]
    pub era: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<Instance>,
    /// The other machines that may join the restored cluster before its first heartbeat, with their names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub voters: BTreeMap<Instance, String>,
    /// The backup, if an operator has chosen it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chosen: Option<String>,
    /// The old cluster, if the only evidence of its loss is that its heartbeat has stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub presumes_lost: Option<ClusterId>,
}

impl Restorer {
    /// Whether this marker already grants what the requested marker would, so that it need not be rewritten.
    pub fn covers(&self, requested: &Restorer) -> bool {
        let is_same_restore = self.node == requested.node && self.era == requested.era;
        let is_up_to_date = self.ballot >= requested.ballot && self.chosen == requested.chosen;
        is_same_restore && (self.sealed || is_up_to_date)
    }

    /// Whether `nominee` may take this marker from its holder. `heard` and `replaces` are those of [`RestoreTerms`].
    pub fn yields_to(&self, nominee: &Restorer, heard: &BTreeSet<String>, replaces: Option<&str>) -> bool {
        let is_holder_gone = replaces == Some(&self.node);
        if self.sealed {
            return is_holder_gone && self.era < nominee.era;
        }
        // A holder that the nominee has heard in gossip takes part in the same election, which only one can win.
        let is_in_same_election = heard.contains(&self.node);
        is_holder_gone || (is_in_same_election && (self.era, self.ballot) <= (nominee.era, nominee.ballot))
    }
}

/// How a nominee takes the marker, and what it leaves out of the backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RestoreTerms {
    /// The folder with the marker. `None` when restoring a copy of a cluster, which takes no marker.
    pub folder: Option<String>,
    pub restorer: Restorer,
    /// The node IDs that the nominee has heard in gossip.
    pub heard: BTreeSet<String>,
    /// The node ID of the marker's holder, if that machine is gone.
    pub replaces: Option<String>,
    /// Whether an operator ordered the restore. It then proceeds even if the store cannot rule out a rival.
    pub is_ordered: bool,
    /// The Nodes to delete. Their machines must not be running, because Kubernetes starts their pods elsewhere.
    pub gone_nodes: BTreeSet<String>,
    /// Whether to delete the Nodes of the backup's etcd members, too, because no cloud can say which are gone.
    pub forgets_members: bool,
}
