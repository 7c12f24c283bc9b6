//! Reads which nodes kured and system-upgrade-controller are working on.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::jiff::Timestamp;
use muster_core::feature::OutsideRestart;
use muster_kube::prelude::*;
use serde_json::Value;

/// kured puts it on its own DaemonSet before it drains a node, and removes it after it has uncordoned that node.
const KURED_LOCK: &str = "weave.works/kured-node-lock";
const NANOSECONDS_PER_SECOND: i64 = 1_000_000_000;

pub async fn list_outside_restarts(
    api: &KubeReader<'_>,
    now_unix: i64,
) -> Result<Vec<OutsideRestart>, KubeError> {
    let all = ListParams::default();
    let daemon_sets = api.list(&Collection::<DaemonSet>::all().read_as::<PartialObjectMeta>(), &all).await?;
    let plans = Collection::custom("upgrade.cattle.io/v1", "Plan", None);
    let plans = unless_missing(api.list(&plans, &all).await)?.unwrap_or_default();

    let mut named = Vec::new();
    for daemon_set in &daemon_sets {
        let locks = read_kured_lock(&daemon_set.metadata, now_unix);
        if !locks.is_empty() && can_reboot_nodes(api, &daemon_set.metadata).await? {
            named.extend(locks);
        }
    }
    named.extend(plans.iter().flat_map(read_plan));
    if named.is_empty() {
        return Ok(named);
    }

    // A lock outlives its Node, and operators stop kured with a lock for the node `manual`. The names are anybody's
    // text, so they must not become part of a request.
    let nodes = api.watched_nodes_as_written().await?;
    named.retain(|restart| nodes.iter().any(|node| node.name == restart.node));
    Ok(named)
}

/// Whether a DaemonSet has pods in the hosts' process namespace, as kured has. A tenant can annotate a DaemonSet, but
/// Pod Security admits no such pod of theirs.
async fn can_reboot_nodes(api: &KubeReader<'_>, named: &ObjectMeta) -> Result<bool, KubeError> {
    let read = api.get_opt(&Collection::<DaemonSet>::within(named.namespace()), named.name()).await?;
    let Some(DaemonSet { spec, status, .. }) = read else { return Ok(false) };

    let has_host_pid = spec.and_then(|spec| spec.template.spec?.host_pid) == Some(true);
    let has_such_pods = status.is_some_and(|status| status.updated_number_scheduled > Some(0));
    Ok(has_host_pid && has_such_pods)
}

/// The annotation is one lock, or a list of them if kured may reboot several nodes at once.
fn read_kured_lock(daemon_set: &ObjectMeta, now_unix: i64) -> Vec<OutsideRestart> {
    let Some(text) = daemon_set.annotation(KURED_LOCK) else { return Vec::new() };
    let annotation: Value = serde_json::from_str(text).unwrap_or_default();
    let locks = annotation["locks"].as_array().map_or(std::slice::from_ref(&annotation), Vec::as_slice);

    let remedy = format!(
        "Read kured's log. If it has given up, release its lock: kubectl -n {} annotate daemonset {} {KURED_LOCK}-",
        daemon_set.namespace(),
        daemon_set.name()
    );
    let valid = locks.iter().filter(|lock| find_expiry(lock).is_none_or(|expiry| now_unix < expiry));
    let nodes = valid.filter_map(|lock| lock["nodeID"].as_str().filter(|node| !node.is_empty()));
    nodes
        .map(|node| OutsideRestart { tool: "kured", node: node.to_owned(), remedy: remedy.clone() })
        .collect()
}

fn find_expiry(lock: &Value) -> Option<i64> {
    let nanoseconds = lock["TTL"].as_i64().filter(|nanoseconds| *nanoseconds > 0)?;
    let created: Timestamp = lock["created"].as_str()?.parse().ok()?;
    Some(created.as_second() + nanoseconds / NANOSECONDS_PER_SECOND)
}

/// The controller lists a node by its label `kubernetes.io/hostname`, which k3s sets to its name, before it starts
/// that node's job.
fn read_plan(plan: &DynamicObject) -> Vec<OutsideRestart> {
    let remedy = format!(
        "Repair its job, or delete the Plan: kubectl -n {} describe plan {}",
        plan.metadata.namespace(),
        plan.metadata.name()
    );
    let nodes = plan.data["status"]["applying"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let tool = "system-upgrade-controller";
    nodes.map(|node| OutsideRestart { tool, node: node.to_owned(), remedy: remedy.clone() }).collect()
}
