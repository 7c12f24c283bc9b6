//! The server and the client that hand a new cluster token to the members, and the worker token derived from it to
//! the workers. The old token cannot decrypt the reply, which is encrypted for a one-time key of the requester.
//!
//! ```text
//! GET /token?of=ID&key=X25519                       --> 401, a single-use challenge
//! the same GET and the challenge, signed by node ID --> a `SealedToken`, signed by the server
//! ```

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use hyper::{Request, Response, StatusCode};
use muster_core::config::{NextToken, NextWorkerToken};
use muster_core::gossip::{Signer, signed};
use muster_core::types::{NodeId, lock};
use muster_sys::edge::http::challenge::{Challenges, request_challenge};
use muster_sys::edge::http::serve::{Body, response};
use muster_sys::edge::http::{Credentials, Http, HttpRequest};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::SystemRandom;
use serde::{Deserialize, Serialize};

const PATH: &str = "/token";
const SALT: &[u8] = b"muster next token v1";
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// The largest reply. It includes the list of machines that get the token.
const MAX_REPLY_BYTES: usize = 512 << 10;

#[derive(Serialize, Deserialize)]
struct SealedToken {
    /// The server's one-time X25519 public key, in hexadecimal.
    key: String,
    /// The encrypted token, in hexadecimal.
    sealed: String,
}

/// The path and query with which `requester` asks for the token. `key` is its one-time public key.
fn request_target(requester: &NodeId, key: &[u8]) -> String {
    format!("{PATH}?of={}&key={}", requester.as_str(), hex::encode(key))
}

fn parse_query(query: &str) -> Option<(NodeId, Vec<u8>)> {
    let (requester, key) = query.strip_prefix("of=")?.split_once("&key=")?;
    Some((requester.parse().ok()?, hex::decode(key).ok().filter(|key| key.len() == 32)?))
}

/// The text that both sides sign. It is valid only for this request.
fn text_to_sign(challenge: &str, request_target: &str) -> String {
    format!("token {challenge} {request_target}")
}

/// The key that both sides derive from their key exchange. It encrypts a single message.
fn derive_key(
    private_key: EphemeralPrivateKey,
    peer_public_key: &[u8],
    message: &str,
) -> Option<LessSafeKey> {
    agree_ephemeral(private_key, &UnparsedPublicKey::new(&X25519, peer_public_key), |shared| {
        let prk = Salt::new(HKDF_SHA256, SALT).extract(shared);
        let info = [message.as_bytes()];
        let okm = prk.expand(&info, &AES_256_GCM).ok()?;
        Some(LessSafeKey::new(UnboundKey::from(okm)))
    })
    .ok()?
}

/// A fixed nonce is safe, because each key encrypts only one message.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

struct Offer {
    next: NextToken,
    /// The machines that get the worker token.
    workers: BTreeSet<NodeId>,
}

/// Answers machines that ask for the new token.
pub(super) struct Handover {
    cluster: String,
    signer: Arc<Signer>,
    challenges: Challenges,
    offer: Mutex<Option<Arc<Offer>>>,
}

impl Handover {
    pub(super) fn new(cluster: &str, signer: &Arc<Signer>) -> Self {
        Self {
            cluster: cluster.to_owned(),
            signer: Arc::clone(signer),
            challenges: Challenges::default(),
            offer: Mutex::default(),
        }
    }

    /// Offers this token from now on, only to its members, and the worker token only to `workers`.
    pub(super) fn offer(&self, next: NextToken, workers: BTreeSet<NodeId>) {
        *lock(&self.offer) = Some(Arc::new(Offer { next, workers }));
    }

    pub(super) fn withdraw_offer(&self) {
        *lock(&self.offer) = None;
    }

