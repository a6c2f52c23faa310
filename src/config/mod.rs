//! The configuration of a node: read from flags, the environment and a file, validated as a whole, and then immutable.
//!
//! A `ResolvedConfig` is always complete and consistent. Each error names the setting and what to do. Problems such as a
//! port or directory in use are found later, at start-up.

mod advertised;
mod archive;
mod backup;
mod declared;
mod effective;
pub(crate) mod etcd;
mod example;
mod file;
mod memory;
pub mod paths;
pub(crate) mod secret_file;
mod settings;
mod sync;
mod values;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use self::advertised::{Advertised, Listen, loopback};
use self::memory::{IN_FLIGHT_BYTES_MIN, MemoryBudget, MemoryShares};
use crate::api::{ApiConfig, JwtSettings};
use crate::encryption::KeySource;
use crate::host::memory::MemoryLimits;
use crate::net::CONNECTION_BYTES;
use crate::node::{AdvertisedLocation, ArchiveConfig, History, MEMBERS_MAX, VOTERS_MIN_DEFAULT, VerifyConfig};
use crate::server::AuditConfig;
use crate::service::{EtcdConfig, SLOW_REQUEST_DEFAULT, TIMEOUT_MAX};
use crate::tls::TlsSettings;
use crate::types::limits::{
    ETCD_REQUEST_BYTES_DEFAULT, ETCD_TXN_OPERATIONS_DEFAULT, KEY_BYTES_MAX, REQUEST_BYTES_CEILING, TXN_BYTES_MAX,
    TXN_OPERATIONS_CEILING, VALUE_BYTES_MAX,
};
use crate::types::{BaseUrl, HostPort, InvalidValue, LogIndex, LogPosition, Name, NodeId, Term};

pub(crate) use archive::archive_config;
pub(crate) use backup::BackupBlock;
pub use backup::{Data, Direction, StoreOptions};
pub use declared::DECLARE;
pub(crate) use example::example;
pub(crate) use file::{read_text, syntax_hint, without_values};
pub(crate) use settings::NodeSettings;
pub use sync::SyncSettings;
pub(crate) use values::LogLevel;
pub use values::{
    Addresses, AuditRules, ConsoleOrigins, HistoryRetention, INITIAL_MEMBERS_MAX, InitialCluster, InitialMember,
    KeyFrom, LogFormat, Rate, Size, Span, wait,
};

/// The default client port.
pub const CLIENT_PORT_DEFAULT: u16 = 7480;

/// The default peer port.
pub const PEER_PORT_DEFAULT: u16 = 7481;

/// The default round-trip time between members: a LAN, with a margin for a busy disk.
pub const RTT_DEFAULT: Duration = Duration::from_millis(10);

/// The least round-trip time that can be set.
const RTT_MIN: Duration = Duration::from_millis(1);

/// The greatest round-trip time that can be set. Raft's timers are not defined for a greater one.
pub const RTT_MAX: Duration = crate::raft::RTT_MAX;

/// The most nodes `dev` runs in one process.
pub const DEV_NODES_MAX: u16 = 9;

/// The upper bound of `runtime_threads`.
const RUNTIME_THREADS_MAX: usize = 256;

/// The most runtime threads that are used by default.
const RUNTIME_THREADS_DEFAULT_MAX: usize = 8;

/// The least log growth that is worth a snapshot.
const SNAPSHOT_LOG_BYTES_MIN: Size = Size(64 * 1024);

/// The rate limit for sending snapshots that stands for none.
const CATCHUP_UNLIMITED: Rate = Rate(Size(u64::MAX));

/// The lowest rate limit for sending snapshots: one snapshot chunk of the minimum size per second.
const CATCHUP_LIMIT_MIN: Rate = Rate(Size(64 * 1024));

/// How many log files make up `snapshot_log_bytes`.
const SNAPSHOT_LOG_PARTS: u64 = 4;

/// The largest log file, in bytes: the newest one stays in memory, also in a small store.
const LOG_CHUNK_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// The smallest write buffer, in bytes: it must hold what the largest transactions write.
const WRITE_BUFFER_BYTES_MIN: Size = Size(16 * 1024 * 1024);

/// The smallest cache that works, in bytes.
const CACHE_BYTES_MIN: Size = Size::mib(1);

const AUDIT_BYTES_DEFAULT: Size = Size::mib(256);

