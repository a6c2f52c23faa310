//! History compaction: on request, and automatically by the leader according to the retention setting.
//!
//! Automatic compaction keeps history younger than [`SETTLED`], so that paged listings can finish. With the default,
//! [`History::Share`], a small store keeps every revision, and history never fills a disk.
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
use crate::node::cluster::format_level::FormatLevel;
use crate::node::context::Context;
use crate::node::request::{ReadError, WriteError};
use crate::state::{Applied, Level, Mirror, Operation, Rejection};
use crate::transport::Channel;
use crate::types::{ClusterId, Revision, WallTime};

/// The first byte of the notice of a requested compaction. Format (1), cluster (8) and revision (8) follow, little-endian.
pub(in crate::node) const COMPACTED: u8 = 0xF6;

/// The format of that notice.
const VERSION: u8 = 1;

/// Listings in pages, whose cursors any node may get, are done after so long.
const SETTLED: Duration = Duration::from_secs(10 * 60);

/// How often the leader looks.
const INTERVAL: Duration = Duration::from_secs(60);

/// How long giving up may take that nobody waits for.
const TIMEOUT: Duration = Duration::from_secs(10);

/// With [`History::Share`] history may take this part of the disk, as a divisor.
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

/// What it is decided by.
struct RetentionInput<'a> {
    applied: &'a Applied,
    /// By the clock that changes are stamped with.
    now: WallTime,
    /// How large the disk is, where that is known.
    disk_bytes: Option<u64>,
}

impl RetentionInput<'_> {
    fn revision_before(&self, age: Duration) -> Option<Revision> {
        let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        self.applied.timeline.revision_at(WallTime::new(self.now.get().saturating_sub(age)), self.applied.revision)
    }
}

/// Tells how many bytes of history a mirror has kept for it that it does not have yet; `None` if it has none kept.
pub type MirrorRetention = fn(&Mirror) -> Option<u64>;

impl History {
    /// Where history is to begin, if that is later than now.
    fn begins(self, facts: &RetentionInput<'_>, held: MirrorRetention) -> Option<Revision> {
        let (newest, timeline) = (facts.applied.revision, &facts.applied.timeline);
        let wanted = match self {
            Self::All => None,
            Self::Share => timeline.revision_within(facts.disk_bytes? / DISK_PART),
            Self::Bytes(bytes) => timeline.revision_within(bytes),
            Self::Age(age) => facts.revision_before(age),
            Self::Revisions(count) => Some(Revision::new(newest.get().saturating_sub(count))),
        };
        let kept = facts.applied.mirrors.iter().filter_map(|(_, mirror)| {
            let within = timeline.revision_within(held(mirror)?).unwrap_or_default();
            Some(within.max(mirror.progress.revision))
        });
        let begins = kept.fold(wanted?.min(facts.revision_before(SETTLED)?), Revision::min);
        (begins > facts.applied.compacted).then_some(begins)
    }
}

/// The revision of the latest requested compaction that this process has heard of.
#[derive(Default)]
pub(in crate::node) struct ManualCompaction(AtomicU64);

