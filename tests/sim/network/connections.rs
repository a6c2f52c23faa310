//! A model of the TCP transport's connections, for directed runs. Seeds leave it off.
//!
//! Each peer and channel has a pool. A new connection takes two round trips and an intact link, and the next call
//! continues an attempt that a call has abandoned. A call that ends without a response closes its connection. A
//! firewall can make all connections *old*, and each then breaks when it is next used.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate::internals::clock::{self, Instant};
use quorate::internals::transport::tcp::CONNECTIONS_PER_CHANNEL_MAX;
use quorate::internals::transport::{BoxFuture, CallError, Channel, Names, Pipe, Transport};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, sleep_until, timeout_at};

use super::names::{self, NameServer};
use super::{Line, MachineIndex, address, place_of};

/// As in the TCP transport.
const FORWARD_CONNECTIONS_MAX: usize = 32;

/// The interval at which a connect is repeated.
const REDIAL: Duration = Duration::from_millis(100);

/// What the network shares with the pools of all machines.
#[derive(Default)]
pub(super) struct Conditions {
    /// The round trip of a connect; `None` while the model is off.
    pub(super) round_trip: Option<Duration>,
    /// The callers that can't connect to a machine.
    pub(super) unconnectable: BTreeSet<(MachineIndex, MachineIndex)>,
    /// How many times a firewall has invalidated all open connections.
    pub(super) epoch: u64,
    /// `None` if addresses need no lookup.
    pub(super) name_server: Option<NameServer>,
}

#[derive(Clone, Copy)]
struct Connection {
    to: MachineIndex,
    epoch: u64,
    established_at: Instant,
}

struct Pool {
    slots: Arc<Semaphore>,
    /// The idle connections. The last one is used next.
    idle: Mutex<Vec<Connection>>,
    epoch: Mutex<u64>,
}

/// A connection that a call or a pipe has taken. It returns to its pool unless a response is outstanding.
struct Taken {
    pool: Arc<Pool>,
    connection: Connection,
    outstanding: usize,
    _slot: OwnedSemaphorePermit,
}

impl Drop for Taken {
    fn drop(&mut self) {
        if self.outstanding == 0 {
            let (mut idle, now) = (self.pool.idle.lock(), clock::now());
            idle.push(self.connection);
            idle.sort_by_key(|connection| connection.established_at <= now);
        }
    }
}

/// The transport of one process.
pub(super) struct PooledLine {
    line: Line,
    pools: Mutex<BTreeMap<(String, Channel), Arc<Pool>>>,
    routing: Arc<Routing>,
}

struct Routing {
    names: Names,
    is_misdirected: OnceLock<fn(&[u8]) -> bool>,
}

impl Routing {
    /// Notes a response on a connection. One from another node counts as outstanding, which closes the connection.
    fn received(&self, peer: &str, taken: &mut Taken, response: &[u8]) {
        if self.is_misdirected.get().is_some_and(|is_misdirected| is_misdirected(response)) {
            self.names.demote(host_of(peer), names::ip_of(taken.connection.to));
        } else {
            taken.outstanding -= 1;
        }
    }
}

fn host_of(peer: &str) -> &str {
    peer.trim_end_matches(":1")
}

/// The address of the machine that a connection has reached.
fn reached(peer: &str, taken: Option<&Taken>) -> String {
    taken.map_or_else(|| peer.to_owned(), |taken| address(taken.connection.to))
}

impl PooledLine {
    pub(super) fn new(line: Line) -> Self {
        let names = names::resolver(line.outbox.conditions.clone());
        Self { line, pools: Mutex::default(), routing: Arc::new(Routing { names, is_misdirected: OnceLock::new() }) }
    }

    /// Waits until a machine with the peer's name can be reached, and returns it.
    async fn connect(&self, peer: &str, named: MachineIndex, round_trip: Duration) -> std::io::Result<MachineIndex> {
        let conditions = &self.line.outbox.conditions;
        let reach = |to| async move {
            while conditions.lock().unconnectable.contains(&(self.line.from, to)) {
                sleep(REDIAL.max(round_trip * 2)).await;
            }
            Ok(to)
        };
        if conditions.lock().name_server.is_none() {
            return reach(named).await;
        }
        Ok(self.routing.names.connect_to_peer(host_of(peer), 1, |address| reach(names::place_at(address))).await?.0)
    }

    fn pool(&self, peer: &str, channel: Channel) -> Arc<Pool> {
        let new = || {
            let limit = if channel == Channel::Forward { FORWARD_CONNECTIONS_MAX } else { CONNECTIONS_PER_CHANNEL_MAX };
            let slots = Arc::new(Semaphore::new(limit));
            Arc::new(Pool {
                slots,
                idle: Mutex::default(),
                epoch: Mutex::new(self.line.outbox.conditions.lock().epoch),
            })
        };
        self.pools.lock().entry((peer.to_owned(), channel)).or_insert_with(new).clone()
    }

