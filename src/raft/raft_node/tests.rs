//! Test cluster of several Raft nodes in one process, with links that tests can cut, delay and hold.
//!
//! The tests check that a command gets a truthful result within its deadline, that a read sees earlier acknowledged
//! writes, that a lagging follower catches up from a snapshot, and that nothing hangs. They use real time, real stores
//! and the in-memory transport.

mod committed;
mod delayed_responses;
mod distance;
mod elections;
mod idle;
mod proposing;
mod quorum;
mod reading;
mod snapshots;
mod transfers;
mod write_buffer;

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::future::join_all;
use tempfile::TempDir;

use super::*;
use crate::raft::config::{RaftConfig, Timers};
use crate::raft::log_store::{LogConfig, LogStore};
use crate::raft::peer::address_book::AddressBook;
use crate::raft::peer::compression::MessageCompressor;
use crate::raft::peer::peers::Peers;
use crate::raft::proposer::ProposeError;
use crate::state::command::{Command, Operation};
use crate::state::{Outcome, Principal, Txn, TxnOp};
use crate::telemetry::Metrics;
use crate::transport::memory::Network;
use crate::transport::{BoxFuture, Channel, Transport};
use crate::types::{ClusterId, Key, LeaseId, Revision, WallTime};

const CLUSTER: ClusterId = ClusterId::new(7);

/// How long anything may take before a test fails.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The interval for polling a condition that has no notification.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Election timeouts above the defaults, so that a one-second stall of the test machine causes no election.
fn steady() -> Timers {
    let election_min = Duration::from_millis(1_500);
    let election_max = Duration::from_secs(3);
    Timers { election_min, election_max, ..Timers::default() }
}

/// Wraps a member's RPC handler. Counts incoming calls and their bytes, and can hold or drop the calls of one channel.
struct CallGate {
    inner: Arc<dyn PeerHandler>,
    /// The channel whose calls are held, and how many calls pass before that.
    held: latest_value::Sender<Option<(Channel, u64)>>,
    lost: latest_value::Sender<Option<Channel>>,
    calls: [AtomicU64; Channel::ALL.len()],
    bytes: [AtomicU64; Channel::ALL.len()],
}

impl CallGate {
    fn hold(&self, channel: Channel) {
        self.hold_after(channel, 0);
    }

    /// Holds the calls of a channel after the first `calls`, counted since the member started.
    fn hold_after(&self, channel: Channel, calls: u64) {
        self.held.send_replace(Some((channel, calls)));
    }

    /// Drops the calls of a channel, as if the connection broke.
    fn lose(&self, channel: Channel) {
        self.lost.send_replace(Some(channel));
    }

    fn release(&self) {
        self.held.send_replace(None);
        self.lost.send_replace(None);
    }

    fn calls(&self, channel: Channel) -> u64 {
        self.calls[usize::from(channel.code()) - 1].load(Ordering::SeqCst)
    }

    fn bytes(&self, channel: Channel) -> u64 {
        self.bytes[usize::from(channel.code()) - 1].load(Ordering::SeqCst)
    }
}

/// Whether this is a health probe, or only keeps a connection open. A gate ignores those.
fn is_periodic(channel: Channel, message: &[u8]) -> bool {
    use crate::raft::peer::messages::{Envelope, Form, HEAD_BYTES, Request, form};
    form(message) == Some(Form::Plain)
        && match postcard::from_bytes::<(Envelope, Request)>(&message[HEAD_BYTES..]) {
            Ok((_, Request::Health { .. })) => true,
            Ok((_, Request::LeadershipStatus)) => channel != Channel::Heartbeat,
            _ => false,
        }
}

impl PeerHandler for CallGate {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        if is_periodic(channel, &request) {
            return self.inner.handle(channel, request);
        }
        let before = self.calls[usize::from(channel.code()) - 1].fetch_add(1, Ordering::SeqCst);
        self.bytes[usize::from(channel.code()) - 1].fetch_add(request.len() as u64, Ordering::SeqCst);
        Box::pin(async move {
            let is_held =
                |held: &Option<(Channel, u64)>| held.is_some_and(|(which, first)| which == channel && before >= first);
            self.held.subscribe().wait_for(|held| !is_held(held)).await.ok()?;
            if *self.lost.borrow() == Some(channel) {
                return None;
            }
            self.inner.handle(channel, request).await
        })
    }
}

struct RunningMember {
    node: RaftNode,
    gate: Arc<CallGate>,
}

/// Members 1, 2, 3, … at the addresses `n1`, `n2`, `n3`, ….
struct Cluster {
    network: Network,
    dir: TempDir,
    timers: Timers,
    snapshot_log_bytes: u64,
    catchup_bytes_per_second: u64,
    members: BTreeMap<u64, RunningMember>,
}

fn address(id: u64) -> String {
    format!("n{id}")
}

/// Each member has its own zone, so that large messages are compressed.
fn member(id: u64) -> Member {
    Member { name: address(id), peer_addr: address(id), zone: address(id), ..Member::default() }
}

fn soon(millis: u64) -> Instant {
    clock::now() + Duration::from_millis(millis)
}

