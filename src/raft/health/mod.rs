//! Finds out which members work, and replaces a leader that only half works (ADR 24 and ADR 32).
//!
//! `peer_loop` runs the `probes` that each other member needs, and records their results in `contacts`. `watch` decides
//! from these whether the leader or the `quorum` is lost. `monitor` decides whether this node is fit to lead, from
//! its calls, commits, `disk` and serving threads, and writes its `report`. `forwards` ends the wait for a failed
//! leader.

pub(super) mod contacts;
pub(super) mod disk;
pub(super) mod forwards;
pub(super) mod monitor;
pub(super) mod peer_loop;
mod probes;
pub(super) mod quorum;
pub(super) mod report;
mod watch;
