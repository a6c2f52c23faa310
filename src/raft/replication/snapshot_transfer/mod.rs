//! Transfers a snapshot file to a member that needs purged entries: announce, send in checksummed parts, verify,
//! install.
//!
//! - Several parts are in flight on one connection. The member handles them in order.
//! - An interrupted transfer resumes after the last byte received, and so loses only what was in flight.
//! - A transfer keeps its file when newer snapshots appear, as long as the log continues that file.
//! - A shared snapshot is sent in its self-contained form, which is produced while it is sent.
//! - All transfers of a node share one bandwidth limit, if there is one.
//! - Parts use their own channel, and are read, checksummed and written off the serving threads.
//! - The receiver loads the file while it arrives (`replica::preload`).
//! - A file is installed only if its SHA-256 matches that of the file the sender verified. A shared snapshot is
//!   announced by its header instead, and the receiver verifies every record against the state hash in that header.
//!
//! Parts are not compressed, because the file already consists of zstd frames (`state::snapshot`). The test
//! `a_part_does_not_shrink_by_compressing_it_once_more` checks that.

mod receiver;
mod sender;

pub(in crate::raft) use receiver::{ReceivedFile, Receiver};
pub(in crate::raft) use sender::send;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use crate::clock::{self, Instant};
use crate::rate_limit::ByteRateLimiter;
use crate::replica::integrity::Integrity;
use crate::types::NodeId;

/// The progress that a member reports for a stream whose entries it has already applied.
pub(in crate::raft) const ALREADY_APPLIED: u64 = u64::MAX;

/// The smallest part, in bytes. Below it, the overhead per call dominates.
const PART_BYTES_MIN: usize = 64 * 1024;

/// The largest part, in bytes. Each is held in memory a few times over on both sides.
const PART_BYTES_MAX: usize = 1024 * 1024;

/// The state that all outgoing transfers of this node share.
#[derive(Debug)]
pub(in crate::raft) struct OutgoingTransfers {
    throttle: Throttle,
    holds: LogHolds,
    metrics: TransferMetrics,
    integrity: Integrity,
}

impl OutgoingTransfers {
    /// Transfers that share a bandwidth limit, retain the log that they need with `holds`, and count in `metrics`.
    /// They send nothing while the replica is out of service, and log a warning after sending a disputed one.
    pub(in crate::raft) fn new(
        bytes_per_second: u64,
        holds: LogHolds,
        metrics: TransferMetrics,
        integrity: Integrity,
    ) -> Self {
        Self { throttle: Throttle::new(bytes_per_second), holds, metrics, integrity }
    }
}

/// Metrics of sending and receiving snapshots. Clones share them.
#[derive(Debug, Clone, Default)]
pub(in crate::raft) struct TransferMetrics {
    /// Transfers that the receiving member has accepted.
    begun: Counter,
    /// Transfers that ended with an installed snapshot.
    finished: Counter,
    /// Transfers in progress.
    active: Gauge,
    /// Bytes of parts sent.
    sent: Counter,
    /// Bytes of parts that were retransmitted.
    sent_again: Counter,
    /// Time spent waiting for the bandwidth limit.
    limited: Counter<f64, AtomicU64>,
    /// Bytes of parts received and kept.
    received: Counter,
}

impl TransferMetrics {
    /// Registers new metrics.
    pub(in crate::raft) fn register(registry: &mut Registry) -> Self {
        let new = Self::default();
        let catchup = registry.sub_registry_with_prefix("catchup");
        catchup.register("begun", "Snapshot transfers that the receiving member accepted", new.begun.clone());
        catchup.register("finished", "Snapshot transfers that ended with the snapshot installed", new.finished.clone());
        catchup.register("active", "Outgoing snapshot transfers in progress", new.active.clone());
        let sent = "Bytes of snapshots sent to members, compressed as they are in the file";
        catchup.register_with_unit("sent", sent, Unit::Bytes, new.sent.clone());
        let again = "Bytes of snapshots sent again, because it was not known whether they had arrived";
        catchup.register_with_unit("sent_again", again, Unit::Bytes, new.sent_again.clone());
        let limited = "Time that snapshot transfers waited for the bandwidth limit";
        catchup.register_with_unit("limited", limited, Unit::Seconds, new.limited.clone());
        let received = "Bytes of snapshots received from leaders and stored";
        catchup.register_with_unit("received", received, Unit::Bytes, new.received.clone());
        new
    }
}

