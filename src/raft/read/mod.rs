//! Linearizable reads: read barriers (ReadIndex), their leadership confirmation, and the leases that replace it.

pub(super) mod barrier;
pub(super) mod confirmation;
mod grant_requests;
pub(super) mod grants;
pub(super) mod lease;
pub(super) mod local;

use std::time::Duration;

/// How long the leader relies on a promise.
const LEASE: Duration = Duration::from_millis(600);
