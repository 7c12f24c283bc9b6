//! What the clients of all clouds share: requests, errors, tokens, JSON accessors and pagination.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use muster_config::{TokenText, read_token};
use muster_core::config::discovery::CloudSettings;
use muster_core::types::{Instance, InstanceStatus, Instant, Secret, brief};
use muster_sys::edge::clock;
use muster_sys::edge::http::HttpResponse;
use muster_sys::edge::http::web::{Web, WebRequest};
use muster_sys::template::is_variable;
use reqwest::Method;
use serde_json::Value;
use tokio::task::spawn_blocking;

use super::Failure;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
const METADATA_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// The most pages of one list. A larger group is not supported.
pub(super) const MAX_PAGES: usize = 20;
/// A token that expires within this time is not used.
const TOKEN_EXPIRY_MARGIN: Duration = Duration::from_secs(20);
/// The pause after "too many requests" if the response has no `Retry-After`.
const THROTTLE_PAUSE: Duration = Duration::from_secs(30);
pub(super) const METADATA_URL: &str = "http://169.254.169.254";

#[derive(Clone)]
pub(super) struct Api {
    pub(super) web: Arc<Web>,
}

pub(super) struct CloudRequest<'a> {
    /// The name of the request in errors, such as `DescribeInstances`.
    pub(super) what: &'a str,
    pub(super) method: Method,
    pub(super) url: String,
    pub(super) headers: Vec<(&'a str, &'a str)>,
    pub(super) secret_headers: Vec<(&'a str, &'a Secret)>,
    pub(super) body: Option<Vec<u8>>,
}

impl<'a> CloudRequest<'a> {
    pub(super) fn get(what: &'a str, url: String) -> Self {
        let headers = vec![("accept", "application/json")];
        Self { what, method: Method::GET, url, headers, secret_headers: Vec::new(), body: None }
    }
}

impl Api {
    /// Sends the request, and returns the response whatever its status.
    pub(super) async fn send(&self, request: &CloudRequest<'_>) -> Result<HttpResponse, Failure> {
        let is_metadata_request = request.url.starts_with(METADATA_URL);
        let call = WebRequest {
            method: request.method.clone(),
            url: &request.url,
            headers: &request.headers,
            secrets: &request.secret_headers,
            body: request.body.clone(),
            timeout: if is_metadata_request { METADATA_REQUEST_TIMEOUT } else { REQUEST_TIMEOUT },
            max_body_bytes: MAX_RESPONSE_BYTES,
        };
        self.web.call(&call).await.map_err(|error| Failure::new(format!("{}: {error}", request.what)))
    }

    /// Sends a GET with a secret in a header, and returns the response whatever its status.
    pub(super) async fn get_with_secret(
        &self,
        secret: (&str, &Secret),
        what: &str,
        url: String,
    ) -> Result<HttpResponse, Failure> {
        self.send(&CloudRequest { secret_headers: vec![secret], ..CloudRequest::get(what, url) }).await
    }

    /// Sends the request, and fails unless the status is 2xx.
    pub(super) async fn send_checked(&self, request: &CloudRequest<'_>) -> Result<HttpResponse, Failure> {
        require_success(request.what, self.send(request).await?)
    }

    pub(super) async fn fetch_json(&self, request: &CloudRequest<'_>) -> Result<Value, Failure> {
        require_json(request.what, self.send(request).await?)
    }
}

pub(super) fn require_json(what: &str, reply: HttpResponse) -> Result<Value, Failure> {
    read_json(what, &require_success(what, reply)?)
}

/// The body of a response that is one word or line.
pub(super) fn read_text(reply: &HttpResponse) -> String {
    String::from_utf8_lossy(&reply.body).trim().to_owned()
}

pub(super) fn read_json(what: &str, reply: &HttpResponse) -> Result<Value, Failure> {
    // Errors do not quote the body, because it may contain a credential.
    serde_json::from_slice(&reply.body).map_err(|_| Failure::new(format!("{what}: the answer is not JSON")))
}

