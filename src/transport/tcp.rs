//! The RPC client for other members, over pooled TCP connections.
//!
//! Each peer has up to [`CONNECTIONS_PER_CHANNEL_MAX`] connections per [`Channel`]. A call returns its connection to
//! the pool only after the whole response has arrived, so no later call can read that response. A call that times out
//! or is dropped closes its connection.
//!
//! Connecting takes two round trips. If a call times out before that, the next call continues the attempt. If it times
//! out just after, the next call discards the late response and uses the connection (`FirstResponse`). Otherwise calls
//! with short deadlines could never reach a distant peer.
//!
//! A firewall can drop old connections, which shows only when they are used. So once a connection breaks, the idle
//! ones to that peer are closed too. After two timeouts in a row without any response from the peer, calls use new
//! connections until it responds. A timeout closes other connections only on [`Channel::Forward`], where each dead one
//! would cost a client's whole timeout: those of its pool that were idle throughout a long call.
//!
//! [`CallError::Unreachable`] means that no byte of the request was sent. After the first byte, the result is a
//! response or [`CallError::NoAnswer`]. Nothing is retried. With TLS, the peer's certificate must name the member
//! expected at that address. Without it, only the response shows that another node was reached. That connection is
//! closed.
//!
//! A peer that runs a release before 0.4.0 is unreachable, except for [`Transport::ask_anybody`].

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, ThreadId};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::time::timeout_at;

use super::dial::{Dialer, OutdatedPeers, PeerTls, demote};
use super::frames::{FramedConnection, WriteError};
use super::metrics::{RoundTripGauge, TransportMetrics};
use super::pipe::TcpPipe;
use super::pool::{ChannelPool, Connection, FirstResponse, receive};
use super::{ABANDONED, BoxFuture, CallError, Channel, FRAME_BYTES_MAX, Pipe, Transport};
use crate::clock::{self, Instant};
use crate::net::names::Names;
use crate::tls::NodeTls;

/// The most connections to one peer for one channel, in use or idle. Further calls wait for a free one.
pub const CONNECTIONS_PER_CHANNEL_MAX: usize = 8;

/// The limit for [`Channel::Forward`] instead. Each of its calls lasts two round trips, and a write must not wait for one.
pub(crate) const FORWARD_CONNECTIONS_MAX: usize = 32;

/// The most peers whose connections and metrics are kept. Beyond that, the one that was silent longest is dropped.
pub const PEERS_MAX: usize = 256;

/// Time to open a connection, hello included, unless set otherwise.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The connect timeout covers at least this many round trips. TCP, TLS and the hello take three or four.
const CONNECT_ROUND_TRIPS: u32 = 6;

/// A forwarded call that times out sooner says nothing about other connections: its client has chosen that timeout.
pub(super) const FORWARD_SILENCE_MIN: Duration = Duration::from_millis(700);

/// The least time after which a TCP connect is repeated.
const REDIAL_MIN: Duration = Duration::from_millis(100);

/// The newest sample has a weight of 1/8 in the smoothed round-trip time, as in TCP (RFC 6298 §2).
const RTT_SMOOTHING: u64 = 8;

/// The members' transport. Cheap to share behind an `Arc`.
#[derive(Debug)]
pub struct TcpTransport {
    peers: RwLock<HashMap<String, Arc<Peer>>>,
    /// Overrides the default connect timeout.
    connect_timeout: Option<Duration>,
    /// The round-trip time that the operator has configured.
    configured_rtt: Duration,
    source_ip: Option<IpAddr>,
    uses_socket_files: bool,
    reserved_thread: Option<ThreadId>,
    tls: Option<NodeTls>,
    /// The member name that is expected at each address.
    expected: RwLock<HashMap<String, String>>,
    outdated: OutdatedPeers,
    routing: Arc<Routing>,
    metrics: TransportMetrics,
    /// The origin of the timestamps in `Peer`.
    epoch: Instant,
}

/// How the addresses of peers are found, and how a wrong one is recognized.
#[derive(Debug)]
struct Routing {
    names: Names,
    is_misdirected: OnceLock<fn(&[u8]) -> bool>,
}

