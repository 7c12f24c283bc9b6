//! The content of the ledger: the file with the node's own durable facts, outside k3s's data directory.
//!
//! Machines create a cluster by a Paxos vote, the founding, which chooses a `Certificate`: the record that the
//! cluster exists. An annulment abandons a cluster and opens the next era, which has its own founding. A recovery
//! ends the loss of etcd's quorum: one server, the survivor, keeps its data, and the other servers discard theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::founding::{
    Annulment, Ballot, Certificate, LastUse, LineagePosition, OpenRequest, Proposal, Register,
};
use crate::gossip::Role;
use crate::types::{
    Adoption, AdoptionStep, ClusterId, Instance, NodeId, ParametersHash, Pause, Recovery, Upgrade,
};

/// The state of k3s's data on this machine, as this node recorded it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "is")]
pub enum Data {
    /// Muster has created no data, so the data directory must be empty.
    #[default]
    None,
    /// A new cluster that no other machine may join. Its data may be dropped until the vote chooses its certificate.
    Provisional {
        /// The ballot under which it was started.
        ballot: Ballot,
        /// The backup that it starts from; `None` for an empty cluster.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        restores: Option<String>,
    },
    Joining {
        role: Role,
        cluster: ClusterId,
    },
    /// A member of the cluster: it has been ready in it at least once, or it created it.
    Member {
        role: Role,
        cluster: ClusterId,
    },
    /// This server survives a lost quorum. Its etcd becomes a cluster of one, in steps that resume after a
    /// crash.
    Recovering {
        cluster: ClusterId,
        /// The number of the recovery decision.
        number: u64,
        /// The reset attempt, counted from 1. Another follows only if the result was not a cluster of one.
        attempt: u32,
        step: RecoveryStep,
    },
    /// k3s must be stopped, and its data discarded, which means moved aside to a numbered directory. Only then does
    /// the state become `None`, so that the work resumes after a crash.
    Discarding {
        /// The reason, for the log.
        reason: String,
    },
}

impl Data {
    pub fn joining(role: Role, certificate: &Certificate) -> Self {
        Self::Joining { role, cluster: certificate.cluster_id.clone() }
    }

    pub fn member(role: Role, certificate: &Certificate) -> Self {
        Self::Member { role, cluster: certificate.cluster_id.clone() }
    }
}

/// The progress of a recovery on the surviving server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RecoveryStep {
    /// k3s is stopped here, until every other live server has given up its data.
    Fencing,
    /// k3s resets etcd's membership to this member alone.
    Resetting,
    /// k3s starts as usual; it must be the only member.
    Starting,
}

/// The only server through which this machine may join, after `muster fold --into` has chosen one side of a
/// split cluster.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fold {
    pub name: String,
    pub address: IpAddr,
}

impl Fold {
    /// Whether an operator's request names this server, by its name or its address.
    pub fn is_named(&self, named: &str) -> bool {
        self.name == named || self.address.to_string() == named
    }
}

/// A known peer, kept for the next cold start.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RememberedPeer {
    pub name: String,
    /// Its last gossip address.
    pub address: SocketAddr,
    /// Whether the cluster itself listed it as a voter when this server last served. Such a machine may
    /// decide a recovery.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub voter: bool,
}

/// One cluster's history between two recoveries. A recovery may lose acknowledged writes, but nothing else does.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Branch {
    pub cluster: ClusterId,
    /// The number of the last recovery; 0 for none.
    pub recovery: u64,
}

/// Data that was moved aside, and that other servers of `branch` also hold.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RedundantData {
    /// The number of the data, as in [`Record::discarded`].
    pub number: u64,
    #[serde(rename = "lineage")]
    pub branch: Branch,
}

/// The other servers, which this machine dropped from etcd as the survivor of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GivenUpServers {
    pub cluster: ClusterId,
    pub recovery: u64,
    /// The servers that a person declared destroyed. Their Nodes are deleted.
    pub destroyed: BTreeSet<NodeId>,
    /// The servers that were live at an automatic recovery, by cloud instance, with their names. etcd's reset waits
    /// for each of them.
    pub awaited: BTreeMap<Instance, String>,
}

/// The last period in which this server's cluster was the one that clients used.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct UsePeriod {
    pub cluster: ClusterId,
    /// The start of Muster in which it began, as in [`Record::generation`]. It ends with the next start.
    pub generation: u64,
    /// When it began, in seconds since 1970. `None` once the cluster has yielded to another one.
    pub since_unix: Option<i64>,
}

