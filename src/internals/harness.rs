//! Builds the parts of a member for tests that can't use a [`Server`](crate::server::Server), such as the simulation.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::api::{Api, JwtKeys};
use crate::config::{ConfigError, NodeSettings, ResolvedConfig};
use crate::encryption::Keyring;
use crate::node::{
    FirstMembers, NewBootstrap, Node, NodeConfig, NodeOptions, SearchSettings, StartError, VerifyConfig,
};
use crate::service::{EtcdConfig, Service, ServiceOptions};
use crate::storage::{self, Engine, Layout, SharedCache, SledConfig};
use crate::telemetry::Metrics;
use crate::tls::NodeTls;
use crate::transport::{PeerHandler, Transport};

/// The settings of a simulated node that are not in its [`NodeConfig`].
#[derive(Debug)]
pub struct SimulatedOptions {
    /// Raft's own runtime, if the node serves on another one.
    pub raft_runtime: Option<tokio::runtime::Handle>,
    pub peers: Vec<String>,
    pub verify: VerifyConfig,
    pub read_leases: bool,
    pub local_reads: bool,
}

/// Opens a node without sockets, and returns its peer handler too.
pub fn node(
    config: &NodeConfig,
    transport: Arc<dyn Transport>,
    SimulatedOptions { raft_runtime, peers, verify, read_leases, local_reads }: SimulatedOptions,
) -> Result<(Node, Arc<dyn PeerHandler>), StartError> {
    let has_raft_thread = raft_runtime.is_some();
    let search = SearchSettings { peers, ..SearchSettings::default() };
    let verify = Some(verify);
    let options = NodeOptions { raft_runtime, search, verify, read_leases, local_reads, ..NodeOptions::default() };
    let node = Node::open_with(options, config, transport)?;
    let handler = if has_raft_thread { node.peer_handler_for_raft_thread() } else { node.peer_handler() };
    Ok((node, handler))
}

/// The HTTP front end of a node, without listeners.
pub fn api(node: Node, etcd: EtcdConfig, jwt: Option<JwtKeys>) -> Api {
    front_end(node, ServiceOptions { etcd, jwt, ..ServiceOptions::default() })
}

fn front_end(node: Node, options: ServiceOptions) -> Api {
    Api::new(Arc::new(Service::new(node, options)), &[], &Metrics::new(), String::new)
}

/// Serves the clients of a node over TLS, until `shutdown`.
pub async fn serve_tls(node: Node, tls: NodeTls, listener: TcpListener, shutdown: CancellationToken) {
    let api = front_end(node, ServiceOptions { shutdown, ..ServiceOptions::default() });
    let metrics = Metrics::new().register(crate::etcd::Metrics::register);
    crate::listener::serve(Some(tls), listener.into(), api, metrics, Default::default()).await;
}

/// Sends a waiting node the operator's request to bootstrap with these members. Returns whether it has accepted.
pub async fn bootstrap(node: Node, members: FirstMembers, ignores_silent_peers: bool) -> bool {
    let deadline = Node::deadline_in(Duration::from_secs(8));
    let request = NewBootstrap { members, ignores_archive: false, ignores_silent_peers };
    Box::pin(node.request_bootstrap(request, deadline)).await.is_ok()
}

/// Parses the text of a configuration file.
pub fn parse_settings(text: &str, path: &Path) -> Result<(), ConfigError> {
    NodeSettings::from_toml(text, path).map(drop)
}

/// Parses the text of a configuration file, and adds the defaults.
pub fn resolve_settings(text: &str, path: &Path) -> Result<(), ConfigError> {
    NodeSettings::from_toml(text, path).and_then(ResolvedConfig::resolve).map(drop)
}

/// Opens a store in the layout that it has. A new store gets the row layout, which nodes only read and convert.
pub fn open_store(
    path: &Path,
    config: &SledConfig,
    keyring: Option<Arc<Keyring>>,
) -> Result<Box<dyn Engine>, storage::Error> {
    let layout = if path.join("durability_cookie").exists() { Layout::of(path)? } else { Layout::Rows };
    layout.open(path, config, SharedCache::new(config), keyring)
}
