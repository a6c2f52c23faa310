//! Measures the links, the log disk and the serving threads, and replaces a leader that only half works (ADR 32).
//!
//! `probes` exchanges each member's `report`. `calls`, `disk` and `serving` assess this node. `monitor` decides from
//! these. All results are kept in `replication::contacts`.

mod calls;
mod disk;
pub(super) mod monitor;
pub(super) mod probes;
pub(super) mod report;
mod serving;
