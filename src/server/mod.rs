//! One complete member: both listeners, the node, the service, the HTTP front end and the metrics.
//!
//! Nothing is written before all sockets are bound. Health checks are served while the cluster bootstraps. Shutdown
//! drains clients, then stops Raft, then closes peer connections; a leader can transfer leadership first.
//!
//! Raft and the peer listener run on a thread that the member starts, so client work cannot delay a heartbeat.
//! Everything else runs on the caller's runtime.
//!
//! This example embeds a cluster of one member, and writes to it:
//!
//! ```
//! use quorate::client::{Client, WriteOptions};
//! use quorate::server::{MemberConfig, Server};
//! use quorate::types::Key;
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
//! let mut config = MemberConfig::new("n1", data_dir, &client_addr, &peer_addr);
//! config.client_rate_max = Some(1_000);
//! let server = Server::with_listeners(config, clients, peers)?;
//! server.start().await?;
//!
//! let client = Client::builder().endpoints([client_url]).timeout(std::time::Duration::from_secs(60)).build()?;
//! client.put(&Key::new("greeting")?, "hello".into(), WriteOptions::default()).await?;
//!
//! server.stop().await;
//! # Ok(())
//! # }
//! ```

mod config;

use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api::Api;
use crate::encryption::Rotation;
use crate::host::runtime_thread::RuntimeThread;
use crate::host::tasks::{Task, Tasks};
use crate::listener::ProbeThread;
use crate::net::{self, Listeners};
use crate::node::{self, Node, NodeOptions};
use crate::service::{Service, ServiceOptions};
use crate::telemetry::Metrics;
use crate::transport::listener::{self, ListenerLimits};
use crate::transport::metrics::TransportMetrics;
use crate::transport::tcp::TcpTransport;
use crate::types::{BaseUrl, ListenAddress, ListenUrl, Name};
use crate::wire::SyncDeclaration;
use crate::{host, sync};

pub(crate) use crate::net::Schemes;

pub use config::{AuditConfig, MemberConfig};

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
    service::EtcdConfig,
    state::{Grant, Permission},
    tls::{NodeTls, TlsFiles},
};

/// Why a member can't start.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// A port can't be bound.
    #[error("can't listen on {address} for {purpose}: {source}; {} with {flag}", listen_remedy(.address, .source))]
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

fn listen_remedy(address: &str, source: &io::Error) -> &'static str {
    let is_url = address.contains("://");
    let is_taken_port = address.starts_with("http") && source.kind() == io::ErrorKind::AddrInUse;
    if is_url && !is_taken_port { "fix that, or give another URL" } else { "free the port, or give another" }
}

/// One member of a cluster, running in this process. Its listeners respond as soon as it is open.
pub struct Server {
    node: Node,
    api: Api,
    /// The directory of the files that syncs refer to, and the syncs that this member declares.
    syncs: (PathBuf, Vec<(Name, SyncDeclaration)>),
    config: NodeConfig,
    history: Option<History>,
    advertised: Option<AdvertisedLocation>,
    metrics: Metrics,
    client_addr: String,
    /// Cancelled once the node has started.
    started: CancellationToken,
    clients: Tasks,
    peers: Tasks,
    /// The task that owns Raft's thread.
    raft_thread: Tasks,
    /// Serves the metrics URLs.
    metrics_thread: Option<ProbeThread>,
}

async fn listen(address: &str, purpose: &'static str, flag: &'static str) -> Result<Listeners, ServerError> {
    let failed = |source| ServerError::Listen { address: address.to_owned(), purpose, flag, source };
    net::listen(address).await.map(Listeners::from).map_err(failed)
}

async fn listen_on_urls(
    urls: &[ListenUrl],
    has_tls: bool,
    purpose: &'static str,
    flag: &'static str,
) -> Result<Listeners, ServerError> {
    let failed = |url: &ListenUrl, source| ServerError::Listen { address: url.to_string(), purpose, flag, source };
    if let Some(url) = urls.iter().find(|url| url.uses_tls() && !has_tls) {
        return Err(failed(url, io::Error::other("the URL needs TLS, and no certificate is set for it")));
    }
    bind_urls(urls).await.map_err(|(url, source)| failed(url, source))
}

