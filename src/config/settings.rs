//! The settings of a node. One field defines a flag, its `QUORATE_*` variable and its key in the configuration file.
//!
//! The doc comments of the fields are the help texts, and the table in `docs/reference/configuration.md`; `-h` shows
//! their first paragraphs. Flags override the environment, which overrides the file. An unknown key is an error that
//! names the file and line. [`super::ResolvedConfig::resolve`] adds the defaults.

use std::path::PathBuf;

use serde::Deserialize;

use super::backup::BackupBlock;
use super::sync::SyncSettings;
use super::values::{
    Addresses, AuditRules, ConsoleOrigins, HistoryRetention, InitialCluster, KeyFrom, ListenUrls, LogFormat, LogLevel,
    Names, Rate, Size, Span,
};
use super::{Interval, paths};
use crate::tls::{PeerIdentity, TlsVersion};
use crate::types::{BaseUrl, HostPort, Name};

/// Declares the settings struct, and derives the descriptions and the merging from its fields. The `#[arg]` before a
/// group of fields applies to each of them.
macro_rules! settings {
    ($(#[$about:meta])* pub(crate) struct $name:ident { $(#[arg $shared:tt] {
        $($(#[doc = $doc:tt])+ $(#[arg $arg:tt])? $(#[serde $serde:tt])? pub $field:ident: $kind:ty,)+
    })+ }) => {
        $(#[$about])*
        pub(crate) struct $name {
            $($($(#[doc = $doc])+ #[arg $shared] $(#[arg $arg])? $(#[serde $serde])? pub $field: $kind,)+)+
        }

        impl $name {
            /// Each key of the file, with the lines of its description.
            pub(crate) const DESCRIPTIONS: &[(&str, &[&str])] = &[$($((stringify!($field), &[$($doc),+]),)+)+];

            /// These settings, with missing ones taken from `fallback`.
            #[must_use]
            pub(crate) fn or(self, fallback: Self) -> Self {
                Self { $($($field: self.$field.or(fallback.$field),)+)+ }
            }
        }
    };
}

settings! {
/// The settings of a node as they were given; `None` was not given.
#[derive(Debug, Clone, Default, Deserialize, clap::Args)]
#[serde(deny_unknown_fields)]
#[group(id = "Settings")]
pub(crate) struct NodeSettings {
#[arg(long, hide_env_values = true)] {
    /// Name of this node, unique in the cluster; required
    ///
    /// 1 to 64 characters from a-z, A-Z, 0-9, '.', '_' and '-'
    #[arg(env = "QUORATE_NAME", value_name = "NAME")]
    pub name: Option<Name>,
    /// Data directory for the node's identity, log, state and snapshots; required
    ///
    /// Use a local disk that honours fsync
    #[arg(env = "QUORATE_DATA_DIR", value_name = "DIR")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub data_dir: Option<PathBuf>,
    /// Listen address for clients [default: 127.0.0.1:7480]
    #[arg(env = "QUORATE_CLIENT_ADDR", value_name = "HOST:PORT")]
    pub client_addr: Option<HostPort>,
    /// Listen address for the other members [default: 127.0.0.1:7481]
    #[arg(env = "QUORATE_PEER_ADDR", value_name = "HOST:PORT")]
    pub peer_addr: Option<HostPort>,
    /// Listen address for /healthz, /readyz and /metrics in plaintext HTTP, without authentication
    ///
    /// It is for probes and scrapers that have no client certificate or token. It serves nothing else, and its metrics
    /// name no key prefixes. The client port still serves these paths
    #[arg(env = "QUORATE_PROBE_LISTEN", value_name = "HOST:PORT")]
    pub probe_listen: Option<HostPort>,
    /// Listen URLs for clients, instead of --client-addr
    ///
    /// The schemes are http, https, unix and unixs. An http or unix URL is plaintext even if TLS is set
    #[arg(env = "QUORATE_CLIENT_LISTEN", value_name = "URL,...")]
    pub client_listen: Option<ListenUrls>,
    /// Listen URLs for the other members, instead of --peer-addr
    #[arg(env = "QUORATE_PEER_LISTEN", value_name = "URL,...")]
    pub peer_listen: Option<ListenUrls>,
    /// Listen URLs for /metrics and for etcd's health checks, without authentication
    ///
    /// An https URL has the TLS settings of the client port
    #[arg(env = "QUORATE_METRICS_LISTEN", value_name = "URL,...")]
    pub metrics_listen: Option<ListenUrls>,
    /// URL at which clients reach this node [default: http:// (https:// with TLS) and the client address]
    ///
    /// Required if --client-addr listens on all interfaces
    #[arg(env = "QUORATE_ADVERTISE_CLIENT_URL", value_name = "URL")]
    pub advertise_client_url: Option<BaseUrl>,
    /// Address at which the other members reach this node [default: as in --initial-cluster, or the peer address]
    #[arg(env = "QUORATE_ADVERTISE_PEER_ADDR", value_name = "HOST:PORT")]
    pub advertise_peer_addr: Option<HostPort>,
    /// Local IP address from which this node calls the other members [default: chosen by the route]
    #[arg(env = "QUORATE_PEER_SOURCE_IP", value_name = "IP")]
    pub peer_source_ip: Option<std::net::IpAddr>,
    /// Zone (data centre) of this node
    ///
    /// 'quorate doctor' and dry runs of membership changes use zones to check which ones may fail. The zone is recorded
    /// when the node joins. Change it by restarting with another value, or at once with 'quorate member set --zone'.
    /// Messages above 4KiB between zones are compressed
    #[arg(env = "QUORATE_ZONE", value_name = "ZONE")]
    pub zone: Option<Name>,
}
#[arg(long, hide_env_values = true, help_heading = "Bootstrap and membership")] {
    /// Peer addresses at which a node without data looks for its cluster; instead of --initial-cluster and --join
    ///
    /// The list may include this node, and machines that are gone. The node joins the cluster that it finds, and never
    /// bootstraps by itself. 'quorate auth enable --setup-secret-file' bootstraps a new cluster, for which the nodes need
    /// --setup-secret-file
    #[arg(env = "QUORATE_PEERS", value_name = "HOST:PORT,...")]
    pub peers: Option<Addresses>,
    /// Initial members that bootstrap a new cluster; the same list on each. Not needed once the node is a member
    ///
    /// A node with an empty data directory also asks these addresses whether the cluster already exists
    #[arg(env = "QUORATE_INITIAL_CLUSTER", value_name = "NAME=HOST:PORT,...")]
    pub initial_cluster: Option<InitialCluster>,
    /// Any text that distinguishes this cluster from others; it is recorded at the first start
    ///
    /// A node with an empty directory exits if the members of its --initial-cluster have another token
    #[arg(env = "QUORATE_INITIAL_CLUSTER_TOKEN", value_name = "TEXT")]
    pub initial_cluster_token: Option<String>,
    /// Peer addresses of an existing cluster to join. Not needed once the node is a member
    ///
    /// With this option the node never bootstraps a cluster, even if --initial-cluster is given
    #[arg(env = "QUORATE_JOIN", value_name = "HOST:PORT,...")]
    pub join: Option<Addresses>,
    /// Join as a learner, which has all data but does not vote [default: false]
    #[arg(env = "QUORATE_LEARNER", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub learner: Option<bool>,
    /// Name of the member that this node replaces once it has caught up; needs --join or --peers
    ///
    /// With --peers it is ignored if there is no such member, and once this node has been a member
    #[arg(env = "QUORATE_REPLACES", value_name = "NAME")]
    pub replaces: Option<Name>,
    /// If local data is corrupt or missing, quarantine what is left and rejoin as a new member, provided that the
    /// cluster has a quorum without this node [default: true]
    #[arg(env = "QUORATE_REJOIN", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub rejoin: Option<bool>,
    /// With --initial-cluster: bootstrap a new, empty cluster even if a backup target holds an archive, or can't be
    /// read [default: false]
    #[arg(env = "QUORATE_IGNORE_ARCHIVE", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub ignore_archive: Option<bool>,
    /// How long the only member of --initial-cluster waits before it bootstraps a cluster [default: 0s]
    ///
    /// The node exits if a running cluster calls it meanwhile, because it is then a member that has lost its data.
    /// Members call each other about every two seconds
    #[arg(env = "QUORATE_BOOTSTRAP_DELAY", value_name = "DURATION")]
    pub bootstrap_delay: Option<Span>,
    /// Exit with code 0 once this member has been removed from its cluster [default: false]
    #[arg(env = "QUORATE_EXIT_WHEN_REMOVED", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub exit_when_removed: Option<bool>,
    /// Automatically remove a member that the leader has not heard from for this long [default: never]
    ///
    /// Members are removed one at a time, and never below --remove-silent-floor voters. The minimum is one minute, or
    /// 1000 times an --rtt above 100ms. 'm' means minutes, 'M' months
    #[arg(env = "QUORATE_REMOVE_SILENT_AFTER", value_name = "DURATION")]
    pub remove_silent_after: Option<Span>,
    /// Minimum number of voters that --remove-silent-after leaves [default: 3]
    #[arg(env = "QUORATE_REMOVE_SILENT_FLOOR", value_name = "COUNT")]
    pub remove_silent_floor: Option<usize>,
}
#[arg(long, hide_env_values = true)] {
    /// Maximum round-trip time between members; sets the heartbeat and election timeouts, and so the failover time
    /// [default: 10ms]
    ///
    /// Needed only above 100ms, because members measure their round trips. Use the same value on every node
    #[arg(env = "QUORATE_RTT", value_name = "DURATION")]
    pub rtt: Option<Span>,
    /// Serve linearizable reads at the leader without a round trip. Assumes that the members' clocks run at rates
    /// within 10 % of each other [default: false]
    #[arg(env = "QUORATE_READ_LEASES", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub read_leases: Option<bool>,
    /// Serve linearizable reads at this member without a round trip, also as a follower. Every write then waits for
    /// this member. Needs --read-leases on every voter [default: false]
    #[arg(env = "QUORATE_LOCAL_READS", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub local_reads: Option<bool>,
    /// Elect a leader without this log entry, which the witness requires and the alarm member_forgot names. The writes
    /// that only a lost disk or a copy of a member has are then lost. Set it on all voters
    #[arg(env = "QUORATE_IGNORE_WITNESS_FLOOR", value_name = "ENTRY")]
    pub ignore_witness_floor: Option<String>,
    /// Memory budget of this node; sizes its caches and buffers [default: the container's limit, or half of the
    /// machine's memory up to 4GiB]
    ///
    /// At least 256MiB; 512MiB or more is recommended. It is not a hard limit. A setting such as --state-cache-bytes
    /// overrides its share: see docs/operate/sizing.md
    #[arg(env = "QUORATE_MEMORY", value_name = "SIZE")]
    pub memory: Option<Size>,
    /// Automatic compaction: keep history by age (7d), size (10GiB) or number of revisions (100000), or keep all
    /// [default: a tenth of the disk's size]
    ///
    /// The leader's value applies, so use the same on every node. The last ten minutes are always kept; 'quorate
    /// compact' can remove more.
    #[arg(env = "QUORATE_HISTORY", value_name = "AGE|SIZE|COUNT|all")]
    pub history: Option<HistoryRetention>,
}
#[arg(long, hide_env_values = true, help_heading = "Security")] {
    /// Certificate of this node, in PEM; enables TLS for clients and mTLS between members
    ///
    /// It must name the cluster and node as quorate://CLUSTER/NODE, as those from 'quorate tls init' do, unless
    /// --tls-peer-identity is set. Needs --tls-key and --tls-ca. The files are reloaded without a restart
    #[arg(env = "QUORATE_TLS_CERT", value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_cert: Option<PathBuf>,
    /// Private key of --tls-cert, in PEM and without a passphrase
    #[arg(env = "QUORATE_TLS_KEY", value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_key: Option<PathBuf>,
    /// CA certificates that sign the members' certificates, in PEM
    #[arg(env = "QUORATE_TLS_CA", value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_ca: Option<PathBuf>,
    /// CA certificates that sign client certificates, in PEM; requires mTLS from all clients
    #[arg(env = "QUORATE_TLS_CLIENT_CA", value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_client_ca: Option<PathBuf>,
    /// Also accept plaintext connections, and use plaintext towards members without TLS [default: false]
    ///
    /// Use it only during a rolling migration to TLS: see docs/operate/tls.md
    #[arg(env = "QUORATE_TLS_OPTIONAL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub tls_optional: Option<bool>,
    /// Serve clients with a generated certificate, which they can't verify [default: false]
    #[arg(env = "QUORATE_TLS_AUTO", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub tls_auto: Option<bool>,
    /// Revocation list for client certificates
    #[arg(env = "QUORATE_TLS_CLIENT_CRL", value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_client_crl: Option<PathBuf>,
    /// Accept only client certificates that are valid for one of these hosts
    #[arg(env = "QUORATE_TLS_CLIENT_ALLOWED_HOSTNAME", value_name = "NAME,...")]
    pub tls_client_allowed_hostname: Option<Names>,
    /// Take a client certificate's Common Name as the user [default: false]
    #[arg(env = "QUORATE_TLS_CLIENT_COMMON_NAME", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub tls_client_common_name: Option<bool>,
    /// Certificate between members, instead of --tls-cert
    #[arg(env = "QUORATE_TLS_PEER_CERT", value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_peer_cert: Option<PathBuf>,
    /// Private key of --tls-peer-cert
    #[arg(env = "QUORATE_TLS_PEER_KEY", value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_peer_key: Option<PathBuf>,
    /// Certificate for calls to other members, instead of --tls-peer-cert
    #[arg(env = "QUORATE_TLS_PEER_CLIENT_CERT", value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_peer_client_cert: Option<PathBuf>,
    /// Private key of --tls-peer-client-cert
    #[arg(env = "QUORATE_TLS_PEER_CLIENT_KEY", value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_peer_client_key: Option<PathBuf>,
    /// How members are authenticated: name, address, ca or none [default: name]
    ///
    /// 'name' needs quorate://CLUSTER/NODE in each certificate. 'address' checks the CA and the address, as etcd does.
    /// With 'ca' a caller may have any address, and with 'none' it needs no certificate
    #[arg(env = "QUORATE_TLS_PEER_IDENTITY", value_name = "KIND")]
    pub tls_peer_identity: Option<PeerIdentity>,
    /// Accept only members whose certificate has one of these Common Names
    #[arg(env = "QUORATE_TLS_PEER_ALLOWED_CN", value_name = "NAME,...")]
    pub tls_peer_allowed_cn: Option<Names>,
    /// Accept only members whose certificate is valid for one of these hosts
    #[arg(env = "QUORATE_TLS_PEER_ALLOWED_HOSTNAME", value_name = "NAME,...")]
    pub tls_peer_allowed_hostname: Option<Names>,
    /// Revocation list for members' certificates
    #[arg(env = "QUORATE_TLS_PEER_CRL", value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_peer_crl: Option<PathBuf>,
    /// Encrypt traffic between members with generated certificates, and authenticate no member [default: false]
    #[arg(env = "QUORATE_TLS_PEER_AUTO", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub tls_peer_auto: Option<bool>,
    /// Use --tls-cert for clients only, and plaintext between members [default: false]
    #[arg(env = "QUORATE_TLS_PEER_PLAINTEXT", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub tls_peer_plaintext: Option<bool>,
    /// Lowest TLS version: 1.2 or 1.3
    #[arg(env = "QUORATE_TLS_MIN_VERSION", value_name = "VERSION")]
    pub tls_min_version: Option<TlsVersion>,
    /// Highest TLS version: 1.2 or 1.3
    #[arg(env = "QUORATE_TLS_MAX_VERSION", value_name = "VERSION")]
    pub tls_max_version: Option<TlsVersion>,
    /// Allow only these cipher suites in TLS 1.2, by their IANA names
    #[arg(env = "QUORATE_TLS_CIPHER_SUITES", value_name = "NAME,...")]
    pub tls_cipher_suites: Option<Names>,
    /// JWKS file with public keys; enables authentication by JWT
    ///
    /// Needs --jwt-issuer and --jwt-audience. A JWT must have an expiry. The file is reloaded without a restart
    #[arg(env = "QUORATE_JWT_KEYS", value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub jwt_keys: Option<PathBuf>,
    /// Required issuer ('iss') of a JWT
    #[arg(env = "QUORATE_JWT_ISSUER", value_name = "TEXT")]
    pub jwt_issuer: Option<String>,
    /// Required audience ('aud') of a JWT
    #[arg(env = "QUORATE_JWT_AUDIENCE", value_name = "TEXT")]
    pub jwt_audience: Option<String>,
    /// JWT claim that holds the user name [default: sub]
    #[arg(env = "QUORATE_JWT_CLAIM", value_name = "NAME")]
    pub jwt_claim: Option<String>,
    /// Serve anonymous clients on other machines while authentication is disabled. Anyone who reaches this node can
    /// then read and change everything, and add members
    ///
    /// Without it, or with false, such a node serves keys and admin requests only on its own machine, and to clients
    /// with a certificate (protected mode). Use the same value on every node
    #[arg(env = "QUORATE_ALLOW_ANONYMOUS", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub allow_anonymous: Option<bool>,
    /// File with a secret that admin requests must send as their token while authentication is disabled
    ///
    /// It keeps strangers from creating the first administrator. Use the same secret on every node; 'openssl rand -hex
    /// 32' generates one
    #[arg(env = "QUORATE_SETUP_SECRET_FILE", value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub setup_secret_file: Option<PathBuf>,
    /// Serve no keys, leases or locks until authentication is enabled, and refuse to disable it [default: false]
    ///
    /// A new cluster is then never open to anonymous clients. Neither is the empty cluster that members bootstrap after
    /// all of them have lost their data. Use it on every node. It needs --setup-secret-file
    #[arg(env = "QUORATE_REQUIRE_AUTH", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub require_auth: Option<bool>,
    /// Other URLs at which browsers open the console, such as a load balancer's, separated by commas
    ///
    /// Not needed for the advertised client URL, an IP address, localhost, or a name in this node's TLS certificate.
    /// Pages at these origins can call the API, so serve nothing else there. Protected mode accepts their host names
    #[arg(env = "QUORATE_CONSOLE_ORIGIN", value_name = "URL,...")]
    pub console_origin: Option<ConsoleOrigins>,
    /// Key for encryption at rest of the log, state and snapshots: FILE, env:NAME or command:LINE
    ///
    /// 'openssl rand -hex 32' generates one. Only a new data directory can be encrypted. To rotate the key without a
    /// restart, put the new key before the old one
    #[arg(env = "QUORATE_ENCRYPTION_KEY_FROM", value_name = "SOURCE")]
    pub encryption_key_from: Option<KeyFrom>,
    /// Key accesses to record in the audit log, in addition to admin requests, sign-ins and denied requests [default:
    /// nothing]
    ///
    /// For example, read:secrets/,write: records reads of keys with the prefix secrets/, and all writes
    #[arg(env = "QUORATE_AUDIT", value_name = "RIGHT:PREFIX,...")]
    pub audit: Option<AuditRules>,
    /// Maximum size of the audit log; the oldest records are removed beyond it [default: 256MiB]
    #[arg(env = "QUORATE_AUDIT_BYTES", value_name = "SIZE")]
    pub audit_bytes: Option<Size>,
}
#[arg(long, hide_env_values = true)] {
    /// Format of the log on standard error [default: text]
    #[arg(env = "QUORATE_LOG_FORMAT", value_name = "FORMAT", value_enum)]
    pub log_format: Option<LogFormat>,
    /// Lowest level that is logged [default: info]
    ///
    /// RUST_LOG overrides it, as in RUST_LOG=quorate=debug
    #[arg(env = "QUORATE_LOG_LEVEL", value_name = "LEVEL", value_enum)]
    pub log_level: Option<LogLevel>,
    /// Log requests that take at least this long, with where the time went [default: 500ms and four round trips]
    ///
    /// 0s disables the log. Watches, lock waits and admin requests are never logged as slow
    #[arg(env = "QUORATE_SLOW_REQUEST_THRESHOLD", value_name = "DURATION")]
    pub slow_request_threshold: Option<Span>,
}
#[arg(long, hide_env_values = true, help_heading = "Replica verification")] {
    /// How often this node compares its state hash with the other members', or 'off' [default: 2s]
    #[arg(env = "QUORATE_VERIFY_INTERVAL", value_name = "DURATION|off")]
    pub verify_interval: Option<Interval>,

    /// Pause between two scrubs, which reread this node's state, snapshots and log from the disk, or 'off' [default:
    /// 6h]
    ///
    /// The first scrub starts 5 to 10 minutes after the node, or sooner with a shorter pause
    #[arg(env = "QUORATE_SCRUB_INTERVAL", value_name = "DURATION|off")]
    pub scrub_interval: Option<Interval>,

    /// Throughput limit of a scrub [default: 8MiB/s]
    ///
    /// A scrub also rests so that it takes about 2 % of one core. 'quorate verify' ignores both limits, unless it is
    /// given --throttled
    #[arg(env = "QUORATE_SCRUB_LIMIT", value_name = "SIZE/s")]
    pub scrub_limit: Option<Rate>,

    /// If this node's replica is corrupt or outvoted, quarantine it and refill it; otherwise only
    /// raise an alarm [default: true]
    #[arg(env = "QUORATE_VERIFY_REPAIR", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub verify_repair: Option<bool>,
}
#[arg(long, hide_env_values = true, help_heading = "Tuning")] {

    /// Maximum size of a value [default: 4MiB]
    ///
    /// At most 8MiB minus 4KiB. Use the same value on every node
    #[arg(env = "QUORATE_VALUE_BYTES_MAX", value_name = "SIZE")]
    pub value_bytes_max: Option<Size>,
    /// Maximum number of client connections [default: one for each 256KiB of --memory, at least 4096]
    ///
    /// A low open file limit reduces it. A connection over the limit is served for a single request
    #[arg(env = "QUORATE_CONNECTIONS_MAX", value_name = "COUNT")]
    pub connections_max: Option<usize>,
    /// Maximum number of client connections per IP address [default: 1024]
    ///
    /// Raise it if clients connect through a proxy
    #[arg(env = "QUORATE_CONNECTIONS_PER_IP_MAX", value_name = "COUNT")]
    pub connections_per_ip_max: Option<usize>,
    /// Rate limit in requests per second, per user (per IP address while authentication is disabled) [default: no
    /// limit]
    ///
    /// The burst size is the same number. Requests about the node itself, such as health checks, are exempt
    #[arg(env = "QUORATE_CLIENT_RATE_MAX", value_name = "COUNT")]
    pub client_rate_max: Option<u32>,
    /// Memory limit for in-flight request bodies [default: 1/16 of --memory, at most 128MiB]
