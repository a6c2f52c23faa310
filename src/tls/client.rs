//! Client-side TLS: the trusted CAs and the client certificate.
//!
//! The server's certificate must be valid for the requested host.

use std::io;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{AlertDescription, CertificateError, ClientConfig, Error, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::{NO_ROOTS, Stream, install, pem};
use crate::types::InvalidValue;

/// What a client can do about an error of TLS, if it is one and there is something.
#[must_use]
pub fn what_to_do(error: &(dyn std::error::Error + 'static)) -> Option<&'static str> {
    // An error of a socket hides what it was made of.
    let inner = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
    let error = inner.and_then(|inner| inner.downcast_ref()).or_else(|| error.downcast_ref::<Error>())?;
    Some(match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "its certificate is not signed by a trusted CA: pass the CA certificate (--cacert)"
        }
        Error::AlertReceived(AlertDescription::CertificateRequired) => {
            "the node requires a client certificate (--cert and --cert-key)"
        }
        Error::InvalidMessage(_) => "it does not speak TLS: use http:// instead of https://",
        _ => return None,
    })
}

/// How a client speaks TLS. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ClientTls(Arc<ClientConfig>);

impl ClientTls {
    /// Trusts the authorities of a file, or those of the system if none is named; and shows a certificate with its key, if one is
    /// named.
    ///
    /// # Errors
    /// [`InvalidValue`], which names the file.
    pub fn new(authorities: Option<&Path>, identity: Option<(&Path, &Path)>) -> Result<Self, InvalidValue> {
        install();
        let roots = match authorities {
            Some(path) => pem::authorities(path)?,
            None => {
                let mut roots = RootCertStore::empty();
                // One that can't be read is as good as none: systems keep some of that kind.
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
                if roots.is_empty() {
                    return Err(InvalidValue::new(NO_ROOTS));
                }
                roots
            }
        };
        let client = ClientConfig::builder().with_root_certificates(roots);
        let config = match identity {
            None => client.with_no_client_auth(),
            Some((certificate, key)) => {
                let with = client.with_client_auth_cert(pem::certificates(certificate)?, pem::key(key)?);
                with.map_err(|error| InvalidValue::new(format!("{}: {error}", certificate.display())))?
            }
        };
        Ok(Self(Arc::new(config)))
    }

    /// For an HTTP client that takes one ready made.
    #[must_use]
    pub fn config(&self) -> ClientConfig {
        (*self.0).clone()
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
}
