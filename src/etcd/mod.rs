//! etcd's v3 API as a front end of the service. `docs/etcd.md` lists where it differs from etcd.
//!
//! Each of etcd's services has a file with its handlers. Handlers translate messages, and know nothing of the transport.

mod auth;
mod call;
mod cluster;
mod election;
mod error;
mod grpc;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod methods;
mod watch;

pub(crate) use grpc::FrontEnd;
