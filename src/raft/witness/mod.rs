//! A bucket as the witness of two sites (ADR 29).
//!
//! The witness is a voter without a process. Its durable state is a `record`, the newest of a `series` of objects. The
//! `adapter` answers for it, from this node's `state`. A `leader` engages it while the data voters alone can't commit,
//! and a `candidate` asks for its vote when there is no leader. W1 to W11 are the rules in
//! `scripts/suites/model_check/README.md`.

pub(super) mod adapter;
pub(super) mod candidate;
mod leader;
pub(super) mod objects;
mod progress;
pub(super) mod record;
pub(super) mod series;
pub(super) mod state;
pub(super) mod task;
