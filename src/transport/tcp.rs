//! The RPC client for other members, over pooled TCP connections.
//!
//! Each peer has up to [`CONNECTIONS_PER_CHANNEL_MAX`] connections per [`Channel`]. A call returns its connection to
//! the pool only after the whole response has arrived. A call that times out or is dropped closes its connection, so no
//! later call can read its response.
//!
//! Connecting takes two round trips. If a call times out before that, the next call continues the attempt. Otherwise
//! calls with short deadlines could never reach a distant peer.
//!
//! [`CallError::Unreachable`] means that no byte of the request was sent. After the first byte, the result is a
//! response or [`CallError::NoAnswer`]. Nothing is retried. With TLS, the peer's certificate must name the member
//! expected at that address.

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::gauge::Gauge;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::Semaphore;
use tokio::time::{timeout, timeout_at};

use super::frames::{FramedConnection, WriteError};
use super::handshake::{self, SUPPORTED_VERSIONS};
use super::metrics::{ChannelMetrics, TransportMetrics};
use super::pipe::TcpPipe;
use super::{ABANDONED, BoxFuture, CallError, Channel, FRAME_BYTES_MAX, Pipe, Transport};
use crate::clock::{self, Instant};
use crate::tls::{NodeTls, Stream};

/// Connections to one peer for one channel, in use and idle. A call beyond them waits for one to come free.
pub const CONNECTIONS_PER_CHANNEL_MAX: usize = 8;

/// The most peers whose connections and metrics are kept. Beyond that, the one that was silent longest is dropped.
pub const PEERS_MAX: usize = 256;

/// A connection that idled for longer is not used again. Well below the listener's own limit, so that it is this side
/// that ends an idle connection, never both at once.
const POOL_IDLE_MAX: Duration = Duration::from_secs(60);

/// Time to open a connection, hello included, unless set otherwise.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Addresses of one name that are tried, each with an equal share of the time that is left.
const ADDRESSES_MAX: usize = 8;

/// The weight of the newest sample in the smoothed round-trip time, as a divisor: 1/8, as TCP has it (RFC 6298 §2).
const RTT_SMOOTHING: u64 = 8;

/// The members' transport. Cheap to share behind an `Arc`.
#[derive(Debug)]
pub struct TcpTransport {
    peers: RwLock<HashMap<String, Arc<Peer>>>,
    /// What was set, if anything.
    connect_timeout: Option<Duration>,
    tls: Option<NodeTls>,
    /// Which member is at an address: names by address.
    expected: RwLock<HashMap<String, String>>,
    metrics: TransportMetrics,
    /// What `Peer`'s points in time are counted from.
    epoch: Instant,
}

/// What is kept of one peer.
#[derive(Debug)]
pub(super) struct Peer {
    pools: [ChannelPool; Channel::ALL.len()],
    /// Smoothed heartbeat round trip in nanoseconds; 0 until the first.
    rtt_nanos: AtomicU64,
    /// When the last answer came, in nanoseconds since the transport's epoch; 0 if none did.
    last_ok_nanos: AtomicU64,
    round_trip: Gauge<f64, AtomicU64>,
}

/// The connections to one peer for one channel. Idle ones stay until the peer is dropped; the peer's listener closes
/// its side of them.
pub(super) struct ChannelPool {
    channel: Channel,
    slots: Arc<Semaphore>,
    /// The most recently used at the end.
    idle: Mutex<Vec<IdleConnection>>,
    /// A connection attempt that outlasted the call which started it.
    pending: Mutex<Option<PendingConnection>>,
    pub(super) metrics: ChannelMetrics,
}

impl fmt::Debug for ChannelPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lane").field("channel", &self.channel).finish_non_exhaustive()
    }
}

/// A connection attempt in progress.
struct PendingConnection {
    opened: BoxFuture<'static, Result<FramedConnection, String>>,
    since: Instant,
}

/// A connection attempt that a call waits for. If the call is cancelled, the next call continues it.
struct PendingConnectionGuard<'a> {
    pool: &'a ChannelPool,
    opening: Option<PendingConnection>,
}

impl Drop for PendingConnectionGuard<'_> {
    fn drop(&mut self) {
        if let Some(opening) = self.opening.take() {
            self.pool.pending.lock().get_or_insert(opening);
        }
    }
}

