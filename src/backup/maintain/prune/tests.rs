//! Tests that retained points stay restorable, dropped objects last for the grace period, and nothing else is touched.

use std::sync::Arc;

use super::*;
use crate::backup::format::catalogue::BASE_EVERY;
use crate::backup::format::layout::{Kind, REPOSITORY};
use crate::backup::format::seal::{Identities, Recipients};
use crate::backup::maintain::verify::{Level, VerifyOptions};
use crate::backup::store::transfer::{self, store_entries};
use crate::backup::tests::faults::{Fault, Faults};
use crate::backup::tests::sample::{Archive, BEGAN, CLUSTER, Sample};

const ONLY_NEWEST: RetentionPolicy =
    RetentionPolicy { window: Duration::ZERO, hourly: 0, daily: 0, weekly: 0, monthly: 0, object_lock: Duration::ZERO };

/// A window that is long enough for the sample, whose timestamps are years old.
const ALL: RetentionPolicy = RetentionPolicy { window: Duration::from_hours(100 * 365 * 24), ..ONLY_NEWEST };

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

fn options(keep: &RetentionPolicy) -> PruneOptions<'_> {
    PruneOptions { keep, grace: GRACE, by: "test", lost: false, dry_run: false }
}

async fn archive() -> (Archive, Sample, Arc<Faults>) {
    let (repository, faults) = Faults::repository();
    let (archive, sample) = Archive::filled(repository, Recipients::default()).await;
    (archive, sample, faults)
}

fn in_days(days: u64) -> WallTime {
    WallTime::new(clock::wall().get() + days * DAY_MS)
}

async fn names(repository: &Repository) -> Vec<String> {
    let listed = verify::listed(repository, CLUSTER).await.unwrap();
    listed.into_keys().collect()
}

#[tokio::test]
async fn dropped_objects_are_deleted_after_the_grace_period() {
    let (mut archive, _, _) = archive().await;
    let repository = archive.repository.clone();
    let newest = archive.catalogue.fulls()[1].name.clone();
    let all = names(&repository).await;

    let first = run(&repository, CLUSTER, options(&ONLY_NEWEST), in_days(2)).await.unwrap();
    assert_eq!((first.plan.drops.len(), first.deleted.len(), first.waiting.len()), (5, 0, 5));
    assert_eq!(names(&repository).await, all, "nothing is deleted yet");
    assert_eq!(archive.catalogue.refresh(&repository).await.unwrap(), 1);
    assert_eq!(archive.catalogue.objects().map(|object| &object.name).collect::<Vec<_>>(), [&newest]);

    // The first run's report was stored at the real time, so the grace period starts there.
    let again = run(&repository, CLUSTER, options(&ONLY_NEWEST), in_days(0)).await.unwrap();
    assert_eq!((again.plan.drops.len(), again.deleted.len(), again.waiting.len()), (0, 0, 5));
    let later = run(&repository, CLUSTER, options(&ONLY_NEWEST), in_days(2)).await.unwrap();
    assert_eq!((later.deleted.len(), later.waiting.len()), (5, 0));
    assert_eq!(names(&repository).await, [newest]);
    assert!(repository.get(REPOSITORY, 1 << 20).await.is_ok());
}

#[tokio::test]
async fn a_dry_run_gives_the_same_summary_and_changes_nothing() {
    let (mut archive, _, _) = archive().await;
    let repository = archive.repository.clone();
    let all = names(&archive.repository).await;
    let dry = PruneOptions { dry_run: true, ..options(&ONLY_NEWEST) };
    let summary = run(&repository, CLUSTER, dry, in_days(2)).await.unwrap();
    assert_eq!(names(&repository).await, all);
    assert_eq!(archive.catalogue.refresh(&repository).await.unwrap(), 0);
    assert_eq!(report::list(&repository, CLUSTER).await.unwrap(), []);
    assert_eq!(run(&repository, CLUSTER, options(&ONLY_NEWEST), in_days(2)).await.unwrap(), summary);
}

#[tokio::test]
async fn orphans_are_deleted_after_the_grace_period_and_unrelated_objects_never() {
    let (archive, _, _) = archive().await;
    let repository = &archive.repository;
    let orphan = Layout::new(CLUSTER).full(99, 1, true);
    let unrelated = ["0000000000000007/full/notes.txt", "0000000000000007/other/x.snapshot.zst", "holiday.jpg"];
    for name in unrelated.into_iter().chain([orphan.as_str()]) {
        repository.create(name, "x".into()).await.unwrap();
    }
    let young = run(repository, CLUSTER, options(&ALL), in_days(0)).await.unwrap();
    assert_eq!((young.waiting.len(), young.deleted.len()), (1, 0));
    let old = run(repository, CLUSTER, options(&ALL), in_days(2)).await.unwrap();
    assert_eq!(old.deleted.iter().map(|object| &object.name).collect::<Vec<_>>(), [&orphan]);
    for name in unrelated {
        repository.head(name).await.unwrap();
    }
}

