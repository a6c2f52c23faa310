//! The thresholds of `policy`: how much log a node keeps, and when it takes a snapshot.
//!
//! Only entries covered by a verified snapshot are purged. Entries that a member will soon need are kept, up to
//! [`LOG_SIZES_HELD`] times the snapshot threshold, so that no member can fill another's disk. An idle node keeps only
//! a small multiple of its snapshot's size ([`idle_bytes_max`]). A node with little free disk space keeps only what is
//! needed ([`Pressure`]).

use std::time::Duration;

use crate::clock::Instant;
use crate::types::NodeId;

/// The log entries retained before a snapshot, so that a follower that was briefly away need not load it. A busy leader
/// writes about a thousand entries per second, so this covers some minutes. Each entry takes about a hundred bytes of
/// memory.
const LOG_ENTRIES_KEPT: u64 = 200_000;

/// The log is purged up to a snapshot once it exceeds this multiple of the snapshot threshold. That threshold is at
/// least a full snapshot's size. A member that was away for the duration of a snapshot transfer thus finds the log it needs,
/// unless writes were faster than `--catchup-limit`. With shared snapshots, the log is shorter than that.
const LOG_SIZES_KEPT: u64 = 2;

/// Above this multiple of the usual snapshot threshold, the log is purged even if members or archives still need it.
const LOG_SIZES_HELD: u64 = 4;

/// The log is purged in steps of this many entries, unless its size requires it sooner.
const REMOVE_ENTRIES_MIN: u64 = 1_000;

/// The log is retained for members that have responded within this time. That covers a restart, but not a lasting
/// failure.
const REACHABLE_WITHIN: Duration = Duration::from_secs(60);

/// After a small snapshot, the threshold drops as low as the configured one divided by this. Such snapshots are cheap,
/// and they keep the disk usage of a small, frequently overwritten store low.
const SMALL_DIVISOR: u64 = 4;

/// A snapshot counts as small, and may be taken early, while the log after it is this many times as large.
const SMALL_TIMES: u64 = 16;

/// A snapshot is outgrown once it exceeds this multiple of the state's current size, plus [`OUTGROWN_BYTES_MIN`].
const OUTGROWN_TIMES: u64 = 2;

/// A smaller saving justifies neither taking a snapshot nor removing one.
const OUTGROWN_BYTES_MIN: u64 = if cfg!(test) { 64 * 1024 } else { 32 * 1024 * 1024 };

/// The snapshot threshold differs between nodes by up to itself divided by this.
const SPREAD_DIVISOR: u64 = 4;

/// A node is idle once its log has hardly grown for this long.
pub(crate) const IDLE_AFTER: Duration = Duration::from_secs(60);

/// Growth up to the configured threshold divided by this does not end idleness: 1 MiB by default.
const IDLE_GROWTH_DIVISOR: u64 = 256;

/// An idle node keeps a log of this many times its snapshot's size. Beyond that, a member that was away catches up
/// sooner from the snapshot.
const IDLE_TIMES: u64 = 4;

/// 2^64 divided by the golden ratio. Its multiples spread evenly over the range of a `u64`.
const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;

/// With little disk space, the snapshot threshold is the last snapshot's size divided by this.
const TIGHT_DIVISOR: u64 = 8;

/// Snapshots share the value files once their live values exceed the configured threshold divided by this.
const SHARED_DIVISOR: u64 = 2;

/// A snapshot may keep the live values divided by this on disk beside the state's files, or divided by the second
/// number if disk space is tight.
const RETAINED_DIVISORS: (u64, u64) = (4, 64);

/// The garbage that a large store's value files may hold, in percent of the live values. Uniform updates then move 0.4
/// bytes for each byte updated.
pub(super) const GARBAGE_PERCENT: u64 = 75;

/// If no collection can end a lack of disk space, the garbage is still limited to the live values divided by this.
pub(super) const FULL_DISK_GARBAGE_DIVISOR: u64 = 10;

/// How urgently a node needs disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    None,
    /// The log is purged up to the newest snapshot, unless a member or an archive needs it.
    Tight,
}

