//! The rule for which of two clusters prevails.
//!
//! A lineage is all clusters with one CA: the original, and those that restores and recoveries have made of it. If
//! two of them run, the one that prevails gets the floating address and the folder in the backup bucket.
//!
//! **The cluster that clients last used prevails** ([`LastUse`]). If that cannot be told, as when both have served
//! during a network partition, their positions in the lineage decide ([`LineagePosition`]).

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

use super::{Annulment, Certificate, RestoreKind};
use crate::types::recovery::recovery_number;
use crate::types::{CaHash, ClusterId, NodeId, Recovery};

/// A cluster's place in its lineage.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LineagePosition {
    pub ca: CaHash,
    pub cluster: ClusterId,
    /// It grows with each restore.
    pub era: u64,
    /// Whether it was restored only because its predecessor was unreachable, with no confirmation of the loss.
    pub presumes_loss: bool,
    /// The number of its last recovery from a lost quorum; 0 for none.
    pub recovery: u64,
    /// The server whose data that recovery kept, if known.
    pub survivor: Option<NodeId>,
}

/// How recently clients have used a cluster. The order is from least to most recent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LastUse {
    /// It has left its clients to another cluster of its lineage.
    Yielded,
    /// It has just started. Its previous period of use began at this time, in seconds since 1970.
    BeforeStart(i64),
    Current,
}

impl LastUse {
    /// Which of two clusters clients have used last, if that can be told. The use of a cluster is unknown (`None`)
    /// during its first seconds, and if it runs Muster 0.8.0.
    pub fn compare(ours: Option<Self>, theirs: Option<Self>) -> Option<Precedence> {
        let order = match (ours, theirs) {
            (None, None | Some(Self::BeforeStart(_))) | (Some(Self::BeforeStart(_)), None) => Ordering::Equal,
            (Some(Self::Yielded), None) => Ordering::Less,
            (None, Some(Self::Yielded)) => Ordering::Greater,
            _ => ours.cmp(&theirs),
        };
        order.is_ne().then(|| Precedence::of(order))
    }
}

/// Whether our cluster or theirs prevails. Both sides come to the same result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precedence {
    SameCluster,
    /// One side has no cluster, or the clusters are of different lineages.
    Unrelated,
    Ours,
    Theirs,
}

impl LineagePosition {
    /// `opened_by` is the annulment of the cluster's predecessor.
    pub fn new(
        certificate: &Certificate,
        opened_by: Option<&Annulment>,
        recovery: Option<&Recovery>,
    ) -> Self {
        Self {
            ca: certificate.ca_hash.clone(),
            cluster: certificate.cluster_id.clone(),
            era: certificate.era,
            presumes_loss: opened_by
                .is_some_and(|annulment| annulment.restore == Some(RestoreKind::OnSilence)),
            recovery: recovery_number(recovery),
            survivor: recovery.map(|recovery| recovery.survivor.clone()),
        }
    }

    /// Decides by the positions alone whether this cluster (ours) or the `other` one prevails.
    pub fn compare(&self, other: &Self) -> Precedence {
        if self.ca != other.ca {
            return Precedence::Unrelated;
        }

        let order = if self.cluster == other.cluster {
            let later_recovery_wins = self.recovery.cmp(&other.recovery);
            let lower_survivor_wins = self.survivor.cmp(&other.survivor).reverse();
            later_recovery_wins.then(lower_survivor_wins)
        } else {
            let lower_cluster_id_wins = self.cluster.cmp(&other.cluster).reverse();
            self.compare_eras(other).then(lower_cluster_id_wins)
        };
        Precedence::of(order)
    }

    /// The later era wins, unless it only presumed the loss of the earlier cluster, which has turned out to exist.
    fn compare_eras(&self, other: &Self) -> Ordering {
        let later = if self.era > other.era { self } else { other };
        let later_era_wins = self.era.cmp(&other.era);
        if later.presumes_loss { later_era_wins.reverse() } else { later_era_wins }
    }
}

impl Precedence {
    fn of(ours_to_theirs: Ordering) -> Self {
        match ours_to_theirs {
            Ordering::Greater => Self::Ours,
            Ordering::Equal => Self::SameCluster,
            Ordering::Less => Self::Theirs,
        }
    }

    /// Whether they are two clusters of one lineage.
    pub fn is_rival(self) -> bool {
        matches!(self, Self::Ours | Self::Theirs)
    }
}
