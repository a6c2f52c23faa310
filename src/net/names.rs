//! Resolves host names for peers, stores, sinks and clients, so that a slow or failed name server stops none of them.
//!
//! A lookup outlives the connection attempt that started it, and all attempts share it. The last addresses of a name
//! serve while a lookup is slow or fails. The address that connected last is tried first.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use std::{fmt, io};

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::clock::{self, Instant};

/// After this time, a lookup counts as slow, and the last addresses are used.
const SLOW_LOOKUP: Duration = Duration::from_millis(250);

/// The head start of each address before the next one. This is the minimum that RFC 8305 recommends.
const ATTEMPT_DELAY: Duration = Duration::from_millis(100);

/// The most addresses of one name, and the most names, that are kept.
const ADDRESSES_MAX: usize = 16;
const NAMES_MAX: usize = 1_024;

/// Whether the caller verifies which server it has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Server {
    /// By TLS, or by the ids in peer messages. The last addresses of a deleted name are then safe to try.
    Verified,
    Unverified,
}

/// Why a lookup returned no address.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum LookupError {
    /// A name server reported that the name does not exist.
    NotFound(String),
    /// No name server responded.
    Failed(String),
}

/// Receives the result of a lookup. The ports of the addresses are ignored.
pub type LookupCallback = Box<dyn FnOnce(Result<Vec<SocketAddr>, LookupError>) + Send>;

/// Starts a lookup without waiting for it.
type StartLookup = dyn Fn(&str, LookupCallback) + Send + Sync;

/// The addresses of the host names that were used. Clones share them.
#[derive(Clone)]
pub struct Names {
    start_lookup: Arc<StartLookup>,
    records: Arc<Mutex<HashMap<String, NameRecord>>>,
}

#[derive(Default)]
struct NameRecord {
    /// The result of the last successful lookup, in the order in which they are tried.
    addresses: Vec<SocketAddr>,
    /// The errors since then. A timeout does not undo a deletion.
    error: Option<String>,
    is_deleted: bool,
    lookup: Option<Lookup>,
}

/// A lookup in progress.
#[derive(Clone)]
struct Lookup {
    slow_at: Instant,
    ended: CancellationToken,
}

impl fmt::Debug for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Names").finish_non_exhaustive()
    }
}

impl Names {
    /// Names that are resolved by `start_lookup` instead of the operating system.
    pub fn new(start_lookup: impl Fn(&str, LookupCallback) + Send + Sync + 'static) -> Self {
        Self { start_lookup: Arc::new(start_lookup), records: Arc::default() }
    }

    /// The names of this process, which the operating system resolves.
    pub(crate) fn system() -> &'static Self {
        static SYSTEM: LazyLock<Names> = LazyLock::new(|| Names::new(start_system_lookup));
        &SYSTEM
    }

    /// Waits for a lookup unless the host's addresses are known. Call it before a connect timeout starts.
    pub(crate) async fn prepare(&self, host: &str, server: Server) -> io::Result<()> {
        if host.parse::<IpAddr>().is_ok() || self.known(host, server).is_ok() {
            return Ok(());
        }
        self.resolve(host, server).await.map(drop)
    }

    /// The addresses of a host, with port 0. Waits for a slow lookup only if none is known.
    pub(crate) async fn resolve(&self, host: &str, server: Server) -> io::Result<Vec<SocketAddr>> {
        if let Ok(ip) = host.parse() {
            return Ok(vec![SocketAddr::new(ip, 0)]);
        }
        let lookup = self.join_lookup(host);
        let is_slow = timeout_at(lookup.slow_at, lookup.ended.cancelled()).await.is_err();
        if is_slow && self.known(host, server).is_err() {
            lookup.ended.cancelled().await;
        }
        self.known(host, server)
    }

    /// Connects to the address of a host that responds first.
    pub(crate) async fn connect(&self, host: &str, port: u16, server: Server) -> io::Result<TcpStream> {
        Ok(self.race(host, port, server, TcpStream::connect).await?.0)
    }

    /// Runs `connect` for the addresses of a peer side by side. Returns the first connection, and its address.
    ///
    /// # Errors
    /// The host has no known address, or all addresses have failed.
    pub async fn connect_to_peer<T, F: Future<Output = io::Result<T>>>(
        &self,
        host: &str,
        port: u16,
        connect: impl Fn(SocketAddr) -> F,
    ) -> io::Result<(T, SocketAddr)> {
        self.race(host, port, Server::Verified, connect).await
    }

    /// Like [`Self::connect_to_peer`], for any server.
    pub(crate) async fn race<T, F: Future<Output = io::Result<T>>>(
        &self,
        host: &str,
        port: u16,
        server: Server,
        connect: impl Fn(SocketAddr) -> F,
    ) -> io::Result<(T, SocketAddr)> {
        let mut waiting = self.resolve(host, server).await?.into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut last_error = no_address(host);
        loop {
            if let Some(mut address) = waiting.next() {
                address.set_port(port);
                let attempt = connect(address);
                attempts.push(async move { (attempt.await, address) });
            }
            tokio::select! {
                biased;
                ended = attempts.next() => match ended {
                    Some((Ok(connection), address)) => {
                        self.reorder(host, |known| known.ip() != address.ip());
                        return Ok((connection, address));
                    }
                    Some((Err(error), _)) => last_error = error,
                    None => return Err(last_error),
                },
                () = sleep(ATTEMPT_DELAY), if waiting.len() > 0 => {}
            }
        }
    }

    /// Makes an address of a host the last to be tried, because it led to another server.
    pub fn demote(&self, host: &str, ip: IpAddr) {
        self.reorder(host, |known| known.ip() == ip);
    }

    fn reorder(&self, host: &str, is_later: impl Fn(&SocketAddr) -> bool) {
        if let Some(record) = self.records.lock().get_mut(host) {
            record.addresses.sort_by_key(is_later);
        }
    }

    fn known(&self, host: &str, server: Server) -> io::Result<Vec<SocketAddr>> {
        let records = self.records.lock();
        let record = records.get(host).ok_or_else(|| no_address(host))?;
        if record.addresses.is_empty() || (record.is_deleted && server == Server::Unverified) {
            return Err(record.error.clone().map_or_else(|| no_address(host), io::Error::other));
        }
        Ok(record.addresses.clone())
    }

    /// The lookup in progress, or a new one.
    fn join_lookup(&self, host: &str) -> Lookup {
        let mut records = self.records.lock();
        if records.len() >= NAMES_MAX && !records.contains_key(host) {
            records.retain(|_, record| record.lookup.is_some());
        }
        let record = records.entry(host.to_owned()).or_default();
        if let Some(lookup) = &record.lookup {
            return lookup.clone();
        }
        let lookup = Lookup { slow_at: clock::now() + SLOW_LOOKUP, ended: CancellationToken::new() };
        record.lookup = Some(lookup.clone());
        drop(records);
        let records = Arc::clone(&self.records);
        let name = host.to_owned();
        (self.start_lookup)(host, Box::new(move |result| records.lock().entry(name).or_default().end_lookup(result)));
        lookup
    }
}

