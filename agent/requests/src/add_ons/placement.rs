//! Reads where the pods of k3s's privileged add-ons run, and performs the steps that
//! `muster_policies::add_on_placement` decides on.

use std::collections::BTreeMap;

use muster_core::types::labels::{CLUSTER_TOKEN, is_system_taint};
use muster_core::types::url_encoded;
use muster_policies::add_on_placement::{
    Confinement, MOVED_FROM, NodeTrust, PlacementSeen, PlacementStep, PodVersion, PodWork, PolicyState,
    PrivilegedPod, Rollout,
};
use muster_sys::edge::clock;
use muster_sys::edge::http::WriteMode;
use serde_json::{Value, json};

use super::confinement::{
    BINDINGS, CHART_LABEL, LOCAL_PATH_ACCOUNT, NAME, POLICIES, Subjects, TRAEFIK_ACCOUNT, build_binding,
    build_policy, build_toleration, is_confined, is_exempt,
};
use super::{DEPLOYMENTS, KUBE_SYSTEM_PATH, MOST_BYTES};
use crate::objects::List;
use crate::objects::deployment::Deployment;
use crate::objects::node::{Node, Taint};
use crate::objects::pod::Pod;
use crate::protection::policy::contains;
use crate::{CONTROL_PLANE, KubeApi, KubeError, KubeReader, refused};

/// An annotation on the policy, with the time from which every API server should apply it to new pods.
const ENFORCED_FROM: &str = "muster.internal/enforced-from";
/// Each API server loads changed policies once a second. The rest allows for slow servers, and for their clocks.
const ENFORCEMENT_SECONDS: i64 = 5;
/// Helm's own time limit is five minutes.
const OVERDUE_SECONDS: i64 = 1_800;
const STUCK_SECONDS: i64 = 120;
/// Each service account with its Deployment.
const DEPLOYED: [(&str, &str); 2] =
    [(LOCAL_PATH_ACCOUNT, "local-path-provisioner"), (TRAEFIK_ACCOUNT, "traefik")];
const WHAT: &str = "a change that keeps k3s's add-ons off workers";

/// The taints that every Ready server has, whoever has set them. They dedicate the servers, whereas a taint on some of
/// them is meant to keep pods off those. Each gets the strongest effect, which a pod must tolerate in the end.
fn list_server_taints(nodes: &[Node]) -> Vec<Taint> {
    let is_ready_server =
        |node: &&Node| node.metadata.label(CONTROL_PLANE).is_some() && node.status.conditions.is_ready();
    let servers = Vec::from_iter(nodes.iter().filter(is_ready_server));
    let is_on_all = |taint: &Taint| {
        let is_same = |other: &Taint| other.key == taint.key && other.value == taint.value;
        servers.iter().all(|server| server.spec.taints.iter().any(is_same))
    };

    let mut common = Vec::new();
    for taint in servers.first().into_iter().flat_map(|server| &server.spec.taints) {
        let is_temporary = is_system_taint(&taint.key) || taint.key.starts_with("muster.internal/");
        if !is_temporary && is_on_all(taint) {
            common.push(Taint::new(&taint.key, taint.value.as_deref(), "NoExecute"));
        }
    }
    common.sort_by_key(ToString::to_string);
    common.dedup();
    common
}

/// UTC timestamps compare correctly as text.
fn was_created_before(pod: &Pod, time: &str) -> bool {
    pod.metadata.creation_timestamp.as_deref().is_some_and(|created| created < time)
}

fn is_older_than(pod: &Pod, seconds: i64) -> bool {
    was_created_before(pod, &clock::utc(clock::wall_seconds() - seconds))
}

fn find_replica_set(pod: &Pod) -> Option<&str> {
    pod.metadata.find_owner("ReplicaSet").map(|owner| owner.name.as_str())
}

fn path_of(pod: &PodVersion) -> String {
    format!("/api/v1/namespaces/{}/pods/{}", pod.namespace, pod.name)
}

/// A conflict means that the object has changed since it was read, so the next reading decides again.
fn unless_changed(result: Result<(), KubeError>) -> Result<(), KubeError> {
    match result {
        Err(KubeError::Status { status: 404 | 409, .. }) => Ok(()),
        result => result,
    }
}

/// One reading of the cluster. The steps apply to the objects as they were then.
pub struct PlacementObjects {
    server_taints: Vec<Taint>,
    wanted_policy: Value,
    policy: Option<Value>,
    binding: Option<Value>,
}

impl PlacementObjects {
    fn is_policy_current(&self) -> bool {
        let has_spec = |stored: &Option<Value>, wanted: &Value| {
            stored.as_ref().is_some_and(|stored| contains(&stored["spec"], &wanted["spec"]))
        };
        has_spec(&self.policy, &self.wanted_policy) && has_spec(&self.binding, &build_binding())
    }

