//! The metric of the number of keys, which exists only with etcd's metrics.
//!
//! The writer keeps the number up to date, but it is not stored. So the first scrape after a restart starts one count in
//! the background, and the series is absent until that ends.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::gauge::ConstGauge;
use tokio::sync::Notify;

use crate::host;
use crate::host::tasks::{Task, Tasks};
use crate::raft::RaftNode;

/// The pause after a count that failed.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Reports the number of keys, or requests a count.
pub(in crate::node) struct KeyCountCollector {
    raft: RaftNode,
    requests: Arc<Notify>,
}

impl KeyCountCollector {
    /// Spawns the task that counts on request.
    pub(in crate::node) fn start(tasks: &Tasks, raft: RaftNode) -> Self {
        let requests = Arc::new(Notify::new());
        let stopping = tasks.stopping().clone();
        let collector = Self { raft: raft.clone(), requests: Arc::clone(&requests) };
        // A stopping node awaits the cancelled count, which keeps the engine open.
        tasks.spawn(Task::restarting(
            "key count",
            (raft, requests, stopping),
            |(raft, requests, stopping)| async move {
                while stopping.run_until_cancelled(requests.notified()).await.is_some() {
                    let reader = raft.reader();
                    let cancel = stopping.clone();
                    if let Ok(Err(error)) =
                        host::blocking(move || reader.count_key_total(|| cancel.is_cancelled())).await
                    {
                        tracing::warn!(%error, "can't count the keys for the metrics");
                        stopping.run_until_cancelled(tokio::time::sleep(RETRY_PAUSE)).await;
                    }
                }
            },
        ));
        collector
    }
}

impl fmt::Debug for KeyCountCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyCountCollector")
    }
}

impl Collector for KeyCountCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let Some(keys) = self.raft.reader().key_total() else {
            self.requests.notify_one();
            return Ok(());
        };
        let gauge = ConstGauge::new(keys as f64);
        gauge.encode(encoder.encode_descriptor("store_keys", "Keys in the store", None, gauge.metric_type())?)
    }
}
