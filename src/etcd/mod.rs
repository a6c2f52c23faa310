//! etcd's v3 API as a front end of the service. `docs/start/etcd.md` lists where it differs from etcd.
//!
//! Each of etcd's services has a file with its handlers. Handlers translate messages, and know nothing of the
//! transport.

mod auth;
mod call;
mod cluster;
mod context;
mod dispatch;
mod election;
mod error;
mod framing;
mod front_end;
mod gateway;
mod grpc;
mod health;
mod json;
mod json_writer;
mod kv;
mod lease;
mod lock;
mod maintenance;
mod metadata;
mod methods;
mod metrics;
mod outcome;
mod reader;
mod reflection;
mod table;
mod watch;
mod when_woken;

pub(crate) use context::Settings;
pub(crate) use front_end::FrontEnd;
pub(crate) use metrics::Metrics;

/// The etcd version reported to clients. From this one on, Kubernetes serves consistent reads from its watch cache.
const VERSION: &str = "3.5.13";