/// The inputs for deciding how far to purge the log. Entries are given by index.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogView<'a> {
    /// The last purged entry.
    pub(crate) purged: Option<u64>,
    /// The last entries covered by verified snapshots, ascending.
    pub(crate) snapshots: &'a [u64],
    /// The index up to which all members that need the log have it; `None` if no member needs it.
    pub(crate) needed: Option<u64>,
    /// The log's size on disk.
    pub(crate) bytes: u64,
    /// The current snapshot threshold, in bytes of log.
    pub(crate) due_bytes: u64,
    /// The threshold without the reduction for a small or a shared snapshot.
    pub(crate) usual_due_bytes: u64,
    /// The log's size limit, if the node is idle.
    pub(crate) idle_bytes_max: Option<u64>,
    /// Whether this is the only member, and its snapshots are shared. No follower then needs the entries before the
    /// oldest snapshot, but a restart would read them.
    pub(crate) is_large_and_alone: bool,
    pub(crate) pressure: Pressure,
}

impl LogView<'_> {
    /// The index up to which the log should be purged now, if any.
    pub(crate) fn removable(&self) -> Option<u64> {
        let newest = *self.snapshots.last()?;
        let purged = self.purged.unwrap_or(0);
        let by_count = newest.saturating_sub(LOG_ENTRIES_KEPT);
        let by_count = if by_count >= purged + REMOVE_ENTRIES_MIN { by_count } else { 0 };
        let over = |sizes: u64, due_bytes: u64| self.bytes > due_bytes.saturating_mul(sizes);
        // Purge only up to the oldest snapshot that frees anything, so that a returning member can still use the log.
        let older = self.snapshots.iter().copied().find(|covered| *covered > purged).unwrap_or(0);
        let is_large = over(LOG_SIZES_KEPT, self.due_bytes) || self.idle_bytes_max.is_some_and(|max| self.bytes > max);
        let by_size = if is_large { older } else { 0 };
        // A complete log can still replace a corrupt snapshot.
        let unused = if self.is_large_and_alone && purged > 0 { self.snapshots[0] } else { 0 };
        let mut upto = if self.pressure == Pressure::None { by_count.max(by_size).max(unused) } else { newest };
        if !over(LOG_SIZES_HELD, self.usual_due_bytes) {
            upto = upto.min(self.needed.unwrap_or(u64::MAX));
        }
        (upto > purged).then_some(upto)
    }
}

/// A follower's replication progress, as the leader sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Follower {
    /// The index up to which the follower's log matches the leader's; `None` until a match is found.
    pub(crate) matched: Option<u64>,
    /// The time since its last response.
    pub(crate) heard: Option<Duration>,
}

/// The lowest match index of the reachable followers that can still catch up from a log starting after `purged`.
pub(crate) fn needed(followers: impl Iterator<Item = Follower>, purged: Option<u64>) -> Option<u64> {
    let purged = purged.unwrap_or(0);
    let reachable = followers.filter(|one| one.heard.is_some_and(|heard| heard < REACHABLE_WITHIN));
    // A reachable follower without a match index retains the whole log. One that lacks purged entries gets a snapshot.
    reachable.map(|one| one.matched.unwrap_or(purged)).filter(|matched| *matched >= purged).min()
}

/// This node's snapshot threshold, in bytes of log. It is the configured one, lowered if the newest snapshot is small,
/// and at least that snapshot's size. Each node adds a different offset of up to 25 %. All nodes write the same log,
/// and would otherwise take their snapshots at the same time.
pub(crate) fn due_bytes(configured: u64, newest_bytes: u64, me: NodeId) -> u64 {
    let bytes =
        newest_bytes.saturating_mul(SMALL_TIMES).clamp(configured / SMALL_DIVISOR, configured).max(newest_bytes);
    let fraction = me.get().wrapping_mul(GOLDEN);
    let offset = (u128::from(bytes / SPREAD_DIVISOR) * u128::from(fraction)) >> 64;
    bytes.saturating_add(u64::try_from(offset).unwrap_or(0))
}

