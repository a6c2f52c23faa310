//! What an operator can set, each once: a flag, a `QUORATE_*` variable and a key of the configuration file share one field.
//! Backups are in the file alone: they are blocks of several settings each. The table of `docs/configuration.md` is made from
//! the texts here; `-h` shows the first paragraph of each.
//!
//! Guarantees: flags win over environment, environment over file; an unknown key in the file is an error that names the
//! file and the line. Leaves out: defaults and relations between settings ([`super::ServeConfig::resolve`]).

use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::backup::BackupSettings;
use super::sync::SyncSettings;
use super::values::{Addresses, AuditRules, BaseUrl, HostPort, InitialCluster, Kept, KeyFrom, Name, Rate, Size, Span};
use super::{ConfigError, LogFormat, paths};
use crate::codec::text;
use crate::types::redact_urls;

/// The largest configuration file that is read, in bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Declares the settings, so that what is done with each of them follows from its field.
macro_rules! settings {
    ($(#[$about:meta])* pub struct $name:ident { $($(#[$field_about:meta])* pub $field:ident: $kind:ty,)+ }) => {
        $(#[$about])*
        pub struct $name {
            $($(#[$field_about])* pub $field: $kind,)+
        }

        impl $name {
            /// These settings, and where one is missing that of `fallback`.
            #[must_use]
            pub fn or(self, fallback: Self) -> Self {
                Self { $($field: self.$field.or(fallback.$field),)+ }
            }
        }
    };
}

settings! {
/// The settings of a node as they were given; `None` was not given.
#[derive(Debug, Clone, Default, Deserialize, clap::Args)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Name of this node, unique in the cluster; must be given
    ///
    /// 1 to 64 characters out of a-z, A-Z, 0-9, '.', '_' and '-'
    #[arg(long, env = "QUORATE_NAME", hide_env_values = true, value_name = "NAME")]
    pub name: Option<Name>,
    /// Directory of this node: identity, log, state and snapshots; must be given
    ///
    /// On a local disk whose syncs can be believed
    #[arg(long, env = "QUORATE_DATA_DIR", hide_env_values = true, value_name = "DIR")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub data_dir: Option<PathBuf>,
    /// Where clients are served [default: 127.0.0.1:7480]
    #[arg(long, env = "QUORATE_CLIENT_ADDR", hide_env_values = true, value_name = "HOST:PORT")]
    pub client_addr: Option<HostPort>,
    /// Where the other members are served [default: 127.0.0.1:7481]
    #[arg(long, env = "QUORATE_PEER_ADDR", hide_env_values = true, value_name = "HOST:PORT")]
    pub peer_addr: Option<HostPort>,
    /// URL under which clients reach this node [default: http:// or with TLS https://, and the client address]
    ///
    /// Must be given where --client-addr stands for all interfaces
    #[arg(long, env = "QUORATE_ADVERTISE_CLIENT_URL", hide_env_values = true, value_name = "URL")]
    pub advertise_client_url: Option<BaseUrl>,
    /// Address at which the other members reach this node [default: as in --initial-cluster, or the peer address]
    #[arg(long, env = "QUORATE_ADVERTISE_PEER_ADDR", hide_env_values = true, value_name = "HOST:PORT")]
    pub advertise_peer_addr: Option<HostPort>,
    /// Data centre this node stands in
    ///
    /// 'quorate doctor' and the dry run of a change of members judge by it which data centre may fail. It is taken from here
    /// when the node becomes a member; another one at a later start changes it, as 'quorate member set --zone' does at once.
    /// What members of different zones send each other is compressed above 4KiB
    #[arg(long, env = "QUORATE_ZONE", hide_env_values = true, value_name = "ZONE")]
    pub zone: Option<Name>,
    /// All first members, the same list on each; forms the cluster once. Not needed once the directory has an identity
    ///
    /// A node with an empty directory also looks there for a cluster that is formed already
    #[arg(long, env = "QUORATE_INITIAL_CLUSTER", hide_env_values = true, value_name = "NAME=HOST:PORT,...")]
    pub initial_cluster: Option<InitialCluster>,
    /// Peer addresses of members of a cluster that this node joins. Not needed once the directory has an identity
    ///
    /// Such a node forms no cluster, whatever --initial-cluster says
    #[arg(long, env = "QUORATE_JOIN", hide_env_values = true, value_name = "HOST:PORT,...")]
    pub join: Option<Addresses>,
    /// Join as a learner: a member with all data and no vote [default: false]
    #[arg(long, env = "QUORATE_LEARNER", hide_env_values = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub learner: Option<bool>,
    /// Name of the member whose place this node takes once it has caught up; goes with --join
    #[arg(long, env = "QUORATE_REPLACES", hide_env_values = true, value_name = "NAME")]
    pub replaces: Option<Name>,
    /// Where this node's data is damaged or gone: put aside what is left, and come back as a new member, if the cluster has a
    /// quorum without it [default: true]
    #[arg(long, env = "QUORATE_REJOIN", hide_env_values = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub rejoin: Option<bool>,
    /// Take out a member that the leader has not heard from for this long; never below --remove-silent-floor voters, one at
    /// a time [default: never]
    ///
    /// At least a minute, and a thousand times --rtt; 'm' are minutes, 'M' months
    #[arg(long, env = "QUORATE_REMOVE_SILENT_AFTER", hide_env_values = true, value_name = "DURATION")]
    pub remove_silent_after: Option<Span>,
    /// Voters that --remove-silent-after leaves at least [default: 3]
    #[arg(long, env = "QUORATE_REMOVE_SILENT_FLOOR", hide_env_values = true, value_name = "COUNT")]
    pub remove_silent_floor: Option<usize>,
    /// Greatest round-trip time between members; heartbeat and election timeouts follow from it [default: 10ms]
    ///
    /// The same on every node. Above 10ms, appends and rounds of writes also go out ahead of the answers to those before
    #[arg(long, env = "QUORATE_RTT", hide_env_values = true, value_name = "DURATION")]
    pub rtt: Option<Span>,
    /// Which older versions of keys are kept: those of an age (7d), of so many bytes of changes (10GiB) or revisions (100000), or
    /// all [default: as many bytes of changes as a tenth of the disk holds]
    ///
    /// The leader's counts, so it should be the same on every node. The last ten minutes are kept in any case; 'quorate compact'
    /// gives up more. Begins at format level 2: see 'quorate level'
    #[arg(long, env = "QUORATE_HISTORY", hide_env_values = true, value_name = "AGE|SIZE|COUNT|all")]
    pub history: Option<Kept>,
    /// Certificate of this node, in PEM: has it serve clients and members over TLS
    ///
    /// Must name cluster and node as quorate://CLUSTER/NODE, as 'quorate tls init' does it. Goes with --tls-key and --tls-ca. A
    /// new one is taken over while the node serves, from files as from these
    #[arg(long, env = "QUORATE_TLS_CERT", hide_env_values = true, value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_cert: Option<PathBuf>,
    /// Key of --tls-cert, in PEM and without a passphrase
    #[arg(long, env = "QUORATE_TLS_KEY", hide_env_values = true, value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_key: Option<PathBuf>,
    /// Certificates of the authorities that sign members' certificates, in PEM
    #[arg(long, env = "QUORATE_TLS_CA", hide_env_values = true, value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_ca: Option<PathBuf>,
    /// Certificates of the authorities that sign clients' certificates, in PEM: clients must have one then
    #[arg(long, env = "QUORATE_TLS_CLIENT_CA", hide_env_values = true, value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub tls_client_ca: Option<PathBuf>,
    /// Also serve whoever comes in the clear, and call members without TLS that have none [default: false]
    ///
    /// For as long as a cluster is moved to TLS while it serves: see docs/security.md
    #[arg(long, env = "QUORATE_TLS_OPTIONAL", hide_env_values = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    pub tls_optional: Option<bool>,
    /// Public keys of whoever signs web tokens (JWT), in a JWKS file: users are known by them as well
    ///
    /// Goes with --jwt-issuer and --jwt-audience. A token must have an end. New keys are taken over while the node serves
    #[arg(long, env = "QUORATE_JWT_KEYS", hide_env_values = true, value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub jwt_keys: Option<PathBuf>,
    /// Who must have made a web token: what stands in its 'iss'
    #[arg(long, env = "QUORATE_JWT_ISSUER", hide_env_values = true, value_name = "TEXT")]
    pub jwt_issuer: Option<String>,
    /// For whom a web token must be made: what stands in its 'aud'
    #[arg(long, env = "QUORATE_JWT_AUDIENCE", hide_env_values = true, value_name = "TEXT")]
    pub jwt_audience: Option<String>,
    /// What in a web token names the user [default: sub]
    #[arg(long, env = "QUORATE_JWT_CLAIM", hide_env_values = true, value_name = "NAME")]
    pub jwt_claim: Option<String>,
    /// File with a secret that orders to the cluster must show as their token until users are asked for
    ///
    /// So that no stranger makes the first administrator. The same on every node; 'openssl rand -hex 32' makes one
    #[arg(long, env = "QUORATE_SETUP_SECRET_FILE", hide_env_values = true, value_name = "FILE")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub setup_secret_file: Option<PathBuf>,
    /// Encrypt log, state and snapshots with the key from FILE, env:NAME or command:LINE
    ///
    /// 'openssl rand -hex 32' makes one. A directory is encrypted from its first start on, or never. A key that is put before the
    /// old one takes its place while the node serves
    #[arg(long, env = "QUORATE_ENCRYPTION_KEY_FROM", hide_env_values = true, value_name = "SOURCE")]
    pub encryption_key_from: Option<KeyFrom>,
    /// What is done with keys that the audit log records, beside orders to the cluster, sign-ins and refusals [default: nothing]
    ///
    /// read:secrets/,write: are reads of the keys that begin with secrets/, and all writes
    #[arg(long, env = "QUORATE_AUDIT", hide_env_values = true, value_name = "RIGHT:PREFIX,...")]
    pub audit: Option<AuditRules>,
    /// Room for the audit log; its oldest records go once it takes more [default: 256MiB]
    #[arg(long, env = "QUORATE_AUDIT_BYTES", hide_env_values = true, value_name = "SIZE")]
    pub audit_bytes: Option<Size>,
    /// How logs are written to standard error [default: text]
    ///
    /// RUST_LOG sets what is logged, as in RUST_LOG=quorate=debug
    #[arg(long, env = "QUORATE_LOG_FORMAT", hide_env_values = true, value_name = "FORMAT", value_enum)]
    pub log_format: Option<LogFormat>,
    /// Largest value a client may store [default: 4MiB]
    ///
    /// At most 8MiB less 4KiB, and the same on every node
    #[arg(long, env = "QUORATE_VALUE_BYTES_MAX", hide_env_values = true, value_name = "SIZE", help_heading = "Tuning")]
    pub value_bytes_max: Option<Size>,
    /// Most client connections at a time [default: 4096]
    ///
    /// Fewer where the process may have few files open. One more gets a seat for a single request
    #[arg(
        long,
        env = "QUORATE_CONNECTIONS_MAX",
        hide_env_values = true,
        value_name = "COUNT",
        help_heading = "Tuning"
    )]
    pub connections_max: Option<usize>,
    /// Most client connections from one address [default: 1024]
    ///
    /// Raise it if clients come through a proxy
    #[arg(
        long,
        env = "QUORATE_CONNECTIONS_PER_IP_MAX",
        hide_env_values = true,
        value_name = "COUNT",
        help_heading = "Tuning"
    )]
    pub connections_per_ip_max: Option<usize>,
    /// Most requests a second of each user, or of each address while everybody is served [default: no limit]
    ///
    /// As many may come at once. What is about the node itself, like its health, does not count
    #[arg(
        long,
        env = "QUORATE_CLIENT_RATE_MAX",
        hide_env_values = true,
        value_name = "COUNT",
        help_heading = "Tuning"
    )]
    pub client_rate_max: Option<u32>,
    /// Memory for the bodies of requests under way, and as much again for answers [default: 128MiB]
    #[arg(
        long,
        env = "QUORATE_IN_FLIGHT_BYTES_MAX",
        hide_env_values = true,
        value_name = "SIZE",
        help_heading = "Tuning"
    )]
    pub in_flight_bytes_max: Option<Size>,
    /// Time that writes may take before fewer are taken at a time [default: 500ms and four round trips]
    ///
    /// One in a hundred may take longer
    #[arg(
        long,
        env = "QUORATE_WRITE_TIME_TARGET",
        hide_env_values = true,
        value_name = "DURATION",
        help_heading = "Tuning"
    )]
    pub write_time_target: Option<Span>,
    /// A snapshot is made once the log grew by this much, or by the size of the last snapshot if that is more
    /// [default: 256MiB]
    ///
    /// While the last snapshot is small, from a quarter of it on. By up to a quarter more, another part of it on each node, so that
    /// not all make theirs at the same time
    #[arg(
        long,
        env = "QUORATE_SNAPSHOT_LOG_BYTES",
        hide_env_values = true,
        value_name = "SIZE",
        help_heading = "Tuning"
    )]
    pub snapshot_log_bytes: Option<Size>,
    /// Most that this node sends of snapshots, to all members that catch up together [default: 50MiB/s]
    ///
    /// At least 64KiB/s. For no limit give more than the network carries
    #[arg(long, env = "QUORATE_CATCHUP_LIMIT", hide_env_values = true, value_name = "SIZE/s", help_heading = "Tuning")]
    pub catchup_limit: Option<Rate>,
    /// Memory for recent log entries [default: 64MiB]
    #[arg(long, env = "QUORATE_LOG_CACHE_BYTES", hide_env_values = true, value_name = "SIZE", help_heading = "Tuning")]
    pub log_cache_bytes: Option<Size>,
    /// Memory for pages of the state on disk, read or freshly written [default: 640MiB]
    ///
    /// A fifth is for those that were read, the rest for those freshly written, and for these 64MiB at least
    #[arg(
        long,
        env = "QUORATE_STATE_CACHE_BYTES",
        hide_env_values = true,
        value_name = "SIZE",
        help_heading = "Tuning"
    )]
    pub state_cache_bytes: Option<Size>,
    /// Memory for the latest values of keys [default: 512MiB]
    ///
    /// Each takes about 200 bytes beside its key and value. Short ones that have no room go to a temporary file of up to four
    /// times this size
    #[arg(
        long,
        env = "QUORATE_VALUE_CACHE_BYTES",
        hide_env_values = true,
        value_name = "SIZE",
        help_heading = "Tuning"
    )]
    pub value_cache_bytes: Option<Size>,
    /// Memory for applied writes on their way to the state on disk [default: 256MiB]
    ///
    /// A checkpoint begins at a quarter of it; the more it takes at once, the less is written in all
    #[arg(
        long,
        env = "QUORATE_WRITE_BUFFER_BYTES",
        hide_env_values = true,
        value_name = "SIZE",
        help_heading = "Tuning"
    )]
    pub write_buffer_bytes: Option<Size>,
    /// Threads that serve requests [default: half the cores, 1 to 8]
    ///
    /// The log and checkpoints have threads of their own
    #[arg(
        long,
        env = "QUORATE_RUNTIME_THREADS",
        hide_env_values = true,
        value_name = "COUNT",
        help_heading = "Tuning"
    )]
    pub runtime_threads: Option<usize>,
    /// Folder with the files that syncs refer to: tokens, secrets, certificates [default: sync-files in the data directory]
    ///
    /// Nothing else is read for them, whoever declares one
    #[arg(long, env = "QUORATE_SYNC_FILES", hide_env_values = true, value_name = "DIR")]
    #[serde(default, deserialize_with = "paths::from_file")]
    pub sync_files: Option<PathBuf>,
    /// Syncs that this node declares to the cluster when it starts, a block `[[sync]]` for each
    #[arg(skip)]
    pub sync: Option<Vec<SyncSettings>>,
    /// Archives off-site, a block `[[backup]]` for each
    #[arg(skip)]
    #[serde(default, deserialize_with = "super::backup::blocks")]
    pub backup: Option<Vec<BackupSettings>>,
    /// What archives that are declared to the cluster may refer to, as `SETTING=VALUE`
    #[arg(skip)]
    pub backup_declare_allow: Option<Vec<String>>,
    /// Archives that a write with `durability=offsite` must be in before it is answered [default: 1]
    #[arg(skip)]
    pub offsite_min_copies: Option<usize>,
    /// Keys with these prefixes are always written with `durability=offsite`
    #[arg(skip)]
    pub offsite_prefixes: Option<Vec<String>>,
}
}

