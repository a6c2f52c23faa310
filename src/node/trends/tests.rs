//! Tests sampling and collecting time series on whole nodes, with paused time and in-memory disks and network.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::time::sleep;

use super::sampler::{Sampler, SamplerParts};
use super::{STEP, steps};
use crate::clock::{self, Instant};
use crate::host::{HostGuard, SimulatedHost};
use crate::node::alarms::Board;
use crate::node::{ArchiveConfig, MemberPolicy, Node, NodeConfig, Origin};
use crate::raft::{Engines, LogConfig, MemoryLog, RaftConfig};
use crate::state::{Principal, Txn, TxnOp};
use crate::storage::MemoryEngines;
use crate::telemetry::Metrics;
use crate::transport::memory::{MemoryTransport, Network};
use crate::transport::{BoxFuture, CallError, Channel, Transport};
use crate::types::{Key, LeaseId, Member, WallTime};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The member that each fault applies to, by name.
#[derive(Default)]
struct Faults {
    distant: Option<String>,
    without_appends: Option<String>,
}

struct FaultyTransport(MemoryTransport, Arc<Mutex<Faults>>);

impl Transport for FaultyTransport {
    fn call<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        let faults = self.1.lock();
        if channel == Channel::Append && faults.without_appends.as_deref() == Some(peer) {
            return self.0.call("nowhere", channel, request, deadline);
        }
        self.0.call(peer, channel, request, deadline)
    }

    fn rtt(&self, peer: &str) -> Option<Duration> {
        Some(Duration::from_millis(if self.1.lock().distant.as_deref() == Some(peer) { 40 } else { 1 }))
    }

    fn last_ok(&self, _: &str) -> Option<Instant> {
        Some(clock::now())
    }
}

struct Cluster {
    /// The leader first.
    nodes: Vec<(Node, Metrics)>,
    network: Network,
    faults: Arc<Mutex<Faults>>,
    dir: TempDir,
    _host: HostGuard,
}

impl Cluster {
    async fn start(names: &[&str]) -> Self {
        let host = SimulatedHost::new(1);
        host.set_wall(WallTime::new(1_800_000_009_999));
        let _host = host.enter();
        let dir = crate::test_support::files::store_dir().unwrap();
        let network = Network::new();
        let faults = Arc::<Mutex<Faults>>::default();
        let start = async |name: &str| {
            let data_dir = dir.path().join(name);
            let log = LogConfig { medium: MemoryLog::new().medium(), ..LogConfig::default() };
            let config = NodeConfig {
                member: Member { name: name.into(), peer_addr: name.into(), ..Member::default() },
                origin: Origin::FirstMembers(names.iter().map(|name| ((*name).into(), (*name).into())).collect()),
                rejoins: false,
                policy: MemberPolicy::default(),
                raft: RaftConfig {
                    log,
                    engines: Engines::Memory(Arc::new(MemoryEngines::default())),
                    ..RaftConfig::small(&data_dir)
                },
                archive: ArchiveConfig::default(),
                data_dir,
            };
            let node = Node::open(&config, Arc::new(FaultyTransport(network.endpoint(name), faults.clone()))).unwrap();
            network.serve(name, node.peer_handler());
            let metrics = Metrics::new();
            node.start(&config, &metrics).await.unwrap();
            (node, metrics)
        };
        let mut nodes = join_all(names.iter().map(|name| start(name))).await;
        sleep(Duration::from_secs(5)).await;
        nodes.sort_by_key(|(node, _)| !node.0.context.raft().unwrap().leads());
        Self { nodes, network, faults, dir, _host }
    }

    fn name(&self, at: usize) -> String {
        self.nodes[at].0.0.context.member.name.clone()
    }

    async fn put(&self, key: String, bytes: usize) {
        let put = TxnOp::Put { key: Key::new(key).unwrap(), value: vec![0; bytes].into(), lease: LeaseId::ZERO };
        let txn = Txn { success: vec![put], ..Txn::default() };
        self.nodes[0].0.write(txn, Principal::Anonymous, None, clock::now() + REQUEST_TIMEOUT).await.unwrap();
    }

    /// A second sampler on the leader, which a test can step without waiting. It overwrites the results of the node's
    /// own sampler.
    fn sampler(&self) -> (Sampler, Board) {
        let parts = &self.nodes[0].0.0;
        let board = parts.alarms.clone();
        let parts = SamplerParts {
            context: parts.context.clone(),
            raft: parts.context.raft().unwrap().clone(),
            prober: parts.prober.clone(),
            trends: parts.trends.clone(),
            board: board.clone(),
            data_dir: self.dir.path().to_owned(),
        };
        (Sampler::new(parts), board)
    }
}

