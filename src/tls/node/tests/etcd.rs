//! Tests with the certificates and settings of etcd's deployments. openssl creates the files.

use std::path::PathBuf;
use std::process::Command;

use rustls::pki_types::UnixTime;
use rustls::{CertificateError, CipherSuite};
use tempfile::TempDir;
use tokio::net::TcpListener;

use super::super::*;
use crate::tls::leaf::Purpose;
use crate::tls::trust::TrustStore;
use crate::tls::{CertificateAuthority, ClientTls, TlsVersion, pem};

const CA: &str = "basicConstraints=critical,CA:TRUE";
const LOOPBACK: &str = "subjectAltName=IP:127.0.0.1";

/// A directory of certificates. It starts with `ca`, and with `node` for the loopback address.
struct Pki(TempDir);

impl Pki {
    fn new() -> Self {
        let pki = Self(tempfile::tempdir().unwrap());
        pki.issue("ca", "ca", CA);
        pki.issue("node", "ca", LOOPBACK);
        pki
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }

    fn crt(&self, name: &str) -> Option<PathBuf> {
        Some(self.path(&format!("{name}.crt")))
    }

    fn key(&self, name: &str) -> Option<PathBuf> {
        Some(self.path(&format!("{name}.key")))
    }

    fn der(&self, name: &str) -> CertificateDer<'static> {
        pem::certificates(&self.crt(name).unwrap()).unwrap().remove(0)
    }

    fn write(&self, file: &str, text: &str) {
        std::fs::write(self.path(file), text).unwrap();
    }

    fn openssl(&self, arguments: &str) {
        let output = Command::new("openssl").args(arguments.split_whitespace()).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
    }

    fn issue(&self, name: &str, issuer: &str, extensions: &str) {
        self.issue_with(name, issuer, extensions, "P-256", "sha256");
    }

    /// Without extensions, openssl before 3.2 writes version 1.
    fn issue_with(&self, name: &str, issuer: &str, extensions: &str, kind: &str, hash: &str) {
        self.openssl(&match kind {
            "RSA" => format!("genrsa -traditional -out {name}.key 2048"),
            curve => format!("ecparam -genkey -name {curve} -out {name}.key"),
        });
        self.openssl(&format!("req -new -key {name}.key -subj /DC=a/DC=b/CN={name} -out request"));
        self.write("extensions", extensions);
        let extensions = if extensions.is_empty() { "" } else { "-extfile extensions" };
        let signer = if name == issuer { "-signkey".to_owned() } else { format!("-CA {issuer}.crt -CAkey") };
        self.openssl(&format!(
            "x509 -req -in request -days 30 -{hash} {extensions} {signer} {issuer}.key -out {name}.crt"
        ));
    }

    /// TLS on the client port only, with the Common Name as the user.
    fn for_clients(&self, name: &str, ca: &str) -> TlsSettings {
        let cert = self.crt(name);
        let key = self.key(name);
        let client_ca = self.crt(ca);
        TlsSettings { cert, key, client_ca, client_common_name: true, peer_plaintext: true, ..TlsSettings::default() }
    }

    /// TLS on the peer port only.
    fn for_peers(&self, name: &str) -> TlsSettings {
        let peer_cert = self.crt(name);
        let peer_key = self.key(name);
        let ca = self.crt("ca");
        TlsSettings { peer_cert, peer_key, ca, peer_identity: PeerIdentity::Address, ..TlsSettings::default() }
    }

    fn client(&self, name: &str, ca: &str) -> ClientTls {
        ClientTls::new(self.crt(ca).as_deref(), self.crt(name).as_deref().zip(self.key(name).as_deref())).unwrap()
    }
}

fn open(settings: &TlsSettings) -> NodeTls {
    NodeTls::from_settings(settings, "n1").unwrap().unwrap()
}

async fn sockets() -> (TcpStream, TcpStream) {
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (TcpStream::connect(port.local_addr().unwrap()).await.unwrap(), port.accept().await.unwrap().0)
}

fn reason(error: io::Error) -> String {
    errors::describe(&error).unwrap_or_else(|| error.to_string())
}

