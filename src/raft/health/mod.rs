//! Measures the links, the disks and the serving threads, and replaces a leader that only half works (ADR 32).
//!
//! `probes` exchanges each member's `report`. `calls`, `commits`, `disk` and `serving` assess this node. `monitor` decides
//! from these. All results are kept in `contacts`.

mod calls;
mod commits;
pub(super) mod contacts;
mod disk;
pub(super) mod leader_probe;
pub(super) mod monitor;
pub(super) mod probes;
pub(super) mod quorum_watch;
pub(super) mod report;
mod serving;
