//! Checks that the local k3s works: whether the cluster can be read through it, and which system workloads run.
//! It also reports the grace periods of this machine's pods, and a pod that is stuck while it starts.

use std::collections::BTreeMap;

use anyhow::Context;
use muster_core::decide::change::helm_jobs;
use muster_core::k3s::K3sRole;
use muster_core::types::labels::POD_TEST;
use muster_core::types::url_encoded;
use muster_sys::edge::clock;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::objects::deployment::Deployment;
use super::objects::pod::Pod;
use super::objects::{List, Object};
use super::{KubeError, KubeReader};

const MAX_LIST_BYTES: usize = 16 * 1024 * 1024;
const SYSTEM_NAMESPACE: &str = "kube-system";
/// A list that tests whether the server can decrypt every Secret: without a resource version, it must read them
/// all from the datastore. No Secret has this label, so none reaches Muster. Muster writes no test Secret, because
/// one that is encrypted with a wrong key would break the other servers.
const SECRETS_DECRYPTION_PROBE: &str = "/api/v1/secrets?labelSelector=muster.internal%2Fnone";

#[derive(Default, Deserialize)]
#[serde(default)]
struct JobStatus {
    succeeded: u64,
}

pub struct Workloads {
    /// Whether each workload runs: this machine's pods of the system's DaemonSets, and on a server the
    /// Deployments of `kube-system`. A Helm job counts once it has finished.
    pub running: BTreeMap<String, bool>,
    /// The grace period of each pod on this machine, by its UID.
    pub grace_seconds: BTreeMap<String, u64>,
    /// The UID of the newest pod whose containers this machine fails to start.
    pub stuck_pod: Option<String>,
}

pub async fn check(api: &KubeReader<'_>, role: K3sRole, node: &str) -> anyhow::Result<Workloads> {
    let mut running = BTreeMap::new();
    if role == K3sRole::Server {
        read::<IgnoredAny>(api, SECRETS_DECRYPTION_PROBE, "Secrets").await?;
        let path = format!("/apis/apps/v1/namespaces/{SYSTEM_NAMESPACE}/deployments");
        let deployments = read(api, &path, "Deployments").await?;
        running.extend(judge_deployments(deployments));
        let jobs = read_helm_jobs(api).await.context("Jobs cannot be read through it")?;
        running.extend(jobs);
    }

    let selector = url_encoded(&format!("spec.nodeName={node}"));
    let path = format!("/api/v1/pods?resourceVersion=0&fieldSelector={selector}");
    let pods: List<Pod> = read(api, &path, "pods").await?;
    let grace_seconds = collect_grace_periods(&pods);
    let stuck_pod = find_stuck_pod(&pods, clock::wall_seconds());
    running.extend(judge_daemon_sets(pods));
    Ok(Workloads { running, grace_seconds, stuck_pod })
}

async fn read_helm_jobs(api: &KubeReader<'_>) -> Result<BTreeMap<String, bool>, KubeError> {
    let path = format!(
        "/apis/batch/v1/namespaces/{SYSTEM_NAMESPACE}/jobs?labelSelector=helmcharts.helm.cattle.io%2Fchart"
    );
    let jobs: List<Object<IgnoredAny, JobStatus>> = match api.read(&path, MAX_LIST_BYTES, "a list").await {
        Err(KubeError::Status { status: 404, .. }) => return Ok(BTreeMap::new()),
        jobs => jobs?,
    };

    let installs = jobs.items.iter().filter(|job| job.metadata.name.starts_with("helm-install-"));
    let name = |job: &str| format!("{}{SYSTEM_NAMESPACE}/{job}", helm_jobs::PREFIX);
    Ok(installs.map(|job| (name(&job.metadata.name), job.status.succeeded > 0)).collect())
}

fn find_stuck_pod(pods: &List<Pod>, now_unix: i64) -> Option<String> {
    const STUCK_AFTER_SECONDS: i64 = 5;
    const STARTUP_WAIT_REASONS: [&str; 4] =
        ["ContainerCreating", "PodInitializing", "CreateContainerError", "RunContainerError"];

    let stuck_before = clock::utc(now_unix - STUCK_AFTER_SECONDS);
    let stuck = pods.items.iter().filter(|pod| {
        let waits = pod.list_wait_reasons().any(|reason| STARTUP_WAIT_REASONS.contains(&reason));
        let is_recent = pod.status.start_time.as_ref().is_some_and(|start| *start >= stuck_before);
        waits && !is_recent && !pod.metadata.labels.contains_key(POD_TEST)
    });
    stuck.max_by_key(|pod| &pod.status.start_time).map(|pod| pod.metadata.uid.clone())
}

