//! What Muster reads of a pod.

use std::sync::LazyLock;

pub use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::core::v1::{
    ContainerStateWaiting, ContainerStatus, PodCondition, PodSpec, PodStatus, Volume,
};
use kube::api::{ListParams, ObjectMeta};
use muster_core::types::labels::POD_TEST;

use super::MetaExt as _;
use super::scheduling::Scheduling;

/// Selects the pods of a Node. The empty name selects those that are not scheduled.
pub fn on_node(node: &str) -> ListParams {
    ListParams::default().fields(&format!("spec.nodeName={node}"))
}

pub trait PodExt {
    fn metadata(&self) -> &ObjectMeta;
    fn spec(&self) -> &PodSpec;
    fn status(&self) -> &PodStatus;

    fn node_name(&self) -> Option<&str> {
        self.spec().node_name.as_deref()
    }

    fn service_account(&self) -> &str {
        self.spec().service_account_name.as_deref().unwrap_or_default()
    }

    fn uses_host_network(&self) -> bool {
        self.spec().host_network == Some(true)
    }

    fn scheduling(&self) -> Scheduling {
        Scheduling::of(self.spec())
    }

    fn has_ended(&self) -> bool {
        matches!(self.status().phase.as_deref(), Some("Succeeded" | "Failed"))
    }

    fn find_condition(&self, kind: &str) -> Option<&PodCondition> {
        self.status().conditions.iter().flatten().find(|condition| condition.type_ == kind)
    }

    fn is_ready(&self) -> bool {
        self.find_condition("Ready").is_some_and(|condition| condition.status == "True")
    }

    /// Whether it exists only for its Node: a pod of a DaemonSet, a static pod, or Muster's test pod.
    fn belongs_to_node(&self) -> bool {
        let metadata = self.metadata();
        metadata.find_owner("DaemonSet").is_some()
            || metadata.annotation("kubernetes.io/config.mirror").is_some()
            || metadata.label(POD_TEST).is_some()
    }

    fn list_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.spec().volumes.iter().flatten()
    }

    /// The names of its PersistentVolumeClaims, without the namespace.
    fn list_claims(&self) -> impl Iterator<Item = &str> {
        let claims = self.list_volumes().filter_map(|volume| volume.persistent_volume_claim.as_ref());
        claims.map(|claim| claim.claim_name.as_str())
    }

    fn list_container_statuses(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.status().container_statuses.iter().flatten()
    }

    fn has_running_container(&self) -> bool {
        self.list_container_statuses()
            .filter_map(|container| container.state.as_ref())
            .any(|state| state.running.is_some())
    }

    /// What its containers wait for.
    fn list_waits(&self) -> impl Iterator<Item = &ContainerStateWaiting> {
        self.list_container_statuses().filter_map(|container| container.state.as_ref()?.waiting.as_ref())
    }

    fn list_wait_reasons(&self) -> impl Iterator<Item = &str> {
        self.list_waits().filter_map(|waiting| waiting.reason.as_deref())
    }
}

impl PodExt for Pod {
    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn spec(&self) -> &PodSpec {
        static EMPTY: LazyLock<PodSpec> = LazyLock::new(PodSpec::default);
        self.spec.as_ref().unwrap_or(&EMPTY)
    }

    fn status(&self) -> &PodStatus {
        static EMPTY: LazyLock<PodStatus> = LazyLock::new(PodStatus::default);
        self.status.as_ref().unwrap_or(&EMPTY)
    }
}
