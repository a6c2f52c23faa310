//! A node's TLS: the handshakes on both ports, the log of those that fail, and reloading.
//!
//! Files that do not match each other are rejected at startup, with the reason. Changed files are reloaded within
//! [`RELOAD_INTERVAL`]; until they are valid, the previous ones remain in use. Open connections are not affected.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use rustls::Error;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;

use super::address::AddressCheck;
use super::expiry::ChainExpiryMetric;
use super::loaded::{LoadedTls, digest};
use super::{FileExpiry, PeerIdentity, Stream, TlsFiles, TlsSettings, errors, names};
use crate::host::reload::ReloadTimer;
use crate::rate_limit::EventThrottle;
use crate::types::InvalidValue;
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

/// TLS for a node's listeners and for its connections to other members. Cheap to clone.
#[derive(Debug, Clone)]
pub struct NodeTls(Arc<TlsState>);

#[derive(Debug)]
struct TlsState {
    settings: TlsSettings,
    node: String,
    addresses: Arc<AddressCheck>,
    client_log: RejectionLog,
    peer_log: RejectionLog,
    loaded: ArcSwap<LoadedTls>,
    reload_error: ArcSwapOption<String>,
    /// When the first certificate of the chain expires, in seconds of Unix time.
    expires: Gauge,
    chain_expires: ChainExpiryMetric,
}

/// Logs the failed handshakes of one port. Each port has its own rate limit, so that clients can't hide a member.
#[derive(Debug)]
struct RejectionLog {
    port: &'static str,
    throttle: EventThrottle,
}

impl RejectionLog {
    fn new(port: &'static str) -> Self {
        Self { port, throttle: EventThrottle::default() }
    }

    /// `from` is `None` on a Unix socket.
    fn write(&self, from: Option<SocketAddr>, reason: &str) {
        if let Some(suppressed) = self.throttle.admit() {
            let from = from.map(|from| tracing::field::display(SocketAddr::new(from.ip().to_canonical(), from.port())));
            tracing::warn!(port = self.port, from, reason, suppressed, "TLS handshake rejected");
        }
    }
}

impl NodeTls {
    /// Loads the files of the named node. `allows_plaintext` is for a rolling migration to TLS: both listeners also accept
    /// plaintext, and members without TLS are called in plaintext.
    ///
    /// # Errors
    /// [`InvalidValue`], which names the file.
    pub fn open(files: TlsFiles, node: &str, allows_plaintext: bool) -> Result<Self, InvalidValue> {
        Self::load(TlsSettings { optional: allows_plaintext, ..TlsSettings::from(files) }, node)
    }

    /// Checks the settings and loads their files. Returns `None` if neither port uses TLS.
    pub(crate) fn from_settings(settings: &TlsSettings, node: &str) -> Result<Option<Self>, InvalidValue> {
        settings.check()?;
        (settings.secures_clients() || settings.secures_peers()).then(|| Self::load(settings.clone(), node)).transpose()
    }

    fn load(settings: TlsSettings, node: &str) -> Result<Self, InvalidValue> {
        let loaded = LoadedTls::read(&settings, node)?;
        if settings.identity() == PeerIdentity::None {
            tracing::warn!("members are not authenticated; allow only members to reach the peer port");
        }
        let expires = Gauge::default();
        expires.set(loaded.expires_at());
        Ok(Self(Arc::new(TlsState {
            settings,
            node: node.to_owned(),
            addresses: Arc::new(AddressCheck::new()),
            client_log: RejectionLog::new("client"),
            peer_log: RejectionLog::new("peer"),
            chain_expires: ChainExpiryMetric::new(loaded.chain_expiry),
            loaded: ArcSwap::from_pointee(loaded),
            reload_error: ArcSwapOption::empty(),
            expires,
        })))
    }

