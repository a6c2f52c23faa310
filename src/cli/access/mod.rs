//! The commands for authentication, certificates and the audit log.

mod admin_recovery;
pub(super) mod audit;
pub(super) mod auth;
pub(super) mod tls;
