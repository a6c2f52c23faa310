//! History compaction: on request, and automatically by the leader according to the retention setting.
//!
//! Automatic compaction keeps history younger than [`RETENTION_MIN`], so that paged listings can finish. With the
//! default, [`History::Share`], a small store keeps every revision, and history never fills a disk.
//!
//! Every compaction stops before the changes that a feed has yet to deliver. A request still succeeds then, and the
//! leader compacts the rest once the feed has moved on.
//!
//! Streamed listings pin their view, and only a requested compaction ends them. The log does not record who started a
//! compaction, so the node that receives the request notifies the members that it can reach.

use std::cmp::Reverse;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use serde::Deserialize;

use super::read::barrier_error;
use crate::clock::{self, Instant, SteadyClock};
use crate::host;
use crate::host::tasks::Task;
use crate::node::Node;
use crate::node::peer_call::MessageType;
use crate::node::request::{ReadError, WriteError};
use crate::raft::{DiskReport, RaftNode};
use crate::state::command::Operation;
use crate::state::{Applied, Mirror, Rejection};
use crate::transport::Channel;
use crate::types::{ClusterId, Revision, WallTime};

/// The time allowed for a paged listing, whose cursor may be sent to any node.
const RETENTION_MIN: Duration = Duration::from_mins(10);

/// How often the leader applies the retention setting.
const INTERVAL: Duration = Duration::from_secs(60);

/// How often the leader checks whether a held compaction can go on. It must act before a disk fills.
const HOLD_INTERVAL: Duration = Duration::from_secs(1);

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

