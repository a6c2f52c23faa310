//! The server process of `serve` and `dev`: logging, signals, runtimes and shutdown.
//!
//! Each node has its own runtime, so that nodes in one process are as independent as separate processes. The functions
//! return after every node has closed its files. After a disk failure they return at once, with the reason.

use std::future::Future;
use std::io;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{self, SignalKind};
use tokio_util::sync::CancellationToken;

use super::etcd_restore::Preparation;
use super::hangup;
use super::systemd::{Event, Notifier};
use crate::api::{ApiConfig, JwtKeys, SetupSecret};
use crate::cli::Failure;
use crate::cli::support::permissions;
use crate::config::{Addresses, LogFormat, LogLevel, ResolvedConfig};
use crate::host::files::{self, RAISE_LIMIT};
use crate::host::runtime_thread::GLOBAL_QUEUE_INTERVAL;
use crate::node::{
    FORCED_MARKER, Join, MemberPolicy, NodeConfig, OpenFiles, Origin, SearchSettings, guard_against_etcd,
    record_forced_start,
};
use crate::raft::{Engines, LogConfig, RaftConfig, Timers};
use crate::server::{MemberConfig, ProbeListener, Server, ServerError};
use crate::state::StateConfig;
use crate::tls::NodeTls;
use crate::types::{Member, build};
use crate::{clock, telemetry};

/// The log filter if `RUST_LOG` is not set: only problems of libraries. [`log_filter`] adds Quorate's level.
///
/// The targets that are off log "Raft has stopped" as an error at every shutdown; the cause is logged elsewhere. The
/// last target would warn at every start that `log/end` is not a chunk file.
const LOG_LIBRARIES: &str = "warn,openraft=error,openraft::raft=off,openraft::core::heartbeat=off,\
    raft_log=warn,chunked_wal=warn,chunked_wal::wal::chunked_wal=error";

/// The log filter of `dev`, which keeps the developer's terminal quiet.
const LOG_DEV: &str = "warn,openraft=error,openraft::raft=off,openraft::core::heartbeat=off,\
    quorate::node::lifecycle::bootstrap=error,chunked_wal::wal::chunked_wal=error";

/// How long the nodes of `dev` may take to become ready.
const DEV_READY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a runtime may take to end its last tasks.
const RUNTIME_END_TIMEOUT: Duration = Duration::from_secs(5);

/// The process does not start if the open file limit allows fewer client connections than this.
const CONNECTIONS_MIN: usize = 8;

/// What differs for a node that `quorate etcd` starts.
#[derive(Clone, Copy)]
pub(in crate::cli) struct EtcdMode<'a> {
    pub(super) ignored_flags: &'a [String],
    pub(super) log_outputs: &'a [String],
    /// Such a directory is guarded only on request, because a rollback starts etcd in it.
    pub(in crate::cli) is_migrated: bool,
    pub(super) forces_new_cluster: bool,
}

/// Runs one node until SIGTERM or Ctrl-C; logs unknown variables and the warnings about its settings. In etcd
/// mode, call [`init_node_logs`] first.
pub(in crate::cli) fn run(
    config: ResolvedConfig,
    unknown: &[String],
    warnings: &[String],
    etcd: Option<(EtcdMode<'_>, Preparation<'_>)>,
) -> Result<(), Failure> {
    let (etcd_mode, preparation) = etcd.unzip();
    if etcd_mode.is_none() {
        init_node_logs(&config, None)?;
    }
    if let Some(EtcdMode { ignored_flags, .. }) = etcd_mode.filter(|mode| !mode.ignored_flags.is_empty()) {
        tracing::warn!(settings = ignored_flags.join(" "), "ignoring settings of etcd that have no effect here");
    }
    for variable in unknown {
        tracing::warn!(variable, "ignoring an unknown environment variable; see 'quorate serve --help'");
    }
    for warning in warnings {
        tracing::warn!(warning, "a setting may not mean what was intended");
    }
    for warning in config.memory_warnings() {
        tracing::warn!(warning, "this node may run out of memory");
    }
    let clients = config.listen.clients.iter().filter(|_| config.tls.secures_clients());
    let peers = config.listen.peers.iter().filter(|_| config.tls.secures_peers());
    for url in clients.chain(peers).filter(|url| !url.uses_tls()) {
        tracing::warn!(%url, "this listen URL is plaintext, and checks no certificates");
    }
    let notifier = Notifier::from_environment()?;
    let result = raise_file_limit(std::slice::from_ref(&config))
        .and_then(|()| {
            preparation.filter(Preparation::is_needed).map_or(Ok(()), |work| prepare(work, &config, &notifier))
        })
        .and_then(|()| block_on(config.tuning.runtime_threads, Box::pin(serve_node(config, etcd_mode, &notifier))));
    if let Err(failure) = &result {
        notifier.send(Event::Status(format!("Failed: {failure}")));
        if etcd_mode.is_some_and(|mode| !mode.log_outputs.is_empty()) {
            tracing::error!(error = %failure, "exiting");
        }
    }
    result
}

