//! History compaction: on request, and automatically by the leader according to the retention setting.
//!
//! Automatic compaction keeps history younger than [`RETENTION_MIN`], so that paged listings can finish. With the
//! default, [`History::Share`], a small store keeps every revision, and history never fills a disk.
//!
//! Streamed listings pin their view, and only a requested compaction ends them. The log does not record who started a
//! compaction, so the node that receives the request notifies the members that it can reach.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;

use super::read::barrier_error;
use super::submit::Submitter;
use crate::clock::{self, Instant};
use crate::host;
use crate::host::tasks::Task;
use crate::node::cluster::format_level::FormatLevel;
use crate::node::context::Context;
use crate::node::peer_call::MessageType;
use crate::node::request::{ReadError, WriteError};
use crate::state::command::Operation;
use crate::state::{Applied, Level, Mirror, Rejection};
use crate::transport::Channel;
use crate::types::{ClusterId, Revision, WallTime};

/// The time allowed for a paged listing, whose cursor may be sent to any node.
const RETENTION_MIN: Duration = Duration::from_mins(10);

/// How often the leader checks whether to compact.
const INTERVAL: Duration = Duration::from_secs(60);

/// The timeout of an automatic compaction.
const TIMEOUT: Duration = Duration::from_secs(10);

/// With [`History::Share`], history may take 1/N of the disk.
const DISK_PART: u64 = 10;

/// How much history automatic compaction keeps (`--history`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum History {
    /// Changes up to a tenth of the size of the disk. Changes written before format level 2 count as zero bytes.
    #[default]
    Share,
    /// All history: there is no automatic compaction.
    All,
    /// The versions that were current within this time.
    Age(Duration),
    /// This many revisions.
    Revisions(u64),
    /// This many bytes of changes.
    Bytes(u64),
}

/// The inputs that decide how far to compact.
struct RetentionInput<'a> {
    applied: &'a Applied,
    /// The current time, on the clock that timestamps the changes.
    now: WallTime,
    /// The size of the disk, if known.
    disk_bytes: Option<u64>,
}

impl RetentionInput<'_> {
    fn revision_before(&self, age: Duration) -> Option<Revision> {
        let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        self.applied.timeline.revision_at(WallTime::new(self.now.get().saturating_sub(age)), self.applied.revision)
    }
}

/// Returns how many bytes of history to keep for a sync that has not consumed them yet; `None` to keep none for it.
pub type MirrorRetention = fn(&Mirror) -> Option<u64>;

impl History {
    /// The revision to compact to, if it is later than the current compaction revision.
    fn compact_to(self, input: &RetentionInput<'_>, held: MirrorRetention) -> Option<Revision> {
        let newest = input.applied.revision;
        let timeline = &input.applied.timeline;
        let wanted = match self {
            Self::All => None,
            Self::Share => timeline.revision_within(input.disk_bytes? / DISK_PART),
            Self::Bytes(bytes) => timeline.revision_within(bytes),
            Self::Age(age) => input.revision_before(age),
            Self::Revisions(count) => Some(Revision::new(newest.get().saturating_sub(count))),
        };
        let kept = input.applied.mirrors.iter().filter_map(|(_, mirror)| {
            let within = timeline.revision_within(held(mirror)?).unwrap_or_default();
            Some(within.max(mirror.progress.revision))
        });
        let compact_to = kept.fold(wanted?.min(input.revision_before(RETENTION_MIN)?), Revision::min);
        (compact_to > input.applied.compacted).then_some(compact_to)
    }
}

/// The revision of the latest requested compaction that this process has heard of.
#[derive(Default)]
pub(in crate::node) struct ManualCompaction(AtomicU64);

impl ManualCompaction {
    /// The notice of a requested compaction. Cluster (8) and revision (8) follow the header, little-endian.
    fn notice(cluster: ClusterId, revision: u64) -> Bytes {
        [&MessageType::Compacted.header()[..], &cluster.get().to_le_bytes(), &revision.to_le_bytes()].concat().into()
    }

    /// Records a notice from another member and echoes it. Returns `None` if it is malformed or for another cluster.
    pub(in crate::node) fn handle(&self, cluster: ClusterId, notice: Bytes) -> Option<Bytes> {
        let revision = u64::from_le_bytes(*notice.last_chunk::<8>()?);
        if notice != Self::notice(cluster, revision) {
            return None;
        }
        self.0.fetch_max(revision, Ordering::Relaxed);
        Some(notice)
    }
}

/// Compacts the history, on request and automatically.
pub(in crate::node) struct Compactor {
    context: Arc<Context>,
    level: Arc<FormatLevel>,
    manual: Arc<ManualCompaction>,
}

