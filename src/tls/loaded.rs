//! Reads a node's certificate files, checks them, and builds the rustls configurations of both ports.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::UnixTime;
use rustls::{CertificateError, ClientConfig, Error, ServerConfig};
use sha2::{Digest as _, Sha256};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::expiry::{ChainExpiry, ChainLink, Expiry, FileExpiry};
use super::identity::CertifiedChain;
use super::leaf::Purpose;
use super::pem::{self, file_error};
use super::settings::{PeerIdentity, TlsSettings, TlsVersion};
use super::trust::TrustStore;
use super::verifier::{RevokedSerials, UriRule, Verifier};
use super::{ca, crypto, errors, names};
use crate::types::{InvalidValue, Name};

/// The ALPN protocols, the preferred one first: single requests cost least on HTTP/1.1.
const PROTOCOLS: [&[u8]; 2] = [b"http/1.1", b"h2"];

/// The configurations that were built from the files. A port without TLS has none.
#[derive(Default)]
pub(super) struct LoadedTls {
    pub(super) digest: [u8; 32],
    /// The cluster in this node's `quorate://` name, if it has one.
    cluster: Option<Name>,
    /// The cluster in the `quorate://` names of clients. On a standby, it is the primary.
    pub(super) client_cluster: Option<Name>,
    pub(super) expiries: Vec<FileExpiry>,
    pub(super) from_members: Option<TlsAcceptor>,
    pub(super) to_members: Option<TlsConnector>,
    pub(super) from_clients: Option<TlsAcceptor>,
    pub(super) chain_expiry: ChainExpiry,
}

impl std::fmt::Debug for LoadedTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoadedTls").field("expiries", &self.expiries).finish_non_exhaustive()
    }
}

/// A digest of the contents of all files.
pub(super) fn digest(settings: &TlsSettings) -> Result<[u8; 32], InvalidValue> {
    let mut digest = Sha256::new();
    for path in settings.all_files() {
        let bytes = pem::read_bytes(path)?;
        digest.update(bytes.len().to_le_bytes());
        digest.update(bytes);
    }
    Ok(digest.finalize().into())
}

impl LoadedTls {
    pub(super) fn read(settings: &TlsSettings, node: &str) -> Result<Self, InvalidValue> {
        let mut loaded = Self { digest: digest(settings)?, ..Self::default() };
        for path in settings.certificate_files().collect::<BTreeSet<_>>() {
            if let Some(warning) = pem::ignored_certificates(path) {
                tracing::warn!(warning, "a certificate file has blocks that are ignored");
            }
        }
        let provider = Arc::new(crypto::provider(settings)?);
        if settings.secures_peers() {
            loaded.read_peer_side(settings, node, Arc::clone(&provider))?;
        }
        if settings.secures_clients() {
            loaded.read_client_side(settings, node, provider)?;
        }
        Ok(loaded)
    }

    /// When the first certificate of the node's own chains expires, in seconds of Unix time.
    pub(super) fn expires_at(&self) -> i64 {
        let own = self.expiries.iter().map(|file| file.expiry).filter(|expiry| expiry.link != ChainLink::ClientCa);
        i64::try_from(own.min().unwrap_or(Expiry::NEVER).at).unwrap_or(i64::MAX)
    }

    fn read_peer_side(
        &mut self,
        settings: &TlsSettings,
        node: &str,
        mut provider: Arc<CryptoProvider>,
    ) -> Result<(), InvalidValue> {
        let identity = settings.identity();
        let ca_file = settings.ca.as_deref();
        let server = self.read_identity(settings.peer_files(), ca_file, node)?;
        let caller = self.read_identity(settings.caller_files(), ca_file, node)?;
        let verifier = Arc::new(peer_verifier(settings, self.cluster.as_ref())?);
        let own =
            [(&server, settings.peer_files(), Purpose::Server), (&caller, settings.caller_files(), Purpose::Client)];
        for (own, files, purpose) in own {
            let Some((file, _)) = files else { continue };
            let verified = verifier.verify(&own.chain[0], &own.chain[1..], purpose, UnixTime::now());
            let fault = verified.err().map(|error| own_fault(&error, ca_file));
            if identity == PeerIdentity::Name {
                check_named_certificate(own, node, fault).map_err(|why| file_error(file, why))?;
            } else if let Some(fault) = fault.filter(|_| identity != PeerIdentity::None || purpose == Purpose::Server) {
                // etcd starts with such a certificate, and a cluster of one member never uses it.
                let reason = file_error(file, format!("the certificate {fault}"));
                tracing::warn!(%reason, "other members may reject this node's certificate");
            }
        }
        if identity == PeerIdentity::Name {
            // Members that identify each other by name speak only TLS 1.3.
            let tls13 = TlsSettings { min_version: Some(TlsVersion::Tls13), ..TlsSettings::default() };
            provider = Arc::new(crypto::provider(&tls13)?);
        }
        let for_callers = (identity != PeerIdentity::None).then(|| Arc::clone(&verifier));
        let mut from_members = server_config(Arc::clone(&provider), for_callers, &server)?;
        // Peer connections are long-lived and need no TLS resumption. A session ticket would arrive as unexpected data.
        from_members.send_tls13_tickets = 0;

        let client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let client = client.map_err(unusable)?.dangerous().with_custom_certificate_verifier(verifier);
        let mut to_members = client.with_client_cert_resolver(caller.resolver()?);
        to_members.resumption = Resumption::disabled();
        to_members.enable_sni = identity != PeerIdentity::Name;
        self.from_members = Some(Arc::new(from_members).into());
        self.to_members = Some(Arc::new(to_members).into());
        Ok(())
    }

