//! Tests of which snapshot and log segments a restore point needs, and of the errors for unreachable points.

use super::*;
use crate::backup::format::catalogue::Catalogue;
use crate::backup::format::layout::{Kind, Layout};
use crate::backup::format::manifest::{ManifestPosition, ManifestState, Sha};
use crate::backup::tests::history::{CLUSTER, repository};

/// One minute, in milliseconds.
const MINUTE: u64 = 60_000;

fn position(index: u64) -> ManifestPosition {
    ManifestPosition { term: 1, leader: 1, index }
}

fn state(revision: u64) -> Option<ManifestState> {
    Some(ManifestState { revision, hash: [1; 16] })
}

/// A snapshot at entry `last`, with revision `10 * last`, written at minute `last`.
fn full(last: u64) -> Object {
    Object {
        name: Layout::new(CLUSTER).full(last, 0, true),
        kind: Kind::Full,
        bytes: 1_000,
        sha256: Sha([0; 32]),
        plain_bytes: 2_000,
        previous: None,
        last: position(last),
        state: state(10 * last),
        times: Some((last * MINUTE, last * MINUTE)),
    }
}

/// Entries `first` to `last`, each proposed at the minute of its index. `marked` records the state after them.
fn segment(first: u64, last: u64, marked: bool) -> Object {
    Object {
        name: Layout::new(CLUSTER).log(first, last, 0, true),
        kind: Kind::Log,
        bytes: 100,
        plain_bytes: 800,
        previous: first.checked_sub(1).map(position),
        state: state(10 * last).filter(|_| marked),
        times: Some((first * MINUTE, last * MINUTE)),
        last: position(last),
        ..full(0)
    }
}

async fn catalogue(objects: impl IntoIterator<Item = Object>) -> Catalogue {
    let mut catalogue = Catalogue::empty(CLUSTER);
    catalogue.append(&repository(), "n1", objects.into_iter().collect(), vec![]).await.unwrap();
    catalogue
}

/// Snapshots at 10 and 30 with the log from 11 to 60, then a gap, then a snapshot at 90 with the log up to 99.
async fn with_gap() -> Catalogue {
    catalogue([
        full(10),
        segment(11, 20, true),
        segment(21, 30, true),
        full(30),
        segment(31, 45, false),
        segment(46, 60, true),
        full(90),
        segment(91, 99, false),
    ])
    .await
}

fn to_index(index: u64) -> RestorePoint {
    RestorePoint::Index(LogIndex::new(index))
}

fn to_revision(revision: u64) -> RestorePoint {
    RestorePoint::Revision(Revision::new(revision))
}

fn to_minute(minute: u64) -> RestorePoint {
    RestorePoint::Time(WallTime::new(minute * MINUTE))
}

/// The last index of the plan's snapshot, and of each of its segments.
fn read(plan: &Plan) -> (u64, Vec<u64>) {
    (plan.full.last.index, plan.segments.iter().map(|object| object.last.index).collect())
}

#[tokio::test]
async fn a_restore_plan_has_the_newest_snapshot_before_the_restore_point_and_the_log_up_to_that_point() {
    let catalogue = with_gap().await;
    for (target, expected, index, revisions) in [
        (RestorePoint::Latest, (90, vec![99]), 99..=99, (900, None)),
        (to_index(10), (10, vec![]), 10..=10, (100, Some(100))),
        (to_index(20), (10, vec![20]), 20..=20, (200, Some(200))),
        (to_index(25), (10, vec![20, 30]), 25..=25, (200, Some(300))),
        (to_index(30), (30, vec![]), 30..=30, (300, Some(300))),
        (to_index(40), (30, vec![45]), 40..=40, (300, None)),
        (to_index(60), (30, vec![45, 60]), 60..=60, (600, Some(600))),
        (to_revision(100), (10, vec![]), 10..=10, (100, Some(100))),
        (to_revision(299), (10, vec![20, 30]), 20..=30, (299, Some(299))),
        // If the manifests can't locate the point, every segment that may hold it is read.
        (to_revision(301), (30, vec![45, 60]), 30..=60, (301, Some(301))),
        (to_revision(950), (90, vec![99]), 90..=99, (950, Some(950))),
        (to_minute(10), (10, vec![]), 10..=10, (100, Some(100))),
        // A command proposed at exactly that time is included. The first later one ends the restore.
        (to_minute(20), (10, vec![20]), 10..=20, (100, Some(200))),
        (to_minute(21), (10, vec![20, 30]), 20..=30, (200, Some(300))),
        // A snapshot written just before the time is not used, because its clock may be skewed.
        (to_minute(34), (10, vec![20, 30, 45]), 30..=45, (300, None)),
        (to_minute(35), (30, vec![45]), 30..=45, (300, None)),
        (to_minute(91), (90, vec![99]), 90..=99, (900, None)),
    ] {
        let plan = plan(&catalogue, target).unwrap();
        assert_eq!(read(&plan), expected, "{target}");
        assert_eq!((plan.index, plan.revision_min.get()), (index, revisions.0), "{target}");
        assert_eq!(plan.revision_max.map(Revision::get), revisions.1, "{target}");
    }
    let plan = plan(&catalogue, to_index(25)).unwrap();
    assert_eq!((plan.bytes(), plan.plain_bytes()), (1_200, 3_600));
    assert_eq!((plan.newest.index.get(), plan.newest.at), (99, Some(WallTime::new(99 * MINUTE))));
}

