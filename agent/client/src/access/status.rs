//! Fetches a machine's status with the cluster token, over HTTP on the gossip port, so it works without k3s. The
//! "question" proves that the client has the token, and the answer is sealed (encrypted) for that question.
//!
//! ```text
//! GET /status, Authorization: Muster QUESTION   --> 200, sealed: the machine's clock, and status.json
//!                                               --> 401; a machine with a worker token names its cluster
//! ```

use std::time::Duration;

use anyhow::{Context, ensure};
use muster_core::gossip::Role;
use muster_core::identity::{ClusterKeys, GroupToken, StatusKey};
use muster_core::status::Status;
use muster_core::types::{Secret, brief};
use muster_sys::edge::clock;
use muster_sys::edge::http::{Credentials, Http, HttpError, HttpRequest, HttpResponse};

pub const PATH: &str = "/status";
pub const SCHEME: &str = "Muster ";
/// Enough for 10,000 machines.
pub const MAX_STATUS_BYTES: usize = 8 << 20;
/// Room for what an answer adds to the status: the clock, the nonce and the tag.
const MAX_OVERHEAD_BYTES: usize = 64;
const DEFAULT_PORT: u16 = 7846;
const API_PORT: u16 = 6443;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StatusError {
    #[error("the machine refuses the connection")]
    Refused,
    #[error("no Muster answers ({0})")]
    Unreachable(String),
    #[error("it offers no status (HTTP status {0})")]
    NotOffered(u16),
    #[error("it does not know this token")]
    OtherToken,
    #[error("it cannot prove that it belongs to this token")]
    Unverified,
    #[error("its status cannot be read")]
    Unreadable,
}

/// Where a machine's Muster answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineAddress(String);

impl MachineAddress {
    /// Parses a host name or address. A port in the text counts as the gossip port, unless it is 6443 or the text
    /// is an `https://` URL of the API.
    pub fn parse(text: &str, gossip_port: Option<u16>) -> anyhow::Result<Self> {
        let advice = || format!("{text:?} is not the address of a machine, such as 10.0.0.11");
        let is_api_url = text.starts_with("https://");
        let authority = match text.parse::<std::net::Ipv6Addr>() {
            Ok(address) => format!("[{address}]"),
            Err(_) => text.trim_start_matches("https://").trim_end_matches('/').to_owned(),
        };

        let url = reqwest::Url::parse(&format!("http://{authority}")).ok().with_context(advice)?;
        let has_only_host_and_port = url.as_str() == format!("{}/", url.origin().ascii_serialization());
        ensure!(has_only_host_and_port, advice());

        let host = url.host_str().with_context(advice)?;
        let port = match url.port() {
            Some(port) if !is_api_url && port != API_PORT => port,
            _ => gossip_port.unwrap_or(DEFAULT_PORT),
        };
        Ok(Self(format!("{host}:{port}")))
    }

    pub fn host(&self) -> &str {
        self.0.rsplit_once(':').map_or(&*self.0, |(host, _)| host).trim_matches(['[', ']'])
    }
}

impl std::fmt::Display for MachineAddress {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(&self.0)
    }
}

/// The plaintext of an answer: the machine's clock in 8 bytes, then the status.
pub fn pack(now_unix: i64, status: &[u8]) -> Vec<u8> {
    [&now_unix.to_be_bytes()[..], status].concat()
}

/// Parses an answer, and converts the status's time to the reader's clock, because new machines often have a wrong
/// one.
fn unpack(content: &[u8], now_unix: i64) -> Option<Status> {
    /// Seconds. A smaller difference between the clocks is ignored, because it may be the request's latency.
    const MIN_CLOCK_OFFSET: u64 = 5;

    let (machine_clock, json) = content.split_first_chunk()?;
    let mut status: Status = serde_json::from_slice(json).ok()?;

    let offset = now_unix.saturating_sub(i64::from_be_bytes(*machine_clock));
    if offset.unsigned_abs() >= MIN_CLOCK_OFFSET {
        status.written_unix = status.written_unix.saturating_add(offset);
    }
    Some(status)
}