/// How much idle time may be made up for by a burst: about the delay of a timer on a busy runtime.
const SLACK: Duration = Duration::from_millis(20);

/// A part takes about this long at the bandwidth limit, unless the smallest part takes longer. That is far less than
/// the heartbeat interval. On a link no faster than the limit, a heartbeat thus waits at most this long for a part.
const PART_TIME: Duration = Duration::from_millis(20);

/// A bandwidth limit.
///
/// Over any period, the bytes sent exceed the limit by at most [`SLACK`] and one part. Waiters are served in FIFO
/// order, so transfers share the limit evenly. Below the limit, nothing waits.
#[derive(Debug)]
struct Throttle {
    bytes_per_second: u64,
    limiter: ByteRateLimiter,
}

impl Throttle {
    fn new(bytes_per_second: u64) -> Self {
        let bytes_per_second = bytes_per_second.max(1);
        Self { bytes_per_second, limiter: ByteRateLimiter::with_slack(Some(bytes_per_second), SLACK) }
    }

    /// Waits until `bytes` may be sent, and returns the time waited. A cancelled wait leaves the queue, but the
    /// bandwidth reserved for it is lost.
    async fn take(&self, bytes: usize) -> Duration {
        let Some(ready_at) = self.limiter.reserve(bytes as u64) else { return Duration::ZERO };
        let wait = ready_at.saturating_duration_since(clock::now());
        if !wait.is_zero() {
            tokio::time::sleep_until(ready_at).await;
        }
        wait
    }

    /// The largest part that suits the limit, in bytes.
    fn part_bytes(&self) -> usize {
        let bytes = u128::from(self.bytes_per_second) * PART_TIME.as_nanos() / Duration::from_secs(1).as_nanos();
        usize::try_from(bytes).unwrap_or(usize::MAX).clamp(PART_BYTES_MIN, PART_BYTES_MAX)
    }
}

/// How long the log is retained after a transfer has ended, so that the member can catch up from it or the transfer can
/// be retried.
const GRACE: Duration = Duration::from_secs(30);

/// The log holds of all outgoing transfers of a node. Clones share them.
///
/// Retains the log entries that a member will need after its snapshot transfer.
///
/// A hold lasts from the member's first response until [`GRACE`] after the transfer ends. If the log is purged despite
/// the hold, the transfer is notified. `replica::retention` limits how much a hold can retain.
#[derive(Debug, Clone, Default)]
pub(in crate::raft) struct LogHolds(Arc<Mutex<HoldTable>>);

#[derive(Debug, Default)]
struct HoldTable {
    records: Vec<HoldRecord>,
    /// Index of the last purged entry. A purge can also come between an offer and the member's first response.
    purged: u64,
}

#[derive(Debug)]
struct HoldRecord {
    target: NodeId,
    /// Index of the last entry that the member will not need.
    covered: u64,
    /// When the hold expires; `None` while the transfer is in progress.
    until: Option<Instant>,
    lost: Arc<AtomicBool>,
}

/// Retains the log for one member, until [`GRACE`] after this is dropped.
#[derive(Debug)]
struct Hold {
    holds: LogHolds,
    target: NodeId,
    lost: Arc<AtomicBool>,
}