    /// A connection, or `None` while the model is off.
    async fn take(
        &self,
        peer: &str,
        channel: Channel,
        is_fresh: bool,
        by: Instant,
    ) -> Result<Option<Taken>, CallError> {
        let conditions = &self.line.outbox.conditions;
        let (Some(round_trip), Some(to)) = (conditions.lock().round_trip, place_of(peer)) else { return Ok(None) };
        let pool = self.pool(peer, channel);
        let connected = async {
            let _slot = pool.slots.clone().acquire_owned().await.expect("it is never closed");
            let epoch = conditions.lock().epoch;
            if std::mem::replace(&mut *pool.epoch.lock(), epoch) < epoch {
                // Assume the worst case: the pool also holds a spare connection from before the firewall reset.
                pool.idle.lock().push(Connection { to, epoch: 0, established_at: clock::now() });
            }
            let idle = if is_fresh { None } else { pool.idle.lock().pop() };
            let to = if idle.is_none() { self.connect(peer, to, round_trip).await? } else { to };
            let new = Connection { to, epoch, established_at: clock::now() + round_trip * 2 };
            let taken = Taken { pool: pool.clone(), connection: idle.unwrap_or(new), outstanding: 0, _slot };
            if taken.connection.established_at > clock::now() {
                sleep_until(taken.connection.established_at).await;
            }
            std::io::Result::Ok(taken)
        };
        let unreachable = |reason: String| CallError::Unreachable { peer: peer.to_owned(), reason };
        let taken = timeout_at(by, connected).await.map_err(|_| unreachable("no connection by the deadline".into()))?;
        let mut taken = taken.map_err(|error| unreachable(error.to_string()))?;
        if taken.connection.epoch < conditions.lock().epoch {
            taken.outstanding = 1;
            return Err(CallError::NoAnswer { peer: peer.to_owned(), reason: "a firewall reset it".into() });
        }
        Ok(Some(taken))
    }

    async fn exchange(
        &self,
        peer: &str,
        channel: Channel,
        is_fresh: bool,
        request: Bytes,
        by: Instant,
    ) -> Result<Bytes, CallError> {
        let mut taken = self.take(peer, channel, is_fresh, by).await?;
        taken.iter_mut().for_each(|taken| taken.outstanding = 1);
        let response = self.line.call(&reached(peer, taken.as_ref()), channel, request, by).await?;
        taken.iter_mut().for_each(|taken| self.routing.received(peer, taken, &response));
        Ok(response)
    }

    async fn open(
        &self,
        peer: &str,
        channel: Channel,
        is_fresh: bool,
        by: Instant,
    ) -> Result<Box<dyn Pipe>, CallError> {
        let taken = self.take(peer, channel, is_fresh, by).await?;
        let pipe = self.line.pipe(&reached(peer, taken.as_ref()), channel, by).await?;
        Ok(match taken {
            Some(mut taken) => {
                // A fresh pipe closes its connection.
                taken.outstanding = usize::from(is_fresh);
                Box::new(PooledPipe { pipe, taken, peer: peer.to_owned(), routing: self.routing.clone() })
            }
            None => pipe,
        })
    }
}

impl Transport for PooledLine {
    fn call<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        by: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(self.exchange(peer, channel, false, request, by))
    }

    fn call_fresh<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        by: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(self.exchange(peer, channel, true, request, by))
    }

    fn ask_anybody<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        by: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        if self.line.outbox.conditions.lock().name_server.is_none() {
            return self.call(peer, channel, request, by);
        }
        Box::pin(async move {
            let mut taken = self.take(peer, channel, true, by).await?;
            // Its connection is closed.
            taken.iter_mut().for_each(|taken| taken.outstanding = 1);
            self.line.call(&reached(peer, taken.as_ref()), channel, request, by).await
        })
    }

    fn close_misdirected(&self, is_misdirected: fn(&[u8]) -> bool) {
        self.routing.is_misdirected.get_or_init(|| is_misdirected);
    }

    fn has_pipes(&self) -> bool {
        true
    }

    fn pipe<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        by: Instant,
    ) -> BoxFuture<'a, Result<Box<dyn Pipe>, CallError>> {
        Box::pin(self.open(peer, channel, false, by))
    }

    fn pipe_fresh<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        by: Instant,
    ) -> BoxFuture<'a, Result<Box<dyn Pipe>, CallError>> {
        Box::pin(self.open(peer, channel, true, by))
    }
}

struct PooledPipe {
    pipe: Box<dyn Pipe>,
    taken: Taken,
    peer: String,
    routing: Arc<Routing>,
}

impl Pipe for PooledPipe {
    fn send<'a>(&'a mut self, request: Bytes, deadline: Instant) -> BoxFuture<'a, Result<(), CallError>> {
        self.taken.outstanding += 1;
        self.pipe.send(request, deadline)
    }

    fn answer<'a>(&'a mut self, deadline: Instant) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            let response = self.pipe.answer(deadline).await?;
            self.routing.received(&self.peer, &mut self.taken, &response);
            Ok(response)
        })
    }
}