/// Whether the next snapshot waits while compaction runs, given the bytes logged since the last one was complete.
/// Compaction can't remove records that a snapshot has not read, so snapshots without a gap would starve it.
/// A disk that lacks its reserve does not wait, because compaction may need the space that the snapshot frees.
pub(crate) fn waits_for_compaction(logged_bytes: u64, due_bytes: u64, is_short: bool) -> bool {
    !is_short && logged_bytes < due_bytes
}

/// How much log an idle node keeps, given the configured threshold and the size of the newest snapshot.
pub(crate) fn idle_bytes_max(configured: u64, newest_bytes: u64) -> u64 {
    newest_bytes.saturating_mul(IDLE_TIMES).max(configured / SMALL_DIVISOR)
}

/// How much log makes a snapshot due with little disk space, given the configured threshold and the size of the newest
/// snapshot.
pub(crate) fn tight_due_bytes(configured: u64, newest_bytes: u64) -> u64 {
    (newest_bytes / TIGHT_DIVISOR).max(configured / SMALL_DIVISOR)
}

/// The bytes of values in files above which a snapshot shares those files, given the configured threshold.
pub(crate) fn shared_bytes_min(configured: u64) -> u64 {
    configured / SHARED_DIVISOR
}

/// How many bytes of values a snapshot may keep on disk beside the state's files, which hold `value_bytes`.
pub(crate) fn retained_bytes_max(configured: u64, value_bytes: u64, pressure: Pressure) -> u64 {
    match pressure {
        // Steady overwrites free as many bytes as they log. That alone must not cause snapshots.
        Pressure::None => (value_bytes / RETAINED_DIVISORS.0).saturating_add(configured.saturating_mul(LOG_SIZES_KEPT)),
        Pressure::Tight => value_bytes / RETAINED_DIVISORS.1,
    }
}

/// The bytes of files that the state may still collect before the snapshot that links them must be replaced. Until then,
/// collection only takes disk space. One file is always allowed, for which the reserve has space.
pub(crate) fn removable_linked_bytes(spare: u64, retained: u64) -> u64 {
    spare.checked_sub(retained).map_or(0, |rest| (rest / 2).max(1))
}

/// When the log last grew notably, and how many bytes had been written to it by then.
#[derive(Debug)]
pub(crate) struct LogActivity {
    pub(crate) at: Instant,
    pub(crate) written: u64,
}

impl LogActivity {
    /// Records the bytes written so far, and returns whether the node is idle. `configured` is the snapshot threshold.
    pub(crate) fn is_idle(&mut self, now: Instant, written: u64, configured: u64) -> bool {
        if written.saturating_sub(self.written) > configured / IDLE_GROWTH_DIVISOR {
            *self = Self { at: now, written };
        }
        now.saturating_duration_since(self.at) >= IDLE_AFTER
    }
}

