//! Upgrades of three members from format level 11, over real sockets.
//!
//! An old release is a bare Raft node, which has no gate. Each member's address is a proxy that limits the handshake to
//! version 1, so only the probe shows which release runs there.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::*;
use crate::clock::Instant;
use crate::host::tasks::{Supervisor, Tasks};
use crate::node::cluster::probes::{self, AuthMark, PROBE_REQUEST};
use crate::node::cluster::profile::Profile;
use crate::node::cluster::view::ViewHandler;
use crate::node::datadir::directory::{Directory, Identity};
use crate::node::lifecycle::bootstrap::LocalIdentity;
use crate::node::peer_call::{MessageType, PeerRequest, Peers, Route};
use crate::node::{
    ArchiveConfig, Change, ChangeOptions, Consistency, MemberPolicy, NewMember, Node, NodeConfig, Origin, ReadError,
    ReadOptions,
};
use crate::raft::{DiskReport, Engines, Fatal, LogStore, RaftConfig, RaftIdentity, RaftNode};
use crate::state::command::{Command, Operation};
use crate::state::{Principal, Txn, TxnOp};
use crate::storage::MemoryEngines;
use crate::telemetry::Metrics;
use crate::transport::listener::{self, ListenerLimits};
use crate::transport::metrics::TransportMetrics;
use crate::transport::tcp::TcpTransport;
use crate::transport::{BoxFuture, CallError, Channel, PeerHandler, Transport};
use crate::types::{ClusterId, Key, LeaseId, Member, NodeId, WallTime};

const CLUSTER: ClusterId = ClusterId::new(7);
const OLD_LEVEL: Level = Level::new(11);
const PATIENCE: Duration = Duration::from_secs(60);

/// Calls a member of any release.
struct OldTransport(TcpTransport);

impl Transport for OldTransport {
    fn call<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        self.0.ask_anybody(peer, channel, request, deadline)
    }
}

struct OldHandler {
    newest: Level,
    local: LocalIdentity,
    peers: Peers,
}

impl PeerHandler for OldHandler {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            match MessageType::of(&request) {
                None => self.peers.raft.handler().handle(channel, request).await,
                Some(MessageType::Bootstrap) => self.local.handle(&request),
                Some(MessageType::View) => ViewHandler::new(self.peers.clone()).handle(&request),
                Some(MessageType::Probe) => {
                    let profile = Profile { cluster: Some(CLUSTER), ..Profile::default() };
                    let reply = probes::echo(&request, DiskReport::UNKNOWN, AuthMark::default(), &profile, None, 0);
                    let mut reply = reply?.to_vec();
                    reply[PROBE_REQUEST.len()] = self.newest.get();
                    Some(reply.into())
                }
                Some(_) => None,
            }
        })
    }
}

/// The bytes of a member's archiving status: the variant, and five fields that are zero or empty.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct EmptyArchiveStatus([u8; 6]);

impl PeerRequest for EmptyArchiveStatus {
    const TYPE: MessageType = MessageType::Archive;
    type Address = Route;
    type Response = ();
    const CHANNEL: Channel = Channel::Control;
}

struct Machine {
    id: NodeId,
    config: NodeConfig,
    /// Where the proxy connects to.
    listens_at: Arc<Mutex<Option<SocketAddr>>>,
    listener: Option<Tasks>,
    old: Option<RaftNode>,
    new: Option<Node>,
}

async fn pass_on(mut caller: TcpStream, to: SocketAddr) -> std::io::Result<()> {
    const NEWEST_VERSION: usize = 5;
    let mut hello = caller.read_u64().await?.to_be_bytes();
    hello[NEWEST_VERSION] = 1;
    let mut listener = TcpStream::connect(to).await?;
    caller.set_nodelay(true)?;
    listener.set_nodelay(true)?;
    listener.write_all(&hello).await?;
    tokio::io::copy_bidirectional(&mut caller, &mut listener).await.map(drop)
}