#[derive(Debug)]
struct IdleConnection {
    frames: FramedConnection,
    since: Instant,
}

/// Why an exchange failed, and whether the peer may have seen the request.
enum ExchangeError {
    NotSent(String),
    Sent(String),
}

impl TcpTransport {
    /// A transport without connections, which counts in `metrics`.
    #[must_use]
    pub fn new(metrics: TransportMetrics) -> Self {
        Self {
            peers: RwLock::default(),
            connect_timeout: None,
            tls: None,
            expected: RwLock::default(),
            metrics,
            epoch: clock::now(),
        }
    }

    /// Encrypts all connections, if `tls` is set.
    #[must_use]
    pub fn with_tls(mut self, tls: Option<NodeTls>) -> Self {
        self.tls = tls;
        self
    }

    /// Sets how long opening a connection may take, hello included; 3 s by default, 6 s with TLS. A call's deadline still bounds it.
    #[must_use]
    pub fn with_connect_timeout(mut self, connect_timeout: Duration) -> Self {
        self.connect_timeout = Some(connect_timeout);
        self
    }

    fn connect_timeout(&self) -> Duration {
        // TLS takes round trips of its own.
        self.connect_timeout.unwrap_or(CONNECT_TIMEOUT * if self.tls.is_some() { 2 } else { 1 })
    }

    /// The smoothed round-trip time of heartbeats to a peer, its work on them included and the opening of connections left
    /// out; `None` before the first answer.
    #[must_use]
    pub fn rtt(&self, peer: &str) -> Option<Duration> {
        let nanos = self.peers.read().get(peer)?.rtt_nanos.load(Ordering::Relaxed);
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }

    /// When a peer last answered a call on any channel.
    #[must_use]
    pub fn last_ok(&self, peer: &str) -> Option<Instant> {
        let nanos = self.peers.read().get(peer)?.last_ok_nanos.load(Ordering::Relaxed);
        (nanos > 0).then(|| self.epoch + Duration::from_nanos(nanos))
    }

    /// Closes the idle connections to a former member and drops its metrics.
    pub fn forget(&self, peer: &str) {
        self.peers.write().remove(peer);
        self.metrics.forget(peer);
    }

    /// Peers that are kept.
    #[cfg(test)]
    pub(super) fn peers_known(&self) -> usize {
        self.peers.read().len()
    }

    /// The peer's entry, made on the first call.
    fn peer(&self, address: &str) -> Arc<Peer> {
        if let Some(peer) = self.peers.read().get(address) {
            return Arc::clone(peer);
        }
        let mut peers = self.peers.write();
        if let Some(peer) = peers.get(address) {
            return Arc::clone(peer);
        }
        if peers.len() >= PEERS_MAX {
            let silent = peers.iter().min_by_key(|(_, peer)| peer.last_ok_nanos.load(Ordering::Relaxed));
            if let Some(silent) = silent.map(|(address, _)| address.clone()) {
                peers.remove(&silent);
                self.metrics.forget(&silent);
            }
        }
        let peer = Arc::new(Peer::new(address, &self.metrics));
        peers.insert(address.to_owned(), Arc::clone(&peer));
        peer
    }

    /// Makes one call and records its metrics.
    async fn measured_call(
        &self,
        address: &str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
        abandoned: impl Future<Output = ()>,
    ) -> Result<Bytes, CallError> {
        let peer = self.peer(address);
        let pool = peer.pool(channel);
        let started = clock::now();
        let mut sent = None;
        let result = tokio::select! {
            biased;
            result = self.bounded_call(pool, address, &request, started, deadline, &mut sent) => Some(result),
            () = abandoned => None,
        };
        let result = result.unwrap_or_else(|| match sent {
            Some(_) => Err(ExchangeError::Sent(ABANDONED.to_owned()).of(address)),
            None => Err(ExchangeError::NotSent(ABANDONED.to_owned()).of(address)),
        });
        match &result {
            Ok(answer) => {
                let ended = clock::now();
                peer.answered(channel, ended - sent.unwrap_or(started), ended - self.epoch);
                pool.metrics.answered(request.len(), answer.len(), (ended - started).as_secs_f64());
            }
            Err(error) => pool.metrics.failed(error),
        }
        result
    }

