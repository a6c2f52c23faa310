//! Tests of the whole state machine: golden scripts for each operation (`testscripts/`), random histories with crashes
//! against a map as the model, checkpoints interrupted at every batch, and concurrent threads.

mod backpressure;
mod browse;
mod callers;
mod compaction;
mod concurrency;
mod crash;
mod deleted_keys;
mod extended_txns;
mod golden;
mod harness;
mod internal;
mod load;
mod long_values;
mod mirrors;
mod model;
mod naive;
mod past_reads;
mod quotas;
mod replica_fault;
mod scrub;
mod totality;
mod user_copies;