fn prepare(preparation: Preparation<'_>, config: &ResolvedConfig, notifier: &Notifier) -> Result<(), Failure> {
    // The work blocks this thread, so others must feed the watchdog and answer probes.
    block_on(2, async {
        let _heartbeat = notifier.watch_runtime();
        let probes = listen_for_probes(config).await?;
        let result = Box::pin(preparation.run()).await;
        if let Some(probes) = probes {
            probes.stop().await;
        }
        result
    })
}

async fn listen_for_probes(config: &ResolvedConfig) -> Result<Option<ProbeListener>, Failure> {
    let Some(address) = &config.probe_listen else { return Ok(None) };
    Server::listen_for_probes(&address.to_string()).await.map(Some).map_err(|error| failure(&error))
}

async fn serve_node(
    config: ResolvedConfig,
    etcd_mode: Option<EtcdMode<'_>>,
    notifier: &Notifier,
) -> Result<(), Failure> {
    let opening = notifier.watch_runtime();
    let signals = hangup::reload_until(signal()?, notifier)?;
    let mut member = member_config_with_secrets(&config)?;
    // Start the probe listener first: opening the data may take longer than a liveness probe waits.
    let probes = listen_for_probes(&config).await?;
    probes.iter().for_each(|probes| member.report_to(probes));
    let server = Server::bind(member).await.map_err(|error| failure(&error))?;
    if etcd_mode.is_some_and(|mode| !mode.is_migrated)
        && let Err(error) = guard_against_etcd(&config.data_dir)
    {
        tracing::warn!(%error, "can't create the files that keep etcd from starting in the data directory");
    }
    if let Some(Err(error)) = etcd_mode.map(|mode| record_forced_start(&config.data_dir, mode.forces_new_cluster)) {
        let marker = config.data_dir.join(FORCED_MARKER);
        return Err(Failure::usage(format!("can't update {}: {error}", marker.display())));
    }
    let _heartbeat = notifier.watch_node(server.node());
    drop(opening);
    tracing::info!(
        version = build::VERSION,
        commit = build::COMMIT,
        name = config.name.as_str(),
        data_dir = %config.data_dir.display(),
        clients = server.client_addr(),
        peers = config.peer_addr.to_string(),
        probes = probes.as_ref().map(|probes| probes.address().to_string()),
        memory = %config.memory.total,
        "starting"
    );
    if let Some(warning) = build::UNOPTIMIZED_WARNING {
        tracing::warn!("{warning}");
    }
    let ready = || {
        if etcd_mode.is_some() {
            // etcd's launchers wait for this text.
            tracing::info!("ready to serve client requests");
        }
    };
    let result = run_server(&server, &config, notifier, signals, ready, &CancellationToken::new()).await;
    if let Some(probes) = probes {
        probes.stop().await;
    }
    result
}