#[tokio::test]
async fn an_unreachable_point_is_rejected_with_the_restorable_ranges() {
    let catalogue = with_gap().await;
    assert_eq!(windows(&catalogue).len(), 2);
    let ranges = "1970-01-01T00:10:00.000Z (revision 100, index 10) to 1970-01-01T01:00:00.000Z (revision 600, index 60); \
                1970-01-01T01:30:00.000Z (revision 900, index 90) to 1970-01-01T01:39:00.000Z (index 99)";
    for (target, name) in [(to_index(9), "index 9"), (to_revision(99), "revision 99"), (to_index(100), "index 100")] {
        let error = plan(&catalogue, target).unwrap_err();
        assert_eq!(error.to_string(), format!("{name} is outside the restorable range: {ranges}"));
    }
    let future = RestorePoint::Time(WallTime::new(crate::clock::wall().get() + MINUTE));
    assert!(matches!(plan(&catalogue, to_minute(9)), Err(PlanError::Outside { .. })));
    // For a time after the last archived write, the error gives the time of that write.
    let error = plan(&catalogue, future).unwrap_err();
    let end = WallTime::new(99 * MINUTE);
    assert!(matches!(error, PlanError::Beyond { end: at, .. } if at == end), "{error}");
    assert!(error.to_string().starts_with("the archive ends at 1970-01-01T01:39:00.000Z: it does not show"), "{error}");
    assert_eq!(plan(&catalogue, RestorePoint::Time(end)).unwrap().index.end(), &99);
    for (target, name) in [(to_index(61), "index 61"), (to_index(89), "index 89"), (to_revision(700), "revision 700")] {
        let error = plan(&catalogue, target).unwrap_err();
        let expected =
            format!("{name} lies in a gap of the archive: entries 61 to 89 are missing; restorable range: {ranges}");
        assert_eq!(error.to_string(), expected);
    }
    assert!(matches!(plan(&catalogue, to_minute(70)), Err(PlanError::Gap { .. })));
}

#[tokio::test]
async fn an_archive_without_a_snapshot_says_what_is_missing() {
    let empty = Catalogue::empty(CLUSTER);
    assert_eq!(plan(&empty, RestorePoint::Latest), Err(PlanError::Nothing));
    let error = plan(&catalogue([segment(0, 5, true)]).await, RestorePoint::Latest).unwrap_err();
    assert!(error.to_string().contains("no snapshot to start from"), "{error}");
}

#[tokio::test]
async fn the_archive_ends_at_its_last_entry_not_its_last_manifest() {
    // The last archived entry is years old, but the manifest is new, as after a prune.
    let catalogue = catalogue([full(10), segment(11, 20, true)]).await;
    let until = plan(&catalogue, RestorePoint::Latest).unwrap().archived_until;
    assert!(until < WallTime::new(catalogue.head().unwrap().written_at));
    let at = plan(&catalogue, RestorePoint::Time(until)).unwrap();
    assert_eq!((read(&at), at.index.clone()), ((10, vec![20]), 10..=20));
    let later = plan(&catalogue, RestorePoint::Time(WallTime::new(until.get() + 1)));
    assert!(matches!(later, Err(PlanError::Beyond { .. })), "{later:?}");
}