/// The user and the cipher suite of a client's connection, or why the node rejects it.
async fn connect(node: &NodeTls, client: &ClientTls) -> Result<(Option<String>, CipherSuite), String> {
    let (outgoing, incoming) = sockets().await;
    let calls = async { client.connect("127.0.0.1", outgoing).await?.read_u8().await };
    let accepts = async {
        let (Stream::Tls(stream), user) = node.accept_client(incoming).await? else { panic!("plaintext") };
        io::Result::Ok((user, stream.get_ref().1.negotiated_cipher_suite().unwrap().suite()))
    };
    tokio::join!(Box::pin(calls), Box::pin(accepts)).1.map_err(reason)
}

async fn user(node: &NodeTls, client: &ClientTls) -> Result<Option<String>, String> {
    connect(node, client).await.map(|(user, _)| user)
}

/// Whether the listener allows the caller's address, or why either side rejects the handshake.
async fn call(caller: &TlsSettings, listener: &TlsSettings) -> Result<bool, String> {
    let (outgoing, incoming) = sockets().await;
    let caller = open(caller);
    let listener = open(listener);
    let calls = async {
        let (mut stream, _) = caller.connect_to_peer("127.0.0.1", outgoing).await?;
        io::Result::Ok(stream.read_u8().await.ok())
    };
    let accepts = async {
        let (stream, name) = listener.accept_member(incoming).await?;
        assert_eq!(name, None);
        io::Result::Ok(listener.allows_caller_address(&stream).await)
    };
    let (called, accepted) = tokio::join!(Box::pin(calls), Box::pin(accepts));
    called.and(accepted).map_err(reason)
}

#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: Result<T, String>, cause: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(cause)), "{result:?}");
}

#[tokio::test]
async fn version_1_ca_true_any_usage_and_self_signed_client_certificates_are_accepted() {
    let pki = Pki::new();
    for extensions in ["", CA, "extendedKeyUsage=anyExtendedKeyUsage"] {
        for (issuer, trusted) in [("ca", "ca"), ("ada", "ada"), ("ca", "ada")] {
            pki.issue("ada", issuer, extensions);
            let found = user(&open(&pki.for_clients("node", trusted)), &pki.client("ada", "ca")).await;
            assert_eq!(found, Ok(Some("ada".into())), "{extensions} by {issuer}");
        }
    }
}

#[test]
fn a_version_1_or_ca_true_certificate_is_rejected_when_it_is_changed_or_expired() {
    let pki = Pki::new();
    let later = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs() + 31 * 24 * 60 * 60));
    for extensions in ["", CA] {
        pki.issue("ada", "ca", extensions);
        let leaf = pki.der("ada");
        for trust in ["ca", "ada"].map(|name| TrustStore::new(vec![pki.der(name)])) {
            let expired = trust.verify(&leaf, &[], Purpose::Client, later);
            assert!(matches!(expired, Err(Error::InvalidCertificate(CertificateError::ExpiredContext { .. }))));
            for at in 0..leaf.len() {
                let mut changed = leaf.to_vec();
                changed[at] ^= 1;
                assert!(trust.verify(&changed.into(), &[], Purpose::Client, UnixTime::now()).is_err(), "byte {at}");
            }
        }
    }
}

#[tokio::test]
async fn a_client_certificate_can_not_sign_for_another_user() {
    let pki = Pki::new();
    pki.issue("ada", "ada", "basicConstraints=CA:FALSE");
    pki.issue("root", "ada", "");
    let node = open(&pki.for_clients("node", "ada"));
    assert_rejected(user(&node, &pki.client("root", "ca")).await, "not signed by a trusted CA");
    pki.issue("ada", "ca", "");
    pki.issue("root", "ada", "");
    let trust = TrustStore::new(vec![pki.der("ca")]);
    assert!(trust.verify(&pki.der("root"), &[pki.der("ada")], Purpose::Client, UnixTime::now()).is_err());
}

#[tokio::test]
async fn p521_and_sha512_work_for_cas_servers_and_clients() {
    let pki = Pki::new();
    for (curve, hash) in
        [("P-256", "sha512"), ("P-384", "sha512"), ("P-521", "sha256"), ("P-521", "sha384"), ("P-521", "sha512")]
    {
        pki.issue_with("ca", "ca", CA, curve, hash);
        pki.issue_with("node", "ca", LOOPBACK, curve, hash);
        let max_version = (hash == "sha384").then_some(TlsVersion::Tls12);
        let node = open(&TlsSettings { max_version, ..pki.for_clients("node", "ca") });
        assert_eq!(user(&node, &pki.client("node", "ca")).await, Ok(Some("node".into())), "{curve} {hash}");
        // Another key under the same name.
        pki.issue_with("ca", "ca", CA, curve, hash);
        let verified =
            TrustStore::new(vec![pki.der("ca")]).verify(&pki.der("node"), &[], Purpose::Client, UnixTime::now());
        assert_eq!(verified, Err(CertificateError::BadSignature.into()));
    }
}

