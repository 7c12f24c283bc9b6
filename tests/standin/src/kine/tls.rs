//! The TLS settings for checking a database's certificate.

use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::endpoint::Files;

/// Debian's authorities, for endpoints without any of their own.
const SYSTEM: &str = "/etc/ssl/certs/ca-certificates.crt";

/// A client that checks the server's certificate and name.
///
/// # Errors
/// A file cannot be read, or holds nothing of its kind.
pub fn client(files: &Files) -> Result<ClientConfig, String> {
    let mut roots = RootCertStore::empty();
    let path = files.ca.as_deref().unwrap_or(SYSTEM.as_ref());
    let broken = |e: rustls_pki_types::pem::Error| format!("unable to read CA file: {}: {e}", path.display());
    for certificate in CertificateDer::pem_file_iter(path).map_err(broken)? {
        // Skip CAs that this library rejects, as Go does.
        let _ = roots.add(certificate.map_err(broken)?);
    }
    let builder = ClientConfig::builder().with_root_certificates(roots);
    let Some((certificate, key)) = &files.client else { return Ok(builder.with_no_client_auth()) };
    let chain: Result<Vec<_>, _> =
        CertificateDer::pem_file_iter(certificate).map_err(|e| e.to_string())?.collect();
    let key = PrivateKeyDer::from_pem_file(key).map_err(|e| e.to_string())?;
    builder.with_client_auth_cert(chain.map_err(|e| e.to_string())?, key).map_err(|e| e.to_string())
}