/// Turns a failed response into an error with the status and the server's own code. It never quotes the whole
/// response, which may repeat the request.
pub(super) fn require_success(what: &str, reply: HttpResponse) -> Result<HttpResponse, Failure> {
    if (200..300).contains(&reply.status) {
        return Ok(reply);
    }
    let explanation =
        error_text(&reply.body).map(|explanation| format!(" ({explanation})")).unwrap_or_default();
    let throttled = reply.status == 429
        || ["RequestLimitExceeded", "Throttling"].iter().any(|word| explanation.contains(word))
        || google_error_reason(&reply.body).as_deref() == Some("rateLimitExceeded");
    // Back off after a 503 as after throttling.
    if throttled || reply.status == 503 {
        let retry_after = Some(reply.retry_after().unwrap_or(THROTTLE_PAUSE));
        let cause = if throttled { "asked too often" } else { "out of order, status 503" };
        return Err(Failure { retry_after, ..Failure::new(format!("{what}: {cause}{explanation}")) });
    }
    Err(Failure::new(match reply.status {
        401 | 403 => format!("{what}: not permitted, status {}{explanation}", reply.status),
        status => format!("{what}: status {status}{explanation}"),
    }))
}

/// The code or message in an error of an API: JSON in the usual forms, or AWS's XML.
pub(super) fn error_text(body: &[u8]) -> Option<String> {
    if let Ok(json) = serde_json::from_slice::<Value>(body) {
        let pointers = ["/error/message", "/error/code", "/error_description", "/message", "/id", "/error"];
        // OpenStack nests the message under the error's name: `{"forbidden": {"message": ...}}`.
        let nested_message = || json.as_object()?.values().find_map(|error| error.get("message")?.as_str());
        let found =
            pointers.iter().find_map(|pointer| json.pointer(pointer)?.as_str()).or_else(nested_message);
        return found.map(|text| brief(&muster_core::types::shorten(text, 200)));
    }
    let text = std::str::from_utf8(body).ok()?;
    let document = roxmltree::Document::parse(text).ok()?;
    let code = document.descendants().find(|node| node.tag_name().name() == "Code")?;
    code.text().map(|text| brief(text).chars().take(80).collect())
}

/// The `reason` in one of Google's errors. Only it tells a rate limit from a missing permission, because both have
/// the same status.
fn google_error_reason(body: &[u8]) -> Option<String> {
    let json: Value = serde_json::from_slice(body).ok()?;
    json.pointer("/error/errors/0/reason")?.as_str().map(str::to_owned)
}

#[derive(Default)]
pub(super) struct CachedToken(Option<(Secret, Instant)>);

impl CachedToken {
    /// The token, unless it is about to expire.
    pub(super) fn get_valid(&self) -> Option<Secret> {
        let (token, expires_at) = self.0.as_ref()?;
        (clock::now() + TOKEN_EXPIRY_MARGIN < *expires_at).then(|| token.clone())
    }

    pub(super) fn store(&mut self, token: Secret, lifetime: Duration) -> Secret {
        self.0 = Some((token.clone(), clock::now() + lifetime));
        token
    }

    pub(super) fn forget(&mut self) {
        self.0 = None;
    }
}

/// Reads a secret from its file for each lookup, so that it can be replaced without a restart.
pub(super) async fn read_secret_file(settings: &CloudSettings) -> Result<Secret, Failure> {
    let Some(path) = settings.token_file.clone() else {
        return Err(Failure::new("no token file is configured"));
    };
    let shown_path = path.display().to_string();
    let fail = |cause: String| Failure::new(format!("{shown_path}: {cause}"));
    match spawn_blocking(move || read_token(&path)).await {
        Ok(TokenText::Text(text)) if is_variable(&text) => {
            Err(fail("it holds a variable that was not replaced. Write the secret there".to_owned()))
        }
        Ok(TokenText::Text(text)) if !text.trim().is_empty() => Ok(Secret::new(text.trim().to_owned())),
        Ok(TokenText::Text(_)) => Err(fail("it is empty".to_owned())),
        Ok(TokenText::Absent) => Err(fail("it is not there".to_owned())),
        Ok(TokenText::InsecureMode(mode)) => {
            Err(fail(format!("every user can read or replace it (mode {mode:o}): chmod 600")))
        }
        Ok(TokenText::Unreadable(error)) => Err(fail(error.to_string())),
        Err(error) => Err(fail(error.to_string())),
    }
}