    fn read_client_side(
        &mut self,
        settings: &TlsSettings,
        node: &str,
        provider: Arc<CryptoProvider>,
    ) -> Result<(), InvalidValue> {
        let is_shared = settings.server_files() == settings.peer_files();
        let ca_file = settings.client_ca.as_deref().filter(|_| !is_shared).or(settings.ca.as_deref());
        let server = self.read_identity(settings.server_files(), ca_file, node)?;
        let mut verifier = None;
        if let Some(path) = &settings.client_ca {
            let mut trust = TrustStore::read(path)?;
            // Earlier releases had none of these settings, so the checks can't break an upgrade.
            if settings.identity() != PeerIdentity::Name
                || settings.client_common_name
                || !settings.client_allowed_hostname.is_empty()
            {
                trust = trust.with_issuer_checks();
            }
            trust.warn_of_tolerated_issuers(path);
            self.add_expiry(Expiry::of_client_cas(&trust.certificates), path);
            let revoked = RevokedSerials::read(settings.client_crl.as_deref())?;
            let hosts = settings.client_allowed_hostname.clone();
            verifier = Some(Arc::new(Verifier { revoked, hosts, ..Verifier::new(Some(trust)) }));
        }
        let mut from_clients = server_config(provider, verifier, &server)?;
        from_clients.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).into();
        self.from_clients = Some(Arc::new(from_clients).into());
        Ok(())
    }

    /// Reads a certificate and its key, and notes its cluster and expiry. Without files, generates a self-signed one.
    fn read_identity(
        &mut self,
        files: Option<(&Path, &Path)>,
        ca_file: Option<&Path>,
        node: &str,
    ) -> Result<CertifiedChain, InvalidValue> {
        let Some((certificate, key)) = files else { return ca::self_signed(node) };
        let identity = CertifiedChain::read(certificate, key)?;
        let cas = ca_file.map(pem::certificates).transpose()?.unwrap_or_default();
        self.chain_expiry.add(&identity.chain, &cas);
        let expiry = Expiry::earliest(&identity.chain, &cas);
        self.add_expiry(expiry, ca_file.filter(|_| expiry.link == ChainLink::Root).unwrap_or(certificate));
        if self.cluster.is_none() {
            self.cluster = names::member(&identity.chain[0]).ok().map(|name| name.cluster);
            self.client_cluster = names::clients_of(&identity.chain[0]).or_else(|| self.cluster.clone());
        }
        Ok(identity)
    }

    fn add_expiry(&mut self, expiry: Expiry, file: &Path) {
        if !self.expiries.iter().any(|known| known.expiry.at == expiry.at && known.file == file) {
            self.expiries.push(FileExpiry { expiry, file: file.to_owned() });
        }
    }
}

fn peer_verifier(settings: &TlsSettings, cluster: Option<&Name>) -> Result<Verifier, InvalidValue> {
    let is_named = settings.identity() == PeerIdentity::Name;
    let trust = match &settings.ca {
        Some(path) if is_named => Some(TrustStore::read(path).inspect(|trust| trust.warn_of_tolerated_issuers(path))?),
        Some(path) => Some(TrustStore::read(path)?.with_issuer_checks()),
        None => (!settings.peer_auto).then(TrustStore::of_system),
    };
    Ok(Verifier {
        trust,
        // If a name is required and missing, `check_named_certificate` fails.
        uri: cluster.filter(|_| is_named).cloned().map_or(UriRule::NoClient, UriRule::MemberOf),
        revoked: RevokedSerials::read(settings.peer_crl.as_deref())?,
        common_names: settings.peer_allowed_cn.clone(),
        hosts: settings.peer_allowed_hostname.clone(),
    })
}

fn server_config(
    provider: Arc<CryptoProvider>,
    verifier: Option<Arc<Verifier>>,
    own: &CertifiedChain,
) -> Result<ServerConfig, InvalidValue> {
    let server =
        ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().map_err(unusable)?;
    let server = match verifier {
        Some(verifier) => server.with_client_cert_verifier(verifier),
        None => server.with_no_client_auth(),
    };
    Ok(server.with_cert_resolver(own.resolver()?))
}

fn unusable(error: Error) -> InvalidValue {
    InvalidValue::new(format!("the TLS settings can't be used: {error}"))
}

/// Checks that the node's certificate has the node's `quorate://` name, and no `fault`.
fn check_named_certificate(own: &CertifiedChain, node: &str, fault: Option<String>) -> Result<(), String> {
    let name = names::member(&own.chain[0]).map_err(|why| {
        format!("the certificate {why}. For a certificate that was made for etcd, set --tls-peer-identity address")
    })?;
    if name.node.as_str() != node {
        return Err(format!("the certificate was issued to {name}, but this node is named {node}"));
    }
    fault.map_or(Ok(()), |fault| Err(format!("the certificate of {name} {fault}")))
}

/// Why other members would reject this node's certificate. Continues "the certificate …".
fn own_fault(error: &Error, ca_file: Option<&Path>) -> String {
    let Error::InvalidCertificate(error) = error else { return format!("can't be used ({error})") };
    match (error, ca_file) {
        (CertificateError::Expired | CertificateError::ExpiredContext { .. }, _) => "has expired; renew it".to_owned(),
        (CertificateError::NotValidYetContext { .. }, _) => "is not valid yet, by the clock of this machine".to_owned(),
        (CertificateError::UnknownIssuer | CertificateError::BadSignature, Some(ca_file)) => format!(
            "is not signed by a CA in {}; add its CA there, or its intermediate certificates to this file",
            ca_file.display()
        ),
        (CertificateError::InvalidPurpose, _) => {
            "does not allow both server and client authentication, which a member certificate requires".to_owned()
        }
        _ => errors::certificate_fault(error),
    }
}