    /// Answers a request for the token; `None` for any other request.
    pub(super) fn answer<T>(&self, request: &Request<T>) -> Option<Response<Body>> {
        if request.uri().path() != PATH {
            return None;
        }
        let not_found = || Some(response(StatusCode::NOT_FOUND, "there is no token for this machine\n"));
        let Some((requester, key)) = request.uri().query().and_then(parse_query) else { return not_found() };
        let Some(offer) = lock(&self.offer).clone() else { return not_found() };
        let Offer { next, workers } = &*offer;
        let is_member = next.members.contains(&requester);
        let is_worker = next.is_for_workers() && workers.contains(&requester);
        if !is_member && !is_worker {
            return not_found();
        }
        let request_target = request_target(&requester, &key);
        let answered_challenge = self.challenges.verify(request, |challenge, proof| {
            let signed =
                signed::verify_signed(&self.cluster, &text_to_sign(challenge, &request_target), proof);
            signed.is_ok_and(|(signed_by, _)| signed_by == requester)
        });
        let Some(challenge) = answered_challenge else { return Some(self.challenges.issue()) };

        let message = text_to_sign(&challenge, &request_target);
        let secret =
            if is_member { next.text() } else { NextWorkerToken::derive(&self.cluster, &next.token).text() };
        match self.encrypt_for(&secret, &key, &message) {
            Some(text) => Some(Response::new(Body::from(self.signer.sign(&self.cluster, &message, &text)))),
            None => not_found(),
        }
    }

    fn encrypt_for(&self, secret: &[u8], peer_public_key: &[u8], message: &str) -> Option<String> {
        let private_key = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new()).ok()?;
        let key = hex::encode(private_key.compute_public_key().ok()?);
        let mut sealed = secret.to_vec();
        derive_key(private_key, peer_public_key, message)?
            .seal_in_place_append_tag(nonce(), Aad::empty(), &mut sealed)
            .ok()?;
        serde_json::to_string(&SealedToken { key, sealed: hex::encode(&sealed) }).ok()
    }
}

#[derive(Clone)]
pub(super) struct TokenClient {
    pub(super) http: Arc<Http>,
    pub(super) cluster: String,
    pub(super) signer: Arc<Signer>,
    /// The machines whose replies are accepted.
    pub(super) trusted: BTreeSet<NodeId>,
}

impl TokenClient {
    /// Asks the machine at an address. No error contains a secret.
    pub(super) async fn ask<T>(&self, at: SocketAddr, parse: fn(&[u8]) -> Option<T>) -> anyhow::Result<T> {
        let private_key = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new());
        let private_key = private_key.ok().context("no random bytes")?;
        let public_key = private_key.compute_public_key().ok().context("no key could be made")?;
        let request_target = request_target(self.signer.node_id(), public_key.as_ref());
        let url = format!("http://{at}{request_target}");

        let challenge = request_challenge(&self.http, &url, REPLY_TIMEOUT).await?;
        let message = text_to_sign(&challenge, &request_target);
        let no_payload = "";
        let proof = format!("Muster {challenge}:{}", self.signer.sign(&self.cluster, &message, no_payload));
        let credentials = Credentials::Proof(&proof);
        let ask = HttpRequest { credentials, ..HttpRequest::anonymous(&url, REPLY_TIMEOUT, MAX_REPLY_BYTES) };
        let answer = self.http.get(&ask).await?;
        ensure!(answer.status == 200, "{at} answers {}", answer.status);

        let body = String::from_utf8_lossy(&answer.body);
        let (signed_by, payload) = signed::verify_signed(&self.cluster, &message, &body)
            .ok()
            .with_context(|| format!("{at} gives no signed answer"))?;
        ensure!(self.trusted.contains(&signed_by), "{at} is not a server that this machine knows");

        let decrypt = || {
            let reply: SealedToken = serde_json::from_str(payload).ok()?;
            let key = derive_key(private_key, &hex::decode(reply.key).ok()?, &message)?;
            let mut sealed = zeroize::Zeroizing::new(hex::decode(reply.sealed).ok()?);
            let plaintext = key.open_in_place(nonce(), Aad::empty(), &mut sealed).ok()?;
            parse(plaintext)
        };
        decrypt().with_context(|| format!("the answer of {at} cannot be read"))
    }
}

