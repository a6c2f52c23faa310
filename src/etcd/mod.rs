//! etcd's v3 API as a front end of the service. `docs/reference/etcd-compatibility.md` lists the differences.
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
mod metric_names;
mod metrics;
mod outage;
mod outcome;
mod probes;
mod reader;
mod reflection;
mod snapshot;
mod table;
mod watch;

pub(crate) use context::HttpIdentity;
pub(crate) use front_end::FrontEnd;
pub(crate) use metric_names::with_etcd_names;
pub(crate) use metrics::Metrics;
pub(crate) use probes::HealthChecks;
pub(crate) use snapshot::{Measurement, NativeSnapshot, SnapshotStream, differences};

/// The version of the server, the cluster and the storage that clients see. With `RejectOldCluster`, etcd 3.7's client
/// needs at least 3.6. Kubernetes needs 3.5.13 to serve consistent reads from its watch cache.
pub(crate) const VERSION: &str = "3.6.0";
