//! Drains a Node: cordons it and evicts its pods. Before a reboot, the evictions are first tried as dry runs.

use std::time::Duration;

use muster_core::types::labels::CORDONED;
use muster_core::types::{brief, chain, url_encoded};
use muster_sys::edge::clock;
use muster_sys::edge::http::WriteMode;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::objects::node::Node;
use super::objects::{List, Refusal, pod};
use super::{KubeApi, KubeError, KubeReader, message, says_not_found};

const MAX_POD_LIST_BYTES: usize = 16 * 1024 * 1024;
pub const REFUSES_TO_EVICT: &str = "Kubernetes refuses to evict";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between dry runs. It is longer, because each round makes a request for every pod of the machine.
const DRY_RUN_INTERVAL: Duration = Duration::from_secs(5);
/// How long a kubelet may take to free a pod's volumes after its grace period. A pod that stays longer is stuck.
const TEARDOWN_SECONDS: i64 = 30;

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
    /// When its grace period ends, in UTC, once Kubernetes reports that.
    grace_ends_at: Option<String>,
    /// Why its last eviction was not granted.
    refusal: Option<String>,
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
    // UTC timestamps compare correctly as text.
    let stuck_before = clock::utc(now_unix - TEARDOWN_SECONDS);
    let is_within_grace = |pod: &Pod| pod.grace_ends_at.as_ref().is_none_or(|at| *at > stuck_before);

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

#[derive(PartialEq)]
enum EvictionMode {
    DryRun,
    Real,
}

trait Evictions {
    /// The pods on a machine that can be moved: not those of DaemonSets, not those that the kubelet itself runs
    /// from files, and not those that have ended.
    async fn movable_pods(&self, node: &str) -> Result<Vec<Pod>, KubeError>;
    /// Evicts a pod. Succeeds if the pod is now terminating or gone, or if a dry run says that it would be.
    async fn evict(&self, pod: &Pod, mode: EvictionMode) -> Result<(), String>;
}

impl KubeReader<'_> {
    pub(crate) async fn list_pods_on(&self, node: &str) -> Result<Vec<pod::Pod>, KubeError> {
        let path = format!("/api/v1/pods?fieldSelector={}", url_encoded(&format!("spec.nodeName={node}")));
        let pods: List<_> = self.read(&path, MAX_POD_LIST_BYTES, &format!("the pods of node {node}")).await?;
        Ok(pods.items)
    }
}

impl Evictions for KubeApi<'_> {
    async fn movable_pods(&self, node: &str) -> Result<Vec<Pod>, KubeError> {
        Ok(movable(&self.list_pods_on(node).await?))
    }

    async fn evict(&self, pod: &Pod, mode: EvictionMode) -> Result<(), String> {
        let query = if mode == EvictionMode::DryRun { "?dryRun=All" } else { "" };
        let path = format!("/api/v1/namespaces/{}/pods/{}/eviction{query}", pod.namespace, pod.name);
        let body = json!({
            "apiVersion": "policy/v1", "kind": "Eviction",
            "metadata": { "name": pod.name, "namespace": pod.namespace },
            "deleteOptions": { "preconditions": { "uid": pod.uid } },
        });
        let answer = self.write(WriteMode::Create, &path, body.to_string().into_bytes(), 256 * 1024).await;
        let answer = answer.map_err(|error| chain(&error))?;
        let is_gone = answer.status == 404 && says_not_found(&answer.body);
        if matches!(answer.status, 200..=202) || is_gone {
            return Ok(());
        }
        // Prefer the first cause to the message, because only the cause names the disruption budget.
        Err(Refusal::parse(&answer.body).first_cause().map_or_else(|| message(&answer), brief))
    }
}

impl KubeApi<'_> {
    /// Drains a Node for a reboot, and returns the pods that remain. If a pod would be lost (it has no controller), or
    /// Kubernetes would refuse its eviction, nothing is cordoned or evicted.
    pub async fn drain_unless_lost(
        &self,
        node: &str,
        uid: &str,
        timeout: Duration,
    ) -> Result<Vec<Pod>, KubeError> {
        let pods = dry_run_all(self, node, timeout).await?;
        if find_reboot_blocker(&pods).is_some() {
            return Ok(pods);
        }
        self.drain(node, uid, /* leaves_cluster: */ false, /* protected_claims: */ &[], timeout).await
    }

    /// Cordons a Node and evicts its pods, for at most `timeout`. Returns the pods that remain.
    /// Nothing recreates a pod without a controller, so it is evicted only if the machine `leaves_cluster`.
    /// Pods that use a PersistentVolumeClaim in `protected_claims` stay.
    pub async fn drain(
        &self,
        node: &str,
        uid: &str,
        leaves_cluster: bool,
        protected_claims: &[String],
        timeout: Duration,
    ) -> Result<Vec<Pod>, KubeError> {
        self.edit_node(node, uid, build_cordon_patch).await?;
        evict_all(self, node, leaves_cluster, protected_claims, timeout).await
    }
}

