//! Checks that the local k3s works: whether the cluster can be read through it, and which system workloads run.
//! It also reports the grace periods of this machine's pods, and the pods that are stuck while they start or stop.

use std::collections::BTreeMap;

use anyhow::Context;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Secret;
use muster_core::decide::change::helm_jobs;
use muster_core::k3s::K3sRole;
use muster_core::types::labels::POD_TEST;
use muster_sys::edge::clock;

use crate::objects::pod::{Pod, on_node};
use crate::objects::{Object, to_unix};
use crate::prelude::*;

/// A list of Secrets with this label tests whether the server can decrypt every Secret: without a resource version, it
/// must read them all from the datastore. No Secret has the label, so none reaches Muster. Muster writes no test
/// Secret, because one that is encrypted with a wrong key would break the other servers.
const UNUSED_LABEL: &str = "muster.invalid/none";

/// k3s puts it on the Job of each HelmChart.
pub(crate) const CHART_LABEL: &str = "helmcharts.helm.cattle.io/chart";

#[derive(Default)]
pub struct Workloads {
    /// Whether each workload runs: this machine's pods of the system's DaemonSets, and on a server the
    /// Deployments of `kube-system`. A Helm job counts once it has finished.
    pub running: BTreeMap<String, bool>,
    /// The grace period of each pod on this machine, by its UID.
    pub grace_seconds: BTreeMap<String, u64>,
    /// The UID of the newest pod whose containers this machine fails to start.
    pub stuck_pod: Option<String>,
    /// The deleted pods that this machine has not stopped within their grace period, as `namespace/name`.
    pub overdue_pods: Vec<String>,
}

pub async fn check(api: &KubeReader<'_>, role: K3sRole, node: &str) -> anyhow::Result<Workloads> {
    let mut running = BTreeMap::new();
    if role == K3sRole::Server {
        let secrets = Collection::<Secret>::all().read_as::<PartialObjectMeta>();
        let probe = api.list_page(&secrets, &ListParams::default().labels(UNUSED_LABEL)).await;
        probe.context("Secrets cannot be read through it")?;
        let deployments = read(api, Collection::in_system(), ListParams::default(), "Deployments").await?;
        running.extend(judge_deployments(deployments));
        let jobs = read_helm_jobs(api).await.context("Jobs cannot be read through it")?;
        running.extend(jobs);
    }

    let pods: Vec<Pod> = read(api, Collection::all(), on_node(node).at("0"), "pods").await?;
    let grace_seconds = collect_grace_periods(&pods);
    let stuck_pod = find_stuck_pod(&pods, clock::wall_seconds());
    running.extend(judge_daemon_sets(&pods));
    let overdue_pods = list_overdue_pods(&pods, clock::wall_seconds());
    Ok(Workloads { running, grace_seconds, stuck_pod, overdue_pods })
}

async fn read_helm_jobs(api: &KubeReader<'_>) -> Result<BTreeMap<String, bool>, KubeError> {
    let of_charts = ListParams::default().labels(CHART_LABEL);
    let jobs =
        unless_missing(api.list(&Collection::<Job>::in_system(), &of_charts).await)?.unwrap_or_default();

    let installs = jobs.iter().filter(|job| job.metadata.name().starts_with("helm-install-"));
    let has_succeeded = |job: &Job| job.status.as_ref().is_some_and(|status| status.succeeded > Some(0));
    let name = |job: &Job| format!("{}{SYSTEM_NAMESPACE}/{}", helm_jobs::PREFIX, job.metadata.name());
    Ok(installs.map(|job| (name(job), has_succeeded(job))).collect())
}

fn find_stuck_pod(pods: &[Pod], now_unix: i64) -> Option<String> {
    const STUCK_AFTER_SECONDS: i64 = 5;
    const STARTUP_WAIT_REASONS: [&str; 4] =
        ["ContainerCreating", "PodInitializing", "CreateContainerError", "RunContainerError"];

    let stuck = pods.iter().filter(|pod| {
        let waits = pod.list_wait_reasons().any(|reason| STARTUP_WAIT_REASONS.contains(&reason));
        let is_recent =
            to_unix(&pod.status().start_time).is_some_and(|start| start >= now_unix - STUCK_AFTER_SECONDS);
        waits && !is_recent && pod.metadata.label(POD_TEST).is_none()
    });
    stuck.max_by_key(|pod| &pod.status().start_time).map(|pod| pod.metadata.uid().to_owned())
}

