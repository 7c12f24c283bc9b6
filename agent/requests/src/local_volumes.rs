//! Lists the claims of local volumes. A "claim" is a PersistentVolumeClaim. If its machine is lost and the user has
//! marked it as expendable, Muster "frees" it: it replaces the claim by an empty one, so that the pod can start
//! elsewhere. Meanwhile, the volume's annotation `REPLACEMENT` holds the new claim.

mod free;
mod mounts;
pub mod rebind;

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::storage::v1::StorageClass;
use muster_core::types::labels::{EXPENDABLE, INSTANCE, LOCAL_CLAIMS, REPLACEMENT};
use muster_core::types::{Instance, Known, NodeReady, brief};
use muster_kube::NodeInfo;
use muster_kube::local_volumes::{Machine, PROVISIONER, find_machine, full_claim_name, is_pinned, volumes};
use muster_kube::objects::to_unix;
use muster_kube::objects::volume::{Volume, VolumeClaim};
use muster_kube::prelude::*;
use muster_policies::local_volumes::{ClaimList, LocalClaim};
use muster_sys::edge::clock;
use serde_json::json;

pub use self::free::free_claim;
use self::free::is_half_freed;

/// A claim that Muster has deleted is reported as stuck if a finalizer keeps it for longer than this.
const DELETION_SECONDS: i64 = 600;
/// A kubelet writes its Node's status every five minutes, so a status of this age proves five minutes of silence.
const SILENCE_SECONDS: i64 = 600;
const LONGHORN: &str = "driver.longhorn.io";

/// Where a list of claims takes the Nodes from.
#[derive(Clone, Copy)]
pub enum NodeSource {
    Cache,
    /// For a guard, and for a decision that needs a list that is only seconds old.
    Api,
}

/// The claims that would be lost with a machine, as recorded in an annotation of its Node.
pub fn read_recorded_claims(node: &NodeInfo) -> Vec<String> {
    let Some(text) = node.annotations.get(LOCAL_CLAIMS) else { return Vec::new() };
    text.split_whitespace().map(brief).collect()
}

/// The local claims of the whole cluster. Without any, this takes three small requests.
pub async fn list_local_claims(api: &KubeReader<'_>, source: NodeSource) -> Result<ClaimList, KubeError> {
    let mut list = summarise_volumes(api, source).await?;
    list.interrupted = rebind::list_interrupted_rebinds(api).await?;
    mounts::check_directories(api, &mut list.claims).await?;
    Ok(list)
}

async fn summarise_volumes(api: &KubeReader<'_>, source: NodeSource) -> Result<ClaimList, KubeError> {
    let all = ListParams::default();
    let on_node_disks = |volume: Volume| (is_pinned(&volume) || is_replicated(&volume)).then_some(volume);
    let volumes = api.list_reduced(&volumes(), &all, on_node_disks).await?;
    if volumes.is_empty() {
        // Claims and classes do not matter then, but some Nodes may still list claims from earlier.
        return Ok(summarise(&[], &[], &[], &api.nodes(LOCAL_CLAIMS).await?));
    }

    let claim_uids = BTreeSet::from_iter(volumes.iter().filter_map(Volume::claim_uid));
    let of_these_volumes = |claim: VolumeClaim| claim_uids.contains(claim.metadata.uid()).then_some(claim);
    let mut claims = api.list_reduced(&Collection::all(), &all, of_these_volumes).await?;
    for claim in &mut claims {
        // Treat a half-freed claim as not deleted yet, so that the step that frees it is repeated.
        if is_half_freed(api, claim, &volumes).await? {
            claim.metadata.deletion_timestamp = None;
        }
    }
    let classes = api.list(&Collection::<StorageClass>::all().read_as(), &all).await?;
    let nodes = match source {
        NodeSource::Cache => api.watched_nodes().await?,
        NodeSource::Api => Arc::new(api.all_nodes().await?),
    };
    Ok(summarise(&volumes, &claims, &classes, &nodes))
}

/// Records on a Node which claims would be lost with its machine. `None` removes the record.
pub async fn record_local_claims(
    api: &KubeApi<'_>,
    node: &str,
    claims: Option<&[String]>,
) -> Result<(), KubeError> {
    let text = claims.map(|claims| claims.join(" "));
    let label = text.as_ref().map(|_| "true");

    let metadata = json!({ "labels": { LOCAL_CLAIMS: label }, "annotations": { LOCAL_CLAIMS: text } });
    match api.merge_node(node, json!({ "metadata": metadata }), /* uid: */ None).await {
        // The machine has left meanwhile.
        Err(KubeError::Status { status: 404, .. }) => Ok(()),
        outcome => outcome,
    }
}

/// Records on a volume which machine instance holds its data.
pub async fn record_volume_instance(
    api: &KubeApi<'_>,
    volume: &str,
    instance: &Instance,
) -> Result<(), KubeError> {
    let patch = json!({ "metadata": { "annotations": { INSTANCE: instance } } });

    api.merge(&volumes(), volume, &patch).await
}