/// Runs several nodes in this process until SIGTERM or Ctrl-C; `ready` is called once when all of them serve.
pub(super) fn run_dev(nodes: Vec<ResolvedConfig>, ready: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure> {
    init_logs(LogFormat::Text, LOG_DEV, None)?;
    raise_file_limit(&nodes)?;
    let stop = CancellationToken::new();
    let (results, node_results) = mpsc::sync_channel(2 * nodes.len());
    let threads: Vec<_> = nodes
        .into_iter()
        .map(|config| {
            let stop = stop.clone();
            let results = results.clone();
            thread::Builder::new().name(config.name.to_string()).spawn(move || {
                let result = dev_node(config, &stop, || drop(results.send(Ok(()))));
                // When one node exits, stop the others.
                stop.cancel();
                let _ = results.send(result);
            })
        })
        .collect::<io::Result<_>>()
        .map_err(|error| Failure::unavailable(format!("can't start a thread: {error}")))?;
    drop(results);

    let signals = {
        let stop = stop.clone();
        thread::Builder::new().name("signals".into()).spawn(move || {
            let wait = block_on(1, async move {
                let notifier = Notifier::default();
                let signals = hangup::reload_until(signal()?, &notifier)?;
                tokio::select! {
                    () = signals => stop.cancel(),
                    () = stop.cancelled() => {}
                }
                Ok(())
            });
            drop(wait);
        })
    };
    let signals = signals.map_err(|error| Failure::unavailable(format!("can't start a thread: {error}")))?;
    let mut result = await_ready(&node_results, threads.len()).and_then(|()| ready());
    if result.is_err() {
        stop.cancel();
    }
    for thread in threads {
        // The panic hook has already printed any panic.
        let _ = thread.join();
    }
    let _ = signals.join();
    for node_result in node_results.try_iter() {
        result = result.and(node_result);
    }
    result
}

/// Reads the certificates, the JWT keys and the setup secret.
pub(super) fn member_config_with_secrets(config: &ResolvedConfig) -> Result<MemberConfig, Failure> {
    let jwt = config.jwt.clone().map(JwtKeys::open).transpose().map_err(|error| Failure::usage(error.to_string()))?;
    let setup_secret = config.setup_secret_file.as_deref().map(SetupSecret::read).transpose();
    let setup_secret = setup_secret.map_err(|error| Failure::usage(error.to_string()))?;
    let tls =
        NodeTls::from_settings(&config.tls, config.name.as_str()).map_err(|error| Failure::usage(error.to_string()))?;
    Ok(MemberConfig { tls, jwt, setup_secret, ..member_config(config.clone()) })
}

/// Raises the open file limit as far as allowed. Fails if it is still too low for these nodes.
pub(super) fn raise_file_limit(nodes: &[ResolvedConfig]) -> Result<(), Failure> {
    let allowed = files::raise_limit();
    let reserved: Vec<_> = nodes.iter().map(|_| OpenFiles::at_startup()).collect();
    let capacity = files::client_connection_capacity();
    let wanted: usize = nodes.iter().map(ResolvedConfig::connections_needed).sum();
    drop(reserved);
    if capacity < CONNECTIONS_MIN {
        return Err(Failure::usage(format!(
            "the open file limit is {allowed}, which is too low for the data files and client connections; nothing was \
             changed. {RAISE_LIMIT}"
        )));
    }
    if capacity < wanted {
        tracing::warn!(
            allowed,
            "the open file limit allows only {capacity} client connections, not {wanted}. {RAISE_LIMIT}"
        );
    }
    Ok(())
}

/// Waits until every node serves, or one of them has ended.
fn await_ready(results: &mpsc::Receiver<Result<(), Failure>>, nodes: usize) -> Result<(), Failure> {
    let deadline = clock::now() + DEV_READY_TIMEOUT;
    for _ in 0..nodes {
        match results.recv_timeout(deadline.saturating_duration_since(clock::now())) {
            Ok(result) => result?,
            Err(_) => return Err(Failure::unavailable("the nodes did not become ready in time; see their log")),
        }
    }
    Ok(())
}

fn dev_node(config: ResolvedConfig, stop: &CancellationToken, ready: impl FnOnce()) -> Result<(), Failure> {
    let threads = config.tuning.runtime_threads;
    block_on(threads, async move {
        let mut member = member_config(config.clone());
        // A developer's machine also runs a browser, so guard against DNS rebinding.
        member.api.local_hosts_only = true;
        let server = Server::bind(member).await.map_err(|error| match error {
            ServerError::Listen { address, source, .. } => Failure::usage(format!(
                "can't listen on {address}: {source}; stop the cluster that uses this port, or choose other ports with \
                 --port"
            )),
            error => failure(&error),
        })?;
        run_server(&server, &config, &Notifier::default(), stop.cancelled(), ready, stop).await
    })
}

/// Starts a node, calls `ready` once it serves, and runs it until `signals` completes.
async fn run_server(
    server: &Server,
    config: &ResolvedConfig,
    notifier: &Notifier,
    signals: impl Future<Output = ()>,
    ready: impl FnOnce(),
    stop: &CancellationToken,
) -> Result<(), Failure> {
    permissions::restrict_existing_data(&config.data_dir);
    let work = async {
        if server.node().would_split_cluster(config.bootstrap_delay).await {
            return Err(Failure::usage(format!(
                "{} has no data, but a running cluster has a member at this node's peer address; not bootstrapping a \
                 second cluster. To rejoin, start with --join. In etcd mode, list all members in --initial-cluster, and \
                 set --initial-cluster-state existing",
                config.data_dir.display()
            )));
        }
        server.start().await.map_err(|error| failure(&error))?;
        server.node().serve_admin_recovery(config.data_dir.clone());
        // Report readiness without a quorum: the other members may be started only after this one is ready.
        notifier.send(Event::Ready);
        while let Err(reason) = server.node().ready(clock::now() + READY_PROBE).await {
            tracing::debug!(reason, "not ready yet");
            tokio::time::sleep(READY_PAUSE).await;
        }
        tracing::info!(clients = server.client_addr(), "serving");
        ready();
        Err(Failure::integrity(format!("exiting after a local failure: {}", server.failed().await)))
    };
    let result = tokio::select! {
        result = work => result,
        never = notifier.report_status(server.node()) => never,
        reason = server.failed() => Err(Failure::integrity(format!("exiting after a local failure: {reason}"))),
        () = signals => {
            tracing::info!("stopping: received a signal");
            notifier.send(Event::Stopping);
            // Skip the leadership transfer if all nodes are stopping.
            if !stop.is_cancelled() {
                server.step_down().await;
            }
            Ok(())
        }
        () = server.node().removal().cancelled(), if config.etcd.exit_when_removed => {
            tracing::warn!("stopping: this member was removed from its cluster");
            notifier.send(Event::Stopping);
            Ok(())
        }
        () = stop.cancelled() => Ok(()),
    };
    if server.node().fatal().reason().is_none() {
        server.stop().await;
        tracing::info!("stopped");
    }
    result
}

/// The timeout of one readiness check, and the pause before the next.
const READY_PROBE: Duration = Duration::from_secs(1);
const READY_PAUSE: Duration = Duration::from_millis(50);

pub(in crate::cli) fn block_on<T>(
    threads: usize,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let runtime: io::Result<Runtime> = match threads {
        0 | 1 => Builder::new_current_thread().global_queue_interval(GLOBAL_QUEUE_INTERVAL).enable_all().build(),
        _ => Builder::new_multi_thread()
            .worker_threads(threads)
            .global_queue_interval(GLOBAL_QUEUE_INTERVAL)
            .enable_all()
            .build(),
    };
    let runtime = runtime.map_err(|error| Failure::unavailable(format!("can't start the runtime: {error}")))?;
    let result = runtime.block_on(work);
    runtime.shutdown_timeout(RUNTIME_END_TIMEOUT);
    result
}

/// A future that ends with SIGTERM or Ctrl-C. Must be called inside a runtime.
pub(in crate::cli) fn signal() -> Result<impl Future<Output = ()>, Failure> {
    let mut signals = Signals::listen()?;
    Ok(async move {
        signals.next().await;
    })
}

/// Listens for SIGTERM and Ctrl-C.
pub(in crate::cli) struct Signals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
}

