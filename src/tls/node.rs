//! A node's TLS configuration: its certificate, private key and trusted CAs.
//!
//! Files that do not match each other are rejected at startup, with the reason. Changed files are reloaded within
//! [`RELOAD_INTERVAL`]; until they are valid, the previous ones remain in use. Open connections are not affected.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, Error, ServerConfig};
use sha2::{Digest, Sha256};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::sync::CancellationToken;

use super::identity::Identity;
use super::members::MemberVerifier;
use super::names::{self, MemberName};
use super::pem::{self, file_error};
use super::{Expiry, Stream};
use crate::host::reload::ReloadTimer;
use crate::types::{InvalidValue, Name};
use crate::{clock, host};

/// How often the files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// A warning is repeated after this many checks: twice a day.
const CHECKS_PER_WARNING: u64 = 12 * 60 * 60 / RELOAD_INTERVAL.as_secs();

/// How long, and for how many bytes, a rejected client may keep sending before its connection is closed.
const LINGER_TIME: Duration = Duration::from_secs(2);
const LINGER_BYTES: u64 = 16 * 1024 * 1024;

/// The first byte of a TLS handshake. No other protocol on these ports starts with it.
const HANDSHAKE: u8 = 0x16;

/// The ALPN protocols, the preferred one first: single requests cost least on HTTP/1.1.
const PROTOCOLS: [&[u8]; 2] = [b"http/1.1", b"h2"];

/// The paths of a node's certificates and key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The node's certificate, for clients and members, with its intermediates.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The CA certificates that sign member certificates.
    pub authority: PathBuf,
    /// The CA certificates that sign client certificates, if clients must use mTLS.
    pub clients: Option<PathBuf>,
}

/// TLS for a node's listeners and for its connections to other members. Cheap to clone.
#[derive(Debug, Clone)]
pub struct NodeTls(Arc<TlsState>);

#[derive(Debug)]
struct TlsState {
    files: TlsFiles,
    node: String,
    allows_plaintext: bool,
    loaded: ArcSwap<LoadedTls>,
    reload_error: ArcSwapOption<String>,
    /// When the first certificate of the chain expires, in seconds of Unix time.
    expires: Gauge,
}

/// The configurations that were built from the files.
struct LoadedTls {
    digest: [u8; 32],
    cluster: Name,
    expires: Expiry,
    from_members: TlsAcceptor,
    to_members: TlsConnector,
    from_clients: TlsAcceptor,
}

impl std::fmt::Debug for LoadedTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoadedTls").field("expires", &self.expires).finish_non_exhaustive()
    }
}

impl NodeTls {
    /// Loads the files of the named node. `allows_plaintext` is for a rolling migration to TLS: both listeners also accept
    /// plaintext, and members without TLS are called in plaintext.
    ///
    /// # Errors
    /// [`InvalidValue`], which names the file.
    pub fn open(files: TlsFiles, node: &str, allows_plaintext: bool) -> Result<Self, InvalidValue> {
        let loaded = LoadedTls::read(&files, node)?;
        let expires = Gauge::default();
        expires.set(i64::try_from(loaded.expires.at).unwrap_or(i64::MAX));
        let (loaded, reload_error) = (ArcSwap::from_pointee(loaded), ArcSwapOption::empty());
        Ok(Self(Arc::new(TlsState { files, node: node.to_owned(), allows_plaintext, loaded, reload_error, expires })))
    }

