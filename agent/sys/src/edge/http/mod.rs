//! The HTTP client for machines of the cluster: every call has a deadline, a limit for the body and explicit
//! trust, and follows no redirects. The submodules have the client for external services, and a small
//! server.
//!
//! A request names the servers that it trusts ([`Trust`]) and its [`Credentials`]. Clients are cached by
//! both, so that a tick needs no new TLS handshake. If certificates on disk change, the next request gets a
//! new client.

#[cfg(target_os = "linux")]
pub mod aws;
pub mod challenge;
pub mod serve;
pub mod web;

use std::collections::HashMap;
use std::error::Error as StdError;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use muster_core::types::{Known, Secret, brief, first_cause, lock, try_known};
use reqwest::header::HeaderMap;
use reqwest::{Certificate, Client, ClientBuilder, Identity, Method, RequestBuilder, Response, redirect};

use crate::edge::fs;

/// The most clients that are cached. A node connects to itself and to a handful of peers.
const MOST_CLIENTS: usize = 16;
/// Kubernetes records the part before the slash as the field manager of a write.
const USER_AGENT: &str = concat!("muster/", env!("CARGO_PKG_VERSION"));

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trust {
    /// Any server. Only for content that is hashed and compared afterwards, and never with a password.
    Anyone,
    /// A server whose certificate was signed by one of these CAs (PEM) and names the requested address.
    Only(Vec<u8>),
}

/// A client certificate with its key, both PEM. Not printed.
#[derive(Clone)]
pub struct ClientCertificate {
    pub chain: String,
    pub key: Secret,
}

impl ClientCertificate {
    pub fn new(certificate: &str, key: &Secret) -> Self {
        Self { chain: certificate.to_owned(), key: key.clone() }
    }

    fn to_pem(&self) -> Secret {
        Secret::new(format!("{}\n{}", self.chain, self.key.expose()))
    }
}

/// The only authority that a client trusts, and the certificate that it shows.
pub struct MutualTls {
    pub trust: Trust,
    pub certificate: ClientCertificate,
}

impl MutualTls {
    /// Reads the files of the authority, the certificate and its key. Absent while one is missing.
    pub fn read(files: [PathBuf; 3]) -> Known<Self> {
        let [ca, certificate, key] = files.map(|path| fs::known_text(&path));
        let key = key.map(Secret::new);
        let (Some(ca), Some(certificate), Some(key)) =
            (try_known!(ca), try_known!(certificate), try_known!(key))
        else {
            return Known::Absent;
        };
        let certificate = ClientCertificate::new(&certificate, &key);
        Known::Yes(Self { trust: Trust::Only(ca.into_bytes()), certificate })
    }

    /// It changes when the authority, the certificate or its key does.
    pub fn fingerprint(&self) -> [u8; 32] {
        client_key(&self.trust, Credentials::Certificate(&self.certificate))
    }

    pub fn request<'a>(&'a self, url: &'a str, timeout: Duration, most_bytes: usize) -> HttpRequest<'a> {
        let credentials = Credentials::Certificate(&self.certificate);
        HttpRequest { url, trust: &self.trust, credentials, timeout, max_body_bytes: most_bytes }
    }
}

#[derive(Clone, Copy)]
pub enum Credentials<'a> {
    Nothing,
    Certificate(&'a ClientCertificate),
    Password {
        user: &'a str,
        password: &'a Secret,
    },
    /// A single-use proof.
    Proof(&'a str),
}

pub struct HttpRequest<'a> {
    /// Whole URL, without secrets.
    pub url: &'a str,
    pub trust: &'a Trust,
    pub credentials: Credentials<'a>,
    /// The timeout of the whole exchange.
    pub timeout: Duration,
    pub max_body_bytes: usize,
}

impl<'a> HttpRequest<'a> {
    /// A request without credentials that trusts [anyone](Trust::Anyone).
    pub fn anonymous(url: &'a str, timeout: Duration, max_body_bytes: usize) -> Self {
        Self { url, trust: &Trust::Anyone, credentials: Credentials::Nothing, timeout, max_body_bytes }
    }
}

