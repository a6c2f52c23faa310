//! The settings of a node that have a default. [`NodeConfig`](super::NodeConfig) has those that every node needs.

use std::time::Duration;

use tokio::runtime::Handle;

use super::startup::search_state::SearchSettings;
use super::{AccessPolicy, SecuritySettings};
use crate::tls::NodeTls;
use crate::types::LogPosition;

#[derive(Default)]
pub(crate) struct NodeOptions {
    /// Raft's own runtime. Everything else runs on the runtime that calls [`Node::start`](super::Node::start).
    pub(crate) raft_runtime: Option<Handle>,
    /// Whether clients are served on an address other than loopback.
    pub(crate) is_exposed: bool,
    /// Whether keys are served only while authentication is enabled.
    pub(crate) requires_auth: bool,
    pub(crate) access: AccessPolicy,
    /// Whether the member's name and client URL follow the node's settings at each start.
    pub(crate) follows_settings: bool,
    /// Whether the members call each other on Unix sockets.
    pub(crate) peers_use_socket_files: bool,
    /// The certificates for which the node raises alarms.
    pub(crate) tls: Option<NodeTls>,
    /// The size limit of the audit log, if there is one.
    pub(crate) audit_bytes_max: Option<u64>,
    pub(crate) verify: Option<VerifyConfig>,
    pub(crate) read_leases: bool,
    pub(crate) local_reads: bool,
    /// Whether the metrics have the number of keys, which costs a scan after each restart.
    pub(crate) counts_keys: bool,
    pub(crate) ignore_witness_floor: Option<LogPosition>,
    pub(crate) cluster_token: Option<String>,
    pub(crate) search: SearchSettings,
    pub(crate) security: SecuritySettings,
    /// The size of the cache of changes for watches; `None` for the default.
    pub(crate) watch_cache_bytes: Option<usize>,
    /// The memory for each upload or download of a backup; `None` for the default.
    pub(crate) backup_buffer_bytes: Option<usize>,
}

impl NodeOptions {
    pub(super) fn peer_scheme(&self) -> &'static str {
        match (self.peers_use_socket_files, self.tls.as_ref().is_some_and(NodeTls::secures_peers)) {
            (false, false) => "http",
            (false, true) => "https",
            (true, false) => "unix",
            (true, true) => "unixs",
        }
    }
}

/// The settings of replica verification. They can't disable a scrub that an operator requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifyConfig {
    /// How often the state hash is compared with the other members; `None` for never.
    pub compare_interval: Option<Duration>,
    /// The pause between two scrubs; `None` for no regular scrubs.
    pub scrub_interval: Option<Duration>,
    /// How fast a regular scrub reads at most, in bytes per second.
    pub scrub_bytes_per_second: u64,
    /// Whether a corrupt or outvoted replica quarantines and repairs itself. Otherwise it only raises an alarm.
    pub repairs: bool,
}

impl Default for VerifyConfig {
    fn default() -> Self {
        Self {
            compare_interval: Some(Duration::from_secs(2)),
            scrub_interval: Some(Duration::from_hours(6)),
            scrub_bytes_per_second: 8 * 1024 * 1024,
            repairs: true,
        }
    }
}
