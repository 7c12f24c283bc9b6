//! Finds local volumes, which a node label (a "pin") ties to one machine. A "claim" is a PersistentVolumeClaim. If its
//! machine is lost and the user has marked it as expendable, Muster "frees" it: it replaces the claim by an empty one,
//! so that the pod can start elsewhere. Meanwhile, the volume's annotation `REPLACEMENT` holds the new claim.

pub(crate) mod by_node;
mod mounts;
pub mod rebind;

use std::collections::BTreeMap;

use anyhow::Context;
use muster_core::types::labels::{EXPENDABLE, INSTANCE, LOCAL_CLAIMS};
use muster_core::types::{Instance, Known, NodeReady, brief};
use muster_policies::local_volumes::{ClaimList, LocalClaim, REPLACEMENT};
use muster_sys::edge::clock;
use muster_sys::edge::http::WriteMode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::objects::pod::Pod;
use super::objects::selector::Requirement;
use super::objects::volume::{Volume, VolumeClaim};
use super::objects::{List, Object};
use super::{KubeApi, KubeError, KubeReader, NodeInfo};

const LIST_BYTES: usize = 16 * 1024 * 1024;
const OBJECT_BYTES: usize = 1024 * 1024;
/// A claim that Muster has deleted is reported as stuck if a finalizer keeps it for longer than this.
const DELETION_SECONDS: i64 = 600;
/// A kubelet writes its Node's status every five minutes, so a status of this age proves five minutes of silence.
const SILENCE_SECONDS: i64 = 600;
/// The empty label selector.
const ALL_NODES: &str = "";
const VOLUMES: &str = "/api/v1/persistentvolumes";
const HOSTNAME: &str = "kubernetes.io/hostname";
const PROVISIONER: &str = "pv.kubernetes.io/provisioned-by";
const LONGHORN: &str = "driver.longhorn.io";

/// The claims that would be lost with a machine, as recorded in an annotation of its Node.
pub fn read_recorded_claims(node: &NodeInfo) -> Vec<String> {
    let Some(text) = node.annotations.get(LOCAL_CLAIMS) else { return Vec::new() };
    text.split_whitespace().map(brief).collect()
}

impl KubeReader<'_> {
    /// The claims, as `namespace/name`, whose volumes only this machine can use.
    pub async fn local_volumes(&self, node: &NodeInfo) -> Known<Vec<String>> {
        self.read_volumes_by_node().await.map(|volumes| volumes.list_claims(node))
    }

    /// The node of each claim that has a local volume.
    pub async fn locate_local_claims(&self) -> Result<BTreeMap<String, String>, KubeError> {
        let volumes: List<Volume> = self.read(VOLUMES, LIST_BYTES, "the volumes").await?;
        let nodes = self.nodes_as_written(ALL_NODES).await?;

        let in_use = volumes.items.iter().filter(|volume| !volume.status.is_released());
        let locate = |volume: &Volume| Some((full_claim_name(volume)?, find_machine(volume, &nodes)?.name));
        Ok(in_use.filter_map(locate).collect())
    }

    /// The local claims of the whole cluster. Without any, this takes three small requests.
    pub async fn list_local_claims(&self) -> Result<ClaimList, KubeError> {
        let mut list = self.summarise_volumes().await?;
        list.interrupted = self.list_interrupted_rebinds().await?;
        self.check_directories(&mut list.claims).await?;
        Ok(list)
    }

    async fn summarise_volumes(&self) -> Result<ClaimList, KubeError> {
        let volumes: List<Volume> = self.read(VOLUMES, LIST_BYTES, "the volumes").await?;
        let may_be_on_node_disks =
            |volume: &Volume| list_pins(volume).next().is_some() || is_replicated(volume);
        if !volumes.items.iter().any(may_be_on_node_disks) {
            // Claims and classes do not matter then, but some Nodes may still list claims from earlier.
            let labelled_nodes = self.nodes(LOCAL_CLAIMS).await?;
            return Ok(summarise(&volumes.items, &[], &[], &labelled_nodes));
        }

        let mut claims: List<VolumeClaim> =
            self.read("/api/v1/persistentvolumeclaims", LIST_BYTES, "the claims").await?;
        for claim in &mut claims.items {
            // Treat a half-freed claim as not deleted yet, so that the step that frees it is repeated.
            if self.is_half_freed(claim, &volumes.items).await? {
                claim.metadata.deletion_timestamp = None;
            }
        }
        let classes: List<Object> =
            self.read("/apis/storage.k8s.io/v1/storageclasses", LIST_BYTES, "the classes").await?;
        Ok(summarise(&volumes.items, &claims.items, &classes.items, &self.nodes(ALL_NODES).await?))
    }

    /// Whether Muster has deleted this claim, and has failed or crashed before it deleted the pods that hold it.
    async fn is_half_freed(&self, claim: &VolumeClaim, volumes: &[Volume]) -> Result<bool, KubeError> {
        if !claim.metadata.is_deleted() {
            return Ok(false);
        }
        let freed_volume = volumes
            .iter()
            .find(|volume| volume.is_bound_to(claim) && volume.metadata.annotation(REPLACEMENT).is_some());
        let Some((namespace, name)) = freed_volume.and_then(Volume::claim) else { return Ok(false) };

        Ok(self.list_waiting_pods(namespace, name).await?.iter().any(|pod| !pod.metadata.is_deleted()))
    }

    /// The scheduled pods that use the claim, and that a controller would recreate.
    async fn list_waiting_pods(&self, namespace: &str, claim: &str) -> Result<Vec<Pod>, KubeError> {
        let mut pods = self.list_claim_users(namespace, claim).await?;
        pods.retain(|pod| is_replaceable_user(pod, claim));
        Ok(pods)
    }
}