    /// Registers the metric for the certificate's expiry.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_with_unit(
            "certificate_expires_timestamp",
            "When the first certificate of this node's chain expires (its own, an intermediate or the root), in Unix time",
            Unit::Seconds,
            self.0.expires.clone(),
        );
        self.0.chain_expires.register(registry);
    }

    /// The first certificate to expire in each chain, and the CA of clients.
    pub(crate) fn expiries(&self) -> Vec<FileExpiry> {
        self.0.loaded.load().expiries.clone()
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

    /// Whether the client port uses TLS.
    pub(crate) fn secures_clients(&self) -> bool {
        self.0.settings.secures_clients()
    }

    /// Whether members use TLS between each other.
    pub(crate) fn secures_peers(&self) -> bool {
        self.0.settings.secures_peers()
    }

    /// Whether every TLS client needs a certificate.
    pub(crate) fn verifies_clients(&self) -> bool {
        self.0.settings.client_ca.is_some()
    }

    /// Whether every TLS connection to the peer port needs a certificate from the members' CA.
    pub(crate) fn verifies_members(&self) -> bool {
        self.0.settings.identity() != PeerIdentity::None
    }

    /// Whether members are identified by the names in their certificates.
    pub(crate) fn knows_names(&self) -> bool {
        self.0.settings.identity() == PeerIdentity::Name
    }

    /// Logs a client that sent plaintext where TLS is required.
    pub(crate) fn log_plaintext_client(&self, from: SocketAddr) {
        self.0.client_log.write(Some(from), "it sent plaintext; it must use https:// instead of http://");
    }

    /// Whether plaintext connections are served as well.
    #[must_use]
    pub fn allows_plaintext(&self) -> bool {
        self.0.settings.optional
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
        let stream = accept(loaded.from_clients.as_ref(), stream, &self.0.client_log).await?;
        let cluster = loaded.client_cluster.as_ref();
        let by_common_name = self.0.settings.client_common_name;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let user = certificate.and_then(|certificate| names::user(certificate, cluster, by_common_name));
        let user = user.map(|user| user.to_string());
        Ok((Stream::Tls(Box::new(stream.into())), user))
    }

    /// Accepts a peer connection, TLS or plaintext. Also returns the member's name, if its certificate proves it.
    ///
    /// # Errors
    /// As [`Self::accept_client`].
    pub async fn accept_member(&self, stream: TcpStream) -> io::Result<(Stream, Option<String>)> {
        if !starts_with_tls(&stream).await? {
            return Ok((stream.into(), None));
        }
        let loaded = self.0.loaded.load_full();
        let stream = accept(loaded.from_members.as_ref(), stream, &self.0.peer_log).await?;
        let name = self.member_name(stream.get_ref().1.peer_certificates())?;
        Ok((Stream::Tls(Box::new(stream.into())), name))
    }

    /// Whether the certificate on a connection from [`Self::accept_member`] is valid for the caller's address.
    pub(crate) async fn allows_caller_address(&self, stream: &Stream) -> bool {
        let (Stream::Tls(tls), PeerIdentity::Address) = (stream, self.0.settings.identity()) else { return true };
        let Some(certificate) = tls.get_ref().1.peer_certificates().and_then(<[_]>::first) else { return false };
        // A Unix socket has no IP address on either side. A TCP connection that was reset still has a local one.
        let Ok(from) = stream.socket().peer_addr() else { return stream.socket().local_addr().is_err() };
        let ip = from.ip().to_canonical();
        let is_allowed = self.0.addresses.allows(certificate, ip).await;
        if !is_allowed {
            let reason = format!(
                "its certificate has neither {ip} nor a DNS name of that address; add one, or set --tls-peer-identity ca"
            );
            self.0.peer_log.write(Some(from), &reason);
        }
        is_allowed
    }

    /// Starts TLS on a connection to the member at `host`. Also returns its name, if its certificate proves it.
    pub(crate) async fn connect_to_peer(&self, host: &str, stream: TcpStream) -> io::Result<(Stream, Option<String>)> {
        let host = if self.knows_names() { "member" } else { host };
        self.0.addresses.note_call(host);
        let host = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let connector = self.0.loaded.load().to_members.clone().ok_or(io::ErrorKind::Unsupported)?;
        let stream = connector.connect(host, stream).await?;
        let name = self.member_name(stream.get_ref().1.peer_certificates())?;
        Ok((Stream::Tls(Box::new(stream.into())), name))
    }

    /// The node in a certificate that was verified, if members are identified by name.
    fn member_name(&self, certificates: Option<&[CertificateDer<'_>]>) -> io::Result<Option<String>> {
        if !self.knows_names() {
            return Ok(None);
        }
        let certificate = certificates.and_then(<[_]>::first).ok_or(io::ErrorKind::PermissionDenied)?;
        Ok(Some(names::member(certificate).map_err(io::Error::other)?.node.to_string()))
    }

    /// Whether an error of `connect_to_peer` means that the peer does not use TLS: it hung up, or sent something else.
    #[must_use]
    pub fn is_plaintext_peer(error: &io::Error) -> bool {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        let tls_error = error.get_ref().and_then(|error| error.downcast_ref::<Error>());
        let hung_up = matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof);
        hung_up || matches!(tls_error, Some(Error::InvalidMessage(_)))
    }

    /// Loads the files again when they change, and at once on SIGHUP, until `stop`.
    pub async fn reload_on_change(self, stop: CancellationToken) {
        let mut last_error = String::new();
        let mut failed = 0_u64;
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
                    let first = self.0.settings.certificate_files().next();
                    let certificate = first.map(|path| tracing::field::display(path.display()));
                    tracing::info!(certificate, "certificates reloaded");
                }
                Ok(false) => last_error.clear(),
                Err(error) if is_requested => {
                    tracing::warn!(%error, "the certificates can't be reloaded; the previous ones remain in use");
                }
                // The files are replaced one by one and may briefly mismatch, so warn only if the error repeats.
                Err(error) if error.to_string() != last_error => {
                    last_error = error.to_string();
                    failed = 0;
                }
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
        let TlsState { settings, node, loaded, expires, .. } = &*self.0;
        if digest(settings)? == loaded.load().digest {
            return Ok(false);
        }
        let new = LoadedTls::read(settings, node)?;
        expires.set(new.expires_at());
        self.0.chain_expires.set(new.chain_expiry);
        loaded.store(Arc::new(new));
        Ok(true)
    }

    fn warn_of_expiry(&self, checks: u64) {
        if !checks.is_multiple_of(CHECKS_PER_WARNING) {
            return;
        }
        let now = clock::wall();
        for FileExpiry { expiry, file } in self.expiries().into_iter().filter(|file| file.expiry.is_soon(now)) {
            let certificate = file.display();
            let days = expiry.at.saturating_sub(now.get() / 1_000) / (24 * 60 * 60);
            tracing::warn!(%certificate, link = ?expiry.link, days, "a certificate of this node expires soon; replace it");
        }
    }
}

/// Runs the server's side of a handshake. One that the other side abandons, as a port scan does, is not logged.
async fn accept(
    acceptor: Option<&TlsAcceptor>,
    stream: TcpStream,
    log: &RejectionLog,
) -> io::Result<TlsStream<TcpStream>> {
    let from = stream.peer_addr().ok();
    let (error, stream) = match acceptor.ok_or(io::ErrorKind::Unsupported)?.accept(stream).into_fallible().await {
        Ok(stream) => return Ok(stream),
        Err(failed) => failed,
    };
    if let Some(reason) = errors::describe(&error) {
        log.write(from, &reason);
    }
    // Either way, the connection is closed next.
    let _ = tokio::time::timeout(LINGER_TIME, linger(stream)).await;
    Err(error)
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

#[cfg(test)]
mod tests;
