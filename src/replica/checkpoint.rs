//! The background thread that checkpoints applied records to the state store and removes compacted versions.
//!
//! Each state machine has one thread, which stops when its handle is dropped ([`CheckpointThread::end`] waits for
//! that). Corruption ends it too, until the state is refilled. Any other failed write, or a panic, is fatal.
//! Tasks that wait for space in the overlay are woken after each checkpoint.
//! The work itself is in `state::Checkpointer`.

use std::cell::Cell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task;

use super::space::gate::{self, Purpose};
use super::space::{DiskGauge, page_bytes};
use super::stall_timer::is_simulated_hang;
use crate::clock;
use crate::host;
use crate::host::background::lower_thread_priority;
use crate::replica::fatal::Fatal;
use crate::replica::metrics::StateMetrics;
use crate::state::{CheckpointWork, Checkpointer, free_to_skip_flush, usable_space};
use crate::storage;

/// The interval at which a simulation, which has no threads, polls for checkpoint work.
const SIMULATED_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Compaction that does not lag pauses for this multiple of the CPU time that it used.
const COMPACTION_PAUSE_FACTOR: u32 = 3;

/// How often a pause between compaction steps checks whether a checkpoint is due.
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The longest pause between compaction steps.
const COMPACTION_PAUSE_MAX: Duration = Duration::from_millis(250);

/// How often a checkpoint that does not fit checks the free disk space.
pub(crate) const SPACE_POLL: Duration = Duration::from_millis(100);

/// Compacting a record changes up to this many pages: its own, its predecessor's and its pointer's.
const RECORD_PAGES: u64 = 3;
const STEP_RECORDS_MAX: u64 = 256;

/// Compaction keeps space for this many flushes, because sled reuses a replaced page only many flushes later.
const RESERVED_FLUSHES: u64 = 4;

/// The disk that checkpoints are written to.
#[derive(Default)]
pub(crate) struct CheckpointDisk {
    pub(crate) folder: PathBuf,
    pub(crate) gauge: DiskGauge,
}

impl CheckpointDisk {
    /// The space that a checkpoint or compaction may take, if that is at least `bytes`.
    fn spare(&self, bytes: u64) -> Option<u64> {
        gate::admit(Purpose::Checkpoint, &self.folder, bytes).ok()
    }
}

/// A running checkpoint thread. Dropping this stops the thread after its current checkpoint.
pub(crate) struct CheckpointThread {
    handle: Checkpointer,
    thread: WorkerHandle,
    done: Arc<Notify>,
    fatal: Fatal,
}

/// The thread, or in a simulation the task, that writes checkpoints.
enum WorkerHandle {
    Thread(thread::JoinHandle<()>),
    /// In a simulation.
    Task(task::JoinHandle<()>),
    Ended,
}

/// Writes checkpoints.
struct CheckpointWorker<C> {
    checkpointer: Checkpointer,
    disk: CheckpointDisk,
    metrics: StateMetrics,
    fatal: Fatal,
    done: Arc<Notify>,
    report_failure: C,
    /// The most disk space that the steps of compaction since the last flush will take.
    unflushed_bytes: Cell<u64>,
    /// The size of the largest page. Measuring it examines every file of the engine, so only checkpoints do.
    page_bytes: Cell<u64>,
    is_compaction_postponed: Cell<bool>,
}

impl<C: Fn(&storage::Error) -> bool> CheckpointWorker<C> {
    /// Runs a checkpoint or a compaction step. Returns `false` after a failure.
    fn perform(&self, work: CheckpointWork) -> bool {
        // A panic must be fatal: without this thread the overlay fills up, and the writer waits for capacity forever.
        let (action, result) = match work {
            CheckpointWork::Checkpoint => {
                ("writing a checkpoint of the state", catch_unwind(AssertUnwindSafe(|| self.checkpoint())))
            }
            CheckpointWork::Compaction => ("compacting the state", catch_unwind(AssertUnwindSafe(|| self.compact()))),
        };
        match result {
            Ok(Ok(())) => {}
            Ok(Err(error)) if (self.report_failure)(&error) => return false,
            Ok(Err(error)) => self.fatal.raise(&format!("{action} failed: {error}")),
            Err(_) => self.fatal.raise(&format!("{action} panicked; see the message above")),
        }
        self.done.notify_waiters();
        self.fatal.reason().is_none()
    }

    /// Runs a step of the search for deleted keys, if one is due; returns whether the thread can go on.
    fn sweep(&self) -> bool {
        match catch_unwind(AssertUnwindSafe(|| self.checkpointer.sweep())) {
            Ok(Ok(_)) => {}
            // No result depends on the sweep. A read or write that meets the same fault reports it.
            Ok(Err(error)) => tracing::warn!(%error, "indexing deleted keys failed"),
            Err(_) => {
                self.fatal.raise("indexing deleted keys panicked; see the message above");
                return false;
            }
        }
        true
    }

