//! TLS servers for the tests of all clients.

use std::path::PathBuf;
use std::sync::Arc;

use tempfile::{NamedTempFile, TempDir};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::{CertificateAuthority, ClientTls, NodeTls, TlsFiles};

/// Starts a server with a certificate like that of `openssl req -x509`. Returns its URL and the certificate's file.
pub(crate) async fn self_signed_server(response: String) -> (String, NamedTempFile) {
    super::install();
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap().der().clone();
    let file = NamedTempFile::new().unwrap();
    std::fs::write(file.path(), super::pem::encode_certificate(&certificate)).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(super::crypto::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = config.with_single_cert(vec![certificate], key.serialize_der().try_into().unwrap()).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(mut stream) = acceptor.accept(stream).await else { continue };
            let _ = stream.read(&mut vec![0; 64 * 1024]).await;
            let _ = stream.write_all(response.as_bytes()).await;
            let _ = stream.shutdown().await;
        }
    });
    (url, file)
}

/// Requires a client certificate, and closes every connection without a response.
pub(crate) struct MtlsServer {
    pub(crate) port: u16,
    /// Holds `ca.crt`.
    pub(crate) folder: TempDir,
}

impl MtlsServer {
    pub(crate) async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let ca = CertificateAuthority::new("prod".parse().unwrap(), 10).unwrap();
        let own = folder.path().join("node.pem");
        let authority = folder.path().join("ca.crt");
        let issued = ca.member("n1".parse().unwrap(), &[], 10).unwrap();
        std::fs::write(&own, format!("{}{}", issued.certificate, issued.key)).unwrap();
        std::fs::write(&authority, ca.files().certificate).unwrap();
        let files = TlsFiles { certificate: own.clone(), key: own, clients: Some(authority.clone()), authority };
        let tls = NodeTls::open(files, "n1", false).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let _ = tls.accept_client(stream).await;
            }
        });
        Self { port, folder }
    }

    pub(crate) fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    /// A URL of this server at which no request gets a response.
    pub(crate) fn silent_url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    pub(crate) fn ca_file(&self) -> PathBuf {
        self.folder.path().join("ca.crt")
    }

    /// The settings of a client that trusts the server and has no certificate.
    pub(crate) fn client_tls(&self) -> ClientTls {
        ClientTls::new(Some(&self.ca_file()), None).unwrap()
    }
}