impl Settings {
    /// Reads the settings of a TOML file, whose keys are the flags with `_` for `-`.
    ///
    /// # Errors
    /// [`ConfigError::File`] if it can't be read, [`ConfigError::Syntax`] with the line if it can't be understood.
    pub fn from_file(path: &Path) -> Result<Self, ConfigError> {
        let unreadable = |why: String| ConfigError::File { path: path.to_owned(), why };
        let size = std::fs::metadata(path).map_err(|error| unreadable(error.to_string()))?.len();
        if size > FILE_BYTES_MAX {
            return Err(unreadable(format!("it has {size} bytes, a configuration file at most {FILE_BYTES_MAX}")));
        }
        let bytes = std::fs::read(path).map_err(|error| unreadable(error.to_string()))?;
        let text = text::read(&bytes).map_err(|error| unreadable(error.to_string()))?;
        Self::from_toml(&text, path)
    }

    /// Reads settings out of the text of a file; `path` only stands in errors.
    ///
    /// # Errors
    /// [`ConfigError::Syntax`] with the line.
    pub fn from_toml(text: &str, path: &Path) -> Result<Self, ConfigError> {
        toml::from_str(text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start).min(text.len());
            let line = text.as_bytes()[..offset].iter().filter(|byte| **byte == b'\n').count() + 1;
            let why = without_values(error.message()).replace('\n', ", ");
            ConfigError::Syntax { path: path.to_owned(), line, why }
        })
    }
}

/// A parser's message without the string that it quotes from the input, and without credentials in URLs.
pub(super) fn without_values(message: &str) -> String {
    // serde writes: invalid type: string "…", expected …
    let without_string = message.split_once(": string \"").and_then(|(before, rest)| {
        rest.rsplit_once("\", expected ").map(|(_, expected)| format!("{before}: string, expected {expected}"))
    });
    redact_urls(without_string.as_deref().unwrap_or(message))
}