/// The ledger's content, except for the key.
///
/// A new field has `#[serde(default, skip_serializing_if = …)]`, so that it is not in the file while it is
/// empty and an older Muster can still read the file. The field must name the era or cluster that it refers to,
/// because an older Muster may move on to another era and write the unknown field back unchanged. No field is ever
/// removed, renamed or given another meaning.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Record {
    /// Name of the cluster it was written for; another name in the configuration parks the node.
    pub cluster: String,
    /// Counter of starts of gossip, incremented and synced before use.
    pub generation: u64,
    /// The founding this node is in: 1, and one more for every annulment.
    pub era: u64,
    /// Highest ballot counter ever used here.
    pub ballot_counter: u64,
    /// What this machine has promised and accepted in this era's vote, as a Paxos acceptor.
    pub register: Register,
    /// This machine's own proposal in this era's vote.
    pub proposal: Option<Proposal>,
    /// The certificate that this node has proposed for the cluster that it has restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<Arc<Certificate>>,
    /// Every machine that may become a server and was seen in gossip in this era, before there was a certificate.
    pub heard: BTreeSet<NodeId>,
    /// The parameters under which `heard` was collected, if they list the founders. A new list empties `heard`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heard_under: Option<ParametersHash>,
    pub certificate: Option<Arc<Certificate>>,
    /// The annulment that opened this era.
    pub annulment: Option<Annulment>,
    /// The cluster that prevails, after this machine's cluster has met another one with the same CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prevailing: Option<Box<LineagePosition>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_use: Option<Box<UsePeriod>>,
    /// The highest recovery decision known about the cluster of the certificate.
    #[serde(default)]
    pub recovery: Option<Recovery>,
    /// The number of another server's recovery that this server refused, because it still had a quorum. Until a
    /// later recovery is accepted, only an operator may discard this server's data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_against: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given_up: Option<GivenUpServers>,
    /// The server through which this machine was ordered to join, until it has joined.
    #[serde(default)]
    pub fold: Option<Fold>,
    /// The backup with which this era begins, until it has a certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<String>,
    /// The era for which an operator chose the backup in `restores`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deliberate_restore: Option<u64>,
    /// A person's order that this machine restores the cluster alone. It names its era.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lone_restore: Option<Box<OpenRequest>>,
    /// Whether this node has ever held a certificate, in any era.
    pub ever_certified: bool,
    pub data: Data,
    /// Whether this node has served in the cluster of its certificate. After that, anything missing counts as
    /// degraded.
    pub served: bool,
    /// How many data directories were moved aside so far. Each has its number in its name.
    pub discarded: u64,
    /// Set if this machine gave up becoming a server, and then holds the number of the directory to which it moved
    /// that attempt's data. The machine does not try again for a while.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gave_up: Option<u64>,
    /// When this machine last found that its disk was rolled back, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rolled_back_unix: Option<i64>,
    /// The last data that was moved aside while other servers held the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redundant: Option<RedundantData>,
    /// etcd's voters, as this server last saw them listed. They cannot be fetched without a quorum.
    #[serde(default)]
    pub voters: BTreeMap<String, IpAddr>,
    /// The newest release of k3s that an operator wants for the cluster that it names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade: Option<Upgrade>,
    /// The last release with which k3s was ready here, for a rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ran: Option<String>,
    /// The release that did not become ready here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub halted: Option<Upgrade>,
    /// The public ID of this machine's token, if a member of its cluster has reported it as retired. No
    /// cluster is ever created with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retired_token: Option<String>,
    /// The name of this machine's Node when it last stopped being a member. It rejoins under that name,
    /// because volumes are bound to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
    /// Set if another tool installed this machine's k3s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adoption: Option<Adoption>,
    /// The newest `muster pause` or `muster resume` for the cluster that it names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pause: Option<Pause>,
    /// The PVCs whose volumes are on this machine's disk, as its Node last listed them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub local_claims: Vec<String>,
    /// Whether this machine is going down, and no server has confirmed `local_claims`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub are_claims_unknown: bool,
    pub peers: BTreeMap<NodeId, RememberedPeer>,
}

impl Record {
    /// The record of a machine that has never done anything.
    pub fn new(cluster: &str) -> Self {
        Self { cluster: cluster.to_owned(), era: 1, ..Self::default() }
    }

    /// Whether this machine knows no cluster and has no data of k3s.
    pub fn is_new(&self) -> bool {
        self.certificate.is_none() && self.data == Data::None
    }

    /// Whether a person chose the backup with which this era begins, so that no newer one takes its place.
    pub fn restores_deliberately(&self) -> bool {
        self.deliberate_restore == Some(self.era)
    }

    /// The order to restore the cluster alone, until there is a cluster.
    pub fn pending_lone_restore(&self) -> Option<&OpenRequest> {
        self.lone_restore.as_deref().filter(|order| order.era == self.era && self.certificate.is_none())
    }

    pub fn restores_alone(&self) -> bool {
        self.pending_lone_restore().is_some()
    }

