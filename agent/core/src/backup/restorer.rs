//! The marker in a store that lets only one machine restore a cluster.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The machine that restores a cluster: a nominee, under its ballot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restorer {
    /// Node ID.
    pub node: String,
    /// Display name.
    pub name: String,
    /// Counter of its ballot.
    pub ballot: u64,
    /// Whether the vote for its cluster is about to begin. Then no other machine may take over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sealed: bool,
}

impl Restorer {
    /// Whether another nominee may take over. It may under a higher ballot if this nominee is in its `heard`
    /// set, so that one vote decides between them. It also may if an operator's command `replaces` this
    /// nominee.
    pub fn yields_to(&self, to: &Restorer, heard: &BTreeSet<String>, replaces: Option<&str>) -> bool {
        let below = !self.sealed && heard.contains(&self.node) && self.ballot <= to.ballot;
        below || replaces == Some(&self.node)
    }
}
