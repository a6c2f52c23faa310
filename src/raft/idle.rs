//! Returns memory to the operating system that nothing will read.
//!
//! Members and archives read a log entry within moments, so the log cache is emptied regularly. The write buffer is
//! emptied once a node has few writes, and the value cache once reads are rare too. The state cache stays.

use std::time::Duration;

use super::log_store::LogStore;
use super::store::state_store::StateAccess;
use crate::host;
use crate::host::tasks::{Task, Tasks};

/// How often the log cache is emptied, and freed memory is returned.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A node is idle if its log grows by less than this between two checks.
const IDLE_BYTES_MAX: u64 = 256 * 1024;

/// The use of the value cache is examined at every such number of checks.
const VALUE_CACHE_CHECKS: u64 = 6;

/// A smaller write buffer is not worth a checkpoint.
const BUFFER_BYTES_MIN: usize = 4 * 1024 * 1024;

pub(super) fn spawn(log: LogStore, state: StateAccess, tasks: &Tasks) {
    if !host::is_simulated() {
        tasks.spawn_until_stopped(Task::critical("idle memory", release_memory(log, state)));
    }
}

async fn release_memory(log: LogStore, state: StateAccess) {
    for check in 1..u64::MAX {
        let appended = log.metrics().appended_bytes.get();
        tokio::time::sleep(CHECK_INTERVAL).await;
        let is_idle = log.metrics().appended_bytes.get() - appended < IDLE_BYTES_MAX;
        let log = log.clone();
        let reader = state.reader();
        if is_idle && reader.overlay_bytes() >= BUFFER_BYTES_MIN {
            reader.request_checkpoint();
        }
        let release = move || {
            log.evict_cache();
            if is_idle && check.is_multiple_of(VALUE_CACHE_CHECKS) {
                reader.clear_unused_caches();
            }
            // This returns what the previous check has freed.
            host::memory::return_freed();
        };
        let _ = host::blocking(release).await;
    }
}
