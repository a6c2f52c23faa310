//! One complete member: both listeners, the node, the service, the HTTP front end and the metrics.
//!
//! Nothing is written before both ports are bound. Health checks are served while the cluster bootstraps. Shutdown
//! drains clients, then stops Raft, then closes peer connections; a leader can transfer leadership first.

use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api::{self, Api, ApiConfig, ApiMetrics, JwtKeys, SetupSecret};
use crate::audit::AuditLog;
use crate::encryption::{KeyError, KeySource, Rotation};
use crate::host;
use crate::net;
use crate::node::{self, AdvertisedLocation, DirectoryError, History, Node, NodeConfig, StartError};
use crate::service::Service;
use crate::state::Grant;
use crate::sync;
use crate::telemetry::Metrics;
use crate::tls::NodeTls;
use crate::transport::listener::{self, ListenerLimits};
use crate::transport::metrics::TransportMetrics;
use crate::transport::tcp::TcpTransport;
use crate::types::Name;
use crate::wire::SyncDeclaration;

/// What a member is started with.
#[derive(Debug, Clone)]
pub struct ServerConfig {
    /// Its node.
    pub node: NodeConfig,
    /// Where it serves clients, as `host:port`.
    pub client_addr: String,
    /// Where it serves members, as `host:port`.
    pub peer_addr: String,
    /// The HTTP front end.
    pub api: ApiConfig,
}

/// What a member can have besides.
#[derive(Debug, Clone, Default)]
pub struct Extras {
    /// Its certificates.
    pub tls: Option<NodeTls>,
    /// Where the key comes from that its directory is encrypted with.
    pub encryption_key: Option<KeySource>,
    /// What it records.
    pub audit: Option<Audit>,
    /// Whose web tokens name users.
    pub jwt: Option<JwtKeys>,
    /// The secret that admin requests require until authentication is enabled.
    pub setup_secret: Option<SetupSecret>,
    /// How often each client may ask in a second.
    pub client_rate_max: Option<u32>,
    /// Where files lie that syncs refer to; in the data directory if not given.
    pub sync_files: Option<PathBuf>,
    /// Syncs that it declares to the cluster.
    pub syncs: Vec<(Name, SyncDeclaration)>,
}

/// What a member records of who does what, beside orders, sign-ins and refusals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Audit {
    /// What is done with keys.
    pub rules: Vec<Grant>,
    /// What the log may take, in bytes.
    pub bytes_max: u64,
}

