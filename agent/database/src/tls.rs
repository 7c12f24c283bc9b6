//! TLS for the database: checks its certificate, and presents this machine's own.

use std::error::Error;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use muster_sys::edge::fs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{CertificateError, ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_postgres::tls::{ChannelBinding, TlsConnect};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::DatabaseAddress;
use super::sql::SqlError;

pub(super) fn read_file(path: &Path) -> Result<Vec<u8>, SqlError> {
    let bytes = fs::read(path).map_err(|error| error.to_string())?;
    Ok(bytes.ok_or_else(|| format!("{} does not exist", path.display()))?)
}

/// The CAs that may sign the database's certificate, or `None` for an unencrypted connection. Certificates that
/// rustls cannot parse are left out, because some system bundles contain such certificates.
pub(super) fn read_cas(address: &DatabaseAddress) -> Result<Option<Vec<CertificateDer<'static>>>, SqlError> {
    let Some(path) = address.ca_file() else { return Ok(None) };
    let bytes = read_file(&path)?;
    let mut trial_store = RootCertStore::empty();
    let usable = CertificateDer::pem_slice_iter(&bytes)
        .filter_map(Result::ok)
        .filter(|certificate| trial_store.add(certificate.clone()).is_ok())
        .collect::<Vec<_>>();
    if usable.is_empty() {
        return Err(format!("{} holds no certificate of an authority", path.display()).into());
    }
    Ok(Some(usable))
}

/// The TLS connector for tokio-postgres; empty for an unencrypted connection.
pub(super) struct Connector(Option<(TlsConnector, ServerName<'static>)>);

impl Connector {
    pub(super) fn new(address: &DatabaseAddress) -> Result<Self, SqlError> {
        let Some(cas) = read_cas(address)? else { return Ok(Self(None)) };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(cas);
        let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots);
        let config = match &address.client_certificate {
            None => config.with_no_client_auth(),
            Some((certificate, key)) => {
                let chain =
                    CertificateDer::pem_slice_iter(&read_file(certificate)?).filter_map(Result::ok).collect();
                let parsed = PrivateKeyDer::from_pem_slice(&read_file(key)?)
                    .map_err(|_| format!("{} holds no private key", key.display()))?;
                config.with_client_auth_cert(chain, parsed).map_err(|error| {
                    format!("{} and {} do not fit: {error}", certificate.display(), key.display())
                })?
            }
        };
        let name = ServerName::try_from(address.host.clone())
            .map_err(|_| format!("{} cannot be on a certificate", address.host))?;
        Ok(Self(Some((TlsConnector::from(Arc::new(config)), name))))
    }

    pub(super) fn encrypts(&self) -> bool {
        self.0.is_some()
    }
}

impl TlsConnect<TcpStream> for Connector {
    type Stream = EncryptedStream;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<EncryptedStream>> + Send>>;

    fn connect(self, stream: TcpStream) -> Self::Future {
        Box::pin(async move {
            let (connector, name) = self.0.ok_or(io::ErrorKind::Unsupported)?;
            Ok(EncryptedStream(connector.connect(name, stream).await?))
        })
    }
}

/// An encrypted stream to PostgreSQL.
pub(super) struct EncryptedStream(TlsStream<TcpStream>);

impl tokio_postgres::tls::TlsStream for EncryptedStream {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

impl AsyncRead for EncryptedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for EncryptedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

/// Searches an error and its chain of causes for a TLS error.
fn find_tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    if let Some(tls_error) = error.downcast_ref::<rustls::Error>() {
        return Some(tls_error);
    }
    // An I/O error's `source` skips the error that it wraps.
    if let Some(wrapped) = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        return find_tls_error(wrapped);
    }
    let cause = error.source()?;
    find_tls_error(cause)
}

/// Explains a TLS error. `None` if the connection failed for another reason.
pub(super) fn explain_error(address: &DatabaseAddress, error: &(dyn Error + 'static)) -> Option<String> {
    let error = find_tls_error(error)?;
    let rustls::Error::InvalidCertificate(why) = error else { return Some(format!("TLS failed: {error}")) };
    let file = address.ca_file().unwrap_or_default();
    Some(match why {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            format!("no authority in {} signed its certificate", file.display())
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("its certificate is not for {}", address.host)
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "its certificate has expired, or the clock of this machine is wrong".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "its certificate is not valid yet, or the clock of this machine is wrong".to_owned()
        }
        other if format!("{other:?}").contains("CaUsedAsEndEntity") => {
            "its certificate is an authority's own. Sign one for the server with it, and use that".to_owned()
        }
        other => format!("its certificate is refused: {other}"),
    })
}
