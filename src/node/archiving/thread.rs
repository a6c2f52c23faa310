//! The archiver threads of this node, one per backup target.
//!
//! Each has its own runtime and runs at low priority, as do the threads on which it compresses. Requests and consensus
//! never wait for archiving. One target never waits for another, even if a network mount hangs and blocks one thread
//! after another.
//!
//! The threads end when the node stops. Unfinished uploads are then aborted, if the store responds in time.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::sync::{Semaphore, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::context::ArchiverContext;
use super::source::RaftSource;
use super::target::{self, BackupTarget, StoreAccess};
use super::{audit, drills, windows};
use crate::backup::archiver::{Archiver, PAUSE_MAX};
use crate::backup::maintain::maintenance::Maintainer;
use crate::backup::store::repository::Repository;
use crate::host::tasks::{Supervisor, Tasks};
use crate::raft::lower_thread_priority;
use crate::{host, latest_value};

/// How long an unresponsive store may delay shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause before a store that can't be set up is tried again.
const SETUP_PAUSE: Duration = Duration::from_secs(2);

/// How long an idle blocking thread stays. Tokio wakes idle threads in turn, so with its default of 10 s, the steady
/// uploads keep every thread of a burst alive, and each thread keeps its own heap. A limit on the threads could
/// deadlock instead, because merges and uploads block on other blocking tasks.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_millis(100);

/// The current list of backup targets.
pub(super) type TargetList = latest_value::Receiver<Arc<Vec<Arc<BackupTarget>>>>;

/// Archives to each target while it is in the list, until `tasks` stop. Returns once the threads have ended.
pub(super) async fn run(source: RaftSource, context: ArchiverContext, mut targets: TargetList, tasks: Tasks) {
    let stopping = tasks.stopping().child_token();
    // After a panic, the next run starts its own threads.
    let _stop_threads = stopping.clone().drop_guard();
    let left = drills::folder(&context);
    // An interrupted drill may have left a full snapshot on a slow disk.
    let _ = host::blocking(move || drills::clear(&left)).await;
    let drill_slot = Arc::new(Semaphore::new(1));
    let mut running: Vec<(Arc<BackupTarget>, CancellationToken)> = Vec::new();
    let mut threads = FuturesUnordered::new();
    while !stopping.is_cancelled() {
        let wanted = Arc::clone(&targets.borrow_and_update());
        running.retain(|(target, stop)| {
            let stays = wanted.iter().any(|other| Arc::ptr_eq(target, other));
            if !stays {
                tracing::info!(
                    backup = target.settings.name,
                    "stopped archiving to a removed or changed backup target"
                );
                stop.cancel();
            }
            stays
        });
        for target in wanted.iter() {
            if !running.iter().any(|(other, _)| Arc::ptr_eq(target, other)) {
                let stop = stopping.child_token();
                running.push((Arc::clone(target), stop.clone()));
                let work = TargetThread {
                    target: Arc::clone(target),
                    context: context.clone(),
                    drill_slot: Arc::clone(&drill_slot),
                    supervisor: tasks.supervisor().clone(),
                };
                threads.extend(work.start(source.clone(), stop));
            }
        }
        loop {
            tokio::select! {
                biased;
                () = stopping.cancelled() => break,
                changed = targets.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => stopping.cancelled().await,
                },
                Some(_) = threads.next(), if !threads.is_empty() => {}
            }
        }
    }
    while threads.next().await.is_some() {}
}

/// The inputs of one backup target's archiver thread.
struct TargetThread {
    target: Arc<BackupTarget>,
    context: ArchiverContext,
    /// Shared by all targets, so that only one drill runs at a time.
    drill_slot: Arc<Semaphore>,
    supervisor: Supervisor,
}

impl TargetThread {
    /// Starts the thread. The returned receiver closes when the thread ends.
    fn start(self, source: RaftSource, stop: CancellationToken) -> Option<oneshot::Receiver<()>> {
        let (ended, end) = oneshot::channel::<()>();
        if host::is_simulated() {
            host::spawn_simulated_thread(Box::new(move || {
                Box::pin(async move {
                    let _ended = ended;
                    self.archive_until(&Arc::new(source), &stop).await;
                })
            }));
            return Some(end);
        }
        let thread = std::thread::Builder::new().name("archiver".into()).spawn(move || {
            lower_thread_priority();
            // Dropped at the end of the thread, whatever ends it.
            let _ended = ended;
            self.on_thread(&Arc::new(source), &stop);
        });
        match thread {
            Ok(_) => Some(end),
            Err(error) => {
                tracing::error!(%error, "cannot start the archiver thread; nothing is archived to its target");
                None
            }
        }
    }

