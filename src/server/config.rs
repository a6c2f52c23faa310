//! The whole configuration of a member. It is `#[non_exhaustive]`, so adding a setting is not a breaking change.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::api::{ApiConfig, JwtKeys, ProbeFrontEnd, SetupSecret};
use crate::encryption::KeySource;
use crate::listener::ProbeListener;
use crate::net::Schemes;
use crate::node::{
    AccessPolicy, AdvertisedLocation, History, NodeConfig, OpenTo, Origin, SearchSettings, SecuritySettings,
    VerifyConfig,
};
use crate::raft::RaftConfig;
use crate::service::{EtcdConfig, ProtectedMode, SettingValues};
use crate::state::Grant;
use crate::tls::NodeTls;
use crate::types::{BaseUrl, ListenUrl, Member, Name};
use crate::wire::SyncDeclaration;

/// The configuration of a member. Start with [`Self::new`], and then set fields.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct MemberConfig {
    /// The identity, data directory and Raft settings.
    pub node: NodeConfig,
    /// The address of the client listener, as `host:port`.
    pub client_addr: String,
    /// The address of the peer listener, as `host:port`.
    pub peer_addr: String,
    /// The listen URLs for clients. If there are any, they replace `client_addr`.
    pub client_listen: Vec<ListenUrl>,
    /// The listen URLs for members. If there are any, they replace `peer_addr`.
    pub peer_listen: Vec<ListenUrl>,
    /// The listen URLs for metrics and etcd's health checks.
    pub metrics_listen: Vec<ListenUrl>,
    /// Where this member behaves as etcd does.
    pub etcd: EtcdConfig,
    /// The limits of the client APIs.
    pub api: ApiConfig,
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
    /// Whether keys are served only while authentication is enabled.
    pub(crate) require_auth: bool,
    /// Whether anonymous clients on other machines are served while authentication is disabled. `None` means no, but
    /// a member whose data is from a release without protected mode then refuses to start if that would change.
    pub allow_anonymous: Option<bool>,
    /// The rate limit of each client, in requests per second.
    pub client_rate_max: Option<u32>,
    /// The directory of the files that syncs refer to; by default inside the data directory.
    pub sync_files: Option<PathBuf>,
    /// The syncs that this member declares to the cluster.
    pub syncs: Vec<(Name, SyncDeclaration)>,
    /// The settings of replica verification; `None` for the defaults.
    pub verify: Option<VerifyConfig>,
    /// Whether the leader serves linearizable reads without a round trip. This assumes that the members' clocks run at
    /// rates within 10 % of each other.
    pub read_leases: bool,
    /// Whether this member serves linearizable reads without a round trip while it follows. Every write then waits
    /// for it. This needs [`Self::read_leases`] on every voter.
    pub local_reads: bool,
    /// How much history this member keeps while it is the leader; `None` keeps all.
    pub history: Option<History>,
    /// The addresses and zone that replace those in the membership, once the member has started.
    pub advertised: Option<AdvertisedLocation>,
    /// The origins from which the console may call the API, besides the member's own client URL.
    pub console_origins: Vec<BaseUrl>,
    /// The origins that may call etcd's JSON gateway.
    pub(crate) etcd_cors_origins: Vec<BaseUrl>,
    /// Key, lease and transaction requests that take this long are logged. `None` is 500 ms, and zero disables the log.
    pub slow_request_threshold: Option<Duration>,
    /// The size of the cache of changes for watches; `None` for the default.
    pub(crate) watch_cache_bytes: Option<usize>,
    /// The memory for connections, watches and leases; `None` for the default.
    pub(crate) client_memory_bytes: Option<usize>,
    /// The memory for each upload or download of a backup; `None` for the default.
    pub(crate) backup_buffer_bytes: Option<usize>,
    /// `--initial-cluster-token`.
    pub(crate) cluster_token: Option<String>,
    /// `--peers`, and the role with which a node joins through them.
    pub(crate) search: SearchSettings,
    pub(crate) ignore_witness_floor: Option<crate::types::LogPosition>,
    /// The local address of connections to other members.
    pub(crate) peer_source_ip: Option<std::net::IpAddr>,
    /// Whether the members' addresses are names of Unix sockets.
    pub(crate) peers_use_socket_files: bool,
    pub(crate) probes: Option<ProbeFrontEnd>,
    /// The response to `GET /v1/settings`. It must have no secrets.
    pub(crate) settings: SettingValues,
}

