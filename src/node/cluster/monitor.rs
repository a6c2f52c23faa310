//! The periodic task that probes the other members, and acts on the results.
//!
//! Each round also measures the local fsync latency, refreshes the data directory's reserves, and raises the format
//! level if that is due.

use std::path::PathBuf;
use std::sync::Arc;

use super::format_level::{self, FormatLevel};
use super::probes::{INTERVAL, Prober};
use crate::node::datadir::DataDir;
use crate::node::kv::submit::Submitter;
use crate::raft::RaftNode;

/// The members of a new cluster start one by one, so this many rounds follow each other quickly.
const QUICK_ROUNDS: u64 = 50;

/// The dependencies of the task.
pub(in crate::node) struct Monitor {
    pub(in crate::node) raft: RaftNode,
    pub(in crate::node) prober: Arc<Prober>,
    pub(in crate::node) level: Arc<FormatLevel>,
    pub(in crate::node) submitter: Submitter,
    pub(in crate::node) datadir: Arc<DataDir>,
    pub(in crate::node) path: PathBuf,
}

impl Monitor {
    /// Runs until it is dropped.
    pub(in crate::node) async fn run(self) {
        let Self { raft, prober, level, submitter, datadir, path } = self;
        let (mut warned, mut supported_since) = (false, None);
        for round in 0_u64.. {
            prober.measure_fsyncs(&raft);
            datadir.refresh(&raft, &path);
            prober.probe_all(&raft, None).await;
            warned = prober.warn_of_short_timers(warned);
            level.raise_when_due(&submitter, &raft, &mut supported_since).await;
            let is_established = round >= QUICK_ROUNDS || !level.is_new_cluster();
            tokio::time::sleep(if is_established { INTERVAL } else { format_level::RETRY_PAUSE }).await;
        }
    }
}
