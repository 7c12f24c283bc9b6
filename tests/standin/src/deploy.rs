//! k3s's deploy controller, which applies the files in `server/manifests` on every server.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use crate::api::resources::{self, ADD_ONS, DEFINITIONS, NAMESPACES, Resource};
use crate::api::{Failure, objects};
use crate::logs;
use crate::shared::Shared;
use crate::store::Store;

const ROUND: Duration = Duration::from_secs(15);

/// Tries each file in the order of the paths, until it is applied. All failures of a round go into one line.
pub async fn watch(shared: Arc<Shared>) {
    let Some(store) = shared.store() else { return };
    let mut applied: BTreeMap<PathBuf, String> = BTreeMap::new();
    loop {
        let mut failures = Vec::new();
        for path in list_files(&shared.paths.server("manifests")) {
            let Ok(text) = std::fs::read_to_string(&path) else { continue };
            if applied.get(&path) == Some(&text) {
                continue;
            }
            match deploy(store, &path, &text).await {
                Ok(()) => drop(applied.insert(path, text)),
                Err(cause) => failures.push(format!("failed to process {}: {cause}", path.display())),
            }
        }
        if !failures.is_empty() {
            logs::error(format!("Failed to process config: {}", failures.join("\n")));
        }
        tokio::time::sleep(ROUND).await;
    }
}

fn list_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_skipped = name.starts_with('.') || directory.join(format!("{name}.skip")).exists();
        if entry.path().is_dir() {
            files.extend(list_files(&entry.path()));
        } else if !is_skipped && [".yaml", ".yml", ".json"].iter().any(|ending| name.ends_with(ending)) {
            files.push(entry.path());
        }
    }
    files.sort();
    files
}

/// The Addon exists from the first attempt on, and gets the file's checksum only after a success.
async fn deploy(store: &Store, path: &Path, text: &str) -> Result<(), String> {
    let file_name = path.file_name().unwrap_or_default().to_string_lossy();
    let name = file_name.split('.').next().unwrap_or_default();
    let mut add_on = json!({ "metadata": { "name": name }, "spec": { "source": path } });
    match objects::create(store, &ADD_ONS, "kube-system", add_on.clone()).await {
        Err(failure) if failure.code != 409 => return Err(failure.message),
        _ => {}
    }

    let documents: Vec<Value> =
        serde_saphyr::from_multiple(text).map_err(|_| "error converting YAML to JSON".to_owned())?;
    let mut failures = Vec::new();
    for document in documents.iter().filter(|document| !document.is_null()) {
        for object in document["items"].as_array().map_or(std::slice::from_ref(document), Vec::as_slice) {
            failures.extend(apply(store, name, object).await.err());
        }
    }
    if !failures.is_empty() {
        return Err(failures.join(", "));
    }

    add_on["spec"]["checksum"] = json!(hex::encode(digest(&SHA256, text.as_bytes())));
    put(store, &ADD_ONS, "kube-system", &add_on).await.map_err(|failure| failure.message)
}

/// An object of a kind that the stand-in does not serve is checked, and not stored.
async fn apply(store: &Store, add_on: &str, object: &Value) -> Result<(), String> {
    let text = |pointer| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
    let (group, version) = text("/apiVersion").split_once('/').unwrap_or(("", text("/apiVersion")));
    let kind = text("/kind");
    let name = text("/metadata/name");
    let namespace = Some(text("/metadata/namespace")).filter(|given| !given.is_empty()).unwrap_or("default");
    let describe = |failure: Failure| {
        let what = format!("{namespace}/{name} {group}/{version}, Kind={kind}");
        format!("failed to create {what} for  kube-system/{add_on}: {}", failure.message)
    };

    if group.contains('.') && !group.ends_with(".k8s.io") && !group.ends_with(".cattle.io") {
        let (definitions, _) = objects::list(store, &DEFINITIONS, "").await.map_err(describe)?;
        if !definitions
            .iter()
            .any(|crd| crd["spec"]["group"] == group && crd["spec"]["names"]["kind"] == kind)
        {
            return Err("the server could not find the requested resource".to_owned());
        }
    }
    objects::get(store, &NAMESPACES, "", namespace).await.map_err(describe)?;
    if name.contains('_') {
        let cause = format!("{kind} {name:?} is invalid: metadata.name: Invalid value: {name:?}");
        return Err(describe(Failure::new(422, cause)));
    }

    let Some(resource) = resources::ALL.iter().find(|served| served.group == group && served.kind == kind)
    else {
        return Ok(());
    };
    put(store, resource, namespace, object).await.map_err(describe)
}

async fn put(store: &Store, resource: &Resource, namespace: &str, object: &Value) -> Result<(), Failure> {
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let merge = |current: &Value| {
        let mut next = current.clone();
        crate::api::patch::merge(&mut next, object);
        Ok(next)
    };
    match objects::change(store, resource, namespace, name, None, merge).await {
        Err(failure) if failure.code == 404 => {
            objects::create(store, resource, namespace, object.clone()).await.map(drop)
        }
        changed => changed.map(drop),
    }
}
