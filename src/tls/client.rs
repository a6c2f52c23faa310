//! Client-side TLS: the trusted CAs and the client certificate.
//!
//! The server's certificate must be valid for the requested host.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{AlertDescription, CertificateError, ClientConfig, Error};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::errors::{describe, tls_error};
use super::identity::CertifiedChain;
use super::trust::TrustStore;
use super::verifier::Verifier;
use super::{NO_ROOTS, Stream, install, pem};
use crate::types::InvalidValue;

/// Why the server rejected the client certificate, if that is the error. The server has then processed no request.
///
/// In TLS 1.3 the client sends its first request before the server has checked the certificate, so the rejection arrives
/// in place of a response. These alerts are sent only during the handshake (RFC 8446, 6.2).
pub(crate) fn certificate_rejection(error: &(dyn std::error::Error + 'static)) -> Option<&'static str> {
    let Error::AlertReceived(alert) = tls_error(error)? else { return None };
    Some(match alert {
        AlertDescription::CertificateRequired => "the node requires a client certificate (--cert and --cert-key)",
        // `DecryptError` is sent if a trusted CA has the issuer's name, but another key.
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "the client certificate was rejected: it is not signed by a CA that the server trusts (--tls-client-ca)"
        }
        AlertDescription::CertificateExpired => {
            "the client certificate was rejected: it has expired or is not valid yet; renew it, or check the clocks"
        }
        AlertDescription::CertificateRevoked => {
            "the client certificate was rejected: it has been revoked; get a new one"
        }
        AlertDescription::UnsupportedCertificate => {
            "the client certificate was rejected: it does not allow client authentication (extended key usage clientAuth)"
        }
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown | AlertDescription::AccessDenied => {
            "the client certificate was rejected; check that it was issued for a client of this server. The server logs the cause"
        }
        _ => return None,
    })
}

/// What a client can do about a TLS error; `None` for other errors.
#[must_use]
fn remedy(error: &(dyn std::error::Error + 'static)) -> Option<&'static str> {
    Some(match tls_error(error)? {
        Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "its certificate is not signed by a trusted CA: pass the CA certificate (--cacert)"
        }
        Error::InvalidCertificate(CertificateError::ExpiredContext { .. }) => {
            "renew the server's certificate, or check the clock of this machine"
        }
        Error::InvalidCertificate(CertificateError::NotValidYetContext { .. }) => "check the clock of this machine",
        Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. }) => {
            "connect to a name in the server's certificate, or issue the certificate again with this name"
        }
        Error::InvalidMessage(_) => "it does not speak TLS: use http:// instead of https://",
        _ => return certificate_rejection(error),
    })
}

/// A TLS error and what to do about it, for a user; `None` for other errors.
pub(crate) fn explain(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    let Some(remedy) = remedy(error) else { return describe(error) };
    // Only these messages of rustls add facts: dates and names. The others are its internal names.
    let adds_facts = matches!(
        tls_error(error)?,
        Error::InvalidCertificate(
            CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYetContext { .. }
                | CertificateError::NotValidForNameContext { .. }
        )
    );
    Some(if adds_facts { format!("{error}; {remedy}") } else { remedy.to_owned() })
}

/// The TLS configuration of a client. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ClientTls(Arc<ClientConfig>);

impl ClientTls {
    /// Trusts the CAs in `ca_file`, or the system's. `identity` is the client certificate and its key.
    ///
    /// # Errors
    /// [`InvalidValue`], which names the file.
    pub fn new(ca_file: Option<&Path>, identity: Option<(&Path, &Path)>) -> Result<Self, InvalidValue> {
        let trust = ca_file.map_or_else(|| Ok(TrustStore::of_system()), TrustStore::read)?;
        if trust.subjects.is_empty() {
            return Err(InvalidValue::new(NO_ROOTS));
        }
        Self::build(Some(trust), identity)
    }

    /// One configuration for each CA in `ca_file`, which trusts only that CA.
    pub(crate) fn per_ca(ca_file: &Path, identity: Option<(&Path, &Path)>) -> Result<Vec<Self>, InvalidValue> {
        let cas = TrustStore::read(ca_file)?.certificates;
        cas.into_iter().map(|ca| Self::build(Some(TrustStore::new(vec![ca])), identity)).collect()
    }

    /// Accepts every server certificate, so anyone on the network path can pose as the server.
    pub(crate) fn without_verification(identity: Option<(&Path, &Path)>) -> Result<Self, InvalidValue> {
        Self::build(None, identity)
    }

    pub(super) fn build(trust: Option<TrustStore>, identity: Option<(&Path, &Path)>) -> Result<Self, InvalidValue> {
        install();
        let client = ClientConfig::builder_with_provider(Arc::new(super::crypto::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("the default provider has cipher suites for the default versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier::new(trust)));
        let config = match identity {
            None => client.with_no_client_auth(),
            Some((certificate, key)) => {
                client.with_client_cert_resolver(CertifiedChain::read(certificate, key)?.resolver()?)
            }
        };
        Ok(Self(Arc::new(config)))
    }

    /// The rustls configuration, for an HTTP client.
    #[must_use]
    pub fn config(&self) -> ClientConfig {
        (*self.0).clone()
    }

    /// The same settings for a client that speaks only HTTP/2, as gRPC does.
    #[must_use]
    pub fn for_http2(&self) -> Self {
        let mut config = self.config();
        config.alpn_protocols = vec![b"h2".to_vec()];
        Self(Arc::new(config))
    }

    /// Encrypts a connection to a host.
    ///
    /// # Errors
    /// The connection broke, or the other side can't be trusted.
    pub async fn connect(&self, host: &str, stream: TcpStream) -> io::Result<Stream> {
        let host = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(Arc::clone(&self.0)).connect(host, stream).await?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }

    /// Whether the server presents the first certificate of this file.
    pub(crate) async fn is_shown(&self, certificate: &Path, host: &str, stream: TcpStream) -> io::Result<bool> {
        let expected = pem::certificates(certificate).map_err(io::Error::other)?;
        let Stream::Tls(tls) = self.connect(host, stream).await? else { return Ok(false) };
        let shown = tls.get_ref().1.peer_certificates().and_then(<[_]>::first);
        Ok(shown.is_some_and(|shown| shown[..] == expected[0][..]))
    }
}

/// CAs, and servers' own certificates. It may be empty, and then trusts no server.
#[derive(Debug, Default)]
pub(crate) struct ServerTrust(Vec<CertificateDer<'static>>);

impl ServerTrust {
    pub(crate) fn add_system(&mut self) {
        self.0.extend(rustls_native_certs::load_native_certs().certs);
    }

    pub(crate) fn add_file(&mut self, path: &Path) -> Result<(), InvalidValue> {
        self.0.extend(pem::trusted_cas(path)?);
        Ok(())
    }

    pub(crate) fn add_pem(&mut self, text: &str) -> Result<(), InvalidValue> {
        for certificate in CertificateDer::pem_slice_iter(text.as_bytes()) {
            self.0.push(certificate.map_err(|error| InvalidValue::new(format!("it is not valid PEM: {error}")))?);
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn client_tls(&self) -> Result<ClientTls, InvalidValue> {
        ClientTls::build(Some(TrustStore::new(self.0.clone())), None)
    }
}