#[tokio::test]
async fn a_rejected_client_certificate_has_a_cause_in_plain_words() {
    let pki = Pki::new();
    let node = open(&TlsSettings { client_allowed_hostname: vec!["app.test".into()], ..pki.for_clients("node", "ca") });
    for (issuer, extensions, hash, cause) in [
        ("ada", CA, "sha256", "not signed by a trusted CA"),
        ("ca", "extendedKeyUsage=serverAuth", "sha256", "clientAuth"),
        ("ca", "basicConstraints=CA:TRUE\n1.2.3.4=critical,ASN1:NULL", "sha256", "critical extension"),
        ("ca", "", "sha1", "SHA-1"),
        ("ca", LOOPBACK, "sha256", "none of the allowed host names"),
    ] {
        pki.issue_with("ada", issuer, extensions, "P-256", hash);
        match ClientTls::without_verification(Some((&pki.path("ada.crt"), &pki.path("ada.key")))) {
            Ok(client) => assert_rejected(user(&node, &client).await, cause),
            Err(error) => assert!(error.to_string().contains(cause), "{error}"),
        }
    }
    pki.issue("ada", "ca", "subjectAltName=DNS:app.test");
    user(&node, &pki.client("ada", "ca")).await.unwrap();
}

#[tokio::test]
async fn the_common_name_is_the_user_only_with_the_setting_and_never_for_a_named_member() {
    let pki = Pki::new();
    let without = open(&TlsSettings { client_common_name: false, ..pki.for_clients("node", "ca") });
    assert_eq!(user(&without, &pki.client("node", "ca")).await, Ok(None));
    pki.issue("root", "ca", &format!("{LOOPBACK},URI:quorate://prod/root"));
    for own in ["node", "root"] {
        assert_eq!(user(&open(&pki.for_clients(own, "ca")), &pki.client("root", "ca")).await, Ok(None));
    }
}

#[tokio::test]
async fn a_revoked_certificate_is_rejected_after_a_reload() {
    let pki = Pki::new();
    pki.issue("ada", "ca", LOOPBACK);
    pki.write("index", "");
    pki.write("config", "[own]\ndatabase=index\n");
    let ca =
        |action| pki.openssl(&format!("ca -config config -name own -md sha256 -cert ca.crt -keyfile ca.key {action}"));
    ca("-gencrl -crldays 1 -out crl");
    let node = open(&TlsSettings { client_crl: Some(pki.path("crl")), ..pki.for_clients("node", "ca") });
    // The same client connects again, so it tries to resume its session.
    let ada = pki.client("ada", "ca");
    user(&node, &ada).await.unwrap();
    ca("-revoke ada.crt");
    ca("-gencrl -crldays 1 -out crl");
    assert!(node.reload().unwrap());
    assert_rejected(user(&node, &ada).await, "revoked");
    user(&node, &pki.client("node", "ca")).await.unwrap();

    pki.openssl("crl -in crl -outform der -out crl.der");
    let member = TlsSettings { peer_crl: Some(pki.path("crl.der")), ..pki.for_peers("node") };
    assert_rejected(call(&pki.for_peers("ada"), &member).await, "revoked");
    assert_rejected(call(&member, &pki.for_peers("ada")).await, "revoked");
    for wrong in [Vec::new(), pki.der("ca").to_vec()] {
        std::fs::write(pki.path("crl"), wrong).unwrap();
        assert!(node.reload().unwrap_err().to_string().contains("not a certificate revocation list"));
    }
}

#[tokio::test]
async fn a_member_is_identified_by_its_ca_and_its_address() {
    let pki = Pki::new();
    let node = pki.for_peers("node");
    let other = pki.for_peers("other");
    for (extensions, is_allowed) in
        [(LOOPBACK, true), ("subjectAltName=DNS:localhost", true), ("", true), ("subjectAltName=IP:127.0.0.2", false)]
    {
        pki.issue("other", "ca", extensions);
        assert_eq!(call(&other, &node).await, Ok(is_allowed), "{extensions}");
    }
    assert_rejected(call(&node, &other).await, "does not have 127.0.0.1");
    assert_eq!(call(&other, &TlsSettings { peer_identity: PeerIdentity::Ca, ..node.clone() }).await, Ok(true));
    pki.issue("other", "ca", "subjectAltName=URI:quorate://prod/client/ada");
    assert_rejected(call(&other, &node).await, "does not name a member");
    pki.issue("other", "other", LOOPBACK);
    assert_rejected(call(&other, &node).await, "not signed by a trusted CA");
    assert_eq!(call(&other, &TlsSettings { peer_identity: PeerIdentity::None, ..node }).await, Ok(true));
}