impl Signals {
    /// Must be called inside a runtime.
    pub(in crate::cli) fn listen() -> Result<Self, Failure> {
        let listen = |kind| {
            unix::signal(kind).map_err(|error| Failure::unavailable(format!("can't listen for signals: {error}")))
        };
        Ok(Self { terminate: listen(SignalKind::terminate())?, interrupt: listen(SignalKind::interrupt())? })
    }

    /// Waits for the next signal.
    pub(in crate::cli) async fn next(&mut self) -> SignalKind {
        tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.interrupt.recv() => SignalKind::interrupt(),
        }
    }
}

fn log_filter(level: LogLevel) -> String {
    let filter = format!("quorate={},{LOG_LIBRARIES}", level.as_str());
    if level == LogLevel::Error { filter.replace("warn", "error") } else { filter }
}

pub(super) fn init_node_logs(config: &ResolvedConfig, etcd_outputs: Option<&[String]>) -> Result<(), Failure> {
    init_logs(config.log_format, &log_filter(config.log_level), etcd_outputs)
}

pub(super) fn init_logs(
    format: LogFormat,
    default_directive: &str,
    etcd_outputs: Option<&[String]>,
) -> Result<(), Failure> {
    let format = match format {
        LogFormat::Text => telemetry::LogFormat::Text,
        LogFormat::Json => telemetry::LogFormat::Json,
    };
    telemetry::init_with_outputs(format, default_directive, etcd_outputs)
        .map_err(|error| Failure::usage(error.to_string()))
}

