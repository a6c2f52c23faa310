//! Measures the links and the log disk, and makes a leader that only half works give way to another member (ADR 32).
//!
//! `probes` exchanges each member's `report`, and `disk` times the flushes. `monitor` decides from these. All results
//! are kept in `replication::contacts`.

mod disk;
pub(super) mod monitor;
pub(super) mod probes;
pub(super) mod report;