/// Serves the metrics URLs, if there are any. They pass liveness probes at once.
async fn start_metrics_thread(urls: &[ListenUrl], tls: Option<NodeTls>) -> Result<Option<ProbeThread>, ServerError> {
    let Some(first) = urls.first() else { return Ok(None) };
    let purpose = "metrics";
    let flag = "--metrics-listen";
    let listeners = listen_on_urls(urls, tls.is_some(), purpose, flag).await?;
    let failed = |source| ServerError::Listen { address: first.to_string(), purpose, flag, source };
    ProbeThread::for_metrics_urls(listeners, tls).await.map(Some).map_err(failed)
}

fn peer_transport(config: &MemberConfig, metrics: TransportMetrics) -> TcpTransport {
    TcpTransport::new(metrics)
        .with_tls(config.tls.clone())
        .with_rtt(config.node.raft.timers.rtt)
        .with_source_ip(config.peer_source_ip)
        .with_socket_files(config.peers_use_socket_files)
}

/// The options that depend on the configuration and the client sockets.
fn node_options(config: &MemberConfig, clients: &Listeners) -> NodeOptions {
    let access = config.access(clients.sockets());
    NodeOptions {
        is_exposed: clients.tcp_addresses().any(|address| !address.ip().is_loopback()),
        requires_auth: config.require_auth,
        peers_use_socket_files: config.peers_use_socket_files,
        tls: config.tls.clone(),
        audit_bytes_max: config.audit.as_ref().map(|audit| audit.bytes_max),
        verify: config.verify,
        read_leases: config.read_leases,
        local_reads: config.local_reads,
        ignore_witness_floor: config.ignore_witness_floor,
        cluster_token: config.cluster_token.clone(),
        search: config.search.clone(),
        counts_keys: config.etcd.metrics,
        follows_settings: config.etcd.member_updates,
        security: config.security(&access),
        access,
        watch_cache_bytes: config.watch_cache_bytes,
        backup_buffer_bytes: config.backup_buffer_bytes,
        ..NodeOptions::default()
    }
}

/// Starts the thread for Raft, and moves the peer listener to it.
fn start_raft_thread(peers: Listeners) -> io::Result<(RuntimeThread, Listeners)> {
    let failed = |error: io::Error| io::Error::new(error.kind(), format!("can't start Raft's thread: {error}"));
    let thread = RuntimeThread::start("raft").map_err(failed)?;
    let peers = {
        let _on_raft_thread = thread.handle().enter();
        peers.move_to_current_runtime().map_err(failed)?
    };
    Ok((thread, peers))
}

fn unlock(dir: &Path, source: KeySource) -> Result<Rotation, ServerError> {
    let masters = source.read_for(dir)?;
    let keyring = node::unlock(dir, &masters).map_err(StartError::from)?;
    tracing::info!(fingerprint = keyring.fingerprint(), "the data directory is encrypted");
    Ok(Rotation::new(dir.to_owned(), keyring, source, masters))
}

/// Creates the service of a node, and its HTTP front end.
fn front_end(node: &Node, config: &MemberConfig, metrics: &Metrics, shutdown: CancellationToken) -> Api {
    let options = ServiceOptions {
        config: config.api.clone(),
        shutdown,
        audit: node.audit_log().cloned().zip(config.audit.as_ref().map(|audit| audit.rules.clone())),
        jwt: config.jwt.clone(),
        setup_secret: config.setup_secret.clone(),
        protected_mode: config.protected_mode(),
        client_rate_max: config.client_rate_max,
        client_memory_bytes: config.client_memory_bytes,
        slow_request_threshold: config.slow_request_threshold,
        settings: config.settings.clone(),
        etcd: config.etcd,
    };
    let service = Arc::new(Service::new(node.clone(), options));
    let mut origins: Vec<&str> = config.console_origins.iter().map(BaseUrl::as_str).collect();
    origins.push(&config.node.member.client_url);
    let scraped = metrics.clone();
    let etcd_source = config.etcd.metrics.then(|| Arc::clone(&service));
    let metrics_text = move || match &etcd_source {
        Some(service) => crate::etcd::with_etcd_names(scraped.encode(), service),
        None => scraped.encode(),
    };
    Api::new(service, &origins, metrics, metrics_text)
}

