//! Builds `kube`'s clients, keeps them for reuse, and sends a request through one.

use std::collections::HashMap;
use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::BoxFuture;
use http::header::{HeaderValue, USER_AGENT};
use http_body_util::BodyExt as _;
use kube::client::middleware::AuthLayer;
use kube::client::{AuthError, Body, RustlsTlsError};
use kube::{Client, Config};
use muster_core::types::{brief, first_cause, lock};
use muster_sys::edge::http::{Http, HttpError, HttpResponse, MutualTls, Trust, classify_cause};
use tokio::runtime::{self, Handle};
use tower::Layer as _;

use super::node_watch::NodeWatch;

pub(super) const TIMEOUT: Duration = Duration::from_secs(3);
/// A request may have to run the exec plugin first, to renew its token.
const TIMEOUT_WITH_PLUGIN: Duration = Duration::from_secs(30);
const MAX_BODY_BYTES: usize = 16 << 20;
/// A server connects to itself and to a handful of peers.
const MAX_CONNECTIONS: usize = 16;

/// What `kube`'s request builders return.
pub(super) type Request = Result<http::Request<Vec<u8>>, kube::core::request::Error>;

/// An API server, and how to log in to it.
pub(super) struct Endpoint<'a> {
    pub(super) http: &'a Http,
    pub(super) url: String,
    pub(super) login: Login,
}

pub(super) enum Login {
    Certificate(MutualTls),
    Kubeconfig(Arc<Session>),
}

/// A context of a kubeconfig.
pub(super) struct Session {
    pub(super) config: Config,
    /// Adds the token. It is kept apart from `config`, because `kube` would run an exec plugin three times for each
    /// client.
    pub(super) token: Option<AuthLayer>,
    pub(super) has_plugin: bool,
    pub(super) pool: Pool,
}

pub(super) struct Connection {
    pub(super) client: Client,
    pub(super) nodes: NodeWatch,
}

/// A client's tasks run in the runtime that has made it. A renewed certificate or CA has another fingerprint.
#[derive(PartialEq, Eq, Hash)]
struct PoolKey {
    runtime: runtime::Id,
    url: String,
    fingerprint: Option<[u8; 32]>,
}

#[derive(Clone, Default)]
pub(super) struct Pool(Arc<Mutex<HashMap<PoolKey, Arc<Connection>>>>);

impl Endpoint<'_> {
    pub(super) fn send(&self, request: Request) -> BoxFuture<'_, Result<HttpResponse, HttpError>> {
        let has_plugin = matches!(&self.login, Login::Kubeconfig(session) if session.has_plugin);
        self.send_within(if has_plugin { TIMEOUT_WITH_PLUGIN } else { TIMEOUT }, request)
    }

    /// Returns a response of any status. `kube`'s typed methods are not used, because they have no limit for the body,
    /// and log one that they cannot parse. The future is boxed, so that callers do not compile it again.
    pub(super) fn send_within(
        &self,
        timeout: Duration,
        request: Request,
    ) -> BoxFuture<'_, Result<HttpResponse, HttpError>> {
        Box::pin(async move {
            let request = request.map_err(|error| self.cannot_prepare(error.to_string()))?;
            let url = format!("{}{}", self.url, request.uri().path());
            let connection = self.connect()?;

            let answer = tokio::time::timeout(timeout, exchange(&connection.client, request, &url)).await;
            answer.unwrap_or(Err(HttpError::Timeout { url, timeout }))
        })
    }

    pub(super) fn connect(&self) -> Result<Arc<Connection>, HttpError> {
        let (pool, fingerprint) = match &self.login {
            Login::Certificate(tls) => (self.http.shared::<Pool>(), Some(tls.fingerprint())),
            Login::Kubeconfig(session) => (session.pool.clone(), None),
        };
        let key = PoolKey { runtime: Handle::current().id(), url: self.url.clone(), fingerprint };
        let mut connections = lock(&pool.0);
        if let Some(connection) = connections.get(&key) {
            return Ok(Arc::clone(connection));
        }

        let client = self.build_client().map_err(|cause| self.cannot_prepare(cause))?;
        let connection = Arc::new(Connection { client, nodes: NodeWatch::default() });
        if connections.len() >= MAX_CONNECTIONS {
            connections.clear();
        }
        connections.insert(key, Arc::clone(&connection));
        Ok(connection)
    }

    fn build_client(&self) -> Result<Client, String> {
        #[cfg(feature = "testing")]
        if muster_sys::edge::seam::current().is_some() {
            return Ok(super::seam::build_client(self.url.clone()));
        }
        let (mut config, token) = match &self.login {
            Login::Certificate(tls) => (configure(&self.url, tls)?, None),
            Login::Kubeconfig(session) => (session.config.clone(), session.token.as_ref()),
        };
        // `kube` would repeat any request after a 429, 503 or 504. That hides a throttle, and may write twice.
        config.default_retry = false;
        config.headers.push((USER_AGENT, HeaderValue::from_static(self.http.user_agent())));

        let client = Client::try_from(config).map_err(|error| describe(&error))?;
        let Some(token) = token else { return Ok(client) };
        let without_token = tower::service_fn(move |request: http::Request<Body>| {
            let client = client.clone();
            async move { client.send(request).await.map_err(tower::BoxError::from) }
        });
        Ok(Client::new(token.layer(without_token), "default"))
    }

    fn cannot_prepare(&self, cause: String) -> HttpError {
        HttpError::Prepare { url: self.url.clone(), cause }
    }
}