impl Compactor {
    pub(in crate::node) fn new(context: Arc<Context>, level: Arc<FormatLevel>, manual: Arc<ManualCompaction>) -> Self {
        Self { context, level, manual }
    }

    /// Fails once a requested compaction has passed the revision of a pinned view.
    pub(in crate::node) fn check_pinned(&self, requested: Revision) -> Result<(), ReadError> {
        let oldest = self.context.raft().map_err(ReadError::NotReady)?.reader().applied().compacted;
        let manual = Revision::new(self.manual.0.load(Ordering::Relaxed));
        if requested < oldest.min(manual) { Err(ReadError::Compacted { requested, oldest }) } else { Ok(()) }
    }

    /// Compacts the history below a revision, notifies the other members, and returns the oldest revision.
    pub(in crate::node) async fn compact(
        &self,
        submitter: &Submitter,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Revision, WriteError> {
        match self.compact_once(submitter, revision, deadline).await {
            Err(WriteError::Rejected(Rejection::Compacted { oldest, .. })) => Ok(oldest),
            outcome => outcome,
        }
    }

    /// Like [`Self::compact`], but a revision that is already compacted is [`Rejection::Compacted`].
    pub(in crate::node) async fn compact_once(
        &self,
        submitter: &Submitter,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Revision, WriteError> {
        let outcome = self.propose(submitter, revision, deadline).await;
        // Even if the revision was already compacted automatically, the request ends the streamed listings below it.
        if matches!(outcome, Ok(_) | Err(WriteError::Rejected(Rejection::Compacted { .. }))) {
            self.announce(revision, deadline).await;
        }
        outcome
    }

    async fn announce(&self, revision: Revision, deadline: Instant) {
        self.manual.0.fetch_max(revision.get(), Ordering::Relaxed);
        // Below this level a member may not understand the notice.
        if self.level.require(Level::COMPACTION).is_ok()
            && let (Some(raft), Some(identity)) = (self.context.started(), self.context.local.identity())
        {
            let notice = ManualCompaction::notice(identity.cluster, revision.get());
            let deadline = deadline.min(clock::now() + self.context.timers.election_min);
            let mut others = raft.roster().members;
            others.remove(&raft.id());
            let calls = others.values().map(|member| {
                self.context.transport.call(&member.peer_addr, Channel::Control, notice.clone(), deadline)
            });
            join_all(calls).await;
        }
    }

    async fn propose(
        &self,
        submitter: &Submitter,
        revision: Revision,
        deadline: Instant,
    ) -> Result<Revision, WriteError> {
        let raft = self.context.raft().map_err(WriteError::NotReady)?;
        let applied = raft.reader().applied();
        if revision <= applied.compacted {
            return match applied.compacted {
                Revision::ZERO => Ok(Revision::ZERO),
                oldest => Err(Rejection::Compacted { requested: revision, oldest }.into()),
            };
        }
        if applied.level < Level::COMPACTION {
            // Reject a future revision before the format level is raised.
            raft.read_barrier(deadline).await.map_err(|error| WriteError::before(barrier_error(error)))?;
            let newest = raft.reader().applied().revision;
            if revision > newest {
                return Err(Rejection::NotWritten { requested: revision, newest }.into());
            }
            self.level.raise(submitter, Level::COMPACTION, deadline).await?;
        }
        submitter.command(Operation::Compact(revision), deadline).await?;
        // Another compaction may have gone further. If the barrier fails, the requested revision is a lower bound.
        let _ = raft.read_barrier(deadline).await;
        Ok(raft.reader().applied().compacted.max(revision))
    }

    /// Spawns the task that compacts the history while this node is the leader.
    pub(in crate::node) fn spawn_auto_compaction(
        self: &Arc<Self>,
        submitter: Submitter,
        history: History,
        held: MirrorRetention,
        data_dir: PathBuf,
    ) {
        let Some(raft) = self.context.started().cloned() else { return };
        let inputs = (Arc::clone(self), raft, submitter, data_dir);
        let work = Task::restarting("compaction", inputs, move |(compactor, raft, submitter, data_dir)| async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                let applied = raft.reader().applied();
                if !raft.leads() || applied.level < Level::COMPACTION {
                    continue;
                }
                // Some file systems report a size of zero.
                let disk_bytes = host::disk_space(&data_dir).map(|disk| disk.size).filter(|size| *size > 0);
                let input = RetentionInput { applied: &applied, now: raft.clocks().stamp(), disk_bytes };
                let Some(revision) = history.compact_to(&input, held) else { continue };
                match compactor.propose(&submitter, revision, clock::now() + TIMEOUT).await {
                    Ok(oldest) => tracing::debug!(revision = oldest.get(), "history compacted"),
                    Err(error) => tracing::debug!(%error, "automatic compaction failed"),
                }
            }
        });
        self.context.tasks.spawn_until_stopped(work);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::state::command::Command;
    use crate::state::{MirrorChange, Principal, StateConfig, StateMachine, Txn, TxnOp};
    use crate::storage::MemoryEngine;
    use crate::types::{Key, LeaseId, LogIndex, LogPosition, NodeId, Term};

    const MINUTE: u64 = 60_000;
    /// The minute in which a feed is declared. The feed never makes progress.
    const FEED_AT: u64 = 21;

    /// A state with a revision of 1,000 bytes each minute, from minute 1 on.
    fn written(minutes: u64) -> Applied {
        let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        let mut index = 0;
        let mut apply = |minute: u64, operation| {
            let proposed_at = WallTime::new(minute * MINUTE);
            let command = Command { proposed_at, principal: Principal::System, request: None, operation };
            let position = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) };
            machine.apply_entry(position, &[command]).unwrap()[0].clone().unwrap();
            index += 1;
        };
        apply(0, Operation::Raise(Level::NEWEST));
        for minute in 1..=minutes {
            if minute == FEED_AT {
                let name = "f".to_owned();
                let declaration = Bytes::new();
                let feed =
                    MirrorChange::Add { name, declaration, prefixes: Vec::new(), is_paused: false, overwrites: false };
                apply(minute, Operation::Mirror(feed));
            }
            let put = TxnOp::Put { key: Key::new("k").unwrap(), value: vec![b'x'; 999].into(), lease: LeaseId::ZERO };
            apply(minute, Operation::Txn(Txn { success: vec![put], ..Txn::default() }));
        }
        machine.applied().clone()
    }

    #[test]
    fn the_manual_compaction_notice_has_a_stable_encoding_and_is_acknowledged_only_in_its_cluster() {
        let notice = ManualCompaction::notice(ClusterId::new(7), 300);
        assert_eq!(&notice[..], b"\xF6\x01\x07\0\0\0\0\0\0\0\x2C\x01\0\0\0\0\0\0");
        let echo = |cluster| ManualCompaction::default().handle(ClusterId::new(cluster), notice.clone());
        assert_eq!([7, 8].map(echo), [Some(notice), None]);
    }

    #[test]
    fn the_retention_setting_applies_and_the_last_ten_minutes_are_always_kept() {
        let applied = written(100);
        let input = |disk_bytes| RetentionInput { applied: &applied, now: WallTime::new(100 * MINUTE), disk_bytes };
        let compact_to = |history: History| history.compact_to(&input(None), |_| None).map(Revision::get);
        assert_eq!(compact_to(History::All), None);
        assert_eq!(compact_to(History::Share), None);
        assert_eq!(compact_to(History::Age(Duration::from_hours(1))), Some(40));
        assert_eq!(compact_to(History::Age(Duration::from_mins(200))), None);
        assert_eq!(compact_to(History::Revisions(30)), Some(70));
        assert_eq!(compact_to(History::Revisions(1_000)), None);
        assert_eq!(compact_to(History::Bytes(20_000)), Some(80));
        assert_eq!(compact_to(History::Bytes(1 << 30)), None);
        for most in [History::Revisions(1), History::Bytes(1), History::Age(Duration::from_secs(1))] {
            assert_eq!(compact_to(most), Some(90), "{most:?}");
        }
        // A tenth of the disk.
        assert_eq!(History::Share.compact_to(&input(Some(500_000)), |_| None), Some(Revision::new(50)));
        assert_eq!(History::Share.compact_to(&input(Some(2_000_000)), |_| None), None);
    }

    #[test]
    fn history_is_kept_for_a_lagging_feed_up_to_its_limit() {
        let applied = written(100);
        let input = RetentionInput { applied: &applied, now: WallTime::new(100 * MINUTE), disk_bytes: None };
        let compact_to = |held: MirrorRetention| History::Revisions(1).compact_to(&input, held).map(Revision::get);
        assert_eq!(compact_to(|_| None), Some(90));
        // Everything after the feed's position is kept, or only the newest 30,000 bytes of that.
        assert_eq!(compact_to(|_| Some(1 << 30)), Some(FEED_AT - 1));
        assert_eq!(compact_to(|_| Some(30_000)), Some(70));
        assert_eq!(compact_to(|_| Some(1_000)), Some(90));
    }
}
