//! Measures the links, the log disk and the serving threads, and replaces a leader that only half works (ADR 32).
//!
//! `probes` exchanges each member's `report`. `disk` and `serving` measure this node. `monitor` decides from these.
//! All results are kept in `replication::contacts`.

mod disk;
pub(super) mod monitor;
pub(super) mod probes;
pub(super) mod report;
mod serving;
