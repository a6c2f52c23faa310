//! Measures how long a task waits for the threads that serve clients.

use std::time::Duration;

use tokio::task::JoinHandle;

use crate::raft::batching::ServingRuntime;
use crate::raft::config::TICK;

pub(super) struct ServingWatch {
    runtime: ServingRuntime,
    task: Option<JoinHandle<()>>,
    /// Counted in ticks, so that a pause of this process does not count.
    waited: Duration,
}

impl ServingWatch {
    pub(super) fn new(runtime: ServingRuntime) -> Self {
        Self { runtime, task: None, waited: Duration::ZERO }
    }

    /// Returns how long the last task has waited.
    pub(super) fn tick(&mut self) -> Duration {
        if self.task.as_ref().is_none_or(JoinHandle::is_finished) {
            self.task = self.runtime.spawn_empty_task();
            self.waited = Duration::ZERO;
        } else {
            self.waited += TICK;
        }
        self.waited
    }

    pub(super) fn waited(&self) -> Duration {
        self.waited
    }
}
