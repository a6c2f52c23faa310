//! A simulated machine: a wall clock, a disk that outlives processes, and one process at a time, which is a whole
//! `Node` on a runtime of its own.
//!
//! Guarantees: everything of a process runs on the thread of the simulation, on Tokio's paused clock; a crash drops the
//! runtime with all its tasks and leaves of the disk what a power cut would. The log and the state engine are in
//! memory; identity, lock and snapshot files are real files, which a crash leaves as they are. Leaves out: a power cut
//! that takes files which were written and not synced.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use parking_lot::Mutex;
use quorate::internals::backup::format::seal::Recipients;
use quorate::internals::backup::maintain::maintenance::MaintenanceSettings;
use quorate::internals::backup::maintain::verify::Level;
use quorate::internals::backup::settings::TargetSettings;
use quorate::internals::backup::store::credentials::Credentials;
use quorate::internals::backup::store::target::StoreProvider;
use quorate::internals::clock::Instant;
use quorate::internals::host::SimulatedHost;
use quorate::internals::node::{
    ArchiveConfig, Directory, Identity, Join, MemberPolicy, Node, NodeConfig, Origin, VerifyConfig,
};
use quorate::internals::raft::{Engines, LogConfig, RaftConfig, Timers};
use quorate::internals::state::{StateConfig, StateMachine};
use quorate::internals::telemetry::Metrics;
use quorate::internals::transport::PeerHandler;
use quorate::internals::{api, harness};
use quorate::types::{ClusterId, Member, NodeId, WallTime};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::task::LocalSet;

use crate::sim::disk::Disk;
use crate::sim::geography::{Geography, TRUE_RATE};
use crate::sim::measures::FastPaths;
use crate::sim::memory_log::MemoryLog;
use crate::sim::network::{Load, MachineIndex, Outbox, Packet, address};
use crate::sim::plan::MACHINES;
use crate::sim::script::Script;
use crate::sim::serving::{self, paused_runtime};
use crate::sim::store::Store;
use crate::sim::syncs::{self, Outside};
use crate::storage::{FaultPoint, MemoryEngines};

/// The initial time of all wall clocks, in milliseconds: a day in 2026.
pub(crate) const WALL_BEGIN: u64 = 1_780_000_000_000;

/// The batches of a checkpoint: records, pointers and the marker.
const CHECKPOINT_BATCHES: u64 = 3;

/// The error text of an injected engine fault.
const INJECTED: &str = "injected fault";

/// What nodes are started with.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Settings {
    pub(crate) timers: Timers,
    pub(crate) snapshot_log_bytes: u64,
    pub(crate) overlay_bytes: usize,
    /// The number of machines that bootstrap the cluster. The others join.
    pub(crate) founders: usize,
    pub(crate) archive: Option<Archiving>,
    pub(crate) geography: Geography,
    pub(crate) read_leases: bool,
    pub(crate) local_reads: [bool; crate::sim::plan::MACHINES],
    /// Whether each process has a [`serving`] runtime.
    pub(crate) has_serving_runtime: bool,
    /// Runs after the planned faults, on machines with a [`Disk`].
    pub(crate) script: Option<Script>,
}

/// The settings of the backup target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Archiving {
    /// The flush interval, in steps.
    pub(crate) flush: u64,
    pub(crate) flush_bytes: u64,
    /// The cron schedule of full snapshots.
    pub(crate) full: &'static str,
    pub(crate) url: &'static str,
}

/// The simulated behaviour of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskBehaviour {
    /// The minimum and maximum duration of an fsync, in steps.
    pub(crate) sync: (u64, u64),
    /// The maximum duration of other blocking work, in steps.
    pub(crate) work: u64,
}

/// What a crash leaves of the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Crash {
    /// The process was killed. Unsynced writes survive.
    Kill,
    /// Power was cut. This many thousandths of the unsynced writes survive.
    PowerCut(u32),
}

/// Corruption of a disk while no process runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Damage {
    /// The newest snapshot file is gone.
    NoSnapshot,
    /// The newest snapshot file is truncated.
    ShortSnapshot,
    /// One bit of the newest snapshot file is flipped.
    FlippedSnapshot,
    /// The state engine is empty.
    NoState,
    /// The state engine is empty and there are no snapshot files.
    NeitherStateNorSnapshots,
    /// The log is gone, with the vote.
    NoLog,
}