    fn checkpoint(&self) -> Result<(), storage::Error> {
        let started = clock::now();
        self.flush_unless_free(self.space_for_steps())?;
        let is_abandoned = Cell::new(false);
        let result = self.checkpointer.run_within(self.page_bytes.get(), &|bytes| {
            let space = self.wait_for_space(bytes);
            is_abandoned.set(space.is_none());
            space
        });
        if is_abandoned.get() {
            self.checkpointer.request();
            return Ok(());
        }
        let report = result?;
        self.page_bytes.set(page_bytes(&self.disk.folder));
        if report.bytes > 0 {
            self.unflushed_bytes.set(0);
        }
        self.metrics.checkpoint_seconds.observe(started.elapsed().as_secs_f64());
        self.metrics.checkpoint_records.inc_by(report.records as u64);
        tracing::debug!(records = report.records, bytes = report.bytes, "checkpoint");
        Ok(())
    }

    /// Waits for disk space, because a failed write is fatal. Returns `None` if the state is closed meanwhile.
    fn wait_for_space(&self, bytes: u64) -> Option<u64> {
        let mut space = self.disk.spare(bytes);
        // A simulation has only one thread, so it starts the checkpoint again instead.
        if host::is_simulated() {
            self.disk.gauge.set_checkpoint_waiting(space.is_none());
        } else if space.is_none() {
            tracing::error!("no disk space for a checkpoint; applying the log waits until there is: free disk space");
            while space.is_none() && self.checkpointer.poll_work().is_some() {
                self.disk.gauge.set_checkpoint_waiting(true);
                // Wakes a replay at startup, which stops instead of waiting for space.
                self.done.notify_waiters();
                thread::sleep(SPACE_POLL);
                space = self.disk.spare(bytes);
            }
            self.disk.gauge.set_checkpoint_waiting(false);
        }
        space
    }

    /// The disk space to keep for the steps of compaction since the last flush. Their estimate is far too high for small
    /// rows, and each needless flush takes a dozen fsyncs.
    fn space_for_steps(&self) -> u64 {
        let measured = self.checkpointer.unflushed_bytes().map(|bytes| bytes * RESERVED_FLUSHES);
        self.unflushed_bytes.get().min(measured.unwrap_or(u64::MAX))
    }

    /// Flushes the pending compaction steps, unless `bytes` more fit beside them.
    fn flush_unless_free(&self, bytes: u64) -> Result<(), storage::Error> {
        let unflushed = self.space_for_steps();
        if unflushed > 0 && self.disk.spare(free_to_skip_flush(unflushed, bytes)).is_none() {
            self.checkpointer.flush()?;
            self.unflushed_bytes.set(0);
        }
        Ok(())
    }

    /// Sleeps for `pause`, or until a checkpoint is due.
    fn rest(&self, mut pause: Duration) {
        while !pause.is_zero() && self.checkpointer.poll_work() != Some(Some(CheckpointWork::Checkpoint)) {
            thread::sleep(pause.min(PAUSE_CHECK_INTERVAL));
            pause = pause.saturating_sub(PAUSE_CHECK_INTERVAL);
        }
    }

    fn pause_compaction(&self) {
        if !self.is_compaction_postponed.replace(true) {
            tracing::warn!("no disk space for the next step of compaction; free disk space, or delete more keys");
        }
        if !host::is_simulated() {
            thread::sleep(COMPACTION_PAUSE_MAX);
        }
    }

    /// Postpones compaction instead of waiting for disk space, because later deletes may free some.
    fn postpone_compaction(&self) -> Result<(), storage::Error> {
        self.pause_compaction();
        if self.disk.spare(1).is_some() {
            // This removes the value files that are empty.
            self.checkpointer.flush()?;
        }
        // At this lag, compaction takes priority and would starve requested checkpoints.
        if self.checkpointer.compaction_lag_percent() >= 100 { self.checkpoint() } else { Ok(()) }
    }

    /// Runs a compaction step that fits in the free disk space. Pages and values are copied before their old space is
    /// freed.
    fn compact(&self) -> Result<(), storage::Error> {
        let record_bytes = RECORD_PAGES * self.page_bytes.get();
        self.flush_unless_free(record_bytes * STEP_RECORDS_MAX)?;
        let Some(spare) = self.disk.spare(record_bytes) else { return self.postpone_compaction() };
        let space = usable_space(spare, record_bytes);
        let records = STEP_RECORDS_MAX.min(space / record_bytes);
        let Some((report, changed)) = self.checkpointer.compact_within(records as usize, space)? else {
            self.pause_compaction();
            return Ok(());
        };
        self.is_compaction_postponed.set(false);
        self.unflushed_bytes.set(self.unflushed_bytes.get() + changed as u64 * record_bytes);
        self.metrics.compacted_versions.inc_by(report.versions as u64);
        Ok(())
    }
}