    fn on_thread(&self, source: &Arc<RaftSource>, stop: &CancellationToken) {
        let runtime = match new_runtime() {
            Ok(runtime) => runtime,
            Err(error) => {
                return tracing::error!(%error, "cannot start the archiver runtime; nothing is archived to its target");
            }
        };
        runtime.block_on(self.archive_until(source, stop));
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    }

    async fn archive_until(&self, source: &Arc<RaftSource>, stop: &CancellationToken) {
        let aborts = TaskTracker::new();
        let task = format!("backup {}", self.target.settings.name);
        let attempt = || Box::pin(archive(&self.target, &self.context, source, &self.drill_slot, &aborts));
        let archiving = async { while self.supervisor.must_restart(&task, stop, attempt()).await {} };
        stop.run_until_cancelled(archiving).await;
        aborts.close();
        // An upload that is not aborted in time stays in the store, as after a crash.
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, aborts.wait()).await;
    }
}

fn new_runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().thread_keep_alive(IDLE_THREAD_LIFETIME).build()
}

/// Archives to one target.
async fn archive(
    target: &BackupTarget,
    context: &ArchiverContext,
    source: &Arc<RaftSource>,
    drill_slot: &Arc<Semaphore>,
    aborts: &TaskTracker,
) {
    loop {
        let Ok((repository, access)) = set_up(target, context).await.inspect_err(|error| {
            if target.open_error().as_ref() != Some(error) {
                tracing::warn!(backup = target.settings.name, error, "cannot open the backup target; retrying");
            }
            target.set_open_error(Some(error.clone()));
        }) else {
            tokio::time::sleep(SETUP_PAUSE.min(PAUSE_MAX)).await;
            continue;
        };
        let repository = repository.tracked(aborts.clone()).with_buffer_bytes(context.buffer_bytes);
        target.set_opened();
        let settings = target.settings.clone();
        let handle = Arc::clone(&target.handle);
        let maintainer = Maintainer {
            cluster: context.cluster,
            author: context.name.clone(),
            care: settings.care.clone(),
            repository: repository.clone(),
            scratch: context.scratch.join(&settings.name),
            health: target.health.clone(),
        };
        let archiver = Archiver::new(
            context.cluster,
            context.name.clone(),
            settings,
            repository.clone(),
            Arc::clone(source),
            handle,
        )
        .recording_rollback_in(context.scratch.parent());
        let active: latest_value::Receiver<bool> = target.active.subscribe();
        tokio::select! {
            biased;
            () = archiver.run(active.clone()) => return,
            () = maintainer.run(active.clone()) => return,
            () = drills::run(target, context, active, drill_slot, &repository) => return,
            () = audit::run(context, target, &repository) => return,
            () = windows::serve(target, context.cluster, &repository, &access.options) => return,
            () = context.directories.until_changed(&repository) => {
                tracing::info!(backup = target.settings.name, "the backup directory or its record changed; reopening it");
            }
            () = target::renewed(target, &access) => {
                tracing::info!(backup = target.settings.name, "credentials of the backup target changed; reopening it");
            }
        }
        target.handle.interrupt();
    }
}

/// Opens the store with its current credentials.
async fn set_up(target: &BackupTarget, context: &ArchiverContext) -> Result<(Repository, StoreAccess), String> {
    let access = target::store_access(&target.settings).await?;
    let repository = target::open(&context.stores, &target.settings, access.options.clone()).await?;
    let repository = context.directories.admit(repository, &target.handle).await?;
    if let Some(warning) = &access.expiry_warning {
        tracing::warn!(backup = target.settings.name, "{warning}");
    }
    Ok((repository, access))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn the_threads_of_a_burst_exit_while_uploads_continue() {
        const BURST: usize = 32;
        thread_local! {
            static UNTIL_EXIT: Cell<Option<Arc<Barrier>>> = const { Cell::new(None) };
        }
        let all_running = Arc::new(Barrier::new(BURST));
        new_runtime().unwrap().block_on(async {
            let burst = (0..BURST).map(|_| {
                let all_running = Arc::clone(&all_running);
                tokio::task::spawn_blocking(move || {
                    all_running.wait();
                    UNTIL_EXIT.set(Some(all_running));
                })
            });
            futures::future::try_join_all(burst).await.unwrap();
            let uploads = async {
                while Arc::strong_count(&all_running) > BURST / 2 {
                    tokio::task::spawn_blocking(|| ()).await.unwrap();
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            };
            tokio::time::timeout(Duration::from_mins(1), uploads).await.expect("the idle threads do not exit");
        });
    }
}