impl KubeApi<'_> {
    /// Records on a Node which claims would be lost with its machine. `None` removes the record.
    pub async fn record_local_claims(&self, node: &str, claims: Option<&[String]>) -> Result<(), KubeError> {
        let text = claims.map(|claims| claims.join(" "));
        let label = text.as_ref().map(|_| "true");

        let metadata = json!({ "labels": { LOCAL_CLAIMS: label }, "annotations": { LOCAL_CLAIMS: text } });
        match self.merge_node(node, json!({ "metadata": metadata }), /* uid: */ None).await {
            // The machine has left meanwhile.
            Err(KubeError::Status { status: 404, .. }) => Ok(()),
            outcome => outcome,
        }
    }

    /// Records on a volume which machine instance holds its data.
    pub async fn record_volume_instance(&self, volume: &str, instance: &Instance) -> Result<(), KubeError> {
        let patch = json!({ "metadata": { "annotations": { INSTANCE: instance } } });

        self.put(WriteMode::Merge, &format!("{VOLUMES}/{volume}"), &patch, "the change of the volume").await
    }

    /// Deletes the pods that use a claim, because a deleted claim stays while a scheduled pod refers to it.
    async fn delete_waiting_pods(&self, namespace: &str, claim: &str) -> Result<(), KubeError> {
        let path = format!("/api/v1/namespaces/{namespace}/pods");
        for pod in self.list_waiting_pods(namespace, claim).await? {
            let (name, uid) = (&pod.metadata.name, &pod.metadata.uid);
            self.delete(&format!("{path}/{name}"), uid, "the deletion of the pod").await?;
        }
        Ok(())
    }

    /// Takes the next step in replacing a volume's claim by an unbound one. Kubernetes cannot unbind a claim.
    pub async fn free_claim(&self, volume_name: &str) -> anyhow::Result<()> {
        let volume_path = format!("{VOLUMES}/{volume_name}");
        let volume: Volume = self.read(&volume_path, OBJECT_BYTES, "the volume").await?;
        let (namespace, name) = volume.claim().context("the volume names no claim")?;
        let claims_path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims");
        let claim_path = format!("{claims_path}/{name}");

        // Read raw JSON, because the new claim must also get the fields that Muster does not parse.
        let raw_claim: Option<Value> =
            self.find(&claim_path, OBJECT_BYTES, "the claim".into()).await.into_result()?;
        let claim = raw_claim.as_ref().map(VolumeClaim::deserialize).transpose();
        let claim = claim.context("the claim cannot be read")?;
        match claim.zip(raw_claim) {
            // The old claim still exists, so delete it.
            Some((claim, raw_claim)) if volume.is_bound_to(&claim) => {
                // Save the new claim on the volume. Without `Retain`, a provisioner would delete the volume, and the
                // saved claim with it, as soon as the old claim is gone.
                let patch = json!({
                    "metadata": { "annotations": { REPLACEMENT: unbind(&raw_claim).to_string() } },
                    "spec": { "persistentVolumeReclaimPolicy": "Retain" },
                });
                self.put(WriteMode::Merge, &volume_path, &patch, "the change of the volume").await?;
                self.delete(&claim_path, &claim.metadata.uid, "the deletion of the claim").await?;
                self.delete_waiting_pods(namespace, name).await?;
            }
            // The old claim is gone, so create its replacement.
            None => {
                let copy =
                    volume.metadata.annotation(REPLACEMENT).context("the volume has no copy of its claim")?;
                let claim = serde_json::from_str(copy)?;
                match self.put(WriteMode::Create, &claims_path, &claim, "the new claim").await {
                    // Its namespace was deleted, or its StatefulSet was faster.
                    Ok(()) | Err(KubeError::Status { status: 404 | 409, .. }) => {}
                    Err(error) => return Err(error.into()),
                }
                self.delete(&volume_path, &volume.metadata.uid, "the deletion of the volume").await?;
            }
            // A new claim exists already, so only the old volume is left to delete.
            Some(_) => {
                self.delete(&volume_path, &volume.metadata.uid, "the deletion of the volume").await?;
            }
        }
        Ok(())
    }
}

