//! History compaction: on request, and automatically by the leader according to the retention setting.
//!
//! Automatic compaction keeps history younger than [`SETTLED`], so that paged listings can finish. With the default,
//! [`History::Share`], a small store keeps every revision, and history never fills a disk.
//!
//! Streamed listings pin their view, and only a requested compaction ends them. The log does not record who started a
//! compaction, so the node that receives the request notifies the members that it can reach.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;

use super::read::barrier_error;
use crate::clock::{self, Instant};
use crate::host;
use crate::node::Node;
use crate::node::request::{ReadError, WriteError};
use crate::state::{Applied, Level, Mirror, Operation, Rejection};
use crate::transport::Channel;
use crate::types::{ClusterId, Revision, WallTime};

/// The first byte of the news that history was given up on command. Format (1), cluster (8) and revision (8) follow, little-endian.
pub(in crate::node) const COMPACTED: u8 = 0xF6;

/// The format of that news.
const VERSION: u8 = 1;

/// Listings in pages, whose cursors any node may get, are done after so long.
const SETTLED: Duration = Duration::from_secs(10 * 60);

/// How often the leader looks.
const INTERVAL: Duration = Duration::from_secs(60);

/// How long giving up may take that nobody waits for.
const TIMEOUT: Duration = Duration::from_secs(10);

/// With [`History::Share`] history may take this part of the disk, as a divisor.
const DISK_PART: u64 = 10;

/// Which older versions are kept.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum History {
    /// As many bytes of changes as a tenth of the disk holds. What was written before format level 2 counts for none.
    #[default]
    Share,
    /// All.
    All,
    /// Those that were current within this time.
    Age(Duration),
    /// So many revisions.
    Revisions(u64),
    /// So many bytes of changes.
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

/// The revision below which history was given up on command, as far as this process has heard.
#[derive(Default)]
pub(in crate::node) struct ManualCompaction(AtomicU64);

impl ManualCompaction {
    fn news(cluster: ClusterId, revision: u64) -> Bytes {
        [&[COMPACTED, VERSION][..], &cluster.get().to_le_bytes(), &revision.to_le_bytes()].concat().into()
    }

    /// Takes note of news, and sends it back; `None` for what is none to this cluster.
    pub(in crate::node) fn hear(&self, cluster: ClusterId, news: Bytes) -> Option<Bytes> {
        let revision = u64::from_le_bytes(*news.last_chunk::<8>()?);
        if news != Self::news(cluster, revision) {
            return None;
        }
        self.0.fetch_max(revision, Ordering::Relaxed);
        Some(news)
    }
}

impl Node {
    /// Whether a view at this revision may be held on to, which keeps room from coming back.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] once it was given up on command.
    pub fn may_hold(&self, requested: Revision) -> Result<(), ReadError> {
        let oldest = self.raft().map_err(ReadError::NotReady)?.reader().applied().compacted;
        let commanded = Revision::new(self.0.peer_router.commanded.0.load(Ordering::Relaxed));
        if requested < oldest.min(commanded) { Err(ReadError::Compacted { requested, oldest }) } else { Ok(()) }
    }

    /// Gives up history below a revision, and ends the listings that are streamed of it; returns where it begins then. Raises the
    /// format level where that takes it.
    ///
    /// # Errors
    /// As [`Self::write`], and as [`Self::raise_level`].
    pub async fn compact(&self, revision: Revision, deadline: Instant) -> Result<Revision, WriteError> {
        let oldest = self.propose_compaction(revision, deadline).await?;
        self.0.peer_router.commanded.0.fetch_max(revision.get(), Ordering::Relaxed);
        // Below this level a member may not know such news.
        if self.has_level(Level::COMPACTION).is_ok()
            && let (Some(raft), Some(identity)) = (self.0.raft.get(), self.0.local.identity())
        {
            let news = ManualCompaction::news(identity.cluster, revision.get());
            let deadline = deadline.min(clock::now() + self.0.timers.election_min);
            let mut others = raft.roster().members;
            others.remove(&raft.id());
            let told = others
                .values()
                .map(|member| self.0.transport.call(&member.peer_addr, Channel::Control, news.clone(), deadline));
            join_all(told).await;
        }
        Ok(oldest)
    }

    async fn propose_compaction(&self, revision: Revision, deadline: Instant) -> Result<Revision, WriteError> {
        let raft = self.raft().map_err(WriteError::NotReady)?;
        let applied = raft.reader().applied();
        if revision <= applied.compacted {
            return Ok(applied.compacted);
        }
        if applied.level < Level::COMPACTION {
            // Refused before anything is changed.
            raft.read_barrier(deadline).await.map_err(|error| WriteError::before(barrier_error(error)))?;
            let newest = raft.reader().applied().revision;
            if revision > newest {
                return Err(Rejection::NotWritten { requested: revision, newest }.into());
            }
            self.raise_level(Level::COMPACTION, deadline).await?;
        }
        self.command(Operation::Compact(revision), deadline).await?;
        // It may have begun later already. Without an answer to this it is no earlier than was asked for.
        let _ = raft.read_barrier(deadline).await;
        Ok(raft.reader().applied().compacted.max(revision))
    }

    /// Gives up what is older again and again, while this node leads, until it stops. To be called once, behind [`Self::start`];
    /// without it all is kept.
    pub fn keep_history(&self, history: History, held: MirrorRetention, data_dir: PathBuf) {
        let Some(raft) = self.0.raft.get().cloned() else { return };
        let node = self.clone();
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
                match node.propose_compaction(revision, clock::now() + TIMEOUT).await {
                    Ok(oldest) => tracing::debug!(revision = oldest.get(), "history compacted"),
                    Err(error) => tracing::debug!(%error, "automatic compaction failed"),
                }
            }
        };
        self.0.tasks.spawn_until_stopped(work);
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
