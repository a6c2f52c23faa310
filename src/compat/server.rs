//! The configuration structs, constructors and setters of [`Server`] in earlier releases.

use std::path::PathBuf;
use std::time::Duration;

use tokio::net::TcpListener;

use crate::server::{
    AdvertisedLocation, ApiConfig, AuditConfig, History, JwtKeys, KeySource, MemberConfig, NodeConfig, NodeTls,
    ProbeListener, Server, ServerError, SetupSecret, VerifyConfig,
};
use crate::types::{BaseUrl, Name};
use crate::wire::SyncDeclaration;

/// The configuration of a member.
#[derive(Debug, Clone)]
#[deprecated = "use `MemberConfig`"]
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
#[deprecated = "use `MemberConfig`"]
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

impl From<ServerConfig> for MemberConfig {
    fn from(ServerConfig { node, client_addr, peer_addr, api }: ServerConfig) -> Self {
        Self { api, ..Self::of_node(node, client_addr, peer_addr) }
    }
}

impl ServerOptions {
    fn added_to(self, config: ServerConfig) -> MemberConfig {
        let Self { tls, encryption_key, audit, jwt, setup_secret, client_rate_max, sync_files, syncs } = self;
        MemberConfig {
            tls,
            encryption_key,
            audit,
            jwt,
            setup_secret,
            client_rate_max,
            sync_files,
            syncs,
            ..config.into()
        }
    }
}

impl Server {
    #[deprecated = "use `bind`"]
    pub async fn open(config: ServerConfig) -> Result<Self, ServerError> {
        Self::bind(config.into()).await
    }

    #[deprecated = "use `bind`"]
    pub async fn open_with(options: ServerOptions, config: ServerConfig) -> Result<Self, ServerError> {
        Self::bind(options.added_to(config)).await
    }

    #[deprecated = "use `with_listeners`"]
    pub fn open_on(config: ServerConfig, clients: TcpListener, peers: TcpListener) -> Result<Self, ServerError> {
        Self::with_listeners(config.into(), clients, peers)
    }

    #[deprecated = "use `with_listeners`"]
    pub fn open_on_with(
        options: ServerOptions,
        config: ServerConfig,
        clients: TcpListener,
        peers: TcpListener,
    ) -> Result<Self, ServerError> {
        Self::with_listeners(options.added_to(config), clients, peers)
    }

    /// Replaces the default settings of replica verification. Call it once, before [`Self::start`].
    #[deprecated = "set `MemberConfig::verify`"]
    pub fn configure_verification(&self, config: VerifyConfig) {
        self.node().configure_verification(config);
    }

    /// Publishes this member's advertised addresses and zone. Call it once, after [`Self::start`].
    #[deprecated = "set `MemberConfig::advertised`"]
    pub fn advertise(&self, here: AdvertisedLocation) {
        self.node().advertise(&self.config, here);
    }

    /// Sets how much history this member keeps while it is the leader. Call it once, after [`Self::start`]; by default
    /// all is kept.
    #[deprecated = "set `MemberConfig::history`"]
    pub fn start_auto_compaction(&self, history: History) {
        self.node().start_auto_compaction(history, self.config.data_dir.clone());
    }

    /// Lets the console call the API from the origin of `url`, such as that of a proxy. The member's own client URL is
    /// always allowed.
    #[deprecated = "set `MemberConfig::console_origins`"]
    pub fn allow_console_origin(&self, url: &BaseUrl) {
        self.api.allow_origin(url.as_str());
    }

    /// Logs key, lease and transaction requests that take at least this long, with where the time went. The default is
    /// 500 ms, and zero disables the log.
    #[deprecated = "set `MemberConfig::slow_request_threshold`"]
    pub fn set_slow_request_threshold(&self, threshold: Duration) {
        self.api.shared_service().timers.set_slow_request_threshold(threshold);
    }

    /// Makes a probe listener report on this member. Call it once, on the member's runtime.
    #[deprecated = "use `MemberConfig::report_to`"]
    pub fn answer_probes(&self, probes: &ProbeListener) {
        probes.front_end().attach(self.api.clone(), self.started.clone());
    }

    #[doc(hidden)]
    #[deprecated = "set `MemberConfig::advertised`"]
    pub fn make_known(&self, here: AdvertisedLocation) {
        self.advertise(here);
    }

    #[doc(hidden)]
    #[deprecated = "set `MemberConfig::history`"]
    pub fn keep_history(&self, history: History) {
        self.start_auto_compaction(history);
    }

    #[doc(hidden)]
    #[deprecated = "use `step_down`"]
    pub async fn hand_over(&self) {
        self.step_down().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_old_configuration_and_options_open_a_member() {
        let dir = crate::test_support::files::store_dir().unwrap();
        let MemberConfig { node, client_addr, peer_addr, .. } =
            MemberConfig::new("n1", dir.path(), "127.0.0.1:0", "127.0.0.1:0");
        let api = ApiConfig { value_bytes_max: 7, ..ApiConfig::default() };
        let audit = Some(AuditConfig { rules: Vec::new(), bytes_max: 1 << 20 });
        let options = ServerOptions { audit, ..ServerOptions::default() };
        let server = Server::open_with(options, ServerConfig { node, client_addr, peer_addr, api }).await.unwrap();
        assert!(server.node().audit_log().is_some());
        assert_eq!(server.api.config().value_bytes_max, 7);
        server.stop().await;
    }
}