pub(super) fn bearer(token: &Secret) -> Secret {
    Secret::new(format!("Bearer {}", token.expose()))
}

pub(super) fn text_at<'a>(value: &'a Value, pointer: &str) -> Option<&'a str> {
    value.pointer(pointer)?.as_str()
}

pub(super) fn items_at<'a>(value: &'a Value, pointer: &str) -> impl Iterator<Item = &'a Value> {
    value.pointer(pointer).and_then(Value::as_array).into_iter().flatten()
}

pub(super) fn ip_at(value: &Value, pointer: &str) -> Option<IpAddr> {
    text_at(value, pointer)?.parse().ok()
}

pub(super) fn base_url<'a>(configured: &'a Option<String>, default: &'a str) -> &'a str {
    configured.as_deref().unwrap_or(default)
}

/// The URL of the next page. It must be on the same server, because the token is sent with it.
pub(super) fn next_page(base: &str, next: Option<&str>) -> Result<Option<String>, Failure> {
    match next {
        None | Some("") => Ok(None),
        Some(next) if is_below_base(base, next) => Ok(Some(next.to_owned())),
        Some(_) => Err(Failure::new("the next page is at another server")),
    }
}

/// Compares parsed URLs instead of text, because a server may add the default port.
fn is_below_base(base: &str, next: &str) -> bool {
    let (Ok(base), Ok(next)) = (reqwest::Url::parse(base), reqwest::Url::parse(next)) else { return false };
    let rest_of_path = next.path().strip_prefix(base.path().trim_end_matches('/'));
    base.origin() == next.origin()
        && rest_of_path.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether an untrusted text, such as a region from the metadata service, is safe to put into a host name.
pub(super) fn is_host_part(text: &str) -> bool {
    !text.is_empty()
        && text.len() <= 100
        && text
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.".contains(&byte))
}

pub(super) fn too_many_pages(what: &str) -> Failure {
    Failure::new(format!("{what}: the list has no end ({MAX_PAGES} pages)"))
}

/// A cloud that can tell what has become of an instance.
#[async_trait]
pub(super) trait InstanceApi: Send {
    /// This machine's instance, from the metadata service.
    async fn identify(&mut self, api: &Api) -> Result<Instance, Failure>;
    /// Asks the cloud whether the instance with this ID exists, is terminated, or is not listed.
    async fn look_up(&mut self, api: &Api, id: &str) -> Result<InstanceStatus, Failure>;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The region comes from a metadata service, and becomes part of the name of the server that gets the
    /// role's credentials.
    #[test]
    fn what_leads_to_another_server_is_no_region() {
        assert!(is_host_part("eu-west-1") && is_host_part("amazonaws.com.cn"));
        for bad in ["", "evil.example/", "x#", "x?", "user@x", "x:80", "a b", "EU", "x\n"] {
            assert!(!is_host_part(bad), "{bad:?}");
        }
    }

    #[test]
    fn a_next_page_is_taken_from_the_same_place_alone() {
        let base = "https://management.azure.com";
        for (next, same) in [
            ("https://management.azure.com/subscriptions/s?page=2", true),
            ("https://management.azure.com:443/subscriptions/s?page=2", true),
            ("https://management.azure.com?page=2", true),
            ("http://management.azure.com/subscriptions/s", false),
            ("https://management.azure.com:8443/subscriptions/s", false),
            ("https://management.azure.com.other.test/subscriptions/s", false),
            ("https://other.test/https://management.azure.com/", false),
            ("/subscriptions/s?page=2", false),
        ] {
            assert_eq!(next_page(base, Some(next)).is_ok(), same, "{next}");
        }
        assert!(next_page("https://cloud.test/nova", Some("https://cloud.test/novalis")).is_err());
        assert_eq!(next_page(base, Some("")), Ok(None));
    }
}
