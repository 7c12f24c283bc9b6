//! Keeps a restore from undoing the move of a volume to another node, as by `muster rebind`.
//!
//! The backup ties such a volume to its former node, whose copy of the data is out of date. So the restored cluster
//! gets the present PersistentVolume instead. This needs neither the API nor the former node.
//!
//! The API server stores objects as protobuf, or as JSON if `storage-media-type` says so.

use std::collections::BTreeSet;
use std::path::Path;

use muster_k3s::Paths;
use muster_k3s::etcd::EtcdReader;
use muster_sys::edge::http::Http;
use muster_sys::edge::protobuf::{Field, take_field};
use serde_json::Value;

use super::make::DATABASE;
use super::snapshot::{Objects, SnapshotError, bytes_field, field_of, read_objects};

const VOLUMES: &str = "/registry/persistentvolumes/";
const PODS: &str = "/registry/pods/";

/// The protobuf of an object follows this prefix, in an envelope. The other constants are the numbers of fields.
const PROTOBUF: &[u8] = b"k8s\0";
const ENVELOPE_CONTENT: u64 = 2;
const METADATA: u64 = 1;
const SPEC: u64 = 2;
/// `deletionTimestamp` and `deletionGracePeriodSeconds`.
const DELETION: [u64; 2] = [9, 10];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// The PersistentVolumeClaim, as `namespace/name`.
    pub claim: String,
    pub from: String,
    pub to: String,
}

/// The volumes that have moved since a backup, and the changes to its snapshot that keep them where they are.
#[derive(Debug, Default)]
pub struct MovedVolumes {
    pub moves: Vec<Move>,
    pub present_volumes: Objects,
    /// The keys of the pods that the backup has on a volume's former node, where they could never start.
    pub misplaced_pods: BTreeSet<Vec<u8>>,
}

impl MovedVolumes {
    /// Compares a backup's snapshot with this server's etcd.
    pub async fn since(snapshot: &Path, http: &Http, paths: &Paths) -> anyhow::Result<Self> {
        let mut saved = read_objects(snapshot, VOLUMES, &|_, _| true)?;
        saved.retain(|_, volume| Binding::read(volume).is_some());
        if saved.is_empty() {
            return Ok(Self::default());
        }
        Ok(Self::compare(snapshot, &saved, read_present_volumes(http, paths).await?)?)
    }

    fn compare(snapshot: &Path, saved: &Objects, present: Objects) -> Result<Self, SnapshotError> {
        let mut moved = Self::default();
        for (key, volume) in present {
            let old = saved.get(&key).and_then(|old| Binding::read(old));
            if let Some((old, new)) = old.zip(Binding::read(&volume))
                && old.claim_uid == new.claim_uid
                && old.node != new.node
            {
                moved.moves.push(Move { claim: new.claim, from: old.node, to: new.node });
                // The restore may be meant to undo a deletion that a finalizer still holds up.
                moved.present_volumes.insert(key, without_deletion(&volume).unwrap_or(volume));
            }
        }

        if !moved.moves.is_empty() {
            let is_misplaced = |key: &[u8], pod: &[u8]| {
                let claims = list_claims_of_scheduled_pod(key, pod).unwrap_or_default();
                moved.moves.iter().any(|one| claims.contains(&one.claim))
            };
            moved.misplaced_pods = read_objects(snapshot, PODS, &is_misplaced)?.into_keys().collect();
        }
        Ok(moved)
    }
}

/// A running etcd rewrites its file at any time, so the file is read only if etcd does not answer.
async fn read_present_volumes(http: &Http, paths: &Paths) -> Result<Objects, SnapshotError> {
    if let Some(etcd) = EtcdReader::local(http, paths).yes()
        && let Ok(volumes) = etcd.entries_below(VOLUMES).await
    {
        return Ok(volumes);
    }
    read_objects(&paths.data_dir.join(DATABASE), VOLUMES, &|_, _| true)
}

/// A volume's claim, and the first value of its node affinity.
struct Binding {
    claim: String,
    claim_uid: String,
    node: String,
}

