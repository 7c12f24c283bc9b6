//! The two Kubernetes clients: `KubeReader` can only read, and `KubeApi` can also write. Only this file sends
//! requests.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Deref;
use std::path::Path;
use std::time::Duration;

use muster_core::k3s::K3sRole;
use muster_core::types::Known;
use muster_sys::edge::http::{ClientCertificate, Http, HttpError, HttpResponse, MutualTls, Trust, WriteMode};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(3);

/// Knows where k3s keeps its data on this host.
pub trait DataDirectory {
    fn data_dir(&self) -> &Path;
}

/// A client that sends only GET requests and dry runs. It cannot be turned into a [`KubeApi`].
pub struct KubeReader<'a> {
    http: &'a Http,
    base: String,
    tls: MutualTls,
}

impl<'a> KubeReader<'a> {
    /// A client for the API at `at`: a server's own, or an agent's local load balancer. It uses the admin
    /// certificate on a server and the kubelet's on an agent, and is absent until k3s has written that
    /// certificate.
    pub fn local(http: &'a Http, role: K3sRole, paths: &impl DataDirectory, at: SocketAddr) -> Known<Self> {
        let (directory, names) = match role {
            K3sRole::Server => ("server/tls", ["server-ca.crt", "client-admin.crt", "client-admin.key"]),
            K3sRole::Agent => ("agent", ["server-ca.crt", "client-kubelet.crt", "client-kubelet.key"]),
        };
        let files = names.map(|name| paths.data_dir().join(directory).join(name));
        MutualTls::read(files).map(|tls| Self { http, base: format!("https://{at}"), tls })
    }

    /// A client with the certificate of k3s's network policy controller, which every machine has. It is needed
    /// because a kubelet may read neither policies nor the pods of other machines.
    pub fn as_network_controller(&self, paths: &impl DataDirectory) -> Known<Self> {
        let names = ["server-ca.crt", "client-k3s-controller.crt", "client-k3s-controller.key"];
        let files = names.map(|name| paths.data_dir().join("agent").join(name));
        MutualTls::read(files).map(|tls| Self { http: self.http, base: self.base.clone(), tls })
    }

    pub async fn get(&self, path: &str, most_bytes: usize) -> Result<HttpResponse, HttpError> {
        self.http.get(&self.tls.request(&format!("{}{path}", self.base), TIMEOUT, most_bytes)).await
    }

    /// The API checks this merge patch, and stores nothing.
    pub(crate) async fn dry_run_patch(&self, path: &str, patch: &Value) -> Result<HttpResponse, HttpError> {
        let url = format!("{}{path}?dryRun=All", self.base);
        let request = self.tls.request(&url, TIMEOUT, 1024 * 1024);
        self.http.write(WriteMode::Merge, &request, patch.to_string().into_bytes()).await
    }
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
        // `local` only supplies the certificates. Its address is replaced with `url`.
        let placeholder = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 6443);
        let base = url.trim_end_matches('/').to_owned();
        KubeReader::local(http, role, paths, placeholder).map(|reader| Self(KubeReader { base, ..reader }))
    }

    /// The API at an address, with an authority (PEM) and a client certificate.
    pub fn new(http: &'a Http, at: SocketAddr, ca: Vec<u8>, certificate: ClientCertificate) -> Self {
        Self::at_url(http, &format!("https://{at}"), MutualTls { trust: Trust::Only(ca), certificate })
    }

    /// The API of a kubeconfig.
    pub fn at_url(http: &'a Http, url: &str, tls: MutualTls) -> Self {
        Self(KubeReader { http, base: url.to_owned(), tls })
    }

    pub fn into_reader(self) -> KubeReader<'a> {
        self.0
    }

    pub async fn write(
        &self,
        mode: WriteMode,
        path: &str,
        body: Vec<u8>,
        most_bytes: usize,
    ) -> Result<HttpResponse, HttpError> {
        self.write_within(TIMEOUT, mode, path, body, most_bytes).await
    }

    pub(crate) async fn write_within(
        &self,
        timeout: Duration,
        mode: WriteMode,
        path: &str,
        body: Vec<u8>,
        most_bytes: usize,
    ) -> Result<HttpResponse, HttpError> {
        let url = format!("{}{path}", self.base);
        self.http.write(mode, &self.tls.request(&url, timeout, most_bytes), body).await
    }

    pub async fn send_delete(
        &self,
        path: &str,
        options: &Value,
        most_bytes: usize,
    ) -> Result<HttpResponse, HttpError> {
        let url = format!("{}{path}", self.base);
        self.http.delete(&self.tls.request(&url, TIMEOUT, most_bytes), options.to_string().into_bytes()).await
    }
}