/// Repeats dry runs until Kubernetes would grant every eviction, or until `timeout`. Returns the pods with their
/// last refusals. Without this, each reboot that a disruption budget blocks would still evict all the other pods.
async fn dry_run_all(api: &impl Evictions, node: &str, timeout: Duration) -> Result<Vec<Pod>, KubeError> {
    let deadline = Instant::now() + timeout;
    loop {
        let mut pods = api.movable_pods(node).await?;
        // No eviction was tried yet, so this finds only a pod without a controller. Waiting would not help.
        if find_reboot_blocker(&pods).is_some() {
            return Ok(pods);
        }
        for pod in pods.iter_mut().filter(|pod| !pod.terminating) {
            pod.refusal = api.evict(pod, EvictionMode::DryRun).await.err();
        }
        if find_reboot_blocker(&pods).is_none() || Instant::now() >= deadline {
            return Ok(pods);
        }
        sleep(DRY_RUN_INTERVAL).await;
    }
}

/// Evicts the pods that are on the Node at the start, and returns those that remain. Later pods are ignored: a
/// cordon does not stop a pod that names its node or tolerates every taint, so the evictions would never end.
async fn evict_all(
    api: &impl Evictions,
    node: &str,
    leaves_cluster: bool,
    protected_claims: &[String],
    timeout: Duration,
) -> Result<Vec<Pod>, KubeError> {
    let deadline = Instant::now() + timeout;
    let should_move = |pod: &Pod| pod.controlled || leaves_cluster;
    let mut remaining = api.movable_pods(node).await?;
    while remaining.iter().any(should_move) {
        for pod in remaining.iter_mut().filter(|pod| should_move(pod) && !pod.terminating) {
            pod.refusal = if pod.claims.iter().any(|claim| protected_claims.contains(claim)) {
                Some("its volume is on this machine's own disk".to_owned())
            } else {
                api.evict(pod, EvictionMode::Real).await.err()
            };
            pod.terminating = pod.refusal.is_none();
        }
        sleep(RETRY_INTERVAL).await;
        match api.movable_pods(node).await {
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
    Ok(remaining)
}

/// The patch that cordons a Node. Its label records who cordoned it first, so that an operator's cordon can stay.
fn build_cordon_patch(node: &Node) -> Value {
    let earlier_author = node.metadata.label(CORDONED).unwrap_or("operator");
    let by = if node.spec.unschedulable { earlier_author } else { "muster" };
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
            namespace: pod.metadata.namespace.clone(),
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            refusal: None,
            controlled: pod.metadata.has_controller(),
            terminating: pod.metadata.is_deleted(),
            claims: pod.list_claims().map(|name| format!("{}/{name}", pod.metadata.namespace)).collect(),
            grace_ends_at: pod.metadata.deletion_timestamp.clone(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::objects::testing::stored;

    #[test]
    fn pods_of_daemon_sets_files_and_the_past_stay() {
        let pod = |name: &str, more: Value| {
            let mut pod =
                json!({"metadata": {"name": name, "namespace": "n"}, "status": {"phase": "Running"}});
            for (key, value) in more.as_object().into_iter().flatten() {
                pod["metadata"][key] = value.clone();
            }
            pod
        };
        let mut done = pod("done", json!({}));
        done["status"]["phase"] = json!("Succeeded");
        let list = [
            pod("web", json!({"ownerReferences": [{"kind": "ReplicaSet", "name": "a", "controller": true}]})),
            pod("bare", json!({})),
            pod("daemon", json!({"ownerReferences": [{"kind": "DaemonSet", "name": "a"}]})),
            pod("file", json!({"annotations": {"kubernetes.io/config.mirror": "x"}})),
            done,
        ]
        .map(stored);
        let names: Vec<String> = movable(&list).into_iter().map(|pod| pod.name).collect();
        assert_eq!(names, ["web", "bare"]);
        let stays = |pod: &Pod| !pod.controlled;
        let list = movable(&list);
        assert_eq!(list.iter().filter(|pod| stays(pod)).count(), 1, "an eviction would delete it for good");
    }

    #[test]
    fn an_evicted_pod_counts_until_its_kubelet_lets_go_of_it() {
        let count = |grace: u32| {
            let meta =
                json!({ "deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": grace });
            let list = [stored(json!({ "metadata": meta, "status": { "phase": "Failed" } }))];
            movable(&list).len()
        };
        assert_eq!((count(30), count(0)), (1, 0));
    }

    #[test]
    fn an_evicted_pod_is_awaited_for_its_grace_period_and_no_longer() {
        let meta = json!({ "namespace": "n", "name": "db", "deletionTimestamp": "1970-01-01T00:10:00Z" });
        let remaining = movable(&[stored(json!({ "metadata": meta }))]);

        assert_eq!(stopping_pods(&remaining, 620).unwrap(), "the grace period of the pod n/db is not over");
        assert_eq!(stopping_pods(&remaining, 640), None);
    }

    fn pod(name: &str, controlled: bool) -> Pod {
        Pod {
            namespace: "n".into(),
            name: name.into(),
            uid: name.into(),
            controlled,
            terminating: false,
            claims: Vec::new(),
            grace_ends_at: None,
            refusal: None,
        }
    }

    /// A machine on which `pinned` returns at once under its name, `slow` never stops, and a budget protects the
    /// pods whose names begin with `db`.
    #[derive(Default)]
    struct Machine {
        pods: RefCell<Vec<Pod>>,
        evicted: RefCell<Vec<String>>,
    }

    impl Evictions for Machine {
        async fn movable_pods(&self, _: &str) -> Result<Vec<Pod>, KubeError> {
            Ok(self.pods.borrow().clone())
        }

        async fn evict(&self, pod: &Pod, mode: EvictionMode) -> Result<(), String> {
            let is_dry_run = mode == EvictionMode::DryRun;
            if pod.name.starts_with("db") {
                return Err("the budget db needs 2 pods".to_owned());
            }
            if is_dry_run {
                return Ok(());
            }
            self.evicted.borrow_mut().push(pod.uid.clone());
            self.pods.borrow_mut().retain_mut(|one| match &*one.name {
                _ if one.uid != pod.uid => true,
                "pinned" => {
                    one.uid.push('+');
                    true
                }
                name => name == "slow",
            });
            Ok(())
        }
    }

    /// Why the reboot is held, and the uids of the evicted pods.
    async fn drained(pods: &[Pod]) -> (Option<String>, Vec<String>) {
        let machine = Machine { pods: RefCell::new(pods.to_vec()), ..Machine::default() };
        let remaining = evict_all(&machine, "node4", false, &[], Duration::from_secs(60)).await.unwrap();
        (find_reboot_blocker(&remaining), machine.evicted.into_inner())
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_that_returns_or_is_slow_is_evicted_once_and_holds_no_reboot() {
        let (held, evicted) = drained(&["web", "pinned", "slow"].map(|name| pod(name, true))).await;
        assert_eq!((held, evicted.join(" ")), (None, "web pinned slow".to_owned()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_waits_for_a_slow_pod_until_its_time_is_over() {
        let began = Instant::now();
        drained(&[pod("slow", true)]).await;
        assert_eq!(began.elapsed(), Duration::from_secs(60));
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_eviction_or_a_pod_without_a_controller_holds_a_reboot() {
        let (held, _) = drained(&["web", "db-0", "db-1"].map(|name| pod(name, true))).await;
        assert_eq!(
            held.unwrap(),
            "Kubernetes refuses to evict the pod n/db-0 and 1 more (the budget db needs 2 pods)"
        );
        let (held, evicted) = drained(&[pod("bare", false)]).await;
        assert_eq!((&*held.unwrap(), evicted.len()), ("no controller would start the pod n/bare again", 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_reboot_that_one_pod_would_hold_is_known_before_any_eviction() {
        for (other, is_held) in
            [(pod("db-0", true), true), (pod("bare", false), true), (pod("web", true), false)]
        {
            let machine =
                Machine { pods: RefCell::new(vec![pod("wiki", true), other]), ..Machine::default() };

            let pods = dry_run_all(&machine, "node4", Duration::from_secs(60)).await.unwrap();

            assert_eq!(find_reboot_blocker(&pods).is_some(), is_held, "{pods:?}");
            assert!(machine.evicted.into_inner().is_empty());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_whose_volume_is_kept_is_not_evicted() {
        let with_volume = Pod { claims: vec!["n/data".to_owned()], ..pod("wiki", true) };
        let machine =
            Machine { pods: RefCell::new(vec![pod("web", true), with_volume]), ..Machine::default() };

        let remaining =
            evict_all(&machine, "node4", true, &["n/data".to_owned()], Duration::from_secs(60)).await;

        assert!(refused_evictions(&remaining.unwrap()).unwrap().contains("n/wiki"));
        assert_eq!(machine.evicted.into_inner(), ["web"]);
    }
}