/// Whether a pod on a Node names the claim, and has a controller that starts it again.
fn is_replaceable_user(pod: &Pod, claim: &str) -> bool {
    pod.spec.node_name.is_some()
        && pod.metadata.has_controller()
        && pod.list_claims().any(|name| name == claim)
}

/// A label that a Node must have to use a volume.
struct Pin<'a> {
    key: &'a str,
    value: &'a str,
}

impl Pin<'_> {
    /// Whether the label identifies one machine. Storage drivers have their own keys, such as
    /// `topology.topolvm.io/node`.
    fn names_machine(&self) -> bool {
        let last_segment = self.key.rsplit('/').next();
        matches!(last_segment, Some("hostname" | "node" | "nodename" | "nodeid" | "metadata.name"))
    }

    fn selects(&self, node: &NodeInfo) -> bool {
        let has_value = |key: &str| node.labels.get(key).is_some_and(|label| label == self.value);

        node.name == self.value || has_value(HOSTNAME) || (self.names_machine() && has_value(self.key))
    }
}

/// The labels that may tie a volume to one machine. There are none if its node affinity has alternative terms.
fn list_pins(volume: &Volume) -> impl Iterator<Item = Pin<'_>> {
    let rules: Vec<&Requirement> = match volume.node_terms() {
        [only_term] => only_term.match_expressions.iter().chain(&only_term.match_fields).collect(),
        _ => Vec::new(),
    };
    let pins = rules.into_iter().filter_map(|rule| match rule.values.as_slice() {
        [value] if rule.operator == "In" => Some(Pin { key: &rule.key, value }),
        _ => None,
    });
    // These labels name a place that has many machines.
    pins.filter(|pin| !["zone", "region", "location"].iter().any(|end| pin.key.ends_with(end)))
}

struct Machine {
    name: String,
    has_node: bool,
}