/// The connection pools and statistics of one peer.
#[derive(Debug)]
pub(super) struct Peer {
    routing: Arc<Routing>,
    /// Two sets of per-channel pools. The second is for `reserved_thread`, and the first for all other threads.
    pools: [[ChannelPool; Channel::ALL.len()]; 2],
    reserved_thread: Option<ThreadId>,
    /// Smoothed heartbeat round trip in nanoseconds; 0 until the first.
    rtt_nanos: AtomicU64,
    /// When the last answer came, in nanoseconds since the transport's epoch; 0 if none did.
    last_ok_nanos: AtomicU64,
    round_trip: RoundTripGauge,
    silence: Mutex<Silence>,
}

/// The calls to a peer that ended without a response, since its last response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Silence {
    None,
    /// One call ended without a response, at this time.
    Once(Instant),
    /// Another call, sent after the first had ended, also got no response.
    Repeated,
}

/// One call. If it is dropped between its request and its response, it counts towards the peer's [`Silence`].
struct Call<'a> {
    peer: &'a Peer,
    address: &'a str,
    channel: Channel,
    connection: Connection,
    /// When sending began. From then on, the peer may have seen the request.
    sent: Option<Instant>,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let Some(sent) = self.sent else { return };
        let mut silence = self.peer.silence.lock();
        *silence = match *silence {
            Silence::None => Silence::Once(clock::now()),
            Silence::Once(ended) if ended <= sent => Silence::Repeated,
            unchanged => unchanged,
        };
    }
}

/// Why an exchange failed, and whether the peer may have seen the request.
enum ExchangeError {
    NotSent(String),
    Sent(String),
}

impl TcpTransport {
    /// A transport without connections, which counts in `metrics`.
    pub fn new(metrics: TransportMetrics) -> Self {
        Self {
            peers: RwLock::default(),
            connect_timeout: None,
            configured_rtt: Duration::ZERO,
            reserved_thread: None,
            source_ip: None,
            uses_socket_files: false,
            tls: None,
            expected: RwLock::default(),
            outdated: OutdatedPeers::default(),
            routing: Arc::new(Routing { names: Names::system().clone(), is_misdirected: OnceLock::new() }),
            metrics,
            epoch: clock::now(),
        }
    }

    /// Encrypts all connections, if `tls` is set.
    pub(crate) fn with_tls(mut self, tls: Option<NodeTls>) -> Self {
        self.tls = tls.filter(NodeTls::secures_peers);
        self
    }

    /// Sets how long opening a connection may take, hello included; 3 s by default, 6 s with TLS. A call's deadline
    /// still bounds it.
    #[cfg(test)]
    pub(super) fn with_connect_timeout(mut self, connect_timeout: Duration) -> Self {
        self.connect_timeout = Some(connect_timeout);
        self
    }

    /// Extends the default connect timeout, if it is too short for this round-trip time.
    pub(crate) fn with_rtt(mut self, rtt: Duration) -> Self {
        self.configured_rtt = rtt;
        self
    }

    /// Connects from this local address, which a peer may compare with this node's certificate.
    pub(crate) fn with_source_ip(mut self, source_ip: Option<IpAddr>) -> Self {
        self.source_ip = source_ip;
        self
    }

    /// Takes each address as the path of a Unix socket.
    pub(crate) fn with_socket_files(mut self, uses_socket_files: bool) -> Self {
        self.uses_socket_files = uses_socket_files;
        self
    }

    /// Gives the calls of one thread, Raft's, connections of their own. No other work can then hold them. They also
    /// stay registered with that thread's runtime, so they are served while another runtime is blocked.
    pub(crate) fn with_reserved_thread(mut self, thread: ThreadId) -> Self {
        self.reserved_thread = Some(thread);
        self
    }

    #[cfg(test)]
    pub(super) fn with_names(mut self, names: Names) -> Self {
        self.routing = Arc::new(Routing { names, is_misdirected: OnceLock::new() });
        self
    }

    pub(super) fn connect_timeout(&self) -> Duration {
        // TLS takes round trips of its own.
        let usual = CONNECT_TIMEOUT * if self.tls.is_some() { 2 } else { 1 };
        self.connect_timeout.unwrap_or(usual.max(self.configured_rtt * CONNECT_ROUND_TRIPS))
    }

