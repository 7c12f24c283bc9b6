//! The fields of a Pod that Muster reads.

use std::collections::BTreeMap;

use muster_core::types::labels::POD_TEST;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::scheduling::Scheduling;
use super::{Conditions, Namespaced, Object};

pub type Pod = Object<PodSpec, PodStatus, Namespaced>;

impl Pod {
    pub fn has_ended(&self) -> bool {
        matches!(self.status.phase.as_deref(), Some("Succeeded" | "Failed"))
    }

    /// Whether it exists only for its Node: a pod of a DaemonSet, a static pod, or Muster's test pod.
    pub fn belongs_to_node(&self) -> bool {
        self.metadata.find_owner("DaemonSet").is_some()
            || self.metadata.annotations.contains_key("kubernetes.io/config.mirror")
            || self.metadata.labels.contains_key(POD_TEST)
    }

    /// The names of its PersistentVolumeClaims, without the namespace.
    pub fn list_claims(&self) -> impl Iterator<Item = &str> {
        let claims = self.spec.volumes.iter().filter_map(|volume| volume.persistent_volume_claim.as_ref());
        claims.map(|claim| claim.claim_name.as_str())
    }

    /// What its containers wait for.
    pub fn list_waits(&self) -> impl Iterator<Item = &Waiting> {
        self.status.container_statuses.iter().filter_map(|container| container.state.waiting.as_ref())
    }

    pub fn list_wait_reasons(&self) -> impl Iterator<Item = &str> {
        self.list_waits().filter_map(|waiting| waiting.reason.as_deref())
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    pub node_name: Option<String>,
    pub service_account_name: Option<String>,
    pub containers: Vec<PodContainer>,
    pub host_network: bool,
    pub restart_policy: Option<String>,
    pub priority_class_name: Option<String>,
    pub termination_grace_period_seconds: Option<i64>,
    pub volumes: Vec<PodVolume>,
    #[serde(flatten)]
    pub scheduling: Scheduling,
}

#[derive(Deserialize)]
pub struct PodContainer {
    #[serde(default)]
    pub ports: Vec<ContainerPort>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ContainerPort {
    pub host_port: Option<u16>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodVolume {
    pub persistent_volume_claim: Option<ClaimSource>,
    /// For any other volume, one of these keys is its kind, such as `emptyDir`.
    #[serde(flatten)]
    pub other_fields: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClaimSource {
    pub claim_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodStatus {
    pub phase: Option<String>,
    pub reason: Option<String>,
    pub message: Option<String>,
    #[serde(rename = "podIP")]
    pub address: Option<String>,
    #[serde(rename = "hostIP")]
    pub node_address: Option<String>,
    /// When the kubelet accepted the pod, by its own clock.
    pub start_time: Option<String>,
    pub conditions: Conditions,
    pub container_statuses: Vec<ContainerStatus>,
}

#[derive(Deserialize)]
pub struct ContainerStatus {
    #[serde(default)]
    pub name: String,
    #[serde(default, rename = "restartCount")]
    pub restarts: u32,
    #[serde(default)]
    pub state: ContainerState,
}

#[derive(Default, Deserialize)]
pub struct ContainerState {
    pub running: Option<IgnoredAny>,
    pub waiting: Option<Waiting>,
}

#[derive(Deserialize)]
pub struct Waiting {
    pub reason: Option<String>,
    pub message: Option<String>,
}