///
/// If it is set, responses have a second limit of twice this size
    #[arg(env = "QUORATE_IN_FLIGHT_BYTES_MAX", value_name = "SIZE")]
    pub in_flight_bytes_max: Option<Size>,
    /// Target write latency; above it, backpressure admits fewer concurrent writes [default: 500ms and four round
    /// trips]
    ///
    /// It applies to the 99th percentile
    #[arg(env = "QUORATE_WRITE_TIME_TARGET", value_name = "DURATION")]
    pub write_time_target: Option<Span>,
    /// Take a snapshot when the log has grown by this much, or by the size of the last snapshot if that is larger
    /// [default: 256MiB]
    ///
    /// While the last snapshot is small, the threshold can be as low as a quarter of this value. Each node adds a
    /// different margin of up to a quarter, so that nodes do not take snapshots at the same time
    #[arg(env = "QUORATE_SNAPSHOT_LOG_BYTES", value_name = "SIZE")]
    pub snapshot_log_bytes: Option<Size>,
    /// Total throughput limit for snapshots that this node sends to lagging members [default: no limit]
    ///
    /// At least 64KiB/s. Without it, a transfer adapts to the link
    #[arg(env = "QUORATE_CATCHUP_LIMIT", value_name = "SIZE/s")]
    pub catchup_limit: Option<Rate>,
    /// Cache size for recent log entries [default: 1/16 of --memory, at most 64MiB]
    #[arg(env = "QUORATE_LOG_CACHE_BYTES", value_name = "SIZE")]
    pub log_cache_bytes: Option<Size>,
    /// Cache size for pages of the on-disk state [default: about 30 % of --memory]
    ///
    /// It holds keys and small values. Large values are read through the operating system's page cache
    #[arg(env = "QUORATE_STATE_CACHE_BYTES", value_name = "SIZE")]
    pub state_cache_bytes: Option<Size>,
    /// Cache size for the latest values of keys [default: about 10 % of --memory]
    ///
    /// Each entry takes about 200 bytes plus its key and value. Small values that do not fit spill to a temporary file
    /// of up to four times this size
    #[arg(env = "QUORATE_VALUE_CACHE_BYTES", value_name = "SIZE")]
    pub value_cache_bytes: Option<Size>,
    /// Buffer size for applied writes that are not yet in the on-disk state [default: 1/8 of --memory, at most 256MiB]
    ///
    /// A checkpoint starts when it is a quarter full. Writes slow down gradually once it is half full
    #[arg(env = "QUORATE_WRITE_BUFFER_BYTES", value_name = "SIZE")]
    pub write_buffer_bytes: Option<Size>,
    /// Number of threads that serve requests [default: half the cores, 1 to 8]
    ///
    /// The log and checkpoints have their own threads
    #[arg(env = "QUORATE_RUNTIME_THREADS", value_name = "COUNT")]
    pub runtime_threads: Option<usize>,
}
#[arg(long, hide_env_values = true, help_heading = "Compatibility with etcd")] {
    /// Maximum number of comparisons, and of operations in a branch, in a transaction of etcd's API [default: 128]
    #[arg(env = "QUORATE_TXN_OPS_MAX", value_name = "COUNT")]
    pub txn_ops_max: Option<usize>,
    /// Maximum size of a write request of etcd's API [default: 1536KiB]
    #[arg(env = "QUORATE_ETCD_REQUEST_BYTES_MAX", value_name = "SIZE")]
    pub etcd_request_bytes_max: Option<Size>,
    /// Time between the progress notifications of an idle watch of etcd's API [default: five seconds]
    #[arg(env = "QUORATE_ETCD_PROGRESS_INTERVAL", value_name = "DURATION")]
    pub etcd_progress_interval: Option<Span>,
    /// Quota of the whole store, in bytes of live keys and values
    ///
    /// It applies to the cluster, so use the same value on every node
    #[arg(env = "QUORATE_ETCD_QUOTA_BYTES", value_name = "SIZE")]
    pub etcd_quota_bytes: Option<Size>,
    /// Keep a token from etcd's Authenticate valid for this long after its last use
    ///
    /// Without this setting, a token expires a day after it was issued
    #[arg(env = "QUORATE_ETCD_TOKEN_TTL", value_name = "DURATION")]
    pub etcd_token_ttl: Option<Span>,
    /// Accept passwords of any length in etcd's API, and a root user without one [default: false]
    #[arg(env = "QUORATE_ETCD_SHORT_PASSWORDS", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub etcd_short_passwords: Option<bool>,
    /// Let users of etcd's API use each other's leases [default: false]
    #[arg(env = "QUORATE_ETCD_SHARED_LEASES", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub etcd_shared_leases: Option<bool>,
    /// Send the store's revision in the header of watch responses during catch-up [default: false]
    ///
    /// A client that resumes from the header's revision can then miss events, as with etcd
    #[arg(env = "QUORATE_ETCD_WATCH_STORE_REVISION", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub etcd_watch_store_revision: Option<bool>,
    /// Send 'etcdctl snapshot save' a file that etcdutl can restore too [default: false]
    ///
    /// Passwords from etcd's API are then hashed with bcrypt, so that etcd can verify them
    #[arg(env = "QUORATE_ETCD_SNAPSHOTS", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub etcd_snapshots: Option<bool>,
    /// Cost of the bcrypt hashes that --etcd-snapshots stores, from 4 to 14 [default: 10]
    #[arg(env = "QUORATE_ETCD_BCRYPT_COST", value_name = "N")]
    pub etcd_bcrypt_cost: Option<u32>,
    /// Deliver a transaction's events to etcd's watches in the order of its operations [default: false]
    ///
    /// It applies to writes through this node. A serializable read also waits until the node has applied those writes
    #[arg(env = "QUORATE_ETCD_ORDERING", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub etcd_ordering: Option<bool>,
    /// Accept 'etcdctl member update' before the member has moved [default: false]
    ///
    /// Each start also replaces this member's name and client URL with those in its settings
    #[arg(env = "QUORATE_ETCD_MEMBER_UPDATES", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub etcd_member_updates: Option<bool>,
    /// Refuse 'etcdctl member add' unless the reachable voters would be a quorum with one more voter [default: false]
    #[arg(env = "QUORATE_ETCD_STRICT_RECONFIG_CHECK", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub etcd_strict_reconfig_check: Option<bool>,
    /// Admit a node with a new name only after 'member add', even if it has a certificate [default: false]
    #[arg(env = "QUORATE_ETCD_MEMBER_ADD", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub etcd_member_add: Option<bool>,
    /// Let etcd's clients add the role root only once, and delete it while authentication is disabled [default: false]
    #[arg(env = "QUORATE_ETCD_ROOT_ROLE", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub etcd_root_role: Option<bool>,
    /// Serve serializable or stale reads, and snapshots, without a quorum while authentication is enabled [default: false]
    ///
    /// A node that is cut off then keeps serving users whose access was revoked, as etcd does
    #[arg(env = "QUORATE_ETCD_STALE_PERMISSIONS", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub etcd_stale_permissions: Option<bool>,
    /// Fail /health during an alarm, and respond to /readyz as etcd does [default: false]
    #[arg(env = "QUORATE_ETCD_HEALTH_CHECKS", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub etcd_health_checks: Option<bool>,
    /// Add etcd's metric names to /metrics, and serve it without a token [default: false]
    #[arg(env = "QUORATE_ETCD_METRICS", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub etcd_metrics: Option<bool>,
    /// Serve etcd's JSON gateway under /v3 [default: true]
    #[arg(env = "QUORATE_ETCD_GATEWAY", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub etcd_gateway: Option<bool>,
    /// Origins of the web pages that may call etcd's JSON gateway and /health (CORS)
    #[arg(env = "QUORATE_ETCD_CORS_ORIGIN", value_name = "URL,...")]
    pub etcd_cors_origin: Option<ConsoleOrigins>,
}
#[arg(long, hide_env_values = true)] {
    /// Directory for the tokens, secrets and certificates that syncs refer to [default: sync-files in the data
    /// directory]
    ///
    /// A sync can't read files outside of it
    #[arg(env = "QUORATE_SYNC_FILES", value_name = "DIR")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub sync_files: Option<PathBuf>,
}
#[arg(skip)] {
    /// Mirrors and feeds that this node declares to the cluster at start-up, one `[[sync]]` block each
    #[serde(default, deserialize_with = "super::sync::blocks")]
    pub sync: Option<Vec<SyncSettings>>,
    /// Backup targets, one `[[backup]]` block each
    #[serde(default, deserialize_with = "super::backup::blocks")]
    pub backup: Option<Vec<BackupBlock>>,
    /// Files, variables and hosts that backup targets added at runtime may refer to, as `SETTING=VALUE`
    pub backup_declare_allow: Option<Vec<String>>,
    /// Number of archives that must have a write with `durability=offsite` before it is acknowledged [default: 1]
    pub offsite_min_copies: Option<usize>,
    /// Keys with these prefixes are always written with `durability=offsite`
    pub offsite_prefixes: Option<Vec<String>>,
}
}
}
