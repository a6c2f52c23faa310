//! Runs the policy for months against a model of one member's files, with churn, outages and restarts.
//!
//! The model counts bytes. A log index is the number of bytes written before it.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::host::DiskSpace;
use crate::replica::space::{DiskGauge, DiskReport};

const MIB: u64 = 1024 * 1024;
const DISK: u64 = 16 * 1024 * MIB;
const SNAPSHOT_LOG: u64 = 256 * MIB;
const VALUE_FILE: u64 = 64 * MIB;

/// The rows, and a shared snapshot, take the values divided by this.
const ROWS_DIVISOR: u64 = 50;

/// A step is a minute.
const DAY: u64 = 24 * 60;

/// Rejected writes and a blocked catch-up resume within this many steps, if the data allows it.
const RESUMES_WITHIN: u64 = 180;

#[derive(Debug, Clone, Copy)]
struct ModelSnapshot {
    index: u64,
    values: u64,
    /// The bytes of the files that it links, and of those that the state has removed.
    linked: u64,
    surplus: u64,
    is_held: bool,
}

#[derive(Debug)]
struct Member {
    now: Instant,
    policy: Option<Policy>,
    reserves_catch_up: bool,
    report: DiskReport,
    values: u64,
    garbage: u64,
    /// The first and last index of the log, and the last one at startup.
    purged: u64,
    last: u64,
    started_at: u64,
    archived: Option<u64>,
    snapshots: Vec<ModelSnapshot>,
    snapshots_taken: u64,
    is_catch_up_blocked: bool,
    is_collection_limited: bool,
}

impl Member {
    fn new(values: u64) -> Self {
        Self {
            now: crate::clock::now(),
            policy: None,
            reserves_catch_up: false,
            report: DiskReport::UNKNOWN,
            values,
            garbage: 0,
            purged: 0,
            last: 0,
            started_at: 0,
            archived: None,
            snapshots: vec![ModelSnapshot { index: 0, values, linked: values, surplus: 0, is_held: false }],
            snapshots_taken: 0,
            is_catch_up_blocked: false,
            is_collection_limited: false,
        }
    }

    fn measure(&self) -> Measurements {
        let rows = self.values / ROWS_DIVISOR;
        let state = rows + self.values + self.garbage;
        let log = self.last - self.purged;
        let retained = self.snapshots.iter().map(|file| file.surplus).max().unwrap();
        let snapshot_files: u64 = self.snapshots.iter().map(|file| file.values / ROWS_DIVISOR).sum();
        let own_bytes = state + log + retained + snapshot_files;
        assert!(own_bytes < DISK, "the disk is full: {self:?}");
        let space = DiskSpace { free: DISK - own_bytes, size: DISK };
        let parts = vec![LOG, STATE, SNAPSHOTS];
        let file = |file: &ModelSnapshot| SnapshotFileSizes {
            index: Some(file.index),
            data: file.values,
            surplus: Some(file.surplus),
            last_linked: Some(1),
            is_in_use: file.is_held,
        };
        let data = self.snapshots[0].values;
        let rewrite = (data / ROWS_DIVISOR).max(data.min(SNAPSHOT_LOG / 2));
        Measurements {
            log: LogSizes {
                bytes: log,
                appended: self.last - self.started_at,
                copied: 0,
                purged: Some(self.purged),
                committed: Some(self.last),
                last: Some(self.last),
                needed: None,
                archived: self.archived,
                has_other_members: true,
            },
            state: StateSizes {
                applied: Some(self.last),
                voters: 3,
                bytes: Some(state),
                rows,
                live_rows: rows,
                values: self.values,
                garbage: self.garbage,
                is_collection_limited: self.is_collection_limited,
                ..StateSizes::default()
            },
            snapshots: SnapshotSizes {
                files: self.snapshots.iter().map(file).collect(),
                next: NextSnapshotSizes { rewrite, reserve: rewrite, data },
                retained,
                is_sharing: true,
                ..SnapshotSizes::default()
            },
            disks: vec![Disk { space, parts, own_bytes, partial_snapshot_bytes: 0 }],
            is_short: self.report.is_short || self.is_catch_up_blocked,
            is_catch_up_blocked: self.is_catch_up_blocked,
            awaits_refill: false,
            is_stale: false,
        }
    }

    fn restart(&mut self) {
        self.policy = None;
        self.started_at = self.last;
        self.report = DiskReport::UNKNOWN;
        self.release_snapshots();
        self.step();
        self.step();
    }

    fn release_snapshots(&mut self) {
        self.snapshots.iter_mut().for_each(|file| file.is_held = false);
    }

