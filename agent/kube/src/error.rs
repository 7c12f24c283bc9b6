//! Why a request has failed.

use kube::core::Status;
use kube::core::response::reason::NOT_FOUND;
use muster_core::types::brief;
use muster_sys::edge::http::{HttpError, HttpResponse};

#[derive(Debug, thiserror::Error)]
pub enum KubeError {
    /// No complete response. A write or a deletion may or may not have been accepted.
    #[error("the API did not answer")]
    Http(#[from] HttpError),
    /// An answer with a status that is not success; nothing changed.
    #[error("the API answered {status} to {what}: {message}")]
    Status { what: String, status: u16, message: String },
    /// A response that does not have the API's format.
    #[error("the API's answer to {what} cannot be read")]
    Body { what: String, source: serde_json::Error },
    #[error("the watch of the Nodes is not up to date")]
    StaleWatch,
}

/// `None` if the API knows no such object, or no such kind.
pub fn unless_missing<T>(result: Result<T, KubeError>) -> Result<Option<T>, KubeError> {
    match result {
        Err(KubeError::Status { status: 404, .. }) => Ok(None),
        result => result.map(Some),
    }
}

/// For a write with a condition. It is no error if the object has changed or gone, because the next reading shows what
/// is still to do.
pub fn unless_changed(result: Result<(), KubeError>) -> Result<(), KubeError> {
    match result {
        Err(KubeError::Status { status: 404 | 409, .. }) => Ok(()),
        result => result,
    }
}

/// The `Status` with which the API refuses a request. A body in another format, such as a proxy's, yields an empty one.
pub(crate) fn parse_status(body: &[u8]) -> Status {
    serde_json::from_slice(body).unwrap_or_default()
}

pub fn refused(what: &str, answer: &HttpResponse) -> KubeError {
    KubeError::Status { what: what.to_owned(), status: answer.status, message: describe_refusal(answer) }
}

/// Whether the body of a 404 comes from the API itself, and not from a stub listener or a proxy in front of it.
pub fn says_not_found(body: &[u8]) -> bool {
    parse_status(body).reason == NOT_FOUND
}

pub(crate) fn describe_refusal(answer: &HttpResponse) -> String {
    let message = parse_status(&answer.body).message;
    if message.is_empty() { answer.excerpt() } else { brief(&message) }
}
