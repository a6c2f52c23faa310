//! The JSON types of the HTTP API, shared by the server and the client.
//!
//! Byte strings are plain strings if they are UTF-8, and base64 in `…_base64` otherwise. Numbers in requests are below
//! 2^53; a larger lease id is a string. Unknown fields are an error in a request and are ignored in a response, so an
//! older client can talk to a newer server.
//!
//! This module does not depend on the server's internals. `api` converts from and to their types, and checks the
//! configurable limits.

mod backups;
mod browse;
mod bytestring;
mod changes;
mod cluster;
mod compare;
mod kv;
pub(crate) mod lease_id;
mod leases;
mod members;
mod operation;
mod overview;
mod problem;
mod quotas;
mod selector;
mod series;
pub(crate) mod size;
pub(crate) mod spelling;
mod syncs;
mod txn_reply;
mod users;
mod verify;
mod watch;

pub use backups::*;
pub use browse::*;
pub(crate) use bytestring::Encoded;
pub(crate) use changes::*;
pub use cluster::*;
pub use compare::*;
pub use kv::*;
pub use leases::*;
pub use members::*;
pub use operation::*;
pub use overview::*;
pub use problem::*;
pub use quotas::*;
pub use selector::*;
pub use series::*;
pub use syncs::*;
pub use txn_reply::*;
pub use users::*;
pub use verify::*;
pub use watch::*;

#[cfg(test)]
mod tests;