struct Process {
    /// Declared before the runtime, so that it is dropped first.
    node: Node,
    handler: Arc<dyn PeerHandler>,
    /// Its HTTP API, in a run with users.
    router: Option<Router>,
    metrics: Metrics,
    /// Work that has its own threads on a real machine. Also dropped before the runtime.
    threads: LocalSet,
    serving: Option<Runtime>,
    runtime: Runtime,
    epoch: Instant,
    /// The step at which the process started, plus the steps for which it was suspended.
    begun_at: u64,
    /// A queue per pipe, whose requests are handled in order.
    pipes: BTreeMap<u64, mpsc::UnboundedSender<Packet>>,
    /// The result of `Node::start`.
    started: Arc<Mutex<Option<Result<(), String>>>>,
}

/// The settings of the run's only backup target.
fn backup_target(archiving: &Archiving) -> TargetSettings {
    let schedule = |text: &str| text.parse().expect("a schedule");
    TargetSettings {
        name: "main".into(),
        url: archiving.url.into(),
        options: BTreeMap::new(),
        credentials: Credentials::default(),
        recipients: Recipients::default(),
        plaintext: false,
        log: true,
        full: schedule(archiving.full),
        flush_interval: Duration::from_millis(archiving.flush),
        flush_bytes: archiving.flush_bytes,
        // No merging: compressing a large object needs two real threads.
        merge_interval: Duration::ZERO,
        bandwidth: None,
        durable: true,
        care: MaintenanceSettings {
            verify: schedule("*/5 * * * *"),
            level: Level::Chain,
            identity_file: None,
            keep: None,
            prune: schedule("0 4 * * *"),
        },
        drill: None,
    }
}

/// Replica comparisons and scrubs run often enough to overlap with every fault.
fn verification() -> VerifyConfig {
    let mut config = VerifyConfig::default();
    config.compare_interval = Some(Duration::from_millis(200));
    config.scrub_interval = Some(Duration::from_millis(600));
    config
}

/// One machine.
pub(crate) struct Machine {
    pub(crate) place: MachineIndex,
    pub(crate) log: MemoryLog,
    pub(crate) behaviour: DiskBehaviour,
    /// How far its wall clock is ahead, in milliseconds.
    pub(crate) skew: i64,
    /// The step until which its process is paused.
    pub(crate) paused_until: u64,
    /// Whether that pause is a suspend, in which the monotonic clock stops.
    pub(crate) is_suspended: bool,
    /// The step until which its serving runtime hangs.
    pub(crate) hung_until: u64,
    /// The steps of all suspends of this process, one in progress included.
    pub(crate) suspended: u64,
    /// See [`Geography::clock_rates`].
    clock_rate: u64,
    /// When its process restarts; `None` if it runs or stays down.
    pub(crate) back_at: Option<u64>,
    /// A planted bug: fsync reports success without syncing.
    pub(crate) lies: bool,
    /// The next sync of the log fails.
    disk_fails: bool,
    /// The number of processes started so far.
    pub(crate) lives: u64,
    /// Set after an injected disk failure, which allows the process to exit.
    was_failed: bool,
    /// Set from a corruption of the disk until it is wiped. The process may then refuse to serve.
    pub(crate) is_damaged: bool,
    /// The disk was wiped, so later processes join instead of bootstrapping.
    pub(crate) was_emptied: bool,
    /// The setting `peers`, which replaces the other sources of members.
    pub(crate) peers: Vec<String>,
    /// The last step at which the disk lost data.
    pub(crate) lost_data_at: Option<u64>,
    /// Present during a graceful shutdown, and true once that has finished.
    ended: Option<Arc<AtomicBool>>,
    /// The source and the sink of syncs, in a run with users.
    pub(crate) outside: Option<Outside>,
    /// Whether a standby sends it requests.
    pub(crate) is_mirrored: bool,
    host: SimulatedHost,
    pub(crate) store: Store,
    pub(crate) engines: MemoryEngines,
    pub(crate) folder: PathBuf,
    pub(crate) disk: Option<Arc<Disk>>,
    random: SmallRng,
    /// The completion step of each pending disk operation.
    due: VecDeque<u64>,
    process: Option<Process>,
}

