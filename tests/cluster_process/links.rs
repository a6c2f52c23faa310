//! The network between members: a TCP relay in front of each member can delay, stall or cut links, also one way.
//!
//! All members call the same address, so the relay identifies a caller by the process that owns the socket.
//!
//! - Data arrives in order, after the link's delay. Opening a connection takes a round trip.
//! - Data on a cut link is held back and arrives after healing, as when a network drops packets.
//! - Packet loss stalls the connection, as in TCP.
//! - A severed connection closes at any byte.
//! - Bandwidth is not modelled.

use std::collections::HashMap;
use std::fs;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster_process::process::{Cluster, Settings, address};

/// The maximum number of chunks in flight per connection and direction.
const CHUNKS_MAX: usize = 4_096;

const CHUNK_BYTES_MAX: usize = 64 * 1024;

const PATH_MTU: usize = 1_400;

/// The current delay and faults of the network.
#[derive(Clone, Debug, Default)]
struct Conditions {
    /// Links that are cut, as (from, to): nothing gets through.
    links: Vec<(usize, usize)>,
    /// Connections that are cut both ways, as (caller, callee). Connections opened by the callee are unaffected.
    calls: Vec<(usize, usize)>,
    /// The pairs that can make no new connection, as (caller, callee).
    unconnectable: Vec<(usize, usize)>,
    /// The member whose packets above [`PATH_MTU`] are lost.
    wrong_mtu: Option<usize>,
    /// The one-way delay.
    delay: Duration,
    /// `(n, stall)`: every nth chunk in each direction of a connection is stalled, which also delays later chunks.
    stalls: Option<(usize, Duration)>,
}

impl Conditions {
    fn cuts(&self, link: (usize, usize), call: (usize, usize)) -> bool {
        self.links.contains(&link) || self.calls.contains(&call)
    }
}

/// Relays for all members.
pub(crate) struct Links {
    conditions: watch::Sender<Conditions>,
    /// The pair whose connections were severed last, as (caller, callee).
    severed: watch::Sender<(usize, usize)>,
    /// Process ids of the members, as they change.
    pids: Arc<Mutex<Vec<Option<u32>>>>,
    _relays: JoinSet<()>,
}

impl Links {
    /// Three nodes that serve and reach each other through relays.
    pub(crate) async fn start(settings: &Settings) -> (Cluster, Self) {
        Self::start_far(settings, 3, Duration::ZERO).await
    }

    /// Starts `nodes` nodes whose links have this one-way delay.
    pub(crate) async fn start_far(settings: &Settings, nodes: usize, delay: Duration) -> (Cluster, Self) {
        let (mut listeners, mut listen, mut advertised) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..nodes {
            let relay = TcpListener::bind(address()).await.unwrap();
            listen.push(address());
            advertised.push(relay.local_addr().unwrap().to_string());
            listeners.push(relay);
        }
        let mut cluster = Cluster::prepare_behind(settings, &listen, &advertised).await;
        let (conditions, watched) = watch::channel(Conditions { delay, ..Conditions::default() });
        let (severed, watched_severed) = watch::channel((usize::MAX, usize::MAX));
        let pids = Arc::new(Mutex::new(vec![None; listen.len()]));
        let mut relays = JoinSet::new();
        for (callee, (listener, target)) in listeners.into_iter().zip(listen).enumerate() {
            let faults = FaultReceivers { conditions: watched.clone(), severed: watched_severed.clone() };
            relays.spawn(relay(listener, target, callee, pids.clone(), faults));
        }
        let links = Self { conditions, severed, pids, _relays: relays };
        for node in &mut cluster.nodes {
            node.start();
        }
        links.know(&cluster);
        cluster.ready().await;
        (cluster, links)
    }

    /// Records the members' process ids. Call it after starting any member.
    pub(crate) fn know(&self, cluster: &Cluster) {
        *self.pids.lock().unwrap() = cluster.nodes.iter().map(crate::cluster_process::process::Member::pid).collect();
    }

