//! Drains a Node as `kubectl drain` does: cordons it, evicts its pods, and retries the refused evictions.
//!
//! A reboot can be postponed, so between the cordon and the evictions it waits until the drain can succeed. A drain
//! that gives up leaves its cordon behind. The server that does the healing lifts it, as it does after a crash.

mod budgets;
mod operators;

use std::time::Duration;

use muster_core::types::labels::CORDONED;
use muster_core::types::{brief, chain};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use self::budgets::Budget;
use self::operators::Operated;
use crate::client::{EvictionMode, Pace};
use crate::error::{describe_refusal, parse_status};
use crate::objects::{pod, to_unix};
use crate::prelude::*;
use crate::{NodeInfo, says_not_found};

pub const REFUSES_TO_EVICT: &str = "Kubernetes refuses to evict";
/// How the API server begins its message when a budget or a webhook refuses an eviction.
const DELIBERATE_REFUSALS: [&str; 2] = ["The disruption budget", "admission webhook"];
/// How often a drain may use up its timeout while pods still move. It is limited because healing waits meanwhile.
const MAX_ROUNDS: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between dry runs. It is longer, because each round makes a request for every pod of the machine.
const DRY_RUN_INTERVAL: Duration = Duration::from_secs(5);
/// How long a kubelet may take to free a pod's volumes after its grace period. A pod that stays longer is stuck.
const TEARDOWN_SECONDS: i64 = 30;

/// Why a Node is drained.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Drain {
    /// A reboot that is postponed if a pod cannot move.
    Reboot,
    /// A reboot that happens after the timeout in any case.
    ForcedReboot,
    /// The machine leaves the cluster, unless an eviction is refused.
    Leave,
    /// The machine leaves the cluster in any case, for example because it is being terminated.
    ForcedLeave {
        /// The pods that use these PersistentVolumeClaims stay.
        protected_claims: Vec<String>,
    },
}

impl Drain {
    /// Nothing recreates a pod without a controller, so it is evicted only if the machine leaves the cluster.
    fn moves(&self, pod: &Pod) -> bool {
        pod.controlled || matches!(self, Self::Leave | Self::ForcedLeave { .. })
    }

    fn protects(&self, pod: &Pod) -> bool {
        let Self::ForcedLeave { protected_claims } = self else { return false };
        pod.claims.iter().any(|claim| protected_claims.contains(claim))
    }

    fn stops_at_refusals(&self) -> bool {
        matches!(self, Self::Reboot | Self::Leave)
    }
}

/// A pod that must be moved away.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    pub namespace: String,
    pub name: String,
    /// Distinguishes it from its replacement, which may have the same name.
    uid: String,
    /// Whether a controller recreates it elsewhere. Otherwise an eviction deletes it permanently.
    pub controlled: bool,
    /// Whether it was evicted or deleted, and has not stopped yet.
    terminating: bool,
    /// Its PersistentVolumeClaims, as `namespace/name`.
    claims: Vec<String>,
    /// When its grace period ends, once Kubernetes reports that.
    grace_ends_unix: Option<i64>,
    /// Why its last eviction was not granted.
    refusal: Option<String>,
    operated: Option<Operated>,
    labels: Labels,
}

/// A text such as `ns/web and 2 more`. `None` without pods.
fn name_pods(pods: &[&Pod]) -> Option<String> {
    let (first, others) = pods.split_first()?;
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    Some(format!("{}/{}{more}", first.namespace, first.name))
}

/// A message about the pods that a drain was not allowed to evict; `None` if there are none.
pub fn refused_evictions(remaining: &[Pod]) -> Option<String> {
    let refused: Vec<&Pod> = remaining.iter().filter(|pod| pod.refusal.is_some()).collect();
    let names = name_pods(&refused)?;
    let first_refusal = refused[0].refusal.as_ref()?;
    Some(format!("{REFUSES_TO_EVICT} the pod {names} ({first_refusal})"))
}

/// A message about the evicted pods that are still within their grace period; `None` if there are none.
pub fn stopping_pods(remaining: &[Pod], now_unix: i64) -> Option<String> {
    let is_within_grace = |pod: &Pod| pod.grace_ends_unix.is_none_or(|at| at >= now_unix - TEARDOWN_SECONDS);

    let stopping = Vec::from_iter(remaining.iter().filter(|pod| pod.terminating && is_within_grace(pod)));
    name_pods(&stopping).map(|names| format!("the grace period of the pod {names} is not over"))
}

/// Why the pods that a drain has left block the machine's reboot; `None` if they do not.
pub fn find_reboot_blocker(remaining: &[Pod]) -> Option<String> {
    // A pod without a controller would be lost, because the kubelet marks all pods as ended at a shutdown.
    let lost: Vec<&Pod> = remaining.iter().filter(|pod| !pod.controlled && !pod.terminating).collect();
    match name_pods(&lost) {
        Some(names) => Some(format!("no controller would start the pod {names} again")),
        None => refused_evictions(remaining),
    }
}