impl Machine {
    pub(crate) fn new(place: MachineIndex, home: &Path, seed: u64, behaviour: DiskBehaviour, store: &Store) -> Self {
        Self {
            place,
            log: MemoryLog::held(),
            behaviour,
            skew: 0,
            paused_until: 0,
            is_suspended: false,
            hung_until: 0,
            suspended: 0,
            clock_rate: TRUE_RATE,
            back_at: None,
            lies: false,
            disk_fails: false,
            lives: 0,
            was_failed: false,
            is_damaged: false,
            was_emptied: false,
            peers: Vec::new(),
            lost_data_at: None,
            ended: None,
            outside: None,
            is_mirrored: false,
            host: SimulatedHost::new(seed),
            store: store.clone(),
            engines: MemoryEngines::default(),
            disk: None,
            folder: home.join(format!("n{}", place + 1)),
            random: SmallRng::seed_from_u64(seed ^ 0xD15C),
            due: VecDeque::new(),
            process: None,
        }
    }

    pub(crate) fn add_disk(&mut self) {
        let disk = Arc::new(Disk::new(&self.folder, &self.log, &self.engines));
        self.host.set_disk(self.disk.insert(disk).clone());
    }

    fn config(&self, settings: &Settings) -> NodeConfig {
        let name = |place: MachineIndex| format!("n{}", place + 1);
        let founders: BTreeMap<_, _> = (0..settings.founders).map(|place| (name(place), address(place))).collect();
        let origin = if !self.peers.is_empty() {
            Origin::Directory
        } else if self.place < settings.founders && !self.was_emptied {
            Origin::FirstMembers(founders)
        } else {
            // List all other machines, since any of them may be a member by then.
            let addresses = (0..MACHINES).filter(|place| *place != self.place).map(address).collect();
            Origin::Join(Join { addresses, votes: true, replaces: None })
        };
        let member = Member {
            name: name(self.place),
            peer_addr: address(self.place),
            client_url: format!("http://{}", name(self.place)),
            zone: settings.geography.zones[self.place].into(),
            ..Member::default()
        };
        let raft = RaftConfig {
            data_dir: self.folder.clone(),
            timers: settings.timers,
            log: LogConfig { medium: self.log.medium(), ..LogConfig::default() },
            state: StateConfig::new(settings.overlay_bytes, 16 * 1024),
            engine_cache_bytes: 1024 * 1024,
            snapshot_log_bytes: settings.snapshot_log_bytes,
            catchup_bytes_per_second: 50 * 1024 * 1024,
            engines: Engines::Memory(Arc::new(self.engines.clone())),
        };
        let stores = StoreProvider::Given(self.store.line(self.place));
        let places = settings.archive.iter().map(backup_target).collect();
        let archive =
            ArchiveConfig { places, stores, declare: quorate::internals::config::DECLARE, ..ArchiveConfig::default() };
        let policy = MemberPolicy::default();
        // Rejoining would quarantine files, but the corrupt data here is in memory.
        let rejoins = !self.is_damaged;
        NodeConfig { data_dir: self.folder.clone(), member, origin, rejoins, policy, raft, archive }
    }

    /// Starts a process. Fails if the node can't be opened.
    pub(crate) fn boot(&mut self, now: u64, settings: &Settings, outbox: &Outbox) -> Result<(), String> {
        assert!(self.process.is_none(), "one process at a time");
        let config = self.config(settings);
        let (serving, runtime) = (settings.has_serving_runtime.then(paused_runtime), paused_runtime());
        serving.iter().for_each(|serving| serving::align(serving, &runtime));
        self.clock_rate = settings.geography.clock_rates[self.place];
        self.update_host(now);
        let _host = self.host.enter();
        let inside = serving.as_ref().unwrap_or(&runtime).enter();
        let transport = outbox.transport(self.place);
        let options = harness::SimulatedOptions {
            raft_runtime: serving.as_ref().map(|_| runtime.handle().clone()),
            peers: if serving.is_some() { Vec::new() } else { self.peers.clone() },
            verify: verification(),
            read_leases: settings.read_leases,
            local_reads: settings.local_reads[self.place],
        };
        let (node, handler) = harness::node(&config, transport, options).map_err(|error| error.to_string())?;
        let metrics = Metrics::new();
        let (started, starting) = (Arc::new(Mutex::new(None)), node.clone());
        let (outcome, outside, registry) = (Arc::clone(&started), self.outside.clone(), metrics.clone());
        serving.as_ref().unwrap_or(&runtime).spawn(async move {
            let result = starting.start(&config, &registry).await;
            let outside = outside.filter(|_| result.is_ok());
            *outcome.lock() = Some(result.map_err(|error| error.to_string()));
            if let Some(outside) = outside {
                Box::pin(syncs::run(starting, outside)).await;
            }
        });
        let router = (self.outside.is_some() || self.is_mirrored).then(|| {
            let etcd = crate::sim::users::etcd_config(self.place);
            api::router(harness::api(node.clone(), etcd, Some(crate::sim::jwt::keys())))
        });
        let epoch = quorate::internals::clock::now();
        drop(inside);
        let threads = LocalSet::new();
        self.process = Some(Process {
            node,
            handler,
            router,
            metrics,
            threads,
            serving,
            runtime,
            epoch,
            begun_at: now,
            pipes: BTreeMap::new(),
            started,
        });
        self.lives += 1;
        (self.back_at, self.paused_until, self.suspended) = (None, 0, 0);
        Ok(())
    }

