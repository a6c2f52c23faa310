//! Replicates the log to other members: appends, heartbeats, commit notices and snapshot transfer.

pub(super) mod commit_notices;
pub(super) mod heartbeat;
pub(super) mod network;
pub(super) mod pipeline;
mod snapshot_handlers;
pub(super) mod snapshot_transfer;
pub(super) mod voter_logs;