/// Whether the volume is Longhorn's, which keeps replicas on the nodes' own disks.
fn is_replicated(volume: &Volume) -> bool {
    volume.metadata.annotation(PROVISIONER) == Some(LONGHORN)
}

fn summarise(
    volumes: &[Volume],
    claims: &[VolumeClaim],
    classes: &[PartialObjectMeta],
    nodes: &[NodeInfo],
) -> ClaimList {
    let describe = |volume: &Volume| {
        let Machine { name: node, has_node } = find_machine(volume, nodes)?;
        let name = full_claim_name(volume)?;
        let is_expendable = is_expendable(volume, claims, classes)?;

        let is_provisioned = volume.metadata.annotation(PROVISIONER).is_some();
        let current_node = nodes.iter().find(|candidate| candidate.name == node);
        // Only a provisioned volume is tied to the Node's machine. The disk of one that a user has created may move.
        let tied_node = if is_provisioned { current_node } else { None };
        // The machine instance that holds the data, if it has been recorded.
        let holder = volume.metadata.annotation(INSTANCE).map(Instance::from);
        Some(LocalClaim {
            predates_node: holder.is_none() && tied_node.is_some_and(|node| predates(volume, node)),
            holder,
            directory: volume.directory().map(brief),
            creates_directory: volume.creates_directory(),
            // `check_directories` sets this later.
            lacks_directory: false,
            is_node_down: current_node.is_some_and(is_down),
            instance_of_node: tied_node
                .and_then(|node| Some(node.annotations.get(INSTANCE)?.as_str().into())),
            node_uid: tied_node.map(|node| node.uid.clone()),
            name,
            volume: volume.metadata.name().to_owned(),
            node,
            has_node,
            is_expendable,
        })
    };
    let annotated_nodes = nodes.iter().filter(|node| node.annotations.contains_key(LOCAL_CLAIMS));
    let has_needed_replicas =
        |volume: &&Volume| is_replicated(volume) && is_expendable(volume, claims, classes) == Some(false);

    ClaimList {
        replicated: volumes.iter().filter(has_needed_replicas).filter_map(full_claim_name).collect(),
        claims: volumes.iter().filter_map(describe).collect(),
        listed_on_nodes: annotated_nodes
            .map(|node| (node.name.clone(), read_recorded_claims(node)))
            .collect(),
        ..ClaimList::default()
    }
}

fn predates(volume: &Volume, node: &NodeInfo) -> bool {
    node.created_unix.is_some_and(|registered| volume.metadata.was_created_before(registered))
}

/// Whether a Node was declared destroyed, or has been silent for longer than a reboot takes.
fn is_down(node: &NodeInfo) -> bool {
    let long_ago = clock::utc(clock::wall_seconds() - SILENCE_SECONDS);
    let is_old = node.reported_at.as_ref().is_some_and(|at| *at < long_ago);

    matches!(node.ready, Known::Yes(NodeReady::Unheard(_))) && (is_old || node.is_out_of_service())
}

/// Whether the volume's data may be discarded. `None` if nobody needs it, because its claim is deleted
/// or is owned by a pod.
fn is_expendable(volume: &Volume, claims: &[VolumeClaim], classes: &[PartialObjectMeta]) -> Option<bool> {
    let is_being_freed = volume.metadata.annotation(REPLACEMENT).is_some();
    let Some(claim) = claims.iter().find(|claim| volume.is_bound_to(claim)) else {
        // If Muster has deleted the claim, the volume stays expendable so that the freeing gets finished.
        return (is_being_freed && !volume.metadata.is_deleted()).then_some(true);
    };

    let stuck_before = clock::wall_seconds() - DELETION_SECONDS;
    let is_stuck = to_unix(&claim.metadata.deletion_timestamp).is_some_and(|at| at < stuck_before);
    // Muster cannot finish freeing the claim, so it must be reported like a claim whose data is needed.
    if is_stuck && is_being_freed {
        return Some(false);
    }
    if claim.metadata.is_deleted() || claim.metadata.find_owner("Pod").is_some() {
        return None;
    }

    let class = classes.iter().find(|class| Some(class.metadata.name()) == claim.storage_class());
    let mark = claim.metadata.annotation(EXPENDABLE).or_else(|| class?.metadata.annotation(EXPENDABLE));
    Some(mark == Some("true"))
}

#[cfg(test)]
mod tests {
    use muster_kube::local_volumes::HOSTNAME;
    use serde_json::Value;

    use super::*;
    use muster_kube::objects::testing::stored;

    fn volume(key: &str, hosts: &[&str]) -> Value {
        let term = json!({ "matchExpressions": [{ "key": key, "operator": "In", "values": hosts }] });
        let claim = json!({ "namespace": "shop", "name": "data", "uid": "u1" });
        json!({ "spec": { "claimRef": claim, "nodeAffinity": { "required": { "nodeSelectorTerms": [term] } } } })
    }