/// The one machine that can use a volume. `None` if there is no such machine, or several.
fn find_machine(volume: &Volume, nodes: &[NodeInfo]) -> Option<Machine> {
    let matching_pin = list_pins(volume).find(|pin| nodes.iter().any(|node| pin.selects(node)));
    let Some(pin) = matching_pin else {
        let pin = list_pins(volume).find(Pin::names_machine)?;
        return Some(Machine { name: brief(pin.value), has_node: false });
    };

    let selected: Vec<&NodeInfo> = nodes.iter().filter(|node| pin.selects(node)).collect();
    let [only] = selected[..] else { return None };
    Some(Machine { name: only.name.clone(), has_node: true })
}

/// Whether the volume is Longhorn's, which keeps replicas on the nodes' own disks.
fn is_replicated(volume: &Volume) -> bool {
    volume.metadata.annotation(PROVISIONER) == Some(LONGHORN)
}

fn full_claim_name(volume: &Volume) -> Option<String> {
    volume.claim().map(|(namespace, name)| brief(&format!("{namespace}/{name}")))
}

fn summarise(
    volumes: &[Volume],
    claims: &[VolumeClaim],
    classes: &[Object],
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
            volume: volume.metadata.name.clone(),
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

/// Whether the volume is older than the Node. The API's timestamps compare correctly as text.
fn predates(volume: &Volume, node: &NodeInfo) -> bool {
    let times = volume.metadata.creation_timestamp.as_ref().zip(node.created_at.as_ref());
    times.is_some_and(|(volume, node)| volume < node)
}

/// Whether a Node was declared destroyed, or has been silent for longer than a reboot takes.
fn is_down(node: &NodeInfo) -> bool {
    let long_ago = clock::utc(clock::wall_seconds() - SILENCE_SECONDS);
    let is_old = node.reported_at.as_ref().is_some_and(|at| *at < long_ago);

    matches!(node.ready, Known::Yes(NodeReady::Unheard(_))) && (is_old || node.is_out_of_service())
}

/// Whether the volume's data may be discarded. `None` if nobody needs it, because its claim is deleted
/// or is owned by a pod.
fn is_expendable(volume: &Volume, claims: &[VolumeClaim], classes: &[Object]) -> Option<bool> {
    let is_being_freed = volume.metadata.annotation(REPLACEMENT).is_some();
    let Some(claim) = claims.iter().find(|claim| volume.is_bound_to(claim)) else {
        // If Muster has deleted the claim, the volume stays expendable so that the freeing gets finished.
        return (is_being_freed && !volume.metadata.is_deleted()).then_some(true);
    };

    // Times in this format sort like their texts.
    let stuck_before = clock::utc(clock::wall_seconds() - DELETION_SECONDS);
    let is_stuck = claim.metadata.deletion_timestamp.as_ref().is_some_and(|at| *at < stuck_before);
    // Muster cannot finish freeing the claim, so it must be reported like a claim whose data is needed.
    if is_stuck && is_being_freed {
        return Some(false);
    }
    if claim.metadata.is_deleted() || claim.metadata.find_owner("Pod").is_some() {
        return None;
    }

    let class =
        classes.iter().find(|class| Some(&class.metadata.name) == claim.spec.storage_class_name.as_ref());
    let mark = claim.metadata.annotation(EXPENDABLE).or_else(|| class?.metadata.annotation(EXPENDABLE));
    Some(mark == Some("true"))
}

/// A copy of a claim without everything that ties it to its volume and its machine.
fn unbind(claim: &Value) -> Value {
    const BINDING_PREFIXES: [&str; 3] =
        ["pv.kubernetes.io/", "volume.kubernetes.io/", "volume.beta.kubernetes.io/storage-provisioner"];

    let mut copy = json!({ "apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": claim["spec"] });
    for field in ["name", "namespace", "labels", "annotations", "ownerReferences"] {
        copy["metadata"][field] = claim["metadata"][field].clone();
    }

    if let Some(annotations) = copy["metadata"]["annotations"].as_object_mut() {
        annotations.retain(|key, _| !BINDING_PREFIXES.iter().any(|prefix| key.starts_with(prefix)));
    }
    if let Some(spec) = copy["spec"].as_object_mut() {
        spec.remove("volumeName");
    }
    copy
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::testing::stored;

    fn volume(key: &str, hosts: &[&str]) -> Value {
        let term = json!({ "matchExpressions": [{ "key": key, "operator": "In", "values": hosts }] });
        let claim = json!({ "namespace": "shop", "name": "data", "uid": "u1" });
        json!({ "spec": { "claimRef": claim, "nodeAffinity": { "required": { "nodeSelectorTerms": [term] } } } })
    }

    #[test]
    fn a_volume_is_local_if_only_one_machine_can_use_it() {
        let node = |name: &str, group: &str| NodeInfo {
            name: name.to_owned(),
            labels: [("example.com/node".to_owned(), group.to_owned())].into(),
            ..NodeInfo::default()
        };
        let nodes = [node("node2", "web"), node("node3", "web"), node("node4", "db")];
        let find = |key: &str, values: &[&str]| {
            find_machine(&stored(volume(key, values)), &nodes).map(|found| (found.name, found.has_node))
        };
        let on_node4 = Some(("node4".to_owned(), true));

        assert_eq!(find(HOSTNAME, &["node4"]), on_node4);
        assert_eq!(find("example.com/disk-of", &["node4"]), on_node4);
        assert_eq!(find("example.com/node", &["db"]), on_node4);
        assert_eq!(find("topology.topolvm.io/node", &["node9"]), Some(("node9".to_owned(), false)));

        assert_eq!(find("example.com/node", &["web"]), None);
        assert_eq!(find("example.com/rack", &["an-empty-one"]), None);
        assert_eq!(find(HOSTNAME, &["node3", "node4"]), None);
        assert_eq!(find("topology.kubernetes.io/zone", &["eu-west-1a"]), None);
        assert!(find_machine(&stored(json!({})), &nodes).is_none());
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
            let node =
                NodeInfo { name: "node4".into(), created_at: Some(registered.into()), ..NodeInfo::default() };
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
    fn a_freed_claim_ends_only_its_own_pods_that_a_controller_starts_again() {
        let is_deleted = |claim: &str, controller: bool| {
            let spec = json!({ "nodeName": "node4", "volumes": [{ "persistentVolumeClaim": { "claimName": claim } }] });
            let owner = json!({ "kind": "ReplicaSet", "name": "a", "controller": controller });
            let pod = json!({ "metadata": { "ownerReferences": [owner] }, "spec": spec });
            is_replaceable_user(&stored(pod), "data")
        };

        assert!(is_deleted("data", true));
        assert!(!is_deleted("data", false));
        assert!(!is_deleted("other", true));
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
            let deleted = clock::utc(clock::wall_seconds() - seconds_ago);
            let claim = json!({ "metadata": { "uid": "u1", "deletionTimestamp": deleted } });
            is_expendable(&stored(freed.clone()), &[stored(claim)], &[])
        };

        assert_eq!(judge(0), None);
        assert_eq!(judge(2 * DELETION_SECONDS), Some(false));
    }

    #[test]
    fn the_copy_of_a_claim_keeps_a_class_in_the_old_style() {
        let annotations = json!({ "volume.beta.kubernetes.io/storage-class": "a" });
        let copy = unbind(&json!({ "metadata": { "annotations": annotations } }));

        assert_eq!(copy["metadata"]["annotations"], annotations);
    }

    #[test]
    fn the_copy_of_a_claim_is_tied_to_no_volume_and_no_machine() {
        let annotations = json!({ "volume.kubernetes.io/selected-node": "node4", EXPENDABLE: "true" });
        let metadata = json!({ "name": "data", "uid": "u1", "annotations": annotations });

        let copy =
            unbind(&json!({ "metadata": metadata, "spec": { "volumeName": "pv", "storageClassName": "a" } }));

        assert_eq!(copy["spec"], json!({ "storageClassName": "a" }));
        assert_eq!(copy["metadata"]["annotations"], json!({ EXPENDABLE: "true" }));
        assert!(copy["metadata"]["uid"].is_null());
    }
}