impl Server {
    /// Binds all sockets and opens the data directory. The member responds "not ready" until [`Self::start`] returns.
    ///
    /// # Errors
    /// [`ServerError`]; nothing is left behind but an empty directory.
    pub async fn bind(config: MemberConfig) -> Result<Self, ServerError> {
        let client_tls = config.tls.clone().filter(NodeTls::secures_clients);
        let has_peer_tls = config.tls.as_ref().is_some_and(NodeTls::secures_peers);
        let clients = match config.client_listen.as_slice() {
            [] => listen(&config.client_addr, "clients", "--client-addr").await?,
            urls => listen_on_urls(urls, client_tls.is_some(), "clients", "--client-listen").await?,
        };
        let peers = match config.peer_listen.as_slice() {
            [] => listen(&config.peer_addr, "members", "--peer-addr").await?,
            urls => listen_on_urls(urls, has_peer_tls, "members", "--peer-listen").await?,
        };
        // Opening the data may take longer than a liveness probe waits.
        let metrics_thread = start_metrics_thread(&config.metrics_listen, client_tls).await?;
        let server = Self::on_sockets(config, clients, peers)?;
        if let Some(thread) = &metrics_thread {
            thread.front_end.attach(server.api.clone(), server.started.clone());
        }
        Ok(Self { metrics_thread, ..server })
    }

    /// As [`Self::bind`], on listeners that are already bound. The listen URLs of `config` are not used.
    ///
    /// # Errors
    /// As [`Self::bind`].
    pub fn with_listeners(config: MemberConfig, clients: TcpListener, peers: TcpListener) -> Result<Self, ServerError> {
        Self::on_sockets(config, clients.into(), peers.into())
    }

    fn on_sockets(config: MemberConfig, clients: Listeners, peers: Listeners) -> Result<Self, ServerError> {
        config.api.validate()?;
        let metrics = Metrics::new();
        let tls = config.tls.clone();
        let transport_metrics = metrics.register(TransportMetrics::register);
        let transport = peer_transport(&config, transport_metrics.clone());
        let rotation = config.encryption_key.clone().map(|source| unlock(&config.node.data_dir, source)).transpose()?;
        let (raft_thread, peers) = start_raft_thread(peers).map_err(|error| StartError::Raft(error.into()))?;
        let transport = Arc::new(transport.with_reserved_thread(raft_thread.id()));
        let options =
            NodeOptions { raft_runtime: Some(raft_thread.handle().clone()), ..node_options(&config, &clients) };
        let node = Node::open_with(options, &config.node, transport)?;
        let stop_clients = CancellationToken::new();
        let api = front_end(&node, &config, &metrics, stop_clients.clone());
        let configured = config.client_listen.first().map_or(config.client_addr, ToString::to_string);
        let client_addr = clients.tcp_addresses().next().map_or(configured, |address| address.to_string());
        let sync_files = config.sync_files.unwrap_or_else(|| config.node.data_dir.join(sync::FILES));
        let tasks = |stop| Tasks::new(TaskTracker::new(), stop, node.supervisor().clone());
        let server = Self {
            api: api.clone(),
            syncs: (sync_files, config.syncs),
            history: config.history,
            advertised: config.advertised,
            config: config.node,
            metrics,
            client_addr,
            started: CancellationToken::new(),
            clients: tasks(stop_clients.clone()),
            peers: tasks(CancellationToken::new()),
            raft_thread: tasks(CancellationToken::new()),
            metrics_thread: None,
            node,
        };
        if let Some(tls) = &tls {
            server.metrics.register(|registry| tls.register(registry));
            let inputs = (tls.clone(), stop_clients.clone());
            server.clients.spawn(Task::restarting("TLS reload", inputs, |(tls, stop)| tls.reload_on_change(stop)));
        }
        if let Some(rotation) = rotation {
            server.metrics.register(|registry| rotation.register(registry));
            let inputs = (Arc::new(tokio::sync::Mutex::new(rotation)), stop_clients.clone());
            server.clients.spawn(Task::restarting("encryption key reload", inputs, |(rotation, stop)| async move {
                rotation.lock().await.run(stop).await;
            }));
        }
        if let Some(keys) = config.jwt {
            let inputs = (keys, stop_clients.clone());
            server.clients.spawn(Task::restarting("JWT key reload", inputs, |(keys, stop)| keys.follow_file(stop)));
        }
        if let Some(probes) = config.probes {
            probes.attach(api.clone(), server.started.clone());
        }
        server.serve_peers(raft_thread, peers, tls.clone(), transport_metrics);
        let tls = tls.filter(NodeTls::secures_clients);
        let etcd_metrics = server.metrics.register(crate::etcd::Metrics::register);
        let cors = crate::listener::CorsOrigins::new(config.etcd_cors_origins.iter().map(BaseUrl::as_str));
        let serving = crate::listener::serve(tls, clients, api, etcd_metrics, cors);
        // It restarts its own loops. Any other panic closes the client port.
        server.clients.spawn(Task::critical("client port", serving));
        Ok(server)
    }