    /// The time that this machine's clocks count in `steps` steps.
    fn counted(&self, steps: u64) -> Duration {
        Duration::from_millis(steps * self.clock_rate / TRUE_RATE)
    }

    /// How often the running process has used early commit, read leases and fast failover.
    pub(crate) fn fast_paths(&self) -> FastPaths {
        let of_process = |process: &Process| self.within(|_, _| FastPaths::of(&process.metrics));
        self.process.as_ref().and_then(of_process).unwrap_or_default()
    }

    pub(crate) fn gauge(&self, name: &str) -> Option<f64> {
        let text = self.process.as_ref().and_then(|process| self.within(|_, _| process.metrics.encode()))?;
        text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    }

    fn update_host(&self, now: u64) {
        let wall = (WALL_BEGIN + now).saturating_add_signed(self.skew);
        self.host.set_wall(WallTime::new(wall));
        self.host.set_uptime(self.counted(now));
        self.host.set_pause(Duration::from_millis(self.behaviour.work));
    }

    /// Fails either the next fsync of the log, or one of the state's next batches, which interrupts a checkpoint.
    pub(crate) fn fail_disk(&mut self) {
        self.disk_fails = self.random.random_bool(0.5);
        if !self.disk_fails {
            let batch = self.random.random_range(1..=CHECKPOINT_BATCHES);
            self.engines.all().iter().for_each(|engine| engine.fail(FaultPoint::Commit, batch));
        }
    }

    /// Cancels a disk failure that has not happened yet.
    pub(crate) fn cancel_disk_failure(&mut self) {
        self.disk_fails = false;
        self.engines.all().iter().for_each(|engine| engine.fail(FaultPoint::Commit, u64::MAX));
    }

    /// Whether an injected disk failure explains an exit for this reason.
    pub(crate) fn may_end(&self, reason: &str) -> bool {
        self.was_failed || reason.contains(INJECTED)
    }

    /// Starts a graceful shutdown. [`Self::has_ended`] reports its completion.
    pub(crate) fn stop(&mut self) {
        let ended = Arc::new(AtomicBool::new(false));
        let is_stopping = self.is_stopping();
        let done = Arc::clone(&ended);
        let spawned = self.within(|node, runtime| {
            let node = node.clone();
            if !is_stopping {
                runtime.spawn(async move {
                    node.step_down().await;
                    node.stop().await;
                    done.store(true, Ordering::Relaxed);
                });
            }
        });
        if spawned.is_some() && !is_stopping {
            self.ended = Some(ended);
        }
    }

    /// Whether a graceful shutdown has started. The node still looks healthy during its first part.
    pub(crate) fn is_stopping(&self) -> bool {
        self.ended.is_some()
    }

    /// Whether a graceful shutdown has finished.
    pub(crate) fn has_ended(&self) -> bool {
        self.ended.as_ref().is_some_and(|ended| ended.load(Ordering::Relaxed))
    }

