//! Watches, leases, locks, users, auditing, syncs, import and export, and idempotent retries, over HTTP against
//! in-process members.
//!
//! `cluster_process` covers killed processes, and `src/state/testscripts` a single state machine.

mod audit;
mod browse;
mod command;
mod console;
mod events;
mod feeds;
mod files;
mod leases;
mod locks;
mod mirrors;
mod openapi;
mod overview;
mod preconditions;
mod proxy;
mod read_only;
mod retries;
mod standby;
mod switchover;
mod sync_alarms;
mod syncs;
mod syntax;
mod undo;
mod undo_modes;
mod usage;
mod users;
mod watches;

use std::time::Duration;

use quorate::client::Client;
use quorate::types::Key;

fn key(text: impl Into<String>) -> Key {
    Key::new(text.into()).unwrap()
}

/// A client of nodes, by their URLs.
fn client<'a>(urls: impl IntoIterator<Item = &'a str>) -> Client {
    Client::builder().endpoints(urls).timeout(Duration::from_secs(30)).retry_writes(true).build().unwrap()
}
