//! Measures the links, the disks and the serving threads, and replaces a leader that only half works (ADR 32).
//!
//! `probes` exchanges each member's `report`. `calls`, `commits`, `disk` and `serving` assess this node. `monitor` decides
//! from these. All results are kept in `replication::contacts`.

mod calls;
mod commits;
mod disk;
pub(super) mod monitor;
pub(super) mod probes;
pub(super) mod report;
mod serving;
