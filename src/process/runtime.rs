//! The Tokio runtimes of a node, and of the steps before it starts.

use std::future::Future;
use std::io;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use crate::host::runtime_thread::GLOBAL_QUEUE_INTERVAL;
use crate::recovery::Error;

/// How long a runtime may take to end its last tasks.
const RUNTIME_END_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `work` on a new runtime with this many threads.
pub(super) fn block_on<T>(threads: usize, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let runtime: io::Result<Runtime> = match threads {
        0 | 1 => Builder::new_current_thread().global_queue_interval(GLOBAL_QUEUE_INTERVAL).enable_all().build(),
        _ => Builder::new_multi_thread()
            .worker_threads(threads)
            .global_queue_interval(GLOBAL_QUEUE_INTERVAL)
            .enable_all()
            .build(),
    };
    let runtime = runtime.map_err(|error| Error::unavailable(format!("can't start the runtime: {error}")))?;
    let result = runtime.block_on(work);
    runtime.shutdown_timeout(RUNTIME_END_TIMEOUT);
    result
}
