//! The limits that follow from the settings and from a request's deadline.

use super::EtcdConfig;
use crate::types::limits::{
    ETCD_REQUEST_BYTES_DEFAULT, ETCD_TXN_OPERATIONS_DEFAULT, REQUEST_BYTES_CEILING, TXN_OPERATIONS_CEILING,
    VALUE_BYTES_MAX,
};

/// The limits of etcd's API on this member. `apply` knows only their ceilings, so members may differ in them.
impl EtcdConfig {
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
