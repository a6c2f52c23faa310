//! Tests that one node maintains an archive, on schedule or late, within its permissions.

use std::collections::BTreeSet;

use super::*;
use crate::backup::format::catalogue::{BASE_EVERY, Catalogue};
use crate::backup::format::seal::Recipients;
use crate::backup::tests::faults::{Fault, Faults};
use crate::backup::tests::sample::{Archive, CLUSTER};

const MINUTE: u64 = 60_000;

async fn archive() -> Archive {
    Archive::filled(Faults::repository().0, Recipients::default()).await.0
}

fn maintainer(repository: &Repository, keep: Option<RetentionPolicy>) -> (Maintainer, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let always: Schedule = "* * * * *".parse().unwrap();
    let level = Level::Replay;
    let care = MaintenanceSettings { verify: always.clone(), level, identity_file: None, keep, prune: always };
    let author = "n1".to_owned();
    let repository = repository.clone();
    let scratch = dir.path().join("scratch");
    (Maintainer { cluster: CLUSTER, author, care, repository, scratch, health: latest_value::Sender::new(None) }, dir)
}

fn names(archive: &Archive) -> BTreeSet<String> {
    archive.catalogue.objects().map(|object| object.name.clone()).collect()
}

/// Refreshes the catalogue, and returns the names of its objects.
async fn reread(archive: &mut Archive) -> BTreeSet<String> {
    archive.catalogue.refresh(&archive.repository).await.unwrap();
    names(archive)
}

/// A time in the future, so that the objects that a test has just created have an age.
fn in_minutes(minutes: u64) -> WallTime {
    WallTime::new(clock::wall().get() + minutes * MINUTE)
}

/// The state of a node that has been the archiver for a long time.
fn long_active() -> MaintenanceState {
    MaintenanceState { active_since: Some(WallTime::ZERO), ..MaintenanceState::default() }
}

/// Appends until the chain has this many manifests.
async fn lengthen(archive: &mut Archive, manifests: u64) {
    while archive.catalogue.head().unwrap().seq < manifests {
        archive.catalogue.append(&archive.repository, "n1", vec![], vec![]).await.unwrap();
    }
}