    /// Kills the process.
    pub(crate) fn crash(&mut self, how: Crash) {
        let Some(process) = self.process.take() else { return };
        let _host = self.host.enter();
        let Process { node, handler, router, metrics, threads, serving, runtime, .. } = process;
        {
            let _inside = runtime.enter();
            drop((node, handler, router, metrics, threads));
        }
        drop((serving, runtime));
        // Discard threads that were spawned but have not started.
        drop(self.host.take_threads());
        let (keep_log, keep_state) = match how {
            Crash::Kill => (usize::MAX, usize::MAX),
            Crash::PowerCut(part) => {
                let part = part as usize;
                (self.log.unsynced() * part / 1_000, self.random.random_range(0..=part.div_ceil(100)))
            }
        };
        self.log.crash(keep_log);
        for engine in self.engines.all() {
            engine.crash(if self.disk.is_some() { 0 } else { keep_state });
        }
        self.due.clear();
        (self.disk_fails, self.was_failed, self.ended) = (false, false, None);
    }

    /// Wipes the disk. No process may be running.
    pub(crate) fn wipe(&mut self, now: u64) {
        assert!(self.process.is_none(), "a process uses the disk");
        (self.was_emptied, self.lost_data_at) = (true, Some(now));
        self.log = MemoryLog::held();
        self.engines = MemoryEngines::default();
        if self.folder.exists() {
            std::fs::remove_dir_all(&self.folder).expect("the folder can be removed");
        }
    }

    /// Corrupts the disk. No process may be running. Returns `false` if there was nothing to corrupt.
    pub(crate) fn damage(&mut self, what: Damage, now: u64) -> bool {
        assert!(self.process.is_none(), "a process uses the disk");
        let mut snapshots = self.snapshots();
        let newest = snapshots.pop();
        match (what, newest) {
            (Damage::NoLog, _) => self.log = MemoryLog::held(),
            (Damage::NoState, _) => self.engines = MemoryEngines::default(),
            (Damage::NeitherStateNorSnapshots, newest) => {
                self.engines = MemoryEngines::default();
                snapshots.iter().chain(&newest).for_each(|file| std::fs::remove_file(file).expect("a file"));
            }
            (_, None) => return false,
            (Damage::NoSnapshot, Some(newest)) => std::fs::remove_file(newest).expect("a file"),
            (Damage::ShortSnapshot | Damage::FlippedSnapshot, Some(newest)) => {
                let mut bytes = std::fs::read(&newest).expect("a file");
                let at = self.random.random_range(0..bytes.len());
                if what == Damage::ShortSnapshot {
                    bytes.truncate(at);
                } else {
                    bytes[at] ^= 1 << self.random.random_range(0..8);
                }
                std::fs::write(&newest, bytes).expect("a file");
            }
        }
        (self.is_damaged, self.lost_data_at) = (true, Some(now));
        true
    }

    /// Whether its newest snapshot refers to value files.
    pub(crate) fn has_shared_snapshot(&self) -> bool {
        let index = |file: PathBuf| Some(file.file_stem()?.to_str()?.split_once('-')?.1.to_owned());
        let newest = self.snapshots().pop().and_then(index);
        newest.is_some_and(|index| self.folder.join(format!("snapshots/{index}-1.values")).exists())
    }

    /// Its snapshot files, the newest last.
    pub(crate) fn snapshots(&self) -> Vec<PathBuf> {
        let Ok(folder) = std::fs::read_dir(self.folder.join("snapshots")) else { return Vec::new() };
        let files = folder.map(|entry| entry.expect("a folder in memory").path());
        let mut files: Vec<_> = files.filter(|file| file.extension().is_some_and(|end| end == "snapshot")).collect();
        let position = |file: &PathBuf| -> Vec<u64> {
            let name = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            name.split('-').filter_map(|number| number.parse().ok()).collect()
        };
        files.sort_by_key(position);
        files
    }

    /// The state stores on disk, as a starting process would find them. There are two while one replaces the other.
    pub(crate) fn states(&self) -> impl Iterator<Item = StateMachine> {
        let open = |engine| StateMachine::open(Arc::new(engine), StateConfig::new(64 << 20, 0));
        // With a disk, the engines hold pages.
        self.engines
            .all()
            .into_iter()
            .filter(|_| self.disk.is_none())
            .map(move |engine| open(engine).expect("memory does not fail"))
    }

    pub(crate) fn runs(&self) -> bool {
        self.process.is_some()
    }

    pub(crate) fn node(&self) -> Option<&Node> {
        self.process.as_ref().map(|process| &process.node)
    }

    pub(crate) fn router(&self) -> Option<Router> {
        self.process.as_ref()?.router.clone()
    }