    #[test]
    fn a_claim_of_longhorn_is_listed_until_it_is_expendable_and_holds_no_machine() {
        for (provisioner, mark, listed) in
            [(LONGHORN, "false", 1), (LONGHORN, "true", 0), ("other", "false", 0)]
        {
            let mut anywhere = volume(HOSTNAME, &[]);
            anywhere["spec"]["nodeAffinity"] = Value::Null;
            anywhere["metadata"] = json!({ "annotations": { PROVISIONER: provisioner } });
            let claim = json!({ "metadata": { "uid": "u1", "annotations": { EXPENDABLE: mark } } });

            let list = summarise(&[stored(anywhere)], &[stored(claim)], &[], &[]);
            assert_eq!((list.replicated.len(), list.claims.len()), (listed, 0), "{provisioner} {mark}");
        }
    }

    #[test]
    fn only_a_provisioned_volume_stays_with_its_first_instance() {
        let annotations = [(INSTANCE.to_owned(), "gcp 2".to_owned())].into();
        let nodes = [NodeInfo { name: "node4".into(), annotations, ..NodeInfo::default() }];
        let is_in_cluster = |annotations: Value| {
            let mut local = volume(HOSTNAME, &["node4"]);
            local["metadata"] = json!({ "annotations": annotations });
            let claims = [stored(json!({ "metadata": { "uid": "u1" } }))];
            summarise(&[stored(local)], &claims, &[], &nodes).claims[0].is_machine_in_cluster()
        };

        assert!(is_in_cluster(json!({ PROVISIONER: "local-path" })));
        assert!(is_in_cluster(json!({ PROVISIONER: "local-path", INSTANCE: "gcp 2" })));
        assert!(!is_in_cluster(json!({ PROVISIONER: "local-path", INSTANCE: "gcp 1" })));
        assert!(is_in_cluster(json!({ INSTANCE: "gcp 1" })));
    }

    #[test]
    fn a_volume_that_names_no_instance_is_lost_if_its_node_has_registered_after_it() {
        let is_in_cluster = |registered: &str, annotations: Value| {
            let node = NodeInfo {
                name: "node4".into(),
                created_unix: clock::parse_utc(registered),
                ..NodeInfo::default()
            };
            let mut local = volume(HOSTNAME, &["node4"]);
            local["metadata"] =
                json!({ "annotations": annotations, "creationTimestamp": "2026-12-19T21:00:00Z" });
            let claims = [stored(json!({ "metadata": { "uid": "u1" } }))];
            summarise(&[stored(local)], &claims, &[], &[node]).claims[0].is_machine_in_cluster()
        };
        let later = "2026-12-19T21:00:30Z";

        assert!(is_in_cluster("2026-12-19T21:00:00Z", json!({ PROVISIONER: "local-path" })));
        assert!(!is_in_cluster(later, json!({ PROVISIONER: "local-path" })));
        assert!(is_in_cluster(later, json!({ PROVISIONER: "local-path", INSTANCE: "gcp 2" })));
        assert!(is_in_cluster(later, json!({})), "an operator may create a volume before its node");
    }

    #[test]
    fn a_node_is_down_after_a_long_silence_and_not_during_a_reboot() {
        let is_down_after = |seconds: i64, ready: NodeReady| {
            let reported = Some(clock::utc(clock::wall_seconds() - seconds));
            is_down(&NodeInfo { ready: Known::Yes(ready), reported_at: reported, ..NodeInfo::default() })
        };

        assert!(is_down_after(700, NodeReady::Unheard("".into())));
        assert!(!is_down_after(400, NodeReady::Unheard("".into())));
        assert!(!is_down_after(700, NodeReady::Ready), "its clock is slow");
    }

    #[test]
    fn the_mark_on_a_claim_counts_before_that_on_its_class() {
        let marked = |mark: Option<&str>| mark.map(|mark| json!({ EXPENDABLE: mark }));
        let judge = |uid: &str, on_claim: Option<&str>, on_class: Option<&str>| {
            let metadata = json!({ "uid": uid, "annotations": marked(on_claim) });
            let claim = json!({ "metadata": metadata, "spec": { "storageClassName": "local-path" } });
            let class = json!({ "metadata": { "name": "local-path", "annotations": marked(on_class) } });
            is_expendable(&stored(volume(HOSTNAME, &["node4"])), &[stored(claim)], &[stored(class)])
        };

        assert_eq!(judge("u1", None, None), Some(false));
        assert_eq!(judge("u1", Some("true"), None), Some(true));
        assert_eq!(judge("u1", None, Some("true")), Some(true));
        assert_eq!(judge("u1", Some("false"), Some("true")), Some(false));
        assert_eq!(judge("u2", Some("true"), None), None, "a later claim of the same name");
    }

    #[test]
    fn a_freed_claim_that_a_finalizer_keeps_needs_a_person() {
        let mut freed = volume(HOSTNAME, &["node4"]);
        freed["metadata"] = json!({ "annotations": { REPLACEMENT: "{}" } });
        let judge = |seconds_ago: i64| {
            let deleted = clock::utc(clock::wall_seconds() - seconds_ago) + "Z";
            let claim = json!({ "metadata": { "uid": "u1", "deletionTimestamp": deleted } });
            is_expendable(&stored(freed.clone()), &[stored(claim)], &[])
        };

        assert_eq!(judge(0), None);
        assert_eq!(judge(2 * DELETION_SECONDS), Some(false));
    }
}
