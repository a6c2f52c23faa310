//! Adapts the state machine to openraft: applies entries, and pins snapshots.
//!
//! - All ready entries are applied together and become visible at once, before their writers get a response.
//! - An entry that may take long is applied on a blocking thread, so that heartbeats and other requests continue.
//! - The leader pauses between applies while checkpoints or compaction lag (`throttle`).
//! - An entry that needs a corrupt value waits for its repair.
//! - A corrupt state skips entries until it is refilled.
//! - A snapshot is pinned between two applies, and written by `snapshot_builder` while writes continue.
//!
//! `access` publishes the applied state, and `replace` swaps in another state.

mod access;
mod replace;
mod snapshot_builder;

use std::io;
use std::pin::pin;
use std::sync::Arc;

use arc_swap::ArcSwap;
use futures::future::Either;
use futures::{Stream, TryStreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, RaftLogReader as _, RaftSnapshotBuilder as _};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::access::Publisher;
use self::snapshot_builder::{SnapshotBuilder, SnapshotGuard};
use super::membership::{as_openraft, decode_membership, encode_membership};
use crate::raft::early_commit::outcomes::{AwaitedOutcomes, Delivery};
use crate::raft::log_store::{DeferredReader, LogStore, Origins};
use crate::raft::types::{ApplyReply, Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use crate::replica::checkpoint::{CheckpointDisk, CheckpointThread};
use crate::replica::condition::{Condition, Event};
use crate::replica::fatal::Fatal;
use crate::replica::generations::{Generation, Generations, StartedMachine};
use crate::replica::integrity::Integrity;
use crate::replica::load::Loader;
use crate::replica::metrics::StateMetrics;
use crate::replica::snapshot_store::{SnapshotHandle, SnapshotStore};
use crate::replica::throttle::WriteThrottle;
use crate::state::command::Command;
use crate::state::{Applied, Batch, INLINE_COST_MAX, Outcome, StateConfig, StateMachine, StateReader, WriteBacklog};
use crate::storage::{self, CorruptValue, Engine};
use crate::types::LogPosition;
use crate::{clock, host};

pub use self::access::AppliedTo;
pub(in crate::raft) use self::access::StateAccess;

/// The entries that a replay applies together.
const REPLAY_ENTRIES: usize = 64;

/// With rows of this size, most keys of a replay need a page from the disk. [`READ_AHEAD_ENTRIES`] then load theirs in
/// parallel.
const READ_AHEAD_ROW_BYTES_MIN: u64 = if cfg!(test) { 64 * 1024 } else { 128 * 1024 * 1024 };

const READ_AHEAD_ENTRIES: usize = 8;

/// The handle of openraft's tasks.
pub(in crate::raft) type Raft = openraft::Raft<TypeConfig, StateStore>;

/// The single writer of the state.
pub(in crate::raft) struct StateStore {
    /// Shared only with the blocking thread that applies a costly entry. The store awaits that thread, so the lock is
    /// never contended.
    machine: Arc<Mutex<StateMachine>>,
    membership: StoredMembership,
    generation: Arc<Generation>,
    /// The snapshot that is still to be loaded, while the machine is a placeholder.
    postponed: Option<SnapshotHandle>,
    /// Whether entries were skipped, so that the machine is behind the applied position.
    has_skipped: bool,
    /// For openraft's test suite, which applies entries out of order.
    #[cfg(test)]
    pub(in crate::raft) allows_gaps: bool,
    /// Cancelled when the node stops.
    pub(in crate::raft) shutdown: CancellationToken,
    checkpoint: CheckpointThread,
    throttle: WriteThrottle,
    loader: Loader,
    origins: Arc<Origins>,
    /// Set if openraft passes placeholders instead of entries.
    pub(in crate::raft) deferred: Option<DeferredReader>,
    reader: Arc<ArcSwap<StateReader>>,
    publisher: Publisher,
    snapshots: Arc<SnapshotStore>,
    integrity: Integrity,
    outcomes: AwaitedOutcomes,
    metrics: StateMetrics,
    fatal: Fatal,
}

impl StateStore {
    pub(in crate::raft) fn new(
        started: StartedMachine,
        generations: Generations,
        origins: Arc<Origins>,
        config: StateConfig,
        snapshots: Arc<SnapshotStore>,
        metrics: StateMetrics,
        fatal: Fatal,
    ) -> io::Result<(Self, StateAccess)> {
        let StartedMachine { machine, generation } = started;
        generations.remove_others(&generation);
        let membership = decode_membership(&machine.applied().membership).map_err(io::Error::other)?;
        let reader = Arc::new(ArcSwap::from_pointee(machine.reader()));
        let publisher = Publisher::new(machine.applied());
        let integrity = Integrity::default();
        integrity.note_applied(machine.applied());
        generation.report_to(&integrity);
        if generation.is_new {
            integrity.step(Event::RebuiltAtStartup);
        }
        let checkpoint = spawn_checkpoint_thread(&machine, &generation, &snapshots, metrics.clone(), fatal.clone())?;
        let access = StateAccess::new(&publisher, reader.clone(), snapshots.clone(), integrity.clone());
        let store = Self {
            machine: Arc::new(Mutex::new(machine)),
            membership,
            generation,
            postponed: None,
            has_skipped: false,
            #[cfg(test)]
            allows_gaps: false,
            shutdown: CancellationToken::new(),
            checkpoint,
            throttle: WriteThrottle::default(),
            loader: Loader { generations, config },
            origins,
            deferred: None,
            reader,
            publisher,
            snapshots,
            integrity,
            outcomes: access.outcomes.clone(),
            metrics,
            fatal,
        };
        Ok((store.postpone_load()?, access))
    }

    /// `spent` is the cost of the entries that this task has applied since it last yielded.
    async fn apply_entry(&mut self, entry: &Entry, spent: &mut usize) -> io::Result<ApplyReply> {
        let position = LogPosition::from(entry.log_id);
        self.assert_is_next(position);
        match &entry.payload {
            EntryPayload::Blank => self.machine.lock().apply_blank(position),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                self.machine.lock().apply_membership(position, encode_membership(&self.membership));
            }
            EntryPayload::Normal(batch) => return self.apply_batch(position, batch, spent).await.map(ApplyReply),
        }
        Ok(ApplyReply::default())
    }

    /// A skipped or repeated entry would make this replica differ. openraft checks the order only in debug builds.
    fn assert_is_next(&self, position: LogPosition) {
        #[cfg(test)]
        if self.allows_gaps {
            return;
        }
        let next = self.machine.lock().applied().position.map_or(0, |last| last.index.next().get());
        assert!(position.index.get() == next, "can't apply entry {position}: the state needs index {next} next");
    }

    async fn apply_batch(
        &mut self,
        position: LogPosition,
        batch: &Batch,
        spent: &mut usize,
    ) -> io::Result<Vec<Outcome>> {
        let (commands, origins) = batch.decode_logged(self.origins.take(position)).map_err(io::Error::other)?;
        self.metrics.commands_per_entry.observe(commands.len() as f64);
        self.metrics.commands.inc_by(commands.len() as u64);
        let cost: usize = commands.iter().map(Command::cost).sum();
        if cost > INLINE_COST_MAX || self.generation.may_stall() {
            *spent = 0;
            let machine = Arc::clone(&self.machine);
            let applying = host::blocking(move || {
                let mut machine = machine.lock();
                let outcomes = machine.apply_logged(position, &commands, origins);
                machine.checkpointer().wake_for_sweep();
                outcomes
            });
            return applying.await?.map_err(io::Error::other);
        }
        // For plain writes, switching threads would cost more than applying them.
        *spent += cost;
        if *spent > INLINE_COST_MAX {
            *spent = cost;
            tokio::task::yield_now().await;
        }
        self.machine.lock().apply_logged(position, &commands, origins).map_err(io::Error::other)
    }

    fn has_capacity(&self) -> bool {
        self.machine.lock().has_capacity()
    }

    /// Waits as long as the throttle demands, and returns the backlog after that.
    async fn pause_for_backlog(&mut self) -> WriteBacklog {
        let reader = self.reader.load_full();
        let waited = self.throttle.wait(|| reader.write_backlog()).await;
        self.metrics.throttled_seconds.inc_by(waited.as_secs_f64());
        reader.write_backlog()
    }

    fn fail(&self, error: &io::Error) {
        // Only a shutdown ends the wait for a repair with this error.
        if corrupt_value(error).is_some() {
            return;
        }
        self.fatal.raise(&format!("applying the log failed: {error}"));
    }

    /// Returns whether all entries were applied. Only a replay stops early.
    async fn apply_all<S>(&mut self, mut entries: S, is_replay: bool) -> io::Result<bool>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        let backlog = self.pause_for_backlog().await;
        let started = clock::now();
        let mut replies = Vec::new();
        let mut deliveries = Vec::new();
        let mut count = 0_u32;
        let mut spent = 0;
        while let Some((entry, responder)) = entries.try_next().await? {
            while !self.has_capacity() && !self.integrity.is_broken() {
                // A checkpoint writes only published records.
                let applied = self.machine.lock().publish();
                if is_replay && self.snapshots.disk.is_checkpoint_waiting() {
                    self.notify_subscribers(&applied);
                    return Ok(false);
                }
                self.wait_for_checkpoint().await?;
            }
            let log_id = entry.log_id;
            let reply = loop {
                let result = self.apply_unless_broken(&entry, &mut spent).await;
                let Some(corrupt) = result.as_ref().err().and_then(corrupt_value) else { break result? };
                let applied = self.machine.lock().publish();
                self.notify_subscribers(&applied);
                respond(std::mem::take(&mut replies), std::mem::take(&mut deliveries));
                if is_replay {
                    return Ok(false);
                }
                tracing::warn!(entry = %log_id, "applying the log waits for the repair of a value");
                if !self.generation.corrupt_values.wait_for_repair(corrupt.owner).await {
                    break result?;
                }
            };
            let Some(reply) = reply else {
                self.skip(&entry, responder);
                continue;
            };
            self.integrity.note_applied(self.machine.lock().applied());
            count += 1;
            if let Some(responder) = responder {
                replies.push((responder, reply));
            } else {
                self.outcomes.claim(log_id, &reply.0, &mut deliveries);
            }
        }
        if !self.has_skipped {
            let applied = self.machine.lock().publish();
            self.notify_subscribers(&applied);
        }
        // Only the leader has replies to send.
        if !replies.is_empty() {
            self.throttle.charge(backlog, self.reader.load().write_backlog(), started.elapsed());
        }
        respond(replies, deliveries);
        self.metrics.entries_per_apply.observe(f64::from(count));
        self.metrics.apply_seconds.observe(started.elapsed().as_secs_f64());
        Ok(true)
    }

    fn notify_subscribers(&self, applied: &Applied) {
        self.metrics.writes.note(self.reader.load().take_write_counts());
        self.publisher.publish(applied);
    }

    /// Checkpoints all applied entries to the engine.
    #[cfg(test)]
    pub(in crate::raft) async fn checkpoint_now(&self) {
        // The first one may have started before the last entry was applied.
        self.checkpoint.wait_for_checkpoint().await;
        self.checkpoint.wait_for_checkpoint().await;
    }

    /// Writes a checkpoint, and runs compaction until no work is left.
    #[cfg(test)]
    pub(in crate::raft) fn settle(&self) {
        let checkpointer = self.machine.lock().checkpointer();
        checkpointer.run().unwrap();
        // Idle twice in a row, because each step waits for the background thread's current step, which may create more
        // work.
        let mut idle = 0;
        while idle < 2 {
            checkpointer.compact().unwrap();
            idle = if checkpointer.poll_work() == Some(None) { idle + 1 } else { 0 };
        }
    }

    #[cfg(test)]
    pub(in crate::raft) fn size_on_disk(&self) -> u64 {
        self.generation.size_on_disk().unwrap()
    }

    /// Releases the engine, so that it can be opened again.
    #[cfg(test)]
    pub(in crate::raft) async fn close(self) {
        self.checkpoint.end().await;
    }

    /// The newest snapshot that is not known to be corrupt. If the only one is corrupt, a new one is taken.
    async fn valid_snapshot(&mut self) -> io::Result<Option<SnapshotHandle>> {
        let newest = self.snapshots.newest();
        if newest.is_some() || !self.snapshots.any_corrupt() || self.integrity.is_out_of_service() {
            // openraft stops if it gets none. A corrupt one is never sent.
            return Ok(newest.or_else(|| self.snapshots.all_with_corrupt().into_iter().next()));
        }
        let mut builder = self.get_snapshot_builder().await;
        Ok(Some(builder.build_snapshot().await?.snapshot))
    }

    /// Returns `None` if the state is broken, or this entry has found it corrupt.
    ///
    /// Keeps a member voting whose state store is too corrupt to apply entries or to write checkpoints.
    ///
    /// The replica is then out of service, and only the applied position advances. The refill (`node::verify`) replays
    /// the skipped entries from the log into the new state. They can't be purged before, because a broken state takes
    /// no snapshot.
    async fn apply_unless_broken(&mut self, entry: &Entry, spent: &mut usize) -> io::Result<Option<ApplyReply>> {
        if self.integrity.is_broken() {
            return Ok(None);
        }
        self.apply_entry(entry, spent).await.map(Some).or_else(|error| {
            let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
            if cause.is_some_and(|cause| self.generation.report_failure(cause)) { Ok(None) } else { Err(error) }
        })
    }

    /// Passes over an entry. Its writers get no outcomes, which they report as unknown.
    fn skip(&mut self, entry: &Entry, responder: Option<ApplyResponder<TypeConfig>>) {
        if let EntryPayload::Membership(membership) = &entry.payload {
            self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
        }
        self.has_skipped = true;
        self.publisher.applied.send_modify(|applied| applied.position = Some(entry.log_id.into()));
        responder.into_iter().for_each(|responder| responder.send(ApplyReply::default()));
    }

    /// Waits for the next checkpoint, or until there will be none.
    async fn wait_for_checkpoint(&self) -> io::Result<()> {
        tokio::select! {
            biased;
            () = self.checkpoint.wait_for_checkpoint() => {}
            () = self.integrity.wait_for(Condition::is_broken) => {}
        }
        self.fatal.check()
    }

    /// Applies the committed log at startup. Returns `false` if it stopped early, because disk space is lacking or a
    /// value is corrupt. openraft's own replay would wait, and the member could neither vote nor reach the others
    /// meanwhile.
    pub(in crate::raft) async fn replay(&mut self, log: &mut LogStore) -> io::Result<bool> {
        if self.postponed.is_some() {
            return Ok(false);
        }
        let next = |position: Option<LogPosition>| position.map_or(0, |position| position.index.next().get());
        let from = next(self.publisher.applied.borrow().position);
        let to = next(log.committed());
        let reader = self.reader.load_full();
        let started = clock::now();
        let is_large = reader.row_bytes().is_ok_and(|bytes| bytes >= READ_AHEAD_ROW_BYTES_MIN);
        for first in (from..to).step_by(REPLAY_ENTRIES) {
            // If the log has a gap, leave it to openraft to report.
            if first != next(self.publisher.applied.borrow().position) || first < next(log.purged()) {
                break;
            }
            let entries = log.entries_stream(first..to.min(first + REPLAY_ENTRIES as u64)).await;
            let reader = is_large.then(|| Arc::clone(&reader));
            let entries = entries.map_ok(move |entry| read_ahead(reader.clone(), entry));
            let entries = pin!(entries.try_buffered(READ_AHEAD_ENTRIES).map_ok(|entry| (entry, None)));
            if !self.apply_all(entries, true).await.inspect_err(|error| self.fail(error))? {
                return Ok(false);
            }
        }
        tracing::debug!(
            entries = to.saturating_sub(from),
            seconds = started.elapsed().as_secs_f64(),
            "replayed the log"
        );
        Ok(true)
    }
}

