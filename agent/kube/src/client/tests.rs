use std::path::PathBuf;
use std::sync::Arc;

use muster_sys::edge::http::testing::{Authority, Server, reply};
use tokio::runtime::{Builder, Runtime};

use super::*;

struct Data(tempfile::TempDir);

impl DataDirectory for Data {
    fn data_dir(&self) -> &Path {
        self.0.path()
    }
}

impl Data {
    fn tls(&self) -> PathBuf {
        self.data_dir().join("server/tls")
    }

    fn install(&self, server_ca: &Authority, client_ca: &Authority) {
        let (certificate, key) = client_ca.client("system:admin");
        std::fs::create_dir_all(self.tls()).unwrap();
        for (name, pem) in
            [("server-ca.crt", server_ca.pem()), ("client-admin.crt", certificate), ("client-admin.key", key)]
        {
            std::fs::write(self.tls().join(name), pem).unwrap();
        }
    }

    fn reader<'a>(&self, http: &'a Http, server: &Server) -> KubeReader<'a> {
        KubeReader::local(http, K3sRole::Server, self, server.at).required("").unwrap()
    }
}

async fn start_api(ca: &Authority) -> Server {
    Server::start(Some(ca.server(&["127.0.0.1"], Some(ca))), |seen| {
        reply(if seen.certified { 200 } else { 401 }, "")
    })
    .await
}

#[tokio::test]
async fn a_client_is_reused_until_k3s_renews_a_certificate_or_a_ca() {
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let server = start_api(&new).await;
    let data = Data(tempfile::tempdir().unwrap());
    let http = Http::new();

    for (server_ca, client_ca, is_accepted) in [(&old, &new, false), (&new, &old, false), (&new, &new, true)]
    {
        data.install(server_ca, client_ca);
        assert_eq!(data.reader(&http, &server).ready().await == Known::Yes(true), is_accepted);
    }
    let connect = || data.reader(&http, &server).0.connect().unwrap();
    assert!(Arc::ptr_eq(&connect(), &connect()));
}

#[test]
fn a_command_can_use_one_client_in_several_runtimes() {
    let build_runtime = || -> Runtime { Builder::new_current_thread().enable_all().build().unwrap() };
    let ca = Authority::new("cluster");
    let server_runtime = Runtime::new().unwrap();
    let server = server_runtime.block_on(start_api(&ca));
    let data = Data(tempfile::tempdir().unwrap());
    data.install(&ca, &ca);
    let http = Http::new();
    let api = data.reader(&http, &server);

    let idle = build_runtime();
    assert_eq!(idle.block_on(api.ready()), Known::Yes(true));
    for _ in 0..2 {
        assert_eq!(build_runtime().block_on(api.ready()), Known::Yes(true));
    }
}

#[tokio::test(start_paused = true)]
async fn an_eviction_is_not_abandoned_while_a_slow_api_may_still_finish_it() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let ca = Authority::new("cluster");
    let data = Data(tempfile::tempdir().unwrap());
    data.install(&ca, &ca);
    let http = Http::new();
    let api =
        KubeApi::local(&http, K3sRole::Server, &data, silent.local_addr().unwrap()).required("").unwrap();

    let began = tokio::time::Instant::now();
    assert!(
        api.request_eviction("n", "web", DeleteIf::Exists, EvictionMode::Real, Pace::Patient).await.is_err()
    );
    assert_eq!(began.elapsed().as_secs(), 30);
}
