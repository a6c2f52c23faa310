//! Tests that a rejected client certificate is a definite refusal, and that nothing else is.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;

use super::{Client, Error, WriteOptions};
use crate::tls::{CertificateAuthority, ClientTls, IssuedCertificate, NodeTls, TlsFiles};
use crate::types::Key;
use crate::wire::Code;

fn new_ca(cluster: &str) -> CertificateAuthority {
    CertificateAuthority::new(cluster.parse().unwrap(), 10).unwrap()
}

/// Saves a certificate and its key in one file.
fn save(folder: &Path, name: &str, issued: &IssuedCertificate) -> PathBuf {
    std::fs::write(folder.join(name), format!("{}{}", issued.certificate, issued.key)).unwrap();
    folder.join(name)
}

/// The URL of a server that requires a client certificate, and hangs up when a request arrives.
async fn serve(folder: &Path, ca: &CertificateAuthority, client_ca: &CertificateAuthority) -> String {
    let own = save(folder, "node", &ca.member("n1".parse().unwrap(), &[], 10).unwrap());
    let authority = save(folder, "ca", &ca.files());
    let clients = Some(save(folder, "clients", &client_ca.files()));
    let tls = NodeTls::open(TlsFiles { certificate: own.clone(), key: own, authority, clients }, "n1", false).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok((mut stream, _)) = tls.accept_client(stream).await {
                let _ = stream.read_u8().await;
            }
        }
    });
    url
}

/// The error of a write by a client whose certificate is signed by `signer`.
async fn write_error(folder: &Path, urls: &[&str], signer: Option<&CertificateAuthority>, value_bytes: usize) -> Error {
    let own = signer.map(|ca| save(folder, "client", &ca.client(&"ada".parse().unwrap(), 10).unwrap()));
    let tls = ClientTls::new(Some(&folder.join("ca")), own.as_deref().map(|own| (own, own))).unwrap();
    let client = Client::builder().endpoints(urls.iter().copied()).tls(tls).timeout(Duration::from_secs(60));
    let client = client.build().unwrap();
    let key = Key::new("a").unwrap();
    client.put(&key, Bytes::from(vec![0; value_bytes]), WriteOptions::default()).await.unwrap_err()
}

#[tokio::test]
async fn a_rejected_client_certificate_is_a_refusal_with_its_cause() {
    let folder = tempfile::tempdir().unwrap();
    let ca = new_ca("prod");
    let url = serve(folder.path(), &ca, &ca).await;
    for (signer, cause) in [
        (None, "requires a client certificate"),
        (Some(new_ca("other")), "not signed by a CA that the server trusts"),
        (Some(new_ca("prod")), "not signed by a CA that the server trusts"),
    ] {
        for value_bytes in [1, 4 << 20] {
            let error = write_error(folder.path(), &[&url], signer.as_ref(), value_bytes).await;
            assert!(matches!(error, Error::Refused(_)) && error.to_string().contains(cause), "{error:?}");
            assert_eq!(error.code(), Some(Code::Unauthenticated));
        }
    }
}

#[tokio::test]
async fn after_a_certificate_rejection_a_disconnect_at_the_next_endpoint_is_an_unknown_outcome() {
    let folder = tempfile::tempdir().unwrap();
    let ca = new_ca("prod");
    let rejecting = serve(folder.path(), &ca, &new_ca("other")).await;
    let accepting = serve(folder.path(), &ca, &ca).await;
    let error = write_error(folder.path(), &[&rejecting, &accepting], Some(&ca), 1).await;
    assert!(matches!(&error, Error::OutcomeUnknown { why, .. } if why.starts_with(&accepting)), "{error:?}");
}
