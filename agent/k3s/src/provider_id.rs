//! Gives the kubelet the cloud's ID of this machine.
//!
//! The kubelet uses the ID only when it creates its Node, so an existing Node keeps its own. A drop-in needs
//! no restart of k3s. An ID of the owner's wins.

use std::path::PathBuf;

use muster_sys::edge::fs::{self, FsError};

use super::Paths;
use super::config::kubelet::{self, KubeletConfig, Layers, PROVIDER_ID_FILE};

pub fn path(paths: &Paths) -> PathBuf {
    kubelet::directory(paths).join(PROVIDER_ID_FILE)
}

pub fn write(paths: &Paths, id: &str) -> Result<(), FsError> {
    if KubeletConfig::read(paths, Layers::OperatorOnly)
        .is_ok_and(|owners| owners.fields["providerID"].is_string())
    {
        return fs::remove(&path(paths));
    }
    kubelet::put(paths, PROVIDER_ID_FILE, &format!("providerID: {}\n", serde_json::Value::from(id)))
}
