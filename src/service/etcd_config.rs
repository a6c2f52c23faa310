//! The settings for clients and tools that depend on etcd's behaviour. `quorate etcd` gives them etcd's defaults.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::types::limits::{
    ETCD_REQUEST_BYTES_DEFAULT, ETCD_TXN_OPERATIONS_DEFAULT, REQUEST_BYTES_CEILING, TXN_OPERATIONS_CEILING,
    VALUE_BYTES_MAX,
};

/// Where a member behaves as etcd does. The default is Quorate's own behaviour.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EtcdConfig {
    /// `--txn-ops-max`: the most comparisons, and operations in a branch, of a transaction.
    pub txn_ops_max: Option<usize>,
    /// `--etcd-request-bytes-max`: the largest write request of etcd's API.
    pub request_bytes_max: Option<usize>,
    /// `--etcd-progress-interval`: the time between the progress notifications of an idle watch.
    pub progress_interval: Option<Duration>,
    /// `--etcd-quota-bytes`: the size of the store above which writes are refused with `NOSPACE`.
    pub quota_bytes: Option<u64>,
    /// `--etcd-token-ttl`: how long a token from `Authenticate` stays valid after its last use.
    pub token_ttl: Option<Duration>,
    /// `--etcd-short-passwords`: whether etcd's API accepts passwords of any length.
    pub short_passwords: bool,
    /// `--etcd-shared-leases`: whether a user of etcd's API may use another user's lease.
    pub shared_leases: bool,
    /// `--etcd-watch-store-revision`: whether watch responses carry the store's revision during catch-up.
    pub watch_store_revision: bool,
    /// `--etcd-health-checks`: whether alarms fail `/health` on the client port, and `/readyz` responds as etcd's does.
    /// It also lets etcdctl check health and status with a certificate whose user does not exist.
    pub health_checks: bool,
    /// `--etcd-metrics`: whether `/metrics` also has etcd's names, and needs no token.
    pub metrics: bool,
    /// `--etcd-snapshots`: whether `Snapshot` sends etcd's format, and etcd's API stores passwords as etcd does.
    pub snapshots: bool,
    /// `--etcd-bcrypt-cost`: the cost of the hashes of those passwords.
    pub bcrypt_cost: Option<u32>,
    /// `--etcd-ordering`: whether writes through this member keep the order of their operations, and serializable reads
    /// wait for them.
    pub ordering: bool,
    /// `--etcd-member-updates`: whether `MemberUpdate` may precede a move, and the member's name and client URL follow
    /// its settings.
    pub member_updates: bool,
    /// `--etcd-strict-reconfig-check`: whether `MemberAdd` needs the reachable voters to be a quorum of one more voter.
    pub(crate) strict_reconfig_check: bool,
    /// `--etcd-member-add`: whether a node with a new name joins only after `member add`.
    pub(crate) member_add: bool,
    /// `--etcd-root-role`: whether adding the role `root` again fails, and the role can be deleted.
    pub(crate) root_role: bool,
    /// `--etcd-stale-permissions`: whether stale reads and snapshots are authorized without a quorum.
    pub stale_permissions: bool,
    /// `--etcd-gateway=false`: whether the JSON gateway under `/v3` is disabled.
    pub without_gateway: bool,
    /// `--exit-when-removed`: whether the process exits once the member has been removed from its cluster.
    pub exit_when_removed: bool,
}

impl EtcdConfig {
    /// etcd's default.
    pub(crate) const BCRYPT_COST: u32 = 10;

    /// The bcrypt costs that are verified. Each step doubles the time: 14 takes about a second.
    pub(crate) const BCRYPT_COSTS: RangeInclusive<u32> = 4..=14;

    pub(crate) fn password_cost(&self) -> u32 {
        self.bcrypt_cost.unwrap_or(Self::BCRYPT_COST)
    }

    /// This limit and the following are this member's. `apply` knows only their ceilings, so members may differ in them.
    pub(crate) fn txn_ops_limit(&self) -> usize {
        self.txn_ops_max.unwrap_or(ETCD_TXN_OPERATIONS_DEFAULT).min(TXN_OPERATIONS_CEILING)
    }

    pub(crate) fn request_bytes_limit(&self) -> usize {
        self.request_bytes_max.unwrap_or(ETCD_REQUEST_BYTES_DEFAULT).min(REQUEST_BYTES_CEILING)
    }

    /// The limit for a gRPC message, which etcd sets 512 KiB above its limit for a request.
    pub(crate) fn message_bytes_limit(&self) -> usize {
        self.request_bytes_limit() + 512 * 1024
    }

    /// The limit for a value. etcd has none, so `--value-bytes-max` applies only if it is below its default.
    pub(crate) fn value_bytes_limit(&self, value_bytes_max: usize) -> usize {
        if value_bytes_max < VALUE_BYTES_MAX { value_bytes_max } else { self.request_bytes_limit() }
    }
}
