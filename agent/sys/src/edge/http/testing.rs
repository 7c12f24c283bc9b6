//! A small web server for tests, plain or with TLS, on a port of the kernel's choice.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};
use rustls::pki_types::PrivateKeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

/// A client that only prepares the requests that a seam answers. It needs no certificates.
pub fn idle_client() -> reqwest::Client {
    static CLIENT: LazyLock<reqwest::Client> =
        LazyLock::new(|| super::plain_builder().no_proxy().tls_certs_only(Vec::new()).build().unwrap());
    CLIENT.clone()
}

/// A request as the server saw it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seen {
    pub method: String,
    pub path: String,
    /// Header lines in lower case.
    pub headers: Vec<String>,
    pub body: String,
    /// Whether the client presented a certificate.
    pub certified: bool,
}

impl Seen {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

/// The server's response: status, extra header lines, body, and how many bytes of it are sent before the
/// connection is cut.
pub struct Reply {
    pub status: u16,
    pub headers: String,
    pub body: Vec<u8>,
    pub cut_at: Option<usize>,
}

pub fn reply(status: u16, body: impl Into<Vec<u8>>) -> Reply {
    Reply { status, headers: String::new(), body: body.into(), cut_at: None }
}

type Handler = Arc<dyn Fn(&Seen) -> Reply + Send + Sync>;

/// A running server; it ends when it is dropped.
pub struct Server {
    pub at: SocketAddr,
    pub seen: Arc<Mutex<Vec<Seen>>>,
    task: JoinHandle<()>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A port of loopback on which nothing listens any more.
pub fn closed_port() -> u16 {
    std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

/// Sends a request as it is, and returns the whole answer.
pub async fn ask(at: SocketAddr, request: &str) -> String {
    let mut stream = tokio::net::TcpStream::connect(at).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

impl Server {
    pub fn paths(&self) -> Vec<String> {
        self.seen.lock().unwrap().iter().map(|seen| seen.path.clone()).collect()
    }

    pub async fn start(
        tls: Option<ServerConfig>,
        handler: impl Fn(&Seen) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let (log, handler): (_, Handler) = (seen.clone(), Arc::new(handler));
        let acceptor = tls.map(|config| TlsAcceptor::from(Arc::new(config)));
        let task = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let (log, handler, acceptor) = (log.clone(), handler.clone(), acceptor.clone());
                tokio::spawn(async move {
                    match acceptor {
                        None => serve(socket, false, &log, &handler).await,
                        Some(acceptor) => {
                            let Ok(stream) = acceptor.accept(socket).await else { return };
                            let certified = stream.get_ref().1.peer_certificates().is_some();
                            serve(stream, certified, &log, &handler).await;
                        }
                    }
                });
            }
        });
        Self { at, seen, task }
    }
}

async fn serve(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    certified: bool,
    log: &Mutex<Vec<Seen>>,
    handler: &Handler,
) {
    let mut bytes = Vec::new();
    let head = loop {
        if let Some(end) = bytes.windows(4).position(|window| window == b"\r\n\r\n") {
            break end + 4;
        }
        match stream.read_buf(&mut bytes).await {
            Ok(count) if count > 0 => {}
            _ => return,
        }
    };
    let text = String::from_utf8_lossy(&bytes[..head]).into_owned();
    let mut lines = text.lines();
    let mut first = lines.next().unwrap().split(' ');
    let (method, path) = (first.next().unwrap().to_owned(), first.next().unwrap().to_owned());
    // Names in lower case, values as they came.
    let headers: Vec<String> = lines
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| format!("{}: {value}", name.to_lowercase()))
        .collect();
    let mut seen = Seen { method, path, headers, body: String::new(), certified };
    let length: usize = seen.header("content-length").map_or(0, |value| value.parse().unwrap());
    while bytes.len() < head + length {
        if stream.read_buf(&mut bytes).await.unwrap_or(0) == 0 {
            return;
        }
    }
    seen.body = String::from_utf8_lossy(&bytes[head..]).into_owned();
    log.lock().unwrap().push(seen.clone());
    let reply = handler(&seen);
    let head = format!(
        "HTTP/1.1 {} X\r\ncontent-length: {}\r\nconnection: close\r\n{}\r\n",
        reply.status,
        reply.body.len(),
        reply.headers
    );
    let _ = stream.write_all(head.as_bytes()).await;
    let _ = stream.write_all(&reply.body[..reply.cut_at.unwrap_or(reply.body.len())]).await;
    let _ = stream.shutdown().await;
}

/// A cluster's CA that signs certificates: ECDSA P-256, as k3s makes them.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub fn new(name: &str) -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// A server that presents a certificate for these names, and accepts certificates of the client CA if one
    /// is given.
    pub fn server(&self, names: &[&str], clients: Option<&Authority>) -> ServerConfig {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .unwrap();
        let builder = match clients {
            None => builder.with_no_client_auth(),
            Some(clients) => {
                let mut roots = RootCertStore::empty();
                roots.add(clients.0.der().clone()).unwrap();
                let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
                    .allow_unauthenticated()
                    .build()
                    .unwrap();
                builder.with_client_cert_verifier(verifier)
            }
        };
        let chain = vec![certificate.der().clone(), self.0.der().clone()];
        builder.with_single_cert(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into())).unwrap()
    }

    /// A client certificate and its key, PEM.
    pub fn client(&self, name: &str) -> (String, String) {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.0).unwrap();
        (certificate.pem(), key.serialize_pem())
    }
}

#[cfg(feature = "testing")]
pub(super) fn ask_seam(
    seam: &dyn crate::edge::seam::Seam,
    request: reqwest::RequestBuilder,
    most_bytes: usize,
    sink: Option<super::BodySink<'_>>,
) -> Result<super::HttpResponse, super::HttpError> {
    let request = request.build().expect("a valid request");
    let url = request.url().to_string();
    let fail = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::ConnectionRefused => super::HttpError::Refused { url: url.clone() },
        _ => super::HttpError::Other { url: url.clone(), cause: error.to_string(), connected: true },
    };
    let sent = request.body().and_then(reqwest::Body::as_bytes).unwrap_or_default().to_vec();
    let request = http::Request::<reqwest::Body>::try_from(request).expect("a valid request");

    let (head, mut body) = seam.answer(&request.map(|_| sent)).map_err(fail)?.into_parts();
    let status = head.status.as_u16();
    if let Some(sink) = sink.filter(|_| status == 200) {
        sink(&std::mem::take(&mut body)).map_err(fail)?;
    }
    if body.len() > most_bytes {
        return Err(super::HttpError::TooLong { url, most_bytes });
    }
    Ok(super::HttpResponse { status, headers: head.headers, body })
}