const AUDIT_BYTES_MIN: Size = Size::mib(1);

/// The upper bound of `client_rate_max`, in requests per second.
const RATE_MAX: u32 = 1_000_000;

/// The upper bound of both connection limits.
const CONNECTIONS_MAX: usize = 1_000_000;

/// How many round trips are added to the defaults of the write latency target and the slow request threshold.
const WRITE_ROUND_TRIPS: u32 = 4;

/// A node's limits for memory, disk and connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ResourceLimits {
    /// The largest value a client may store, in bytes.
    pub value_bytes_max: usize,
    /// The most client connections at a time.
    pub connections_max: usize,
    /// The most client connections from one IP address.
    pub connections_per_ip_max: usize,
    /// Memory for in-flight request bodies, in bytes.
    pub in_flight_bytes_max: usize,
    /// The target write latency. Above it, backpressure admits fewer concurrent writes.
    pub write_time_target: Duration,
    /// A snapshot is due once the log grew by this many bytes, or by the last snapshot's size if that is more.
    pub snapshot_log_bytes: u64,
    /// The total rate limit for snapshots sent to members, in bytes per second.
    pub catchup_bytes_per_second: u64,
    /// Memory for recent log entries, in bytes.
    pub log_cache_bytes: u64,
    /// Memory for pages of the state engine, in bytes.
    pub state_cache_bytes: u64,
    /// Memory for latest values, in bytes.
    pub value_cache_bytes: u64,
    /// Memory for applied writes that are not in the on-disk state yet, in bytes.
    pub write_buffer_bytes: u64,
    /// Threads that serve requests.
    pub runtime_threads: usize,
}

impl ResourceLimits {
    /// The size of a log file in bytes: a quarter of [`Self::snapshot_log_bytes`], and at most 16 MiB. The log is
    /// purged in whole files, so larger ones would keep more log than that setting promises.
    #[must_use]
    pub(crate) fn log_chunk_bytes(&self) -> u64 {
        (self.snapshot_log_bytes / SNAPSHOT_LOG_PARTS).min(LOG_CHUNK_BYTES_MAX)
    }
}

/// A setting's value or its default, checked against its bounds by the function in the last argument.
macro_rules! checked {
    ($settings:ident . $field:ident, $default:expr, $least:expr, $most:expr, $check:ident) => {
        $check(stringify!($field), $settings.$field.unwrap_or($default), $least, $most)
    };
}