    /// Registers the metric for the certificate's expiry.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_with_unit(
            "certificate_expires_timestamp",
            "When the first certificate of this node's chain expires (its own, an intermediate or the root), in Unix time",
            Unit::Seconds,
            self.0.expires.clone(),
        );
    }

    /// The first certificate of the chain to expire.
    pub(crate) fn expiry(&self) -> Expiry {
        self.0.loaded.load().expires
    }

    /// Why the files can't be loaded as they are now. The node would not start with them.
    pub(crate) fn reload_error(&self) -> Option<Arc<String>> {
        self.0.reload_error.load_full()
    }

    /// Whether an error on a new connection is a TLS alert. The peer checks this node's certificate only after the
    /// handshake has ended here.
    pub(crate) fn is_alert(error: &io::Error) -> bool {
        matches!(error.get_ref().and_then(|error| error.downcast_ref()), Some(Error::AlertReceived(_)))
    }

    /// The files that it was read from.
    pub(crate) fn files(&self) -> &TlsFiles {
        &self.0.files
    }

    /// Whether plaintext connections are served as well.
    #[must_use]
    pub fn allows_plaintext(&self) -> bool {
        self.0.allows_plaintext
    }

    /// Accepts a client connection, TLS or plaintext. Also returns the user that the client certificate names, if any.
    ///
    /// # Errors
    /// The connection broke, or the other side can't be trusted.
    pub async fn accept_client(&self, stream: TcpStream) -> io::Result<(Stream, Option<String>)> {
        if !starts_with_tls(&stream).await? {
            return Ok((stream.into(), None));
        }
        let loaded = self.0.loaded.load_full();
        let stream = match loaded.from_clients.accept(stream).into_fallible().await {
            Ok(stream) => stream,
            Err((error, stream)) => {
                // Either way, the connection is closed next.
                let _ = tokio::time::timeout(LINGER_TIME, linger(stream)).await;
                return Err(error);
            }
        };
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let user = certificate.and_then(|certificate| names::client(certificate, &loaded.cluster));
        let user = user.map(|user| user.to_string());
        Ok((Stream::Tls(Box::new(stream.into())), user))
    }

    /// Accepts a peer connection, TLS or plaintext. With TLS, also returns the member's name.
    ///
    /// # Errors
    /// As [`Self::accept_client`].
    pub async fn accept_member(&self, stream: TcpStream) -> io::Result<(Stream, Option<String>)> {
        if !starts_with_tls(&stream).await? {
            return Ok((stream.into(), None));
        }
        let accept = self.0.loaded.load().from_members.accept(stream);
        let stream = accept.await?;
        let name = member_name(stream.get_ref().1.peer_certificates())?;
        Ok((Stream::Tls(Box::new(stream.into())), Some(name)))
    }

    /// Starts TLS on a connection to another member. Also returns the name in that member's certificate.
    ///
    /// # Errors
    /// As [`Self::accept_client`].
    pub async fn connect_to_member(&self, stream: TcpStream) -> io::Result<(Stream, String)> {
        let any_name = ServerName::try_from("member").map_err(io::Error::other)?;
        let connect = self.0.loaded.load().to_members.connect(any_name, stream);
        let stream = connect.await?;
        let name = member_name(stream.get_ref().1.peer_certificates())?;
        Ok((Stream::Tls(Box::new(stream.into())), name))
    }

    /// Whether an error of [`Self::connect_to_member`] means that the peer does not use TLS: it hung up, or sent something else.
    #[must_use]
    pub fn is_plaintext_peer(error: &io::Error) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        let tls_error = error.get_ref().and_then(|error| error.downcast_ref::<Error>());
        let hung_up = matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof);
        hung_up || matches!(tls_error, Some(Error::InvalidMessage(_)))
    }

    /// Loads the files again when they change, and at once on SIGHUP, until `stop`.
    pub async fn reload_on_change(self, stop: CancellationToken) {
        let (mut last_error, mut failed) = (String::new(), 0_u64);
        let mut timer = ReloadTimer::new(RELOAD_INTERVAL);
        for checks in 0_u64.. {
            self.warn_of_expiry(checks);
            let Some(is_requested) = stop.run_until_cancelled(timer.wait()).await else { return };
            let tls = self.clone();
            let Ok(read) = host::blocking(move || tls.reload()).await else { continue };
            let error = read.as_ref().err().map(ToString::to_string);
            timer.set_error(error.clone());
            let is_lasting = |error: &String| is_requested || *error == last_error || self.reload_error().is_some();
            self.0.reload_error.store(error.filter(is_lasting).map(Arc::new));
            match read {
                Ok(true) => {
                    last_error.clear();
                    tracing::info!(certificate = %self.0.files.certificate.display(), "certificates reloaded");
                }
                Ok(false) => last_error.clear(),
                Err(error) if is_requested => {
                    tracing::warn!(%error, "the certificates can't be reloaded; the previous ones remain in use");
                }
                // The files are replaced one by one and may briefly mismatch, so warn only if the error repeats.
                Err(error) if error.to_string() != last_error => (last_error, failed) = (error.to_string(), 0),
                Err(_) if !failed.is_multiple_of(CHECKS_PER_WARNING) => failed += 1,
                Err(error) => {
                    failed += 1;
                    tracing::warn!(%error, "the changed certificate files are invalid; the previous certificates remain in use");
                }
            }
        }
    }

    /// Reloads the files if they have changed, and returns whether they had.
    fn reload(&self) -> Result<bool, InvalidValue> {
        let TlsState { files, node, loaded, expires, .. } = &*self.0;
        if digest(files)? == loaded.load().digest {
            return Ok(false);
        }
        let new = LoadedTls::read(files, node)?;
        expires.set(i64::try_from(new.expires.at).unwrap_or(i64::MAX));
        loaded.store(Arc::new(new));
        Ok(true)
    }

    fn warn_of_expiry(&self, checks: u64) {
        let (expiry, now) = (self.expiry(), clock::wall());
        if checks.is_multiple_of(CHECKS_PER_WARNING) && expiry.is_soon(now) {
            let certificate = self.0.files.certificate.display();
            let days = expiry.at.saturating_sub(now.get() / 1_000) / (24 * 60 * 60);
            tracing::warn!(%certificate, link = ?expiry.link, days, "a certificate of this node expires soon; replace it");
        }
    }
}

