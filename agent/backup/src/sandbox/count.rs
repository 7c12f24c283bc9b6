//! Counts the objects of the sandbox's API, from inside the sandbox.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use muster_core::k3s::K3sRole;
use muster_core::types::Known;
use muster_k3s::Paths;
use muster_kube::KubeReader;
use muster_kube::counts::Kind;
use muster_sys::edge::http::Http;
use muster_sys::edge::{clock, fs};
use serde::{Deserialize, Serialize};

use super::timeouts::find_drill_timeout;

/// The kinds of object that are counted. Each has its name in etcd's keys.
const COUNTED_KINDS: [(&str, Kind); 6] = [
    ("namespaces", Kind::Namespaces),
    ("configmaps", Kind::ConfigMaps),
    ("secrets", Kind::Secrets),
    ("serviceaccounts", Kind::ServiceAccounts),
    ("deployments", Kind::Deployments),
    ("clusterroles", Kind::ClusterRoles),
];

/// The address of the sandbox's API, and the number of objects of each kind that it must have.
#[derive(Serialize, Deserialize)]
pub(super) struct Expected {
    pub(super) api: SocketAddr,
    pub(super) objects: BTreeMap<String, u64>,
}

/// The result that the sandbox leaves in a file.
#[derive(Serialize, Deserialize)]
pub(super) enum Counted {
    Ok(u64),
    Err(String),
}

/// Runs inside the sandbox, as `muster backup count`: counts the API's objects, and writes `counted.json`.
pub async fn write_count(sandbox: &Path) -> anyhow::Result<()> {
    let result =
        count_objects(sandbox).await.map_or_else(|cause| Counted::Err(format!("{cause:#}")), Counted::Ok);
    Ok(fs::write_json(&sandbox.join("counted.json"), &result)?)
}

async fn count_objects(sandbox: &Path) -> anyhow::Result<u64> {
    let text = fs::known_text(&sandbox.join("expected.json"));
    let text = text.yes().context("nobody said what is to be counted")?;
    let wanted: Expected = serde_json::from_str(text)?;
    let paths = Paths::new(&sandbox.join("k3s"), sandbox);
    let http = Http::new();
    let deadline = clock::now() + find_drill_timeout(sandbox);
    let api = loop {
        let api = KubeReader::local(&http, K3sRole::Server, &paths, wanted.api);
        if let Known::Yes(api) = api
            && api.ready().await == Known::Yes(true)
        {
            break api;
        }
        ensure!(clock::now() < deadline, "its API is not ready");
        tokio::time::sleep(Duration::from_millis(250)).await;
    };
    let mut total = 0;
    for (name, kind) in COUNTED_KINDS {
        let expected = wanted.objects.get(name).copied().unwrap_or_default();
        if expected == 0 {
            continue;
        }
        let found = api.count(kind, None).await.into_result()?.unwrap_or(0) as u64;
        ensure!(found >= expected, "its API has {found} {name}, and the backup {expected}");
        total += found;
    }
    Ok(total)
}