/// The requests of a drain.
trait DrainedNode {
    async fn cordon(&self) -> Result<(), KubeError>;
    /// The pods that can be moved: not those of DaemonSets, not those that the kubelet itself runs from files, and not
    /// those that have ended.
    async fn movable_pods(&self) -> Result<Vec<Pod>, KubeError>;
    /// Evicts a pod. Succeeds if the pod is now terminating or gone, or if a dry run says that it would be.
    async fn evict(&self, pod: &Pod, mode: EvictionMode) -> Result<(), String>;
    async fn list_budgets(&self) -> Result<Vec<Budget>, KubeError>;
    /// A volume for whose last replica the Longhorn in this namespace will refuse the drain.
    async fn find_last_longhorn_replica(&self, namespace: &str) -> Result<Option<String>, KubeError>;
}

impl KubeReader<'_> {
    /// A kubelet limits its pods, so this list is short.
    pub async fn list_pods_on(&self, node: &str) -> Result<Vec<pod::Pod>, KubeError> {
        self.list(&Collection::all(), &pod::on_node(node)).await
    }
}

impl KubeApi<'_> {
    /// Drains a Node, and returns the pods that remain. `timeout` limits each wait for pods that do not move.
    pub async fn drain(
        &self,
        name: &str,
        uid: &str,
        kind: &Drain,
        timeout: Duration,
    ) -> Result<Vec<Pod>, KubeError> {
        let pace = if kind.stops_at_refusals() { Pace::Patient } else { Pace::Hurried };
        drain(&ApiNode { api: self, name, uid, pace }, kind, timeout).await
    }
}

struct ApiNode<'a> {
    api: &'a KubeApi<'a>,
    name: &'a str,
    uid: &'a str,
    pace: Pace,
}

impl DrainedNode for ApiNode<'_> {
    async fn cordon(&self) -> Result<(), KubeError> {
        self.api.edit_node(self.name, self.uid, build_cordon_patch).await
    }

    async fn movable_pods(&self) -> Result<Vec<Pod>, KubeError> {
        Ok(movable(&self.api.list_pods_on(self.name).await?))
    }

    async fn evict(&self, pod: &Pod, mode: EvictionMode) -> Result<(), String> {
        let condition = DeleteIf::HasUid(&pod.uid);
        let answer = self.api.request_eviction(&pod.namespace, &pod.name, condition, mode, self.pace).await;
        let answer = answer.map_err(|error| chain(&error))?;
        let is_gone = answer.status == 404 && says_not_found(&answer.body);
        if matches!(answer.status, 200..=202) || is_gone {
            return Ok(());
        }
        // Prefer the first cause to the message, because only the cause names the disruption budget.
        let causes = parse_status(&answer.body).details.map(|details| details.causes).unwrap_or_default();
        let first_cause = causes.first().filter(|cause| !cause.message.is_empty());
        Err(first_cause.map_or_else(|| describe_refusal(&answer), |cause| brief(&cause.message)))
    }

    async fn list_budgets(&self) -> Result<Vec<Budget>, KubeError> {
        self.api.list_budgets().await
    }

    async fn find_last_longhorn_replica(&self, namespace: &str) -> Result<Option<String>, KubeError> {
        self.api.find_last_longhorn_replica(namespace, self.name).await
    }
}

async fn drain(node: &impl DrainedNode, kind: &Drain, timeout: Duration) -> Result<Vec<Pod>, KubeError> {
    if *kind == Drain::Reboot {
        let pods = prepare_reboot(node, timeout).await?;
        if find_reboot_blocker(&pods).is_some() {
            return Ok(pods);
        }
    } else {
        node.cordon().await?;
    }

    // Later pods are ignored: a cordon does not stop a pod that names its node or tolerates every taint, so the
    // evictions would never end.
    let mut remaining = node.movable_pods().await?;
    for _ in 0..MAX_ROUNDS {
        let count_before = remaining.len();
        evict_all(node, &mut remaining, kind, timeout).await;

        // A budget may give way only once other pods are gone or ready elsewhere, so progress earns more time.
        let has_advanced = remaining.len() < count_before;
        if !(has_advanced && kind.stops_at_refusals() && refused_evictions(&remaining).is_some()) {
            break;
        }
    }
    Ok(remaining)
}