fn metric(metrics: &Metrics, series: &str) -> Option<f64> {
    metrics.encode().lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
}

#[tokio::test(start_paused = true)]
async fn a_quota_that_fills_steadily_becomes_an_alarm_and_a_forecast() {
    let cluster = Cluster::start(&["n1"]).await;
    let (node, metrics) = &cluster.nodes[0];
    node.set_quota("a/".into(), 100_000, false, clock::now() + REQUEST_TIMEOUT).await.unwrap();
    cluster.put("a/base".into(), 50_000 - 6).await;
    let forecast = || metric(metrics, "quorate_forecast_quota_full_seconds{prefix=\"a/\"}");
    let (mut sampler, _) = cluster.sampler();
    for minute in 0..36 {
        assert!(minute > 34 || (node.local_alarms().is_empty() && forecast().is_none()), "after {minute} minutes");
        cluster.put(format!("a/{minute:02}"), 500 - 4).await;
        for _ in 0..steps(1) {
            sampler.step(clock::now()).await;
        }
    }
    let alarms = node.local_alarms();
    assert_eq!(
        alarms.iter().map(|alarm| (&*alarm.name, &*alarm.subject)).collect::<Vec<_>>(),
        [("quota_filling", "a/")]
    );
    assert!(alarms[0].detail.ends_with("full in about 64 minutes"), "{}", alarms[0].detail);
    assert_eq!(forecast().map(f64::round), Some(64.0 * 60.0));

    node.set_quota("a/".into(), 1_000_000, false, clock::now() + REQUEST_TIMEOUT).await.unwrap();
    sampler.step(clock::now()).await;
    assert_eq!(node.local_alarms(), []);
}

#[tokio::test(start_paused = true)]
async fn the_leader_warns_of_a_slow_link_and_of_a_member_that_falls_behind() {
    let cluster = Cluster::start(&["n1", "n2", "n3"]).await;
    let (mut sampler, board) = cluster.sampler();
    let mut run = async |minutes, puts| {
        for _ in 0..steps(minutes) {
            for _ in 0..puts {
                cluster.put("key".into(), 1).await;
            }
            sleep(Duration::from_millis(20)).await;
            sampler.step(clock::now()).await;
        }
        let is_warning = |name: &str| name.ends_with("_slow") || name.ends_with("_growing");
        let warnings = board.all().into_iter().filter(|alarm| is_warning(&alarm.name));
        warnings.map(|alarm| format!("{} {}", alarm.name, alarm.subject)).collect::<Vec<_>>()
    };
    assert_eq!(run(11, 1).await, [""; 0]);

    let distant = cluster.name(1);
    let behind = cluster.name(2);
    *cluster.faults.lock() = Faults { distant: Some(distant.clone()), without_appends: Some(behind.clone()) };
    assert_eq!(run(7, 4).await, [format!("member_lag_growing {behind}"), format!("member_link_slow {distant}")]);
    let lag = metric(&cluster.nodes[0].1, &format!("quorate_member_lag_entries{{member=\"{behind}\"}}"));
    assert!(lag.unwrap() >= (steps(7) * 4) as f64, "{lag:?}");

    *cluster.faults.lock() = Faults::default();
    sleep(STEP).await;
    assert_eq!(run(3, 1).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn cluster_time_series_need_no_leader_and_mark_members_that_are_unreachable() {
    let cluster = Cluster::start(&["n1", "n2", "n3"]).await;
    cluster.put("key".into(), 1).await;
    sleep(STEP * 2).await;
    let responses = async || {
        let series = cluster.nodes[0].0.cluster_series().await.unwrap();
        [0, 1, 2]
            .map(|at| series.members.iter().find(|(_, member, _)| member.name == cluster.name(at)).unwrap().2.clone())
    };
    for response in responses().await {
        let report = response.unwrap();
        assert_eq!(report.samples.iter().flatten().map(|sample| sample.revision).collect::<Vec<_>>(), [1, 1]);
        assert_eq!(report.links.iter().map(|link| link.rtt_us).collect::<Vec<_>>(), [Some(1_000); 2]);
    }

    // The requests arrive, and the responses are lost.
    [1, 2].into_iter().for_each(|at| cluster.network.cut(&cluster.name(at), &cluster.name(0)));
    sleep(STEP).await;
    assert!(!cluster.nodes[0].0.has_leader());
    let asked = clock::now();
    let all = join_all((0..10).map(|_| responses())).await;
    assert!(asked.elapsed() < Duration::from_secs(2), "callers share one round");
    assert!(matches!(all[9], [Some(_), None, None]));
}
