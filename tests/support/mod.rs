//! In-process members for tests, on free loopback ports and in temporary directories.
//!
//! A member is ready when it is returned, and stops when it is dropped. `cluster_process` runs real processes.

#![allow(dead_code, reason = "each test file uses its part")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use quorate::internals::api::{ApiConfig, JwtKeys, SetupSecret};
use quorate::internals::config::DECLARE;
use quorate::internals::node::{ArchiveConfig, Join, MemberPolicy, Node, NodeConfig, Origin, Role};
use quorate::internals::raft::{Engines, LogConfig, RaftConfig, Timers};
use quorate::internals::state::{Grant, Permission, StateConfig};
use quorate::server::{AuditConfig, EtcdConfig, MemberConfig, Server};
use quorate::types::Member;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// How long anything here may take before a test fails.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// A running member.
pub(crate) struct TestNode {
    pub(crate) url: String,
    pub(crate) node: Node,
    /// Its data directory.
    pub(crate) data: PathBuf,
    /// The runtime that serves its clients.
    pub(crate) runtime: tokio::runtime::Handle,
    stop: CancellationToken,
    thread: Option<JoinHandle<()>>,
    _dir: Option<TempDir>,
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A cluster of running members.
pub(crate) struct TestCluster {
    pub(crate) nodes: Vec<TestNode>,
    _dir: TempDir,
}

impl TestCluster {
    /// The index of the leader, once there is one.
    pub(crate) async fn leader(&self) -> usize {
        let deadline = quorate::internals::clock::now() + PATIENCE;
        loop {
            if let Some(at) = self.nodes.iter().position(|node| node.node.status().role == Role::Leader) {
                return at;
            }
            assert!(quorate::internals::clock::now() < deadline, "no leader within {PATIENCE:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Stops one member. It keeps its index in `nodes`.
    pub(crate) async fn stop(&mut self, at: usize) {
        self.nodes[at].stop.cancel();
        if let Some(thread) = self.nodes[at].thread.take() {
            tokio::task::spawn_blocking(move || thread.join()).await.unwrap().unwrap();
        }
    }
}

pub(crate) async fn single_node() -> TestNode {
    single_node_with(|_| {}).await
}

pub(crate) async fn single_node_with(change: impl FnOnce(&mut ApiConfig)) -> TestNode {
    let mut api = ApiConfig::default();
    change(&mut api);
    start_single(FrontEnd { api, ..FrontEnd::default() }).await
}

/// A node that also accepts JWTs signed with these keys.
pub(crate) async fn single_node_with_jwt(keys: JwtKeys) -> TestNode {
    start_single(FrontEnd { jwt: Some(keys), ..FrontEnd::default() }).await
}

/// The node `n1` on a directory that has its data already.
pub(crate) async fn single_node_in(dir: &Path, peers: std::net::TcpListener) -> TestNode {
    single_node_with_etcd_in(dir, peers, EtcdConfig::default()).await
}

pub(crate) async fn single_node_with_etcd(change: impl FnOnce(&mut EtcdConfig)) -> TestNode {
    let mut front_end = FrontEnd::default();
    change(&mut front_end.etcd);
    start_single(front_end).await
}

pub(crate) async fn single_node_with_etcd_in(dir: &Path, peers: std::net::TcpListener, etcd: EtcdConfig) -> TestNode {
    let first = BTreeMap::from([("n1".to_owned(), peers.local_addr().unwrap().to_string())]);
    let mut node = run("n1", dir, &first, Timers::default(), FrontEnd { etcd, ..FrontEnd::default() }, bind(), peers);
    ready(&mut node).await;
    node
}

/// A node that requires this secret for admin requests until authentication is enabled.
pub(crate) async fn single_node_with_setup_secret(secret: &str) -> TestNode {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, secret).unwrap();
    start_single(FrontEnd { setup_secret: Some(SetupSecret::read(file.path()).unwrap()), ..FrontEnd::default() }).await
}

/// A node with this peer listener that has joined the cluster of `member`, asking for a vote.
pub(crate) async fn joining_node(name: &str, member: &TestNode, peers: std::net::TcpListener) -> TestNode {
    let dir = tempfile::tempdir().unwrap();
    let own = BTreeMap::from([(name.to_owned(), peers.local_addr().unwrap().to_string())]);
    let join = Some(Join { addresses: vec![member.node.status().member.peer_addr], votes: true, replaces: None });
    let mut node =
        run(name, dir.path(), &own, Timers::default(), FrontEnd { join, ..FrontEnd::default() }, bind(), peers);
    ready(&mut node).await;
    node._dir = Some(dir);
    node
}

/// The settings of a node's API, and the cluster that it joins.
#[derive(Default)]
struct FrontEnd {
    api: ApiConfig,
    jwt: Option<JwtKeys>,
    setup_secret: Option<SetupSecret>,
    join: Option<Join>,
    etcd: EtcdConfig,
}

async fn start_single(front_end: FrontEnd) -> TestNode {
    let dir = tempfile::tempdir().unwrap();
    let peers = bind();
    let first = BTreeMap::from([("n1".to_owned(), peers.local_addr().unwrap().to_string())]);
    let mut node = run("n1", dir.path(), &first, Timers::default(), front_end, bind(), peers);
    ready(&mut node).await;
    node._dir = Some(dir);
    node
}

/// A node that was restarted on its data after `before` had used it.
pub(crate) async fn single_node_restarted_after(before: impl AsyncFnOnce(&TestNode)) -> TestNode {
    let dir = tempfile::tempdir().unwrap();
    let (clients, peers) = (bind(), bind());
    let first = BTreeMap::from([("n1".to_owned(), peers.local_addr().unwrap().to_string())]);
    let start = async || {
        let (clients, peers) = (clients.try_clone().unwrap(), peers.try_clone().unwrap());
        let mut node = run("n1", dir.path(), &first, Timers::default(), FrontEnd::default(), clients, peers);
        ready(&mut node).await;
        node
    };
    let stopping = start().await;
    before(&stopping).await;
    tokio::task::spawn_blocking(move || drop(stopping)).await.unwrap();
    let mut node = start().await;
    node._dir = Some(dir);
    node
}

pub(crate) async fn cluster(nodes: usize) -> TestCluster {
    cluster_with(nodes, Timers::default()).await
}

pub(crate) async fn cluster_with(nodes: usize, timers: Timers) -> TestCluster {
    start_cluster(&vec![EtcdConfig::default(); nodes], timers).await
}

/// A cluster with one member for each of the settings.
pub(crate) async fn cluster_with_etcd(settings: &[EtcdConfig]) -> TestCluster {
    start_cluster(settings, Timers::default()).await
}

pub(crate) async fn start_cluster(settings: &[EtcdConfig], timers: Timers) -> TestCluster {
    raise_file_limit();
    let dir = tempfile::tempdir().unwrap();
    let names: Vec<String> = (1..=settings.len()).map(|node| format!("n{node}")).collect();
    let sockets: Vec<_> = names.iter().map(|_| (bind(), bind())).collect();
    let address = |listener: &std::net::TcpListener| listener.local_addr().unwrap().to_string();
    let first = names.iter().cloned().zip(sockets.iter().map(|(_, peers)| address(peers))).collect();
    let mut nodes: Vec<TestNode> = names
        .iter()
        .zip(sockets)
        .zip(settings)
        .map(|((name, (clients, peers)), &etcd)| {
            run(name, &dir.path().join(name), &first, timers, FrontEnd { etcd, ..FrontEnd::default() }, clients, peers)
        })
        .collect();
    for node in &mut nodes {
        ready(node).await;
    }
    TestCluster { nodes, _dir: dir }
}

/// Three nodes keep about 300 files open, so parallel tests exceed the usual soft limit of 1,024.
fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    const ENOUGH: u64 = 16_384;
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < ENOUGH) {
        limit.current = Some(limit.maximum.map_or(ENOUGH, |maximum| maximum.min(ENOUGH)));
        setrlimit(Resource::Nofile, limit).expect("a process may have its hard limit");
    }
}

pub(crate) fn bind() -> std::net::TcpListener {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    listener
}

async fn ready(node: &mut TestNode) {
    let deadline = quorate::internals::clock::now() + PATIENCE;
    while let Err(reason) = node.node.ready(quorate::internals::clock::now() + Duration::from_secs(1)).await {
        assert!(quorate::internals::clock::now() < deadline, "not ready within {PATIENCE:?}: {reason}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Runs a member on a thread and a runtime of its own, as a process would.
fn run(
    name: &str,
    dir: &Path,
    first: &BTreeMap<String, String>,
    timers: Timers,
    FrontEnd { api, jwt, setup_secret, join, etcd }: FrontEnd,
    clients: std::net::TcpListener,
    peers: std::net::TcpListener,
) -> TestNode {
    let url = format!("http://{}", clients.local_addr().unwrap());
    let raft = RaftConfig {
        data_dir: dir.to_owned(),
        timers,
        log: LogConfig::default(),
        state: StateConfig::default(),
        engine_cache_bytes: 16 * 1024 * 1024,
        snapshot_log_bytes: 64 * 1024 * 1024,
        catchup_bytes_per_second: 50 * 1024 * 1024,
        engines: Engines::default(),
    };
    let (peer_addr, client_url) = (first[name].clone(), url.clone());
    let member = Member { name: name.into(), peer_addr, client_url, ..Member::default() };
    let origin = join.map_or_else(|| Origin::FirstMembers(first.clone()), Origin::Join);
    let node = NodeConfig {
        data_dir: dir.to_owned(),
        member,
        origin,
        rejoins: true,
        policy: MemberPolicy::default(),
        raft,
        archive: ArchiveConfig { declare: DECLARE, ..ArchiveConfig::default() },
    };
    let mut config = MemberConfig::new(name, dir, "", "");
    (config.node, config.api, config.jwt, config.setup_secret) = (node, api, jwt, setup_secret);
    config.etcd = etcd;
    let stop = CancellationToken::new();
    let (opened, opening) = mpsc::channel();
    let thread = std::thread::spawn({
        let stop = stop.clone();
        move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async move {
                let (clients, peers) = (TcpListener::from_std(clients).unwrap(), TcpListener::from_std(peers).unwrap());
                // Enable the audit log, as `quorate serve` does.
                let rule = |right| Grant { right, prefix: "audited/".into() };
                let audit = AuditConfig {
                    rules: vec![rule(Permission::Read), rule(Permission::Write)],
                    bytes_max: 1024 * 1024,
                };
                config.audit = Some(audit);
                let server = Server::with_listeners(config, clients, peers).unwrap();
                opened.send((server.node().clone(), tokio::runtime::Handle::current())).unwrap();
                tokio::select! {
                    started = server.start() => started.unwrap(),
                    () = stop.cancelled() => {}
                }
                stop.cancelled().await;
                server.stop().await;
            });
        }
    });
    let (node, runtime) = opening.recv().unwrap();
    TestNode { url, node, runtime, data: dir.to_owned(), stop, thread: Some(thread), _dir: None }
}
