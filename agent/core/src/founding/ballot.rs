//! The data of the Paxos vote that creates a cluster. It chooses one birth certificate for each era.
//!
//! Each founder keeps its promise and its vote in a register. Only the owner writes a register, and syncs it to disk
//! before gossiping it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::types::{CaHash, ClusterId, NodeId, ParametersHash};

/// A ballot number of single-decree Paxos: unique because it names its proposer, ordered by counter first.
/// The counter is incremented and synced before use, so that a proposer that restarts never reuses one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    pub counter: u64,
    pub node: NodeId,
}

/// The record that a cluster exists. It is chosen once per era, and every node keeps it forever. Never add a
/// field: Muster's first release refuses a claim whose certificate or annulment has an extra field.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Certificate {
    /// The cluster's ID, drawn at random by the proposer.
    pub cluster_id: ClusterId,
    /// The number of this founding: 1, plus one for every annulment.
    pub era: u64,
    /// The hash of the cluster's CA, as in a k3s join token: `K10<hash>::...`.
    pub ca_hash: CaHash,
    /// The one node that runs k3s with `cluster-init`.
    pub founder: NodeId,
    /// The founder's host name, for display.
    pub founder_name: String,
    pub founder_address: IpAddr,
    /// The initial servers, founder first, in the order in which they join.
    pub first_servers: Vec<NodeId>,
    /// The parameters that every voter shared.
    pub parameters_hash: ParametersHash,
}

/// A vote: the accepted certificate and its ballot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Accepted {
    pub ballot: Ballot,
    pub certificate: Arc<Certificate>,
}

/// An acceptor's register. It only moves forward.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Register {
    /// No ballot below this one will be accepted here.
    pub promised: Option<Ballot>,
    pub accepted: Option<Accepted>,
}

impl Register {
    /// The certificate of the latest vote.
    pub fn voted_certificate(&self) -> Option<&Certificate> {
        self.accepted.as_ref().map(|vote| &*vote.certificate)
    }
}

/// A proposer's request: for promises while `certificate` is `None`, then for votes. It is durable before it is
/// published. The certificate of a ballot is written once and never changed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Proposal {
    pub ballot: Ballot,
    /// The certificate proposed under it, once a quorum has promised.
    pub certificate: Option<Arc<Certificate>>,
}

/// The values that every node of a cluster must share, by configuration key, as canonical text.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Parameters(pub BTreeMap<String, String>);

impl Parameters {
    /// SHA-256 over the sorted keys and their values, each with a length prefix.
    pub fn hash(&self) -> ParametersHash {
        let mut context = ring::digest::Context::new(&ring::digest::SHA256);
        context.update(b"muster parameters v1\n");
        for (key, value) in &self.0 {
            for part in [key, value] {
                context.update(&(part.len() as u64).to_be_bytes());
                context.update(part.as_bytes());
            }
        }
        ParametersHash::from_digest(context.finish().as_ref())
    }

    /// The first key whose value differs, our value and theirs (`none` for a missing value).
    pub fn first_difference(&self, theirs: &Parameters) -> Option<(String, String, String)> {
        let text = |value: Option<&String>| value.map_or_else(|| "none".to_owned(), Clone::clone);
        // `founders` and other values derive from `servers` unless they are set, so report `servers` first.
        let servers = "servers".to_owned();
        std::iter::once(&servers)
            .chain(self.0.keys())
            .chain(theirs.0.keys())
            .find(|key| self.0.get(*key) != theirs.0.get(*key))
            .map(|key| (key.clone(), text(self.0.get(key)), text(theirs.0.get(key))))
    }
}

/// One node's parameters with their hash. Computed once, because the settings do not change during a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HashedParameters {
    pub values: Parameters,
    pub hash: ParametersHash,
}

impl From<Parameters> for HashedParameters {
    fn from(values: Parameters) -> Self {
        Self { hash: values.hash(), values }
    }
}

/// Abandons the cluster of an era, on an operator's order or on authoritative evidence, and opens the next era.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Annulment {
    /// The era that ends.
    pub era: u64,
    /// The annulled cluster, if the annulling node knew a certificate.
    pub cluster_id: Option<ClusterId>,
    /// The node that annulled it.
    pub by: NodeId,
    pub reason: String,
    /// Set if the next era begins with a restore that other machines must know of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreKind>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestoreKind {
    /// An operator has ordered one machine to restore the cluster.
    Alone,
    /// Nobody has confirmed the loss, or an operator rehearses a restore. The original cluster may return.
    OnSilence,
    #[serde(other)]
    Unknown,
}
