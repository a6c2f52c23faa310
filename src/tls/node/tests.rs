//! Tests of member authentication, invalid certificate files, and certificate reloading.

mod etcd;

use std::fs;
use std::path::Path;

use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier as _;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::tls::trust::TrustStore;
use crate::tls::verifier::{UriRule, Verifier};
use crate::tls::{CertificateAuthority, IssuedCertificate, pem};

fn new_ca(cluster: &str) -> CertificateAuthority {
    CertificateAuthority::new(cluster.parse().unwrap(), 100).unwrap()
}

/// Files of a node that trusts these CAs.
fn files(dir: &Path, trusted: &[&CertificateAuthority], issued: &IssuedCertificate) -> TlsFiles {
    let write = |name: &str, text: &str| {
        fs::write(dir.join(name), text).unwrap();
        dir.join(name)
    };
    let cas: String = trusted.iter().map(|ca| ca.files().certificate).collect();
    TlsFiles {
        certificate: write("node.crt", &issued.certificate),
        key: write("node.key", &issued.key),
        authority: write("ca.crt", &cas),
        clients: None,
    }
}

fn issue(ca: &CertificateAuthority, name: &str, days: u32) -> IssuedCertificate {
    ca.member(name.parse().unwrap(), &[], days).unwrap()
}

/// A member whose certificate is signed by the first of its trusted CAs.
fn member(trusted: &[&CertificateAuthority], name: &str) -> (NodeTls, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let files = files(dir.path(), trusted, &issue(trusted[0], name, 10));
    (NodeTls::open(files, name, false).unwrap(), dir)
}

/// Connects two members and exchanges a byte. Returns the peer name that each side authenticated.
async fn handshake(caller: &NodeTls, listener: &NodeTls) -> (io::Result<String>, io::Result<Option<String>>) {
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(port.local_addr().unwrap()).await.unwrap();
    let (incoming, _) = port.accept().await.unwrap();
    let calls = async {
        let (mut stream, name) = caller.connect_to_peer("", stream).await?;
        let name = name.ok_or(io::ErrorKind::PermissionDenied)?;
        stream.write_all(b"?").await?;
        stream.flush().await?;
        stream.read_u8().await.map(|_| name)
    };
    let listens = async {
        let (mut stream, name) = listener.accept_member(incoming).await?;
        stream.read_u8().await?;
        stream.write_all(b"!").await?;
        stream.flush().await.map(|()| name)
    };
    tokio::join!(calls, listens)
}

#[tokio::test]
async fn members_authenticate_each_other_by_name() {
    let ca = new_ca("prod");
    let (one, _one) = member(&[&ca], "n1");
    let (two, _two) = member(&[&ca], "n2");
    let (called, caller) = handshake(&one, &two).await;
    assert_eq!((called.unwrap().as_str(), caller.unwrap().as_deref()), ("n2", Some("n1")));
}

#[tokio::test]
async fn a_peer_of_another_cluster_or_ca_is_refused_both_ways() {
    let ours = new_ca("prod");
    let others = new_ca("test");
    let another = new_ca("prod");
    // Trusting the CA of another cluster does not admit that cluster's members.
    let (us, _us) = member(&[&ours, &others], "n1");
    for stranger in [member(&[&others, &ours], "n2"), member(&[&another, &ours], "n2")] {
        let (called, caller) = handshake(&stranger.0, &us).await;
        assert!(called.is_err() && caller.is_err());
        let (called, caller) = handshake(&us, &stranger.0).await;
        assert!(called.is_err() && caller.is_err());
    }
}

#[test]
fn an_expired_certificate_is_refused_both_ways() {
    let ours = new_ca("prod");
    let dir = tempfile::tempdir().unwrap();
    let files = files(dir.path(), &[&ours], &issue(&ours, "n1", 10));
    let chain = pem::certificates(&files.certificate).unwrap();
    let cas = pem::trusted_cas(&files.authority).unwrap();
    let uri = UriRule::MemberOf("prod".parse().unwrap());
    let verifier = Verifier { uri, ..Verifier::new(Some(TrustStore::new(cas))) };
    let any_name = ServerName::try_from("member").unwrap();
    for (days, is_accepted) in [(0, true), (9, true), (12, false)] {
        let at = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs() + days * 24 * 60 * 60));
        assert_eq!(verifier.verify_server_cert(&chain[0], &[], &any_name, &[], at).is_ok(), is_accepted, "{days}");
        assert_eq!(verifier.verify_client_cert(&chain[0], &[], at).is_ok(), is_accepted, "{days}");
    }
}

#[test]
fn mismatched_files_are_rejected_with_the_reason() {
    let ours = new_ca("prod");
    let other = new_ca("prod");
    let dir = tempfile::tempdir().unwrap();
    let refusal = |trusted: &CertificateAuthority, issued: &IssuedCertificate| {
        NodeTls::open(files(dir.path(), &[trusted], issued), "n1", false).unwrap_err().to_string()
    };
    let n1 = issue(&ours, "n1", 10);
    let n2 = issue(&ours, "n2", 10);
    assert!(refusal(&ours, &n2).ends_with("issued to quorate://prod/n2, but this node is named n1"));
    assert!(refusal(&other, &n1).contains("is not signed by a CA in"));
    let mixed = IssuedCertificate { certificate: n1.certificate.clone(), key: n2.key };
    assert!(refusal(&ours, &mixed).contains("the key does not belong to the certificate"));
    let client = ours.client(&"n1".parse().unwrap(), 10).unwrap();
    assert!(refusal(&ours, &client).contains("names no member"));
}

#[tokio::test]
async fn a_new_certificate_and_key_are_reloaded_once_they_match() {
    let ca = new_ca("prod");
    let (one, dir) = member(&[&ca], "n1");
    let (two, _two) = member(&[&ca], "n2");
    let expires = one.0.expires.get();
    assert!(!one.reload().unwrap(), "nothing has changed");
    let new = issue(&ca, "n1", 50);
    fs::write(dir.path().join("node.crt"), &new.certificate).unwrap();
    assert!(one.reload().unwrap_err().to_string().contains("does not belong"));
    assert!(handshake(&one, &two).await.0.is_ok(), "the previous files remain in use");
    fs::write(dir.path().join("node.key"), &new.key).unwrap();
    assert!(one.reload().unwrap());
    assert_eq!(one.0.expires.get() - expires, 40 * 24 * 60 * 60);
    assert!(handshake(&one, &two).await.0.is_ok());
}
