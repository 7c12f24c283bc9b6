//! Finds this server's own etcd learner and promotes it to a voter, because k3s tries that only every 15 seconds.
//!
//! Both requests go to the local etcd's peer port, by which members forward promotions to their leader. A
//! learner refuses these requests on its client port, and often opens that port only after 15 seconds. If the
//! requests fail, k3s still promotes the member.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::Context;
use muster_core::types::{Known, url_host};
use muster_sys::edge::http::Http;
use muster_sys::edge::net::netif;
use serde_json::Value;

use super::{EtcdApi, EtcdReader, Paths, REQUEST_TIMEOUT};

const PEER_PORT: u16 = 2380;
const LOOPBACKS: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), PEER_PORT),
    SocketAddr::new(IpAddr::V6(Ipv6Addr::LOCALHOST), PEER_PORT),
];

fn peer_port_client<'a>(http: &'a Http, paths: &Paths, at: &[SocketAddr]) -> Known<EtcdApi<'a>> {
    EtcdReader::with_certificates(http, paths, at.to_vec(), "peer-ca", "peer-server-client").map(EtcdApi)
}

/// The id of the local member, if it lists itself as a learner.
pub async fn find_own_learner_id(http: &Http, paths: &Paths) -> Option<u64> {
    let Known::Yes(peer) = peer_port_client(http, paths, &LOOPBACKS) else { return None };
    for address in &peer.at {
        let url = format!("https://{address}/members");
        if let Ok(answer) = http.get(&peer.tls.request(&url, REQUEST_TIMEOUT, 64 * 1024)).await {
            return find_own_learner(&answer.body, |address| netif::interface_of(address).is_some());
        }
    }
    None
}

/// The id of the listed learner, if its address is this machine's. A new member has no name to match.
fn find_own_learner(members: &[u8], is_own: impl Fn(IpAddr) -> bool) -> Option<u64> {
    let members: Vec<Value> = serde_json::from_slice(members).ok()?;
    let learner = members.iter().find(|member| member["isLearner"] == true)?;
    let address = url_host(learner["peerURLs"][0].as_str()?).parse().ok()?;
    let id = learner["id"].as_u64()?;
    is_own(address).then_some(id)
}

/// Asks etcd to promote a member.
///
/// # Errors
/// etcd does not answer, or refuses, as it does while the member lags.
pub async fn promote(http: &Http, paths: &Paths, member: u64) -> anyhow::Result<()> {
    promote_at(http, paths, &LOOPBACKS, member).await
}

async fn promote_at(http: &Http, paths: &Paths, at: &[SocketAddr], member: u64) -> anyhow::Result<()> {
    let peer = peer_port_client(http, paths, at).into_result()?;
    let peer = peer.context("this server has no certificates for etcd")?;
    peer.send(&format!("members/promote/{member}"), &serde_json::json!({})).await.map(drop)
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::fs::{create_directory, write_atomic};
    use muster_sys::edge::http::testing::{Authority, Server, reply};

    use super::*;

    #[test]
    fn only_a_learner_at_an_own_address_is_this_machine() {
        let members = br#"[{"id":1,"peerURLs":["https://10.0.0.1:2380"],"name":"node1-afdf0303"},
            {"id":18446744073709551614,"peerURLs":["https://10.0.0.2:2380"],"isLearner":true}]"#;
        let on = |last: u8| find_own_learner(members, |address| address == IpAddr::from([10, 0, 0, last]));
        assert_eq!((on(1), on(2)), (None, Some(u64::MAX - 1)));
    }

    #[tokio::test]
    async fn a_promotion_uses_the_peer_certificate_and_a_refusal_is_quoted() {
        let (ca, directory) = (Authority::new("etcd-peer"), tempfile::tempdir().unwrap());
        let (paths, (certificate, key)) = (Paths::under(directory.path()), ca.client("etcd-peer"));
        let tls = paths.data_dir.join("server/tls/etcd");
        create_directory(&tls, 0o755).unwrap();
        for (name, text) in [
            ("peer-ca.crt", ca.pem()),
            ("peer-server-client.crt", certificate),
            ("peer-server-client.key", key),
        ] {
            write_atomic(&tls.join(name), text.as_bytes(), 0o600).unwrap();
        }
        let lags = "etcdserver: can only promote a learner member which is in sync with leader";
        let server = Server::start(Some(ca.server(&["127.0.0.1"], Some(&ca))), move |request| {
            if request.path == "/members/promote/7" { reply(200, "[]") } else { reply(412, lags) }
        })
        .await;
        promote_at(&Http::new(), &paths, &[server.at], 7).await.unwrap();
        assert!(
            promote_at(&Http::new(), &paths, &[server.at], 8).await.unwrap_err().to_string().contains(lags)
        );
    }
}
