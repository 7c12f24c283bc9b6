//! Gives the kubelet the cloud's ID of this machine.
//!
//! The kubelet uses the ID only when it creates its Node, so an existing Node keeps its own. A drop-in needs
//! no restart of k3s, and an operator's flag or later drop-in overrides it.

use std::path::PathBuf;

use muster_core::types::Secret;
use muster_sys::edge::fs::FsError;

use super::Paths;
use super::config::place;
use super::config::render::WantedFile;

pub fn path(paths: &Paths) -> PathBuf {
    paths.data_dir.join("agent/etc/kubelet.conf.d/00-muster-provider-id.conf")
}

pub fn write(paths: &Paths, id: &str) -> Result<(), FsError> {
    let quoted = serde_json::Value::from(id);
    let text = format!(
        "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nproviderID: {quoted}\n"
    );
    place::put(&[WantedFile { path: path(paths), content: Secret::new(text), mode: 0o600 }]).map(drop)
}
