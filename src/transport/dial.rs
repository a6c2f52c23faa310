//! Opens a connection to another member: name resolution, TCP, TLS and the hello.
//!
//! The kernel repeats a lost SYN after a second or more, so a connect that began during a network cut would end long
//! after the cut. A connect without a response is therefore repeated on a new socket. So is a handshake.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

use super::Channel;
use super::frames::FramedConnection;
use super::handshake::{self, AMBIGUOUS_VERSION, LEVEL_PROBE, NOT_TRUSTED_THERE, SUPPORTED_VERSIONS};
use crate::net::names::{Names, Server, split_address};
use crate::tls::{NodeTls, Stream, describe};

/// Connection setup restarts after this many times [`Dialer::redial`], which is at least six round trips. TCP, TLS and
/// the hello together take four, and the probe of 0.4.0 takes one more.
const HANDSHAKE_REDIALS: u32 = 3;

/// The prefix of the error messages for a certificate that this node rejects.
const NOT_TRUSTED_HERE: &str = "the peer can't be trusted";

impl super::CallError {
    /// The reason, if the call failed because one side does not accept the other's certificate.
    pub(crate) fn certificate_rejection(&self) -> Option<&str> {
        let Self::Unreachable { reason, .. } = self else { return None };
        [NOT_TRUSTED_HERE, NOT_TRUSTED_THERE].iter().any(|start| reason.starts_with(start)).then_some(reason)
    }
}

/// The TLS settings of a connection, and the member expected at its other end, if known.
pub(super) type PeerTls = (NodeTls, Option<String>);

/// The addresses whose last connection has led to a release before 0.4.0.
pub(super) type OutdatedPeers = Arc<Mutex<HashSet<String>>>;

/// The settings for one new connection.
pub(super) struct Dialer {
    pub(super) names: Names,
    pub(super) address: String,
    pub(super) channel: Channel,
    pub(super) tls: Option<PeerTls>,
    /// The timeout for the whole connection setup, without the first lookup of the name.
    pub(super) limit: Duration,
    /// The time after which a TCP connect is repeated.
    pub(super) redial: Duration,
    pub(super) source_ip: Option<IpAddr>,
    /// Whether `address` is the path of a Unix socket.
    pub(super) is_socket_file: bool,
    /// If set, a connection to an outdated peer fails, and is recorded here.
    pub(super) outdated: Option<OutdatedPeers>,
}

impl Dialer {
    pub(super) async fn open(self) -> Result<FramedConnection, String> {
        if !self.is_socket_file {
            let (host, _) = split_address(&self.address).map_err(|error| error.to_string())?;
            self.names.prepare(host, Server::Verified).await.map_err(|error| error.to_string())?;
        }
        // Each attempt resolves the name again, and so finds a new address while the old one stays silent.
        let opened = timeout(self.limit, first_to_end(self.redial * HANDSHAKE_REDIALS, || Box::pin(self.attempt())));
        opened.await.unwrap_or_else(|_elapsed| Err(format!("no connection within {:?}", self.limit)))
    }

    async fn attempt(&self) -> Result<FramedConnection, String> {
        let stream = self.dial().await.map_err(|error| error.to_string())?;
        // Another address goes first from now on, unless this one completes the handshake.
        let reached = stream.peer_addr();
        let demotion = scopeguard::guard(reached, |reached| demote(&self.names, &self.address, reached));
        let frames = self.handshake(stream).await?;
        drop(scopeguard::ScopeGuard::into_inner(demotion));
        Ok(frames)
    }

    async fn handshake(&self, stream: TcpStream) -> Result<FramedConnection, String> {
        let stream = match &self.tls {
            Some(tls) => self.secure(stream, tls).await?,
            None => stream.into(),
        };
        let mut frames = FramedConnection::new(stream).map_err(|error| error.to_string())?;
        let greeted = frames.write_bare(&handshake::encode_hello(SUPPORTED_VERSIONS, self.channel)).await;
        // Read even if sending the hello failed: a listener at its connection limit rejects without waiting for one.
        let answer = frames.read_bare().await.map_err(|error| {
            if NodeTls::is_alert(&error) {
                return tls_failure(&error);
            }
            format!("no handshake response; is this a peer port? ({})", greeted.err().unwrap_or(error))
        })?;
        let version = handshake::parse_answer(SUPPORTED_VERSIONS, answer)?;
        let Some(outdated) = &self.outdated else { return Ok(frames) };
        if version == AMBIGUOUS_VERSION && handshake::is_outdated(&frames.exchange(LEVEL_PROBE).await?) {
            if outdated.lock().insert(self.address.clone()) {
                tracing::warn!(address = self.address, "ignoring a peer that runs a release before 0.4.0; upgrade it");
            }
            return Err("it runs a release before 0.4.0; upgrade it".to_owned());
        }
        outdated.lock().remove(&self.address);
        Ok(frames)
    }

