//! k3s's own snapshots of etcd. Every server lists its files as objects of the kind `ETCDSnapshotFile`.

use crate::prelude::*;

/// A snapshot that can be restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// When it was taken, in Kubernetes's format: `2026-07-29T12:34:56Z`.
    pub taken_at: String,
    pub in_s3: bool,
}

/// `None` for a failed attempt, which k3s lists too.
fn to_usable_snapshot(file: DynamicObject) -> Option<Snapshot> {
    let status = &file.data["status"];
    let taken_at = status["creationTime"].as_str().filter(|_| status["readyToUse"] == true)?;
    Some(Snapshot { taken_at: taken_at.to_owned(), in_s3: !file.data["spec"]["s3"].is_null() })
}

impl KubeReader<'_> {
    pub async fn snapshots(&self) -> Result<Vec<Snapshot>, KubeError> {
        let files = Collection::custom("k3s.cattle.io/v1", "ETCDSnapshotFile", None);
        self.list_reduced(&files, &ListParams::default(), to_usable_snapshot).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::testing::stored;

    #[test]
    fn a_failed_upload_is_no_snapshot() {
        let file = |spec, ready: bool| {
            let status = json!({ "creationTime": "2026-07-29T12:00:03Z", "readyToUse": ready });
            json!({ "metadata": { "name": "x" }, "spec": spec, "status": status })
        };
        let (local, remote) =
            (json!({ "nodeName": "a" }), json!({ "nodeName": "s3", "s3": { "bucket": "b" } }));
        let files = [file(local, true), file(remote.clone(), false), file(remote, true)].map(stored);
        let found = files.into_iter().filter_map(to_usable_snapshot);
        assert_eq!(Vec::from_iter(found.map(|one| one.in_s3)), [false, true]);
    }
}
