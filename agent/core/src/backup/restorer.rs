//! The marker in a store that lets only one machine restore a cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::types::{ClusterId, Instance};

/// The machine that restores a cluster: a nominee, under its ballot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restorer {
    /// Node ID.
    pub node: String,
    /// Display name.
    pub name: String,
    /// Counter of its ballot.
    pub ballot: u64,
    /// Whether the vote for its cluster is about to begin. Then no other machine may take over in this era.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sealed: bool,
    /// The era of its cluster.
    #[serde(default)]
    pub era: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<Instance>,
    /// The names of the other machines that may join its cluster before that has written a heartbeat.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub voters: BTreeMap<Instance, String>,
    /// The backup, if a person has chosen it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chosen: Option<String>,
    /// The cluster that it takes for lost only because of its silence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub presumes_lost: Option<ClusterId>,
}

impl Restorer {
    /// Whether this marker already gives the right that `claim` asks for.
    pub fn covers(&self, claim: &Restorer) -> bool {
        let is_current = self.ballot >= claim.ballot && self.chosen == claim.chosen;
        (&self.node, self.era) == (&claim.node, claim.era) && (self.sealed || is_current)
    }

    /// Whether another nominee may take over. It may under a higher ballot if this nominee is in its `heard`
    /// set, so that one vote decides between them. It also may if it `replaces` this nominee, which is gone.
    pub fn yields_to(&self, to: &Restorer, heard: &BTreeSet<String>, replaces: Option<&str>) -> bool {
        let is_below = heard.contains(&self.node) && (self.era, self.ballot) <= (to.era, to.ballot);
        let is_replaced = replaces == Some(&self.node);
        if self.sealed { is_replaced && self.era < to.era } else { is_replaced || is_below }
    }
}

/// How a nominee takes the marker, and what it leaves out of the backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RestoreTerms {
    /// The folder with the marker. A copy of a cluster takes none.
    pub folder: Option<String>,
    pub restorer: Restorer,
    pub heard: BTreeSet<String>,
    pub replaces: Option<String>,
    /// Whether a person has asked for it. It then proceeds even if the store cannot rule out a rival.
    pub is_ordered: bool,
    /// The Nodes that are deleted. Kubernetes starts their pods elsewhere, so none of them may run.
    pub gone_nodes: BTreeSet<String>,
    /// Whether the Nodes of the backup's etcd members are deleted, too, because no cloud can name the gone ones.
    pub forgets_members: bool,
}
