//! Authentication state on this node: users, whether authentication is enabled, and recovery of admin access.
//!
//! Requests are authenticated and authorized in `service` and `state`.

pub(crate) mod admin_recovery;
mod status;
mod users;