impl CheckpointThread {
    /// Starts the thread. `report_failure` gets the error that ends it, and returns whether a repair follows.
    pub(crate) fn spawn(
        checkpointer: Checkpointer,
        disk: CheckpointDisk,
        metrics: StateMetrics,
        fatal: Fatal,
        report_failure: impl Fn(&storage::Error) -> bool + Send + 'static,
    ) -> io::Result<Self> {
        let done = Arc::new(Notify::new());
        let handle = checkpointer.clone();
        let worker = CheckpointWorker {
            page_bytes: Cell::new(page_bytes(&disk.folder)),
            checkpointer,
            disk,
            metrics,
            fatal: fatal.clone(),
            done: done.clone(),
            report_failure,
            unflushed_bytes: Cell::new(0),
            is_compaction_postponed: Cell::new(false),
        };
        let thread = if host::is_simulated() {
            #[expect(clippy::disallowed_methods, reason = "awaited by `end`; only in a simulation")]
            WorkerHandle::Task(tokio::spawn(run_as_task(worker)))
        } else {
            let work = move || {
                lower_thread_priority();
                let mut turn = CompactionTurn::default();
                while let Some(work) = worker.checkpointer.wait_for_work_or_sweep() {
                    let work = turn.limit(work, worker.checkpointer.is_overlay_full());
                    let started = clock::now();
                    let cpu_before = clock::own_thread_cpu();
                    if work.is_some_and(|work| !worker.perform(work)) || !worker.sweep() {
                        return;
                    }
                    // All members compact and sweep at the same time, and usually no request waits for it.
                    if work != Some(CheckpointWork::Checkpoint)
                        && !needs_space(&worker.checkpointer, &worker.disk.gauge)
                    {
                        let cpu = clock::own_thread_cpu().saturating_sub(cpu_before);
                        let lag_percent = worker.checkpointer.compaction_lag_percent();
                        worker.rest(compaction_pause(cpu, started.elapsed(), lag_percent));
                    }
                }
            };
            let supervisor = fatal.supervisor();
            let critical =
                move || catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| supervisor.fail("checkpoint"));
            WorkerHandle::Thread(thread::Builder::new().name("checkpoint".into()).spawn(critical)?)
        };
        Ok(Self { handle, thread, done, fatal })
    }

    /// Stops the thread and waits for it. Only then may the engine's directory be removed: a running checkpoint would
    /// report that as a disk failure.
    pub(crate) async fn end(mut self) {
        self.handle.close();
        // The thread has already reported its own panic.
        match std::mem::replace(&mut self.thread, WorkerHandle::Ended) {
            WorkerHandle::Thread(thread) => drop(tokio::task::spawn_blocking(move || thread.join()).await),
            WorkerHandle::Task(task) => drop(task.await),
            WorkerHandle::Ended => {}
        }
    }

    /// Asks for a checkpoint soon.
    pub(crate) fn request(&self) {
        self.handle.request();
    }

    /// Waits for the next checkpoint to end or to lack disk space, or for the failure after which there will be none.
    pub(crate) async fn wait_for_checkpoint(&self) {
        let done = self.done.notified();
        tokio::pin!(done);
        // Registered before the request, so that a quick checkpoint is not missed.
        done.as_mut().enable();
        self.handle.request();
        tokio::select! {
            biased;
            () = done => {}
            _ = self.fatal.raised() => {}
        }
    }
}

/// Limits how long compaction may keep a full overlay, and with it all requests, waiting for a checkpoint.
#[derive(Default)]
struct CompactionTurn {
    blocks_since: Option<clock::Instant>,
}

impl CompactionTurn {
    /// Well below the default deadline of a request.
    const BLOCKING_MAX: Duration = Duration::from_secs(2);

    /// Returns `work`, or a checkpoint instead if the turn is over.
    fn limit(&mut self, work: Option<CheckpointWork>, is_overlay_full: bool) -> Option<CheckpointWork> {
        if work != Some(CheckpointWork::Compaction) || !is_overlay_full {
            self.blocks_since = None;
            return work;
        }
        if self.blocks_since.get_or_insert_with(clock::now).elapsed() < Self::BLOCKING_MAX {
            return work;
        }
        self.blocks_since = None;
        Some(CheckpointWork::Checkpoint)
    }
}

/// Whether compaction must not pause. Its lag does not show that: only writes add to it, and a low disk rejects them.
fn needs_space(checkpointer: &Checkpointer, gauge: &DiskGauge) -> bool {
    gauge.report().is_short || checkpointer.has_urgent_garbage()
}

