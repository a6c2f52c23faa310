//! Returns memory to the operating system once a node has few writes.
//!
//! The write buffer and the log cache serve only writes, so they are emptied. The value cache is emptied once
//! reads are rare too. The state cache stays.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::log_store::LogStore;
use super::store::state_store::StateAccess;
use crate::host;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A node is idle if its log grows by less than this between two checks.
const IDLE_BYTES_MAX: u64 = 256 * 1024;

/// The use of the value cache is examined at every such number of checks.
const VALUE_CACHE_CHECKS: u64 = 6;

/// A smaller write buffer is not worth a checkpoint.
const BUFFER_BYTES_MIN: usize = 4 * 1024 * 1024;

pub(super) fn spawn(log: LogStore, state: StateAccess, tasks: &TaskTracker, shutdown: &CancellationToken) {
    if !host::is_simulated() {
        host::spawn(tasks, shutdown.clone().run_until_cancelled_owned(release_memory(log, state)));
    }
}

async fn release_memory(log: LogStore, state: StateAccess) {
    for check in 1_u64.. {
        let appended = log.metrics().appended_bytes.get();
        tokio::time::sleep(CHECK_INTERVAL).await;
        if log.metrics().appended_bytes.get() - appended >= IDLE_BYTES_MAX {
            continue;
        }
        if state.reader().overlay_bytes() >= BUFFER_BYTES_MIN {
            state.reader().request_checkpoint();
        }
        log.evict_cache();
        if check.is_multiple_of(VALUE_CACHE_CHECKS) {
            let reader = state.reader();
            let _ = host::blocking(move || reader.clear_unused_caches()).await;
        }
        // This returns what the previous check has freed.
        let _ = host::blocking(host::memory::return_freed).await;
    }
}