/// The configuration of one node, complete and consistent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResolvedConfig {
    /// Its name, unique in the cluster.
    pub name: Name,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The listen address for clients.
    pub client_addr: HostPort,
    /// The listen address for other members.
    pub peer_addr: HostPort,
    /// The listen URLs, which replace those two addresses.
    pub listen: Listen,
    /// The address of the probe listener, if there is one.
    pub probe_listen: Option<HostPort>,
    /// The URL under which clients reach this node.
    pub advertise_client_url: BaseUrl,
    /// Where members reach this node; the same as its entry in `initial_cluster` during bootstrap.
    pub advertise_peer_addr: HostPort,
    /// The advertised addresses and zone that were configured explicitly.
    pub advertised: AdvertisedLocation,
    /// Its data centre; empty if none was named.
    pub zone: String,
    /// Where a node without an identity looks for its cluster. Excludes `initial_cluster` and `join`.
    pub peers: Option<Addresses>,
    /// The initial members; this node is one of them if it bootstraps the cluster.
    pub initial_cluster: Option<InitialCluster>,
    /// The text that distinguishes this cluster from others with the same member list.
    pub initial_cluster_token: Option<String>,
    /// The members to contact for joining a cluster, if the data directory has no identity. Disables bootstrap.
    pub join: Option<Addresses>,
    /// Whether this node joins as a learner.
    pub learner: bool,
    /// The member that this node replaces when it joins.
    pub replaces: Option<Name>,
    /// Whether this node rejoins as a new member if its data is corrupt or missing.
    pub rejoins: bool,
    /// Whether this node bootstraps although an archive holds a cluster, or can't be read.
    pub ignores_archive: bool,
    /// How long the only initial member waits for calls from a running cluster before it bootstraps.
    pub bootstrap_delay: Duration,
    /// The leader removes a member that has been silent for this long; `None`: never.
    pub remove_silent_after: Option<Duration>,
    /// The minimum number of voters that automatic removal leaves.
    pub remove_silent_floor: usize,
    /// The greatest round-trip time between members; timers follow from it.
    pub rtt: Duration,
    /// Whether the leader serves linearizable reads under a lease.
    pub read_leases: bool,
    /// Whether this member serves linearizable reads under a grant from the leader.
    pub local_reads: bool,
    /// An entry that the witness requires, and without which the voters may elect a leader.
    pub(crate) ignore_witness_floor: Option<LogPosition>,
    /// The local address of connections to other members.
    pub(crate) peer_source_ip: Option<std::net::IpAddr>,
    /// Whether the members' addresses are names of Unix sockets. Only etcd mode sets it.
    pub(crate) peers_use_socket_files: bool,
    /// TLS on both ports.
    pub tls: TlsSettings,
    /// Where the node behaves as etcd does.
    pub etcd: EtcdConfig,
    /// JWT authentication, if it is enabled.
    pub jwt: Option<JwtSettings>,
    /// The file with the secret that admin requests need while authentication is disabled.
    pub setup_secret_file: Option<PathBuf>,
    /// Whether keys are served only while authentication is enabled.
    pub require_auth: bool,
    /// Whether anonymous clients on other machines are served; `None` if the operator has not chosen.
    pub allow_anonymous: Option<bool>,
    /// The source of the encryption key, if the data directory is encrypted.
    pub encryption_key: Option<KeySource>,
    /// The origins of the console, other than the node's own.
    pub console_origins: Vec<BaseUrl>,
    /// The origins that may call etcd's JSON gateway.
    pub etcd_cors_origins: Vec<BaseUrl>,
    /// The rate limit per client, in requests per second.
    pub client_rate_max: Option<u32>,
    /// The audit log.
    pub audit: AuditConfig,
    /// The format of the log on standard error.
    pub log_format: LogFormat,
    /// The lowest level that is logged.
    pub log_level: LogLevel,
    /// Requests that take this long are logged; zero disables that.
    pub slow_request_threshold: Duration,
    /// The limits for memory, disk and connections.
    pub tuning: ResourceLimits,
    /// The memory budget, from which `tuning` has its defaults.
    pub memory: MemoryBudget,
    /// Half of the memory for responses.
    pub response_memory: Size,
    /// The backup targets, and the rule for off-site writes.
    pub archive: ArchiveConfig,
    /// Replica verification.
    pub verify: VerifyConfig,
    /// How much history automatic compaction keeps.
    pub history: History,
    /// The mirrors and feeds that this node's configuration declares.
    pub syncs: Vec<SyncSettings>,
    /// The directory with the files that syncs refer to; by default in the data directory.
    pub sync_files: Option<PathBuf>,
}

