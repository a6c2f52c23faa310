//! The HTTP front end: routes, handlers and problem documents, with one handler file per area.
//!
//! Every response to a parsable request carries `Quorate-Revision`. Every error is a problem document that says whether
//! anything changed. Policy is in `service`, JSON types are in `wire`, and connections are in `listener`.

mod admin;
mod context;
mod convert;
mod coordination;
mod dispatch;
mod keys;
mod metrics;
mod monitoring;
mod openapi;
mod outcome;
mod prelude;
mod request;

mod response;
mod routes;

pub use context::Api;
pub(crate) use dispatch::FrontEnd;
pub use dispatch::router;
pub(crate) use metrics::ApiMetrics;
pub(crate) use monitoring::probes::ProbeFrontEnd;
#[cfg(test)]
pub(crate) use request::body::read as read_body;
pub(crate) use request::credentials::CertificateUser;
pub(crate) use request::guard::{HEAD_BYTES_HARD_MAX, HEADERS_MAX, OverTls, PARSER_FACTOR};
pub(crate) use response::date::add_date;
pub(crate) use response::raw_response::{replace_bare_response, too_many_connections};
pub use routes::openapi_json;

pub(crate) use crate::service::OverloadReason;
pub use crate::service::{ApiConfig, InvalidConfig, JwtKeys, JwtSettings, SetupSecret};
