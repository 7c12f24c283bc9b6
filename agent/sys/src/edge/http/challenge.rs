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

const CHALLENGE_LIFETIME: Duration = Duration::from_secs(60);
const MAX_CHALLENGES: usize = 64;
const CHALLENGE_BYTES: usize = 16;
const MAX_ANSWER_BYTES: usize = 4_096;

/// The unanswered challenges, each with the time when it was issued, oldest first.
#[derive(Debug, Default)]
pub struct Challenges(Mutex<VecDeque<(Instant, String)>>);

impl Challenges {
    /// Returns the challenge that a request answers, if it is valid and the proof is correct. Each challenge
    /// works once.
    pub fn verify<T>(
        &self,
        request: &Request<T>,
        check_proof: impl FnOnce(&str, &str) -> bool,
    ) -> Option<String> {
        let authorization = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let (challenge, proof) = authorization?.strip_prefix("Muster ")?.split_once(':')?;
        let mut issued = lock(&self.0);
        let index = issued.iter().position(|(_, candidate)| candidate == challenge)?;
        let (issued_at, challenge) = issued.remove(index)?;
        let is_fresh = clock::now() - issued_at < CHALLENGE_LIFETIME;
        (is_fresh && check_proof(&challenge, proof)).then_some(challenge)
    }

    /// The answer to a request without a valid proof: a new challenge.
    pub fn issue(&self) -> Response<Body> {
        let Ok(random_bytes) = clock::random::<CHALLENGE_BYTES>() else {
            return response(StatusCode::SERVICE_UNAVAILABLE, "no random bytes\n");
        };
        let challenge = hex::encode(random_bytes);
        let mut issued = lock(&self.0);
        if issued.len() >= MAX_CHALLENGES {
            issued.pop_front();
        }
        issued.push_back((clock::now(), challenge.clone()));
        response(StatusCode::UNAUTHORIZED, challenge)
    }
}

pub async fn request_challenge(http: &Http, url: &str, timeout: Duration) -> anyhow::Result<String> {
    let request = HttpRequest::anonymous(url, timeout, MAX_ANSWER_BYTES);
    let answer = http.get(&request).await?;
    match (answer.status, String::from_utf8(answer.body)) {
        (401, Ok(hex_digits)) if hex_digits.len() == 2 * CHALLENGE_BYTES => Ok(hex_digits),
        (status, _) => anyhow::bail!("{url} answers {status}"),
    }
}