#[tokio::test]
async fn objects_of_a_lost_archive_are_deleted_only_on_request() {
    let (mut archive, mut sample, _) = archive().await;
    let repository = archive.repository.clone();
    let old = names(&repository).await;
    for object in repository.list(&Layout::new(CLUSTER).chain(), None).await.unwrap() {
        repository.delete(&object.name).await.unwrap();
    }
    // Prune before a new archive exists, after it has started, and after its first manifests and snapshot are deleted.
    let pruned = run(&repository, CLUSTER, options(&ONLY_NEWEST), in_days(2)).await.unwrap();
    assert_eq!((pruned.lost.len(), pruned.deleted.len()), (old.len(), 0));
    tokio::time::sleep(Duration::from_millis(20)).await;
    archive.catalogue = Catalogue::empty(CLUSTER);
    let first = sample.archive_full(&mut archive).await;
    let orphan = Layout::new(CLUSTER).full(99, 1, true);
    repository.create(&orphan, "x".into()).await.unwrap();
    let pruned = run(&repository, CLUSTER, options(&ONLY_NEWEST), in_days(2)).await.unwrap();
    assert_eq!(pruned.deleted.iter().map(|object| &object.name).collect::<Vec<_>>(), [&orphan]);
    while archive.catalogue.head().unwrap().seq < BASE_EVERY {
        archive.catalogue.append(&repository, "n1", vec![], vec![]).await.unwrap();
    }
    sample.grow(10);
    let newest = sample.archive_full(&mut archive).await;
    for days in [2, 4] {
        let pruned = run(&repository, CLUSTER, options(&ONLY_NEWEST), in_days(days)).await.unwrap();
        assert_eq!(pruned.lost.len(), old.len());
    }
    assert!(repository.head(&Layout::new(CLUSTER).manifest(1)).await.is_err());
    let left = names(&repository).await;
    assert!(old.iter().all(|name| left.contains(name)), "with its manifests put back it can be restored");
    assert!(left.len() == old.len() + 1 && left.contains(&newest) && !left.contains(&first), "{left:?}");
    let asked = PruneOptions { lost: true, ..options(&ONLY_NEWEST) };
    assert_eq!(run(&repository, CLUSTER, asked, in_days(0)).await.unwrap().deleted, [], "not within the grace");
    assert_eq!(run(&repository, CLUSTER, asked, in_days(2)).await.unwrap().deleted.len(), old.len());
    assert_eq!(names(&repository).await, [newest]);
}

#[tokio::test]
async fn the_only_snapshot_of_a_lost_archive_is_kept_until_the_new_archives_first_snapshot_is_deleted() {
    let (repository, _) = Faults::repository();
    let mut archive = Archive::new(repository.clone(), Recipients::default()).await;
    let mut sample = Sample::new(1, 30);
    let (path, meta) = sample.snapshot();
    let only = transfer::store_snapshot(
        &repository,
        transfer::UploadFile::at(&path),
        &meta,
        &archive.recipients,
        async |_| {},
    )
    .await
    .unwrap();
    tokio::time::sleep(Duration::from_millis(20)).await;
    sample.archive_full(&mut archive).await;
    let pruned = run(&repository, CLUSTER, options(&ALL), in_days(2)).await.unwrap();
    assert_eq!(pruned.deleted, []);
    assert_eq!(pruned.waiting.iter().map(|object| &object.name).collect::<Vec<_>>(), [&only.name]);

    tokio::time::sleep(Duration::from_millis(20)).await;
    sample.grow(10);
    let newest = sample.archive_full(&mut archive).await;
    // The first snapshot is dropped, then deleted after its grace period, and then the orphan follows.
    for days in [2, 4, 6] {
        run(&repository, CLUSTER, options(&ONLY_NEWEST), in_days(days)).await.unwrap();
    }
    assert_eq!(names(&repository).await, [newest]);
}