impl Machine {
    async fn new(dir: &Path, id: u64) -> Self {
        let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer_addr = proxy.local_addr().unwrap().to_string();
        let listens_at = Arc::<Mutex<Option<SocketAddr>>>::default();
        let target = listens_at.clone();
        tokio::spawn(async move {
            while let Ok((caller, _)) = proxy.accept().await {
                let to = *target.lock();
                drop(to.map(|to| tokio::spawn(pass_on(caller, to))));
            }
        });
        let data_dir = dir.join(format!("n{id}"));
        let config = NodeConfig {
            member: Member { name: format!("n{id}"), peer_addr, ..Member::default() },
            origin: Origin::Directory,
            rejoins: false,
            policy: MemberPolicy::default(),
            raft: RaftConfig {
                engines: Engines::Memory(Arc::new(MemoryEngines::default())),
                ..RaftConfig::small(&data_dir)
            },
            archive: ArchiveConfig::default(),
            data_dir,
        };
        Self { id: NodeId::new(id), config, listens_at, listener: None, old: None, new: None }
    }

    async fn listen(&mut self, handler: Arc<dyn PeerHandler>) {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        *self.listens_at.lock() = Some(socket.local_addr().unwrap());
        let tasks =
            self.listener.insert(Tasks::new(TaskTracker::new(), CancellationToken::new(), Supervisor::default()));
        listener::serve_all(
            None,
            socket.into(),
            handler,
            ListenerLimits::default(),
            TransportMetrics::default(),
            tasks,
        );
    }

    /// Starts a release that supports the levels up to `newest`.
    async fn start_old(&mut self, newest: Level) {
        let NodeConfig { data_dir, member, raft: config, .. } = &self.config;
        let directory = Directory::open(data_dir).unwrap();
        let identity = Identity { cluster: CLUSTER, id: self.id, name: member.name.clone(), has_log: true };
        if directory.identity(&member.name).unwrap().is_none() {
            drop(LogStore::open(&data_dir.join("log"), config.log.clone()).unwrap());
            directory.write_identity(&identity).unwrap();
        }
        let local = LocalIdentity::new(member.clone(), None, Arc::new(directory), Some(identity));
        // A fourth node has yet to join.
        local.set_initialized(self.id.get() <= 3);
        let transport: Arc<dyn Transport> = Arc::new(OldTransport(TcpTransport::new(TransportMetrics::default())));
        let me = RaftIdentity { cluster: CLUSTER, me: self.id, zone: String::new(), transport: transport.clone() };
        let raft = Box::pin(RaftNode::open(None, config, me, &Metrics::new(), Fatal::default())).await.unwrap();
        let peers = Peers { cluster: CLUSTER, raft: raft.clone(), transport, timers: config.timers };
        self.old = Some(raft);
        self.listen(Arc::new(OldHandler { newest, local, peers })).await;
    }

    async fn start_new(&mut self) -> Result<(), StartError> {
        let node = Node::open(&self.config, Arc::new(TcpTransport::new(TransportMetrics::default())))?;
        self.listen(node.peer_handler()).await;
        Box::pin(self.new.insert(node).start(&self.config, &Metrics::new())).await
    }

    async fn stop(&mut self) {
        *self.listens_at.lock() = None;
        if let Some(raft) = self.old.take() {
            raft.stop().await;
        }
        if let Some(node) = self.new.take() {
            node.stop().await;
        }
        if let Some(tasks) = self.listener.take() {
            tasks.stopping().cancel();
            tasks.wait().await;
        }
    }

    fn old(&self) -> &RaftNode {
        self.old.as_ref().unwrap()
    }

    fn node(&self) -> &Node {
        self.new.as_ref().unwrap()
    }

    /// Whether a stale read finds the key that the old release has written.
    async fn has_old_key(&self) -> Result<bool, ReadError> {
        let options = ReadOptions {
            consistency: Consistency::Stale,
            min_revision: None,
            at_revision: None,
            local_only: false,
            deadline: clock::now() + Duration::from_millis(100),
        };
        Ok(self.node().read(options).await?.view.get(&Key::new("old").unwrap()).unwrap().is_some())
    }

    async fn assert_serves(&self) {
        let node = self.node();
        until("it is ready", async || node.ready(clock::now() + PATIENCE).await.is_ok()).await;
        assert!(self.has_old_key().await.unwrap());
        assert_eq!(node.status().levels.level, Level::LOWEST_SERVED);
        let write = async || node.write(put("new"), Principal::Anonymous, None, clock::now() + PATIENCE).await;
        until("it writes", async || write().await.is_ok()).await;
        until("its directory is marked", async || self.marked_level() == Level::LOWEST_SERVED).await;
    }

