//! The workstation's side of getting a kubeconfig: verifies a server with the cluster token, and fetches the
//! certificate authorities from two encrypted files that k3s serves.

use std::time::Duration;

use muster_core::identity::access::{AccessFile, AccessKey};
use muster_sys::edge::http::{Credentials, Http, HttpError, HttpRequest, Trust};

use super::{Authority, COMPLETE, DIRECTORY};

const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_FILE_BYTES: usize = 256 * 1024;

/// Why the fetch failed. No variant contains a URL, because the file names are secret.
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
    #[error("the API does not record the new kubeconfig ({0})")]
    NotRecorded(String),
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

/// Makes one attempt to fetch the CAs. It opens new connections, so that a load balancer may choose another
/// server.
pub async fn fetch_authority(server: &str, key: &AccessKey) -> Result<Authority, FetchError> {
    let http = Http::new();
    let get = async |name: &str, trust: &Trust| {
        let request = HttpRequest {
            url: &format!("{server}/static/{DIRECTORY}/{name}"),
            trust,
            credentials: Credentials::Nothing,
            timeout: TIMEOUT,
            max_body_bytes: MAX_FILE_BYTES,
        };
        let response = http.get(&request).await?;
        match response.status {
            200 => Ok(Some(response.body)),
            404 => Ok(None),
            status => Err(FetchError::NotReady(status)),
        }
    };
    let get_decrypted = async |file: AccessFile, trust: &Trust| {
        // A file's name is derived from the token, so with another cluster's token the file is not found.
        let sealed = get(key.file_name(file).expose(), trust).await?.ok_or(FetchError::OtherToken)?;
        key.open(file, &sealed).ok_or_else(|| {
            FetchError::Unverified("its answer cannot be decrypted with this token".to_owned())
        })
    };

    // The first two requests, for the index page and the server CA, cannot verify TLS yet. The server CA is trusted
    // because the token decrypts it, and it then verifies the third request.
    let index_page = get("", &Trust::Anyone).await?;
    if index_page.as_deref() != Some(COMPLETE) {
        return Err(FetchError::NotOffered);
    }
    let server_ca = get_decrypted(AccessFile::ServerCa, &Trust::Anyone).await?;
    let authority = get_decrypted(AccessFile::ClientCa, &Trust::Only(server_ca.to_vec())).await?;

    // Drop the parser's error, because it could quote the CA's private key.
    serde_json::from_slice(&authority)
        .map_err(|_| FetchError::Unverified("its answer has an unknown format".to_owned()))
}
