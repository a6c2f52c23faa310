//! Completion callbacks of the log writer: they notify the waiter, and report a disk failure to the node.
//!
//! Each [`FlushCallback`] notifies its waiter exactly once, even if the writer stopped and dropped it. The first
//! failure is kept in [`Fatal`].

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use openraft::storage::IOFlushed;
use tokio::sync::oneshot;

use super::end_mark::EndMark;
use super::metrics::LogMetrics;
use super::origins::Origins;
use super::progress::LogProgress;
use crate::clock::{self, Instant};
use crate::latest_value;
use crate::raft::types::TypeConfig;

/// Why the log can no longer be written; `None` while it can. It is never cleared, and the process must exit: after a
/// failed fsync, the page cache can't be trusted.
pub(in crate::raft) type Fatal = latest_value::Receiver<Option<Arc<str>>>;

/// The state that all flush callbacks of a log share.
#[derive(Debug)]
pub(super) struct FlushContext {
    pub(super) metrics: LogMetrics,
    pub(super) fatal: latest_value::Sender<Option<Arc<str>>>,
    /// `None` for a log in memory, or where the mark can't be written.
    pub(super) mark: Option<EndMark>,
    pub(super) origins: Arc<Origins>,
    pub(super) progress: Arc<LogProgress>,
}

impl FlushContext {
    /// Keeps the first failure.
    pub(super) fn fail(&self, error: &io::Error) {
        self.fatal.send_if_modified(|fatal| {
            let first = fatal.is_none();
            if first {
                tracing::error!(%error, "the Raft log can no longer be written");
                *fatal = Some(format!("the Raft log can no longer be written: {error}").into());
            }
            first
        });
    }
}

/// The receiver of a flush's result.
pub(super) enum Waiter {
    /// openraft, waiting for appended entries.
    Entries(IOFlushed<TypeConfig>),
    /// A task, waiting for an fsync.
    Task(oneshot::Sender<io::Result<()>>),
    /// No receiver, unless the flush fails.
    Detached,
}

/// Called by raft-log's writer when everything up to here is on disk, or the write has failed.
pub struct FlushCallback {
    waiter: Option<Waiter>,
    started: Instant,
    /// The offset up to which the log is on disk if the callback succeeds; 0 if unknown.
    end: u64,
    /// The last of the appended entries.
    last_index: Option<u64>,
    context: Arc<FlushContext>,
}

impl FlushCallback {
    pub(super) fn new(waiter: Waiter, context: Arc<FlushContext>) -> Self {
        context.progress.flushes_started.fetch_add(1, Ordering::Relaxed);
        Self { waiter: Some(waiter), started: clock::now(), end: 0, last_index: None, context }
    }

    /// Sets the offset up to which this flush syncs the log.
    pub(super) fn synced_up_to(mut self, end: u64) -> Self {
        self.end = end;
        self
    }

    /// Sets the index of the last entry that this flush covers.
    pub(super) fn appended_up_to(&mut self, index: u64) {
        self.context.progress.appended.reach(index);
        self.last_index = Some(index);
    }

    /// Reports that the write was rejected before it reached the writer.
    pub(super) fn refuse(mut self, error: &io::Error) {
        self.notify(Err(io::Error::new(error.kind(), error.to_string())));
    }

    /// Reports the result of the flush.
    pub fn finish(mut self, result: io::Result<()>) {
        self.notify(result);
    }

    fn notify(&mut self, result: io::Result<()>) {
        let Some(waiter) = self.waiter.take() else { return };
        self.context.progress.flushes_ended.fetch_add(1, Ordering::Relaxed);
        if result.is_ok() {
            self.context.origins.reach(self.end);
        }
        match (&result, &self.context.mark) {
            // Advance the end mark before the write is acknowledged. All writes that share an fsync advance it, because
            // raft-log does not report which is the last, or how far the fsync went.
            (Ok(()), Some(mark)) => mark.advance(self.end),
            (Ok(()), None) => {}
            // Record the fatal failure before notifying the waiter, so that the error is never seen without its cause.
            (Err(error), _) => self.context.fail(error),
        }
        match waiter {
            Waiter::Entries(flushed) => {
                if result.is_ok() {
                    let waited = clock::now().saturating_duration_since(self.started);
                    self.context.metrics.flush_seconds.observe(waited.as_secs_f64());
                    self.context.metrics.flush_time.note(waited);
                    self.context.progress.fastest_flush.lock().record(waited);
                    if let Some(index) = self.last_index {
                        self.context.progress.flushed.reach(index);
                    }
                }
                flushed.io_completed(result);
            }
            // The task may have stopped waiting.
            Waiter::Task(task) => drop(task.send(result)),
            Waiter::Detached => {}
        }
    }
}

impl raft_log::Callback for FlushCallback {
    fn send(self, result: io::Result<()>) {
        self.finish(result);
    }
}

impl Drop for FlushCallback {
    fn drop(&mut self) {
        // A failed writer drops its queued callbacks without calling them.
        self.notify(Err(io::Error::other("the log writer has stopped")));
    }
}