fn put(key: &str, value: impl Into<Bytes>) -> Command {
    let op = TxnOp::Put { key: Key::new(key.to_owned()).unwrap(), value: value.into(), lease: LeaseId::ZERO };
    let operation = Operation::Txn(Txn { success: vec![op], ..Txn::default() });
    Command { proposed_at: WallTime::ZERO, principal: Principal::Anonymous, request: None, operation }
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = clock::now() + TIMEOUT;
    while !holds() {
        assert!(clock::now() < deadline, "not within {TIMEOUT:?}: {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Starts all `futures` before any of their calls is handled: `gates` hold the channel until each was polled once.
async fn at_once<T>(
    gates: &[&CallGate],
    channel: Channel,
    futures: impl Iterator<Item = impl Future<Output = T>>,
) -> Vec<T> {
    gates.iter().for_each(|gate| gate.hold(channel));
    // Unconstrained, because Tokio's cooperative budget would make the task yield partway.
    let mut all = pin!(tokio::task::unconstrained(join_all(futures)));
    let begun = futures::poll!(&mut all);
    gates.iter().for_each(|gate| gate.release());
    match begun {
        std::task::Poll::Ready(done) => done,
        std::task::Poll::Pending => all.await,
    }
}

impl Cluster {
    async fn start(members: u64) -> Self {
        Self::start_with(members, u64::MAX).await
    }

    async fn start_with(count: u64, snapshot_log_bytes: u64) -> Self {
        Self::start_limited(count, snapshot_log_bytes, 50 * 1024 * 1024, steady()).await
    }

    /// Uses the default timers, for tests that wait for several election timeouts and tolerate extra elections.
    async fn start_quick(count: u64) -> Self {
        Self::start_limited(count, u64::MAX, 50 * 1024 * 1024, Timers::default()).await
    }

    async fn start_limited(count: u64, snapshot_log_bytes: u64, catchup_bytes_per_second: u64, timers: Timers) -> Self {
        let mut cluster = Self { snapshot_log_bytes, catchup_bytes_per_second, ..Self::empty(timers) };
        for id in 1..=count {
            cluster.open(id).await;
        }
        cluster.initialize().await;
        cluster.leader().await;
        cluster
    }

    fn empty(timers: Timers) -> Self {
        let network = Network::new();
        let dir = crate::test_support::files::store_dir().unwrap();
        let snapshot_log_bytes = u64::MAX;
        let catchup_bytes_per_second = 50 * 1024 * 1024;
        Self { network, dir, timers, snapshot_log_bytes, catchup_bytes_per_second, members: BTreeMap::new() }
    }

    fn fix_rtt(&self, id: u64, rtt: Duration) {
        self.node(id).0.node.peers.contacts.fix_rtt(rtt);
    }

    /// Bootstraps a cluster from the members that were opened.
    async fn initialize(&self) {
        let first = self.members.keys().map(|id| (NodeId::new(*id), member(*id))).collect();
        self.node(1).initialize(first).await.unwrap();
    }

    fn config(&self, id: u64) -> RaftConfig {
        RaftConfig {
            timers: self.timers,
            // The log is purged in whole chunks, so they must be smaller than the snapshot threshold.
            log: LogConfig {
                chunk_bytes: (self.snapshot_log_bytes / 4).min(LogConfig::default().chunk_bytes),
                ..LogConfig::default()
            },
            snapshot_log_bytes: self.snapshot_log_bytes,
            catchup_bytes_per_second: self.catchup_bytes_per_second,
            ..RaftConfig::small(&self.dir.path().join(address(id)))
        }
    }

    /// An RPC client that calls other members as member `me`.
    fn peers(&self, me: u64) -> Peers {
        Peers {
            witness: Default::default(),
            notices: Default::default(),
            contacts: Default::default(),
            transport: Arc::new(self.network.endpoint(&address(me))),
            cluster: CLUSTER,
            me: NodeId::new(me),
            book: AddressBook::default(),
            zone: address(me).into(),
            compressor: MessageCompressor::default(),
            clocks: Clocks::default(),
        }
    }

    async fn open(&mut self, id: u64) {
        self.open_as(id, self.config(id), Arc::new(self.network.endpoint(&address(id)))).await;
    }

    async fn open_as(&mut self, id: u64, config: RaftConfig, transport: Arc<dyn Transport>) {
        let identity = RaftIdentity { cluster: CLUSTER, me: NodeId::new(id), zone: address(id), transport };
        drop(LogStore::open(&config.data_dir.join("log"), config.log.clone()).unwrap());
        let node = RaftNode::open(None, &config, identity, &Metrics::new(), Fatal::default()).await.unwrap();
        // Nothing is archived here.
        node.retain_log_after(None);
        let gate = CallGate {
            inner: node.handler(),
            held: latest_value::Sender::new(None),
            lost: latest_value::Sender::new(None),
            calls: Default::default(),
            bytes: Default::default(),
        };
        let gate = Arc::new(gate);
        self.network.serve(&address(id), gate.clone());
        self.members.insert(id, RunningMember { node, gate });
        self.fix_rtt(id, Duration::ZERO);
    }

    async fn stop(&mut self, id: u64) {
        self.network.stop(&address(id));
        let member = self.members.remove(&id).unwrap();
        member.node.stop().await;
    }

    fn node(&self, id: u64) -> RaftNode {
        self.members[&id].node.clone()
    }

    fn gate(&self, id: u64) -> &CallGate {
        &self.members[&id].gate
    }

    /// The only leader that a quorum has confirmed lately.
    async fn leader(&self) -> u64 {
        self.leader_among(&self.members.keys().copied().collect::<Vec<_>>()).await
    }

    async fn leader_among(&self, ids: &[u64]) -> u64 {
        let mut found = None;
        until("a leader that all of them know", || {
            // A leader that is isolated before a quorum has acknowledged it accepts no entries.
            let confirmed = |id: u64| {
                let metrics = self.node(id).status().metrics;
                self.members.len() == 1 || metrics.last_quorum_acked.is_some()
            };
            let leads = |id: &&u64| self.node(**id).leader() == Leader::Me && confirmed(**id);
            found = ids.iter().find(leads).copied();
            let known = found.map(NodeId::new);
            // A heartbeat can name the leader before a new member has the membership with its address.
            let follows = |node: RaftNode| node.status().leader() == known && node.leader() != Leader::None;
            found.is_some() && ids.iter().all(|id| follows(self.node(*id)))
        })
        .await;
        found.unwrap()
    }

    /// A member that does not lead.
    async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        *self.members.keys().find(|id| **id != leader).unwrap()
    }

    /// Releases the held calls of all members.
    fn release_all(&self) {
        self.members.values().for_each(|running| running.gate.release());
    }

    /// Cuts a member off from all others, both ways.
    fn isolate(&self, id: u64) {
        let one = address(id);
        let others: Vec<String> = self.members.keys().filter(|other| **other != id).map(|id| address(*id)).collect();
        self.network.partition(&[&one], &others.iter().map(String::as_str).collect::<Vec<_>>());
    }

    fn value(&self, id: u64, key: &str) -> Option<Bytes> {
        let key = Key::new(key.to_owned()).unwrap();
        self.node(id).reader().view().get(&key).unwrap().map(|record| record.value)
    }

    /// Waits until a member knows a current leader that, in its view, has a quorum. That may be the member itself.
    async fn wait_for_leader(&self, id: u64) {
        let silence = self.timers.leader_silence();
        // A leader can be replaced before it notices that it has lost its quorum.
        let is_outdated = || {
            let leaders = self.members.values().filter(|member| member.node.leader() == Leader::Me);
            leaders.map(|member| member.node.term()).max() > Some(self.node(id).term())
        };
        until("the member knows a leader with a quorum", || {
            self.node(id).leader_heard(silence) != Leader::None && !is_outdated()
        })
        .await;
    }

    async fn write(&self, id: u64, key: &str) {
        self.try_write(id, key).await.unwrap();
    }

    /// When a cut heals, a candidate can depose the leader that resumes at that moment. A write to that leader then has
    /// an unknown outcome, and is repeated.
    async fn write_after_outage(&self, id: u64, key: &str) {
        loop {
            let oldest_term = self.members.values().map(|member| member.node.term()).min();
            match self.try_write(id, key).await {
                Err(ProposeError::Unknown(reason)) => {
                    let has_new_term = || self.members.values().all(|member| Some(member.node.term()) > oldest_term);
                    until(&format!("an election that explains: {reason}"), has_new_term).await;
                }
                result => return result.unwrap(),
            }
        }
    }

    async fn try_write(&self, id: u64, key: &str) -> Result<(), ProposeError> {
        let deadline = soon(20_000);
        loop {
            self.wait_for_leader(id).await;
            match self.node(id).submit(put(key, "value"), deadline).await {
                // After a partition heals, the member may just have learned that it was deposed. The write was not
                // proposed, so retry.
                Err(ProposeError::NoQuorum | ProposeError::NoLeader) if clock::now() < deadline => {}
                result => return result.map(|outcome| drop(outcome.unwrap())),
            }
        }
    }

    /// The commit index in Raft's metrics would not do: it can still be before the last acknowledged write.
    async fn wait_for_unapplied_entry(&self, id: u64) {
        let node = self.node(id);
        let applied = node.reader().applied().position.map(|position| position.index.get());
        until("the log has an entry that is not applied", || node.status().last_log_index() > applied).await;
    }

    /// Waits for a read barrier of a member that may have been a leader without a quorum a moment ago.
    async fn barrier(&self, id: u64) {
        let deadline = soon(30_000);
        loop {
            self.wait_for_leader(id).await;
            match self.node(id).read_barrier(deadline).await {
                // The member rejects reads until it hears from a quorum or from the next leader.
                Err(BarrierError::NoQuorum | BarrierError::NoLeader) if clock::now() < deadline => {}
                result => return result.unwrap(),
            }
        }
    }

    async fn stop_all(mut self) {
        for id in self.members.keys().copied().collect::<Vec<_>>() {
            self.stop(id).await;
        }
    }
}