#[tokio::test]
async fn a_restore_to_a_time_reports_entries_with_future_timestamps_and_reads_past_them() {
    let ahead = Object { times: Some((141 * MINUTE, 145 * MINUTE)), ..segment(21, 25, true) };
    let catalogue =
        catalogue([full(10), segment(11, 20, true), ahead, segment(26, 40, true), segment(41, 60, true)]).await;
    let ambiguous = plan(&catalogue, to_minute(45)).unwrap();
    assert_eq!((read(&ambiguous), ambiguous.index), ((10, vec![20, 25, 40, 60]), 20..=60));
    let astray = ambiguous.astray.unwrap();
    let marks = [astray.from, astray.to, astray.until].map(|mark| (mark.index.get(), mark.revision.map(Revision::get)));
    assert_eq!(marks, [(20, Some(200)), (25, Some(250)), (40, Some(400))]);
    assert_eq!(astray.ahead_ms, 119 * MINUTE);
    assert_eq!(ambiguous.archived_until, WallTime::new(60 * MINUTE));
    // A time before the anomaly is not ambiguous.
    let clear = plan(&catalogue, to_minute(15)).unwrap();
    assert_eq!((read(&clear), clear.astray), ((10, vec![20]), None));
}

#[tokio::test]
async fn a_restore_to_a_time_reads_a_merged_segment_whose_recorded_times_may_be_too_late() {
    // The merged object starts with entries stamped two hours ahead, followed by the writes of those two hours.
    let merged = Object { times: Some((141 * MINUTE, 142 * MINUTE)), ..segment(21, 140, true) };
    let catalogue = catalogue([full(10), segment(11, 20, true), merged, segment(141, 150, true)]).await;
    assert_eq!(read(&plan(&catalogue, to_minute(45)).unwrap()), (10, vec![20, 140]));
}

#[tokio::test]
async fn revisions_after_a_restore_start_above_any_that_clients_may_have_seen() {
    let catalogue = with_gap().await;
    let plan = plan(&catalogue, to_index(20)).unwrap();
    // The last segment records no revision. Its 800 bytes can't hold more than 100 commands.
    assert_eq!(plan.revision_archived_max.get(), 900 + 100);
    let unseen = |seconds: u64| {
        let now = WallTime::new(plan.archived_until.get() + 1_000 * seconds);
        plan.revision_unseen(now).get() - plan.revision_archived_max.get()
    };
    assert_eq!((unseen(0), unseen(10), unseen(3_600)), (1_000_000, 1_000_000, 360_000_000));
}

#[tokio::test]
async fn a_point_whose_log_does_not_fit_moves_toward_its_snapshot() {
    let catalogue = with_gap().await;
    let within = |bytes| plan_within(&catalogue, to_index(60), |plan| plan.plain_bytes() <= bytes).unwrap().index;
    assert_eq!([3_600, 2_800, 2_000, 0].map(within), [60..=60, 45..=45, 30..=30, 30..=30]);
}

fn at(index: u64) -> ManifestPosition {
    ManifestPosition { term: 1, leader: 1, index }
}

/// A segment with the entries after `previous`, or else a snapshot.
fn object(previous: Option<u64>, last: u64, bytes: u64) -> Object {
    Object {
        name: format!("{previous:?}-{last}"),
        kind: if previous.is_some() { Kind::Log } else { Kind::Full },
        bytes,
        sha256: Sha([0; 32]),
        plain_bytes: bytes,
        previous: previous.map(at),
        last: at(last),
        state: None,
        times: None,
    }
}

/// Whether the plan uses a snapshot, and its range, for local data that is right up to `local`.
fn catch_up(objects: &[Object], committed: u64, local: u64) -> Option<(bool, u64, u64)> {
    let catalogue = Catalogue::of(ClusterId::new(1), objects.to_vec());
    let plan = CatchUpPlan::new(&catalogue, [at(committed).into()], |entry| entry.index.get() <= local)?;
    Some((plan.full.is_some(), plan.after.index.get(), plan.end.index.get()))
}

#[test]
fn a_catch_up_reaches_the_archives_end_with_the_smallest_download() {
    let objects = [object(Some(10), 20, 900), object(Some(20), 30, 1), object(Some(30), 40, 1), object(None, 30, 100)];
    assert_eq!(catch_up(&objects, 5, 45), None);
    assert_eq!(catch_up(&objects, 5, 40), None);
    assert_eq!(catch_up(&objects, 5, 25), Some((false, 20, 40)));
    assert_eq!(catch_up(&objects, 23, 25), Some((false, 23, 40)));
    assert_eq!(catch_up(&objects, 28, 25), Some((false, 20, 40)), "the committed entry is in a lost end");
    assert_eq!(catch_up(&objects, 12, 15), Some((true, 30, 40)), "the snapshot is smaller than the log");
    assert_eq!(catch_up(&objects, 5, 8), Some((true, 30, 40)), "the log does not reach back");
}

#[test]
fn local_data_bridges_a_gap_in_the_archive() {
    let objects = [object(None, 10, 1), object(Some(20), 30, 1)];
    assert_eq!(catch_up(&objects, 15, 22), Some((false, 20, 30)));
    assert_eq!(catch_up(&objects, 15, 19), None);
}