fn respond(replies: Vec<(ApplyResponder<TypeConfig>, ApplyReply)>, deliveries: Vec<Delivery>) {
    for (responder, reply) in replies {
        responder.send(reply);
    }
    deliveries.into_iter().for_each(Delivery::send);
}

fn corrupt_value(error: &io::Error) -> Option<CorruptValue> {
    error.get_ref()?.downcast_ref::<storage::Error>()?.corrupt_value()
}

impl RaftStateMachine<TypeConfig> for StateStore {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let position = match &self.postponed {
            Some(snapshot) => snapshot.meta().position,
            None => self.publisher.applied.borrow().position,
        };
        Ok((position.map(Into::into), self.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        self.load_postponed().await?;
        let entries = match &self.deferred {
            Some(log) => Either::Left(log.resolve(entries.try_collect().await.inspect_err(|error| self.fail(error))?)),
            None => Either::Right(entries),
        };
        self.apply_all(entries, false).await.map(drop).inspect_err(|error| self.fail(error))
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        // Only startup forces a snapshot, and waits for it.
        if force {
            return Some(self.get_snapshot_builder().await);
        }
        if self.integrity.condition().needs_new_state() {
            return None;
        }
        let integrity = self.integrity.clone();
        let replacements = self.integrity.replacements();
        let guard = SnapshotGuard { integrity, replacements, applied: self.publisher.applied.subscribe() };
        Some(SnapshotBuilder { guard: Some(guard), ..self.get_snapshot_builder().await })
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.checkpoint.request();
        SnapshotBuilder {
            pinned: Some(self.machine.lock().pin()),
            guard: None,
            corrupt_values: self.generation.corrupt_values.clone(),
            reader: self.reader.clone(),
            snapshots: self.snapshots.clone(),
            metrics: self.metrics.clone(),
        }
    }

    async fn install_snapshot(&mut self, _meta: &SnapshotMeta, snapshot: SnapshotHandle) -> Result<(), io::Error> {
        self.metrics.snapshot_installing.set(1);
        let result = self.install(snapshot).await;
        self.metrics.snapshot_installing.set(0);
        result.inspect_err(|error| self.fatal.raise(&format!("installing a snapshot failed: {error}")))
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<SnapshotHandle>>, io::Error> {
        self.valid_snapshot().await?.map(as_openraft).transpose()
    }
}

/// Starts the checkpoint thread of a state. Corruption that it finds starts a refill.
fn spawn_checkpoint_thread(
    machine: &StateMachine,
    generation: &Arc<Generation>,
    snapshots: &SnapshotStore,
    metrics: StateMetrics,
    fatal: Fatal,
) -> io::Result<CheckpointThread> {
    let generation = Arc::clone(generation);
    let disk = CheckpointDisk { folder: generation.path.clone(), gauge: snapshots.disk.clone() };
    CheckpointThread::spawn(machine.checkpointer(), disk, metrics, fatal, move |error| generation.report_failure(error))
}

/// Returns an entry once `reader`, if there is one, has cached what applying it looks up.
async fn read_ahead(reader: Option<Arc<StateReader>>, entry: Entry) -> io::Result<Entry> {
    if let (Some(reader), EntryPayload::Normal(batch)) = (reader, &entry.payload) {
        let batch = batch.clone();
        host::blocking(move || reader.read_ahead_for(&batch)).await?;
    }
    Ok(entry)
}