/// Asks with the key that servers and spares derive from the cluster token. A worker lacks that key, so it refuses
/// and sends the cluster's name, from which the workers' key is derived for a second request.
pub async fn fetch_status(
    machine: &MachineAddress,
    cluster_token: &Secret,
    timeout: Duration,
) -> Result<Status, StatusError> {
    let cluster = match ask(machine, &StatusKey::of_members(cluster_token), timeout).await? {
        Answer::Status(status) => return Ok(*status),
        Answer::Unauthorized { cluster } if cluster.is_empty() => return Err(StatusError::OtherToken),
        Answer::Unauthorized { cluster } => cluster,
    };

    let worker_token = GroupToken::Worker(ClusterKeys::derive(&cluster, cluster_token).worker_token);
    match ask(machine, &StatusKey::of_workers(&worker_token.worker_keys(&cluster)), timeout).await? {
        // Every worker has this key, so an answer under it that claims to be a server's may be forged.
        Answer::Status(status) if status.node.role == Role::Server => Err(StatusError::Unverified),
        Answer::Status(status) => Ok(*status),
        Answer::Unauthorized { .. } => Err(StatusError::OtherToken),
    }
}

enum Answer {
    Status(Box<Status>),
    Unauthorized { cluster: String },
}

async fn ask(machine: &MachineAddress, key: &StatusKey, timeout: Duration) -> Result<Answer, StatusError> {
    let random = clock::random().map_err(|error| StatusError::Unreachable(error.to_string()))?;
    let question = key.make_question(random);
    let url = format!("http://{machine}{PATH}");
    let authorization = format!("{SCHEME}{question}");
    let request = HttpRequest {
        credentials: Credentials::Proof(&authorization),
        ..HttpRequest::anonymous(&url, timeout, MAX_STATUS_BYTES + MAX_OVERHEAD_BYTES)
    };

    let HttpResponse { status, body, .. } = Http::new().get(&request).await.map_err(convert_error)?;
    match status {
        200 => {
            let content = key.open(&question, &body).ok_or(StatusError::Unverified)?;
            let status = unpack(&content, clock::wall_seconds()).ok_or(StatusError::Unreadable)?;
            Ok(Answer::Status(Box::new(status)))
        }
        401 => Ok(Answer::Unauthorized { cluster: brief(&String::from_utf8_lossy(&body)) }),
        other => Err(StatusError::NotOffered(other)),
    }
}

fn convert_error(error: HttpError) -> StatusError {
    match error {
        HttpError::Refused { .. } => StatusError::Refused,
        HttpError::Timeout { .. } => StatusError::Unreachable("timeout".to_owned()),
        HttpError::TooLong { .. } => StatusError::Unverified,
        HttpError::Other { cause, .. } | HttpError::Tls { cause, .. } | HttpError::Prepare { cause, .. } => {
            StatusError::Unreachable(cause)
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::status::testing::cluster;

    use super::*;

    #[test]
    fn an_address_is_read_as_meant() {
        let read = |text, port| MachineAddress::parse(text, port).map(|address| address.to_string()).ok();

        for text in ["10.0.0.1", "10.0.0.1:7846", "10.0.0.1:6443", "https://10.0.0.1:8443/"] {
            assert_eq!(read(text, None).unwrap(), "10.0.0.1:7846");
        }
        assert_eq!(read("fd00::1", Some(9000)).unwrap(), "[fd00::1]:9000");
        assert_eq!(read("node1:9001", Some(9000)).unwrap(), "node1:9001");
        for text in ["", "root@10.0.0.1", "10.0.0.1/24", "http://10.0.0.1", "a b"] {
            assert_eq!(read(text, None), None, "{text}");
        }
    }

    #[test]
    fn the_age_of_a_status_does_not_depend_on_the_clocks() {
        let content =
            pack(10_090, &serde_json::to_vec(&Status { written_unix: 10_000, ..cluster() }).unwrap());

        for now in [10_090, 3_000, 50_000] {
            assert_eq!(now - unpack(&content, now).unwrap().written_unix, 90);
        }
        assert!(unpack(&content[..5], 0).is_none() && unpack(&content[..50], 0).is_none());
    }
}
