//! The HTTP front end: routes, handlers and problem documents, with one handler file per area.
//!
//! Every response to a parsable request carries `Quorate-Revision`. Every error is a problem document that says whether
//! anything changed. Policy is in `service`, JSON types are in `wire`, and connections are in `listener`.

mod accept;
mod audit;
mod audit_search;
mod backups;
mod body;
mod bootstrap;
mod browse;
mod call;
mod changes;
mod cluster;
mod compaction;
mod config;
mod context;
mod convert;
mod counted;
mod credentials;
mod cursor;
mod date;
mod digest;
mod dispatch;
mod etag;
mod events;
mod freshness;
mod guard;
mod history;
mod kv;
mod leases;
mod list;
mod lock_list;
mod locks;
mod members;
mod metrics;
mod openapi;
mod ops;
mod origin;
mod path;
mod precondition;
mod probes;
mod problem;
mod query;
mod quotas;
mod raw_response;
mod request_log;
mod routes;
mod series;
mod settings;
mod syncs;
mod syntax;
mod txn;
mod undo;
mod usage;
mod users;
mod verify;
mod watch;

#[cfg(test)]
pub(crate) use body::read as read_body;
pub use config::{ApiConfig, InvalidConfig};
pub(crate) use config::{HEAD_BYTES_HARD_MAX, HEADERS_MAX, PARSER_FACTOR};
pub use context::Api;
pub(crate) use credentials::CertificateUser;
pub(crate) use date::add_date;
pub(crate) use dispatch::FrontEnd;
pub use dispatch::router;
pub use metrics::ApiMetrics;
pub use openapi::openapi_json;
pub(crate) use origin::OverTls;
pub(crate) use probes::ProbeFrontEnd;
pub(crate) use raw_response::{replace_bare_response, too_many_connections};

#[doc(hidden)]
pub use crate::compat::names::api::*;
pub(crate) use crate::service::OverloadReason;
pub use crate::service::{JwtKeys, JwtSettings, SetupSecret};