const JSON: &str = "application/json";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteMode {
    /// Creates an object in a collection.
    Create,
    /// Replaces the whole object.
    Replace,
    /// Changes only these fields. A null removes one.
    Merge,
}

/// A response with any status. It has no `Debug`, because headers and body may contain secrets.
#[derive(Default)]
pub struct HttpResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

impl HttpResponse {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// How long the server asks for no more requests: `Retry-After`, in seconds or as a date. A date is
    /// compared with the response's `Date` header, not with this machine's clock.
    pub fn retry_after(&self) -> Option<Duration> {
        let value = self.header("retry-after")?.trim();
        if let Ok(seconds) = value.parse() {
            return Some(Duration::from_secs(seconds));
        }
        let now = httpdate::parse_http_date(self.header("date")?).ok()?;
        httpdate::parse_http_date(value).ok()?.duration_since(now).ok()
    }

    /// The body as text, for people: one line, with at most 200 of its characters.
    pub fn excerpt(&self) -> String {
        brief(&muster_core::types::shorten(String::from_utf8_lossy(&self.body).trim(), 200))
    }
}

/// A request without a complete response. Only `Refused` proves that the server is down.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// Nothing listens there: the machine itself refused the connection.
    #[error("nothing listens at {url}")]
    Refused { url: String },
    #[error("no answer from {url} within {} ms", timeout.as_millis())]
    Timeout { url: String, timeout: Duration },
    /// The server's certificate is not trusted, or the server rejected ours.
    #[error("TLS with {url} failed: {cause}")]
    Tls { url: String, cause: String },
    /// The certificate, key or authority given to this call cannot be used.
    #[error("cannot prepare a request to {url}: {cause}")]
    Prepare { url: String, cause: String },
    #[error("the answer of {url} is longer than {most_bytes} bytes")]
    TooLong { url: String, most_bytes: usize },
    /// Any other network error.
    #[error("no answer from {url}: {cause}")]
    Other {
        url: String,
        cause: String,
        /// Whether the connection, with TLS, had been established.
        connected: bool,
    },
}

impl HttpError {
    /// Whether the error still proves that the server's process is alive: the connection, with TLS, was
    /// established. A connection that ended before the certificate was checked is no proof, because the kernel
    /// accepts connections even for a stopped process.
    pub fn shows_life(&self) -> bool {
        matches!(self, HttpError::Other { connected: true, .. } | HttpError::TooLong { .. })
    }
}

/// The cached clients, by trust and credentials.
#[derive(Default)]
pub struct Http {
    clients: Mutex<HashMap<[u8; 32], Client>>,
    shared: Mutex<http::Extensions>,
    user_agent: Option<&'static str>,
}

impl Http {
    pub fn new() -> Self {
        Self::default()
    }

    /// For a program other than Muster, which needs its own `User-Agent`.
    pub fn named(user_agent: &'static str) -> Self {
        Self { user_agent: Some(user_agent), ..Self::default() }
    }