    fn describe(&self, pod: &Pod, work: PodWork) -> PrivilegedPod {
        let enforced_from =
            self.policy.as_ref().and_then(|policy| policy["metadata"]["annotations"][ENFORCED_FROM].as_str());
        let confinement = if is_confined(pod) {
            Confinement::Confined
        } else if enforced_from.is_none_or(|time| was_created_before(pod, time)) {
            Confinement::BeforePolicy
        } else {
            Confinement::Missed
        };

        PrivilegedPod {
            version: PodVersion {
                namespace: pod.metadata.namespace.clone(),
                name: pod.metadata.name.clone(),
                resource_version: pod.metadata.resource_version.clone(),
            },
            node: pod.spec.node_name.clone(),
            work,
            confinement,
            lacks_tolerations: !self.server_taints.iter().all(|taint| pod.spec.scheduling.tolerates(taint)),
            is_stuck: pod.spec.node_name.is_none() && is_older_than(pod, STUCK_SECONDS),
        }
    }
}

impl KubeReader<'_> {
    /// # Errors
    /// If any object cannot be read. No partial reading is returned.
    pub async fn read_placement(
        &self,
        subjects: &Subjects,
    ) -> Result<(PlacementSeen, PlacementObjects), KubeError> {
        // A list tells a missing kind from a missing object.
        let policies: Option<List<Value>> =
            self.find_object(&format!("{POLICIES}?fieldSelector=metadata.name%3D{NAME}")).await?;
        let is_supported = policies.is_some();
        let binding =
            if is_supported { self.find_object(&format!("{BINDINGS}/{NAME}")).await? } else { None };
        let nodes: Vec<Node> = self.read_all("/api/v1/nodes").await?;
        let server_taints = list_server_taints(&nodes);
        let found = PlacementObjects {
            wanted_policy: build_policy(subjects, &server_taints),
            server_taints,
            policy: policies.and_then(|mut list| list.items.pop()),
            binding,
        };

        let policy = match (is_supported, found.is_policy_current()) {
            (false, _) => PolicyState::Unsupported,
            (true, false) => PolicyState::Outdated,
            (true, true) => PolicyState::Current,
        };
        let mut seen = PlacementSeen { policy, nodes: BTreeMap::new(), pods: Vec::new() };
        for node in &nodes {
            let trust = NodeTrust {
                uid: node.metadata.uid.clone(),
                is_server: node.metadata.label(CONTROL_PLANE).is_some(),
                is_labelled: node.metadata.label(CLUSTER_TOKEN).is_some(),
                is_available: node.is_available(),
            };
            seen.nodes.insert(node.metadata.name.clone(), trust);
        }

        let pods = self.list_subjects(subjects).await?;
        for pod in pods.iter().filter(|pod| !pod.metadata.is_deleted() && !is_exempt(pod)) {
            seen.pods.extend(self.read_work(pod, &pods).await?.map(|work| found.describe(pod, work)));
        }
        Ok((seen, found))
    }

    async fn list_subjects(&self, subjects: &Subjects) -> Result<Vec<Pod>, KubeError> {
        let mut pods: Vec<Pod> =
            self.read_items(&format!("/api/v1/pods?labelSelector={}", url_encoded(CHART_LABEL))).await?;
        for account in &subjects.accounts {
            let path = format!("{KUBE_SYSTEM_PATH}/pods?fieldSelector=spec.serviceAccountName%3D{account}");
            pods.extend(self.read_items::<Pod>(&path).await?);
        }
        pods.retain(|pod| subjects.include(pod));
        Ok(pods)
    }

    /// `None` for a pod of a user's own that only shares an add-on's service account.
    async fn read_work(&self, pod: &Pod, all: &[Pod]) -> Result<Option<PodWork>, KubeError> {
        let account = pod.spec.service_account_name.as_deref().unwrap_or_default();
        let is_helper = account == LOCAL_PATH_ACCOUNT && pod.metadata.name.starts_with("helper-pod-");
        let is_job = pod.metadata.label(CHART_LABEL).is_some() && pod.metadata.find_owner("Job").is_some();
        // The provisioner waits to see its helper end, and then deletes it.
        if pod.has_ended() && (is_job || find_replica_set(pod).is_some()) {
            return Ok(Some(PodWork::Ended));
        }
        if is_helper || is_job {
            return Ok(Some(if is_older_than(pod, OVERDUE_SECONDS) {
                PodWork::OverdueJob
            } else {
                PodWork::Job
            }));
        }

        let Some(replica_set) = find_replica_set(pod) else { return Ok(None) };
        // A Deployment names a ReplicaSet `NAME-HASH`.
        let owner = replica_set.rsplit_once('-').map(|(name, _)| name);
        let Some((_, deployment)) =
            DEPLOYED.into_iter().find(|(of, name)| *of == account && Some(*name) == owner)
        else {
            return Ok(None);
        };
        let stored: Option<Deployment> = self.find_object(&format!("{DEPLOYMENTS}/{deployment}")).await?;
        Ok(stored.map(|stored| {
            let moved_from = stored.spec.template.metadata.annotations.get(MOVED_FROM);
            if moved_from.is_some_and(|old| all.iter().any(|pod| find_replica_set(pod) == Some(old.as_str())))
            {
                PodWork::OutgoingReplica
            } else {
                PodWork::Replica(Rollout { deployment, replica_set: replica_set.to_owned() })
            }
        }))
    }
}

