//! Quorate: a strongly consistent key-value store.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod api;
pub mod audit;
pub mod backup;
pub mod cli;
pub mod client;
pub mod clock;
pub mod codec;
pub mod config;
pub mod encryption;
pub mod host;
pub mod latest_value;
pub mod listener;
mod migrate;
mod net;
pub mod node;
pub mod raft;
mod rate_limit;
pub mod server;
mod service;
pub mod state;
pub mod storage;
mod sync;
pub mod telemetry;
#[cfg(test)]
mod test_support;
pub mod tls;
pub mod transport;
pub mod types;
pub mod wire;
pub mod workload;

#[doc(hidden)]
pub use latest_value as watch;
#[doc(hidden)]
pub use sync::keep_feeds;
