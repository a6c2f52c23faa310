//! etcd's v3 API, tested against running nodes through gRPC and the JSON gateway.

mod auth;
mod authority;
mod client;
pub(crate) mod cluster;
mod differential;
mod gateway;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod migrate;
mod outage;
mod permissions;
mod range_stream;
mod transport;
mod watch;
