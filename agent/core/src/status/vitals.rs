//! The part of the status that describes k3s's health: etcd or the external database, system pods, certificates
//! and memory.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::{Rule, Why};

/// The health of k3s. Unknown values are left out.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusVitals {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etcd: Option<StatusEtcd>,
    /// The external database that keeps the cluster, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub datastore: Option<StatusDatastore>,
    /// Deployments and DaemonSets of `kube-system` that lack pods, and unfinished Helm jobs, as a server sees them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lacking: Vec<StatusLacking>,
    /// Of this machine's deleted pods, the one that has outlived its grace period the longest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overdue_pod: Option<StatusOverduePod>,
    /// Parts of Kubernetes that have stopped working, such as `kube-scheduler`, and for how many seconds.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub idle: BTreeMap<String, u64>,
    /// The Nodes that Kubernetes does not list as Ready, as a server sees them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub not_ready: Vec<String>,
    /// For how many seconds each of them has not been Ready, except those that are being deleted or were given up.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub down_seconds: BTreeMap<String, u64>,
    /// How often this machine was repaired in the last week.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repairs: Option<usize>,
    /// When each certificate of k3s expires, in seconds since 1970, by its file in k3s's data directory.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub certificates: BTreeMap<String, i64>,
    /// The size of the file in which k3s keeps the API's certificate and the names in it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_certificate_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub out_of_memory: Option<StatusOutOfMemory>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upgrade_plans: Option<UpgradePlans>,
}

/// The author of the cluster's plans for system-upgrade-controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UpgradePlans {
    Rancher,
    #[serde(other)]
    Other,
}

impl UpgradePlans {
    /// The warning that these plans conflict with Muster's rolling restarts.
    pub(crate) fn why(self, rule: Rule) -> Why {
        let detail = "system-upgrade-controller has plans in this cluster, and could restart a server in another one's turn";
        let next = match self {
            Self::Rancher => {
                "switch off version management for this cluster in Rancher, which writes deleted plans again. \
                 muster upgrade k3s replaces it"
            }
            Self::Other => "delete them: muster upgrade k3s replaces them. To see them: kubectl get plans -A",
        };
        Why::new(rule, detail, next)
    }
}

/// What was OOM-killed on this machine in the last day.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusOutOfMemory {
    /// How long ago it last happened.
    pub seconds: u64,
    /// The process that the OOM killer killed last.
    pub victim: Option<String>,
    pub has_k3s_died: bool,
}

impl StatusVitals {
    /// Whether nothing is known.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// An external database, as this machine sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusDatastore {
    /// Its address, without user and password.
    pub address: String,
    /// Whether it answered the last check; none on an agent, which does not check it.
    pub answers: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
    /// When its last backup was reported, seconds since 1970.
    pub backed_up_unix: Option<i64>,
    /// The maximum age of that backup before it causes a warning; 0 if backups are not reported.
    pub backup_within_seconds: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusEtcd {
    /// The leader; none if there is none, or if it is unknown.
    pub leader: Option<String>,
    /// Alarms that are raised, such as `NOSPACE`.
    pub alarms: Vec<String>,
    /// The servers with damaged data.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<String>,
    /// Bytes of the database on the disk.
    pub bytes: Option<u64>,
    /// The bytes that hold data.
    pub in_use_bytes: Option<u64>,
    pub quota_bytes: Option<u64>,
    /// Whether Muster expects to free enough space by itself.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub frees_space: bool,
    /// Why Muster's last attempt to free space failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_freed: Option<String>,
    /// The largest kinds of object, while the data itself is near the quota.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub largest: Vec<KindSize>,
    /// The 99th percentile of the disk writes in the last minutes, in seconds.
    pub write_p99_seconds: Option<f64>,
    /// The limit from `host.max-fsync-ms`, in seconds.
    pub write_limit_seconds: Option<f64>,
}

/// The space that one kind of object takes in etcd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KindSize {
    /// Such as `events` or `example.com/things`.
    pub kind: String,
    pub bytes: u64,
}

/// A workload that lacks pods.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusLacking {
    /// Its name for kubectl, such as `deployment/coredns`.
    pub name: String,
    /// Its namespace, unless that is `kube-system`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// How many pods are missing or not ready.
    pub pods: u64,
    /// Kubernetes's reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    pub seconds: u64,
}

/// A deleted pod that the kubelet has not stopped within its grace period.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusOverduePod {
    /// Such as `shop/web-0`.
    pub name: String,
    /// For how long Muster has seen it overdue.
    pub seconds: u64,
}

/// The directories with data that was moved aside.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Discarded {
    pub count: usize,
    /// Their size on the disk, in bytes.
    pub bytes: u64,
    /// The size of the database in use, in bytes.
    pub in_use: u64,
}

impl Discarded {
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Whether the directories take more than a gibibyte, and more than the database in use.
    pub fn is_large(&self) -> bool {
        self.bytes > 1 << 30 && self.bytes > self.in_use
    }
}