fn node_config(config: &ResolvedConfig) -> NodeConfig {
    let bytes = |size: u64| usize::try_from(size).unwrap_or(usize::MAX);
    let tuning = &config.tuning;
    let raft = RaftConfig {
        data_dir: config.data_dir.clone(),
        timers: Timers::for_rtt(config.rtt),
        log: LogConfig {
            chunk_bytes: tuning.log_chunk_bytes(),
            cache_bytes: tuning.log_cache_bytes,
            ..LogConfig::default()
        },
        state: StateConfig::new(bytes(tuning.write_buffer_bytes), bytes(tuning.value_cache_bytes)),
        engine_cache_bytes: bytes(tuning.state_cache_bytes),
        snapshot_log_bytes: tuning.snapshot_log_bytes,
        catchup_bytes_per_second: tuning.catchup_bytes_per_second,
        engines: Engines::Sled,
    };
    let member = Member {
        name: config.name.to_string(),
        peer_addr: config.advertise_peer_addr.to_string(),
        client_url: config.advertise_client_url.to_string(),
        zone: config.zone.clone(),
        ..Member::default()
    };
    let origin = match (&config.initial_cluster, &config.join) {
        (_, Some(join)) => Origin::Join(Join {
            addresses: join.all().iter().map(ToString::to_string).collect(),
            votes: !config.learner,
            replaces: config.replaces.as_ref().map(ToString::to_string),
        }),
        (Some(cluster), None) => {
            let members = cluster.members().iter();
            Origin::FirstMembers(
                members.map(|member| (member.name.to_string(), member.peer_addr.to_string())).collect(),
            )
        }
        (None, None) => Origin::Directory,
    };
    let policy =
        MemberPolicy { remove_silent_after: config.remove_silent_after, voters_min: config.remove_silent_floor };
    let data_dir = config.data_dir.clone();
    let archive = config.archive.clone();
    NodeConfig { data_dir, member, origin, rejoins: config.rejoins, policy, raft, archive }
}

/// The configuration without the parts that are read from files.
pub(super) fn member_config(config: ResolvedConfig) -> MemberConfig {
    let base =
        MemberConfig::of_node(node_config(&config), config.client_addr.to_string(), config.peer_addr.to_string());
    let tuning = config.tuning;
    MemberConfig {
        settings: config.effective_settings(),
        search: SearchSettings {
            peers: config.peers.iter().flat_map(Addresses::all).map(ToString::to_string).collect(),
            is_learner: config.learner,
            replaces: config.replaces.as_ref().map(ToString::to_string),
        },
        watch_cache_bytes: Some(config.memory.watch_cache_bytes()),
        client_memory_bytes: Some(config.memory.client_bytes()),
        backup_buffer_bytes: Some(config.memory.backup_buffer_bytes()),
        api: ApiConfig {
            value_bytes_max: tuning.value_bytes_max,
            connections_max: tuning.connections_max,
            connections_per_ip_max: tuning.connections_per_ip_max,
            in_flight_bytes_max: tuning.in_flight_bytes_max,
            answer_bytes_max: usize::try_from(config.response_memory.0).unwrap_or(usize::MAX),
            write_time_target: tuning.write_time_target,
            ..ApiConfig::default()
        },
        client_listen: config.listen.clients,
        peer_listen: config.listen.peers,
        metrics_listen: config.listen.metrics,
        etcd: config.etcd,
        cluster_token: config.initial_cluster_token,
        encryption_key: config.encryption_key,
        audit: Some(config.audit),
        require_auth: config.require_auth,
        client_rate_max: config.client_rate_max,
        sync_files: config.sync_files,
        syncs: config.syncs.into_iter().map(|sync| (sync.name, sync.declaration)).collect(),
        verify: Some(config.verify),
        read_leases: config.read_leases,
        local_reads: config.local_reads,
        peer_source_ip: config.peer_source_ip,
        peers_use_socket_files: config.peers_use_socket_files,
        ignore_witness_floor: config.ignore_witness_floor,
        history: Some(config.history),
        advertised: Some(config.advertised),
        console_origins: config.console_origins,
        etcd_cors_origins: config.etcd_cors_origins,
        slow_request_threshold: Some(config.slow_request_threshold),
        ..base
    }
}

/// Corruption has its own exit code. Any other start-up failure is a usage error for the operator to fix.
fn failure(error: &ServerError) -> Failure {
    let is_corrupt = matches!(error, ServerError::Node(error) if error.is_damage());
    if is_corrupt { Failure::integrity(error.to_string()) } else { Failure::usage(error.to_string()) }
}
