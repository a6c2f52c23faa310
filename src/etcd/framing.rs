//! The prefix and the size limit of a gRPC message.

use tonic::Code;

use super::error::Error;
use crate::service::{EtcdConfig, Service};

/// Before each message: one byte that says whether it is compressed, and four with its length.
pub(super) const PREFIX_BYTES: usize = 5;

/// The methods whose requests have values.
const WITH_VALUES: [&str; 4] = ["KV/Put", "KV/Txn", "Election/Campaign", "Election/Proclaim"];

/// The limit for a message of this method, both on the wire and decompressed. Only values may exceed the default,
/// because a decoded list of small items takes many times its size.
pub(super) fn message_bytes_max(service: &Service, path: &str) -> usize {
    let limit = service.etcd_config().message_bytes_limit();
    let default = EtcdConfig::default().message_bytes_limit();
    if limit <= default || WITH_VALUES.iter().any(|name| path.ends_with(name)) { limit } else { default }
}

pub(super) fn too_large(size: usize, limit: usize) -> Error {
    Error::new(Code::ResourceExhausted, format!("grpc: received message larger than max ({size} vs. {limit})"))
}