/// Cordons the Node, and waits until every eviction would be granted, or until `timeout`. Returns the pods with the
/// refusals that block the reboot. Without this wait, each attempt at a blocked reboot would evict all the other pods.
async fn prepare_reboot(node: &impl DrainedNode, timeout: Duration) -> Result<Vec<Pod>, KubeError> {
    let latest = Instant::now() + timeout * MAX_ROUNDS;
    let mut deadline = Instant::now() + timeout;
    let mut is_cordoned = false;
    let mut first_uids = None;
    loop {
        let mut pods = node.movable_pods().await?;
        let first_uids =
            first_uids.get_or_insert_with(|| Vec::from_iter(pods.iter().map(|pod| pod.uid.clone())));
        // No eviction was tried yet, so this finds only a pod without a controller. A cordon would not help.
        if find_reboot_blocker(&pods).is_some() {
            return Ok(pods);
        }
        if !is_cordoned {
            node.cordon().await?;
            is_cordoned = true;
        }

        for pod in pods.iter_mut().filter(|pod| !pod.terminating) {
            pod.refusal = predict_refusal(node, pod).await;
        }
        operators::evict_awaited_replicas(node, &pods).await;

        let mut must_wait = find_reboot_blocker(&pods).is_some();
        // A replacement that has returned to this Node does not count, or the evictions would never end.
        let first_pods = Vec::from_iter(pods.iter_mut().filter(|pod| first_uids.contains(&pod.uid)));
        if !must_wait && let Some(pod) = budgets::find_crowded(first_pods, &node.list_budgets().await?) {
            // Only its replacement can show whether the budget lets the next pod go.
            pod.refusal = node.evict(pod, EvictionMode::Real).await.err();
            if pod.refusal.is_none() {
                deadline = latest.min(Instant::now() + timeout);
            }
            must_wait = true;
        }
        if !must_wait || Instant::now() >= deadline {
            // Report a plain pod first, because an operator's pod may only be waiting for it.
            pods.sort_by_key(|pod| pod.operated.is_some());
            return Ok(pods);
        }
        sleep(DRY_RUN_INTERVAL).await;
    }
}

/// Why a drain would fail to evict this pod.
async fn predict_refusal(node: &impl DrainedNode, pod: &Pod) -> Option<String> {
    let refusal = node.evict(pod, EvictionMode::DryRun).await.err()?;
    // After a passing error, a real eviction would succeed, although another pod may block the reboot.
    if !DELIBERATE_REFUSALS.iter().any(|start| refusal.starts_with(start)) {
        return Some(refusal);
    }
    if pod.operated == Some(Operated::LonghornInstanceManager) {
        return operators::predict_longhorn_refusal(node, pod).await;
    }
    // Some operators, such as KubeVirt and Strimzi, move a pod themselves when they have refused its real eviction.
    node.evict(pod, EvictionMode::Real).await.err()
}

/// Evicts these pods for at most `timeout`, and keeps those that remain.
async fn evict_all(node: &impl DrainedNode, remaining: &mut Vec<Pod>, kind: &Drain, timeout: Duration) {
    let deadline = Instant::now() + timeout;
    while remaining.iter().any(|pod| kind.moves(pod)) {
        for pod in remaining.iter_mut().filter(|pod| kind.moves(pod) && !pod.terminating) {
            pod.refusal = if kind.protects(pod) {
                Some("its volume is on this machine's own disk".to_owned())
            } else {
                node.evict(pod, EvictionMode::Real).await.err()
            };
            pod.terminating = pod.refusal.is_none();
        }
        sleep(RETRY_INTERVAL).await;
        match node.movable_pods().await {
            // Drop the pods that are gone, and learn when the grace periods of the terminating pods end.
            Ok(listed) => remaining.retain_mut(|pod| {
                let Some(current) = listed.iter().find(|other| other.uid == pod.uid) else { return false };
                if current.terminating {
                    pod.clone_from(current);
                }
                true
            }),
            Err(error) => tracing::warn!(error = %chain(&error), "the pods were not listed; tried again"),
        }
        if Instant::now() >= deadline {
            break;
        }
    }
}

/// The patch that cordons a Node. Its label records who cordoned it first, so that an operator's cordon can stay.
fn build_cordon_patch(node: &NodeInfo) -> Value {
    let earlier_author = node.label(CORDONED).unwrap_or("operator");
    let by = if node.is_unschedulable { earlier_author } else { "muster" };
    json!({ "spec": { "unschedulable": true }, "metadata": { "labels": { CORDONED: by } } })
}

fn movable(pods: &[pod::Pod]) -> Vec<Pod> {
    let should_move = |pod: &&pod::Pod| {
        // An evicted pod has ended before its volumes are freed. The kubelet sets its grace period to zero once they
        // are, so the drain waits for the pod until then.
        let is_tearing_down = pod.metadata.deletion_grace_period_seconds.is_some_and(|seconds| seconds > 0);
        !pod.belongs_to_node() && (!pod.has_ended() || is_tearing_down)
    };
    pods.iter()
        .filter(should_move)
        .map(|pod| Pod {
            namespace: pod.metadata.namespace().to_owned(),
            name: pod.metadata.name().to_owned(),
            uid: pod.metadata.uid().to_owned(),
            refusal: None,
            operated: Operated::recognize(&pod.metadata),
            labels: pod.metadata.labels.clone().unwrap_or_default(),
            controlled: pod.metadata.has_controller(),
            terminating: pod.metadata.is_deleted(),
            claims: pod.list_claims().map(|name| format!("{}/{name}", pod.metadata.namespace())).collect(),
            grace_ends_unix: to_unix(&pod.metadata.deletion_timestamp),
        })
        .collect()
}

#[cfg(test)]
mod tests;