#[tokio::test]
async fn a_listed_object_that_predates_the_archive_does_not_count_as_lost() {
    let (repository, _) = Faults::repository();
    let mut archive = Archive::new(repository.clone(), Recipients::default()).await;
    let mut sample = Sample::new(1, 30);
    // Two nodes upload a first snapshot concurrently, and the later upload is listed first.
    let (path, meta) = sample.snapshot();
    let other = transfer::store_snapshot(
        &repository,
        transfer::UploadFile::at(&path),
        &meta,
        &archive.recipients,
        async |_| {},
    )
    .await
    .unwrap();
    tokio::time::sleep(Duration::from_millis(20)).await;
    sample.archive_full(&mut archive).await;
    archive.catalogue.append(&repository, "n2", vec![other], vec![]).await.unwrap();
    sample.grow(10);
    let newest = sample.archive_full(&mut archive).await;
    for days in [2, 4] {
        assert_eq!(run(&repository, CLUSTER, options(&ONLY_NEWEST), in_days(days)).await.unwrap().lost, []);
    }
    assert_eq!(names(&repository).await, [newest]);
}

#[tokio::test]
async fn nothing_is_dropped_while_a_retained_object_is_missing() {
    let (archive, _, _) = archive().await;
    let repository = &archive.repository;
    let newest = archive.catalogue.fulls()[1].name.clone();
    repository.delete(&newest).await.unwrap();
    let error = run(repository, CLUSTER, options(&ONLY_NEWEST), in_days(2)).await.unwrap_err();
    assert!(matches!(&error, PruneError::Incomplete { name, .. } if *name == newest), "{error}");
    assert_eq!(Catalogue::read(repository, CLUSTER).await.unwrap(), archive.catalogue);
}

#[tokio::test]
async fn locked_objects_are_neither_dropped_nor_deleted() {
    let (archive, sample, _) = archive().await;
    let repository = &archive.repository;
    let now = WallTime::new(BEGAN + sample.last() * 1000 + 10 * DAY_MS);
    let keep = RetentionPolicy { object_lock: Duration::from_hours(11 * 24), ..ONLY_NEWEST };
    assert_eq!(run(repository, CLUSTER, options(&keep), now).await.unwrap().plan.drops, []);
    let orphan = Layout::new(CLUSTER).full(99, 1, true);
    repository.create(&orphan, "x".into()).await.unwrap();
    let locked = run(repository, CLUSTER, options(&keep), in_days(5)).await.unwrap();
    assert!(locked.deleted.is_empty() && locked.waiting.iter().any(|object| object.name == orphan));
    let free = run(repository, CLUSTER, options(&keep), in_days(12)).await.unwrap();
    assert!(free.deleted.iter().any(|object| object.name == orphan));
}

#[tokio::test]
async fn superseded_manifests_are_deleted_without_breaking_readers() {
    let (mut archive, mut sample, _) = archive().await;
    let mut stale = archive.catalogue.clone();
    while archive.catalogue.head().unwrap().seq < BASE_EVERY + 3 {
        let first = sample.last() + 1;
        sample.grow(1);
        sample.archive_log(&mut archive, first..=first).await;
    }
    let repository = &archive.repository;
    let young = run(repository, CLUSTER, options(&ALL), in_days(0)).await.unwrap();
    assert_eq!(young.manifests, 0);
    let old = run(repository, CLUSTER, options(&ALL), in_days(1)).await.unwrap();
    assert_eq!(old.manifests as u64, BASE_EVERY - 1);
    assert_eq!(Catalogue::read(repository, CLUSTER).await.unwrap(), archive.catalogue);
    assert_eq!(Catalogue::walk(repository, CLUSTER, |_, _| {}).await.unwrap(), archive.catalogue);
    // A node with a very old catalogue catches up.
    stale.refresh(repository).await.unwrap();
    assert_eq!(stale, archive.catalogue);
}

#[tokio::test]
async fn a_failed_delete_is_reported_and_the_next_run_completes_it() {
    let (archive, _, faults) = archive().await;
    let repository = &archive.repository;
    run(repository, CLUSTER, options(&ONLY_NEWEST), in_days(0)).await.unwrap();
    faults.set(Fault::Forbid("delete"));
    let error = run(repository, CLUSTER, options(&ONLY_NEWEST), in_days(3)).await.unwrap_err();
    assert!(matches!(&error, PruneError::Store(StoreError::Forbidden { .. })), "{error}");
    faults.clear();
    let done = run(repository, CLUSTER, options(&ONLY_NEWEST), in_days(3)).await.unwrap();
    assert_eq!(done.deleted.len(), 5);
    assert_eq!(done.plan.kept.len(), 1);
    assert!(archive.catalogue.fulls().iter().all(|full| full.kind == Kind::Full));
}