    /// Gives a founder the identity that the first release has assigned to it. No bootstrap has agreed on a format level.
    pub(crate) fn write_first_identity(&self) {
        let (id, name) = (NodeId::new(self.place as u64 + 1), format!("n{}", self.place + 1));
        let identity = Identity { cluster: ClusterId::new(7), id, name, has_log: false };
        let written = Directory::open(&self.folder).and_then(|directory| directory.write_identity(&identity));
        written.expect("the folder can be written");
    }

    /// The result of this process's start; `None` while it is starting.
    pub(crate) fn started(&self) -> Option<Result<(), String>> {
        self.process.as_ref().and_then(|process| process.started.lock().clone())
    }

    /// Runs something as if from within the process, without letting time pass there.
    pub(crate) fn within<T>(&self, work: impl FnOnce(&Node, &Runtime) -> T) -> Option<T> {
        let process = self.process.as_ref()?;
        let _host = self.host.enter();
        let runtime = process.serving.as_ref().unwrap_or(&process.runtime);
        let _inside = runtime.enter();
        Some(work(&process.node, runtime))
    }

    /// Gives a request to the process; `false` if there is none.
    pub(crate) fn receive(&mut self, packet: &Packet, outbox: &Outbox) -> bool {
        if let Some(pipe) = packet.pipe {
            return self.receive_in_order(pipe, packet, outbox);
        }
        let Some(process) = &self.process else { return false };
        let (handler, outbox, packet) = (Arc::clone(&process.handler), outbox.clone(), packet.clone());
        self.within(|_, _| {
            process.runtime.spawn(async move {
                let Load::Request(channel, request) = &packet.load else { return };
                let answer = handler.handle(*channel, request.clone()).await;
                outbox.answer(&packet, answer);
            })
        });
        true
    }

    fn receive_in_order(&mut self, pipe: u64, packet: &Packet, outbox: &Outbox) -> bool {
        let host = self.host.clone();
        let Some(process) = &mut self.process else { return false };
        let _host = host.enter();
        let _inside = process.runtime.enter();
        let queue = process.pipes.entry(pipe).or_insert_with(|| {
            let (queue, mut packets) = mpsc::unbounded_channel::<Packet>();
            let (handler, outbox) = (Arc::clone(&process.handler), outbox.clone());
            process.runtime.spawn(async move {
                while let Some(packet) = packets.recv().await {
                    let Load::Request(channel, request) = &packet.load else { return };
                    let answer = handler.handle(*channel, request.clone()).await;
                    outbox.answer(&packet, answer);
                }
            });
            queue
        });
        queue.send(packet.clone()).is_ok()
    }

    /// Completes the disk operations that are due.
    fn drive_disk(&mut self, now: u64) {
        while self.due.len() < self.log.orders() {
            let done = now + self.random.random_range(self.behaviour.sync.0..=self.behaviour.sync.1);
            // The log writer completes operations in order.
            let done = self.due.back().map_or(done, |before| done.max(*before));
            self.due.push_back(done);
        }
        while self.due.front().is_some_and(|due| *due <= now) {
            self.due.pop_front();
            if self.disk_fails {
                (self.disk_fails, self.was_failed) = (false, true);
                self.log.fail("the simulated disk failed");
                self.due.clear();
                return;
            }
            if self.lies {
                self.log.pretend();
            } else {
                self.log.complete();
            }
        }
    }

    /// Runs the process until step `now`.
    pub(crate) fn run(&mut self, now: u64) {
        let Some(process) = &mut self.process else { return };
        if now < self.paused_until {
            process.begun_at += u64::from(self.is_suspended);
            return;
        }
        self.update_host(now);
        let host = self.host.clone();
        let _host = host.enter();
        let Some(process) = self.process.take() else { return };
        {
            let _inside = process.runtime.enter();
            self.drive_disk(now);
        }
        let until = process.epoch + self.counted(now - process.begun_at);
        let woke_up = now == self.paused_until && now > 0;
        for begin in host.take_threads() {
            process.threads.spawn_local(begin());
        }
        process.threads.block_on(&process.runtime, async move {
            if woke_up {
                // After a pause the clock jumps, and overdue timers fire at once.
                tokio::time::advance(until.saturating_duration_since(quorate::internals::clock::now())).await;
            }
            tokio::time::sleep_until(until).await;
        });
        if let Some(serving) = process.serving.as_ref().filter(|_| now >= self.hung_until) {
            serving::run_until(serving, until);
        }
        self.process = Some(process);
    }
}