impl History {
    /// The revision to compact to, if it is later than the current compaction revision.
    fn compact_to(self, input: &RetentionInput<'_>) -> Option<Revision> {
        let newest = input.applied.revision;
        let timeline = &input.applied.timeline;
        let wanted = match self {
            Self::All => None,
            Self::Share => timeline.revision_within(input.disk_bytes? / DISK_PART),
            Self::Bytes(bytes) => timeline.revision_within(bytes),
            Self::Age(age) => input.revision_before(age),
            Self::Revisions(count) => Some(Revision::new(newest.get().saturating_sub(count))),
        };
        let compact_to = wanted?.min(input.revision_before(RETENTION_MIN)?);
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

impl Node {
    /// Checks that a view at this revision may stay pinned. A pinned view keeps disk space from being freed.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] once a requested compaction has passed the revision.
    pub fn check_pinned(&self, requested: Revision) -> Result<(), ReadError> {
        let oldest = self.0.context.raft().map_err(ReadError::NotReady)?.reader().applied().compacted;
        let manual = Revision::new(self.0.compactions.0.load(Ordering::Relaxed));
        if requested < oldest.min(manual) { Err(ReadError::Compacted { requested, oldest }) } else { Ok(()) }
    }

    /// Compacts the history below a revision, notifies the other members, and returns the oldest revision. That is
    /// lower than `revision` while a feed holds the history.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn compact(&self, revision: Revision, deadline: Instant) -> Result<Revision, WriteError> {
        match self.compact_once(revision, deadline).await {
            Err(WriteError::Rejected(Rejection::Compacted { oldest, .. })) => Ok(oldest),
            outcome => outcome,
        }
    }

    /// Like [`Self::compact`], but a revision that is already compacted is [`Rejection::Compacted`].
    pub(crate) async fn compact_once(&self, revision: Revision, deadline: Instant) -> Result<Revision, WriteError> {
        let outcome = self.propose_compaction(revision, deadline).await;
        // Even if the revision was already compacted automatically, the request ends the streamed listings below it.
        if matches!(outcome, Ok(_) | Err(WriteError::Rejected(Rejection::Compacted { .. }))) {
            self.announce_compaction(revision, deadline).await;
        }
        outcome
    }

    async fn announce_compaction(&self, revision: Revision, deadline: Instant) {
        self.0.compactions.0.fetch_max(revision.get(), Ordering::Relaxed);
        if let (Some(raft), Some(identity)) = (self.0.context.started(), self.0.context.local.identity()) {
            let notice = ManualCompaction::notice(identity.cluster, revision.get());
            let deadline = deadline.min(clock::now() + self.0.context.timers.election_min);
            let mut others = raft.roster().members;
            others.remove(&raft.id());
            let calls = others.values().map(|member| {
                self.0.context.transport.call(&member.peer_addr, Channel::Control, notice.clone(), deadline)
            });
            join_all(calls).await;
        }
    }

    async fn propose_compaction(&self, revision: Revision, deadline: Instant) -> Result<Revision, WriteError> {
        let raft = self.0.context.raft().map_err(WriteError::NotReady)?;
        let applied = raft.reader().applied();
        if revision <= applied.compacted {
            return match applied.compacted {
                Revision::ZERO => Ok(Revision::ZERO),
                oldest => Err(Rejection::Compacted { requested: revision, oldest }.into()),
            };
        }
        if applied.mirrors.iter().any(|(_, sync)| sync.is_feed()) {
            // Reject a future revision before a feed lowers it.
            raft.read_barrier(deadline).await.map_err(|error| WriteError::before(barrier_error(error)))?;
            let newest = raft.reader().applied().revision;
            if revision > newest {
                return Err(Rejection::NotWritten { requested: revision, newest }.into());
            }
        }
        let allowed = self.compaction_limit(raft, revision);
        if allowed < revision && allowed <= applied.compacted {
            return Ok(applied.compacted);
        }
        match self.1.command(Operation::Compact(allowed), deadline).await {
            Err(WriteError::Rejected(Rejection::Compacted { oldest, .. })) if oldest < revision => return Ok(oldest),
            outcome => outcome?,
        }
        // Another compaction may have gone further. If the barrier fails, this one is a lower bound.
        let _ = raft.read_barrier(deadline).await;
        Ok(raft.reader().applied().compacted.max(allowed))
    }

    /// How far the feeds allow a compaction to `revision` to go now.
    fn compaction_limit(&self, raft: &RaftNode, revision: Revision) -> Revision {
        let voters = raft.storing_roster().voters;
        let report = |id: &_| match *id == raft.id() {
            true => Some(raft.disk().report()),
            false => self.0.prober.recent_reply(*id).map(|reply| reply.disk),
        };
        let disk_bytes = raft.disk().usage().map(|usage| usage.space.size);
        let space = HoldSpace::new(disk_bytes, voters.len(), voters.iter().filter_map(report));
        let cluster = self.0.context.local.identity().map(|identity| identity.cluster);
        oldest_needed(&raft.reader().applied(), cluster, space).map_or(revision, |held| held.min(revision))
    }

    /// Compacts the history regularly while this node is the leader. Call it once, after [`Self::start`]. Without it,
    /// all history is kept.
    pub fn start_auto_compaction(&self, history: History, data_dir: PathBuf) {
        let Some(raft) = self.0.context.started().cloned() else { return };
        let inputs = (self.clone(), raft, data_dir);
        let work = Task::restarting("compaction", inputs, move |(node, raft, data_dir)| async move {
            let mut steady = SteadyClock::default();
            steady.read(raft.clocks().stamp());
            let mut retained = Revision::ZERO;
            let mut due = clock::now() + INTERVAL;
            loop {
                tokio::time::sleep(HOLD_INTERVAL).await;
                let applied = raft.reader().applied();
                if clock::now() >= due {
                    due = clock::now() + INTERVAL;
                    // Some file systems report a size of zero.
                    let disk_bytes = host::disk_space(&data_dir).map(|disk| disk.size).filter(|size| *size > 0);
                    let input =
                        RetentionInput { applied: &applied, now: steady.read(raft.clocks().stamp()), disk_bytes };
                    retained = history.compact_to(&input).unwrap_or_default();
                }
                let requested = Revision::new(node.0.compactions.0.load(Ordering::Relaxed));
                let wanted = retained.max(requested).min(applied.revision);
                let is_pending = raft.leads() && wanted > applied.compacted;
                if !is_pending || node.compaction_limit(&raft, wanted) <= applied.compacted {
                    continue;
                }
                match node.propose_compaction(wanted, clock::now() + TIMEOUT).await {
                    Ok(oldest) => tracing::debug!(revision = oldest.get(), "history compacted"),
                    Err(error) => tracing::debug!(%error, "automatic compaction failed"),
                }
            }
        });
        self.0.context.tasks.spawn_until_stopped(work);
    }
}

/// A feed without a limit of its own holds up to 1/N of the disk.
const HOLD_DISK_PART: u64 = 10;

/// The part of a feed's declaration that matters here.
#[derive(Deserialize)]
struct HoldSetting {
    hold_bytes: Option<u64>,
}

/// The limits that the disks set for a hold, in bytes.
///
/// The hold lowers the revision of a compaction before it is proposed. So every member and every snapshot has the held
/// changes, and they survive a restart and a failover.
///
/// A mirror holds nothing: its position is a revision of another cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct HoldSpace {
    default: u64,
    /// What writes may still take on a majority. No hold exceeds it, so a hold shrinks before it can stop writes.
    spare: u64,
}

