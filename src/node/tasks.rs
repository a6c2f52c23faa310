//! The background tasks of a node, and the signal that stops them.

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::host;

/// Tracks every background task of a node, so that stopping the node can wait for all of them.
#[derive(Default)]
pub(super) struct Tasks {
    tracker: TaskTracker,
    stopping: CancellationToken,
}

impl Tasks {
    /// Spawns a task that ends by itself, at the latest after [`Self::stopping`] is cancelled.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        host::spawn(&self.tracker, task);
    }

    /// Spawns a task that is dropped when the node stops.
    pub(super) fn spawn_until_stopped(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stopping = self.stopping.clone();
        host::spawn(&self.tracker, async move { stopping.run_until_cancelled(task).await });
    }

    /// Cancelled when the node stops.
    pub(super) fn stopping(&self) -> &CancellationToken {
        &self.stopping
    }

    /// For code that spawns tasks later and needs their results.
    pub(super) fn tracker(&self) -> &TaskTracker {
        &self.tracker
    }

    /// Waits until every task has ended.
    pub(super) async fn wait(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }
}
