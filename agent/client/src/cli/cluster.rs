//! The cluster to which a command gives an order through its API.

use muster_core::ledger::Record;
use muster_core::status::Status;
use muster_kube::KubeApi;
use muster_sys::edge::http::Http;
use tokio::runtime::Runtime;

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
        // A workstation has no ledger, so the record is empty. The checks read it only to detect an adoption or a
        // recovery, and a server that publishes a status is in neither.
        Ok(Self { status, record: Record::new(""), api: remote.api(http), runtime: super::runtime()? })
    }
}