    /// One call, over by its deadline.
    async fn bounded_call(
        &self,
        pool: &ChannelPool,
        address: &str,
        request: &[u8],
        started: Instant,
        deadline: Instant,
        sent: &mut Option<Instant>,
    ) -> Result<Bytes, CallError> {
        if request.len() > FRAME_BYTES_MAX {
            return Err(CallError::TooLarge { bytes: request.len(), limit: FRAME_BYTES_MAX });
        }
        // A timeout polls what it bounds before it looks at the clock: a call that comes too late must not be sent.
        let failure = if deadline <= started {
            ExchangeError::NotSent("its deadline had passed before it was sent".to_owned())
        } else {
            match timeout_at(deadline, self.exchange(pool, address, request, sent)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(failure)) => failure,
                Err(_elapsed) if sent.is_some() => ExchangeError::Sent("the deadline passed".to_owned()),
                Err(_elapsed) => ExchangeError::NotSent("no connection by the deadline".to_owned()),
            }
        };
        Err(failure.of(address))
    }

    /// Sends a request and reads its answer. `sent` tells since when the peer may have seen some of the request; dropping
    /// the future closes the connection.
    async fn exchange(
        &self,
        pool: &ChannelPool,
        address: &str,
        request: &[u8],
        sent: &mut Option<Instant>,
    ) -> Result<Bytes, ExchangeError> {
        let Ok(_slot) = pool.slots.acquire().await else {
            return Err(ExchangeError::NotSent("the transport is closed".to_owned()));
        };
        let mut idle = pool.take_idle();
        let mut frames = loop {
            let pooled = idle.is_some();
            let mut frames = match idle.take() {
                Some(frames) => frames,
                None => self.connect(pool, address).await.map_err(ExchangeError::NotSent)?,
            };
            *sent = Some(clock::now());
            match frames.write(request).await {
                Ok(()) => break frames,
                // An idle connection that died unnoticed: as nothing left, a fresh one may carry the call.
                Err(WriteError { nothing_sent: true, .. }) if pooled => *sent = None,
                Err(WriteError { nothing_sent: true, source }) => {
                    return Err(ExchangeError::NotSent(source.to_string()));
                }
                Err(WriteError { nothing_sent: false, source }) => return Err(ExchangeError::Sent(source.to_string())),
            }
        };
        match frames.next().await {
            Ok(Some(answer)) => {
                pool.put_back(frames);
                Ok(answer)
            }
            Ok(None) => Err(ExchangeError::Sent("it closed the connection without a response".to_owned())),
            Err(error) => Err(ExchangeError::Sent(error.to_string())),
        }
    }

    /// Opens a connection for a pool within the connect timeout, or continues an earlier call's attempt.
    async fn connect(&self, pool: &ChannelPool, address: &str) -> Result<FramedConnection, String> {
        let (limit, now) = (self.connect_timeout(), clock::now());
        let pending = pool.pending.lock().take().filter(|pending| now.saturating_duration_since(pending.since) < limit);
        let opening = pending.unwrap_or_else(|| {
            let security = self.tls.clone().map(|tls| (tls, self.expected.read().get(address).cloned()));
            let opened = Box::pin(open(address.to_owned(), pool.channel, limit, security));
            PendingConnection { opened, since: now }
        });
        let mut awaited = PendingConnectionGuard { pool, opening: Some(opening) };
        let Some(opening) = awaited.opening.as_mut() else { return Err("no connection is being opened".to_owned()) };
        let opened = opening.opened.as_mut().await;
        awaited.opening = None;
        pool.metrics.connects.inc();
        opened
    }

    /// Calls any member at an address, on a separate connection.
    async fn ask_once(
        &self,
        tls: NodeTls,
        address: &str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, CallError> {
        let opened = timeout_at(deadline, open(address.to_owned(), channel, self.connect_timeout(), Some((tls, None))));
        let opened = opened.await.unwrap_or_else(|_elapsed| Err("no connection by the deadline".to_owned()));
        let mut frames = opened.map_err(|reason| ExchangeError::NotSent(reason).of(address))?;
        let exchange = async {
            frames.write(&request).await.map_err(|error| error.source.to_string())?;
            let answer = frames.next().await.map_err(|error| error.to_string())?;
            answer.ok_or_else(|| "it closed the connection without a response".to_owned())
        };
        let answer = timeout_at(deadline, exchange).await;
        let answer = answer.unwrap_or_else(|_elapsed| Err("the deadline passed".to_owned()));
        answer.map_err(|reason| ExchangeError::Sent(reason).of(address))
    }

    /// Opens a connection for pipelining.
    async fn open_pipe(&self, address: &str, channel: Channel, deadline: Instant) -> Result<TcpPipe, CallError> {
        let peer = self.peer(address);
        let pool = peer.pool(channel);
        let opened = async {
            let slot = Arc::clone(&pool.slots).acquire_owned().await.map_err(|error| error.to_string())?;
            let frames = match pool.take_idle() {
                Some(frames) => frames,
                None => self.connect(pool, address).await?,
            };
            Ok((slot, frames))
        };
        let opened = timeout_at(deadline, opened).await;
        let opened = opened.unwrap_or_else(|_elapsed| Err("no connection by the deadline".to_owned()));
        let (slot, frames) = opened.map_err(|reason| {
            let error = ExchangeError::NotSent(reason).of(address);
            pool.metrics.failed(&error);
            error
        })?;
        Ok(TcpPipe::new(Arc::clone(&peer), channel, address, frames, slot, self.epoch))
    }
}