    fn step(&mut self) -> Decisions {
        self.now += Duration::from_secs(60);
        let sizes = self.measure();
        let policy = self.policy.get_or_insert_with(|| Policy::new(SNAPSHOT_LOG, NodeId::new(1), self.now, &sizes));
        policy.reserves_catch_up |= self.reserves_catch_up;
        let decisions = policy.decide(self.now, &sizes);
        self.reserves_catch_up = policy.reserves_catch_up;
        self.report = decisions.disk.map_or(self.report, |(disk, _)| disk.report(self.report.is_short, self.last));
        self.purged = decisions.purge.unwrap_or(self.purged);
        self.snapshots.retain(|file| !decisions.remove.contains(&Some(file.index)));
        assert!(self.purged <= self.snapshots[0].index, "the log is purged beyond its snapshot: {self:?}");
        self.collect(decisions.garbage);
        if decisions.snapshot != SnapshotDecision::None {
            self.take_snapshot();
        }
        decisions
    }

    fn take_snapshot(&mut self) {
        let index = self.last;
        let values = self.values;
        let mut rank = 0;
        self.snapshots.retain(|file| {
            rank += u32::from(file.index != index);
            file.is_held || file.index != index && rank == 1
        });
        self.snapshots
            .insert(0, ModelSnapshot { index, values, linked: values + self.garbage, surplus: 0, is_held: false });
        self.snapshots_taken += 1;
    }

    /// Collects up to eight files. The garbage is spread evenly, which is the worst case.
    fn collect(&mut self, limits: GarbageLimits) {
        let allowed = (self.values * limits.percent.unwrap() / 100).min(limits.bytes_max.unwrap());
        let mut removable = limits.removable_bytes.unwrap();
        for _ in 0..8 {
            if self.garbage <= allowed.max(self.values / 100) || removable == 0 {
                break;
            }
            self.garbage -= (VALUE_FILE * self.garbage / (self.values + self.garbage)).min(self.garbage);
            removable = removable.saturating_sub(VALUE_FILE);
            self.snapshots.iter_mut().for_each(|file| file.surplus = file.linked.min(file.surplus + VALUE_FILE));
        }
        self.is_collection_limited = removable == 0;
    }

    /// Admits a write as `node::kv::space` does.
    fn write(&mut self, bytes: u64, overwrites: bool) -> bool {
        if self.report.is_short || 4 * (bytes + self.last - self.report.measured_at) > self.report.spare {
            return false;
        }
        self.last += bytes;
        *(if overwrites { &mut self.garbage } else { &mut self.values }) += bytes;
        true
    }

    fn delete(&mut self, percent: u64) {
        let bytes = self.values * percent / 100;
        self.values -= bytes;
        self.garbage += bytes;
        self.last += 1;
    }

    /// Whether a snapshot of as much incompressible data as this member has can be received and loaded.
    fn has_space_for_copy(&self) -> bool {
        self.measure().disks[0].space.free >= 2 * (self.values + self.values / ROWS_DIVISOR) + 16 * MIB
    }

    fn catch_up(&mut self) {
        self.restart();
        let fits = (0..RESUMES_WITHIN).any(|_| {
            self.step();
            self.is_catch_up_blocked = !self.has_space_for_copy();
            !self.is_catch_up_blocked
        });
        assert!(fits, "a catch-up never fits: {self:?}");
        self.garbage = 0;
        self.purged = self.last;
        self.snapshots = Vec::new();
        self.take_snapshot();
    }
}

#[test]
fn for_three_months_the_disk_never_fills_a_catch_up_fits_and_writes_resume() {
    for seed in 0..3 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut member = Member::new(SNAPSHOT_LOG);
        let mut largest = 0;
        let mut rejected = 0;
        for _ in 0..90 {
            let bytes = random.random_range(MIB..24 * MIB);
            let new_percent = [0, 5, 50][random.random_range(0..3)];
            // An archive is down for the day.
            member.archived = random.random_ratio(1, 5).then_some(member.last);
            for minute in 0..DAY {
                member.step();
                let is_accepted = member.write(bytes, !random.random_ratio(new_percent, 100));
                rejected = if is_accepted || member.values > DISK / 4 { 0 } else { rejected + 1 };
                assert!(rejected < RESUMES_WITHIN, "seed {seed}: writes do not resume: {member:?}");
                largest = largest.max(member.values);
                match minute {
                    // A backup.
                    100 => member.snapshots[0].is_held = true,
                    190 => member.release_snapshots(),
                    _ if random.random_ratio(1, 1_000) => member.restart(),
                    _ if random.random_ratio(1, 3_000) => member.catch_up(),
                    _ if random.random_ratio(1, 4_000) => member.delete(40),
                    _ => {}
                }
            }
        }
        assert!((DISK / 4..DISK / 3).contains(&largest), "seed {seed}: {largest}");
        (0..DAY).for_each(|_| drop(member.step()));
        let taken = member.snapshots_taken;
        (0..DAY).for_each(|_| drop(member.step()));
        assert_eq!(member.snapshots_taken, taken, "seed {seed}: an idle member comes to rest");
    }
}

