//! Finds the workloads of `kube-system` that lack pods, the HelmCharts that are not installed, and what keeps them
//! from running.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::batch::v1::Job;
use muster_core::status::UpgradePlans;
use muster_core::types::brief;

use crate::objects::Object;
use crate::objects::pod::Pod;
use crate::prelude::*;
use crate::workloads::CHART_LABEL;

/// A workload that lacks pods.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnreadyWorkload {
    /// Its name for kubectl, such as `deployment/coredns`.
    pub name: String,
    pub namespace: String,
    /// How many pods are not there or not ready.
    pub unready_pods: u64,
    /// Kubernetes's reason, such as an image that cannot be pulled.
    pub cause: Option<String>,
}

impl UnreadyWorkload {
    fn of(kind: &str, metadata: &ObjectMeta, unready_pods: Option<i32>) -> Option<Self> {
        let unready_pods = u64::try_from(unready_pods?).ok().filter(|count| *count > 0)?;
        let name = format!("{kind}/{}", metadata.name());
        Some(Self { name, namespace: metadata.namespace().to_owned(), unready_pods, cause: None })
    }

    fn of_deployment(deployment: Deployment) -> Option<Self> {
        Self::of("deployment", &deployment.metadata, deployment.status?.unavailable_replicas)
    }

    fn of_daemon_set(daemon_set: DaemonSet) -> Option<Self> {
        Self::of("daemonset", &daemon_set.metadata, daemon_set.status?.number_unavailable)
    }

    /// A Helm job counts until it has succeeded, because its chart may have no other workload before that.
    fn of_job(job: Job) -> Option<Self> {
        let is_install = job.metadata.name().starts_with("helm-install-");
        let has_succeeded = job.status.is_some_and(|status| status.succeeded > Some(0));
        Self::of("job", &job.metadata, (is_install && !has_succeeded).then_some(1))
    }

    /// Takes the cause from this pod, if it is the first of the workload that has one.
    fn learn_cause(&mut self, pod: &Pod) {
        let own_name = self.name.split_once('/').map_or("", |(_, name)| name);
        let is_own = pod.metadata.namespace() == self.namespace
            && pod.metadata.name().starts_with(&format!("{own_name}-"));
        if self.cause.is_none() && is_own {
            self.cause = find_cause(pod);
        }
    }
}

/// Why a pod does not run: a container's waiting reason, or why the pod is not scheduled.
fn find_cause(pod: &Pod) -> Option<String> {
    let waiting = pod.list_waits().map(|state| (&state.reason, &state.message));
    let unscheduled = pod.find_condition("PodScheduled").map(|state| (&state.reason, &state.message));
    waiting.chain(unscheduled).find_map(|(reason, message)| {
        let reason = reason.as_deref()?;
        Some(match message {
            Some(message) => brief(&format!("{reason}: {message}")),
            None => brief(reason),
        })
    })
}

impl KubeReader<'_> {
    pub async fn list_unready_system_workloads(&self) -> Result<Vec<UnreadyWorkload>, KubeError> {
        let all = ListParams::default();
        let of_charts = ListParams::default().labels(CHART_LABEL);
        let mut workloads = [
            self.list_unready(Collection::in_system(), &all, UnreadyWorkload::of_deployment).await?,
            self.list_unready(Collection::in_system(), &all, UnreadyWorkload::of_daemon_set).await?,
            self.list_unready(Collection::all(), &of_charts, UnreadyWorkload::of_job).await?,
        ]
        .concat();

        if !workloads.is_empty() {
            let learn_causes = |pod: Pod| {
                workloads.iter_mut().for_each(|workload| workload.learn_cause(&pod));
                None::<()>
            };
            // Without the pods, the workloads are still reported.
            drop(self.list_reduced(&Collection::in_system(), &all, learn_causes).await);
        }
        workloads.sort();
        Ok(workloads)
    }

    async fn list_unready<K: Object>(
        &self,
        workloads: Collection<K>,
        params: &ListParams,
        judge: fn(K) -> Option<UnreadyWorkload>,
    ) -> Result<Vec<UnreadyWorkload>, KubeError> {
        let unready = self.list_reduced(&workloads, params, judge).await;
        Ok(unless_missing(unready)?.unwrap_or_default())
    }

    /// Who manages system-upgrade-controller's Plans. `None` without Plans, or without that controller.
    pub async fn find_upgrade_plans(&self) -> Result<Option<UpgradePlans>, KubeError> {
        let plans = Collection::custom("upgrade.cattle.io/v1", "Plan", None);
        let plans = unless_missing(self.list(&plans, &ListParams::default()).await)?.unwrap_or_default();

        if plans.iter().any(|plan| plan.metadata.label("rancher-managed").is_some()) {
            return Ok(Some(UpgradePlans::Rancher));
        }
        Ok((!plans.is_empty()).then_some(UpgradePlans::Other))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::objects::testing::stored;

    fn named<K: Object>(name: &str, status: Value) -> K {
        stored(json!({ "metadata": { "name": name }, "status": status }))
    }

    #[test]
    fn a_workload_without_a_pod_gets_the_reason_of_its_own_pod() {
        let waits = |name: &str, reason: &str| -> Pod {
            let state = json!({ "waiting": { "reason": reason, "message": "not found" } });
            named(name, json!({ "containerStatuses": [{ "state": state }] }))
        };
        let cause_of = |name: &str| {
            let mut workload =
                UnreadyWorkload { name: name.to_owned(), namespace: "n".to_owned(), ..Default::default() };
            workload.learn_cause(&waits("other-1", "Error"));
            workload.learn_cause(&waits("coredns-1", "ErrImagePull"));
            workload.cause
        };
        assert_eq!(cause_of("deployment/coredns").as_deref(), Some("ErrImagePull: not found"));
        assert_eq!(cause_of("deployment/none"), None);
    }

    #[test]
    fn what_lacks_pods_is_named_as_kubectl_takes_it() {
        let found = [
            UnreadyWorkload::of_deployment(named(
                "coredns",
                json!({ "replicas": 1, "unavailableReplicas": 1 }),
            )),
            UnreadyWorkload::of_deployment(named("metrics-server", json!({ "replicas": 1 }))),
            UnreadyWorkload::of_deployment(named("new", Value::Null)),
            UnreadyWorkload::of_daemon_set(named("svclb", json!({ "numberUnavailable": 2 }))),
            UnreadyWorkload::of_job(named("helm-install-traefik", json!({ "active": 1 }))),
            UnreadyWorkload::of_job(named("helm-install-traefik-crd", json!({ "succeeded": 1 }))),
            UnreadyWorkload::of_job(named("helm-install-shop", json!({ "failed": 1 }))),
            UnreadyWorkload::of_job(named("backup", json!({ "active": 1 }))),
        ];
        assert_eq!(
            Vec::from_iter(found.iter().flatten().map(|one| (one.name.as_str(), one.unready_pods))),
            [
                ("deployment/coredns", 1),
                ("daemonset/svclb", 2),
                ("job/helm-install-traefik", 1),
                ("job/helm-install-shop", 1)
            ]
        );
    }
}