/// Why a member can't start.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// A port can't be had.
    #[error("can't listen on {address} for {purpose}: {source}; free the port, or give another with {flag}")]
    Listen {
        /// Which address.
        address: String,
        /// What for.
        purpose: &'static str,
        /// The flag that names it.
        flag: &'static str,
        /// What the system says.
        #[source]
        source: io::Error,
    },
    /// A setting of the edge is out of its bounds.
    #[error(transparent)]
    Api(#[from] api::InvalidConfig),
    /// There is no key for its directory.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The node can't start.
    #[error(transparent)]
    Node(#[from] StartError),
}

/// A member whose listeners answer; its node may still be starting.
pub struct Server {
    node: Node,
    /// The folder with their files, and those that this member declares.
    syncs: (PathBuf, Vec<(Name, SyncDeclaration)>),
    config: NodeConfig,
    metrics: Metrics,
    client_addr: String,
    stop_clients: CancellationToken,
    clients: TaskTracker,
    stop_peers: CancellationToken,
    peers: TaskTracker,
}

async fn listen(address: &str, purpose: &'static str, flag: &'static str) -> Result<TcpListener, ServerError> {
    net::listen(address).await.map_err(|source| ServerError::Listen {
        address: address.to_owned(),
        purpose,
        flag,
        source,
    })
}

fn unlock(dir: &Path, source: KeySource) -> Result<Rotation, ServerError> {
    let masters = source.read_for(dir)?;
    let keyring = node::unlock(dir, &masters).map_err(StartError::from)?;
    tracing::info!(fingerprint = keyring.fingerprint(), "the data directory is encrypted");
    Ok(Rotation::new(dir.to_owned(), keyring, source, masters))
}

impl Server {
    /// Takes the ports and the directory, and answers from then on.
    ///
    /// # Errors
    /// [`ServerError`]; nothing is left behind but an empty directory.
    pub async fn open(config: ServerConfig) -> Result<Self, ServerError> {
        Self::open_with(Extras::default(), config).await
    }

    /// As [`Self::open`], with more.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub async fn open_with(extras: Extras, config: ServerConfig) -> Result<Self, ServerError> {
        let clients = listen(&config.client_addr, "clients", "--client-addr").await?;
        let peers = listen(&config.peer_addr, "members", "--peer-addr").await?;
        Self::open_on_with(extras, config, clients, peers)
    }

    /// As [`Self::open`], on listeners that the caller has already.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_on(config: ServerConfig, clients: TcpListener, peers: TcpListener) -> Result<Self, ServerError> {
        Self::open_on_with(Extras::default(), config, clients, peers)
    }

    /// As [`Self::open_on`], with more.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_on_with(
        Extras { tls, encryption_key, audit, jwt, setup_secret, client_rate_max, sync_files, syncs }: Extras,
        config: ServerConfig,
        clients: TcpListener,
        peers: TcpListener,
    ) -> Result<Self, ServerError> {
        config.api.validate()?;
        let metrics = Metrics::new();
        let transport_metrics = metrics.register(TransportMetrics::register);
        let transport = TcpTransport::new(transport_metrics.clone()).with_tls(tls.clone());
        let rotation = encryption_key.map(|source| unlock(&config.node.data_dir, source)).transpose()?;
        let node = Node::open(&config.node, Arc::new(transport))?;
        if clients.local_addr().is_ok_and(|address| !address.ip().is_loopback()) {
            node.mark_exposed();
        }
        let client_addr = clients.local_addr().map_or(config.client_addr, |address| address.to_string());
        let text = metrics.clone();
        let api_metrics = metrics.register(ApiMetrics::register);
        let service = Arc::new(Service::new(node.clone(), config.api.service()));
        if let Some(Audit { rules, bytes_max }) = audit {
            let log = AuditLog::open(&config.node.data_dir, &config.node.member.name, bytes_max);
            let log = log.map_err(|(path, source)| DirectoryError::Io { action: "write", path, source });
            let log = log.map_err(StartError::from)?;
            service.audit_to(log.clone(), &rules);
            node.audit_to(log);
        }
        client_rate_max.into_iter().for_each(|rate| service.set_rate_limit(rate));
        setup_secret.into_iter().for_each(|secret| service.set_setup_secret(secret));
        jwt.iter().for_each(|keys| service.set_jwt_keys(keys.clone()));
        let api = Api::with_service(service, config.api, api_metrics, move || text.encode());
        let sync_files = sync_files.unwrap_or_else(|| config.node.data_dir.join(sync::FILES));
        let server = Self {
            node,
            syncs: (sync_files, syncs),
            config: config.node,
            metrics,
            client_addr,
            stop_clients: CancellationToken::new(),
            clients: TaskTracker::new(),
            stop_peers: CancellationToken::new(),
            peers: TaskTracker::new(),
        };
        let (handler, limits) = (server.node.peer_handler(), ListenerLimits::default());
        let (stop_peers, stop_clients) = (server.stop_peers.clone(), server.stop_clients.clone());
        if let Some(tls) = &tls {
            server.metrics.register(|registry| tls.register(registry));
            server.node.watch_certificates(tls.clone());
            host::spawn(&server.clients, tls.clone().follow_files(stop_clients.clone()));
        }
        if let Some(rotation) = rotation {
            server.metrics.register(|registry| rotation.register(registry));
            host::spawn(&server.clients, rotation.follow(stop_clients.clone()));
        }
        if let Some(keys) = jwt {
            host::spawn(&server.clients, keys.follow_file(stop_clients.clone()));
        }
        listener::serve_with(tls.clone(), peers, handler, limits, transport_metrics, stop_peers, &server.peers);
        host::spawn(&server.clients, crate::listener::serve_with(tls, clients, api, stop_clients));
        Ok(server)
    }

    /// Brings the node up: forms the cluster if need be, replays the log, joins in.
    ///
    /// # Errors
    /// [`ServerError::Node`].
    pub async fn start(&self) -> Result<(), ServerError> {
        self.node.start(&self.config, &self.metrics).await?;
        let (files, declared) = self.syncs.clone();
        host::spawn(&self.clients, sync::keep(self.node.clone(), files, self.stop_clients.clone()));
        host::spawn(&self.clients, sync::declare(self.node.clone(), declared, self.stop_clients.clone()));
        Ok(())
    }

    /// Publishes this member's advertised addresses and zone. Call it once, after [`Self::start`].
    pub fn make_known(&self, here: AdvertisedLocation) {
        self.node.make_known(&self.config, here);
    }

    /// Sets how much history this member keeps while it is the leader. Call it once, after [`Self::start`]; by default
    /// all is kept.
    pub fn keep_history(&self, history: History) {
        self.node.keep_history(history, sync::held_bytes, self.config.data_dir.clone());
    }

    /// The node.
    #[must_use]
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Where clients are served, with the port that was really taken.
    #[must_use]
    pub fn client_addr(&self) -> &str {
        &self.client_addr
    }

    /// Waits for a local failure after which the process must end; returns its reason.
    pub async fn failed(&self) -> String {
        let reason = self.node.fatal().raised().await;
        if reason.is_empty() {
            return pending().await;
        }
        reason
    }

    /// Transfers leadership if this member is the leader, while clients are still served. Call it before
    /// [`Self::stop`], unless the other members stop too.
    pub async fn hand_over(&self) {
        self.node.hand_over().await;
    }

    /// Stops: no new requests, those at work to their end, then Raft, then the peer listener.
    pub async fn stop(&self) {
        self.stop_clients.cancel();
        self.clients.close();
        self.clients.wait().await;
        self.node.stop().await;
        self.stop_peers.cancel();
        self.peers.close();
        self.peers.wait().await;
    }
}
