//! Distinguishes a snapshot that takes long from one that can't be built, for example on a full disk.

use std::time::Duration;

use parking_lot::Mutex;

/// A build counts as stuck if it shows no progress over this time.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct BuildProgress(Mutex<Attempts>);

#[derive(Debug, Clone, Copy, Default)]
struct Attempts {
    running: u32,
    succeeded: u64,
    failed: u64,
}

impl BuildProgress {
    pub(super) fn begin(&self) {
        self.0.lock().running += 1;
    }

    pub(super) fn end(&self, has_succeeded: bool) {
        let mut attempts = self.0.lock();
        attempts.running -= 1;
        attempts.succeeded += u64::from(has_succeeded);
        attempts.failed += u64::from(!has_succeeded);
    }

    /// Returns after an interval without a new snapshot, in which an attempt has failed or none has run.
    pub(crate) async fn stuck(&self) {
        loop {
            let before = *self.0.lock();
            tokio::time::sleep(CHECK_INTERVAL).await;
            let now = *self.0.lock();
            if now.succeeded == before.succeeded && (now.running == 0 || now.failed > before.failed) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_build_is_not_stuck_but_one_that_fails_or_never_starts_is() {
        let progress = BuildProgress::default();
        let long = CHECK_INTERVAL * 10;
        assert!(timeout(long, progress.stuck()).await.is_ok());
        progress.begin();
        let mut stuck = std::pin::pin!(progress.stuck());
        assert!(timeout(long, &mut stuck).await.is_err());
        progress.end(false);
        progress.begin();
        assert!(timeout(long, stuck).await.is_ok());
    }
}
