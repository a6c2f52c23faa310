//! etcd's v3 API, tested against running nodes through gRPC and the JSON gateway.

mod auth;
mod authority;
pub(crate) mod client;
pub(crate) mod cluster;
mod differential;
mod gateway;
mod kv;
pub(crate) mod lease;
mod lock;
mod maintenance;
mod migrate;
mod outage;
mod permissions;
mod range_stream;
mod transport;
pub(crate) mod watch;
