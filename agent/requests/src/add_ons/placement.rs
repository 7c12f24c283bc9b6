//! Reads where the pods of k3s's privileged add-ons run, and performs the steps that
//! `muster_policies::add_on_placement` decides on.

use std::collections::BTreeMap;

use muster_core::types::labels::{CLUSTER_TOKEN, is_system_taint};
use muster_kube::objects::pod::Pod;
use muster_kube::objects::taint::Taint;
use muster_kube::prelude::*;
use muster_kube::protection::confinement::{
    CHART_LABEL, LOCAL_PATH_ACCOUNT, NAME, Subjects, TRAEFIK_ACCOUNT, bindings, build_binding, build_policy,
    build_toleration, is_confined, is_exempt, policies,
};
use muster_kube::protection::policy::contains;
use muster_kube::{CONTROL_PLANE, NodeInfo};
use muster_policies::add_on_placement::{
    Confinement, MOVED_FROM, NodeTrust, PlacementSeen, PlacementStep, PodVersion, PodWork, PolicyState,
    PrivilegedPod, Rollout,
};
use muster_sys::edge::clock;
use serde_json::{Value, json};

use super::{deployments, find_template};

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

/// The taints that every Ready server has, whoever has set them. They dedicate the servers, whereas a taint on some of
/// them is meant to keep pods off those. Each gets the strongest effect, which a pod must tolerate in the end.
fn list_server_taints(nodes: &[NodeInfo]) -> Vec<Taint> {
    let is_ready_server = |node: &&NodeInfo| node.label(CONTROL_PLANE).is_some() && node.is_ready();
    let servers = Vec::from_iter(nodes.iter().filter(is_ready_server));
    let is_on_all = |taint: &Taint| {
        let is_same = |other: &Taint| other.key == taint.key && other.value == taint.value;
        servers.iter().all(|server| server.taints.iter().any(is_same))
    };

    let mut common = Vec::new();
    for taint in servers.first().into_iter().flat_map(|server| &server.taints) {
        let is_temporary = is_system_taint(&taint.key) || taint.key.starts_with("muster.internal/");
        if !is_temporary && is_on_all(taint) {
            common.push(Taint::new(&taint.key, taint.value.as_deref(), "NoExecute"));
        }
    }
    common.sort_by_key(Taint::text);
    common.dedup();
    common
}

fn is_older_than(pod: &Pod, seconds: i64) -> bool {
    pod.metadata.was_created_before(clock::wall_seconds() - seconds)
}

fn find_replica_set(pod: &Pod) -> Option<&str> {
    pod.metadata.find_owner("ReplicaSet").map(|owner| owner.name.as_str())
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
        let enforced_from = enforced_from.and_then(|time| clock::parse_utc(&format!("{time}Z")));
        let scheduling = pod.scheduling();
        let confinement = if is_confined(pod) {
            Confinement::Confined
        } else if enforced_from.is_none_or(|unix| pod.metadata.was_created_before(unix)) {
            Confinement::BeforePolicy
        } else {
            Confinement::Missed
        };

        PrivilegedPod {
            version: PodVersion {
                namespace: pod.metadata.namespace().to_owned(),
                name: pod.metadata.name().to_owned(),
                resource_version: pod.metadata.version().to_owned(),
            },
            node: pod.spec().node_name.clone(),
            work,
            confinement,
            lacks_tolerations: !self.server_taints.iter().all(|taint| scheduling.tolerates(taint)),
            is_stuck: pod.node_name().is_none() && is_older_than(pod, STUCK_SECONDS),
        }
    }
}

/// # Errors
/// If any object cannot be read. No partial reading is returned.
pub async fn read_placement(
    api: &KubeReader<'_>,
    subjects: &Subjects,
) -> Result<(PlacementSeen, PlacementObjects), KubeError> {
    // A list tells a missing kind from a missing object.
    let by_name = ListParams::default().fields(&format!("metadata.name={NAME}"));
    let policies = unless_missing(api.list(&policies(), &by_name).await)?;
    let is_supported = policies.is_some();
    let binding = if is_supported { api.get_opt(&bindings(), NAME).await? } else { None };
    let nodes = api.watched_nodes_as_written().await?;
    let server_taints = list_server_taints(&nodes);
    let found = PlacementObjects {
        wanted_policy: build_policy(subjects, &server_taints),
        server_taints,
        policy: policies.and_then(|mut list| list.pop()),
        binding,
    };

    let policy = match (is_supported, found.is_policy_current()) {
        (false, _) => PolicyState::Unsupported,
        (true, false) => PolicyState::Outdated,
        (true, true) => PolicyState::Current,
    };
    let mut seen = PlacementSeen { policy, nodes: BTreeMap::new(), pods: Vec::new() };
    for node in nodes.iter() {
        let trust = NodeTrust {
            uid: node.uid.clone(),
            is_server: node.label(CONTROL_PLANE).is_some(),
            is_labelled: node.label(CLUSTER_TOKEN).is_some(),
            is_available: node.is_available(),
        };
        seen.nodes.insert(node.name.clone(), trust);
    }

    let pods = list_subjects(api, subjects).await?;
    for pod in pods.iter().filter(|pod| !pod.metadata.is_deleted() && !is_exempt(pod)) {
        seen.pods.extend(read_work(api, pod, &pods).await?.map(|work| found.describe(pod, work)));
    }
    Ok((seen, found))
}

