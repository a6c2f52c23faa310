//! Runs one node until a signal: start-up, readiness and shutdown.
//!
//! The functions return after the node has closed its files. After a disk failure they return at once, with the reason.

use std::future::Future;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::etcd::data::refuse_etcd_directory;
use super::etcd::restore::Preparation;
use super::logs::init_node_logs;
use super::member::member_config_with_secrets;
use super::runtime::block_on;
use super::signals::signal;
use super::systemd::{Event, Notifier};
use super::{permissions, signals};
use crate::clock;
use crate::config::{ResolvedConfig, secret_file};
use crate::host::files::{self, RAISE_LIMIT};
use crate::node::{FORCED_MARKER, OpenFiles, guard_against_etcd, record_forced_start};
use crate::recovery::Error;
use crate::server::{ProbeListener, Server, ServerError};
use crate::types::build;

/// The process does not start if the open file limit allows fewer client connections than this.
const CONNECTIONS_MIN: usize = 8;

/// What differs for a node that `quorate etcd` starts.
#[derive(Clone, Copy)]
pub(super) struct EtcdMode<'a> {
    pub(super) ignored_flags: &'a [String],
    pub(super) log_outputs: &'a [String],
    /// Such a directory is guarded only on request, because a rollback starts etcd in it.
    pub(super) is_migrated: bool,
    pub(super) forces_new_cluster: bool,
}

/// Runs one node until SIGTERM or Ctrl-C. Logs the `unknown` variables and the `warnings` about its settings.
pub(crate) fn run(config: ResolvedConfig, unknown: &[String], warnings: &[String]) -> Result<(), Error> {
    secret_file::require_all(&config)?;
    refuse_etcd_directory(&config.data_dir)?;
    init_node_logs(&config, None)?;
    run_checked(config, unknown, warnings, None)
}

/// Like [`run`], for a caller that has checked the directory and the secret files, and has started the logs.
pub(super) fn run_checked(
    config: ResolvedConfig,
    unknown: &[String],
    warnings: &[String],
    etcd: Option<(EtcdMode<'_>, Preparation<'_>)>,
) -> Result<(), Error> {
    let (etcd_mode, preparation) = etcd.unzip();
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
    if let Err(error) = result.as_ref().map_err(Error::masked) {
        notifier.send(Event::Status(format!("Failed: {error}")));
        if etcd_mode.is_some_and(|mode| !mode.log_outputs.is_empty()) {
            tracing::error!(%error, "exiting");
        }
    }
    result
}

fn prepare(preparation: Preparation<'_>, config: &ResolvedConfig, notifier: &Notifier) -> Result<(), Error> {
    // The work blocks this thread, so others must feed the watchdog and answer probes.
    block_on(2, async {
        let _heartbeat = notifier.watch_runtime();
        let probes = listen_for_probes(config).await?;
        let result = Box::pin(preparation.run(config)).await;
        if let Some(probes) = probes {
            probes.stop().await;
        }
        result
    })
}

async fn listen_for_probes(config: &ResolvedConfig) -> Result<Option<ProbeListener>, Error> {
    let Some(address) = &config.probe_listen else { return Ok(None) };
    Server::listen_for_probes(&address.to_string()).await.map(Some).map_err(|error| start_failure(&error))
}

async fn serve_node(config: ResolvedConfig, etcd_mode: Option<EtcdMode<'_>>, notifier: &Notifier) -> Result<(), Error> {
    let opening = notifier.watch_runtime();
    let signals = signals::reload_until(signal()?, notifier)?;
    let mut member = member_config_with_secrets(&config)?;
    // Start the probe listener first: opening the data may take longer than a liveness probe waits.
    let probes = listen_for_probes(&config).await?;
    probes.iter().for_each(|probes| member.report_to(probes));
    let server = Server::bind(member).await.map_err(|error| start_failure(&error))?;
    if etcd_mode.is_some_and(|mode| !mode.is_migrated)
        && let Err(error) = guard_against_etcd(&config.data_dir)
    {
        tracing::warn!(%error, "can't create the files that keep etcd from starting in the data directory");
    }
    if let Some(Err(error)) = etcd_mode.map(|mode| record_forced_start(&config.data_dir, mode.forces_new_cluster)) {
        let marker = config.data_dir.join(FORCED_MARKER);
        return Err(Error::usage(format!("can't update {}: {error}", marker.display())));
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

/// Raises the open file limit as far as allowed. Fails if it is still too low for these nodes.
pub(super) fn raise_file_limit(nodes: &[ResolvedConfig]) -> Result<(), Error> {
    let allowed = files::raise_limit();
    let reserved: Vec<_> = nodes.iter().map(|_| OpenFiles::at_startup()).collect();
    let capacity = files::client_connection_capacity();
    let wanted: usize = nodes.iter().map(ResolvedConfig::connections_needed).sum();
    drop(reserved);
    if capacity < CONNECTIONS_MIN {
        return Err(Error::usage(format!(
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

/// Starts a node, calls `ready` once it serves, and runs it until `signals` completes.
pub(super) async fn run_server(
    server: &Server,
    config: &ResolvedConfig,
    notifier: &Notifier,
    signals: impl Future<Output = ()>,
    ready: impl FnOnce(),
    stop: &CancellationToken,
) -> Result<(), Error> {
    permissions::restrict_existing_data(&config.data_dir);
    let work = async {
        if server.node().would_split_cluster(config.bootstrap_delay).await {
            return Err(Error::usage(format!(
                "{} has no data, but a running cluster has a member at this node's peer address; not bootstrapping a \
                 second cluster. To rejoin, start with --join. In etcd mode, list all members in --initial-cluster, and \
                 set --initial-cluster-state existing",
                config.data_dir.display()
            )));
        }
        server.start().await.map_err(|error| start_failure(&error))?;
        server.node().serve_admin_recovery(config.data_dir.clone());
        // Report readiness without a quorum: the other members may be started only after this one is ready.
        notifier.send(Event::Ready);
        while let Err(reason) = server.node().ready(clock::now() + READY_PROBE).await {
            tracing::debug!(reason, "not ready yet");
            tokio::time::sleep(READY_PAUSE).await;
        }
        tracing::info!(clients = server.client_addr(), "serving");
        ready();
        Err(Error::corrupt(format!("exiting after a local failure: {}", server.failed().await)))
    };
    let result = tokio::select! {
        result = work => result,
        never = notifier.report_status(server.node()) => never,
        reason = server.failed() => Err(Error::corrupt(format!("exiting after a local failure: {reason}"))),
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

/// Corruption has its own exit code. Any other start-up failure is a usage error for the operator to fix.
pub(super) fn start_failure(error: &ServerError) -> Error {
    let is_corrupt = matches!(error, ServerError::Node(error) if error.is_damage());
    if is_corrupt { Error::corrupt(error.to_string()) } else { Error::usage(error.to_string()) }
}