    fn dialer(&self, address: &str, channel: Channel, tls: Option<PeerTls>) -> Dialer {
        let redial = REDIAL_MIN.max(self.rtt(address).unwrap_or(self.configured_rtt) * 2);
        Dialer {
            names: self.routing.names.clone(),
            address: address.to_owned(),
            channel,
            tls,
            limit: self.connect_timeout(),
            redial,
            source_ip: self.source_ip,
            is_socket_file: self.uses_socket_files,
            outdated: None,
        }
    }

    /// A dialer that expects the member which is known at that address.
    fn member_dialer(&self, address: &str, channel: Channel) -> Dialer {
        let tls = self.tls.clone().map(|tls| (tls, self.expected.read().get(address).cloned()));
        Dialer { outdated: Some(Arc::clone(&self.outdated)), ..self.dialer(address, channel, tls) }
    }

    #[cfg(test)]
    pub(super) fn forget(&self, peer: &str) {
        self.remove_peer(&mut self.peers.write(), peer);
    }

    /// Closes the idle connections to a peer and drops its metrics.
    fn remove_peer(&self, peers: &mut HashMap<String, Arc<Peer>>, address: &str) {
        if let Some(peer) = peers.remove(address) {
            peer.round_trip.detach();
        }
        self.metrics.forget(address);
    }

