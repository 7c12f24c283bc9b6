//! A workstation's side: verifies a server with the token, and fetches what a kubeconfig is made from.

use std::time::Duration;

use muster_core::identity::access::{AccessFile, AccessKey};
use muster_sys::edge::http::{Credentials, Http, HttpError, HttpRequest, Trust};

use super::{Authority, COMPLETE, DIRECTORY};

const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_FILE_BYTES: usize = 256 * 1024;

/// No variant has a URL, because the name of a file is a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    #[error("no server answers ({0})")]
    Unreachable(String),
    #[error("a server answers with HTTP status {0}")]
    NotReady(u16),
    #[error("k3s answers, but its Muster offers no kubeconfig")]
    NotOffered,
    #[error("the cluster does not give administrators their rights yet")]
    NotBound,
    #[error("the server does not know this token")]
    OtherToken,
    #[error("the server cannot prove that it belongs to this token ({0})")]
    Unverified(String),
}

impl From<HttpError> for FetchError {
    fn from(error: HttpError) -> Self {
        match error {
            HttpError::Refused { .. } => Self::Unreachable("connection refused".to_owned()),
            HttpError::Timeout { .. } => Self::Unreachable("timeout".to_owned()),
            HttpError::Other { cause, .. } => Self::Unreachable(cause),
            HttpError::Tls { cause, .. } | HttpError::Prepare { cause, .. } => Self::Unverified(cause),
            HttpError::TooLong { .. } => Self::Unverified("its answer is too long".to_owned()),
        }
    }
}

/// Makes one attempt, on new connections: a balancer may then choose another server.
pub async fn fetch_authority(server: &str, key: &AccessKey) -> Result<Authority, FetchError> {
    let http = Http::new();
    let get = async |name: &str, trust: &Trust| {
        let request = HttpRequest {
            url: &format!("{server}/static/{DIRECTORY}/{name}"),
            trust,
            credentials: Credentials::Nothing,
            timeout: TIMEOUT,
            most_bytes: MAX_FILE_BYTES,
        };
        let response = http.get(&request).await?;
        match response.status {
            200 => Ok(Some(response.body)),
            404 => Ok(None),
            status => Err(FetchError::NotReady(status)),
        }
    };
    let open = async |file: AccessFile, trust: &Trust| {
        let sealed = get(key.file_name(file).expose(), trust).await?.ok_or(FetchError::OtherToken)?;
        key.open(file, &sealed)
            .ok_or_else(|| FetchError::Unverified("the token does not open its answer".to_owned()))
    };

    if get("", &Trust::Anyone).await?.as_deref() != Some(COMPLETE) {
        return Err(FetchError::NotOffered);
    }
    let server_ca = open(AccessFile::ServerCa, &Trust::Anyone).await?;
    let authority = open(AccessFile::ClientCa, &Trust::Only(server_ca.to_vec())).await?;

    // The parser's error could quote the key.
    serde_json::from_slice(&authority)
        .map_err(|_| FetchError::Unverified("its answer has an unknown format".to_owned()))
}