impl ExchangeError {
    /// The error that the caller gets.
    fn of(self, address: &str) -> CallError {
        let peer = address.to_owned();
        match self {
            Self::NotSent(reason) => CallError::Unreachable { peer, reason },
            Self::Sent(reason) => CallError::NoAnswer { peer, reason },
        }
    }
}

/// The TLS settings of a connection, and the member expected at its other end, if known.
type PeerTls = (NodeTls, Option<String>);

/// Opens a connection, hello included.
async fn open(
    address: String,
    channel: Channel,
    limit: Duration,
    security: Option<PeerTls>,
) -> Result<FramedConnection, String> {
    let opened = timeout(limit, async {
        let stream = dial(&address, limit).await.map_err(|error| error.to_string())?;
        let stream = match security {
            Some(security) => secure(stream, &address, limit, security).await?,
            None => stream.into(),
        };
        let mut frames = FramedConnection::new(stream).map_err(|error| error.to_string())?;
        let greeted = frames.write_bare(&handshake::encode_hello(SUPPORTED_VERSIONS, channel)).await;
        // Read even if that failed: a listener that has no room says so without waiting for a hello.
        let answer = frames.read_bare().await.map_err(|error| {
            format!("no handshake response; is this a peer port? ({})", greeted.err().unwrap_or(error))
        })?;
        handshake::parse_answer(SUPPORTED_VERSIONS, answer)?;
        Ok(frames)
    });
    opened.await.unwrap_or_else(|_elapsed| Err(format!("no connection within {limit:?}")))
}

/// Runs the TLS handshake and checks the peer's name. If plaintext is allowed and the peer does not use TLS yet, it
/// reconnects without TLS.
async fn secure(stream: TcpStream, address: &str, limit: Duration, (tls, expected): PeerTls) -> Result<Stream, String> {
    match tls.connect_to_member(stream).await {
        Ok((_, name)) if expected.as_ref().is_some_and(|expected| *expected != name) => {
            Err(format!("the peer's certificate belongs to {name}, not to {}", expected.unwrap_or_default()))
        }
        Ok((stream, _)) => Ok(stream),
        Err(error) if tls.allows_plaintext() && NodeTls::is_plaintext_peer(&error) => {
            dial(address, limit).await.map(Stream::from).map_err(|error| error.to_string())
        }
        Err(error) if NodeTls::is_plaintext_peer(&error) => {
            Err(format!("it does not use TLS, or has reached its connection limit ({error})"))
        }
        Err(error) => Err(format!("the peer can't be trusted: {error}")),
    }
}