#[tokio::test]
async fn allowed_names_apply_to_the_certificate_that_a_member_calls_with() {
    let pki = Pki::new();
    pki.issue("caller", "ca", &format!("{LOOPBACK},DNS:peer.test\nextendedKeyUsage=clientAuth"));
    let node = pki.for_peers("node");
    let caller =
        TlsSettings { peer_client_cert: pki.crt("caller"), peer_client_key: pki.key("caller"), ..node.clone() };
    for listener in [
        TlsSettings { peer_allowed_cn: vec!["caller".into()], ..node.clone() },
        TlsSettings { peer_allowed_hostname: vec!["peer.test".into()], ..node.clone() },
    ] {
        assert_eq!(call(&caller, &listener).await, Ok(true));
        assert_rejected(call(&node, &listener).await, "allowed");
    }
}

#[tokio::test]
async fn generated_certificates_encrypt_both_ports() {
    let settings = TlsSettings { auto: true, peer_auto: true, ..TlsSettings::default() };
    assert_eq!(call(&settings, &settings).await, Ok(true));
    assert_eq!(user(&open(&settings), &ClientTls::without_verification(None).unwrap()).await, Ok(None));
}

#[tokio::test]
async fn tls_versions_and_cipher_suites_are_restricted() {
    let auto = TlsSettings { auto: true, peer_auto: true, ..TlsSettings::default() };
    let tls12 = |suites: &str| {
        let cipher_suites = suites.split_whitespace().map(str::to_owned).collect();
        TlsSettings { max_version: Some(TlsVersion::Tls12), cipher_suites, ..auto.clone() }
    };
    let node =
        open(&tls12("TLS_AES_128_GCM_SHA256 TLS_RSA_WITH_AES_128_GCM_SHA256 TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"));
    let (_, suite) = connect(&node, &ClientTls::without_verification(None).unwrap()).await.unwrap();
    assert_eq!(suite, CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256);
    let tls13 = TlsSettings { min_version: Some(TlsVersion::Tls13), ..auto.clone() };
    assert_rejected(call(&tls12(""), &tls13).await, "no TLS version in common");
    assert_eq!(call(&tls12(""), &auto).await, Ok(true));
    for (suite, cause) in [("AES", "'AES' is unknown"), ("TLS_RSA_WITH_RC4_128_SHA", "no supported suite")] {
        assert_rejected(NodeTls::from_settings(&tls12(suite), "n1").map_err(|error| error.to_string()), cause);
    }
}

#[test]
fn every_certificate_file_is_reloaded_and_watched_for_expiry() {
    let pki = Pki::new();
    let names = ["peer", "caller", "server", "clients"];
    names.iter().for_each(|name| pki.issue(name, name, LOOPBACK));
    let node = open(&TlsSettings {
        cert: pki.crt("server"),
        key: pki.key("server"),
        client_ca: pki.crt("clients"),
        peer_client_cert: pki.crt("caller"),
        peer_client_key: pki.key("caller"),
        ..pki.for_peers("peer")
    });
    for name in names {
        pki.issue(name, name, LOOPBACK);
        assert!(node.reload().unwrap(), "{name}");
        assert!(node.expiries().into_iter().any(|expiry| Some(expiry.file) == pki.crt(name)), "{name}");
    }
}

#[test]
fn an_existing_root_or_intermediate_ca_signs_member_certificates() {
    let pki = Pki::new();
    let read =
        |name| CertificateAuthority::read_any(&pki.crt(name).unwrap(), &pki.key(name).unwrap(), "prod".parse().ok());
    for (kind, root) in [("RSA", "signer"), ("P-521", "ca"), ("P-384", "signer")] {
        pki.issue_with("signer", root, CA, kind, "sha256");
        let issued = read("signer").unwrap().member("n1".parse().unwrap(), &[], 10).unwrap();
        pki.write("n1.crt", &issued.certificate);
        pki.write("n1.key", &issued.key);
        pki.openssl(&format!("verify -CAfile {root}.crt -untrusted n1.crt n1.crt"));
        open(&TlsSettings { peer_identity: PeerIdentity::Name, ca: pki.crt(root), ..pki.for_peers("n1") });
    }
    assert!(read("node").err().unwrap().to_string().contains("not allowed to sign"));
}