    /// The step of an adoption, until Muster has taken k3s over.
    pub fn pending_adoption_step(&self) -> Option<AdoptionStep> {
        self.adoption.as_ref().map(|adoption| adoption.step).filter(|step| *step != AdoptionStep::Done)
    }

    pub fn with_data(&self, data: Data) -> Self {
        Self { data, ..self.clone() }
    }

    /// The role in which this machine is a member, or is joining.
    pub fn role(&self) -> Option<Role> {
        match self.data {
            Data::Joining { role, .. } | Data::Member { role, .. } => Some(role),
            Data::None | Data::Provisional { .. } | Data::Recovering { .. } | Data::Discarding { .. } => None,
        }
    }

    /// Whether this machine is a member. The survivor of a recovery remains one.
    pub fn is_member(&self) -> bool {
        matches!(self.data, Data::Member { .. } | Data::Recovering { .. })
    }

    /// Whether a backup is about to replace this survivor's data. If not, k3s must be stopped cleanly: etcd writes
    /// its last commit index late, and a reset drops the entries after that index.
    pub fn goes_back_to_a_backup(&self) -> bool {
        matches!(self.data, Data::Recovering { .. })
            && self.recovery.as_ref().is_some_and(|recovery| recovery.restores.is_some())
    }

    /// The servers that the latest recovery gave up, if this machine survived it.
    pub fn last_given_up(&self) -> Option<&GivenUpServers> {
        let recovery = self.recovery.as_ref()?;
        self.given_up
            .as_ref()
            .filter(|given| given.cluster == recovery.cluster && given.recovery == recovery.number)
    }

    pub fn is_joining_server(&self) -> bool {
        matches!(self.data, Data::Joining { role: Role::Server, .. })
    }

    pub fn is_member_server(&self) -> bool {
        matches!(self.data, Data::Member { role: Role::Server, .. })
    }

    /// Whether this machine restores a backup, and no machine can have voted for the result.
    pub fn has_unproposed_restore(&self) -> bool {
        let is_restoring = matches!(self.data, Data::Provisional { restores: Some(_), .. });
        let has_proposed =
            self.restored.is_some() || self.proposal.as_ref().is_some_and(|own| own.certificate.is_some());

        is_restoring && !has_proposed && self.register.accepted.is_none()
    }

    /// The operator's k3s upgrade request that applies to this machine's cluster.
    pub fn wanted_upgrade(&self) -> Option<&Upgrade> {
        let cluster = &self.certificate.as_ref()?.cluster_id;
        self.upgrade.as_ref().filter(|wanted| wanted.cluster == *cluster)
    }

    /// The number of the request in [`Self::wanted_upgrade`]; 0 for none.
    pub fn wanted_upgrade_number(&self) -> u64 {
        self.wanted_upgrade().map_or(0, |wanted| wanted.number)
    }

    /// The number of the next directory for discarded data.
    pub fn next_discard_number(&self) -> u64 {
        self.discarded.saturating_add(1)
    }

    pub fn branch(&self) -> Option<Branch> {
        let cluster = self.certificate.as_ref()?.cluster_id.clone();
        Some(Branch { cluster, recovery: crate::types::recovery::recovery_number(self.recovery.as_ref()) })
    }

    /// Restores and recoveries make copies of a cluster, which share its CA. When two copies meet, their positions
    /// decide which copy prevails.
    pub fn lineage_position(&self) -> Option<LineagePosition> {
        let certificate = self.certificate.as_ref()?;
        Some(LineagePosition::new(certificate, self.annulment.as_ref(), self.recovery.as_ref()))
    }

    /// How recently clients have used this server's cluster. Other machines take that from the servers' claims.
    pub fn last_use(&self) -> Option<LastUse> {
        let Data::Member { role: Role::Server, cluster } = &self.data else { return None };
        let period = self.in_use.as_ref().filter(|period| period.cluster == *cluster)?;
        Some(match period.since_unix {
            None => LastUse::Yielded,
            Some(_) if period.generation == self.generation => LastUse::Current,
            Some(since_unix) => LastUse::BeforeStart(since_unix),
        })
    }

    /// Opens the era after an annulled one. No vote carries over.
    pub fn open_next_era(&mut self, annulment: Annulment) {
        self.enter_era(annulment.era.saturating_add(1), Some(annulment));
    }

    /// Forgets all that belongs to the present era. The first era has no annulment.
    pub fn enter_era(&mut self, era: u64, opened_by: Option<Annulment>) {
        self.era = era;
        self.register = Register::default();
        self.proposal = None;
        self.restored = None;
        self.heard.clear();
        self.heard_under = None;
        self.certificate = None;
        self.served = false;
        self.voters.clear();
        self.recovery = None;
        self.fold = None;
        self.restores = None;
        self.deliberate_restore = None;
        self.lone_restore = None;
        self.prevailing = None;
        self.annulment = opened_by;
    }
}