impl HoldSpace {
    /// `reports` are those of the reachable ones among `voters`.
    pub(super) fn new(disk_bytes: Option<u64>, voters: usize, reports: impl IntoIterator<Item = DiskReport>) -> Self {
        let spare = |report: DiskReport| if report.is_short { 0 } else { report.spare };
        let mut spares: Vec<u64> = reports.into_iter().map(spare).collect();
        spares.sort_unstable_by_key(|spare| Reverse(*spare));
        Self {
            // Some file systems report a size of zero.
            default: disk_bytes.filter(|size| *size > 0).map_or(u64::MAX, |size| size / HOLD_DISK_PART),
            spare: spares.get(voters / 2).or(spares.last()).copied().unwrap_or(u64::MAX),
        }
    }
}

/// The revision beyond which no compaction may go; `None` if no feed holds history.
pub(super) fn oldest_needed(applied: &Applied, cluster: Option<ClusterId>, space: HoldSpace) -> Option<Revision> {
    // Between two samples, the timeline does not show which part of the history would fit.
    if applied.timeline.unsampled_bytes() > space.spare {
        return None;
    }
    // A feed from before a restore begins with a gap, whatever is kept.
    let continues = |feed: &Mirror| feed.progress.source.is_none_or(|id| id == ClusterId::ZERO || Some(id) == cluster);
    let feeds = applied.mirrors.iter().map(|(_, sync)| sync).filter(|sync| sync.is_feed() && continues(sync));
    let needed = feeds.filter_map(|feed| {
        let declared = serde_json::from_slice(&feed.declaration).ok().and_then(|HoldSetting { hold_bytes }| hold_bytes);
        let bytes = Some(declared.unwrap_or(space.default).min(space.spare)).filter(|bytes| *bytes > 0)?;
        Some(applied.timeline.revision_within(bytes).unwrap_or_default().max(feed.progress.revision))
    });
    needed.min()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::raft::DiskReport;
    use crate::state::Level;
    use crate::state::command::Command;
    use crate::state::{MirrorChange, Principal, StateConfig, StateMachine, Txn, TxnOp};
    use crate::storage::MemoryEngine;
    use crate::types::{Key, LeaseId, LogIndex, LogPosition, NodeId, Term};

    const MINUTE: u64 = 60_000;
    /// The minute in which a feed is declared. The feed never makes progress.
    const FEED_AT: u64 = 21;

    /// A state with a revision of 1,000 bytes each minute, from minute 1 on, and a feed with this declaration.
    fn written(minutes: u64, declaration: &'static str) -> Applied {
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
                let declaration = Bytes::from(declaration);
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
        let applied = written(100, "{}");
        let input = |disk_bytes| RetentionInput { applied: &applied, now: WallTime::new(100 * MINUTE), disk_bytes };
        let compact_to = |history: History| history.compact_to(&input(None)).map(Revision::get);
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
        assert_eq!(History::Share.compact_to(&input(Some(500_000))), Some(Revision::new(50)));
        assert_eq!(History::Share.compact_to(&input(Some(2_000_000))), None);
    }

    #[test]
    fn history_is_kept_for_a_lagging_feed_up_to_its_limit() {
        let held = |declaration, disk_bytes| {
            let space = HoldSpace::new(disk_bytes, 1, [DiskReport::UNKNOWN]);
            oldest_needed(&written(100, declaration), None, space).map(Revision::get)
        };
        // Everything after the feed's position is kept, or only the newest 30,000 bytes of that.
        assert_eq!(held("{}", Some(1 << 30)), Some(FEED_AT - 1));
        assert_eq!(held("{}", None), Some(FEED_AT - 1));
        assert_eq!(held("{}", Some(300_000)), Some(70));
        assert_eq!(held(r#"{"hold_bytes":1000000}"#, Some(300_000)), Some(FEED_AT - 1));
        assert_eq!(held(r#"{"hold_bytes":30000}"#, Some(1 << 30)), Some(70));
        assert_eq!(held(r#"{"hold_bytes":0}"#, Some(1 << 30)), None);
    }

    #[test]
    fn a_feed_holds_no_history_that_would_stop_the_writes_of_a_majority() {
        let applied = written(100, r#"{"hold_bytes":1000000}"#);
        let held = |reports: &[DiskReport]| {
            let space = HoldSpace::new(Some(1 << 30), 3, reports.iter().copied());
            oldest_needed(&applied, None, space).map(Revision::get)
        };
        let roomy = DiskReport::UNKNOWN;
        let tight = DiskReport { spare: 10_000, ..roomy };
        let full = DiskReport { is_short: true, ..roomy };
        assert_eq!(held(&[full, roomy, roomy]), Some(FEED_AT - 1), "a minority stops no write");
        assert_eq!(held(&[roomy]), Some(FEED_AT - 1), "a new leader may have no reports yet");
        assert_eq!(held(&[tight, roomy, full]), Some(90));
        assert_eq!(held(&[roomy, full]), None, "writes need both reachable voters");
    }
}
