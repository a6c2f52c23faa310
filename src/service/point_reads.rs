//! Reads of a few keys. They run on the serving thread, and are repeated on a blocking thread if they would wait for
//! the disk or for a checkpoint.

use std::sync::Arc;

use tokio::sync::Semaphore;

use super::ServiceError;
use crate::clock::Instant;
use crate::host::{self, page_cache};

/// The most reads on blocking threads. Each may hold a value that no response budget counts yet.
const COLD_READS_MAX: usize = 16;

/// Runs point reads. They have their own permits, so that they do not wait for long scans.
pub(super) struct PointReads(Arc<Semaphore>);

impl PointReads {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(COLD_READS_MAX)))
    }

    /// Runs `read` once if it need not wait, and otherwise twice.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        deadline: Instant,
        read: impl Fn() -> Result<T, ServiceError> + Send + 'static,
    ) -> Result<T, ServiceError> {
        if let Some(result) = page_cache::without_waiting(&read) {
            return result;
        }
        let reading = async {
            // The limit on requests in flight bounds this queue.
            let permit = Arc::clone(&self.0).acquire_owned().await;
            let done = host::blocking(move || (read(), permit)).await;
            done.map_err(|error| ServiceError::Internal(error.to_string()))?.0
        };
        Box::pin(tokio::time::timeout_at(deadline, reading)).await.map_err(|_| ServiceError::DeadlinePassed)?
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::time::Duration;

    use futures::future::try_join_all;
    use futures::{FutureExt as _, poll};

    use super::*;
    use crate::clock;

    #[tokio::test]
    async fn cold_reads_wait_in_parallel_up_to_the_limit_and_do_not_delay_cached_reads() {
        let reads = PointReads::new();
        let deadline = clock::now() + Duration::from_mins(10);
        let disk = Arc::new(Barrier::new(COLD_READS_MAX + 1));
        let cold = |deadline| {
            let disk = Arc::clone(&disk);
            reads.run(deadline, move || Ok(page_cache::check_may_wait().map(|()| disk.wait()).is_ok()))
        };
        let mut waiting = try_join_all((0..COLD_READS_MAX).map(|_| cold(deadline)));
        assert!(poll!(&mut waiting).is_pending());
        let cached = reads.run(deadline, || Ok(7)).now_or_never();
        let over_limit = cold(clock::now()).await;
        disk.wait();
        assert!(matches!((cached, over_limit), (Some(Ok(7)), Err(ServiceError::DeadlinePassed))));
        assert_eq!(waiting.await.unwrap(), [true; COLD_READS_MAX]);
    }
}
