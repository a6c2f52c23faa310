//! The metric of the number of keys, which exists only with etcd's metrics.
//!
//! The writer keeps the number up to date, but it is not stored. So the first scrape after a restart starts one count in
//! the background, and the series is absent until that ends.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use crate::host;
use crate::host::tasks::{Task, Tasks};
use crate::node::scrape::on_scrape;
use crate::raft::RaftNode;
use crate::telemetry::Metrics;

/// The pause after a count that failed.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Exports the number of keys, and spawns the task that counts them at a scrape's request.
pub(in crate::node) fn register(tasks: &Tasks, raft: RaftNode, metrics: &Metrics) {
    let requests = Arc::new(Notify::new());
    let inputs = (raft.clone(), Arc::clone(&requests), tasks.stopping().clone());
    // A stopping node awaits the cancelled count, which keeps the engine open.
    tasks.spawn(Task::restarting("key count", inputs, |(raft, requests, stopping)| async move {
        while stopping.run_until_cancelled(requests.notified()).await.is_some() {
            let reader = raft.reader();
            let cancel = stopping.clone();
            if let Ok(Err(error)) = host::blocking(move || reader.count_key_total(|| cancel.is_cancelled())).await {
                tracing::warn!(%error, "can't count the keys for the metrics");
                stopping.run_until_cancelled(tokio::time::sleep(RETRY_PAUSE)).await;
            }
        }
    }));
    on_scrape(metrics, move |scrape| {
        let Some(keys) = raft.reader().key_total() else {
            requests.notify_one();
            return Ok(());
        };
        scrape.gauge("store_keys", "Keys in the store", Some(keys as f64))
    });
}