impl MemberConfig {
    /// The only member of a new cluster, with small caches and no optional features. It advertises the addresses on
    /// which it listens. Set `node.origin` for a larger cluster, and `node.member.client_url` for TLS.
    pub fn new(name: &str, data_dir: impl Into<PathBuf>, client_addr: &str, peer_addr: &str) -> Self {
        let data_dir = data_dir.into();
        let client_url = format!("http://{client_addr}");
        let node = NodeConfig {
            data_dir: data_dir.clone(),
            member: Member { name: name.into(), peer_addr: peer_addr.into(), client_url, ..Member::default() },
            origin: Origin::FirstMembers([(name.into(), peer_addr.into())].into()),
            rejoins: true,
            policy: Default::default(),
            raft: RaftConfig {
                data_dir,
                timers: Default::default(),
                log: Default::default(),
                state: Default::default(),
                engine_cache_bytes: 16 << 20,
                snapshot_log_bytes: 64 << 20,
                catchup_bytes_per_second: u64::MAX,
                engines: Default::default(),
            },
            archive: Default::default(),
        };
        Self::of_node(node, client_addr.into(), peer_addr.into())
    }

    pub(crate) fn of_node(node: NodeConfig, client_addr: String, peer_addr: String) -> Self {
        Self {
            node,
            client_addr,
            peer_addr,
            client_listen: Vec::new(),
            peer_listen: Vec::new(),
            metrics_listen: Vec::new(),
            etcd: EtcdConfig::default(),
            api: ApiConfig::default(),
            tls: None,
            encryption_key: None,
            audit: None,
            jwt: None,
            setup_secret: None,
            require_auth: false,
            allow_anonymous: None,
            client_rate_max: None,
            sync_files: None,
            syncs: Vec::new(),
            verify: None,
            read_leases: false,
            local_reads: false,
            history: None,
            advertised: None,
            console_origins: Vec::new(),
            etcd_cors_origins: Vec::new(),
            slow_request_threshold: None,
            watch_cache_bytes: None,
            client_memory_bytes: None,
            backup_buffer_bytes: None,
            cluster_token: None,
            search: SearchSettings::default(),
            ignore_witness_floor: None,
            peer_source_ip: None,
            peers_use_socket_files: false,
            probes: None,
            settings: SettingValues::new(),
        }
    }

    /// The settings that members compare. An embedded member has no configuration file, and reports only its key.
    pub(super) fn security(&self, access: &AccessPolicy) -> SecuritySettings {
        let mut settings = self.settings.clone();
        settings.insert("encryption_key_from".to_owned(), self.encryption_key.is_some().into());
        settings.insert(SecuritySettings::UNDECIDED.to_owned(), access.is_undecided.into());
        SecuritySettings::of(&settings)
    }

    /// Who is served without authentication, if the member has these client sockets. A Unix socket has no address.
    pub(crate) fn access(&self, sockets: impl Iterator<Item = (Option<SocketAddr>, Schemes)>) -> AccessPolicy {
        let needs_certificate = |schemes: Schemes| {
            let tls = self.tls.as_ref().filter(|_| schemes.tls && !schemes.plaintext);
            tls.is_some_and(|tls| tls.verifies_clients() && !tls.allows_plaintext())
        };
        let reach = |address: Option<SocketAddr>| match address {
            Some(address) if !address.ip().is_loopback() => OpenTo::Network,
            _ => OpenTo::ThisMachine,
        };
        let reached =
            sockets.filter(|(_, schemes)| !needs_certificate(*schemes)).map(|(address, _)| reach(address)).max();
        let allowed = if self.allow_anonymous == Some(true) { OpenTo::Network } else { OpenTo::ThisMachine };
        AccessPolicy {
            allows_anonymous: allowed == OpenTo::Network,
            open_to: reached.map_or(OpenTo::Nobody, |reached| reached.min(allowed)),
            is_undecided: self.allow_anonymous.is_none() && reached == Some(OpenTo::Network) && !self.require_auth,
            setup_key: self.setup_secret.as_ref().map(SetupSecret::digest),
            needs_member_add: self.etcd.member_add,
        }
    }

    pub(super) fn protected_mode(&self) -> ProtectedMode {
        let member = &self.node.member;
        let urls = self.console_origins.iter().map(ToString::to_string).chain([member.client_url.clone()]);
        let urls = urls.chain([&member.peer_addr, &self.client_addr].map(|address| format!("http://{address}")));
        let host_names = urls.filter_map(|url| Some(url::Url::parse(&url).ok()?.domain()?.to_owned())).collect();
        ProtectedMode { is_off: self.allow_anonymous == Some(true), host_names }
    }

    /// Makes a probe listener report on this member, once it is open.
    pub fn report_to(&mut self, probes: &ProbeListener) {
        self.probes = Some(probes.front_end().clone());
    }
}

/// The settings of the audit log. Admin requests, sign-ins and denied requests are always recorded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuditConfig {
    /// The kinds of access to keys that are recorded too, by prefix.
    pub rules: Vec<Grant>,
    /// The size limit of the log, in bytes.
    pub bytes_max: u64,
}