impl ResolvedConfig {
    /// Fills in defaults and checks the whole.
    ///
    /// # Errors
    /// [`ConfigError::Missing`] and [`ConfigError::Invalid`].
    pub(crate) fn resolve(settings: NodeSettings) -> Result<Self, ConfigError> {
        let name = settings.name.clone().ok_or(ConfigError::Missing { flag: "name", variable: "QUORATE_NAME" })?;
        let data_dir =
            settings.data_dir.clone().ok_or(ConfigError::Missing { flag: "data-dir", variable: "QUORATE_DATA_DIR" })?;
        if data_dir.as_os_str().is_empty() {
            return invalid("--data-dir is empty; name a directory");
        }
        let tls = tls_settings(&settings)?;
        let listen = Listen::of(&settings, &tls)?;
        let (client_addr, peer_addr) = listen.addresses(&settings)?;
        let rtt = checked!(settings.rtt, Span(RTT_DEFAULT), Span(RTT_MIN), Span(RTT_MAX), between)?.0;
        let scheme = listen.client_scheme(&tls);
        let advertised = Advertised::of(&settings, &name, &data_dir, (scheme, &client_addr), &peer_addr)?;
        let memory = MemoryBudget::new(settings.memory, 1, MemoryLimits::of_this_process())?;
        Ok(Self {
            advertise_client_url: advertised.client_url,
            advertise_peer_addr: advertised.peer_addr,
            advertised: advertised.explicit,
            learner: advertised.learner,
            name,
            data_dir,
            client_addr,
            peer_addr,
            zone: settings.zone.as_ref().map_or_else(String::new, ToString::to_string),
            probe_listen: settings.probe_listen.clone(),
            rtt,
            read_leases: settings.read_leases.unwrap_or(false),
            local_reads: settings.local_reads.unwrap_or(false),
            peer_source_ip: settings.peer_source_ip,
            peers_use_socket_files: false,
            ignore_witness_floor: settings.ignore_witness_floor.as_deref().map(witness_floor).transpose()?,
            tls,
            listen,
            etcd: etcd_behaviour(&settings)?,
            jwt: jwt(&settings)?,
            setup_secret_file: settings.setup_secret_file.clone(),
            require_auth: requires_auth(&settings)?,
            allow_anonymous: settings.allow_anonymous,
            encryption_key: settings.encryption_key_from.clone().map(|from| from.0),
            console_origins: settings.console_origin.clone().unwrap_or_default().0,
            etcd_cors_origins: settings.etcd_cors_origin.clone().unwrap_or_default().0,
            client_rate_max: settings
                .client_rate_max
                .map(|rate| between("client_rate_max", rate, 1, RATE_MAX))
                .transpose()?,
            audit: audit(&settings)?,
            log_format: settings.log_format.unwrap_or_default(),
            log_level: settings.log_level.unwrap_or_default(),
            bootstrap_delay: bootstrap_delay(&settings)?,
            tuning: tuning(&settings, rtt, &memory)?,
            memory,
            response_memory: settings.in_flight_bytes_max.unwrap_or(memory.shares().responses),
            archive: archive::validate(&settings, backup::Lookup::Now)?,
            verify: verify_config(&settings)?,
            history: settings.history.map_or_else(History::default, |kept| kept.0),
            syncs: settings.sync.clone().unwrap_or_default(),
            sync_files: settings.sync_files.clone(),
            slow_request_threshold: slow_request_threshold(&settings, rtt)?,
            remove_silent_after: remove_silent_after(&settings, rtt)?,
            remove_silent_floor: checked!(settings.remove_silent_floor, VOTERS_MIN_DEFAULT, 1, MEMBERS_MAX, between)?,
            rejoins: settings.rejoin.unwrap_or(true),
            ignores_archive: settings.ignore_archive.unwrap_or(false),
            replaces: settings.replaces,
            peers: settings.peers,
            join: settings.join,
            initial_cluster: settings.initial_cluster,
            initial_cluster_token: settings.initial_cluster_token,
        })
    }

