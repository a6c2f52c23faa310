//! Quorate: a strongly consistent key-value store.
//!
//! | module | contents |
//! |---|---|
//! | [`client`] | the asynchronous client of a cluster |
//! | [`types`] | keys, key ranges, revisions and ids |
//! | [`wire`] | the requests, responses and error codes of the HTTP API |
//! | [`server`] | a member of a cluster, embedded in your process |
//!
//! This example writes a key, reads it, and updates it with a compare-and-set:
//!
//! ```no_run
//! use quorate::client::{Client, Precondition, ReadOptions, WriteOptions};
//! use quorate::types::{Key, Revision};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder().endpoints(["http://127.0.0.1:7480"]).build()?;
//!
//! let key = Key::new("greeting")?;
//! client.put(&key, "hello".into(), WriteOptions::default()).await?;
//!
//! if let Some(record) = client.get(&key, ReadOptions::default()).await?.value {
//!     let precondition = Precondition::Match(Revision::new(record.mod_revision));
//!     let options = WriteOptions { precondition, ..WriteOptions::default() };
//!     let response = client.put(&key, "hello again".into(), options).await?;
//!     println!("updated at revision {}", response.revision);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! All other modules are internal. They are public only for the `quorate` program and its tests. To read their
//! documentation, run `RUSTDOCFLAGS="--cfg quorate_internal_docs" cargo doc --document-private-items`.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
#![allow(unexpected_cfgs, reason = "`quorate_internal_docs` is passed only to rustdoc")]

#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod api;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod audit;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod backup;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod cli;
pub mod client;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod clock;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod codec;
mod compat;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod config;
mod console;
mod diagnosis;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod encryption;
mod etcd;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod etcd_proto;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod host;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod latest_value;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod listener;
mod migrate;
mod net;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod node;
mod process;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod raft;
mod rate_limit;
mod recovery;
mod replica;
pub mod server;
mod service;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod state;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod storage;
mod sync;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod telemetry;
#[cfg(test)]
mod test_support;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod tls;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod transport;
pub mod types;
pub mod wire;
#[cfg_attr(not(quorate_internal_docs), doc(hidden))]
pub mod workload;

#[doc(hidden)]
pub use crate::compat::names::root::*;
#[doc(hidden)]
pub use sync::{keep_feeds, keep_mirrors};