    async fn accepts_archive_status_of(&self, sender: &Self) -> bool {
        let message = EmptyArchiveStatus::default().encode(Route { cluster: CLUSTER, from: sender.id, to: self.id });
        self.node().peer_handler().handle(Channel::Control, message).await.unwrap();
        self.node().0.archiving.get().unwrap().has_status_of(sender.id)
    }

    fn marked_level(&self) -> Level {
        let directory = Directory::unlocked(&self.config.data_dir).unwrap();
        directory.stored_identity().unwrap();
        directory.level()
    }
}

fn put(key: &'static str) -> Txn {
    let put = TxnOp::Put { key: Key::new(key).unwrap(), value: Bytes::new(), lease: LeaseId::ZERO };
    Txn { success: vec![put], ..Txn::default() }
}

async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let deadline = clock::now() + PATIENCE;
    while !holds().await {
        assert!(clock::now() < deadline, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Three members at [`OLD_LEVEL`] that have all applied one key, and support the levels up to `newest`. The first leads.
async fn old_cluster(dir: &Path, newest: Level) -> [Machine; 3] {
    let mut machines = [Machine::new(dir, 1).await, Machine::new(dir, 2).await, Machine::new(dir, 3).await];
    for machine in &mut machines {
        machine.start_old(newest).await;
    }
    let members = machines.iter().map(|machine| (machine.id, machine.config.member.clone())).collect();
    let first = machines[0].old().clone();
    first.initialize(members).await.unwrap();
    for operation in [Operation::Raise(OLD_LEVEL), Operation::Txn(put("old"))] {
        let command = Command { proposed_at: WallTime::ZERO, principal: Principal::System, request: None, operation };
        until("it is committed", async || first.submit(command.clone(), clock::now() + PATIENCE).await.is_ok()).await;
    }
    for machine in &machines {
        until("it is applied", async || machine.old().read_barrier(clock::now() + PATIENCE).await.is_ok()).await;
        LastMembers::of(CLUSTER, &machine.old().roster(), machine.id).write(&machine.config.data_dir).unwrap();
    }
    machines.sort_by_key(|machine| !machine.old().leads());
    machines
}

/// All files and folders below a folder, with their contents.
fn contents(folder: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(contents(&path));
        }
        found.insert(path.clone(), std::fs::read(path).ok());
    }
    found
}

async fn stop_all(machines: [Machine; 3]) {
    for mut machine in machines {
        machine.stop().await;
    }
}

#[tokio::test]
async fn a_node_refuses_to_start_beside_an_outdated_quorum_and_changes_nothing() {
    let dir = crate::test_support::files::store_dir().unwrap();
    let [first, second, mut third] = old_cluster(dir.path(), OLD_LEVEL).await;
    third.stop().await;
    let before = contents(&third.config.data_dir);
    let error = third.start_new().await.unwrap_err();
    third.stop().await;
    assert!(matches!(error, StartError::OutdatedQuorum(_)) && !error.is_damage(), "{error}");
    for text in [&first.config.member.name[..], "Stop all members", "quorate level raise"] {
        assert!(error.to_string().contains(text), "{error}");
    }
    assert!(contents(&third.config.data_dir) == before);

    let mut joining = Machine::new(dir.path(), 4).await;
    let addresses = vec![first.config.member.peer_addr.clone(), second.config.member.peer_addr.clone()];
    joining.config.origin = Origin::Join(crate::node::Join { addresses, votes: true, replaces: None });
    assert!(matches!(joining.start_new().await, Err(StartError::OutdatedQuorum(_))));
    stop_all([first, second, joining]).await;
}

