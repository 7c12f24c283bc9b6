//! The changes that the lab makes to a stack's objects.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::{CHART_PORT, GIT_PORT};
use crate::net::GATEWAY;

pub(super) fn is_database(object: &Value) -> bool {
    object["apiVersion"] == "postgresql.cnpg.io/v1" && object["kind"] == "Cluster"
}

/// Replaces a repository by the lab's. For a chart, it returns the name of the archive that the lab must serve.
pub(super) fn point_at_lab(object: &mut Value) -> Option<String> {
    if object["kind"] == "GitRepository" {
        object["spec"]["url"] = json!(format!("http://{GATEWAY}:{GIT_PORT}/apps.git"));
    }
    if object["kind"] != "HelmChart" {
        return None;
    }
    let spec = &object["spec"];
    let archive = format!("{}-{}.tgz", spec["chart"].as_str()?, spec["version"].as_str()?);
    let url = format!("http://{GATEWAY}:{CHART_PORT}/{archive}");
    json_patch::merge(object, &json!({ "spec": { "chart": url, "repo": null, "version": null } }));
    Some(archive)
}

/// One machine has room for only one instance of the database, and of Cilium's operator.
pub(super) fn fit_to_machines(object: &mut Value, machines: u8) {
    if machines == 1 && is_database(object) {
        json_patch::merge(
            object,
            &json!({ "spec": { "instances": 1, "postgresql": { "synchronous": null } } }),
        );
    }
    if machines == 1 && object["spec"]["chart"].as_str().is_some_and(|chart| chart.contains("cilium")) {
        json_patch::merge(object, &json!({ "spec": { "set": { "operator.replicas": 1 } } }));
    }
}

/// Applies the merge patch `KIND-NAME.yaml`, if the directory has one.
pub(super) fn merge_change(object: &mut Value, directory: &Path) -> Result<()> {
    let kind = object["kind"].as_str().context("an object has no kind")?;
    let name = object["metadata"]["name"].as_str().context("an object has no name")?;
    let file = directory.join(format!("{kind}-{name}.yaml"));
    if file.exists() {
        let patch: Value = serde_saphyr::from_str(&fs::read_to_string(&file)?)?;
        json_patch::merge(object, &patch);
        eprintln!("==> {} changes the stack", file.display());
    }
    Ok(())
}