#[test]
fn an_issuer_that_is_expired_or_not_allowed_to_sign_is_rejected() {
    let pki = Pki::new();
    let tomorrow = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs() + 30 * 60 * 60));
    let is_accepted = || {
        let trust = TrustStore::new(vec![pki.der("ca")]).with_issuer_checks();
        trust.verify(&pki.der("root"), &[pki.der("ada")], Purpose::Client, tomorrow).is_ok()
    };
    for (of_ca, of_ada, expected) in
        [(",pathlen:0", "", false), ("", "keyUsage=digitalSignature", false), (",pathlen:1", "", true)]
    {
        pki.issue("ca", "ca", &format!("{CA}{of_ca}"));
        pki.issue("ada", "ca", &format!("{CA}\n{of_ada}"));
        pki.issue("root", "ada", "");
        assert_eq!(is_accepted(), expected, "{of_ca} {of_ada}");
    }
    pki.openssl("x509 -in ca.crt -signkey ca.key -days 1 -out short.crt");
    std::fs::rename(pki.path("short.crt"), pki.path("ca.crt")).unwrap();
    assert!(!is_accepted());

    pki.issue("ada", "ada", "subjectAltName=URI:quorate://prod/client/ada");
    pki.issue("root", "ada", "");
    assert!(TrustStore::new(vec![pki.der("ada")]).verify(&pki.der("root"), &[], Purpose::Client, tomorrow).is_err());
}

#[tokio::test]
async fn issuers_are_checked_as_in_etcd_even_if_the_common_name_is_not_the_user() {
    let pki = Pki::new();
    for (extensions, cause) in [
        ("basicConstraints=CA:FALSE", "not signed by a trusted CA"),
        ("basicConstraints=CA:TRUE\nextendedKeyUsage=serverAuth", "clientAuth"),
    ] {
        pki.issue("signer", "signer", extensions);
        pki.issue("ada", "signer", "");
        let node = open(&TlsSettings { client_common_name: false, ..pki.for_clients("node", "signer") });
        assert_rejected(user(&node, &pki.client("ada", "ca")).await, cause);
    }
}

#[test]
fn a_root_that_is_not_valid_yet_is_rejected() {
    let mut params = rcgen::CertificateParams::default();
    let key = rcgen::KeyPair::generate().unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.not_before = rcgen::date_time_ymd(3000, 1, 1);
    let trust = TrustStore::new(vec![params.self_signed(&key).unwrap().into()]).with_issuer_checks();
    let issuer = rcgen::Issuer::new(params, key);
    let key = rcgen::KeyPair::generate().unwrap();
    let leaf = rcgen::CertificateParams::default().signed_by(&key, &issuer).unwrap();
    let verified = trust.verify(leaf.der(), &[], Purpose::Client, UnixTime::now());
    assert!(matches!(verified, Err(Error::InvalidCertificate(CertificateError::NotValidYetContext { .. }))));
}

#[test]
fn by_default_neither_a_pinned_leaf_nor_a_named_client_with_ca_true_can_sign() {
    let pki = Pki::new();
    let named = &format!("{CA}\nsubjectAltName=URI:quorate://prod/client/ada")[..];
    for (issuer, extensions, trusted, can_sign) in [
        ("ca", "basicConstraints=CA:FALSE", "ada", false),
        ("ada", named, "ada", false),
        ("ca", named, "ca", false),
        // A root without `CA:TRUE`, as keytool creates it.
        ("ada", "subjectKeyIdentifier=hash", "ada", true),
    ] {
        pki.issue("ada", issuer, extensions);
        pki.issue("root", "ada", "subjectAltName=URI:quorate://prod/client/root");
        let trust = TrustStore::new(vec![pki.der(trusted)]);
        let is_accepted =
            |name| trust.verify(&pki.der(name), &[pki.der("ada")], Purpose::Client, UnixTime::now()).is_ok();
        assert_eq!(["ada", "root"].map(is_accepted), [true, can_sign], "{extensions} by {issuer}");
    }
}