impl Binding {
    /// `None` for a volume without a claim or a node affinity.
    fn read(volume: &[u8]) -> Option<Self> {
        let text = |pointer, fields| read_text(volume, pointer, fields);
        let namespace = text("/spec/claimRef/namespace", &[SPEC, 4, 2])?;
        let name = text("/spec/claimRef/name", &[SPEC, 4, 3])?;
        let node = "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0";
        Some(Self {
            claim: format!("{namespace}/{name}"),
            claim_uid: text("/spec/claimRef/uid", &[SPEC, 4, 4])?,
            node: text(node, &[SPEC, 9, 1, 1, 1, 3])?,
        })
    }
}

/// The PersistentVolumeClaims of a pod, as `namespace/name`. `None` if it has no node yet.
fn list_claims_of_scheduled_pod(key: &[u8], pod: &[u8]) -> Option<Vec<String>> {
    const SPEC_VOLUMES: u64 = 1;
    const CLAIM_NAME: [u64; 3] = [2, 10, 1];

    let (namespace, _) = std::str::from_utf8(key).ok()?.strip_prefix(PODS)?.split_once('/')?;
    read_text(pod, "/spec/nodeName", &[SPEC, 10])?;

    let mut names = Vec::new();
    if let Some(envelope) = pod.strip_prefix(PROTOBUF) {
        let mut spec = descend(envelope, &[ENVELOPE_CONTENT, SPEC])?;
        while !spec.is_empty() {
            if let (SPEC_VOLUMES, Field::Bytes(volume)) = take_field(&mut spec)? {
                names.extend(descend(volume, &CLAIM_NAME).and_then(to_text));
            }
        }
    } else {
        let pod: Value = serde_json::from_slice(pod).ok()?;
        for volume in pod["spec"]["volumes"].as_array()? {
            names.extend(volume["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned));
        }
    }
    Some(names.iter().map(|name| format!("{namespace}/{name}")).collect())
}

/// A text in an object, which `pointer` locates in JSON, and `fields` in protobuf.
fn read_text(object: &[u8], pointer: &str, fields: &[u64]) -> Option<String> {
    match object.strip_prefix(PROTOBUF) {
        Some(envelope) => to_text(descend(field_of(envelope, ENVELOPE_CONTENT)?, fields)?),
        None => to_text(serde_json::from_slice::<Value>(object).ok()?.pointer(pointer)?.as_str()?.as_bytes()),
    }
}

fn descend<'a>(message: &'a [u8], fields: &[u64]) -> Option<&'a [u8]> {
    fields.iter().try_fold(message, |message, number| field_of(message, *number))
}

fn to_text(bytes: &[u8]) -> Option<String> {
    String::from_utf8(bytes.to_vec()).ok().filter(|text| !text.is_empty())
}

fn without_deletion(object: &[u8]) -> Option<Vec<u8>> {
    let Some(envelope) = object.strip_prefix(PROTOBUF) else {
        let mut object: Value = serde_json::from_slice(object).ok()?;
        object.get_mut("metadata")?.as_object_mut()?.retain(|name, _| !name.starts_with("deletion"));
        return Some(object.to_string().into_bytes());
    };

    // The order of fields means nothing in protobuf.
    let replace = |message: &[u8], number: u64, value: &[u8]| {
        Some([without_fields(message, &[number])?, bytes_field(number, value)].concat())
    };
    let content = field_of(envelope, ENVELOPE_CONTENT)?;
    let metadata = without_fields(field_of(content, METADATA)?, &DELETION)?;
    let envelope = replace(envelope, ENVELOPE_CONTENT, &replace(content, METADATA, &metadata)?)?;
    Some([PROTOBUF, &envelope].concat())
}

fn without_fields(mut message: &[u8], unwanted: &[u64]) -> Option<Vec<u8>> {
    let mut kept = Vec::new();
    while !message.is_empty() {
        let start = message;
        let (number, _) = take_field(&mut message)?;
        if !unwanted.contains(&number) {
            kept.extend(&start[..start.len() - message.len()]);
        }
    }
    Some(kept)
}

#[cfg(test)]
mod tests;