/// Whether a snapshot consists mostly of data that has since been compacted. `current_bytes` is the size of the state,
/// or of a newer snapshot.
pub(crate) fn is_outgrown(snapshot_bytes: u64, current_bytes: u64) -> bool {
    snapshot_bytes > current_bytes.saturating_mul(OUTGROWN_TIMES).saturating_add(OUTGROWN_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    #[test]
    fn a_snapshot_waits_for_compaction_until_the_log_has_grown_by_its_threshold_or_the_disk_lacks_its_reserve() {
        let cases = [(MIB - 1, false), (MIB, false), (0, true)];
        assert_eq!(cases.map(|(logged, is_short)| waits_for_compaction(logged, MIB, is_short)), [true, false, false]);
    }

    const VIEW: LogView<'static> = LogView {
        purged: Some(1_000_000),
        snapshots: &[1_500_000, 2_000_000],
        needed: None,
        bytes: 300 * MIB,
        due_bytes: 256 * MIB,
        usual_due_bytes: 256 * MIB,
        idle_bytes_max: None,
        is_large_and_alone: false,
        pressure: Pressure::None,
    };

    #[test]
    fn the_only_member_of_a_large_store_keeps_no_log_before_its_oldest_snapshot() {
        let alone = LogView { is_large_and_alone: true, snapshots: &[1_000_100, 1_000_200], ..VIEW };
        assert_eq!(LogView { is_large_and_alone: false, ..alone }.removable(), None);
        assert_eq!(alone.removable(), Some(1_000_100));
        assert_eq!(LogView { purged: Some(1_000_100), ..alone }.removable(), None);
        assert_eq!(LogView { needed: Some(1_000_050), ..alone }.removable(), Some(1_000_050), "an archive needs it");
        assert_eq!(LogView { purged: None, snapshots: &[100], ..alone }.removable(), None);
    }

    #[test]
    fn low_disk_space_purges_all_unneeded_log_entries() {
        let tight = LogView { bytes: MIB, pressure: Pressure::Tight, ..VIEW };
        assert_eq!(tight.removable(), Some(2_000_000));
        let needed = LogView { needed: Some(1_200_000), ..tight };
        assert_eq!(needed.removable(), Some(1_200_000));
    }

    #[test]
    fn an_idle_node_keeps_little_log_unless_a_member_needs_it() {
        let busy = LogView { purged: None, snapshots: &[10, 20], bytes: 500 * MIB, ..VIEW };
        let idle = LogView { idle_bytes_max: Some(idle_bytes_max(256 * MIB, 20 * MIB)), ..busy };
        assert_eq!((busy.removable(), idle.removable()), (None, Some(10)));
        assert_eq!(LogView { purged: Some(10), ..idle }.removable(), Some(20));
        assert_eq!(LogView { bytes: 80 * MIB, ..idle }.removable(), None);
        assert_eq!(LogView { needed: Some(5), ..idle }.removable(), Some(5));
        assert_eq!(idle_bytes_max(256 * MIB, 0), 64 * MIB);
    }

    #[test]
    fn a_trickle_of_writes_does_not_end_idleness() {
        let start = crate::clock::now();
        let mut activity = LogActivity { at: start, written: 0 };
        let mut is_idle = |seconds, written| activity.is_idle(start + Duration::from_secs(seconds), written, 256 * MIB);
        assert_eq!([is_idle(59, 0), is_idle(60, MIB)], [false, true]);
        assert_eq!([is_idle(61, MIB + 1), is_idle(120, MIB + 1), is_idle(121, 2 * MIB)], [false, false, true]);
    }

    #[test]
    fn only_log_entries_covered_by_a_snapshot_are_purged() {
        assert_eq!(LogView { snapshots: &[], bytes: u64::MAX, ..VIEW }.removable(), None);
        let all = LogView { purged: Some(2_000_000), bytes: u64::MAX, ..VIEW };
        assert_eq!(all.removable(), None);
        for bytes in [0, 300 * MIB, 600 * MIB, u64::MAX] {
            let upto = LogView { bytes, ..VIEW }.removable();
            assert!(upto.is_none_or(|upto| upto <= 2_000_000), "{upto:?}");
        }
    }

    #[test]
    fn a_fixed_number_of_entries_is_retained_before_the_newest_snapshot() {
        assert_eq!(VIEW.removable(), Some(1_800_000));
        assert_eq!(LogView { purged: Some(1_800_000), ..VIEW }.removable(), None);
        assert_eq!(LogView { purged: Some(1_799_500), ..VIEW }.removable(), None, "too few entries for a purge");
        assert_eq!(LogView { purged: None, snapshots: &[100], ..VIEW }.removable(), None);
    }

    #[test]
    fn an_oversized_log_is_purged_up_to_the_oldest_snapshot_first() {
        let large = LogView { purged: Some(1_950_000), bytes: 600 * MIB, ..VIEW };
        assert_eq!(large.removable(), Some(2_000_000));
        let few = LogView { purged: None, snapshots: &[10, 20], bytes: 600 * MIB, ..VIEW };
        assert_eq!(few.removable(), Some(10));
        assert_eq!(LogView { purged: Some(10), ..few }.removable(), Some(20));
        assert_eq!(LogView { bytes: 500 * MIB, ..few }.removable(), None);
    }

    #[test]
    fn entries_that_members_need_are_retained_up_to_a_size_limit() {
        let view = LogView { needed: Some(1_200_000), ..VIEW };
        assert_eq!(view.removable(), Some(1_200_000));
        assert_eq!(LogView { bytes: 1_024 * MIB, ..view }.removable(), Some(1_200_000));
        assert_eq!(LogView { bytes: 1_025 * MIB, ..view }.removable(), Some(1_800_000), "no member fills the disk");
        let small = LogView { due_bytes: 64 * MIB, ..view };
        assert_eq!(
            LogView { bytes: 1_024 * MIB, ..small }.removable(),
            Some(1_200_000),
            "small snapshots do not lower that limit"
        );
        assert_eq!(LogView { needed: Some(1_000_000), ..VIEW }.removable(), None);
        assert_eq!(LogView { needed: Some(5), ..VIEW }.removable(), None, "the needed index is already purged");
    }

    #[test]
    fn the_log_is_retained_for_reachable_followers_that_can_catch_up_from_it() {
        let follower = |matched, seconds| Follower { matched, heard: Some(Duration::from_secs(seconds)) };
        let needed = |followers: &[Follower]| needed(followers.iter().copied(), Some(100));
        assert_eq!(needed(&[follower(Some(900), 0), follower(Some(300), 5)]), Some(300));
        assert_eq!(needed(&[follower(Some(900), 0), follower(Some(300), 120)]), Some(900), "gone");
        assert_eq!(needed(&[follower(Some(900), 0), Follower { matched: Some(300), heard: None }]), Some(900));
        assert_eq!(needed(&[follower(Some(900), 0), follower(Some(99), 0)]), Some(900), "it gets a snapshot");
        assert_eq!(needed(&[follower(Some(900), 0), follower(None, 0)]), Some(100), "not known yet");
        assert_eq!(needed(&[]), None);
    }

    #[test]
    fn each_node_has_a_different_snapshot_threshold() {
        for nodes in [3, 5, 7] {
            let mut sizes: Vec<u64> = (1..=nodes).map(|id| due_bytes(256 * MIB, 100 * MIB, NodeId::new(id))).collect();
            assert!(sizes.iter().all(|size| (256 * MIB..=320 * MIB).contains(size)), "{sizes:?}");
            sizes.sort_unstable();
            // With an even spread, the gap would be 64 MiB divided by the number of nodes.
            let least = 64 * MIB / nodes / 2;
            assert!(sizes.windows(2).all(|pair| pair[1] - pair[0] >= least), "{sizes:?}");
        }
        assert_eq!(due_bytes(u64::MAX, u64::MAX, NodeId::new(2)), u64::MAX);
        assert_eq!(due_bytes(0, 0, NodeId::new(2)), 0);
    }

    #[test]
    fn a_snapshot_is_due_sooner_where_the_last_one_is_small_and_later_where_it_is_large() {
        // Node id 0 has no offset.
        let due = |newest: u64| due_bytes(256 * MIB, newest, NodeId::new(0));
        assert_eq!([0, MIB, 4 * MIB].map(due), [64 * MIB; 3]);
        assert_eq!(due(8 * MIB), 128 * MIB);
        assert_eq!([16 * MIB, 100 * MIB, 256 * MIB].map(due), [256 * MIB; 3]);
        assert_eq!(due(1_024 * MIB), 1_024 * MIB);
    }

    #[test]
    fn a_large_snapshot_counts_as_oversized_once_the_state_is_much_smaller() {
        assert!(is_outgrown(700 * MIB, 80 * MIB));
        assert!(!is_outgrown(100 * MIB, 80 * MIB), "another would hardly be smaller");
        assert!(!is_outgrown(OUTGROWN_BYTES_MIN, 0) && is_outgrown(OUTGROWN_BYTES_MIN + 1, 0));
    }
}
