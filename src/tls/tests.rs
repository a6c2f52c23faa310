//! A server that rejects client certificates, for the tests of all clients.

use std::path::PathBuf;

use tempfile::TempDir;
use tokio::net::TcpListener;

use super::{CertificateAuthority, ClientTls, NodeTls, TlsFiles};

/// Requires a client certificate, and closes every connection without a response.
pub(crate) struct MtlsServer {
    pub(crate) port: u16,
    /// Holds `ca.crt`.
    pub(crate) folder: TempDir,
}

impl MtlsServer {
    pub(crate) async fn start() -> Self {
        let (folder, ca) =
            (tempfile::tempdir().unwrap(), CertificateAuthority::new("prod".parse().unwrap(), 10).unwrap());
        let (own, authority) = (folder.path().join("node.pem"), folder.path().join("ca.crt"));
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
