//! The prefix and the size limit of a gRPC message.

use tonic::Code;

use super::error::Error;

/// Before each message: one byte that says whether it is compressed, and four with its length.
pub(super) const PREFIX_BYTES: usize = 5;

/// etcd's limit for a message on the wire: its limit for a request, and 512 KiB.
pub(super) const MESSAGE_BYTES_MAX: usize = 2 * 1024 * 1024;

pub(super) fn too_large(size: usize, limit: usize) -> Error {
    Error::new(Code::ResourceExhausted, format!("grpc: received message larger than max ({size} vs. {limit})"))
}