/// The pause after a step of compaction, which aims at a quarter of a core and half of the disk's time. Time spent
/// waiting for a core is not multiplied, or compaction would nearly stop on a busy machine.
fn compaction_pause(cpu: Duration, elapsed: Duration, lag_percent: u32) -> Duration {
    let for_cpu = (cpu * COMPACTION_PAUSE_FACTOR).saturating_sub(elapsed.saturating_sub(cpu));
    (for_cpu.max(elapsed) * 100_u32.saturating_sub(lag_percent) / 100).min(COMPACTION_PAUSE_MAX)
}

/// The thread's loop as a task for simulations, which polls instead of blocking.
async fn run_as_task(worker: CheckpointWorker<impl Fn(&storage::Error) -> bool>) {
    let mut turn = CompactionTurn::default();
    while let Some(work) = worker.checkpointer.poll_work() {
        let work = turn.limit(work, worker.checkpointer.is_overlay_full());
        if !is_simulated_hang() && (work.is_some_and(|work| !worker.perform(work)) || !worker.sweep()) {
            return;
        }
        tokio::time::sleep(SIMULATED_POLL_INTERVAL).await;
    }
}

impl Drop for CheckpointThread {
    fn drop(&mut self) {
        self.handle.close();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use prometheus_client::registry::Registry;

    use super::*;
    use crate::state::{StateConfig, StateMachine};
    use crate::storage::{Batch, Engine, Error, MemoryEngine, Scan};
    use crate::types::{LogIndex, LogPosition, NodeId, Term};

    #[test]
    fn a_pause_of_compaction_multiplies_its_cpu_time_but_not_its_waiting() {
        let steps = [(10, 10, 0), (10, 15, 0), (10, 50, 0), (10, 10, 50), (10, 50, 300), (900, 900, 0)];
        let ms = Duration::from_millis;
        let pauses = steps.map(|(cpu, elapsed, lag)| compaction_pause(ms(cpu), ms(elapsed), lag).as_millis());
        assert_eq!(pauses, [30, 25, 50, 15, 0, 250]);
    }

    #[test]
    fn compaction_does_not_pause_on_a_member_that_has_no_space_for_its_catch_up() {
        let machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        let checkpointer = machine.checkpointer();
        let gauge = DiskGauge::default();
        assert!(!needs_space(&checkpointer, &gauge));
        drop(gauge.block_catch_up(Some(LogPosition::default())));
        assert!(needs_space(&checkpointer, &gauge) && checkpointer.compaction_lag_percent() == 0);
    }

    #[tokio::test(start_paused = true)]
    async fn compaction_keeps_a_full_overlay_waiting_for_two_seconds_at_most() {
        let mut turn = CompactionTurn::default();
        let mut checkpoints = Vec::new();
        for second in 0..10 {
            if turn.limit(Some(CheckpointWork::Compaction), second >= 4) == Some(CheckpointWork::Checkpoint) {
                checkpoints.push(second);
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(checkpoints, [6, 9]);
    }

    /// An engine that panics on every commit.
    struct PanickingEngine(MemoryEngine);

    impl Engine for PanickingEngine {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
            self.0.get(key)
        }

        fn scan(&self, scan: Scan<'_>) -> Result<Vec<(Bytes, Bytes)>, Error> {
            self.0.scan(scan)
        }

        fn commit(&self, _batch: Batch) -> Result<(), Error> {
            panic!("on purpose");
        }

        fn flush(&self) -> Result<(), Error> {
            self.0.flush()
        }

        fn size_on_disk(&self) -> Result<u64, Error> {
            self.0.size_on_disk()
        }
    }

    #[tokio::test]
    async fn a_panic_of_the_checkpoint_thread_ends_the_process_with_a_reason() {
        let engine = Arc::new(PanickingEngine(MemoryEngine::new()));
        let mut machine = StateMachine::open(engine, StateConfig::default()).unwrap();
        machine.apply_blank(LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(1) });
        machine.publish();
        let metrics = StateMetrics::register(&mut Registry::default());
        let fatal = Fatal::default();
        let thread =
            CheckpointThread::spawn(machine.checkpointer(), CheckpointDisk::default(), metrics, fatal.clone(), |_| {
                false
            })
            .unwrap();
        // A task that waits for overlay capacity must be woken, although the thread has stopped.
        tokio::time::timeout(Duration::from_secs(30), thread.wait_for_checkpoint()).await.unwrap();
        let reason = tokio::time::timeout(Duration::from_secs(30), fatal.raised()).await.unwrap();
        assert!(reason.contains("checkpoint") && reason.contains("panicked"), "{reason}");
        assert!(fatal.check().is_err(), "nothing more is applied");
        tokio::time::timeout(Duration::from_secs(30), thread.end()).await.unwrap();
    }
}
