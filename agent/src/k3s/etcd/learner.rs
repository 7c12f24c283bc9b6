//! Promotes this server's own member of etcd, which k3s does only every 15 seconds.
//!
//! A learner refuses the client API for that, and the voters serve its gateway on loopback only. So the request
//! goes to the learner's peer port, by which members forward promotions to their leader. If it fails, k3s still
//! promotes the member.

use std::net::{IpAddr, SocketAddr};

use super::{EtcdApi, Http, Paths};
use crate::types::Known;

const PEER_PORT: u16 = 2380;

/// Asks etcd to promote the member that runs at `address`.
///
/// # Errors
/// etcd does not answer, or refuses, as it does while the member lags.
pub async fn promote(http: &Http, paths: &Paths, address: IpAddr, member: u64) -> Result<(), String> {
    promote_at(http, paths, SocketAddr::new(address, PEER_PORT), member).await
}

async fn promote_at(http: &Http, paths: &Paths, at: SocketAddr, member: u64) -> Result<(), String> {
    match EtcdApi::with_certificates(http, paths, vec![at], "peer-ca", "peer-server-client") {
        Known::Yes(peer) => {
            peer.send(&format!("members/promote/{member}"), &serde_json::json!({}), None).await.map(drop)
        }
        Known::Absent => Err("this server has no certificates for etcd".to_owned()),
        Known::Unknown(unread) => Err(unread.to_string()),
    }
}

impl EtcdApi<'_> {
    /// The id of the local member, if it reports that it is a learner.
    pub async fn learner(&self) -> Option<u64> {
        self.status(learner_id).await.ok()
    }
}

fn learner_id(status: &[u8]) -> Option<u64> {
    let status: serde_json::Value = serde_json::from_slice(status).ok()?;
    status["header"]["member_id"].as_str().filter(|_| status["isLearner"] == true)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::fs::{create_directory, write_atomic};
    use crate::k3s::testing::{Authority, Server, reply};

    #[test]
    fn only_a_learners_status_names_a_learner() {
        let header = r#""header":{"member_id":"18446744073709551614"}"#;
        assert_eq!(learner_id(format!(r#"{{{header},"isLearner":true}}"#).as_bytes()), Some(u64::MAX - 1));
        assert_eq!(learner_id(format!("{{{header}}}").as_bytes()), None);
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
        assert_eq!(promote_at(&Http::new(), &paths, server.at, 7).await, Ok(()));
        assert!(promote_at(&Http::new(), &paths, server.at, 8).await.unwrap_err().contains(lags));
    }
}