#[test]
fn a_store_that_is_too_large_for_a_catch_up_accepts_writes_with_a_warning_until_it_has_fitted_for_a_day() {
    let mut member = Member::new(DISK / 100 * 52);
    for _ in 0..DAY {
        assert!(member.step().lacks_catch_up_space && member.write(4 * MIB, true), "{member:?}");
    }
    member.delete(60);
    (0..RESUMES_WITHIN).for_each(|_| drop(member.step()));
    assert!(!member.step().lacks_catch_up_space && !member.reserves_catch_up);
    (0..DAY).for_each(|_| drop(member.step()));
    for _ in 0..DAY {
        member.restart();
        member.write(8 * MIB, false);
    }
    assert!((DISK / 4..DISK / 3).contains(&member.values), "{member:?}");
}

#[test]
fn a_stale_member_decides_on_the_reserve_only_after_it_has_caught_up() {
    for (values, reserves) in [(DISK / 100, true), (DISK / 5 * 2, false)] {
        let member = Member::new(values);
        let early = Measurements { is_stale: true, ..Member::new(MIB).measure() };
        let mut policy = Policy::new(SNAPSHOT_LOG, NodeId::new(1), member.now, &early);
        policy.decide(member.now, &early);
        policy.decide(member.now + FITS_FOR, &early);
        assert!(!policy.reserves_catch_up);
        policy.decide(member.now + FITS_FOR, &member.measure());
        assert_eq!(policy.reserves_catch_up, reserves, "{values} bytes of values");
    }
}

#[test]
fn other_files_that_leave_no_space_for_a_catch_up_cause_a_warning_but_reject_no_write() {
    let member = Member::new(DISK / 4);
    let mut sizes = member.measure();
    sizes.disks[0].space.free -= DISK / 3;
    let mut policy = Policy::new(SNAPSHOT_LOG, NodeId::new(1), member.now, &sizes);
    policy.reserves_catch_up = true;
    let decisions = policy.decide(member.now, &sizes);
    assert!(decisions.lacks_catch_up_space && decisions.disk.unwrap().0.spare() > DISK / 16, "{decisions:?}");
}

#[test]
fn under_steady_overwrites_a_repair_fits_at_any_moment_without_freeing_space_first() {
    for percent in [15, 25, 27, 29] {
        let mut member = Member::new(DISK / 100 * percent);
        member.reserves_catch_up = true;
        for _ in 0..7 * DAY {
            member.step();
            assert!(member.write(8 * MIB, true) && member.has_space_for_copy(), "{percent} %: {member:?}");
        }
        let snapshot_bytes = member.snapshots_taken * (member.values / ROWS_DIVISOR);
        assert!(snapshot_bytes < member.last * 3, "{percent} %: snapshots are too frequent: {member:?}");
        let is_within_formula = percent <= 100 / 6;
        assert_eq!(member.garbage > member.values / 100 * 70, is_within_formula, "{percent} %: {member:?}");
    }
}

#[test]
fn a_log_that_an_archive_keeps_in_the_space_for_a_repair_causes_a_warning_and_is_not_purged() {
    let mut member = Member::new(DISK / 4);
    member.archived = Some(0);
    while member.has_space_for_copy() {
        member.step();
        assert!(member.write(8 * MIB, true));
    }
    (0..60).for_each(|_| drop((member.step(), member.write(16 * MIB, true))));
    assert!(member.step().lacks_catch_up_space && member.purged == 0, "{member:?}");
    member.archived = None;
    member.step();
    assert!(!member.step().lacks_catch_up_space && member.has_space_for_copy(), "{member:?}");
}

