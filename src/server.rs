//! One complete member: both listeners, the node, the service, the HTTP front end and the metrics.
//!
//! Nothing is written before both ports are bound. Health checks are served while the cluster bootstraps. Shutdown
//! drains clients, then stops Raft, then closes peer connections; a leader can transfer leadership first.
//!
//! Raft and the peer listener run on a thread that the member starts, so client work cannot delay a heartbeat.
//! Everything else runs on the caller's runtime.
//!
//! This example embeds a cluster of one member, and writes to it:
//!
//! ```
//! use quorate::client::{Client, WriteOptions};
//! use quorate::server::{NodeConfig, Origin, RaftConfig, Server, ServerConfig};
//! use quorate::types::{Key, Member};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let data_dir = dir.path().to_owned();
//! // Port 0 picks a free port. The members of a larger cluster need fixed peer addresses.
//! let clients = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
//! let peers = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
//! let (client_addr, peer_addr) = (clients.local_addr()?.to_string(), peers.local_addr()?.to_string());
//! let client_url = format!("http://{client_addr}");
//!
//! let node = NodeConfig {
//!     data_dir: data_dir.clone(),
//!     member: Member {
//!         name: "n1".into(),
//!         peer_addr: peer_addr.clone(),
//!         client_url: client_url.clone(),
//!         ..Member::default()
//!     },
//!     origin: Origin::FirstMembers([("n1".into(), peer_addr.clone())].into()),
//!     rejoins: true,
//!     policy: Default::default(),
//!     raft: RaftConfig {
//!         data_dir,
//!         timers: Default::default(),
//!         log: Default::default(),
//!         state: Default::default(),
//!         engine_cache_bytes: 16 << 20,
//!         snapshot_log_bytes: 64 << 20,
//!         catchup_bytes_per_second: 50 << 20,
//!         engines: Default::default(),
//!     },
//!     archive: Default::default(),
//! };
//! let config = ServerConfig { node, client_addr, peer_addr, api: Default::default() };
//! let server = Server::open_on(config, clients, peers)?;
//! server.start().await?;
//!
//! let client = Client::builder().endpoints([client_url]).timeout(std::time::Duration::from_secs(60)).build()?;
//! client.put(&Key::new("greeting")?, "hello".into(), WriteOptions::default()).await?;
//!
//! server.stop().await;
//! # Ok(())
//! # }
//! ```

use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api::{Api, ApiMetrics};
use crate::audit::AuditLog;
use crate::encryption::Rotation;
use crate::host;
use crate::host::runtime_thread::RuntimeThread;
use crate::net;
use crate::node::{self, DirectoryError, Node};
use crate::service::Service;
use crate::sync;
use crate::telemetry::Metrics;
use crate::transport::listener::{self, ListenerLimits};
use crate::transport::metrics::TransportMetrics;
use crate::transport::tcp::TcpTransport;
use crate::types::{BaseUrl, Name};
use crate::wire::SyncDeclaration;

// The configuration and errors of a member. Their own modules are internal.
#[doc(inline)]
pub use crate::{
    api::{ApiConfig, InvalidConfig, JwtKeys, JwtSettings, SetupSecret},
    encryption::{KeyError, KeySource},
    listener::ProbeListener,
    node::{
        AdvertisedAddress, AdvertisedLocation, ArchiveConfig, FirstMembers, History, Join, MemberPolicy, NodeConfig,
        Origin, StartError, VerifyConfig,
    },
    raft::{RaftConfig, Timers},
    state::{Grant, Permission},
    tls::{NodeTls, TlsFiles},
};

#[doc(hidden)]
pub use crate::compat::names::server::*;

/// The configuration of a member.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// The identity, data directory and Raft settings.
    pub node: NodeConfig,
    /// The address of the client listener, as `host:port`.
    pub client_addr: String,
    /// The address of the peer listener, as `host:port`.
    pub peer_addr: String,
    /// The limits of the HTTP API.
    pub api: ApiConfig,
}