    /// Runs the TLS handshake and checks the peer's name. If plaintext is allowed and the peer does not use TLS yet, it
    /// reconnects without TLS.
    async fn secure(&self, stream: TcpStream, (tls, expected): &PeerTls) -> Result<Stream, String> {
        match tls.connect_to_peer(host_of(&self.address), stream).await {
            Ok((stream, name)) => match (expected, name) {
                (Some(expected), Some(name)) if *expected != name => {
                    Err(format!("the peer's certificate belongs to {name}, not to {expected}"))
                }
                _ => Ok(stream),
            },
            Err(error) if tls.allows_plaintext() && NodeTls::is_plaintext_peer(&error) => {
                self.dial().await.map(Stream::from).map_err(|error| error.to_string())
            }
            Err(error) if NodeTls::is_plaintext_peer(&error) => {
                Err(format!("it does not use TLS, or has reached its connection limit ({error})"))
            }
            Err(error) => Err(tls_failure(&error)),
        }
    }

    async fn dial(&self) -> io::Result<TcpStream> {
        if self.is_socket_file {
            return crate::net::connect_to_socket_file(self.address.as_ref()).await;
        }
        let (host, port) = split_address(&self.address)?;
        let connect = |address| first_to_end(self.redial, move || connect(address, self.source_ip));
        Ok(self.names.connect_to_peer(host, port, connect).await?.0)
    }
}

/// A source of the other IP version is not used.
async fn connect(address: SocketAddr, source_ip: Option<IpAddr>) -> io::Result<TcpStream> {
    let Some(ip) = source_ip.filter(|ip| ip.is_ipv4() == address.is_ipv4()) else {
        return TcpStream::connect(address).await;
    };
    let socket = if ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind(SocketAddr::new(ip, 0)).map_err(|error| {
        io::Error::new(error.kind(), format!("can't connect from {ip} ({error}); check --peer-source-ip"))
    })?;
    socket.connect(address).await
}

/// Makes the next connection to `address` try the other IP addresses of its name first.
pub(super) fn demote(names: &Names, address: &str, reached: io::Result<SocketAddr>) {
    if let (Ok((host, _)), Ok(reached)) = (split_address(address), reached) {
        names.demote(host, reached.ip());
    }
}

/// The host in `HOST:PORT`, without the brackets and the zone of an IPv6 address.
fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host.split_once('%').map_or(host, |(host, _)| host)
}

fn tls_failure(error: &io::Error) -> String {
    match describe(error) {
        Some(reason) if NodeTls::is_alert(error) => format!("{NOT_TRUSTED_THERE}: {reason}"),
        Some(reason) => format!("{NOT_TRUSTED_HERE}: {reason}"),
        None => format!("the TLS handshake failed: {error}"),
    }
}

/// Starts an attempt every `interval` until one ends. Each cancels the previous attempt, except that the first keeps
/// running, because the round trip to the peer may be longer than `interval`.
async fn first_to_end<F: Future>(interval: Duration, mut attempt: impl FnMut() -> F) -> F::Output {
    let first = pin!(attempt());
    let later = async {
        sleep(interval).await;
        loop {
            if let Ok(result) = timeout(interval, attempt()).await {
                return result;
            }
        }
    };
    tokio::select! {
        biased;
        result = first => result,
        result = later => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_connection_comes_from_the_source_ip() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let ip = IpAddr::from([127, 0, 0, 9]);
        let _stream = connect(listener.local_addr().unwrap(), Some(ip)).await.unwrap();
        assert_eq!(listener.accept().await.unwrap().1.ip(), ip);
    }

    /// The milliseconds until a connect succeeds, if every SYN before `healed` is lost.
    async fn connected_after(healed: u64, rtt: u64) -> u128 {
        let began = clock::now();
        let connect = || async {
            while began.elapsed() < Duration::from_millis(healed) {
                // The kernel's own retransmission.
                sleep(Duration::from_secs(1)).await;
            }
            sleep(Duration::from_millis(rtt)).await;
        };
        first_to_end(Duration::from_millis(100), connect).await;
        began.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn connecting_succeeds_soon_after_a_partition_heals_and_on_a_high_latency_link() {
        assert_eq!(connected_after(0, 5).await, 5);
        assert_eq!(connected_after(1_050, 5).await, 1_105);
        assert_eq!(connected_after(0, 700).await, 700);
    }
}