    /// The peer addresses in `peers`, `initial_cluster` and `join`, sorted. They may include this node's own.
    pub(crate) fn known_peer_addrs(&self) -> Vec<String> {
        let listed = self.initial_cluster.iter().flat_map(|list| list.members()).map(|member| &member.peer_addr);
        let all = self.peers.iter().chain(&self.join).flat_map(Addresses::all).chain(listed);
        all.map(ToString::to_string).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The client connections that the open file limit should allow. A default that is high because of much memory
    /// does not show that so many are needed.
    pub(crate) fn connections_needed(&self) -> usize {
        match self.tuning.connections_max == default_connections(&self.memory) {
            true => ApiConfig::default().connections_max,
            false => self.tuning.connections_max,
        }
    }

    /// Why this node may run out of memory.
    pub(crate) fn memory_warnings(&self) -> Vec<String> {
        self.memory.warnings(MemoryShares {
            state_cache: Size(self.tuning.state_cache_bytes),
            value_cache: Size(self.tuning.value_cache_bytes),
            write_buffer: Size(self.tuning.write_buffer_bytes),
            log_cache: Size(self.tuning.log_cache_bytes.max(self.tuning.log_chunk_bytes())),
            in_flight: Size(self.tuning.in_flight_bytes_max as u64),
            responses: self.response_memory,
        })
    }

    /// The nodes of a development cluster on loopback: node *i* (from 1) is named `n<i>`, serves clients on
    /// `port + 2(i-1)` and members on the port after it, and keeps its data in `data_dir/n<i>`. They share `memory`.
    ///
    /// # Errors
    /// [`ConfigError::Invalid`] if there are no or too many nodes, or the ports go beyond 65535.
    pub(crate) fn dev(nodes: u16, data_dir: &Path, port: u16, memory: Option<Size>) -> Result<Vec<Self>, ConfigError> {
        if nodes == 0 || nodes > DEV_NODES_MAX {
            return invalid(format!("--nodes is {nodes}; it must be 1 to {DEV_NODES_MAX}"));
        }
        if port == 0 || port.checked_add(2 * nodes - 1).is_none() {
            return invalid(format!(
                "--port is {port}; {nodes} nodes take {} ports from there, which must be 1 to 65535",
                2 * nodes
            ));
        }
        let memory = MemoryBudget::new(memory, nodes, MemoryLimits::of_this_process())?.total;
        let address = |node: u16, peer: u16| loopback(port + 2 * (node - 1) + peer);
        let name =
            |node: u16| format!("n{node}").parse::<Name>().map_err(|error| ConfigError::Invalid(error.to_string()));
        let members = (1..=nodes)
            .map(|node| Ok(InitialMember { name: name(node)?, peer_addr: address(node, 1) }))
            .collect::<Result<Vec<_>, ConfigError>>()?;
        let cluster = InitialCluster::new(members).map_err(|error| ConfigError::Invalid(error.to_string()))?;
        (1..=nodes)
            .map(|node| {
                let name = name(node)?;
                Self::resolve(NodeSettings {
                    data_dir: Some(data_dir.join(name.as_str())),
                    name: Some(name),
                    client_addr: Some(address(node, 0)),
                    peer_addr: Some(address(node, 1)),
                    initial_cluster: Some(cluster.clone()),
                    // Several nodes share this machine: one thread each.
                    runtime_threads: Some(1),
                    memory: Some(memory),
                    ..NodeSettings::default()
                })
            })
            .collect()
    }
}

fn audit(settings: &NodeSettings) -> Result<AuditConfig, ConfigError> {
    let bytes_max = checked!(settings.audit_bytes, AUDIT_BYTES_DEFAULT, AUDIT_BYTES_MIN, Size(u64::MAX), size)?.0;
    Ok(AuditConfig { rules: settings.audit.clone().unwrap_or_default().0, bytes_max })
}

fn requires_auth(settings: &NodeSettings) -> Result<bool, ConfigError> {
    let is_required = settings.require_auth.unwrap_or(false);
    if is_required && settings.setup_secret_file.is_none() {
        return invalid("--require-auth needs --setup-secret-file; without it, anyone could become the administrator");
    }
    Ok(is_required)
}

/// Issuer and audience are required; otherwise a JWT for another service would be accepted.
fn jwt(settings: &NodeSettings) -> Result<Option<JwtSettings>, ConfigError> {
    let NodeSettings { jwt_keys, jwt_issuer, jwt_audience, jwt_claim, .. } = settings.clone();
    match (jwt_keys, jwt_issuer, jwt_audience) {
        (Some(keys), Some(issuer), Some(audience)) if !issuer.is_empty() && !audience.is_empty() => {
            Ok(Some(JwtSettings { keys, issuer, audience, claim: jwt_claim.unwrap_or_else(|| "sub".to_owned()) }))
        }
        (None, None, None) if jwt_claim.is_none() => Ok(None),
        _ => invalid("JWT authentication needs --jwt-keys, --jwt-issuer and --jwt-audience; give all three"),
    }
}

/// The lower bound of `remove_silent_after`. With less, a mere restart could get a member removed.
const REMOVE_SILENT_AFTER_MIN: Duration = Duration::from_secs(60);

/// The upper bound of `remove_silent_after`. A longer delay would have no practical use.
const REMOVE_SILENT_AFTER_MAX: Duration = Duration::from_hours(365 * 24);

fn remove_silent_after(settings: &NodeSettings, rtt: Duration) -> Result<Option<Duration>, ConfigError> {
    let Some(after) = settings.remove_silent_after else { return Ok(None) };
    // etcd's default election timeout sets 100 ms, which says nothing about the network.
    let least = Span(if rtt <= Duration::from_millis(100) { REMOVE_SILENT_AFTER_MIN } else { rtt * 1_000 });
    Ok(Some(between("remove_silent_after", after, least, Span(REMOVE_SILENT_AFTER_MAX))?.0))
}

fn witness_floor(text: &str) -> Result<LogPosition, ConfigError> {
    let numbers: Vec<_> = text.split('-').map(str::parse).collect();
    let [Ok(term), Ok(leader), Ok(index)] = numbers[..] else {
        return invalid(format!(
            "--ignore-witness-floor is '{text}'; give the entry that the alarm member_forgot names, such as 2-1-7"
        ));
    };
    Ok(LogPosition { term: Term::new(term), leader: NodeId::new(leader), index: LogIndex::new(index) })
}

const BOOTSTRAP_DELAY_MAX: Duration = Duration::from_hours(1);

fn bootstrap_delay(settings: &NodeSettings) -> Result<Duration, ConfigError> {
    let none = Span(Duration::ZERO);
    Ok(checked!(settings.bootstrap_delay, none, none, Span(BOOTSTRAP_DELAY_MAX), between)?.0)
}

fn slow_request_threshold(settings: &NodeSettings, rtt: Duration) -> Result<Duration, ConfigError> {
    let default = Span(SLOW_REQUEST_DEFAULT + WRITE_ROUND_TRIPS * rtt);
    Ok(checked!(settings.slow_request_threshold, default, Span(Duration::ZERO), Span(TIMEOUT_MAX), between)?.0)
}

/// The default of `--connections-max`: as many as fit into the memory for clients.
fn default_connections(memory: &MemoryBudget) -> usize {
    (memory.client_bytes() / CONNECTION_BYTES).clamp(ApiConfig::default().connections_max, CONNECTIONS_MAX)
}

/// Applies the defaults and bounds of the tuning settings.
fn tuning(settings: &NodeSettings, rtt: Duration, memory: &MemoryBudget) -> Result<ResourceLimits, ConfigError> {
    let shares = memory.shares();
    let bytes = |size: Size| usize::try_from(size.0).unwrap_or(usize::MAX);
    let api = ApiConfig::default();
    let any = Size(u64::MAX);
    let cache = CACHE_BYTES_MIN;
    let value = Size(VALUE_BYTES_MAX as u64);
    let value_most = Size((TXN_BYTES_MAX - KEY_BYTES_MAX) as u64);
    let bodies = shares.in_flight;
    let buffer = shares.write_buffer;
    let per_ip = api.connections_per_ip_max;
    let connections = default_connections(memory);
    // A write through a follower takes two round trips at best, whatever the load.
    let write_time = Span(api.write_time_target + WRITE_ROUND_TRIPS * rtt);
    let quick = Span(Duration::from_millis(100));
    let slow = Span(Duration::from_secs(60));
    Ok(ResourceLimits {
        value_bytes_max: bytes(checked!(settings.value_bytes_max, value, Size(1), value_most, size)?),
        connections_max: checked!(settings.connections_max, connections, 1, CONNECTIONS_MAX, between)?,
        connections_per_ip_max: checked!(settings.connections_per_ip_max, per_ip, 1, CONNECTIONS_MAX, between)?,
        in_flight_bytes_max: bytes(checked!(settings.in_flight_bytes_max, bodies, IN_FLIGHT_BYTES_MIN, any, size)?),
        write_time_target: checked!(settings.write_time_target, write_time, quick, slow, between)?.0,
        snapshot_log_bytes: checked!(settings.snapshot_log_bytes, Size::mib(256), SNAPSHOT_LOG_BYTES_MIN, any, size)?.0,
        catchup_bytes_per_second: catchup_limit(settings)?,
        log_cache_bytes: checked!(settings.log_cache_bytes, shares.log_cache, cache, any, size)?.0,
        state_cache_bytes: checked!(settings.state_cache_bytes, shares.state_cache, cache, any, size)?.0,
        value_cache_bytes: checked!(settings.value_cache_bytes, shares.value_cache, cache, any, size)?.0,
        write_buffer_bytes: checked!(settings.write_buffer_bytes, buffer, WRITE_BUFFER_BYTES_MIN, any, size)?.0,
        runtime_threads: checked!(settings.runtime_threads, default_threads(), 1, RUNTIME_THREADS_MAX, between)?,
    })
}

/// The shortest time between progress notifications, as in etcd.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The upper bound of `etcd_progress_interval` and `etcd_token_ttl`: ten years.
const ETCD_DURATION_MAX: Duration = Duration::from_secs(10 * 31_557_600);

fn etcd_behaviour(settings: &NodeSettings) -> Result<EtcdConfig, ConfigError> {
    let duration = |key: &str, value: Option<Span>, least: Duration| {
        value.map(|value| between(key, value, Span(least), Span(ETCD_DURATION_MAX)).map(|span| span.0)).transpose()
    };
    let operations = checked!(settings.txn_ops_max, ETCD_TXN_OPERATIONS_DEFAULT, 1, TXN_OPERATIONS_CEILING, between)?;
    let default = Size(ETCD_REQUEST_BYTES_DEFAULT as u64);
    let most = Size(REQUEST_BYTES_CEILING as u64);
    let request = checked!(settings.etcd_request_bytes_max, default, Size(1), most, size)?;
    let quota = settings.etcd_quota_bytes.map(|quota| size("etcd_quota_bytes", quota, Size(1), Size(u64::MAX)));
    let (cost_min, cost_max) = EtcdConfig::BCRYPT_COSTS.into_inner();
    let cost = checked!(settings.etcd_bcrypt_cost, EtcdConfig::BCRYPT_COST, cost_min, cost_max, between)?;
    Ok(EtcdConfig {
        txn_ops_max: (operations != ETCD_TXN_OPERATIONS_DEFAULT).then_some(operations),
        request_bytes_max: (request != default).then_some(request.0 as usize),
        progress_interval: duration("etcd_progress_interval", settings.etcd_progress_interval, PROGRESS_INTERVAL_MIN)?,
        quota_bytes: quota.transpose()?.map(|quota| quota.0),
        token_ttl: duration("etcd_token_ttl", settings.etcd_token_ttl, Duration::from_secs(1))?,
        short_passwords: settings.etcd_short_passwords.unwrap_or(false),
        shared_leases: settings.etcd_shared_leases.unwrap_or(false),
        watch_store_revision: settings.etcd_watch_store_revision.unwrap_or(false),
        snapshots: settings.etcd_snapshots.unwrap_or(false),
        bcrypt_cost: (cost != EtcdConfig::BCRYPT_COST).then_some(cost),
        ordering: settings.etcd_ordering.unwrap_or(false),
        member_updates: settings.etcd_member_updates.unwrap_or(false),
        strict_reconfig_check: settings.etcd_strict_reconfig_check.unwrap_or(false),
        member_add: settings.etcd_member_add.unwrap_or(false),
        root_role: settings.etcd_root_role.unwrap_or(false),
        stale_permissions: settings.etcd_stale_permissions.unwrap_or(false),
        health_checks: settings.etcd_health_checks.unwrap_or(false),
        metrics: settings.etcd_metrics.unwrap_or(false),
        without_gateway: settings.etcd_gateway == Some(false),
        exit_when_removed: settings.exit_when_removed.unwrap_or(false),
    })
}

fn catchup_limit(settings: &NodeSettings) -> Result<u64, ConfigError> {
    let limit = settings.catchup_limit.unwrap_or(CATCHUP_UNLIMITED);
    if limit < CATCHUP_LIMIT_MIN {
        return invalid(format!(
            "--catchup-limit is {limit}; it must be at least {CATCHUP_LIMIT_MIN}; to have no limit, remove it"
        ));
    }
    Ok(limit.0.0)
}

fn between<T: PartialOrd + fmt::Display>(key: &str, value: T, least: T, most: T) -> Result<T, ConfigError> {
    if value < least || value > most {
        let flag = key.replace('_', "-");
        return invalid(format!("--{flag} is {value}; it must be {least} to {most}"));
    }
    Ok(value)
}

/// As [`between`]; the error names only the bound that was exceeded.
fn size(key: &str, value: Size, least: Size, most: Size) -> Result<Size, ConfigError> {
    let allowed = if value < least {
        format!("at least {least}")
    } else if value > most {
        format!("at most {most}")
    } else {
        return Ok(value);
    };
    invalid(format!("--{} is {value}; it must be {allowed}", key.replace('_', "-")))
}

/// Half the cores: more threads would compete with those of the log and the checkpointer.
fn default_threads() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    (cores / 2).clamp(1, RUNTIME_THREADS_DEFAULT_MAX)
}

