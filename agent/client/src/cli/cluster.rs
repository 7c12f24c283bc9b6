//! The cluster to which a command gives an order through its API.

use super::remote::Remote;
use crate::edge::http::Http;
use crate::edge::task::Runtime;
use crate::kube::KubeApi;
use crate::ledger::Record;
use crate::report::Status;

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