#[cfg(test)]
mod tests {
    use muster_core::config::next_token::Stage;
    use muster_core::gossip::testing::signer;
    use muster_core::identity::successor;
    use muster_core::types::Secret;
    use muster_sys::edge::http::serve::{CONNECTION_TIMEOUT, HttpServer, respond_now};

    use super::*;

    fn client(seed: u8, trusted: u8) -> TokenClient {
        let trusted = [signer(trusted).node_id().clone()].into();
        TokenClient {
            http: Arc::new(Http::new()),
            cluster: "lab".to_owned(),
            signer: signer(seed).into(),
            trusted,
        }
    }

    fn serve(handover: &Arc<Handover>) -> HttpServer {
        let answering = Arc::clone(handover);
        let answers = Arc::new(move |request: &Request<_>| {
            let answer = answering.answer(request);
            respond_now(answer.unwrap_or_else(|| Response::new(Body::from("another path"))))
        });
        HttpServer::start(([127, 0, 0, 1], 0).into(), answers, CONNECTION_TIMEOUT)
    }

    #[tokio::test]
    async fn a_listed_worker_gets_only_the_worker_token_and_none_after_a_leak() {
        let old = Secret::new("correct-horse-battery-staple".into());
        let token = successor::next_with_passwords(&old, [7; 32]).unwrap();
        let workers = BTreeSet::from([signer(2).node_id().clone()]);
        let done = NextToken { stage: Stage::Done, ..NextToken::new(token.clone(), 1, false) };
        let handover = Arc::new(Handover::new("lab", &signer(1).into()));
        let served = serve(&handover);
        let at = served.address().await;

        handover.offer(done.clone(), workers.clone());
        let received = client(2, 1).ask(at, |bytes| Some(bytes.to_vec())).await.unwrap();
        assert_eq!(received, *NextWorkerToken::derive("lab", &token).text());
        assert!(client(3, 1).ask(at, NextWorkerToken::parse).await.is_err(), "it is not listed");

        for refused in [NextToken { leaked: true, ..done.clone() }, NextToken { stage: Stage::Used, ..done }]
        {
            handover.offer(refused, workers.clone());
            assert!(client(2, 1).ask(at, NextWorkerToken::parse).await.is_err());
        }
    }

    #[tokio::test]
    async fn a_member_gets_the_token_under_its_own_key_and_nobody_else_does() {
        let token = successor::next(&Secret::new("correct-horse-battery-staple".into()), [7; 32]).unwrap();
        let members = [signer(2).node_id().clone()].into();
        let next = NextToken { members, ..NextToken::new(token, 1, false) };
        let handover = Arc::new(Handover::new("lab", &signer(1).into()));
        let served = serve(&handover);
        let at = served.address().await;
        assert!(client(2, 1).ask(at, NextToken::parse).await.is_err(), "there is none yet");
        handover.offer(next.clone(), BTreeSet::new());
        assert_eq!(client(2, 1).ask(at, NextToken::parse).await.unwrap(), next);
        // A machine that was no member has the old token, too.
        assert!(client(3, 1).ask(at, NextToken::parse).await.unwrap_err().to_string().contains("404"));
        // Another machine that answers in the server's place is not trusted.
        assert!(
            client(2, 4).ask(at, NextToken::parse).await.unwrap_err().to_string().contains("not a server")
        );
        // A machine that asks in a member's name lacks that member's key.
        let thief = client(3, 1);
        let private_key = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new()).unwrap();
        let request_target =
            request_target(signer(2).node_id(), private_key.compute_public_key().unwrap().as_ref());
        let url = format!("http://{at}{request_target}");
        let challenge = request_challenge(&thief.http, &url, REPLY_TIMEOUT).await.unwrap();
        let signed = thief.signer.sign("lab", &text_to_sign(&challenge, &request_target), "");
        let proof = format!("Muster {challenge}:{signed}");
        let credentials = Credentials::Proof(&proof);
        let ask = HttpRequest { credentials, ..HttpRequest::anonymous(&url, REPLY_TIMEOUT, MAX_REPLY_BYTES) };
        assert_eq!(thief.http.get(&ask).await.unwrap().status, 401);
    }
}