#[tokio::test]
async fn a_node_serves_nothing_until_a_quorum_is_upgraded_and_needs_no_more() {
    let dir = crate::test_support::files::store_dir().unwrap();
    let [mut first, mut second, mut dead] = old_cluster(dir.path(), OLD_LEVEL).await;
    for machine in [&mut dead, &mut second, &mut first] {
        machine.stop().await;
    }
    first.start_new().await.unwrap();
    let node = first.node();
    let soon = || clock::now() + Duration::from_millis(100);
    for reason in [
        first.has_old_key().await.unwrap_err().to_string(),
        node.write(put("new"), Principal::Anonymous, None, soon()).await.unwrap_err().to_string(),
        node.compact(node.revision(), soon()).await.unwrap_err().to_string(),
        node.watch_set().err().unwrap().to_string(),
        node.snapshot(soon()).await.unwrap_err().to_string(),
        node.ready(soon()).await.unwrap_err(),
        node.status().readiness.unwrap_err(),
    ] {
        assert!(reason.contains("format level 11, which rises once a quorum runs this release"), "{reason}");
    }
    assert!(first.marked_level() <= OLD_LEVEL, "the old release can still open the directory");

    second.start_new().await.unwrap();
    first.assert_serves().await;
    second.assert_serves().await;
    dead.start_new().await.unwrap();
    dead.assert_serves().await;
    stop_all([first, second, dead]).await;
}

#[tokio::test]
async fn an_outdated_leader_gets_no_vote_and_no_entry_from_upgraded_members() {
    let dir = crate::test_support::files::store_dir().unwrap();
    let [mut outdated, mut second, mut third] = old_cluster(dir.path(), OLD_LEVEL).await;
    second.stop().await;
    third.stop().await;
    until("it has lost its quorum", async || !outdated.old().leads()).await;
    let last_entry = outdated.old().last_entry();

    // The two would be a quorum, and the outdated member has the longest log.
    second.start_new().await.unwrap();
    let hint = format!("{} runs a release before 0.4.0", outdated.config.member.name);
    until("it names the member", async || second.node().status().readiness.is_err_and(|why| why.contains(&hint))).await;
    outdated.stop().await;
    outdated.start_old(OLD_LEVEL).await;
    let is_rejected = async || outdated.old().refusal().is_some_and(|why| why.contains("a release before 0.4.0"));
    until("its election is rejected", is_rejected).await;
    assert!(!outdated.old().leads() && second.node().leader().is_none());

    third.start_new().await.unwrap();
    second.assert_serves().await;
    third.assert_serves().await;
    assert_eq!((outdated.old().last_entry(), outdated.old().reader().applied().level), (last_entry, OLD_LEVEL));
    assert!(third.accepts_archive_status_of(&second).await && !second.accepts_archive_status_of(&outdated).await);

    let mut newcomer = Machine::new(dir.path(), 4).await;
    newcomer.start_old(OLD_LEVEL).await;
    let Member { name, peer_addr, .. } = newcomer.config.member.clone();
    let add = Change::Add(NewMember { name, peer_addr, ..NewMember::default() });
    let added = Box::pin(second.node().change_members(&add, ChangeOptions::default(), clock::now() + PATIENCE)).await;
    let error = added.unwrap_err().to_string();
    assert!(error.contains("format level 12, which the version on n4 does not support"), "{error}");
    newcomer.stop().await;

    outdated.stop().await;
    outdated.start_new().await.unwrap();
    outdated.assert_serves().await;
    stop_all([outdated, second, third]).await;
}

#[tokio::test]
async fn a_follower_has_the_level_raised_by_a_leader_that_runs_0_4_0() {
    let dir = crate::test_support::files::store_dir().unwrap();
    let [leader, second, mut third] = old_cluster(dir.path(), Level::LOWEST_SERVED).await;
    third.stop().await;
    third.start_new().await.unwrap();
    third.assert_serves().await;
    assert_eq!(leader.old().reader().applied().level, Level::LOWEST_SERVED);
    stop_all([leader, second, third]).await;
}

#[tokio::test]
async fn a_node_behind_the_gate_leaves_the_leadership_to_a_member_that_runs_0_4_0() {
    let dir = crate::test_support::files::store_dir().unwrap();
    let [serving, mut upgraded, mut dead] = old_cluster(dir.path(), Level::LOWEST_SERVED).await;
    dead.stop().await;
    upgraded.stop().await;
    upgraded.start_new().await.unwrap();
    let transfer = async || serving.old().transfer_leadership(upgraded.id, clock::now() + PATIENCE).await;
    until("the upgraded node has led", async || transfer().await.is_ok_and(|leader| leader == upgraded.id)).await;
    until("the member that serves leads again", async || serving.old().leads()).await;
    assert_eq!(serving.old().reader().applied().level, OLD_LEVEL);
    stop_all([serving, upgraded, dead]).await;
}