#[test]
fn writes_during_a_refill_stop_before_they_take_its_space_and_resume_with_more_space_or_after_it() {
    let member = Member::new(DISK / 6);
    let mut sizes = Measurements { awaits_refill: true, ..member.measure() };
    let mut policy = Policy::new(SNAPSHOT_LOG, NodeId::new(1), member.now, &sizes);
    policy.reserves_catch_up = true;
    let mut accepts =
        |sizes: &Measurements| (0..2).find_map(|_| policy.decide(member.now, sizes).disk).unwrap().0.spare() > 0;
    let mut written = 0;
    while accepts(&sizes) {
        written += MIB;
        sizes.log.appended += MIB;
        sizes.disks[0].space.free -= 2 * MIB;
        sizes.disks[0].own_bytes += 2 * MIB;
    }
    assert!(written > DISK / 16 && sizes.disks[0].space.free > 2 * (member.values + written), "{written}");
    let mut larger = sizes.clone();
    larger.disks[0].space.size += DISK;
    larger.disks[0].space.free += DISK;
    assert!(accepts(&larger) && !accepts(&sizes));
    assert!(accepts(&Measurements { awaits_refill: false, ..sizes }));
}

/// How far a log is purged that an archive needs after `archived` and a member after 100 MiB, when other files leave
/// `spare` bytes beyond the reserve on the state's disk.
fn purge_with(spare: u64, archived: u64, has_log_disk: bool) -> Option<u64> {
    let mut member = Member::new(DISK / 100);
    let needed = 100 * MIB;
    member.archived = Some(archived);
    member.purged = archived.min(needed);
    member.last = 400 * MIB;
    member.take_snapshot();
    let mut sizes = member.measure();
    sizes.log.needed = Some(needed);
    if has_log_disk {
        sizes.disks.push(Disk { parts: vec![LOG], ..sizes.disks[0].clone() });
        sizes.disks[0].parts = vec![STATE, SNAPSHOTS];
    }
    let mut policy = Policy::new(SNAPSHOT_LOG, NodeId::new(1), member.now, &sizes);
    sizes.disks[0].space.free = DiskUsage::of(&sizes.disks[0], policy.data_sizes(&sizes)).reserve + spare;
    policy.decide(member.now, &sizes).purge.map(|index| index / MIB)
}

#[test]
fn the_log_for_members_and_then_for_the_archive_is_purged_before_its_disk_rejects_writes() {
    let spares = [300 * MIB, 200 * MIB, 100 * MIB];
    assert_eq!(spares.map(|spare| purge_with(spare, 390 * MIB, false)), [None, Some(390), Some(390)]);
    assert_eq!(spares.map(|spare| purge_with(spare, 50 * MIB, false)), [None, None, Some(400)]);
    assert_eq!(purge_with(0, 50 * MIB, true), None, "the log is on another disk");
}

#[test]
fn a_full_disk_does_not_cost_an_archive_that_keeps_up_its_last_entries() {
    let mut member = Member::new(DISK / 100);
    member.archived = Some(390 * MIB);
    member.purged = 390 * MIB;
    member.last = 400 * MIB;
    member.take_snapshot();
    let mut sizes = member.measure();
    sizes.disks[0].space.free = 0;
    assert_eq!(Policy::new(SNAPSHOT_LOG, NodeId::new(1), member.now, &sizes).decide(member.now, &sizes).purge, None);
}

#[test]
fn free_pages_of_the_state_store_reject_no_write() {
    let member = Member::new(0);
    let rows = DISK / 5;
    let mut sizes = member.measure();
    sizes.state = StateSizes { bytes: Some(2 * rows), rows: 2 * rows, live_rows: rows, ..sizes.state };
    sizes.snapshots.next = NextSnapshotSizes { rewrite: rows, reserve: rows, data: rows };
    sizes.disks[0].space.free = DISK - 3 * rows;
    let mut policy = Policy::new(SNAPSHOT_LOG, NodeId::new(1), member.now, &sizes);
    policy.reserves_catch_up = true;
    let decisions = policy.decide(member.now, &sizes);
    assert!(decisions.disk.unwrap().0.spare() > DISK / 10, "{decisions:?}");
}

#[test]
fn a_disk_counts_as_freeing_space_only_if_that_work_fits_and_not_for_long() {
    let member = Member::new(0);
    let is_freeing = |compaction, free, seconds| {
        let mut sizes = member.measure();
        sizes.is_short = true;
        sizes.state.compaction = compaction;
        sizes.snapshots.next.reserve = 1_000 * MIB;
        sizes.disks[0].space.free = free;
        let mut policy = Policy::new(SNAPSHOT_LOG, NodeId::new(1), member.now, &sizes);
        policy.decide(member.now + Duration::from_secs(seconds), &sizes).disk.unwrap().1.is_freeing
    };
    assert!(is_freeing(CompactionStatus::Finished, 1_100 * MIB, 0));
    assert!(!is_freeing(CompactionStatus::Finished, 1_001 * MIB, 0), "the snapshot would stop at the log's floor");
    assert_eq!([29, 30].map(|seconds| is_freeing(CompactionStatus::Waiting, 500 * MIB, seconds)), [true, false]);
}