/// Trusts only the cluster's CA, and uses no proxy.
fn configure(url: &str, tls: &MutualTls) -> Result<Config, String> {
    let Trust::Only(authorities) = &tls.trust else {
        return Err("the API needs a known authority".to_owned());
    };
    let mut config = Config::new(url.parse().map_err(|_| "this is no valid URL")?);
    config.root_cert = Some(parse_authorities(authorities)?);
    config.auth_info.client_certificate_data = Some(STANDARD.encode(&tls.certificate.chain));
    config.auth_info.client_key_data = Some(STANDARD.encode(tls.certificate.key.expose()).into());
    Ok(config)
}

/// The DER of the certificates in a PEM text. There must be at least one.
pub(super) fn parse_authorities(text: &[u8]) -> Result<Vec<Vec<u8>>, &'static str> {
    let blocks = pem::parse_many(text).unwrap_or_default().into_iter();
    let certificates = blocks.filter(|block| block.tag() == "CERTIFICATE").map(pem::Pem::into_contents);
    Some(Vec::from_iter(certificates))
        .filter(|found| !found.is_empty())
        .ok_or("the authority's file holds no certificate")
}

async fn exchange(
    client: &Client,
    request: http::Request<Vec<u8>>,
    url: &str,
) -> Result<HttpResponse, HttpError> {
    let fail = |error: kube::Error| {
        let other = || HttpError::Other { url: url.to_owned(), cause: describe(&error), connected: false };
        classify_cause(url, &error).unwrap_or_else(other)
    };
    let (head, mut frames) = client.send(request.map(Body::from)).await.map_err(fail)?.into_parts();

    let mut body = Vec::new();
    while let Some(frame) = frames.frame().await {
        body.extend_from_slice(&frame.map_err(fail)?.into_data().unwrap_or_default());
        if body.len() > MAX_BODY_BYTES {
            return Err(HttpError::TooLong { url: url.to_owned(), most_bytes: MAX_BODY_BYTES });
        }
    }
    Ok(HttpResponse { status: head.status.as_u16(), headers: head.headers, body })
}

/// Some of `kube`'s own texts quote a key, a proxy's password, or the variables and the output of an exec plugin.
pub(super) fn describe(error: &kube::Error) -> String {
    match error {
        kube::Error::ProxyProtocolUnsupported { .. } => "the proxy is not http, https or socks5".to_owned(),
        kube::Error::RustlsTls(RustlsTlsError::InvalidIdentityPem(_)) => {
            "the client certificate or its key is not PEM".to_owned()
        }
        kube::Error::InferKubeconfig(error) => error.to_string(),
        _ => match error.source().and_then(|cause| cause.downcast_ref()) {
            Some(AuthError::AuthExecRun { out, .. }) => {
                let complaint = brief(&String::from_utf8_lossy(&out.stderr));
                format!("the exec plugin failed ({}) {complaint}", out.status).trim_end().to_owned()
            }
            Some(AuthError::AuthExecStart(cause)) => format!("the exec plugin cannot be started: {cause}"),
            Some(AuthError::AuthExecParse(_)) => "the exec plugin printed no valid ExecCredential".to_owned(),
            Some(AuthError::AuthExec(_)) => "the auth-provider cannot be used; use an exec plugin".to_owned(),
            Some(other) => other.to_string(),
            None => first_cause(error),
        },
    }
}