async fn manifests(repository: &Repository) -> usize {
    repository.list(&Layout::new(CLUSTER).chain(), None).await.unwrap().len()
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_pipe_as_identity_file_fails_instead_of_blocking() {
    let archive = archive().await;
    let (mut maintainer, dir) = maintainer(&archive.repository, None);
    let pipe = dir.path().join("key.txt");
    rustix::fs::mknodat(rustix::fs::CWD, &pipe, rustix::fs::FileType::Fifo, rustix::fs::Mode::RWXU, 0).unwrap();
    maintainer.care.identity_file = Some(pipe);
    let error = maintainer.verify(Level::Content).await.unwrap_err();
    assert!(error.to_string().contains("key.txt is not a regular file"), "{error}");
}

#[tokio::test]
async fn an_empty_target_causes_no_warning() {
    let (repository, _) = Faults::repository();
    let (maintainer, _dir) = maintainer(&repository, None);
    let active = latest_value::Sender::new(false);
    for is_active in [false, true] {
        active.send_replace(is_active);
        let result = maintainer.run_due(&active.subscribe(), &mut long_active(), in_minutes(2)).await;
        assert!(result.as_ref().is_err_and(MaintenanceError::is_empty_archive), "{result:?}");
    }
}

#[tokio::test]
async fn an_archive_is_as_old_as_the_first_snapshot_or_report_of_its_own_cluster() {
    let repository = archive().await.repository;
    let since = async |cluster| ArchiveHealth::read(&repository, cluster).await.unwrap().since;
    let snapshots = repository.list(&Layout::new(CLUSTER).data(Kind::Full), None).await.unwrap();
    assert_eq!(since(CLUSTER).await, snapshots[0].stored_at);

    let long_ago = WallTime::new(MINUTE);
    let pruned = report::StoredReport::new(ReportKind::Prune, "n1", true, long_ago, long_ago);
    report::write(&repository, CLUSTER, &pruned).await.unwrap();
    assert_eq!(since(CLUSTER).await, long_ago);

    let recovered_at = clock::wall();
    assert!(since(ClusterId::new(CLUSTER.get() + 1)).await >= recovered_at);
}

#[test]
fn a_run_is_due_once_a_scheduled_time_has_passed_since_the_last_run() {
    let schedule: Schedule = "*/10 * * * *".parse().unwrap();
    let at = |minutes: u64| WallTime::new(minutes * MINUTE);
    let is_due = |last, now| is_due(&schedule, at(last), WallTime::ZERO, at(now));
    assert!(!is_due(1, 9) && is_due(1, 10) && is_due(1, 99));
    assert!(!is_due(10, 19));
}

#[test]
fn missed_scheduled_maintenance_runs_once_after_a_delay() {
    let schedule: Schedule = "0 5 * * *".parse().unwrap();
    let at = |hours: u64, minutes: u64| WallTime::new((hours * 60 + minutes) * MINUTE);
    // The last run was on day one. The node starts again at 09:00 on day three.
    let last = at(5, 7);
    let began = at(57, 0);
    assert!(!is_due(&schedule, last, began, at(57, 4)), "the node may be in a crash loop");
    assert!(is_due(&schedule, last, began, at(57, 5)));
    assert!(!is_due(&schedule, at(57, 6), began, at(57, 30)), "the run is made up only once");
    assert!(is_due(&schedule, at(57, 6), at(76, 59), at(77, 0)), "a run that is on time is not delayed");
}

#[tokio::test]
async fn only_the_archiver_verifies_and_it_stores_a_report() {
    let mut archive = archive().await;
    let (maintainer, _dir) = maintainer(&archive.repository, None);
    let active = latest_value::Sender::new(false);
    let mut state = long_active();
    let before = names(&archive);
    maintainer.run_due(&active.subscribe(), &mut state, in_minutes(2)).await.unwrap();
    assert_eq!(maintainer.health.borrow().as_ref().unwrap().verified, None, "another node archives");
    active.send_replace(true);
    maintainer.run_due(&active.subscribe(), &mut state, in_minutes(2)).await.unwrap();
    assert_eq!(
        maintainer.health.borrow().as_ref().unwrap().verified,
        None,
        "the node has only just become the archiver"
    );
    maintainer.run_due(&active.subscribe(), &mut state, in_minutes(8)).await.unwrap();
    let health = maintainer.health.borrow().clone().unwrap();
    assert!(health.verified.is_some() && health.read.is_some(), "{health:?}");
    assert!(health.failed.is_none() && health.drilled.is_none(), "{health:?}");
    let proof = report::newest(&archive.repository, CLUSTER, ReportKind::Verify, true).await.unwrap().unwrap();
    assert_eq!((proof.level, proof.by.as_str()), (Some(4), "n1"));
    assert!(!maintainer.scratch.exists());
    assert_eq!(reread(&mut archive).await, before, "nothing is removed without a retention policy");
}

#[tokio::test]
async fn only_the_archiver_prunes() {
    let mut archive = archive().await;
    let none = RetentionPolicy {
        window: Duration::ZERO,
        hourly: 0,
        daily: 0,
        weekly: 0,
        monthly: 0,
        object_lock: Duration::ZERO,
    };
    let (maintainer, _dir) = maintainer(&archive.repository, Some(none));
    let active = latest_value::Sender::new(false);
    let before = names(&archive);
    maintainer.run_due(&active.subscribe(), &mut long_active(), in_minutes(2)).await.unwrap();
    assert_eq!(reread(&mut archive).await, before);
    active.send_replace(true);
    maintainer.run_due(&active.subscribe(), &mut long_active(), in_minutes(2)).await.unwrap();
    let after = reread(&mut archive).await;
    assert!(after.len() < before.len() && archive.catalogue.fulls().len() == 1, "{after:?}");
    // Every run stores a report, even if it drops nothing, so that the next archiver does not repeat it.
    maintainer.run_due(&active.subscribe(), &mut long_active(), in_minutes(4)).await.unwrap();
    let summaries = report::list(&archive.repository, CLUSTER).await.unwrap();
    assert_eq!(summaries.iter().filter(|summary| summary.kind == ReportKind::Prune).count(), 3);
}

#[tokio::test]
async fn corruption_is_reported_until_a_verification_passes() {
    let archive = archive().await;
    let victim = names(&archive).into_iter().next().unwrap();
    let kept = archive.repository.get(&victim, 1 << 24).await.unwrap();
    archive.repository.delete(&victim).await.unwrap();
    let (maintainer, _dir) = maintainer(&archive.repository, None);
    let active = latest_value::Sender::new(true);
    maintainer.run_due(&active.subscribe(), &mut long_active(), in_minutes(2)).await.unwrap();
    let failed = maintainer.health.borrow().clone().unwrap().failed.unwrap().1;
    assert!(failed.starts_with("verify: ") && failed.contains(&victim), "{failed}");
    archive.repository.create(&victim, kept).await.unwrap();
    let mut state = long_active();
    maintainer.verify(Level::Chain).await.unwrap();
    maintainer.read(&mut state).await.unwrap();
    assert!(maintainer.health.borrow().clone().unwrap().failed.is_some(), "a lower level does not clear it");
    maintainer.verify(Level::Replay).await.unwrap();
    maintainer.read(&mut state).await.unwrap();
    let health = maintainer.health.borrow().clone().unwrap();
    assert!(health.failed.is_none() && health.read == health.verified, "{health:?}");
}

#[tokio::test]
async fn superseded_manifests_are_trimmed_hourly_without_a_retention_policy() {
    let (repository, faults) = Faults::repository();
    let (mut archive, _sample) = Archive::filled(repository, Recipients::default()).await;
    lengthen(&mut archive, BASE_EVERY + 5).await;
    let (maintainer, _dir) = maintainer(&archive.repository, None);
    let active = latest_value::Sender::new(false);
    let mut state = long_active();
    let before = names(&archive);
    maintainer.run_due(&active.subscribe(), &mut state, in_minutes(61)).await.unwrap();
    assert_eq!(manifests(&archive.repository).await as u64, BASE_EVERY + 5, "another node archives");
    active.send_replace(true);
    maintainer.run_due(&active.subscribe(), &mut state, in_minutes(2)).await.unwrap();
    assert_eq!(manifests(&archive.repository).await as u64, BASE_EVERY + 5, "the grace period is not over");
    maintainer.run_due(&active.subscribe(), &mut state, in_minutes(62)).await.unwrap();
    assert_eq!(manifests(&archive.repository).await as u64, BASE_EVERY + 5, "only this node's clock is ahead");
    faults.set_ahead(Duration::from_mins(61));
    lengthen(&mut archive, BASE_EVERY + 6).await;
    maintainer.run_due(&active.subscribe(), &mut state, in_minutes(121)).await.unwrap();
    assert_eq!(manifests(&archive.repository).await as u64, BASE_EVERY + 6, "the last trim was under an hour ago");
    maintainer.run_due(&active.subscribe(), &mut state, in_minutes(122)).await.unwrap();
    assert_eq!(manifests(&archive.repository).await, 7);
    assert_eq!(reread(&mut archive).await, before);
}

#[tokio::test]
async fn a_denied_trim_is_reported_for_a_long_chain_and_retried_after_a_day() {
    let (repository, faults) = Faults::repository();
    let (mut archive, _sample) = Archive::filled(repository, Recipients::default()).await;
    lengthen(&mut archive, BASE_EVERY + 1).await;
    faults.set_ahead(Duration::from_mins(61));
    lengthen(&mut archive, BASE_EVERY + 2).await;
    let (maintainer, _dir) = maintainer(&archive.repository, None);
    let active = latest_value::Sender::new(true);
    let mut state = long_active();
    faults.set(Fault::Forbid("delete"));
    maintainer.run_due(&active.subscribe(), &mut state, in_minutes(62)).await.unwrap();
    let unpruned = |maintainer: &Maintainer| maintainer.health.borrow().clone().unwrap().unpruned;
    let (since, why) = unpruned(&maintainer).expect("the chain exceeds the test's limit");
    assert!(why.contains("258 manifests") && why.contains("AccessDenied"), "{why}");
    faults.clear();
    maintainer.run_due(&active.subscribe(), &mut state, in_minutes(200)).await.unwrap();
    assert_eq!(unpruned(&maintainer).map(|(summary, _)| summary), Some(since), "the trim is not retried yet");
    maintainer.run_due(&active.subscribe(), &mut state, in_minutes(62 + 24 * 60 + 1)).await.unwrap();
    assert_eq!((manifests(&archive.repository).await, unpruned(&maintainer)), (3, None));
}

#[tokio::test]
async fn a_broken_manifest_chain_is_not_trimmed_and_gets_one_verification_report() {
    let (repository, faults) = Faults::repository();
    let (mut archive, _sample) = Archive::filled(repository, Recipients::default()).await;
    lengthen(&mut archive, BASE_EVERY + 1).await;
    faults.set_ahead(Duration::from_mins(61));
    lengthen(&mut archive, BASE_EVERY + 2).await;
    let name = Layout::new(CLUSTER).manifest(99);
    let intact = archive.repository.get(&name, 1 << 20).await.unwrap();
    faults.put_raw(&name, String::from_utf8(intact.to_vec()).unwrap().replace("n1", "n9").into()).await;
    let (maintainer, _dir) = maintainer(&archive.repository, None);
    // No scheduled verification may fall into the next hours, whatever the date is.
    let hour = in_minutes(12 * 60).get() / (60 * MINUTE) % 24;
    let care = MaintenanceSettings {
        verify: format!("0 {hour} 1 1 *").parse().unwrap(),
        level: Level::Exist,
        ..maintainer.care.clone()
    };
    let maintainer = Maintainer { care, ..maintainer };
    let active = latest_value::Sender::new(true);
    let mut state = long_active();
    for hours in 1..4 {
        maintainer.run_due(&active.subscribe(), &mut state, in_minutes(hours * 61)).await.unwrap_err();
        let health = maintainer.health.borrow().clone().unwrap();
        assert!(health.failed.unwrap().1.contains("manifest 100 does not continue"));
        assert!(health.unpruned.unwrap().1.contains("manifests were not removed"));
    }
    assert_eq!(manifests(&archive.repository).await as u64, BASE_EVERY + 2);
    let summaries = report::list(&archive.repository, CLUSTER).await.unwrap();
    assert_eq!(summaries.len(), 1, "once: {summaries:?}");
    assert_eq!(Catalogue::read(&archive.repository, CLUSTER).await.unwrap(), archive.catalogue);
}

#[tokio::test]
async fn a_failed_verification_is_not_cleared_by_passing_at_a_lower_level() {
    let archive = archive().await;
    let (maintainer, _dir) = maintainer(&archive.repository, None);
    let mut at = 1_000;
    let mut verified = async |level: u8, passed: bool, times: usize| {
        for _ in 0..times {
            at += 1_000;
            let time = WallTime::new(at);
            let proof = report::StoredReport::new(ReportKind::Verify, "n1", passed, time, time);
            let findings = if passed { vec![] } else { vec!["x is damaged".to_owned()] };
            let proof = report::StoredReport { level: Some(level), findings, ..proof };
            report::write(&archive.repository, CLUSTER, &proof).await.unwrap();
        }
    };
    let failed = async |maintainer: &Maintainer| {
        maintainer.read(&mut long_active()).await.unwrap();
        maintainer.health.borrow().clone().unwrap().failed.is_some()
    };
    verified(4, false, 1).await;
    verified(2, true, REPORTS_MIN + 10).await;
    verified(2, false, 1).await;
    verified(2, true, 120).await;
    assert!(failed(&maintainer).await);
    // Pruning keeps the failed report.
    let forever = RetentionPolicy { window: Duration::from_secs(u64::from(u32::MAX)), ..RetentionPolicy::default() };
    let options = PruneOptions { keep: &forever, grace: prune::GRACE, by: "test", lost: false, dry_run: false };
    let pruned = prune::run(&archive.repository, CLUSTER, options, clock::wall()).await.unwrap();
    assert!(pruned.proofs > 90 && failed(&maintainer).await, "{}", pruned.proofs);
    verified(4, true, 1).await;
    verified(2, true, REPORTS_MIN + 1).await;
    assert!(!failed(&maintainer).await);
}

#[tokio::test]
async fn times_from_the_future_postpone_no_run_and_hide_no_failure() {
    let repository = archive().await.repository;
    let (maintainer, _dir) = maintainer(&repository, Some(RetentionPolicy::default()));
    let future = in_minutes(5_000_000);
    for kind in [ReportKind::Verify, ReportKind::Drill, ReportKind::Prune] {
        let passed =
            report::StoredReport { level: Some(4), ..report::StoredReport::new(kind, "n1", true, future, future) };
        report::write(&repository, CLUSTER, &passed).await.unwrap();
    }
    let failed = report::StoredReport::new(
        ReportKind::Verify,
        "n1",
        false,
        clock::wall(),
        after(clock::wall(), Duration::from_millis(1)),
    );
    report::write(&repository, CLUSTER, &failed).await.unwrap();
    let health = ArchiveHealth::read(&repository, CLUSTER).await.unwrap();
    assert!(health.failed.is_some() && health.verified.max(health.drilled) <= Some(clock::wall()), "{health:?}");

    let mut state = MaintenanceState {
        active_since: Some(future),
        verified: future,
        pruned: future,
        trim_at: future,
        ..MaintenanceState::default()
    };
    let active = latest_value::Sender::new(true);
    let now = in_minutes(8);
    for now in [in_minutes(2), now] {
        maintainer.run_due(&active.subscribe(), &mut state, now).await.unwrap();
    }
    assert_eq!([state.verified, state.pruned], [now; 2]);
    assert!(state.trim_at < future);
}

#[tokio::test]
async fn nothing_is_pruned_right_after_the_clock_has_jumped_ahead() {
    let repository = archive().await.repository;
    let (maintainer, _dir) = maintainer(&repository, Some(RetentionPolicy::default()));
    let mut state = long_active();
    state.steady.read(WallTime::new(clock::wall().get() - 60 * MINUTE));
    let now = in_minutes(2);
    maintainer.run_due(&latest_value::Sender::new(true).subscribe(), &mut state, now).await.unwrap();
    assert_eq!([state.verified, state.pruned], [now, WallTime::ZERO]);
}
