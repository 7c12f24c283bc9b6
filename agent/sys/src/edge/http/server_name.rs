//! TLS with a server whose certificate has another name than its URL, as behind a forwarded port.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::{ClientCertificate, Credentials};

#[derive(Debug)]
struct NamedVerifier {
    inner: Arc<WebPkiServerVerifier>,
    name: ServerName<'static>,
}

pub(super) fn configure(
    authorities: &[u8],
    name: &str,
    credentials: Credentials<'_>,
) -> anyhow::Result<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(authorities).flatten());

    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let inner =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build()?;
    let verifier = Arc::new(NamedVerifier { inner, name: ServerName::try_from(name.to_owned())? });
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);

    let Credentials::Certificate(ClientCertificate(pem)) = credentials else {
        return Ok(builder.with_no_client_auth());
    };
    let pem = pem.expose().as_bytes();
    // The parser's error could quote the key.
    let key =
        PrivateKeyDer::from_pem_slice(pem).map_err(|_| anyhow::anyhow!("the client's key is not PEM"))?;
    Ok(builder.with_client_auth_cert(CertificateDer::pem_slice_iter(pem).flatten().collect(), key)?)
}

impl ServerCertVerifier for NamedVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.inner.verify_server_cert(certificate, intermediates, &self.name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use muster_core::types::Secret;

    use crate::edge::http::testing::{Authority, Server, reply};
    use crate::edge::http::{ClientCertificate, Http, MutualTls, Trust};

    #[tokio::test]
    async fn the_server_must_have_the_given_name_from_the_given_authority() {
        let ca = Authority::new("cluster");
        let tls = ca.server(&["kubernetes", "10.0.0.100"], Some(&ca));
        let server = Server::start(Some(tls), |seen| reply(if seen.certified { 200 } else { 401 }, "")).await;
        let url = format!("https://{}/", server.at);
        let (certificate, key) = ca.client("admin");
        let certificate = ClientCertificate::new(&certificate, &Secret::new(key));
        let http = Http::new();

        for (authority, name, wanted) in [
            (ca.pem(), "kubernetes", Some(200)),
            (ca.pem(), "10.0.0.100", Some(200)),
            (ca.pem(), "other", None),
            (Authority::new("other").pem(), "kubernetes", None),
        ] {
            let trust = Trust::Named { authorities: authority.into_bytes(), name: name.to_owned() };
            let tls = MutualTls { trust, certificate: certificate.clone() };
            let answer = http.get(&tls.request(&url, Duration::from_secs(60), 100)).await;
            assert_eq!(answer.ok().map(|answer| answer.status), wanted, "{name}");
        }
    }
}