impl NameRecord {
    fn end_lookup(&mut self, result: Result<Vec<SocketAddr>, LookupError>) {
        match result {
            Ok(found) => {
                let mut addresses = alternate_families(found);
                // A stable sort, so new addresses follow the known ones in their own order.
                addresses.sort_by_key(|new| self.addresses.iter().position(|known| known == new).unwrap_or(usize::MAX));
                addresses.truncate(ADDRESSES_MAX);
                self.addresses = addresses;
                self.error = None;
                self.is_deleted = false;
            }
            Err(LookupError::NotFound(error)) => {
                self.error = Some(error);
                self.is_deleted = true;
            }
            Err(LookupError::Failed(error)) => self.error = Some(error),
        }
        if let Some(lookup) = self.lookup.take() {
            lookup.ended.cancel();
        }
    }
}

/// A firewall often drops a whole family, so IPv4 and IPv6 take turns (RFC 8305 §4).
fn alternate_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let mut counts = [0_usize; 2];
    let mut ranked = Vec::new();
    for address in addresses {
        let count = &mut counts[usize::from(address.is_ipv6())];
        ranked.push((*count, address));
        *count += 1;
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, address)| address).collect()
}

fn no_address(host: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{host} has no address"))
}

/// A lookup can't be cancelled, and a runtime waits for its blocking threads when it stops. So each has its own thread.
fn start_system_lookup(host: &str, callback: LookupCallback) {
    // Shared, so that the callback is still here if the thread does not start.
    let callback = Arc::new(Mutex::new(Some(callback)));
    let finish = move |result| callback.lock().take().map_or((), |callback| callback(result));
    let host = host.to_owned();
    let finish_on_thread = finish.clone();
    let thread = std::thread::Builder::new().name("lookup".into());
    if let Err(error) = thread.spawn(move || finish_on_thread(system_lookup(&host))) {
        finish(Err(LookupError::Failed(format!("can't start a thread to look up a name: {error}"))));
    }
}

fn system_lookup(host: &str) -> Result<Vec<SocketAddr>, LookupError> {
    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    match dns_lookup::getaddrinfo(Some(host), None, Some(hints)) {
        Ok(found) => Ok(found.flatten().map(|found| found.sockaddr).collect()),
        Err(error) if matches!(error.kind(), LookupErrorKind::NoName | LookupErrorKind::NoData) => {
            Err(LookupError::NotFound(io::Error::from(error).to_string()))
        }
        Err(error) => Err(LookupError::Failed(io::Error::from(error).to_string())),
    }
}

/// The parts of `HOST:PORT`. The host has no brackets.
pub(crate) fn split_address(address: &str) -> io::Result<(&str, u16)> {
    let parts =
        address.rsplit_once(':').and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse().ok()?)));
    parts.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, format!("{address} is not HOST:PORT")))
}