    /// Cuts these links, as (from, to), and no others.
    pub(crate) fn cut(&self, links: &[(usize, usize)]) {
        self.conditions.send_modify(|conditions| (conditions.links, conditions.calls) = (links.to_vec(), Vec::new()));
    }

    /// Cuts exactly these connections, as (caller, callee). The caller gets no responses, but can still be called.
    pub(crate) fn cut_calls(&self, calls: &[(usize, usize)]) {
        self.conditions.send_modify(|conditions| (conditions.links, conditions.calls) = (Vec::new(), calls.to_vec()));
    }

    /// Blocks new connections, as (caller, callee). Keeps the open ones, as a stateful firewall does.
    pub(crate) fn block_new_connections(&self, calls: &[(usize, usize)]) {
        self.conditions.send_modify(|conditions| conditions.unconnectable = calls.to_vec());
    }

    /// Stalls each connection on which this member sends a large packet.
    pub(crate) fn drop_large_packets(&self, sender: usize) {
        self.conditions.send_modify(|conditions| conditions.wrong_mtu = Some(sender));
    }

    /// Cuts every link between two groups, both ways.
    pub(crate) fn part(&self, one: &[usize], other: &[usize]) {
        let pairs = one.iter().flat_map(|a| other.iter().flat_map(move |b| [(*a, *b), (*b, *a)]));
        self.cut(&pairs.collect::<Vec<_>>());
    }

    /// Closes the open connections from `caller` to `callee` in mid-stream. New connections still work.
    pub(crate) fn sever(&self, caller: usize, callee: usize) {
        self.severed.send_replace((caller, callee));
    }

    /// Cuts a node off all others, both ways.
    pub(crate) fn isolate(&self, node: usize, nodes: usize) {
        self.part(&[node], &(0..nodes).filter(|other| *other != node).collect::<Vec<_>>());
    }

    /// Simulates packet loss: one in `each` chunks stalls its connection for `stall`.
    pub(crate) fn lose(&self, each: usize, stall: Duration) {
        self.conditions.send_modify(|conditions| conditions.stalls = Some((each, stall)));
    }

    /// Ends all cuts and packet loss. The delay stays.
    pub(crate) fn heal(&self) {
        self.conditions
            .send_modify(|conditions| *conditions = Conditions { delay: conditions.delay, ..Conditions::default() });
    }
}

/// A relay's subscription to network faults.
#[derive(Clone)]
struct FaultReceivers {
    conditions: watch::Receiver<Conditions>,
    severed: watch::Receiver<(usize, usize)>,
}

impl FaultReceivers {
    /// Waits until the connections of this (caller, callee) pair are next severed.
    async fn severed(&mut self, call: (usize, usize)) {
        self.severed.mark_unchanged();
        while self.severed.changed().await.is_ok() {
            if *self.severed.borrow_and_update() == call {
                return;
            }
        }
    }
}

async fn relay(
    listener: TcpListener,
    target: String,
    callee: usize,
    pids: Arc<Mutex<Vec<Option<u32>>>>,
    faults: FaultReceivers,
) {
    let mut connections = JoinSet::new();
    while let Ok((inbound, from)) = listener.accept().await {
        let (target, mut faults, pids) = (target.clone(), faults.clone(), pids.lock().unwrap().clone());
        let conditions = faults.conditions.clone();
        connections.spawn(async move {
            let to = inbound.local_addr().unwrap();
            let asked_at = Instant::now();
            let caller = owner(from, to, pids).await;
            // The caller has exited, or is not a member.
            let Some(caller) = caller else { return };
            let (call, back) = ((caller, callee), (callee, caller));
            // A connection can be made only where both directions work, and takes a round trip.
            if !open(&mut conditions.clone(), call, call).await || !open(&mut conditions.clone(), back, call).await {
                return;
            }
            if conditions.clone().wait_for(|conditions| !conditions.unconnectable.contains(&call)).await.is_err() {
                return;
            }
            let round_trip = conditions.borrow().delay * 2;
            sleep_until(asked_at + round_trip).await;
            let Ok(outbound) = TcpStream::connect(target).await else { return };
            let (_, _) = (inbound.set_nodelay(true), outbound.set_nodelay(true));
            let ((in_read, in_write), (out_read, out_write)) = (inbound.into_split(), outbound.into_split());
            tokio::select! {
                () = pump(in_read, out_write, call, call, conditions.clone()) => {}
                () = pump(out_read, in_write, back, call, conditions) => {}
                () = faults.severed(call) => {}
            }
        });
    }
}

