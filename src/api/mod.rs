//! The HTTP edge: accept loop, router, wire types, problem documents; one file an area.
//!
//! Guarantees: every answer to a request that could be read carries `Quorate-Revision`; every refusal is a problem document
//! that says whether anything was changed; whatever a client sends or holds back is bounded by a named limit. Leaves out:
//! what a client may ask and how much at once (`service/`), and what a read or write does (`node/`).

mod accept;
mod audit;
mod backups;
mod body;
mod call;
mod cluster;
mod compat;
mod config;
mod connection;
mod credentials;
mod cursor;
mod digest;
mod edge;
mod etag;
mod freshness;
mod guard;
mod history;
mod http2;
mod kv;
mod leases;
mod list;
mod locks;
mod members;
mod metrics;
pub mod model;
mod openapi;
mod ops;
mod path;
mod precondition;
mod problem;
mod query;
mod quotas;
mod refusal;
mod request_log;
mod routes;
mod seats;
mod server;
mod syncs;
mod txn;
mod unread;
mod users;
mod watch;

pub use config::{ApiConfig, InvalidConfig};
pub use edge::Api;
pub use metrics::ApiMetrics;
pub use openapi::openapi_json;
pub use routes::router;
pub use server::{serve, serve_with};

pub use crate::service::{JwtKeys, JwtSettings, SetupSecret};
