//! k3s's own snapshots of etcd. Every server lists its files as objects of the kind `ETCDSnapshotFile`.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::objects::{List, Object};
use super::{KubeError, KubeReader, PAGE_BYTES};

/// A snapshot that can be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// When it was taken, in Kubernetes's format: `2026-07-29T12:34:56Z`.
    pub taken_at: String,
    pub in_s3: bool,
}

type SnapshotFile = Object<Spec, Status, IgnoredAny>;

#[derive(Default, Deserialize)]
struct Spec {
    s3: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    creation_time: Option<String>,
    ready_to_use: Option<bool>,
}

/// Parses the list and keeps the usable snapshots, because k3s lists its failed attempts, too.
fn parse_usable_snapshots(body: &[u8]) -> serde_json::Result<Vec<Snapshot>> {
    let list: List<SnapshotFile> = serde_json::from_slice(body)?;
    let ready = list.items.into_iter().filter(|file| file.status.ready_to_use == Some(true));
    let snapshot = |file: SnapshotFile| {
        Some(Snapshot { taken_at: file.status.creation_time?, in_s3: file.spec.s3.is_some() })
    };
    Ok(ready.filter_map(snapshot).collect())
}

impl KubeReader<'_> {
    pub async fn snapshots(&self) -> Result<Vec<Snapshot>, KubeError> {
        let path = "/apis/k3s.cattle.io/v1/etcdsnapshotfiles";
        self.read_with(path, 8 * PAGE_BYTES, "the list of snapshots", parse_usable_snapshots).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_failed_upload_is_no_snapshot() {
        let file = |spec, ready: bool| {
            let status = json!({ "creationTime": "2026-07-29T12:00:03Z", "readyToUse": ready });
            json!({ "metadata": { "name": "x" }, "spec": spec, "status": status })
        };
        let (local, remote) =
            (json!({ "nodeName": "a" }), json!({ "nodeName": "s3", "s3": { "bucket": "b" } }));
        let list = json!({ "items": [file(local, true), file(remote.clone(), false), file(remote, true)] });
        let found = parse_usable_snapshots(list.to_string().as_bytes()).unwrap();
        assert_eq!(found.iter().map(|one| one.in_s3).collect::<Vec<_>>(), [false, true]);
    }
}