/// Why a configuration can't be used. Each is one line for the operator.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The file can't be read.
    #[error("can't read the configuration file {}: {why}", .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        why: String,
    },
    /// The file is invalid.
    #[error("{}:{line}: {why}", .path.display())]
    Syntax {
        /// The file.
        path: PathBuf,
        /// The line, from 1.
        line: usize,
        /// What is wrong there.
        why: String,
    },
    /// A setting that has no default is missing.
    #[error("--{flag} is missing; give the flag, {variable}, or {key} in the configuration file", key = flag.replace('-', "_"))]
    Missing {
        /// The flag.
        flag: &'static str,
        /// The environment variable.
        variable: &'static str,
    },
    /// A setting is out of its range, or contradicts another.
    #[error("{0}")]
    Invalid(String),
}

fn invalid<T>(message: impl Into<String>) -> Result<T, ConfigError> {
    Err(ConfigError::Invalid(message.into()))
}

fn tls_settings(settings: &NodeSettings) -> Result<TlsSettings, ConfigError> {
    let basic = TlsSettings {
        cert: settings.tls_cert.clone(),
        key: settings.tls_key.clone(),
        ca: settings.tls_ca.clone(),
        client_ca: settings.tls_client_ca.clone(),
        optional: settings.tls_optional.unwrap_or(false),
        ..TlsSettings::default()
    };
    let tls = TlsSettings {
        client_crl: settings.tls_client_crl.clone(),
        peer_cert: settings.tls_peer_cert.clone(),
        peer_key: settings.tls_peer_key.clone(),
        peer_client_cert: settings.tls_peer_client_cert.clone(),
        peer_client_key: settings.tls_peer_client_key.clone(),
        peer_crl: settings.tls_peer_crl.clone(),
        auto: settings.tls_auto.unwrap_or(false),
        peer_auto: settings.tls_peer_auto.unwrap_or(false),
        peer_plaintext: settings.tls_peer_plaintext.unwrap_or(false),
        client_common_name: settings.tls_client_common_name.unwrap_or(false),
        client_allowed_hostname: settings.tls_client_allowed_hostname.clone().unwrap_or_default().0,
        peer_allowed_cn: settings.tls_peer_allowed_cn.clone().unwrap_or_default().0,
        peer_allowed_hostname: settings.tls_peer_allowed_hostname.clone().unwrap_or_default().0,
        cipher_suites: settings.tls_cipher_suites.clone().unwrap_or_default().0,
        peer_identity: settings.tls_peer_identity.unwrap_or_default(),
        min_version: settings.tls_min_version,
        max_version: settings.tls_max_version,
        ..basic.clone()
    };
    match tls.check() {
        Ok(()) => Ok(tls),
        Err(_) if tls == basic => {
            invalid("TLS needs --tls-cert, --tls-key and --tls-ca; give all three, or no TLS settings")
        }
        Err(error) => invalid(error.to_string()),
    }
}

