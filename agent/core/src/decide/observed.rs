//! Everything observed at one moment. A decision has no other input except the settings.
//! The warnings in the status are deliberately left out, so that no decision depends on one.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use super::change::RestartSeen;
use super::facts::{
    AdoptionSeen, AnnulRequest, DiscoverySeen, HostSeen, K3sSeen, NodeFacts, PauseSeen, Watch,
};
use super::heal::HealSeen;
use super::recover::RestoreSeen;
use crate::database::DatabaseSeen;
use crate::feature::{Condition, Features};
use crate::founding::{HashedParameters, PermissionSeen};
use crate::gossip::PeerView;
use crate::ledger::Record;
use crate::types::{CaHash, ClusterId, Datastore, Instant, Known, MemberSeen};

#[derive(Debug, Clone)]
pub struct Observed {
    /// The external database that keeps the cluster; absent where k3s's own etcd does.
    pub database: Known<DatabaseSeen>,
    /// Time since boot.
    pub now: Instant,
    /// The wall clock, in seconds since 1970. It is used for example to end a pause, and to display ages.
    pub now_unix: i64,
    /// Random bits for the id of a cluster that this node may propose.
    pub fresh_cluster_id: ClusterId,
    pub node: NodeFacts,
    /// The ledger, as it is on disk.
    pub record: Arc<Record>,
    /// An operator's request to abandon the cluster, from `muster founding annul`.
    pub annul_request: Option<AnnulRequest>,
    /// The facts that decide whether a new cluster may be created.
    pub permission: PermissionSeen,
    pub host: HostSeen,
    pub peers: Arc<PeerView>,
    /// This node's values of the parameters that every node must share.
    pub shared_parameters: Arc<HashedParameters>,
    /// The timers that Muster keeps in memory.
    pub watch: Watch,
    /// Recent results of fetching `/cacerts`, by address.
    pub ca_checks: BTreeMap<IpAddr, Known<CaHash>>,
    /// Etcd members, as a server of the cluster listed them in the last seconds.
    pub members: Known<Vec<MemberSeen>>,
    /// Whether that list came after the previous observation.
    pub members_are_fresh: bool,
    /// For each configured API address, the CA of the cluster that answers there.
    pub api: BTreeMap<String, Known<CaHash>>,
    /// k3s on this machine.
    pub k3s: K3sSeen,
    /// The cluster's membership, and the requests to change this machine's part in it.
    pub heal: Arc<HealSeen>,
    pub restart: RestartSeen,
    pub restore: RestoreSeen,
    pub adoption: AdoptionSeen,
    /// The newest `muster pause` or `muster resume`.
    pub pause: Option<PauseSeen>,
    pub discovery: DiscoverySeen,
    /// The features' own state. Only `features.rs` and the engine call the features.
    pub features: Arc<Features>,
    /// What the features report about this machine, such as whether pods run.
    pub condition: Condition,
}

impl Observed {
    /// The datastore that holds the cluster, or will hold it.
    pub fn datastore(&self) -> Datastore {
        match self.database {
            Known::Absent => Datastore::Etcd,
            // A database that does not answer is still the datastore.
            Known::Yes(_) | Known::Unknown(_) => Datastore::Database,
        }
    }
}
