//! Sends the requests of the library `object_store` through Muster's HTTP client, with its proxies, CAs and limits.
//! It keeps the last answer, because the library's errors hide the store's message and its clock.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use bytes::Bytes;
use http_body_util::BodyExt;
use muster_core::types::lock;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError as LibraryError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpService,
};
use reqwest::StatusCode;
use reqwest::header::{CONTENT_LENGTH, HeaderMap};

use super::PART_BYTES;
use crate::edge::http::HttpError;
use crate::edge::http::web::Web;

/// The timeout of one request, which carries at most one part of an object.
const PART_TIMEOUT: Duration = Duration::from_secs(120);
/// One part of an object, with a margin.
const MAX_ANSWER_BYTES: usize = PART_BYTES + (1 << 20);
/// A longer body is no error document.
const MAX_ERROR_BYTES: usize = 64 << 10;

/// A store's answer. It has no `Debug`, because an error body may quote the signed request.
#[derive(Clone)]
pub(super) struct Answer {
    pub(super) status: u16,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl Answer {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub(super) fn time(&self, header: &str) -> Option<SystemTime> {
        httpdate::parse_http_date(self.header(header)?).ok()
    }

    /// An element of the error document, which has the same form in S3, Google's storage and Azure's.
    pub(super) fn error_field(&self, name: &str) -> Option<String> {
        if self.body.len() > MAX_ERROR_BYTES {
            return None;
        }
        let text = String::from_utf8_lossy(&self.body);
        let document = roxmltree::Document::parse(text.trim_start()).ok()?;
        let field = document.descendants().find(|node| node.tag_name().name() == name)?;
        field.text().map(|text| text.trim().to_owned())
    }

    /// The store's name for the error; empty if it gives none.
    pub(super) fn code(&self) -> String {
        self.error_field("Code").unwrap_or_default()
    }

    /// Whether the store reports an error. Completing a multipart upload can fail with status 200 and an error
    /// body.
    pub(super) fn is_refusal(&self) -> bool {
        self.status >= 300 || !self.code().is_empty()
    }

    /// Whether the object does not exist. A missing bucket does not count, because it may be a wrong setting.
    pub(super) fn is_missing_object(&self) -> bool {
        self.status == 404 && !self.is_missing_bucket()
    }

    pub(super) fn is_missing_bucket(&self) -> bool {
        matches!(&*self.code(), "NoSuchBucket" | "ContainerNotFound")
    }

    pub(super) fn is_not_implemented(&self) -> bool {
        self.status == 501 || self.code() == "NotImplemented"
    }

    /// The status to show the library, adjusted because it decides by the status alone whether to retry.
    fn status_for_library(&self) -> StatusCode {
        match self.status {
            // Worth a retry: the connection stalled, or corrupted a byte.
            400 if matches!(&*self.code(), "RequestTimeout" | "BadDigest") => StatusCode::REQUEST_TIMEOUT,
            // Not worth a retry, although the library retries every 5xx: the store lacks the feature.
            501 => StatusCode::BAD_REQUEST,
            status => StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY),
        }
    }
}

#[derive(Clone)]
pub(super) struct Transport {
    web: Arc<Web>,
    /// Empty, or a key prefix with an empty segment, such as `a//`. It is removed from the keys in a listing, because
    /// the library would refuse such keys.
    prefix_to_strip: String,
    last_result: Arc<Mutex<Option<Result<Answer, String>>>>,
}

impl Transport {
    pub(super) fn new(web: &Arc<Web>, prefix_to_strip: &str) -> Self {
        Self {
            web: Arc::clone(web),
            prefix_to_strip: prefix_to_strip.to_owned(),
            last_result: Arc::default(),
        }
    }

    /// The last answer, or why there was none. `None` before the first request.
    pub(super) fn last_result(&self) -> Option<Result<Answer, String>> {
        lock(&self.last_result).clone()
    }

    pub(super) fn last_answer(&self) -> Option<Answer> {
        self.last_result()?.ok()
    }

    fn prepare_for_library(&self, answer: Answer) -> HttpResponse {
        let status = answer.status_for_library();
        let Answer { mut headers, mut body, .. } = answer;
        if !self.prefix_to_strip.is_empty() {
            body = String::from_utf8_lossy(&body)
                .replace(&format!("<Key>{}", self.prefix_to_strip), "<Key>")
                .into();
        }
        // The library needs a length, and an answer in chunks has none.
        headers.insert(CONTENT_LENGTH, body.len().into());

        let mut response = HttpResponse::new(body.into());
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        response
    }
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("Transport")
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, LibraryError> {
        let (head, body) = request.into_parts();
        let request = http::Request::from_parts(head, body.collect().await?.to_bytes());

        match self.web.send(request, PART_TIMEOUT, MAX_ANSWER_BYTES).await {
            Ok(response) => {
                let answer =
                    Answer { status: response.status, headers: response.headers, body: response.body.into() };
                *lock(&self.last_result) = Some(Ok(answer.clone()));
                Ok(self.prepare_for_library(answer))
            }
            Err(error) => {
                *lock(&self.last_result) = Some(Err(error.to_string()));
                Err(LibraryError::new(classify(&error), error))
            }
        }
    }
}

/// The library retries a request that was not sent, and one that was cut off if that is harmless.
fn classify(error: &HttpError) -> HttpErrorKind {
    match error {
        HttpError::Refused { .. } | HttpError::Other { connected: false, .. } => HttpErrorKind::Connect,
        HttpError::Timeout { .. } => HttpErrorKind::Timeout,
        HttpError::Other { connected: true, .. } => HttpErrorKind::Interrupted,
        HttpError::Tls { .. } | HttpError::Prepare { .. } | HttpError::TooLong { .. } => {
            HttpErrorKind::Unknown
        }
    }
}
