//! The handlers for leases, locks and elections.

pub(super) mod leases;
pub(super) mod locks;
