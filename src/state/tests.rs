//! Tests of the state machine as a whole. Method: golden scripts for the meaning of each operation (`testscripts/`), a
//! plain map as a model for random histories with crashes, interrupted checkpoints cut at every batch, and threads.

mod callers;
mod compaction;
mod concurrency;
mod crash;
mod deleted_keys;
mod golden;
mod harness;
mod internal;
mod load;
mod long_values;
mod mirrors;
mod model;
mod naive;
mod quotas;
mod totality;
mod wide;
