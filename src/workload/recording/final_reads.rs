//! The final phase of a recording: a linearizable read of every key.
//!
//! Each attempt is an operation in the history. Every responsive node is asked for every key. A read that fails on one
//! node is retried on the others until the deadline.

use std::pin::pin;
use std::sync::Arc;

use futures::future::{Either, join_all, select};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::RecordingContext;
use super::client::Client;
use crate::workload::history::{Action, Get, Outcome};

/// The number of reading clients per node.
const READERS: usize = 4;

/// The consecutive failures after which a reader stops, provided that all keys have been read elsewhere.
const FAILURES_MAX: u32 = 10;

/// Reads all keys, and returns how many could not be read.
pub(super) async fn read_all(
    shared: &Arc<RecordingContext>,
    first_client: u32,
    cut_short: impl Future<Output = ()>,
) -> u64 {
    let keys = shared.keys.used();
    shared.counters.lock().keys(keys.len());
    let nodes = shared.nodes();
    // The keys that any node has returned.
    let is_read = Mutex::new(vec![false; keys.len()]);
    let readers = (0..nodes * READERS).map(|reader| {
        let client = Client::new(shared.clone(), first_client.saturating_add(reader as u32), reader / READERS);
        read(client, reader / READERS, reader % READERS, &keys, &is_read)
    });
    let reading = timeout(shared.config.final_timeout, join_all(readers));
    if let Either::Right(_) = select(pin!(reading), pin!(cut_short)).await {
        tracing::warn!("the final reads were interrupted");
    }
    is_read.lock().iter().filter(|is_read| !**is_read).count() as u64
}

/// Reads this reader's share of the keys at one node. Gives up on a dead node once other nodes have returned them.
async fn read(mut client: Client, node: usize, first: usize, keys: &[String], is_read: &Mutex<Vec<bool>>) {
    let mut failures = 0;
    for index in (first..keys.len()).step_by(READERS) {
        loop {
            let action = Action::Get(Get { key: keys[index].clone(), ..Get::default() });
            let Some(ended) = client.perform(action, None, node).await else { return };
            if matches!(ended.outcome, Outcome::Done(_)) {
                is_read.lock()[index] = true;
                failures = 0;
                break;
            }
            failures += 1;
            if failures >= FAILURES_MAX && !is_read.lock().contains(&false) {
                return;
            }
            client.back_off_if_failed().await;
        }
    }
}