    pub fn user_agent(&self) -> &'static str {
        self.user_agent.unwrap_or(USER_AGENT)
    }

    /// The connections of another client library, which last as long as this one's.
    pub fn shared<T: Clone + Default + Send + Sync + 'static>(&self) -> T {
        lock(&self.shared).get_or_insert_default::<T>().clone()
    }

    /// # Errors
    /// When there is no complete response. A response with any status is not an error.
    pub async fn get(&self, request: &HttpRequest<'_>) -> Result<HttpResponse, HttpError> {
        self.send(Method::GET, request, None, None).await
    }

    /// POST or PUT with a JSON body, or PATCH with a merge patch.
    ///
    /// # Errors
    /// As [`Http::get`]; whether anything was written is then unknown.
    pub async fn write(
        &self,
        write: WriteMode,
        request: &HttpRequest<'_>,
        body: Vec<u8>,
    ) -> Result<HttpResponse, HttpError> {
        let (method, content_type) = match write {
            WriteMode::Create => (Method::POST, JSON),
            WriteMode::Replace => (Method::PUT, JSON),
            WriteMode::Merge => (Method::PATCH, "application/merge-patch+json"),
        };
        self.send(method, request, Some((content_type, body)), None).await
    }

    /// GET, or POST if there is a JSON body, for an answer of any length: with status 200, each part goes to `sink`.
    pub async fn stream(
        &self,
        request: &HttpRequest<'_>,
        body: Option<Vec<u8>>,
        sink: BodySink<'_>,
    ) -> Result<HttpResponse, HttpError> {
        let method = if body.is_some() { Method::POST } else { Method::GET };
        self.send(method, request, body.map(|body| (JSON, body)), Some(sink)).await
    }

    async fn send(
        &self,
        method: Method,
        request: &HttpRequest<'_>,
        body: Option<(&'static str, Vec<u8>)>,
        sink: Option<BodySink<'_>>,
    ) -> Result<HttpResponse, HttpError> {
        let mut builder = self.client(request)?.request(method, request.url);
        match request.credentials {
            Credentials::Password { user, password } => {
                builder = builder.basic_auth(user, Some(password.expose()));
            }
            Credentials::Proof(proof) => builder = builder.header("authorization", proof),
            Credentials::Nothing | Credentials::Certificate(_) => {}
        }
        if let Some((content_type, body)) = body {
            builder = builder.header("content-type", content_type).body(body);
        }
        exchange(builder, request.url, request.timeout, request.max_body_bytes, sink).await
    }

    fn client(&self, request: &HttpRequest<'_>) -> Result<Client, HttpError> {
        let cannot_prepare = |cause: String| HttpError::Prepare { url: request.url.to_owned(), cause };
        if matches!((request.trust, request.credentials), (Trust::Anyone, Credentials::Password { .. })) {
            return Err(cannot_prepare("a password is not shown to a server that was not verified".into()));
        }
        #[cfg(feature = "testing")]
        if crate::edge::seam::current().is_some() {
            return Ok(testing::idle_client());
        }
        let key = client_key(request.trust, request.credentials);
        let mut clients = lock(&self.clients);
        if let Some(client) = clients.get(&key) {
            return Ok(client.clone());
        }
        let client = self.build_client(request).map_err(cannot_prepare)?;
        if clients.len() >= MOST_CLIENTS {
            clients.clear();
        }
        clients.insert(key, client.clone());
        Ok(client)
    }

    /// Builds a client with the request's trust and client certificate.
    fn build_client(&self, request: &HttpRequest<'_>) -> Result<Client, String> {
        let mut builder =
            plain_builder().no_proxy().redirect(redirect::Policy::none()).pool_max_idle_per_host(2);
        if let Some(user_agent) = self.user_agent {
            builder = builder.user_agent(user_agent);
        }
        builder = match request.trust {
            Trust::Anyone => builder.tls_danger_accept_invalid_certs(true),
            Trust::Only(pem) => builder.tls_certs_only(authorities(pem).map_err(|error| error.to_string())?),
        };
        if let Credentials::Certificate(certificate) = request.credentials {
            let identity = Identity::from_pem(certificate.to_pem().expose().as_bytes());
            builder = builder.identity(identity.map_err(|error| first_cause(&error))?);
        }
        builder.build().map_err(|error| first_cause(&error))
    }
}

/// Receives a part of a body, and returns how long to wait before the next one.
pub type BodySink<'a> = &'a mut (dyn FnMut(&[u8]) -> std::io::Result<Duration> + Send);