    /// Serves the peer port on Raft's thread. That thread ends with [`Self::stop`], or with the current runtime.
    fn serve_peers(&self, thread: RuntimeThread, peers: Listeners, tls: Option<NodeTls>, metrics: TransportMetrics) {
        let handler = self.node.peer_handler_for_raft_thread();
        let limits = ListenerLimits::default();
        {
            let _on_raft_thread = thread.handle().enter();
            listener::serve_all(tls, peers, handler, limits, metrics, &self.peers);
        }
        let stopped = self.raft_thread.stopping().clone().cancelled_owned();
        self.raft_thread.spawn(Task::critical("raft thread", async move {
            stopped.await;
            let _ = host::blocking(move || drop(thread)).await;
        }));
    }

    /// Opens a plaintext port for `/healthz`, `/readyz` and `/metrics`. It passes liveness probes at once, so call this
    /// before the member is opened, and pass it to [`MemberConfig::report_to`].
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

    /// Bootstraps or joins the cluster if necessary, and replays the log. A bootstrap waits for all initial members.
    ///
    /// # Errors
    /// [`ServerError::Node`].
    pub async fn start(&self) -> Result<(), ServerError> {
        self.node.start(&self.config, &self.metrics).await?;
        self.started.cancel();
        if let Some(bytes) = self.api.shared_service().etcd_config().quota_bytes {
            self.node.declare_store_quota(bytes);
        }
        let (files, declared) = self.syncs.clone();
        let inputs = (self.node.clone(), files, self.clients.stopping().clone());
        self.clients.spawn(Task::restarting("syncs", inputs, |(node, files, stop)| sync::run(node, files, stop)));
        let inputs = (self.node.clone(), declared, self.clients.stopping().clone());
        self.clients.spawn(Task::restarting("configured syncs", inputs, |(node, syncs, stop)| {
            sync::declare(node, syncs, stop)
        }));
        if let Some(location) = &self.advertised {
            self.node.advertise(&self.config, location.clone());
        }
        // Also without a retention, the task completes the requested compactions that a feed has held.
        self.node.start_auto_compaction(self.history.unwrap_or(History::All), self.config.data_dir.clone());
        Ok(())
    }

    /// The node, for direct access without authentication. Its interface is internal.
    #[doc(hidden)]
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// The first TCP address for clients, with the port that was bound. Without one, the URL of the first Unix socket.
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
        self.clients.stopping().cancel();
        self.clients.wait().await;
        self.node.stop().await;
        self.peers.stopping().cancel();
        self.peers.wait().await;
        self.raft_thread.stopping().cancel();
        self.raft_thread.wait().await;
        if let Some(thread) = &self.metrics_thread {
            thread.stop().await;
        }
    }
}

/// Binds all URLs, or returns the first that fails. As in etcd, a repeated address is bound once, and serves the
/// schemes of all its URLs.
async fn bind_urls(urls: &[ListenUrl]) -> Result<Listeners, (&ListenUrl, io::Error)> {
    let mut listeners = Listeners::default();
    for (index, url) in urls.iter().enumerate() {
        if urls[..index].iter().any(|earlier| earlier.address() == url.address()) {
            continue;
        }
        let has = |uses_tls| urls.iter().any(|other| other.address() == url.address() && other.uses_tls() == uses_tls);
        let schemes = Schemes { tls: has(true), plaintext: has(false) };
        add(&mut listeners, url.address(), schemes).await.map_err(|error| (url, error))?;
    }
    Ok(listeners)
}

async fn add(listeners: &mut Listeners, address: &ListenAddress, schemes: Schemes) -> io::Result<()> {
    let listener = match address {
        ListenAddress::Unix(path) => return listeners.add_unix(Path::new(path), schemes).await,
        ListenAddress::Tcp(address) if address.is_unspecified() => net::listen_on_all_addresses(address.port())?,
        ListenAddress::Tcp(address) => net::listen_preferring_ipv4(&address.to_string()).await?,
    };
    listeners.add_tcp(listener, schemes);
    Ok(())
}