impl KubeApi<'_> {
    pub async fn place_add_ons(
        &self,
        found: &PlacementObjects,
        step: &PlacementStep,
    ) -> Result<(), KubeError> {
        match step {
            PlacementStep::WritePolicy => {
                let mut policy = found.wanted_policy.clone();
                let enforced_from = clock::utc(clock::wall_seconds() + ENFORCEMENT_SECONDS);
                policy["metadata"]["annotations"] = json!({ ENFORCED_FROM: enforced_from });
                self.store(POLICIES, policy, found.policy.as_ref()).await?;
                self.store(BINDINGS, build_binding(), found.binding.as_ref()).await?;
            }
            PlacementStep::LabelNodes { add, remove } => {
                for (nodes, value) in [(remove, Value::Null), (add, json!("true"))] {
                    for (name, uid) in nodes {
                        let patch = json!({ "metadata": { "labels": { CLUSTER_TOKEN: value } } });
                        unless_changed(self.merge_node(name, patch, Some(uid)).await)?;
                    }
                }
            }
            PlacementStep::DeleteIdlePods(pods) => {
                for pod in pods {
                    self.delete_pod_version(pod).await?;
                }
            }
            PlacementStep::StopJob(pod) => self.delete_pod_version(pod).await?,
            PlacementStep::AddTolerations(pods) => {
                for pod in pods {
                    unless_changed(self.add_tolerations(pod, &found.server_taints).await)?;
                }
            }
            PlacementStep::RestartDeployment(Rollout { deployment, replica_set }) => {
                let template = json!({ "metadata": { "annotations": { MOVED_FROM: replica_set } } });
                let patch = json!({ "spec": { "template": template } });
                self.put(WriteMode::Merge, &format!("{DEPLOYMENTS}/{deployment}"), &patch, WHAT).await?;
            }
        }
        Ok(())
    }

    /// Deletes a pod unless it has changed, because one that had no Node may have started since.
    async fn delete_pod_version(&self, pod: &PodVersion) -> Result<(), KubeError> {
        let options = json!({
            "kind": "DeleteOptions", "apiVersion": "v1",
            "preconditions": { "resourceVersion": pod.resource_version },
        });
        let answer = self.send_delete(&path_of(pod), &options, MOST_BYTES).await?;
        if matches!(answer.status, 200 | 202) { Ok(()) } else { unless_changed(Err(refused(WHAT, &answer))) }
    }

    /// Kubernetes lets a pod gain tolerations without a restart. The patch replaces the whole list.
    async fn add_tolerations(&self, pod: &PodVersion, taints: &[Taint]) -> Result<(), KubeError> {
        let stored: Value = self.read_object(&path_of(pod)).await?;
        let mut tolerations = stored["spec"]["tolerations"].as_array().cloned().unwrap_or_default();
        for wanted in taints.iter().map(build_toleration) {
            if !tolerations.contains(&wanted) {
                tolerations.push(wanted);
            }
        }
        let patch = json!({
            "metadata": { "resourceVersion": pod.resource_version },
            "spec": { "tolerations": tolerations },
        });
        self.put(WriteMode::Merge, &path_of(pod), &patch, WHAT).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::testing::stored;

    #[test]
    fn only_the_lasting_taints_of_all_ready_servers_are_tolerated() {
        let server = |ready: &str, taints: &[&str]| -> Node {
            stored(json!({
                "metadata": { "labels": { CONTROL_PLANE: "true" } },
                "spec": { "taints": Vec::from_iter(taints.iter().filter_map(|text| crate::taints::parse(text))) },
                "status": { "conditions": [{ "type": "Ready", "status": ready }] },
            }))
        };
        let cordon = "node.kubernetes.io/unschedulable:NoSchedule";
        let nodes = [
            server("True", &["dedicated=servers:NoSchedule", "repair:NoSchedule", cordon]),
            server("True", &["dedicated=servers:PreferNoSchedule", cordon]),
            server("Unknown", &[]),
        ];
        assert_eq!(list_server_taints(&nodes), [Taint::new("dedicated", Some("servers"), "NoExecute")]);
    }
}