/// Sends a request and reads the answer to its end. A `sink` gets the body of status 200, whatever its length.
async fn exchange(
    request: RequestBuilder,
    url: &str,
    timeout: Duration,
    most_bytes: usize,
    sink: Option<BodySink<'_>>,
) -> Result<HttpResponse, HttpError> {
    // A test may have replaced the network with a fake (a seam).
    #[cfg(feature = "testing")]
    if let Some(seam) = crate::edge::seam::current() {
        return testing::ask_seam(&*seam, request, most_bytes, sink);
    }
    let fail = |error: reqwest::Error| classify_error(url, timeout, &error);
    let mut response = request.timeout(timeout).send().await.map_err(fail)?;
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    let mut body = Vec::new();
    if status == 200
        && let Some(sink) = sink
    {
        let failed = |cause: String| HttpError::Other { url: url.to_owned(), cause, connected: true };
        while let Some(chunk) = response.chunk().await.map_err(fail)? {
            let pause = sink(&chunk).map_err(|error| failed(error.to_string()))?;
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
    } else {
        read_body(response, url, timeout, most_bytes, &mut body).await?;
    }
    Ok(HttpResponse { status, headers, body })
}

/// Reads the body of a response to its end, unless it exceeds the limit.
pub async fn read_body(
    mut response: Response,
    url: &str,
    timeout: Duration,
    most_bytes: usize,
    body: &mut Vec<u8>,
) -> Result<(), HttpError> {
    while let Some(chunk) = response.chunk().await.map_err(|error| classify_error(url, timeout, &error))? {
        if body.len() + chunk.len() > most_bytes {
            return Err(HttpError::TooLong { url: url.to_owned(), most_bytes });
        }
        body.extend_from_slice(&chunk);
    }
    Ok(())
}

/// The certificates in a PEM text. There must be at least one.
fn authorities(pem: &[u8]) -> anyhow::Result<Vec<Certificate>> {
    let roots = Certificate::from_pem_bundle(pem).map_err(|error| anyhow::anyhow!(first_cause(&error)))?;
    anyhow::ensure!(!roots.is_empty(), "the authority's file holds no certificate");
    Ok(roots)
}

/// A client builder with the TLS provider installed: reqwest is built without one.
fn plain_builder() -> ClientBuilder {
    // An error means that one is installed already, which is fine.
    let _ = rustls::crypto::ring::default_provider().install_default();
    Client::builder().user_agent(USER_AGENT).connect_timeout(Duration::from_secs(10))
}

/// The key of the cache of clients: a hash of the request's trust and its client certificate.
fn client_key(trust: &Trust, credentials: Credentials<'_>) -> [u8; 32] {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    match trust {
        Trust::Anyone => context.update(b"anyone"),
        Trust::Only(pem) => {
            context.update(b"only");
            context.update(&pem.len().to_be_bytes());
            context.update(pem);
        }
    }
    if let Credentials::Certificate(certificate) = credentials {
        context.update(b"identity");
        context.update(certificate.to_pem().expose().as_bytes());
    }
    let mut key = [0_u8; 32];
    key.copy_from_slice(context.finish().as_ref());
    key
}

/// Translates the library's error. It may contain the URL, never a header.
pub fn classify_error(url: &str, timeout: Duration, error: &reqwest::Error) -> HttpError {
    if error.is_timeout() {
        return HttpError::Timeout { url: url.to_owned(), timeout };
    }
    let other = || HttpError::Other {
        url: url.to_owned(),
        cause: first_cause(error),
        connected: !error.is_connect(),
    };
    classify_cause(url, error).unwrap_or_else(other)
}

/// Finds a refused connection or a failure of TLS among the causes of an error.
pub fn classify_cause(url: &str, error: &(dyn StdError + 'static)) -> Option<HttpError> {
    let url = url.to_owned();
    let mut next = Some(error);
    while let Some(cause) = next {
        if let Some(tls) = cause.downcast_ref::<rustls::Error>() {
            return Some(HttpError::Tls { url, cause: tls.to_string() });
        }
        if let Some(io) = cause.downcast_ref::<std::io::Error>() {
            if io.kind() == ErrorKind::ConnectionRefused {
                return Some(HttpError::Refused { url });
            }
            // An I/O error hides the error that it wraps from the chain of sources, even another I/O error.
            if let Some(inner) = io.get_ref() {
                next = Some(inner);
                continue;
            }
        }
        next = cause.source();
    }
    None
}

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "it is for tests")]
pub mod testing;
#[cfg(test)]
mod tests;