/// The kubelet sets the grace period to zero once it has freed a pod's volumes. From then on only a finalizer can hold
/// the pod, and that is no fault of the machine.
fn list_overdue_pods(pods: &[Pod], now_unix: i64) -> Vec<String> {
    let overdue = pods.iter().map(|pod| &pod.metadata).filter(|pod| {
        pod.deletion_grace_period_seconds > Some(0)
            && to_unix(&pod.deletion_timestamp).is_some_and(|deadline| deadline < now_unix)
    });
    overdue.map(|pod| format!("{}/{}", pod.namespace(), pod.name())).collect()
}

fn collect_grace_periods(pods: &[Pod]) -> BTreeMap<String, u64> {
    let mut periods = BTreeMap::new();
    for pod in pods {
        // The kubelet knows a static pod by the UID in this annotation, not by that of its mirror pod in the API.
        let uid = pod.metadata.annotation("kubernetes.io/config.mirror").unwrap_or(pod.metadata.uid());
        if let Some(Ok(seconds)) = pod.spec().termination_grace_period_seconds.map(u64::try_from) {
            periods.insert(uid.to_owned(), seconds);
        }
    }
    periods
}

async fn read<K: Object>(
    api: &KubeReader<'_>,
    objects: Collection<K>,
    params: ListParams,
    kind: &str,
) -> anyhow::Result<Vec<K>> {
    api.list(&objects, &params).await.with_context(|| format!("{kind} cannot be read through it"))
}

/// Whether each Deployment has an available pod. One pod is enough, because a rollout that hangs next
/// to an old pod is harmless.
fn judge_deployments(deployments: Vec<Deployment>) -> impl Iterator<Item = (String, bool)> {
    deployments.into_iter().filter_map(|Deployment { metadata, spec, status }| {
        let is_wanted = spec.is_none_or(|spec| spec.replicas != Some(0));
        let is_available = status.is_some_and(|status| status.available_replicas > Some(0));
        is_wanted.then(|| (format!("deployment {SYSTEM_NAMESPACE}/{}", metadata.name()), is_available))
    })
}

/// Whether each system DaemonSet has a ready pod here. A `system-` priority class counts too, because network and
/// storage plugins often have a namespace of their own.
fn judge_daemon_sets(pods: &[Pod]) -> BTreeMap<String, bool> {
    let mut found = BTreeMap::new();
    for pod in pods {
        let namespace = pod.metadata.namespace();
        let is_system = namespace == SYSTEM_NAMESPACE
            || pod.spec().priority_class_name.as_ref().is_some_and(|name| name.starts_with("system-"));
        if is_system && let Some(owner) = pod.metadata.find_owner("DaemonSet") {
            let has_ready_pod = found.entry(format!("daemonset {namespace}/{}", owner.name)).or_insert(false);
            *has_ready_pod = *has_ready_pod || pod.is_ready();
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::objects::testing::stored;

    fn list<K: Object>(items: &[Value]) -> Vec<K> {
        items.iter().cloned().map(stored).collect()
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
        let found = judge_daemon_sets(&list(&[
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
    fn a_deleted_pod_is_overdue_after_its_grace_period_unless_only_a_finalizer_holds_it() {
        let pod = |name: &str, deadline: &str, grace: u32| {
            let deadline = format!("1970-01-01T00:{deadline}Z");
            json!({ "metadata": {
                "namespace": "n", "name": name, "deletionTimestamp": deadline, "deletionGracePeriodSeconds": grace,
            } })
        };
        let pods = [
            pod("hangs", "01:00", 30),
            pod("stops", "11:00", 600),
            pod("held", "01:00", 0),
            json!({ "metadata": {} }),
        ];
        assert_eq!(list_overdue_pods(&list(&pods), 600), ["n/hangs"]);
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
