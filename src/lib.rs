//! Quorate: a strongly consistent key-value store.
//!
//! | module | contents |
//! |---|---|
//! | [`client`] | the asynchronous client of a cluster |
//! | [`types`] | keys, key ranges, revisions and ids |
//! | [`wire`] | the requests, responses and error codes of the HTTP API |
//! | `server` | a member of a cluster, embedded in your process; needs the default feature `server` |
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

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
#![cfg_attr(
    not(feature = "server"),
    allow(dead_code, unused_imports, unreachable_pub, reason = "the client shares some modules with the server")
)]

#[cfg(feature = "server")]
mod api;
#[cfg(feature = "server")]
mod audit;
#[cfg(feature = "server")]
mod backup;
#[cfg(feature = "server")]
mod cli;
pub mod client;
mod clock;
mod codec;
#[cfg(feature = "server")]
mod config;
#[cfg(feature = "server")]
mod console;
#[cfg(feature = "server")]
mod diagnosis;
#[cfg(feature = "server")]
mod encryption;
#[cfg(feature = "server")]
mod etcd;
#[cfg(feature = "server")]
mod etcd_proto;
mod host;
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod internals;
#[cfg(feature = "server")]
mod latest_value;
#[cfg(feature = "server")]
mod listener;
#[cfg(feature = "server")]
mod migrate;
mod net;
#[cfg(feature = "server")]
mod node;
#[cfg(feature = "server")]
mod process;
#[cfg(feature = "server")]
mod raft;
mod rate_limit;
#[cfg(feature = "server")]
mod recovery;
#[cfg(feature = "server")]
mod replica;
#[cfg(feature = "server")]
pub mod server;
#[cfg(feature = "server")]
mod service;
#[cfg(feature = "server")]
mod state;
#[cfg(feature = "server")]
mod storage;
#[cfg(feature = "server")]
mod sync;
#[cfg(feature = "server")]
mod telemetry;
#[cfg(test)]
mod test_support;
mod tls;
#[cfg(feature = "server")]
mod transport;
pub mod types;
pub mod wire;
#[cfg(feature = "server")]
mod workload;
