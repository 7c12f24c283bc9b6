//! The two Kubernetes clients: `KubeReader` can only read, and `KubeApi` can also write. Only this module and its
//! children can send a request.

mod config_file;
mod connection;
mod node_watch;
mod read;
#[cfg(feature = "testing")]
mod seam;
mod watched_nodes;
mod write;

use std::net::SocketAddr;
use std::ops::Deref;
use std::path::Path;

use muster_core::k3s::K3sRole;
use muster_core::types::Known;
use muster_sys::edge::http::{ClientCertificate, Http, MutualTls, Trust};

pub use self::config_file::Kubeconfig;
use self::connection::{Endpoint, Login};
pub use self::write::DeleteIf;
pub(crate) use self::write::{EvictionMode, Pace};

/// Knows where k3s keeps its data on this host.
pub trait DataDirectory {
    fn data_dir(&self) -> &Path;
}

/// A client that sends only GET requests and dry runs. It cannot be turned into a [`KubeApi`].
///
/// It is cheap to make, and reads k3s's certificates anew each time, so it picks up renewed ones. Its connections
/// belong to the [`Http`].
pub struct KubeReader<'a>(Endpoint<'a>);

impl<'a> KubeReader<'a> {
    /// A client for the API at `at`: a server's own, or an agent's local load balancer. It uses the admin
    /// certificate on a server and the kubelet's on an agent, and is absent until k3s has written that
    /// certificate.
    pub fn local(http: &'a Http, role: K3sRole, paths: &impl DataDirectory, at: SocketAddr) -> Known<Self> {
        read_certificates(role, paths.data_dir()).map(|tls| Self::at_url(http, &format!("https://{at}"), tls))
    }

    /// A client with the certificate of k3s's network policy controller, which every machine has. It is needed
    /// because a kubelet may read neither policies nor the pods of other machines.
    pub fn as_network_controller(&self, paths: &impl DataDirectory) -> Known<Self> {
        let names = ["server-ca.crt", "client-k3s-controller.crt", "client-k3s-controller.key"];
        let files = names.map(|name| paths.data_dir().join("agent").join(name));
        MutualTls::read(files).map(|tls| Self::at_url(self.0.http, &self.0.url, tls))
    }

    fn at_url(http: &'a Http, url: &str, tls: MutualTls) -> Self {
        Self(Endpoint { http, url: url.trim_end_matches('/').to_owned(), login: Login::Certificate(tls) })
    }
}

fn read_certificates(role: K3sRole, data_dir: &Path) -> Known<MutualTls> {
    let (directory, names) = match role {
        K3sRole::Server => ("server/tls", ["server-ca.crt", "client-admin.crt", "client-admin.key"]),
        K3sRole::Agent => ("agent", ["server-ca.crt", "client-kubelet.crt", "client-kubelet.key"]),
    };
    MutualTls::read(names.map(|name| data_dir.join(directory).join(name)))
}

/// A client that can change the cluster. It has all methods of [`KubeReader`], too.
pub struct KubeApi<'a>(KubeReader<'a>);

impl<'a> Deref for KubeApi<'a> {
    type Target = KubeReader<'a>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<'a> KubeApi<'a> {
    /// See [`KubeReader::local`].
    pub fn local(http: &'a Http, role: K3sRole, paths: &impl DataDirectory, at: SocketAddr) -> Known<Self> {
        KubeReader::local(http, role, paths, at).map(Self)
    }

    /// As [`KubeApi::local`], at a URL such as that of a balancer.
    pub fn through(http: &'a Http, role: K3sRole, paths: &impl DataDirectory, url: &str) -> Known<Self> {
        read_certificates(role, paths.data_dir()).map(|tls| Self::at_url(http, url, tls))
    }

    /// The API at an address, with an authority (PEM) and a client certificate.
    pub fn new(http: &'a Http, at: SocketAddr, ca: Vec<u8>, certificate: ClientCertificate) -> Self {
        Self::at_url(http, &format!("https://{at}"), MutualTls { trust: Trust::Only(ca), certificate })
    }

    pub fn at_url(http: &'a Http, url: &str, tls: MutualTls) -> Self {
        Self(KubeReader::at_url(http, url, tls))
    }

    pub fn of_kubeconfig(http: &'a Http, config: &Kubeconfig) -> Self {
        let login = Login::Kubeconfig(config.session.clone());
        Self(KubeReader(Endpoint { http, url: config.server.clone(), login }))
    }

    pub fn into_reader(self) -> KubeReader<'a> {
        self.0
    }
}

#[cfg(test)]
mod tests;
