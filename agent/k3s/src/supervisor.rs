//! A client for the supervisor API of a k3s server, on this host or another: `/ping`, `/cacerts`, `/db/info`.
//!
//! Addresses are base URLs without a slash at the end, such as `https://10.77.0.2:6443`. Passwords are sent
//! only to a server whose certificate a pinned CA has signed.

use std::time::Duration;

use muster_core::types::{CaHash, Known, Secret, try_yes};
use muster_sys::edge::http::{Credentials, Http, HttpError, HttpRequest, HttpResponse, Trust};

use super::ca::CaBundle;
use super::facts::{ListedMember, parse_members};

pub const TIMEOUT: Duration = Duration::from_secs(3);
/// etcd's error while its leader changes, and the delay before a retry.
const LEADER_CHANGED: &str = "etcdserver: leader changed";
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(200);

pub struct SupervisorApi<'a> {
    http: &'a Http,
}

impl<'a> SupervisorApi<'a> {
    pub fn new(http: &'a Http) -> Self {
        Self { http }
    }

    /// The answer, if its status is 200. Absent when nothing listens.
    async fn get(&self, url: &str, trust: &Trust, credentials: Credentials<'_>) -> Known<HttpResponse> {
        let request = HttpRequest { url, trust, credentials, timeout: TIMEOUT, max_body_bytes: 1024 * 1024 };
        match self.http.get(&request).await {
            Ok(answer) if answer.status == 200 => Known::Yes(answer),
            Ok(answer) => Known::unknown(url.to_owned(), format!("{}: {}", answer.status, answer.excerpt())),
            Err(HttpError::Refused { .. }) => Known::Absent,
            Err(error) => Known::unknown(url.to_owned(), error.to_string()),
        }
    }

    /// Whether a supervisor listens there. Absent if the connection is refused. Not a proof of membership.
    pub async fn ping(&self, base: &str) -> Known<()> {
        let url = format!("{base}/ping");
        match try_yes!(self.get(&url, &Trust::Anyone, Credentials::Nothing).await) {
            answer if answer.body.trim_ascii() == b"pong" => Known::Yes(()),
            answer => Known::unknown(url, format!("{}: {}", answer.status, answer.excerpt())),
        }
    }

    /// The CA of the server at this address. It is fetched twice: first without TLS verification, then trusting
    /// only the CA just received, so that a server cannot present somebody else's CA. Absent when nothing listens.
    pub async fn cacerts(&self, base: &str) -> Known<CaBundle> {
        let url = format!("{base}/cacerts");
        let fetch = async |trust: &Trust| {
            let answer = self.get(&url, trust, Credentials::Nothing).await;
            answer.and_then(|answer| Known::of_result(url.clone(), CaBundle::from_pem(answer.body)))
        };
        let first = try_yes!(fetch(&Trust::Anyone).await);
        let second = try_yes!(fetch(&Trust::Only(first.pinned_pem())).await);
        if second == first {
            Known::Yes(first)
        } else {
            Known::unknown(url.clone(), "two answers in a row differ")
        }
    }

    /// The hash of [`SupervisorApi::cacerts`].
    pub async fn cacerts_hash(&self, base: &str) -> Known<CaHash> {
        self.cacerts(base).await.map(|bundle| bundle.hash().clone())
    }

    /// Whether the server accepts this server password. Unknown while the server is starting or failing.
    pub async fn accepts_password(&self, base: &str, ca: &CaBundle, password: &Secret) -> Known<bool> {
        let url = format!("{base}/db/info");
        let trust = &Trust::Only(ca.pinned_pem());
        let credentials = Credentials::Password { user: "server", password };
        let request =
            HttpRequest { url: &url, trust, credentials, timeout: TIMEOUT, max_body_bytes: 1024 * 1024 };
        match self.http.get(&request).await.map(|answer| answer.status) {
            Ok(200) => Known::Yes(true),
            Ok(401 | 403) => Known::Yes(false),
            Ok(status) => Known::unknown(url.clone(), format!("status {status}")),
            Err(error) => Known::unknown(url.clone(), error.to_string()),
        }
    }

    /// The members of the server's etcd. From another host it needs the server password; on loopback it has
    /// needed none since April 2024. A server on another datastore answers 400, so the result is `Unknown`.
    pub async fn members(
        &self,
        base: &str,
        ca: &CaBundle,
        server_password: Option<&Secret>,
    ) -> Known<Vec<ListedMember>> {
        let url = format!("{base}/db/info");
        let credentials = match server_password {
            Some(password) => Credentials::Password { user: "server", password },
            None => Credentials::Nothing,
        };
        let trust = Trust::Only(ca.pinned_pem());
        let mut answer = self.get(&url, &trust, credentials).await;
        // etcd refuses requests while its leader changes. That proves nothing about its members.
        for _ in 0..3 {
            if !matches!(&answer, Known::Unknown(unread) if unread.cause.contains(LEADER_CHANGED)) {
                break;
            }
            tokio::time::sleep(LEADER_RETRY_DELAY).await;
            answer = self.get(&url, &trust, credentials).await;
        }
        answer.and_then(|answer| Known::of_result(url, parse_members(&answer.body)))
    }
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::http::testing::{Authority, Server, reply};

    use super::*;

    #[tokio::test]
    async fn a_ca_appended_to_the_pinned_root_gets_no_password() {
        let (ours, other) = (Authority::new("root"), Authority::new("other"));
        let bundle = |pem: String| CaBundle::from_pem(pem.into_bytes()).unwrap();
        let shown = ours.pem().repeat(2) + &other.pem();
        let appended = bundle(shown.clone());
        assert_eq!(appended.hash(), bundle(ours.pem().repeat(2)).hash());

        let (http, password) = (Http::new(), Secret::new("0123456789abcdef".into()));
        let api = SupervisorApi::new(&http);
        for (signer, trusted) in [(&other, false), (&ours, true)] {
            let shown = shown.clone();
            let tls = signer.server(&["127.0.0.1"], None);
            let server = Server::start(Some(tls), move |_| reply(200, shown.clone())).await;
            let base = format!("https://{}", server.at);
            assert_eq!(api.cacerts(&base).await.yes().is_some(), trusted);
            api.members(&base, &appended, Some(&password)).await;
            let seen = server.seen.lock().unwrap();
            assert_eq!(seen.iter().any(|seen| seen.header("authorization").is_some()), trusted);
        }
    }

    #[tokio::test]
    async fn only_a_clear_answer_judges_a_password() {
        let ours = Authority::new("root");
        let bundle = CaBundle::from_pem(ours.pem().repeat(2).into_bytes()).unwrap();
        let http = Http::new();
        let password = Secret::new("0123456789abcdef".into());

        for (status, expected) in [(200, Some(true)), (401, Some(false)), (503, None)] {
            let tls = ours.server(&["127.0.0.1"], None);
            let server = Server::start(Some(tls), move |_| reply(status, "{}".to_owned())).await;
            let base = format!("https://{}", server.at);
            let answer = SupervisorApi::new(&http).accepts_password(&base, &bundle, &password).await;
            assert_eq!(answer.yes().copied(), expected, "{status}");
        }
    }
}