impl ManualCompaction {
    fn notice(cluster: ClusterId, revision: u64) -> Bytes {
        [&[COMPACTED, VERSION][..], &cluster.get().to_le_bytes(), &revision.to_le_bytes()].concat().into()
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
        // Also after an automatic compaction to that revision, a request ends the streamed listings below it.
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
            // Refused before anything is changed.
            raft.read_barrier(deadline).await.map_err(|error| WriteError::before(barrier_error(error)))?;
            let newest = raft.reader().applied().revision;
            if revision > newest {
                return Err(Rejection::NotWritten { requested: revision, newest }.into());
            }
            self.level.raise(submitter, Level::COMPACTION, deadline).await?;
        }
        submitter.command(Operation::Compact(revision), deadline).await?;
        // It may have begun later already. Without an answer to this it is no earlier than was asked for.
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
        let compactor = Arc::clone(self);
        let work = async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                let applied = raft.reader().applied();
                if !raft.leads() || applied.level < Level::COMPACTION {
                    continue;
                }
                // Some file systems say that they have no size.
                let disk_bytes = host::disk_space(&data_dir).map(|disk| disk.size).filter(|size| *size > 0);
                let facts = RetentionInput { applied: &applied, now: raft.clocks().stamp(), disk_bytes };
                let Some(revision) = history.begins(&facts, held) else { continue };
                match compactor.propose(&submitter, revision, clock::now() + TIMEOUT).await {
                    Ok(oldest) => tracing::debug!(revision = oldest.get(), "history compacted"),
                    Err(error) => tracing::debug!(%error, "automatic compaction failed"),
                }
            }
        };
        self.context.tasks.spawn_until_stopped(work);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::state::{Command, MirrorChange, Principal, StateConfig, StateMachine, Txn, TxnOp};
    use crate::storage::MemoryEngine;
    use crate::types::{Key, LeaseId, LogIndex, LogPosition, NodeId, Term};

    const MINUTE: u64 = 60_000;
    /// In which minute a feed is declared, which nobody takes.
    const FEED_AT: u64 = 21;

    /// A state with a revision of 1,000 bytes each minute, from minute 1 on.
    fn written(minutes: u64) -> Applied {
        let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        let mut index = 0;
        let mut apply = |minute: u64, operation| {
            let proposed_at = WallTime::new(minute * MINUTE);
            let command = Command { proposed_at, principal: Principal::System, request: None, operation };
            let position = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) };
            machine.apply(position, &[command]).unwrap()[0].clone().unwrap();
            index += 1;
        };
        apply(0, Operation::Raise(Level::NEWEST));
        for minute in 1..=minutes {
            if minute == FEED_AT {
                let (name, declaration) = ("f".to_owned(), Bytes::new());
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
    fn as_much_is_kept_as_was_asked_for_and_the_last_minutes_always() {
        let applied = written(100);
        let facts = |disk_bytes| RetentionInput { applied: &applied, now: WallTime::new(100 * MINUTE), disk_bytes };
        let begins = |history: History| history.begins(&facts(None), |_| None).map(Revision::get);
        assert_eq!(begins(History::All), None);
        assert_eq!(begins(History::Share), None);
        assert_eq!(begins(History::Age(Duration::from_secs(60 * 60))), Some(40));
        assert_eq!(begins(History::Age(Duration::from_secs(200 * 60))), None);
        assert_eq!(begins(History::Revisions(30)), Some(70));
        assert_eq!(begins(History::Revisions(1_000)), None);
        assert_eq!(begins(History::Bytes(20_000)), Some(80));
        assert_eq!(begins(History::Bytes(1 << 30)), None);
        for most in [History::Revisions(1), History::Bytes(1), History::Age(Duration::from_secs(1))] {
            assert_eq!(begins(most), Some(90), "{most:?}");
        }
        // A tenth of the disk.
        assert_eq!(History::Share.begins(&facts(Some(500_000)), |_| None), Some(Revision::new(50)));
        assert_eq!(History::Share.begins(&facts(Some(2_000_000)), |_| None), None);
    }

    #[test]
    fn a_feed_that_is_behind_has_so_much_kept_as_it_is_to_have() {
        let applied = written(100);
        let facts = RetentionInput { applied: &applied, now: WallTime::new(100 * MINUTE), disk_bytes: None };
        let begins = |held: MirrorRetention| History::Revisions(1).begins(&facts, held).map(Revision::get);
        assert_eq!(begins(|_| None), Some(90));
        // All behind where it stands, or the newest 30,000 bytes of it.
        assert_eq!(begins(|_| Some(1 << 30)), Some(FEED_AT - 1));
        assert_eq!(begins(|_| Some(30_000)), Some(70));
        assert_eq!(begins(|_| Some(1_000)), Some(90));
    }
}