#[tokio::test]
async fn pruning_keeps_the_newest_hundred_reports_and_the_last_passed_report() {
    let (archive, _, _) = archive().await;
    let repository = &archive.repository;
    let proof = |passed, at| StoredReport::new(ReportKind::Drill, "n1", passed, WallTime::new(at), WallTime::new(at));
    for at in 1..=150 {
        report::write(repository, CLUSTER, &proof(at == 5, at)).await.unwrap();
    }
    assert_eq!(run(repository, CLUSTER, options(&ALL), in_days(0)).await.unwrap().proofs, 49);
    let newest = report::newest(repository, CLUSTER, ReportKind::Drill, true).await.unwrap().unwrap();
    assert_eq!((newest.at, report::list(repository, CLUSTER).await.unwrap().len()), (5, 101));
}

#[tokio::test]
async fn a_grace_period_too_short_for_uploads_to_reach_a_manifest_is_rejected() {
    let (archive, _, _) = archive().await;
    let short = PruneOptions { grace: NAME_WITHIN - Duration::from_secs(1), ..options(&ALL) };
    let error = run(&archive.repository, CLUSTER, short, in_days(1)).await.unwrap_err();
    assert!(matches!(error, PruneError::Grace(_)) && error.to_string().contains("1h"), "{error}");
    run(&archive.repository, CLUSTER, PruneOptions { grace: NAME_WITHIN, ..short }, in_days(1)).await.unwrap();
}

#[tokio::test]
async fn recently_merged_segments_are_kept_regardless_of_their_age() {
    let (mut archive, sample, _) = archive().await;
    let repository = archive.repository.clone();
    let segments: Vec<String> = archive.catalogue.segments().iter().map(|segment| segment.name.clone()).collect();
    // The store uses the real clock. Prune at a time when the segments are older than the grace period, but their
    // replacement is not.
    let before_merging = clock::wall();
    tokio::time::sleep(Duration::from_millis(20)).await;
    let previous = Some(sample.entries[29].position);
    let entries = sample.entries[30..].to_vec();
    let merged = store_entries(&repository, CLUSTER, previous, entries, Some(sample.marks[69]), &archive.recipients);
    archive.catalogue.append(&repository, "n1", vec![merged.await.unwrap()], segments.clone()).await.unwrap();
    let after_grace = WallTime::new(before_merging.get() + u64::try_from(GRACE.as_millis()).unwrap());
    let early = run(&repository, CLUSTER, options(&ALL), after_grace).await.unwrap();
    assert_eq!((early.deleted.len(), early.waiting.len()), (0, segments.len()), "a restore may be reading them");
    let later = run(&repository, CLUSTER, options(&ALL), in_days(1)).await.unwrap();
    assert_eq!((later.deleted.len(), later.waiting.len()), (segments.len(), 0));
}

/// Asserts that the archive restores to the newest state.
async fn check(repository: &Repository, sample: &Sample) {
    let identities = Identities::default();
    let scope = VerifyOptions { level: Level::Replay, identities: &identities, scratch: sample.folder.path() };
    let report = verify::verify(repository, CLUSTER, scope, &|_| {}).await.unwrap();
    assert!(report.passed(), "{:?}", report.findings);
    assert_eq!(report.reached.unwrap().0, sample.entries[69].position);
}

#[tokio::test]
async fn a_run_killed_at_any_point_leaves_a_restorable_archive_and_the_next_run_completes_it() {
    let mut killed_after = 0;
    let mut done = false;
    while !done {
        let (archive, sample, faults) = archive().await;
        let repository = &archive.repository;
        for orphan in 1..4 {
            repository.create(&Layout::new(CLUSTER).full(99, orphan, true), "x".into()).await.unwrap();
        }
        // The first run drops objects, and the second deletes them.
        faults.set(Fault::KilledAfter(killed_after));
        let mut ran = Ok(PruneSummary::default());
        for days in [0, 3] {
            if ran.is_ok() {
                ran = run(repository, CLUSTER, options(&ONLY_NEWEST), in_days(days)).await;
            }
        }
        done = ran.is_ok();
        faults.clear();
        check(repository, &sample).await;
        for days in [0, 3] {
            run(repository, CLUSTER, options(&ONLY_NEWEST), in_days(days)).await.unwrap();
        }
        check(repository, &sample).await;
        assert_eq!(names(repository).await.len(), 1, "killed after {killed_after}");
        killed_after += 1;
    }
    assert!(killed_after > 8, "a note, a manifest and deletions: {killed_after}");
}

#[tokio::test]
async fn a_kept_object_that_a_listing_omits_does_not_stop_pruning() {
    let (archive, _, faults) = archive().await;
    faults.set(Fault::Unlisted(".zst"));
    let pruned = run(&archive.repository, CLUSTER, options(&ONLY_NEWEST), in_days(2)).await.unwrap();
    assert!(!pruned.plan.drops.is_empty() && pruned.deleted.is_empty(), "{pruned:?}");
}
