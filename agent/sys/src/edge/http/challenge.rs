//! Challenge-response authentication over plain HTTP: a client proves that it has a key without sending the key.
//!
//! ```text
//! GET PATH                                          --> 401, a single-use challenge
//! GET PATH, Authorization: Muster CHALLENGE:PROOF   --> the answer
//! ```

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use hyper::header::AUTHORIZATION;
use hyper::{Request, Response, StatusCode};
use muster_core::types::{Instant, lock};

use super::serve::{Body, response};
use super::{Http, HttpRequest};
use crate::edge::clock;

/// How long a challenge is valid, and how many are valid at one time.
const COUNTS: (Duration, usize) = (Duration::from_secs(60), 64);

/// The challenges that are valid now.
#[derive(Debug, Default)]
pub struct Challenges(Mutex<VecDeque<(Instant, String)>>);

impl Challenges {
    /// Returns the challenge that a request answers, if it is valid and the proof is correct. Each challenge
    /// works once.
    pub fn verify<T>(&self, request: &Request<T>, proves: impl FnOnce(&str, &str) -> bool) -> Option<String> {
        let shown = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let (challenge, proof) = shown?.strip_prefix("Muster ")?.split_once(':')?;
        let mut open = lock(&self.0);
        let place = open.iter().position(|(_, one)| one == challenge)?;
        let (at, challenge) = open.remove(place)?;
        let counts = clock::now() - at < COUNTS.0;
        (counts && proves(&challenge, proof)).then_some(challenge)
    }

    /// The answer to a request without a valid proof: a new challenge.
    pub fn issue(&self) -> Response<Body> {
        let Ok(chance) = clock::random::<16>() else {
            return response(StatusCode::SERVICE_UNAVAILABLE, "no random bytes\n");
        };
        let challenge = hex::encode(chance);
        let mut open = lock(&self.0);
        if open.len() >= COUNTS.1 {
            open.pop_front();
        }
        open.push_back((clock::now(), challenge.clone()));
        response(StatusCode::UNAUTHORIZED, challenge)
    }
}

/// Requests a challenge.
pub async fn challenge(http: &Http, url: &str, timeout: Duration) -> anyhow::Result<String> {
    let ask = HttpRequest::anonymous(url, timeout, 4_096);
    let first = http.get(&ask).await?;
    match (first.status, String::from_utf8(first.body)) {
        (401, Ok(text)) if text.len() == 32 => Ok(text),
        (status, _) => anyhow::bail!("{url} answers {status}"),
    }
}