/// The optional features of a member. All are off by default.
#[derive(Debug, Clone, Default)]
pub struct ServerOptions {
    /// The certificates for TLS on both listeners.
    pub tls: Option<NodeTls>,
    /// The source of the key for encryption at rest.
    pub encryption_key: Option<KeySource>,
    /// The audit log.
    pub audit: Option<AuditConfig>,
    /// The keys that verify JWTs.
    pub jwt: Option<JwtKeys>,
    /// The secret that admin requests require until authentication is enabled.
    pub setup_secret: Option<SetupSecret>,
    /// The rate limit of each client, in requests per second.
    pub client_rate_max: Option<u32>,
    /// The directory of the files that syncs refer to; by default inside the data directory.
    pub sync_files: Option<PathBuf>,
    /// The syncs that this member declares to the cluster.
    pub syncs: Vec<(Name, SyncDeclaration)>,
}

/// The settings of the audit log. Admin requests, sign-ins and denied requests are always recorded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditConfig {
    /// The kinds of access to keys that are recorded too, by prefix.
    pub rules: Vec<Grant>,
    /// The size limit of the log, in bytes.
    pub bytes_max: u64,
}

/// Why a member can't start.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// A port can't be bound.
    #[error("can't listen on {address} for {purpose}: {source}; free the port, or give another with {flag}")]
    Listen {
        /// The address.
        address: String,
        /// The listener that needs it.
        purpose: &'static str,
        /// The flag that names it.
        flag: &'static str,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
    /// A limit of the HTTP API is out of range.
    #[error(transparent)]
    Api(#[from] InvalidConfig),
    /// The encryption key can't be read.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The node can't start.
    #[error(transparent)]
    Node(#[from] StartError),
}

/// One member of a cluster, running in this process. Its listeners respond as soon as it is open.
pub struct Server {
    node: Node,
    api: Api,
    /// The directory of the files that syncs refer to, and the syncs that this member declares.
    syncs: (PathBuf, Vec<(Name, SyncDeclaration)>),
    config: NodeConfig,
    metrics: Metrics,
    client_addr: String,
    /// Cancelled once the node has started.
    started: CancellationToken,
    stop_clients: CancellationToken,
    clients: TaskTracker,
    stop_peers: CancellationToken,
    peers: TaskTracker,
    stop_raft_thread: CancellationToken,
    /// The task that owns Raft's thread.
    raft_thread: TaskTracker,
}

async fn listen(address: &str, purpose: &'static str, flag: &'static str) -> Result<TcpListener, ServerError> {
    net::listen(address).await.map_err(|source| ServerError::Listen {
        address: address.to_owned(),
        purpose,
        flag,
        source,
    })
}

/// Starts the thread for Raft, and moves the peer listener to it.
fn start_raft_thread(peers: TcpListener) -> io::Result<(RuntimeThread, TcpListener)> {
    let failed = |error: io::Error| io::Error::new(error.kind(), format!("can't start Raft's thread: {error}"));
    let thread = RuntimeThread::start("raft").map_err(failed)?;
    let peers = {
        let _on_raft_thread = thread.handle().enter();
        peers.into_std().and_then(TcpListener::from_std).map_err(failed)?
    };
    Ok((thread, peers))
}

fn unlock(dir: &Path, source: KeySource) -> Result<Rotation, ServerError> {
    let masters = source.read_for(dir)?;
    let keyring = node::unlock(dir, &masters).map_err(StartError::from)?;
    tracing::info!(fingerprint = keyring.fingerprint(), "the data directory is encrypted");
    Ok(Rotation::new(dir.to_owned(), keyring, source, masters))
}

impl Server {
    /// Binds both ports and opens the data directory. The member responds "not ready" until [`Self::start`] returns.
    ///
    /// # Errors
    /// [`ServerError`]; nothing is left behind but an empty directory.
    pub async fn open(config: ServerConfig) -> Result<Self, ServerError> {
        Self::open_with(ServerOptions::default(), config).await
    }

    /// As [`Self::open`], with optional features such as TLS and encryption.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub async fn open_with(options: ServerOptions, config: ServerConfig) -> Result<Self, ServerError> {
        let clients = listen(&config.client_addr, "clients", "--client-addr").await?;
        let peers = listen(&config.peer_addr, "members", "--peer-addr").await?;
        Self::open_on_with(options, config, clients, peers)
    }

    /// As [`Self::open`], on listeners that are already bound.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_on(config: ServerConfig, clients: TcpListener, peers: TcpListener) -> Result<Self, ServerError> {
        Self::open_on_with(ServerOptions::default(), config, clients, peers)
    }

    /// As [`Self::open_with`], on listeners that are already bound.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_on_with(
        ServerOptions { tls, encryption_key, audit, jwt, setup_secret, client_rate_max, sync_files, syncs }: ServerOptions,
        config: ServerConfig,
        clients: TcpListener,
        peers: TcpListener,
    ) -> Result<Self, ServerError> {
        config.api.validate()?;
        let metrics = Metrics::new();
        let transport_metrics = metrics.register(TransportMetrics::register);
        let transport =
            TcpTransport::new(transport_metrics.clone()).with_tls(tls.clone()).with_rtt(config.node.raft.timers.rtt);
        let rotation = encryption_key.map(|source| unlock(&config.node.data_dir, source)).transpose()?;
        let (raft_thread, peers) = start_raft_thread(peers).map_err(|error| StartError::Raft(error.into()))?;
        let transport = Arc::new(transport.with_reserved_thread(raft_thread.id()));
        let node = Node::open_with_raft_on(Some(raft_thread.handle().clone()), &config.node, transport)?;
        if clients.local_addr().is_ok_and(|address| !address.ip().is_loopback()) {
            node.mark_exposed();
        }
        let client_addr = clients.local_addr().map_or(config.client_addr, |address| address.to_string());
        let text = metrics.clone();
        let api_metrics = metrics.register(ApiMetrics::register);
        let service = Arc::new(Service::new(node.clone(), config.api.service()));
        if let Some(AuditConfig { rules, bytes_max }) = audit {
            let log = AuditLog::open(&config.node.data_dir, &config.node.member.name, bytes_max);
            let log = log.map_err(|(path, source)| DirectoryError::Io { action: "write", path, source });
            let log = log.map_err(StartError::from)?;
            service.audit.set_audit_log(log.clone(), &rules);
            node.set_audit_log(log);
        }
        client_rate_max.into_iter().for_each(|rate| service.admitter.set_rate_limit(rate));
        setup_secret.into_iter().for_each(|secret| service.set_setup_secret(secret));
        jwt.iter().for_each(|keys| service.authenticator.set_jwt_keys(keys.clone()));
        let api = Api::with_service(service, config.api, api_metrics, move || text.encode());
        api.allow_origin(&config.node.member.client_url);
        let sync_files = sync_files.unwrap_or_else(|| config.node.data_dir.join(sync::FILES));
        let server = Self {
            node,
            api: api.clone(),
            syncs: (sync_files, syncs),
            config: config.node,
            metrics,
            client_addr,
            started: CancellationToken::new(),
            stop_clients: CancellationToken::new(),
            clients: TaskTracker::new(),
            stop_peers: CancellationToken::new(),
            peers: TaskTracker::new(),
            stop_raft_thread: CancellationToken::new(),
            raft_thread: TaskTracker::new(),
        };
        let stop_clients = server.stop_clients.clone();
        if let Some(tls) = &tls {
            server.metrics.register(|registry| tls.register(registry));
            server.node.watch_certificates(tls.clone());
            host::spawn(&server.clients, tls.clone().reload_on_change(stop_clients.clone()));
        }
        if let Some(rotation) = rotation {
            server.metrics.register(|registry| rotation.register(registry));
            host::spawn(&server.clients, rotation.run(stop_clients.clone()));
        }
        if let Some(keys) = jwt {
            host::spawn(&server.clients, keys.follow_file(stop_clients.clone()));
        }
        server.serve_peers(raft_thread, peers, tls.clone(), transport_metrics);
        let etcd_metrics = server.metrics.register(crate::etcd::Metrics::register);
        host::spawn(&server.clients, crate::listener::serve_front_ends(tls, clients, api, etcd_metrics, stop_clients));
        Ok(server)
    }

    /// Serves the peer port on Raft's thread. That thread ends with [`Self::stop`], or with the current runtime.
    fn serve_peers(&self, thread: RuntimeThread, peers: TcpListener, tls: Option<NodeTls>, metrics: TransportMetrics) {
        let (handler, limits) = (self.node.peer_handler_for_raft_thread(), ListenerLimits::default());
        {
            let _on_raft_thread = thread.handle().enter();
            listener::serve_with(tls, peers, handler, limits, metrics, self.stop_peers.clone(), &self.peers);
        }
        let stopped = self.stop_raft_thread.clone().cancelled_owned();
        host::spawn(&self.raft_thread, async move {
            stopped.await;
            host::blocking(move || drop(thread)).await
        });
    }

    /// Opens a plaintext port for `/healthz`, `/readyz` and `/metrics`. It passes liveness probes at once, so call this
    /// before the member is opened, and then [`Self::answer_probes`].
    ///
    /// # Errors
    /// [`ServerError::Listen`].
    pub async fn listen_for_probes(address: &str) -> Result<ProbeListener, ServerError> {
        ProbeListener::bind(address).await.map_err(|source| ServerError::Listen {
            address: address.to_owned(),
            purpose: "probes",
            flag: "--probe-listen",
            source,
        })
    }

    /// Makes a probe listener report on this member. Call it once, on the member's runtime.
    pub fn answer_probes(&self, probes: &ProbeListener) {
        probes.front_end().attach(self.api.clone(), self.started.clone());
    }

    /// Replaces the default settings of replica verification. Call it once, before [`Self::start`].
    pub fn configure_verification(&self, config: VerifyConfig) {
        self.node.configure_verification(config);
    }

    /// Bootstraps or joins the cluster if necessary, and replays the log. A bootstrap waits for all initial members.
    ///
    /// # Errors
    /// [`ServerError::Node`].
    pub async fn start(&self) -> Result<(), ServerError> {
        self.node.start(&self.config, &self.metrics).await?;
        self.started.cancel();
        let (files, declared) = self.syncs.clone();
        host::spawn(&self.clients, sync::keep(self.node.clone(), files, self.stop_clients.clone()));
        host::spawn(&self.clients, sync::declare(self.node.clone(), declared, self.stop_clients.clone()));
        Ok(())
    }

    /// Publishes this member's advertised addresses and zone. Call it once, after [`Self::start`].
    pub fn advertise(&self, here: AdvertisedLocation) {
        self.node.advertise(&self.config, here);
    }

    /// Sets how much history this member keeps while it is the leader. Call it once, after [`Self::start`]; by default
    /// all is kept.
    pub fn start_auto_compaction(&self, history: History) {
        self.node.start_auto_compaction(history, sync::held_bytes, self.config.data_dir.clone());
    }

    /// Lets the console call the API from the origin of `url`, such as that of a proxy. The member's own client URL is
    /// always allowed.
    pub fn allow_console_origin(&self, url: &BaseUrl) {
        self.api.allow_origin(url.as_str());
    }

    /// Logs key, lease and transaction requests that take at least this long, with where the time went. The default is
    /// 500 ms, and zero disables the log.
    pub fn set_slow_request_threshold(&self, threshold: Duration) {
        self.api.shared_service().timers.set_slow_request_threshold(threshold);
    }

    /// Sets what `GET /v1/settings` returns. The values must have no secrets.
    pub(crate) fn publish_settings(&self, settings: std::collections::BTreeMap<String, serde_json::Value>) {
        self.api.shared_service().monitoring.publish_settings(settings);
    }

    /// The node, for direct access without authentication. Its interface is internal.
    #[doc(hidden)]
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// The address of the client listener, with the port that was bound.
    #[must_use]
    pub fn client_addr(&self) -> &str {
        &self.client_addr
    }

    /// Waits for a local failure after which the process must exit, and returns its reason.
    pub async fn failed(&self) -> String {
        let reason = self.node.fatal().raised().await;
        if reason.is_empty() {
            return pending().await;
        }
        reason
    }

    /// Transfers leadership if this member is the leader, while clients are still served. Call it before
    /// [`Self::stop`], unless the other members stop too.
    pub async fn step_down(&self) {
        self.node.step_down().await;
    }

    /// Stops the member. It finishes the requests in flight, stops Raft, and then closes the peer listener.
    pub async fn stop(&self) {
        self.stop_clients.cancel();
        self.clients.close();
        self.clients.wait().await;
        self.node.stop().await;
        self.stop_peers.cancel();
        self.peers.close();
        self.peers.wait().await;
        self.stop_raft_thread.cancel();
        self.raft_thread.close();
        self.raft_thread.wait().await;
    }
}
