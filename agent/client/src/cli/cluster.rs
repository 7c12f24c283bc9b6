//! The cluster to which a command gives an order through its API.

use anyhow::Context;
use muster_core::ledger::Record;
use muster_core::status::Status;
use muster_core::types::version::Version;
use muster_kube::KubeApi;
use muster_sys::edge::http::Http;
use muster_sys::edge::task::Runtime;

use super::remote::Remote;

/// A cluster as one of its servers sees it.
pub struct Cluster<'a> {
    pub status: Status,
    pub record: Record,
    pub api: KubeApi<'a>,
    /// It drives the connections of `api`.
    pub runtime: Runtime,
}

impl<'a> Cluster<'a> {
    pub(super) fn of_kubeconfig(remote: &Remote, status: Status, http: &'a Http) -> anyhow::Result<Self> {
        // The ledger only tells of an adoption or a recovery, and a server publishes no status during either.
        Ok(Self { status, record: Record::new(""), api: remote.api(http), runtime: super::runtime()? })
    }
}

/// Waits until an order on this Node would count. The servers remove one that is written earlier.
pub(super) async fn await_protection(status: &Status, api: &KubeApi<'_>, node: &str) -> anyhow::Result<()> {
    // Such a cluster has no policy, and obeys without one.
    if status.servers_predate(Version::V0_8) {
        return Ok(());
    }
    api.await_protection(node).await.context("nothing was changed")
}