impl LogHolds {
    /// Retains the entries after `covered` for a member, replacing its earlier hold. Returns `None` if some of them are
    /// already purged.
    fn hold(&self, target: NodeId, covered: u64) -> Option<Hold> {
        let mut table = self.0.lock();
        if covered < table.purged {
            return None;
        }
        let lost = Arc::new(AtomicBool::new(false));
        table.records.retain(|held| held.target != target);
        table.records.push(HoldRecord { target, covered, until: None, lost: Arc::clone(&lost) });
        Some(Hold { holds: self.clone(), target, lost })
    }

    /// The index up to which the log can be purged without breaking a transfer; `None` if there are no holds.
    pub(in crate::raft) fn lowest(&self) -> Option<u64> {
        let now = clock::now();
        let mut table = self.0.lock();
        table.records.retain(|held| held.until.is_none_or(|until| until > now));
        table.records.iter().map(|held| held.covered).min()
    }

    /// Records that the log was purged up to `index`, and marks the holds below it as lost.
    pub(in crate::raft) fn removed(&self, index: u64) {
        let mut table = self.0.lock();
        table.purged = table.purged.max(index);
        table.records.retain(|held| {
            let lost = held.covered < index;
            held.lost.fetch_or(lost, Ordering::Relaxed);
            !lost
        });
    }
}