    /// The number of tracked peers.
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
                self.remove_peer(&mut peers, &silent);
            }
        }
        let peer = Arc::new(Peer::new(address, &self.metrics, self.reserved_thread, Arc::clone(&self.routing)));
        peers.insert(address.to_owned(), Arc::clone(&peer));
        peer
    }

    /// Makes one call and records its metrics.
    async fn measured_call(
        &self,
        (address, channel, connection): (&str, Channel, Connection),
        request: Bytes,
        deadline: Instant,
        abandoned: impl Future<Output = ()>,
    ) -> Result<Bytes, CallError> {
        let peer = self.peer(address);
        let pool = peer.pool(channel);
        let started = clock::now();
        let mut call = Call { peer: &peer, address, channel, connection, sent: None };
        let result = tokio::select! {
            biased;
            result = self.bounded_call(&mut call, &request, started, deadline) => Some(result),
            () = abandoned => None,
        };
        let result = result.unwrap_or_else(|| match call.sent {
            Some(_) => Err(ExchangeError::Sent(ABANDONED.to_owned()).of(address)),
            None => Err(ExchangeError::NotSent(ABANDONED.to_owned()).of(address)),
        });
        match &result {
            Ok(answer) => {
                let ended = clock::now();
                peer.answered(channel, ended - call.sent.take().unwrap_or(started), ended - self.epoch);
                pool.metrics.answered(request.len(), answer.len(), (ended - started).as_secs_f64());
            }
            Err(error) => pool.metrics.failed(error),
        }
        result
    }

    /// Makes one call, which ends by `deadline`.
    async fn bounded_call(
        &self,
        call: &mut Call<'_>,
        request: &[u8],
        started: Instant,
        deadline: Instant,
    ) -> Result<Bytes, CallError> {
        if request.len() > FRAME_BYTES_MAX {
            return Err(CallError::TooLarge { bytes: request.len(), limit: FRAME_BYTES_MAX });
        }
        // `timeout_at` polls its future before it checks the clock, and would send a call whose deadline has passed.
        let failure = if deadline <= started {
            ExchangeError::NotSent("its deadline had passed before it was sent".to_owned())
        } else {
            match timeout_at(deadline, self.exchange(call, request)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(failure)) => failure,
                Err(_elapsed) if call.sent.is_some() => {
                    let silence_min = FORWARD_SILENCE_MIN.max(self.configured_rtt * CONNECT_ROUND_TRIPS);
                    if call.channel == Channel::Forward && call.sent.is_some_and(|sent| sent.elapsed() >= silence_min) {
                        call.peer.pool(call.channel).close_idle_since(started);
                    }
                    ExchangeError::Sent("the deadline passed".to_owned())
                }
                Err(_elapsed) => ExchangeError::NotSent("no connection by the deadline".to_owned()),
            }
        };
        Err(failure.of(call.address))
    }

    /// Sends a request and reads its response.
    async fn exchange(&self, call: &mut Call<'_>, request: &[u8]) -> Result<Bytes, ExchangeError> {
        let peer = call.peer;
        let pool = call.peer.pool(call.channel);
        let Ok(_slot) = pool.slots.acquire().await else {
            return Err(ExchangeError::NotSent("the transport is closed".to_owned()));
        };
        let mut idle = peer.take_idle(call.channel, call.connection);
        let dialer = || self.member_dialer(call.address, call.channel);
        let broken = |reason: String| {
            peer.close_idle();
            ExchangeError::Sent(reason)
        };
        let (frames, pooled) = loop {
            let pooled = idle.is_some();
            let mut frames = match idle.take() {
                Some(frames) => frames,
                None => pool.connect(dialer(), call.connection).await.map_err(ExchangeError::NotSent)?,
            };
            call.sent = Some(clock::now());
            match frames.write(request).await {
                Ok(()) => break (frames, pooled),
                // The idle connection was dead. Nothing was sent, so the call can use a new connection.
                Err(WriteError { nothing_sent: true, .. }) if pooled => call.sent = None,
                Err(WriteError { nothing_sent: true, source }) => {
                    return Err(ExchangeError::NotSent(source.to_string()));
                }
                Err(WriteError { nothing_sent: false, source }) => return Err(broken(source.to_string())),
            }
        };
        // Only these channels have deadlines of a few round trips, and their responses are small.
        let (frames, response) = if !pooled && matches!(call.channel, Channel::Heartbeat | Channel::Control) {
            Box::pin(FirstResponse::wait(pool, frames, dialer())).await
        } else {
            receive(frames).await
        };
        let response = response.map_err(broken)?;
        if !peer.is_misdirected(call.address, &frames, &response) {
            pool.put_back(frames);
        }
        Ok(response)
    }

    /// Calls any member at an address, on a separate connection.
    async fn ask_once(
        &self,
        address: &str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, CallError> {
        let tls = self.tls.clone().map(|tls| (tls, None));
        let opened = timeout_at(deadline, self.dialer(address, channel, tls).open());
        let opened = opened.await.unwrap_or_else(|_elapsed| Err("no connection by the deadline".to_owned()));
        let mut frames = opened.map_err(|reason| ExchangeError::NotSent(reason).of(address))?;
        let answer = timeout_at(deadline, frames.exchange(&request)).await;
        let answer = answer.unwrap_or_else(|_elapsed| Err("the deadline passed".to_owned()));
        answer.map_err(|reason| ExchangeError::Sent(reason).of(address))
    }

    /// Opens a connection for pipelining.
    async fn open_pipe(
        &self,
        (address, channel, connection): (&str, Channel, Connection),
        deadline: Instant,
    ) -> Result<Box<dyn Pipe>, CallError> {
        let peer = self.peer(address);
        let pool = peer.pool(channel);
        let opened = async {
            let slot = Arc::clone(&pool.slots).acquire_owned().await.map_err(|error| error.to_string())?;
            let frames = match peer.take_idle(channel, connection) {
                Some(frames) => frames,
                None => pool.connect(self.member_dialer(address, channel), connection).await?,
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
        Ok(Box::new(TcpPipe::new(Arc::clone(&peer), (address, channel, connection), frames, slot, self.epoch)))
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

impl Peer {
    fn new(
        address: &str,
        metrics: &TransportMetrics,
        reserved_thread: Option<ThreadId>,
        routing: Arc<Routing>,
    ) -> Self {
        let limit =
            |channel| if channel == Channel::Forward { FORWARD_CONNECTIONS_MAX } else { CONNECTIONS_PER_CHANNEL_MAX };
        let pool = |channel| ChannelPool::new(channel, limit(channel), metrics.pool(address, channel));
        Self {
            routing,
            pools: [Channel::ALL.map(pool), Channel::ALL.map(pool)],
            reserved_thread,
            rtt_nanos: AtomicU64::new(0),
            last_ok_nanos: AtomicU64::new(0),
            round_trip: metrics.round_trip(address),
            silence: Mutex::new(Silence::None),
        }
    }

    /// The calling thread's connections for one channel.
    pub(super) fn pool(&self, channel: Channel) -> &ChannelPool {
        &self.own_pools()[channel.index()]
    }

    fn own_pools(&self) -> &[ChannelPool] {
        let is_reserved = self.reserved_thread.is_some_and(|reserved| reserved == thread::current().id());
        &self.pools[usize::from(is_reserved)]
    }

    /// An idle connection, unless the call needs a new one.
    fn take_idle(&self, channel: Channel, connection: Connection) -> Option<FramedConnection> {
        let may_reuse = connection == Connection::Any && *self.silence.lock() != Silence::Repeated;
        may_reuse.then(|| self.pool(channel).take_idle()).flatten()
    }

    /// Closes the calling thread's idle connections of all channels, after one has broken. The other set of pools is
    /// kept: a peer also closes a connection on an unknown query, which must not cost Raft its connections.
    pub(super) fn close_idle(&self) {
        self.own_pools().iter().for_each(ChannelPool::close_idle);
    }

    /// Whether a response came from another node. The next connection then tries the name's other addresses first.
    pub(super) fn is_misdirected(&self, address: &str, frames: &FramedConnection, response: &[u8]) -> bool {
        let is_misdirected = self.routing.is_misdirected.get().is_some_and(|test| test(response));
        if is_misdirected {
            demote(&self.routing.names, address, frames.peer_addr());
        }
        is_misdirected
    }

    /// Records the time of a response and, for a heartbeat, its round trip. Concurrent calls may lose a sample.
    pub(super) fn answered(&self, channel: Channel, took: Duration, at: Duration) {
        *self.silence.lock() = Silence::None;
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

/// A duration in nanoseconds, saturating at 584 years.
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
        Box::pin(self.measured_call((peer, channel, Connection::Any), request, deadline, std::future::pending()))
    }

    fn call_fresh<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(self.measured_call((peer, channel, Connection::Fresh), request, deadline, std::future::pending()))
    }

    fn call_until<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
        abandoned: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(self.measured_call((peer, channel, Connection::Any), request, deadline, abandoned))
    }

    fn ask_anybody<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        // Without a name, a pooled connection leads where a new one would.
        let uses_pool = self.tls.is_none() && peer.parse::<SocketAddr>().is_ok();
        Box::pin(async move {
            if uses_pool {
                match self.call(peer, channel, request.clone(), deadline).await {
                    Err(CallError::Unreachable { .. }) if self.is_outdated(peer) => {}
                    result => return result,
                }
            }
            self.ask_once(peer, channel, request, deadline).await
        })
    }

    fn check_release<'a>(&'a self, peer: &'a str, deadline: Instant) -> BoxFuture<'a, bool> {
        let opening = timeout_at(deadline, self.member_dialer(peer, Channel::Control).open());
        Box::pin(async move { matches!(opening.await, Ok(Ok(_))) })
    }

    fn is_outdated(&self, peer: &str) -> bool {
        self.outdated.lock().contains(peer)
    }

    fn knows_names(&self) -> bool {
        self.tls.as_ref().is_some_and(NodeTls::knows_names)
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
        Box::pin(self.open_pipe((peer, channel, Connection::Any), deadline))
    }

    fn pipe_fresh<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Box<dyn Pipe>, CallError>> {
        Box::pin(self.open_pipe((peer, channel, Connection::Fresh), deadline))
    }

    /// That of heartbeats, smoothed. It includes the peer's processing time, but not the time to connect.
    fn rtt(&self, peer: &str) -> Option<Duration> {
        let nanos = self.peers.read().get(peer)?.rtt_nanos.load(Ordering::Relaxed);
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }

    fn last_ok(&self, peer: &str) -> Option<Instant> {
        let nanos = self.peers.read().get(peer)?.last_ok_nanos.load(Ordering::Relaxed);
        (nanos > 0).then(|| self.epoch + Duration::from_nanos(nanos))
    }

    fn expect(&self, members: HashMap<String, String>) {
        *self.expected.write() = members;
    }

    fn close_misdirected(&self, is_misdirected: fn(&[u8]) -> bool) {
        self.routing.is_misdirected.get_or_init(|| is_misdirected);
    }
}