fn collect_grace_periods(pods: &List<Pod>) -> BTreeMap<String, u64> {
    let mut periods = BTreeMap::new();
    for Object { metadata, spec, .. } in &pods.items {
        // The kubelet knows a static pod by the UID in this annotation, not by that of its mirror pod in the API.
        let uid = metadata.annotations.get("kubernetes.io/config.mirror").unwrap_or(&metadata.uid);
        if let Some(Ok(seconds)) = spec.termination_grace_period_seconds.map(u64::try_from) {
            periods.insert(uid.clone(), seconds);
        }
    }
    periods
}

async fn read<T: DeserializeOwned>(api: &KubeReader<'_>, path: &str, kind: &str) -> anyhow::Result<T> {
    let list = api.read(path, MAX_LIST_BYTES, "a list").await;
    list.with_context(|| format!("{kind} cannot be read through it"))
}

/// Whether each Deployment has an available pod. One pod is enough, because a rollout that hangs next
/// to an old pod is harmless.
fn judge_deployments(list: List<Deployment>) -> impl Iterator<Item = (String, bool)> {
    let wanted = list.items.into_iter().filter(|deployment| deployment.spec.replicas != Some(0));
    let label = |name: &str| format!("deployment {SYSTEM_NAMESPACE}/{name}");
    wanted.map(move |deployment| (label(&deployment.metadata.name), deployment.status.available_replicas > 0))
}

/// Whether each system DaemonSet has a ready pod here. A `system-` priority class counts too, because network and
/// storage plugins often have a namespace of their own.
fn judge_daemon_sets(pods: List<Pod>) -> BTreeMap<String, bool> {
    let mut found = BTreeMap::new();
    for Object { metadata, spec, status } in pods.items {
        let is_system = metadata.namespace == SYSTEM_NAMESPACE
            || spec.priority_class_name.is_some_and(|name| name.starts_with("system-"));
        if is_system && let Some(owner) = metadata.find_owner("DaemonSet") {
            let name = format!("daemonset {}/{}", metadata.namespace, owner.name);
            let has_ready_pod = found.entry(name).or_insert(false);
            *has_ready_pod = *has_ready_pod || status.conditions.is_ready();
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::objects::testing::stored;

    fn list<T: DeserializeOwned>(items: &[Value]) -> List<T> {
        let items: Vec<Value> = items.iter().cloned().map(stored).collect();
        serde_json::from_value(json!({ "items": items })).unwrap()
    }

    #[test]
    fn a_deployment_runs_with_one_available_pod() {
        let deployment = |name, replicas, status| json!({ "metadata": { "name": name }, "spec": { "replicas": replicas }, "status": status });
        let all = [
            deployment("a", 2, json!({ "availableReplicas": 1 })),
            deployment("b", 1, json!({})),
            deployment("off", 0, json!({})),
        ];
        let found: Vec<_> = judge_deployments(list(&all)).collect();
        assert_eq!(
            found,
            [("deployment kube-system/a".to_owned(), true), ("deployment kube-system/b".to_owned(), false)]
        );
    }

    #[test]
    fn only_the_systems_daemons_count_and_an_ended_pod_does_not_hide_its_successor() {
        let pod = |namespace, kind, priority, ready| {
            json!({
                "metadata": { "name": "x-1", "namespace": namespace, "ownerReferences": [{ "kind": kind, "name": "x" }] },
                "spec": { "priorityClassName": priority },
                "status": { "conditions": [{ "type": "Ready", "status": ready }] },
            })
        };
        let found = judge_daemon_sets(list(&[
            pod(SYSTEM_NAMESPACE, "DaemonSet", "", "True"),
            pod(SYSTEM_NAMESPACE, "DaemonSet", "", "False"),
            pod("calico", "DaemonSet", "system-node-critical", "False"),
            pod("logs", "DaemonSet", "", "False"),
            pod("dns", "ReplicaSet", "system-cluster-critical", "False"),
        ]));
        assert_eq!(
            found,
            [("daemonset calico/x".to_owned(), false), ("daemonset kube-system/x".to_owned(), true)].into()
        );
    }

    #[test]
    fn a_pod_is_stuck_after_five_seconds_unless_it_is_the_test_pod_or_waits_for_its_image() {
        for (reason, now, labels, is_stuck) in [
            ("ContainerCreating", 606, json!({}), true),
            ("ContainerCreating", 605, json!({}), false),
            ("ContainerCreating", 606, json!({ POD_TEST: "1" }), false),
            ("ErrImagePull", 606, json!({}), false),
        ] {
            let container = json!({ "state": { "waiting": { "reason": reason } } });
            let status = json!({ "startTime": "1970-01-01T00:10:00Z", "containerStatuses": [container] });
            let pods = list(&[json!({ "metadata": { "labels": labels }, "status": status })]);
            assert_eq!(find_stuck_pod(&pods, now).is_some(), is_stuck, "{reason} at {now}");
        }
    }
}
