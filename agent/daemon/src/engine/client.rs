//! The Kubernetes and etcd clients that a driver can move into a background task. Reading is always possible.
//! Writing needs an `Admitted` step.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use muster_core::decide::admission::Admitted;
use muster_core::feature::Step;
use muster_core::k3s::K3sRole;
use muster_core::types::Known;
use muster_k3s::Paths;
use muster_k3s::etcd::{EtcdApi, EtcdReader};
use muster_kube::{KubeApi, KubeReader};
use muster_sys::edge::http::Http;
use tokio::sync::Notify;

const NO_ETCD: &str = "this server has no certificates for etcd";

/// Where the API answers on this machine. An agent has a balancer in front of the servers.
pub(super) fn locate_api(loopback: IpAddr, role: K3sRole) -> SocketAddr {
    SocketAddr::new(loopback, if role == K3sRole::Server { 6443 } else { 6444 })
}

/// Makes read-only clients of the local k3s.
#[derive(Clone)]
pub struct Reader {
    pub http: Arc<Http>,
    pub paths: Paths,
    pub own_address: IpAddr,
    /// Where k3s's ports on this machine answer.
    pub loopback: IpAddr,
    /// Selects the certificate for Kubernetes.
    pub role: K3sRole,
    pub wake: Arc<Notify>,
}

impl Reader {
    pub fn kube(&self) -> Known<KubeReader<'_>> {
        KubeReader::local(&self.http, self.role, &self.paths, locate_api(self.loopback, self.role))
    }

    pub fn etcd(&self) -> anyhow::Result<EtcdReader<'_>> {
        Ok(EtcdReader::local(&self.http, &self.paths).required(NO_ETCD)?)
    }

    /// A driver's only way to a client that changes etcd. A sensor has no admitted step, so it cannot call this.
    pub fn etcd_for(&self, _step: &Admitted<impl Step>) -> anyhow::Result<EtcdApi<'_>> {
        Ok(EtcdApi::local(&self.http, &self.paths).required(NO_ETCD)?)
    }

    /// A driver's only way to a client that writes to the API.
    pub fn into_writer(self, step: &Admitted<impl Step>) -> anyhow::Result<Writer> {
        anyhow::ensure!(!step.get().declare().writes.is_empty(), "this step declares no write to the API");
        Ok(Writer(self))
    }
}

pub struct Writer(Reader);

impl Writer {
    pub fn kube(&self) -> Known<KubeApi<'_>> {
        let Reader { http, role, paths, loopback, .. } = &self.0;
        KubeApi::local(http, *role, paths, locate_api(*loopback, *role))
    }
}

#[cfg(test)]
mod tests;