/// The shortest and the longest interval.
const INTERVAL_MIN: Span = Span(Duration::from_millis(100));
const INTERVAL_MAX: Span = Span(Duration::from_hours(30 * 24));

/// The lowest scrub rate limit. At this rate, a scrub's largest step takes about four minutes.
const SCRUB_LIMIT_MIN: Rate = Rate(Size(64 * 1024));

/// A duration, or `off`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interval(pub Option<Span>);

impl FromStr for Interval {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        if text.trim().eq_ignore_ascii_case("off") { Ok(Self(None)) } else { text.parse().map(|span| Self(Some(span))) }
    }
}

fn interval(flag: &str, given: Option<Interval>, default: Option<Duration>) -> Result<Option<Duration>, ConfigError> {
    match given {
        None => Ok(default),
        Some(Interval(Some(span))) if !(INTERVAL_MIN..=INTERVAL_MAX).contains(&span) => {
            invalid(format!("--{flag} is {span}; it must be {INTERVAL_MIN} to {INTERVAL_MAX}, or 'off'"))
        }
        Some(Interval(span)) => Ok(span.map(|span| span.0)),
    }
}

fn verify_config(settings: &NodeSettings) -> Result<VerifyConfig, ConfigError> {
    let default = VerifyConfig::default();
    if let Some(limit) = settings.scrub_limit.filter(|limit| *limit < SCRUB_LIMIT_MIN) {
        return invalid(format!(
            "--scrub-limit is {limit}; it must be at least {SCRUB_LIMIT_MIN}; to have no scrubs, use --scrub-interval off"
        ));
    }
    Ok(VerifyConfig {
        compare_interval: interval("verify-interval", settings.verify_interval, default.compare_interval)?,
        scrub_interval: interval("scrub-interval", settings.scrub_interval, default.scrub_interval)?,
        scrub_bytes_per_second: settings.scrub_limit.map_or(default.scrub_bytes_per_second, |limit| limit.0.0),
        repairs: settings.verify_repair.unwrap_or(default.repairs),
    })
}

#[cfg(test)]
mod tests;