#[test]
fn a_snapshot_waits_for_an_overdue_compaction_even_on_a_low_disk_unless_compaction_has_no_space() {
    let snapshot = |is_overdue, free| {
        let mut member = Member::new(0);
        member.last = 2 * SNAPSHOT_LOG;
        let mut sizes = Measurements { is_short: true, ..member.measure() };
        sizes.state.compaction = CompactionStatus::Running;
        sizes.state.is_compaction_overdue = is_overdue;
        sizes.disks[0].space.free = free;
        Policy::new(SNAPSHOT_LOG, NodeId::new(1), member.now, &sizes).decide(member.now, &sizes).snapshot
    };
    assert_eq!(
        [snapshot(false, 100 * MIB), snapshot(true, 100 * MIB), snapshot(true, MIB)],
        [SnapshotDecision::Take, SnapshotDecision::None, SnapshotDecision::Take]
    );
}

#[test]
fn a_low_disk_shrinks_a_state_store_with_many_free_pages_until_that_frees_nothing() {
    let member = Member::new(0);
    let mut policy = Policy::new(SNAPSHOT_LOG, NodeId::new(1), member.now, &member.measure());
    let shrinks = |(is_short, rows, free): (bool, u64, u64)| {
        let mut sizes = Measurements { is_short, ..member.measure() };
        sizes.state.rows = rows * MIB;
        sizes.state.live_rows = 1_000 * MIB;
        sizes.disks[0].space.free = free * MIB;
        policy.decide(member.now, &sizes).shrinks_state
    };
    let ample = (false, 4_000, 9_000);
    let exhausted = (true, 4_000, 1);
    let dense = (true, 1_400, 100);
    let sparse = (true, 4_000, 100);
    let smaller = (true, 2_000, 100);
    assert_eq!(
        [ample, exhausted, sparse, smaller, smaller, dense, smaller].map(shrinks),
        [false, false, true, true, false, false, true]
    );
}

#[test]
fn a_member_that_applies_slowly_keeps_the_space_for_the_snapshot_that_frees_its_log() {
    let mut member = Member::new(0);
    member.snapshots[0].index = MIB;
    let gauge = DiskGauge::default();
    let snapshot_bytes = DISK / 8;
    let mut policy = Policy::new(SNAPSHOT_LOG, NodeId::new(1), member.now, &member.measure());
    // Returns whether entries are accepted, whether the snapshot fits, and whether it is due.
    let mut measure = |member: &Member, applied: u64, free_max: u64| {
        let mut sizes = Measurements { is_short: gauge.report().is_short, ..member.measure() };
        sizes.state.applied = Some(applied);
        sizes.snapshots.next.reserve = snapshot_bytes;
        let free = sizes.disks[0].space.free.min(free_max);
        sizes.disks[0].space.free = free;
        let decisions =
            (0..2).map(|_| policy.decide(member.now, &sizes)).find(|decided| decided.disk.is_some()).unwrap();
        let (usage, data) = decisions.disk.unwrap();
        gauge.set(usage, data, decisions.refill, member.last);
        let accepts = gauge.check_entries(MIB, member.last, false).is_ok();
        (accepts, free > snapshot_bytes, decisions.snapshot == SnapshotDecision::Take)
    };
    while measure(&member, MIB, DISK).0 {
        member.last += 8 * MIB;
    }
    assert!(member.last > DISK / 4 && measure(&member, MIB, DISK).1, "{member:?}");
    // This snapshot began when all of the log was written, and little of it applied.
    member.snapshots[0].index = 2 * MIB;
    assert_eq!(measure(&member, 2 * MIB, snapshot_bytes + MIB), (false, true, false));
    assert_eq!(measure(&member, member.last, snapshot_bytes + MIB), (true, true, true));
}

#[test]
fn a_log_on_its_own_disk_reserves_no_space_for_a_snapshot() {
    let mut member = Member::new(0);
    member.last += DISK / 4;
    let mut sizes = member.measure();
    sizes.state.applied = Some(MIB);
    sizes.state.is_compaction_overdue = true;
    let policy = Policy::new(SNAPSHOT_LOG, NodeId::new(1), member.now, &sizes);
    let shared = policy.data_sizes(&sizes);
    assert!(shared.unapplied > 0 && shared.is_snapshot_postponed);
    sizes.disks.extend(member.measure().disks);
    let separate = policy.data_sizes(&sizes);
    assert!(separate.unapplied == 0 && !separate.is_snapshot_postponed);
}