impl Hold {
    /// Whether the log no longer continues the snapshot, which makes the rest of the transfer useless.
    fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Relaxed)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let until = clock::now() + GRACE;
        for held in &mut self.holds.0.lock().records {
            if held.target == self.target && Arc::ptr_eq(&held.lost, &self.lost) {
                held.until = Some(until);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::raft::store::membership::encode_membership;
    use crate::replica::snapshot_store::SnapshotStore;
    use crate::state::command::{Command, Operation};
    use crate::state::{Principal, StateConfig, StateMachine, Txn, TxnOp};
    use crate::storage::MemoryEngine;
    use crate::types::{ClusterId, Key, LeaseId, LogIndex, LogPosition, NodeId, Term, WallTime};

    fn position(index: u64) -> LogPosition {
        LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) }
    }

    /// A put of a typical record: JSON text that differs little from the next.
    fn put(number: u64) -> Command {
        let id = number.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let value = format!(
            "{{\"id\":{id},\"name\":\"customer {number}\",\"status\":\"active\",\"city\":\"town {}\"}}",
            id >> 50
        );
        let key = Key::new(format!("customers/{id:020}")).unwrap();
        let op = TxnOp::Put { key, value: value.into(), lease: LeaseId::ZERO };
        let operation = Operation::Txn(Txn { success: vec![op], ..Txn::default() });
        Command { proposed_at: WallTime::ZERO, principal: Principal::Anonymous, request: None, operation }
    }

    #[test]
    fn a_part_does_not_shrink_by_compressing_it_once_more() {
        let dir = tempfile::tempdir().unwrap();
        let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        machine.apply_membership(position(1), encode_membership(&Default::default()));
        let commands: Vec<Command> = (0..20_000).map(put).collect();
        let plain: usize = commands.iter().map(|command| format!("{command:?}").len()).sum();
        machine.apply_entry(position(2), &commands).unwrap();
        machine.publish();
        let file = SnapshotStore::open(dir.path(), ClusterId::new(7)).unwrap().write(&machine.pin()).unwrap();
        let bytes = std::fs::read(file.path()).unwrap();
        assert!(bytes.len() * 2 < plain, "the file itself is compressed: {} bytes of {plain}", bytes.len());
        for part in bytes.chunks(PART_BYTES_MIN) {
            let again = zstd::bulk::compress(part, 3).unwrap().len();
            assert!(again * 100 >= part.len() * 98, "{again} bytes of {}", part.len());
        }
    }

    const MIB: usize = 1024 * 1024;

    #[tokio::test(start_paused = true)]
    async fn throughput_matches_the_limit() {
        let throttle = Throttle::new(50 * MIB as u64);
        let started = clock::now();
        let mut waited = Duration::ZERO;
        for _ in 0..=100 {
            waited += throttle.take(MIB).await;
        }
        // The first part is sent at once. The next hundred take two seconds.
        assert_eq!(waited, started.elapsed());
        let took = started.elapsed().as_millis();
        assert!((1_980..=2_005).contains(&took), "{took} ms");
    }

    #[tokio::test(start_paused = true)]
    async fn idle_time_does_not_allow_a_burst() {
        let throttle = Throttle::new(MIB as u64);
        throttle.take(MIB).await;
        tokio::time::sleep(Duration::from_hours(1)).await;
        let started = clock::now();
        for _ in 0..11 {
            throttle.take(MIB).await;
        }
        assert!(started.elapsed() >= Duration::from_secs(10) - SLACK, "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn several_transfers_share_the_limit_evenly() {
        let throttle = Arc::new(Throttle::new(10 * MIB as u64));
        let until = clock::now() + Duration::from_secs(10);
        let transfer = |part: usize| {
            let throttle = Arc::clone(&throttle);
            async move {
                let mut sent = 0;
                while clock::now() < until {
                    throttle.take(part).await;
                    sent += part;
                }
                sent
            }
        };
        let (a, b, c) = tokio::join!(transfer(MIB / 4), transfer(MIB / 4), transfer(MIB / 4));
        let all = a + b + c;
        assert!((100 * MIB..=101 * MIB).contains(&all), "{all}");
        for share in [a, b, c] {
            assert!((33 * MIB..=34 * MIB).contains(&share), "{a} {b} {c}");
        }
    }

    #[test]
    fn the_part_size_depends_on_the_limit() {
        let bytes = |mib| Throttle::new(mib * MIB as u64).part_bytes();
        assert_eq!([1, 25, u64::MAX / MIB as u64].map(bytes), [PART_BYTES_MIN, MIB / 2, PART_BYTES_MAX]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_log_is_retained_during_each_transfer_and_a_grace_period() {
        let holds = LogHolds::default();
        assert_eq!(holds.lowest(), None);
        let first = holds.hold(NodeId::new(2), 100).unwrap();
        let second = holds.hold(NodeId::new(3), 50).unwrap();
        assert_eq!(holds.lowest(), Some(50));
        drop(second);
        assert_eq!(holds.lowest(), Some(50), "the transfer may be retried");
        tokio::time::advance(GRACE + Duration::from_secs(1)).await;
        assert_eq!(holds.lowest(), Some(100));
        drop(first);
        tokio::time::advance(GRACE + Duration::from_secs(1)).await;
        assert_eq!(holds.lowest(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn releasing_a_members_old_log_retention_hold_does_not_release_its_new_hold() {
        let holds = LogHolds::default();
        let old = holds.hold(NodeId::new(2), 100).unwrap();
        let new = holds.hold(NodeId::new(2), 200).unwrap();
        drop(old);
        tokio::time::advance(GRACE * 2).await;
        assert_eq!(holds.lowest(), Some(200));
        drop(new);
    }

    #[tokio::test(start_paused = true)]
    async fn a_log_retention_hold_is_marked_lost_when_its_entries_are_purged() {
        let holds = LogHolds::default();
        let low = holds.hold(NodeId::new(2), 100).unwrap();
        let high = holds.hold(NodeId::new(3), 200).unwrap();
        holds.removed(100);
        assert!(!low.is_lost());
        holds.removed(150);
        assert!(low.is_lost() && !high.is_lost());
        assert_eq!(holds.lowest(), Some(200), "a lost hold retains nothing");
    }

    #[tokio::test(start_paused = true)]
    async fn purged_entries_cannot_be_held() {
        let holds = LogHolds::default();
        holds.removed(150);
        holds.removed(100);
        assert!(holds.hold(NodeId::new(2), 149).is_none());
        assert_eq!(holds.lowest(), None);
        assert!(holds.hold(NodeId::new(2), 150).is_some());
    }
}
