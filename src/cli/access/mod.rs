//! The commands for authentication, certificates and the audit log.

pub(super) mod audit;
pub(super) mod auth;
pub(super) mod tls;