async fn list_subjects(api: &KubeReader<'_>, subjects: &Subjects) -> Result<Vec<Pod>, KubeError> {
    let mut pods: Vec<Pod> = api.list(&Collection::all(), &ListParams::default().labels(CHART_LABEL)).await?;
    for account in &subjects.accounts {
        let of_account = ListParams::default().fields(&format!("spec.serviceAccountName={account}"));
        pods.extend(api.list(&Collection::<Pod>::in_system(), &of_account).await?);
    }
    pods.retain(|pod| subjects.include(pod));
    Ok(pods)
}

/// `None` for a pod of a user's own that only shares an add-on's service account.
async fn read_work(api: &KubeReader<'_>, pod: &Pod, all: &[Pod]) -> Result<Option<PodWork>, KubeError> {
    let account = pod.service_account();
    let is_helper = account == LOCAL_PATH_ACCOUNT && pod.metadata.name().starts_with("helper-pod-");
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
    let stored = api.get_opt(&deployments(), deployment).await?;
    Ok(stored.map(|stored| {
        let moved_from =
            find_template(&stored).and_then(|template| template.metadata.as_ref()?.annotation(MOVED_FROM));
        if moved_from.is_some_and(|old| all.iter().any(|pod| find_replica_set(pod) == Some(old))) {
            PodWork::OutgoingReplica
        } else {
            PodWork::Replica(Rollout { deployment, replica_set: replica_set.to_owned() })
        }
    }))
}

pub async fn place_add_ons(
    api: &KubeApi<'_>,
    found: &PlacementObjects,
    step: &PlacementStep,
) -> Result<(), KubeError> {
    match step {
        PlacementStep::WritePolicy => {
            let mut policy = found.wanted_policy.clone();
            let enforced_from = clock::utc(clock::wall_seconds() + ENFORCEMENT_SECONDS);
            policy["metadata"]["annotations"] = json!({ ENFORCED_FROM: enforced_from });
            api.store(&policies(), policy, found.policy.as_ref()).await?;
            api.store(&bindings(), build_binding(), found.binding.as_ref()).await?;
        }
        PlacementStep::LabelNodes { add, remove } => {
            for (nodes, value) in [(remove, Value::Null), (add, json!("true"))] {
                for (name, uid) in nodes {
                    let patch = json!({ "metadata": { "labels": { CLUSTER_TOKEN: value } } });
                    unless_changed(api.merge_node(name, patch, Some(uid)).await)?;
                }
            }
        }
        PlacementStep::DeleteIdlePods(pods) => {
            for pod in pods {
                delete_pod_version(api, pod).await?;
            }
        }
        PlacementStep::StopJob(pod) => delete_pod_version(api, pod).await?,
        PlacementStep::AddTolerations(pods) => {
            for pod in pods {
                unless_changed(add_tolerations(api, pod, &found.server_taints).await)?;
            }
        }
        PlacementStep::RestartDeployment(Rollout { deployment, replica_set }) => {
            let template = json!({ "metadata": { "annotations": { MOVED_FROM: replica_set } } });
            let patch = json!({ "spec": { "template": template } });
            api.merge(&deployments(), deployment, &patch).await?;
        }
    }
    Ok(())
}

/// Deletes a pod unless it has changed, because one that had no Node may have started since.
async fn delete_pod_version(api: &KubeApi<'_>, pod: &PodVersion) -> Result<(), KubeError> {
    let pods = Collection::<Pod>::within(&pod.namespace);
    unless_changed(api.delete(&pods, &pod.name, DeleteIf::HasVersion(&pod.resource_version)).await.map(drop))
}

/// Kubernetes lets a pod gain tolerations without a restart. The patch replaces the whole list.
async fn add_tolerations(api: &KubeApi<'_>, pod: &PodVersion, taints: &[Taint]) -> Result<(), KubeError> {
    let pods = Collection::<Pod>::within(&pod.namespace).read_as::<Value>();
    let stored = api.get(&pods, &pod.name).await?;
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
    api.merge(&pods, &pod.name, &patch).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_kube::objects::testing::stored;

    #[test]
    fn only_the_lasting_taints_of_all_ready_servers_are_tolerated() {
        let server = |ready: &str, taints: &[&str]| -> NodeInfo {
            stored(json!({
                "metadata": { "labels": { CONTROL_PLANE: "true" } },
                "spec": { "taints": Vec::from_iter(taints.iter().filter_map(|text| muster_kube::taints::parse(text))) },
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
