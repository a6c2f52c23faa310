//! This node's view of the cluster: member status, latency probes, leadership transfer and the format level.

pub(super) mod description;
pub(super) mod format_level;
pub(super) mod leader_transfer;
pub(super) mod level_gate;
pub(super) mod monitor;
pub(super) mod neighbours;
pub(super) mod probes;
pub(super) mod profile;
pub(super) mod resumption;
pub(super) mod resumption_check;
pub(super) mod security;
pub(super) mod split_guard;
mod step_down;
pub(super) mod view;
