//! The local facts for the gate, the check before every start of k3s that keeps it from creating a second cluster.
//! They include the ledger (Muster's state file). The rule is in `decide/gate.rs`.

use super::facts::{DiskFacts, Foreign, MissingMount};
use super::{ConfigFile, K3sRole, TokenFile};
use crate::ledger::{Data, Record, RecoveryStep};
use crate::types::{Adoption, CaHash, Known};

/// The ledger's facts that matter for starting k3s.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GateLedger {
    /// The CA hash from the cluster's founding record (its certificate), if this node knows one.
    pub certificate: Option<CaHash>,
    /// The node may run a new cluster that the other founders have not approved yet. Set before its first start,
    /// and cleared when it is approved or discarded.
    pub provisional_armed: bool,
    /// The node has been seen as a member of the certificate's cluster.
    pub member: bool,
    /// The cluster was annulled (abandoned), and no later one is known.
    pub annulled: bool,
    /// The role the node has taken.
    pub role: Option<K3sRole>,
    /// Why a recovery of the cluster keeps k3s from starting as a server here.
    pub fenced: Option<String>,
    pub adoption: Option<Adoption>,
}

impl GateLedger {
    pub fn of(record: &Record) -> Self {
        let role = match &record.data {
            Data::Provisional { .. } => Some(K3sRole::Server),
            Data::Joining { role, .. } | Data::Member { role, .. } => K3sRole::of(*role),
            Data::Recovering { step, .. } => (*step == RecoveryStep::Starting).then_some(K3sRole::Server),
            Data::None | Data::Discarding { .. } => None,
        };
        let unfinished = match (&record.data, &record.recovery) {
            (Data::Recovering { step, number, .. }, _) if *step != RecoveryStep::Starting => {
                Some(format!("recovery {number} is not over: etcd's members are not reset yet"))
            }
            (Data::Discarding { .. }, Some(recovery)) => {
                Some(format!("recovery {} gave this member up: {} survives", recovery.number, recovery.name))
            }
            _ => None,
        };
        Self {
            fenced: unfinished,
            adoption: record.adoption.clone(),
            certificate: record.certificate.as_ref().map(|certificate| certificate.ca_hash.clone()),
            provisional_armed: matches!(record.data, Data::Provisional { .. }),
            member: record.is_member(),
            // A provisional cluster after an annulment belongs to the next era. The write that opened that
            // era also marked the old data for discarding.
            annulled: record.certificate.is_none()
                && record.annulment.is_some()
                && !matches!(record.data, Data::Provisional { .. }),
            role,
        }
    }
}

/// All input of the gate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GateFacts {
    /// The ledger; absent when this node has none.
    pub ledger: Known<GateLedger>,
    /// config.yaml; unknown also when it is half-written.
    pub config: Known<ConfigFile>,
    /// The token file that config.yaml names.
    pub token: Known<TokenFile>,
    /// The data directory.
    pub disk: DiskFacts,
    /// Other files that k3s or its unit would read.
    pub foreign: Known<Vec<Foreign>>,
    /// Whether the agent has confirmed that the external database is the right one.
    pub database_is_right: bool,
    pub missing_mount: Option<MissingMount>,
}
