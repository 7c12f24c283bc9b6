//! The input of the gate, the check before every start of k3s: facts from the ledger and from k3s's files. The
//! decision is in `decide/gate.rs`.

use super::facts::{DiskFacts, ForeignConfigFile, MissingMount};
use super::{ConfigFile, K3sRole, TokenFile};
use crate::ledger::{Data, Record, RecoveryStep};
use crate::types::{Adoption, CaHash, Known};

/// The ledger's facts that matter for starting k3s.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GateLedger {
    /// The CA hash from the cluster's birth certificate, if this node knows one.
    pub ca_hash: Option<CaHash>,
    /// True from before the first start of a provisional cluster until that cluster is approved or discarded.
    pub may_run_provisional: bool,
    /// The node has been seen as a member of the certificate's cluster.
    pub is_member: bool,
    /// The cluster was annulled, and no later one is known.
    pub is_annulled: bool,
    pub role: Option<K3sRole>,
    /// Why a recovery of the cluster keeps k3s from starting as a server here.
    pub recovery_obstacle: Option<String>,
    /// The state of Muster's take-over of a k3s that another tool installed.
    pub adoption: Option<Adoption>,
}

impl GateLedger {
    pub fn of(record: &Record) -> Self {
        let role = match &record.data {
            Data::Provisional { .. } => Some(K3sRole::Server),
            Data::Joining { role, .. } | Data::Member { role, .. } => K3sRole::of(*role),
            Data::Recovering { step: RecoveryStep::Starting, .. } => Some(K3sRole::Server),
            Data::Recovering { .. } | Data::None | Data::Discarding { .. } => None,
        };
        let recovery_obstacle = match (&record.data, &record.recovery) {
            (Data::Recovering { step, number, .. }, _) if *step != RecoveryStep::Starting => {
                Some(format!("recovery {number} is not over: etcd's members are not reset yet"))
            }
            (Data::Discarding { .. }, Some(recovery)) => {
                Some(format!("recovery {} gave this member up: {} survives", recovery.number, recovery.name))
            }
            _ => None,
        };
        let is_provisional = matches!(record.data, Data::Provisional { .. });
        Self {
            recovery_obstacle,
            adoption: record.adoption.clone(),
            ca_hash: record.certificate.as_ref().map(|certificate| certificate.ca_hash.clone()),
            may_run_provisional: is_provisional,
            is_member: record.is_member(),
            // An annulment does not block a provisional cluster, which belongs to the next era. That cluster cannot
            // have the annulled cluster's data, which was marked for discarding when the new era began.
            is_annulled: record.certificate.is_none() && record.annulment.is_some() && !is_provisional,
            role,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GateFacts {
    /// The ledger; absent when this node has none.
    pub ledger: Known<GateLedger>,
    /// config.yaml; unknown also when it is half-written.
    pub config: Known<ConfigFile>,
    /// The token file that config.yaml names.
    pub token: Known<TokenFile>,
    pub disk: DiskFacts,
    /// Other files that k3s or its unit would read.
    pub foreign: Known<Vec<ForeignConfigFile>>,
    /// Whether Muster has confirmed that the external database is the right one.
    pub database_is_right: bool,
    pub missing_mount: Option<MissingMount>,
}