/// Discards what a rejected client still sends. Closing a socket with unread data resets the connection, which could hide
/// the alert and leave the outcome of the client's request unknown.
async fn linger(mut stream: TcpStream) -> io::Result<u64> {
    stream.shutdown().await?;
    tokio::io::copy(&mut stream.take(LINGER_BYTES), &mut tokio::io::sink()).await
}

async fn starts_with_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    Ok(stream.peek(&mut first).await? > 0 && first == [HANDSHAKE])
}

/// The node in a certificate that was verified.
fn member_name(certificates: Option<&[CertificateDer<'_>]>) -> io::Result<String> {
    let certificate = certificates.and_then(<[_]>::first).ok_or(io::ErrorKind::PermissionDenied)?;
    Ok(names::member(certificate).map_err(io::Error::other)?.node.to_string())
}

/// A digest of the contents of all files.
fn digest(files: &TlsFiles) -> Result<[u8; 32], InvalidValue> {
    let mut digest = Sha256::new();
    for path in [&files.certificate, &files.key, &files.authority].into_iter().chain(&files.clients) {
        let bytes = fs::read(path).map_err(|error| file_error(path, error))?;
        digest.update(bytes.len().to_le_bytes());
        digest.update(bytes);
    }
    Ok(digest.finalize().into())
}

impl LoadedTls {
    fn read(files: &TlsFiles, node: &str) -> Result<Self, InvalidValue> {
        let digest = digest(files)?;
        let Identity { chain, key } = Identity::read(&files.certificate, &files.key)?;
        for path in [&files.certificate, &files.authority].into_iter().chain(&files.clients) {
            if let Some(warning) = pem::ignored_certificates(path) {
                tracing::warn!(warning, "a certificate file has blocks that are ignored");
            }
        }
        let cas = Arc::new(pem::trusted_cas(&files.authority)?);
        let own =
            |why: InvalidValue| InvalidValue::new(format!("{}: the certificate {why}", files.certificate.display()));
        let name = names::member(&chain[0]).map_err(own)?;
        if name.node.as_str() != node {
            return Err(file_error(
                &files.certificate,
                format!("the certificate was issued to {name}, but this node is named {node}"),
            ));
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = MemberVerifier::new(name.cluster.clone(), cas, Arc::clone(&provider))
            .map_err(|error| file_error(&files.authority, error))?;
        verify_own_certificate(&verifier, &chain, files, &name)?;
        let expires = Expiry::earliest(&chain, &pem::certificates(&files.authority)?);
        let verifier = Arc::new(verifier);
        let broken = |error: Error| file_error(&files.certificate, error);

        let server = ServerConfig::builder_with_provider(Arc::clone(&provider));
        let server = server.with_protocol_versions(&[&TLS13]).map_err(broken)?;
        let server = server.with_client_cert_verifier(verifier.clone());
        let mut from_members = server.with_single_cert(chain.clone(), key.clone_key()).map_err(broken)?;
        // Peer connections are long-lived and need no TLS resumption. A session ticket would arrive as unexpected data.
        from_members.send_tls13_tickets = 0;

        let client = ClientConfig::builder_with_provider(Arc::clone(&provider));
        let client = client.with_protocol_versions(&[&TLS13]).map_err(broken)?;
        let client = client.dangerous().with_custom_certificate_verifier(verifier);
        let mut to_members = client.with_client_auth_cert(chain.clone(), key.clone_key()).map_err(broken)?;
        to_members.resumption = Resumption::disabled();
        to_members.enable_sni = false;

        let server = ServerConfig::builder_with_provider(Arc::clone(&provider));
        let server = server.with_safe_default_protocol_versions().map_err(broken)?;
        let server = match &files.clients {
            None => server.with_no_client_auth(),
            Some(path) => {
                let cas = Arc::new(pem::trusted_cas(path)?);
                let verifier = WebPkiClientVerifier::builder_with_provider(cas, provider).build();
                server.with_client_cert_verifier(verifier.map_err(|error| file_error(path, error))?)
            }
        };
        let mut from_clients = server.with_single_cert(chain, key).map_err(broken)?;
        from_clients.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).into();
        Ok(Self {
            digest,
            cluster: name.cluster,
            expires,
            from_members: Arc::new(from_members).into(),
            to_members: Arc::new(to_members).into(),
            from_clients: Arc::new(from_clients).into(),
        })
    }
}

/// Verifies this node's own certificate as other members will.
fn verify_own_certificate(
    verifier: &MemberVerifier,
    chain: &[CertificateDer<'static>],
    files: &TlsFiles,
    name: &MemberName,
) -> Result<(), InvalidValue> {
    let any_name = ServerName::try_from("member").map_err(|error| file_error(&files.certificate, error))?;
    let as_server =
        |time: UnixTime| verifier.verify_server_cert(&chain[0], &chain[1..], &any_name, &[], time).map(drop);
    let now = UnixTime::now();
    let as_client = || verifier.verify_client_cert(&chain[0], &chain[1..], now).map(drop);
    as_server(now).and_then(|()| as_client()).map_err(|error| {
        let Error::InvalidCertificate(error) = error else { return file_error(&files.certificate, error) };
        let why = match error {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => "has expired; renew it".to_owned(),
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                "is not valid yet, by the clock of this machine".to_owned()
            }
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                format!(
                    "is not signed by a CA in {}; add its CA there, or its intermediate certificates to this file",
                    files.authority.display()
                )
            }
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                "does not allow both server and client authentication, which a member certificate requires".to_owned()
            }
            error => format!("can't be used ({error})"),
        };
        file_error(&files.certificate, format!("the certificate of {name} {why}"))
    })
}

#[cfg(test)]
mod tests;