/// Resolves a name and connects to the first of its addresses that answers. One that swallows packets must not use up
/// the time of the others.
async fn dial(address: &str, limit: Duration) -> io::Result<TcpStream> {
    let deadline = clock::now() + limit;
    let addresses: Vec<SocketAddr> = lookup_host(address).await?.take(ADDRESSES_MAX).collect();
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for (tried, address) in addresses.iter().enumerate() {
        let left = deadline.saturating_duration_since(clock::now());
        // At most ADDRESSES_MAX, so the cast and the division are exact enough.
        let share = left / (addresses.len() - tried) as u32;
        match timeout(share, TcpStream::connect(address)).await {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => last = error,
            Err(_elapsed) => last = io::Error::new(io::ErrorKind::TimedOut, format!("{address} does not respond")),
        }
    }
    Err(last)
}

impl Peer {
    fn new(address: &str, metrics: &TransportMetrics) -> Self {
        Self {
            pools: Channel::ALL.map(|channel| ChannelPool {
                channel,
                slots: Arc::new(Semaphore::new(CONNECTIONS_PER_CHANNEL_MAX)),
                idle: Mutex::default(),
                pending: Mutex::default(),
                metrics: metrics.pool(address, channel),
            }),
            rtt_nanos: AtomicU64::new(0),
            last_ok_nanos: AtomicU64::new(0),
            round_trip: metrics.round_trip(address),
        }
    }

    /// Its connections for one channel.
    pub(super) fn pool(&self, channel: Channel) -> &ChannelPool {
        &self.pools[channel.index()]
    }

    /// Keeps the time of an answer and, for a heartbeat, how long it took. Two at once may lose one sample.
    pub(super) fn answered(&self, channel: Channel, took: Duration, at: Duration) {
        self.last_ok_nanos.fetch_max(nanos(at).max(1), Ordering::Relaxed);
        if channel == Channel::Heartbeat {
            let smoothed = match self.rtt_nanos.load(Ordering::Relaxed) {
                0 => nanos(took),
                old => old - old / RTT_SMOOTHING + nanos(took) / RTT_SMOOTHING,
            };
            self.rtt_nanos.store(smoothed.max(1), Ordering::Relaxed);
            self.round_trip.set(Duration::from_nanos(smoothed).as_secs_f64());
        }
    }
}

impl ChannelPool {
    /// The most recently used idle connection that is still usable. Closes the dead ones.
    fn take_idle(&self) -> Option<FramedConnection> {
        let now = clock::now();
        let mut idle = self.idle.lock();
        while let Some(IdleConnection { mut frames, since }) = idle.pop() {
            if now.saturating_duration_since(since) > POOL_IDLE_MAX {
                // All below it idled even longer.
                idle.clear();
                return None;
            }
            if frames.is_alive() {
                return Some(frames);
            }
        }
        None
    }

    /// Keeps a connection for the next call. Bounded by the slots: a connection is put back before its slot is free.
    pub(super) fn put_back(&self, frames: FramedConnection) {
        // Bytes behind the answer belong to no call: the two sides are out of step.
        if frames.has_unread() {
            return;
        }
        let since = clock::now();
        let mut idle = self.idle.lock();
        idle.retain(|old| since.saturating_duration_since(old.since) <= POOL_IDLE_MAX);
        idle.push(IdleConnection { frames, since });
    }
}

/// A span in nanoseconds; 584 years is for ever.
fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

impl Transport for TcpTransport {
    fn call<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(self.measured_call(peer, channel, request, deadline, std::future::pending()))
    }

    fn call_until<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
        abandoned: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(self.measured_call(peer, channel, request, deadline, abandoned))
    }

    fn ask_anybody<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        match self.tls.clone() {
            Some(tls) => Box::pin(self.ask_once(tls, peer, channel, request, deadline)),
            None => self.call(peer, channel, request, deadline),
        }
    }

    fn knows_names(&self) -> bool {
        self.tls.is_some()
    }

    fn has_pipes(&self) -> bool {
        true
    }

    fn pipe<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Box<dyn Pipe>, CallError>> {
        Box::pin(async move { Ok(Box::new(self.open_pipe(peer, channel, deadline).await?) as Box<dyn Pipe>) })
    }

    fn rtt(&self, peer: &str) -> Option<Duration> {
        Self::rtt(self, peer)
    }

    fn last_ok(&self, peer: &str) -> Option<Instant> {
        Self::last_ok(self, peer)
    }

    fn expect(&self, members: HashMap<String, String>) {
        *self.expected.write() = members;
    }
}
