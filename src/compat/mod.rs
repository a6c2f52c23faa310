//! The items that exist only for programs written against earlier releases.
//!
//! They forward to the current items, or convert into them. The product uses none of them, so an old name or a frozen
//! struct never shapes new code. `tests/tidy.rs` enforces that.

#![allow(deprecated, reason = "old items refer to each other")]
#![allow(missing_docs, reason = "each deprecation names the documented replacement")]

mod api;
mod audit;
mod backup;
mod client;
mod command;
mod config;
mod engines;
pub(crate) mod names;
mod node;
mod raft;
mod server;
mod state;
mod storage;
mod tls;
mod workload;