/// Waits until a link is open for a connection; false if the test is over.
async fn open(conditions: &mut watch::Receiver<Conditions>, link: (usize, usize), call: (usize, usize)) -> bool {
    conditions.wait_for(|conditions| !conditions.cuts(link, call)).await.is_ok()
}

/// Carries one direction of a connection.
async fn pump(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    link: (usize, usize),
    call: (usize, usize),
    mut conditions: watch::Receiver<Conditions>,
) {
    let (queue, mut in_flight) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let seen = conditions.clone();
    let reading = async move {
        let mut buffer = vec![0; CHUNK_BYTES_MAX];
        while let Ok(read @ 1..) = from.read(&mut buffer).await {
            let due = Instant::now() + seen.borrow().delay;
            if queue.send((due, buffer[..read].to_vec())).await.is_err() {
                break;
            }
        }
        drop(queue);
        std::future::pending::<()>().await;
    };
    let writing = async move {
        let mut count = 0;
        while let Some((due, chunk)) = in_flight.recv().await {
            sleep_until(due).await;
            count += 1;
            let stall = conditions.borrow().stalls.filter(|(each, _)| count % each == 0);
            if let Some((_, stall)) = stall {
                sleep(stall).await;
            }
            let fits = |conditions: &Conditions| chunk.len() <= PATH_MTU || conditions.wrong_mtu != Some(link.0);
            if conditions.wait_for(fits).await.is_err() {
                return;
            }
            if !open(&mut conditions, link, call).await || to.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = reading => {}
        () = writing => {}
    }
}

/// The inodes of the machine's open TCP sockets, by local and remote port.
type Sockets = HashMap<(u16, u16), u64>;

fn read_sockets() -> Sockets {
    // "sl local remote state tx:rx tr:when retrnsmt uid timeout inode", addresses in hexadecimal.
    let parse = |line: &str| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let mut port = || u16::from_str_radix(fields.next()?.rsplit_once(':')?.1, 16).ok();
        let ports = (port()?, port()?);
        Some((ports, fields.nth(6)?.parse().ok().filter(|inode| *inode != 0)?))
    };
    fs::read_to_string("/proc/net/tcp").unwrap_or_default().lines().filter_map(parse).collect()
}

/// The inode of a socket that exists already.
///
/// Reading the table takes milliseconds of CPU, so all waiting connections share one read. A member reconnects after
/// each late heartbeat: with a read for each connection, a busy machine would only get busier.
async fn inode(from: SocketAddr, to: SocketAddr) -> Option<u64> {
    static LATEST: tokio::sync::Mutex<Option<(Instant, Sockets)>> = tokio::sync::Mutex::const_new(None);
    let asked_at = Instant::now();
    let mut latest = LATEST.lock().await;
    if latest.as_ref().is_none_or(|(read_at, _)| *read_at <= asked_at) {
        *latest = Some((Instant::now(), spawn_blocking(read_sockets).await.ok()?));
    }
    latest.as_ref()?.1.get(&(from.port(), to.port())).copied()
}

/// Which member's process has the socket at the other end of a connection.
async fn owner(from: SocketAddr, to: SocketAddr, pids: Vec<Option<u32>>) -> Option<usize> {
    let wanted = format!("socket:[{}]", inode(from, to).await?);
    let has_socket = move |pid: &Option<u32>| {
        let Some(pid) = pid else { return false };
        let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        files.filter_map(|file| fs::read_link(file.path()).ok()).any(|target| target.to_string_lossy() == wanted)
    };
    spawn_blocking(move || pids.iter().position(has_socket)).await.ok()?
}
