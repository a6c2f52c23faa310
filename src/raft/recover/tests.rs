//! Tests of recovery: surveying a stopped member's data, then opening, reading and writing the new cluster.

pub(crate) mod fixture;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use self::fixture::{OLD, StoppedMember, TERM, VOTED, leave, log_id, lose_end, member, put, snapshot};
use super::*;
use crate::clock;
use crate::encryption::{self, Keyring};
use crate::raft::{Fatal, LogConfig, OpenError, RaftConfig, RaftIdentity, RaftNode};
use crate::state::Level;
use crate::telemetry::Metrics;
use crate::test_support::files::store_dir;
use crate::transport::memory::Network;
use crate::types::{FormerMember, Key};

async fn survey(source: DataSource, config: LogConfig) -> Result<Survey, RecoverError> {
    Ok(source::survey(source, None, config).await?.0)
}

/// Builds a member in `into` from all surveyed data, and skips that many revisions.
async fn recover(
    survey: &Survey,
    initial_member: &InitialMember,
    skipped: u64,
    into: &Path,
    config: LogConfig,
) -> Result<Recovered, RecoverError> {
    let state = RecoveredState::load(survey, survey.last.index, into, true, config.clone()).await?;
    state.finish(survey.term, initial_member, RevisionBump::By(skipped), into, config).await
}

const NEW: ClusterId = ClusterId::new(8);

/// How long anything may take before a test fails.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The member has no zone, so it inherits the one from the old membership.
fn initial_member() -> InitialMember {
    InitialMember { cluster: NEW, id: NodeId::new(3), member: Member { zone: String::new(), ..member(3) } }
}

async fn stopped_member(left: StoppedMember) -> TempDir {
    let dir = store_dir().unwrap();
    leave(dir.path(), left).await;
    dir
}

async fn survey_member(dir: &Path) -> Result<Survey, RecoverError> {
    survey(DataSource::Member { dir: dir.to_owned(), cluster: OLD }, LogConfig::default()).await
}

/// Recovers the new cluster into a new directory.
async fn recover_new(survey: &Survey, skipped: u64) -> (TempDir, Recovered) {
    let into = store_dir().unwrap();
    let recovered = recover(survey, &initial_member(), skipped, into.path(), LogConfig::default()).await.unwrap();
    (into, recovered)
}

async fn open(dir: &Path, cluster: ClusterId) -> Result<RaftNode, OpenError> {
    let transport = Arc::new(Network::new().endpoint("n3"));
    let identity = RaftIdentity { cluster, me: NodeId::new(3), zone: String::new(), transport };
    RaftNode::open(None, &RaftConfig::small(dir), identity, &Metrics::new(), Fatal::default()).await
}

/// Asserts that the node serves alone, has every key up to `last`, and accepts writes.
async fn assert_serves(dir: &Path, recovered: &Recovered, last: u64) {
    let node = open(dir, NEW).await.unwrap();
    let deadline = clock::now() + TIMEOUT;
    node.read_barrier(deadline).await.unwrap();
    let view = node.reader().view();
    assert_eq!(view.revision(), recovered.revision);
    for index in 0..=last + 1 {
        let found = view.get(&Key::new(format!("key-{index}")).unwrap()).unwrap();
        assert_eq!(found.is_some(), (1..=last).contains(&index), "key-{index}");
        assert!(found.is_none_or(|record| record.meta.mod_revision.get() == index));
    }
    let outcome = node.submit(put(last + 1, WallTime::ZERO), deadline).await.unwrap();
    assert!(outcome.is_ok());
    assert_eq!(node.reader().applied().revision, recovered.revision.next());
    let status = node.status();
    let former = [1, 2].map(|id| FormerMember::returning(&member(id))).into();
    assert_eq!(status.members(), [(NodeId::new(3), Member { former, ..member(3) }, true)]);
    // The leader's blank entry directly follows the recovery's membership entry, in a later term.
    assert_eq!(status.last_log_index(), Some(recovered.position.index.get() + 2));
    assert!(status.term() > recovered.position.term);
    node.stop().await;
    // The node uses the state store that recovery built. A rebuilt one would have another generation number.
    assert_eq!(
        fs::read_dir(dir.join("state")).unwrap().map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>(),
        ["1"]
    );
}

fn files(dir: &Path) -> BTreeMap<std::path::PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    found
}

fn corrupt(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    let middle = bytes.len() * 2 / 3;
    bytes[middle] ^= 0x40;
    fs::write(file, bytes).unwrap();
}

#[tokio::test]
async fn a_survey_reports_positions_counts_and_members() {
    let dir = stopped_member(StoppedMember::default()).await;
    let found = survey_member(dir.path()).await.unwrap();
    assert_eq!(found.cluster, OLD);
    let snapshot = found.snapshot.as_ref().unwrap();
    assert_eq!((snapshot.position, snapshot.revision.get()), (log_id(10).into(), 10));
    assert_eq!((found.committed, found.last), (Some(log_id(17).into()), log_id(20).into()));
    assert_eq!(found.term, VOTED);
    assert_eq!(found.logged, EntryCounts { entries: 10, commands: 10 });
    assert_eq!(found.doubtful, EntryCounts { entries: 3, commands: 3 });
    assert_eq!(found.last_command_at, Some(WallTime::new(20_000)));
    assert_eq!(found.members, (1..=3).map(|id| (NodeId::new(id), member(id), true)).collect::<Vec<_>>());
}

#[tokio::test]
async fn survey_and_recovery_leave_the_source_unchanged() {
    let dir = stopped_member(StoppedMember::default()).await;
    let before = files(dir.path());
    let surveyed = survey_member(dir.path()).await.unwrap();
    recover_new(&surveyed, 1_000).await;
    let after = files(dir.path());
    assert_eq!(before.keys().collect::<Vec<_>>(), after.keys().collect::<Vec<_>>());
    assert!(before == after, "a file was changed");
}

#[tokio::test]
async fn the_new_cluster_has_all_data_of_the_member_and_accepts_writes() {
    for (name, data) in [
        ("snapshot and log", StoppedMember::default()),
        ("log alone", StoppedMember { snapshots: &[], purged: None, ..StoppedMember::default() }),
        (
            "snapshot at the end of the log",
            StoppedMember { snapshots: &[20], purged: Some(20), ..StoppedMember::default() },
        ),
        (
            "snapshot at the purge mark",
            StoppedMember { snapshots: &[10], purged: Some(10), ..StoppedMember::default() },
        ),
        (
            "nothing marked as committed",
            StoppedMember { snapshots: &[], purged: None, committed: 0, ..StoppedMember::default() },
        ),
    ] {
        let dir = stopped_member(data).await;
        let survey = survey_member(dir.path()).await.unwrap();
        let (into, recovered) = recover_new(&survey, 1_000).await;
        assert_eq!(recovered.position.term, VOTED.next(), "{name}");
        assert_eq!((recovered.position.leader, recovered.position.index.get()), (NodeId::new(3), 21), "{name}");
        assert_eq!(
            (recovered.revision_before.get(), recovered.revision.get(), recovered.keys),
            (20, 1_020, 20),
            "{name}"
        );
        assert_serves(into.path(), &recovered, 20).await;
    }
}

#[tokio::test]
async fn history_is_compacted_only_if_revisions_are_skipped() {
    let dir = stopped_member(StoppedMember::default()).await;
    let survey = survey_member(dir.path()).await.unwrap();
    for (skipped, readable) in [(0, true), (7, false)] {
        let (into, recovered) = recover_new(&survey, skipped).await;
        let node = open(into.path(), NEW).await.unwrap();
        let reader = node.reader();
        assert_eq!(reader.view_at(Revision::new(12)).is_ok(), readable);
        assert!(reader.view_at(recovered.revision).is_ok());
        node.stop().await;
    }
    let most = crate::types::limits::JSON_INTEGER_MAX;
    let into = store_dir().unwrap();
    let refused = recover(&survey, &initial_member(), most, into.path(), LogConfig::default()).await.unwrap_err();
    assert!(matches!(refused, RecoverError::Revision { skipped, .. } if skipped == most), "{refused}");
}

#[tokio::test]
async fn a_cluster_is_recovered_from_a_snapshot_file_without_a_log() {
    let dir = store_dir().unwrap();
    let file = snapshot(dir.path(), OLD, 9, 3).path().to_owned();
    let surveyed = survey(DataSource::File(file.clone()), LogConfig::default()).await.unwrap();
    assert_eq!((surveyed.cluster, surveyed.last, surveyed.term), (OLD, log_id(9).into(), TERM));
    assert_eq!((surveyed.logged, surveyed.last_command_at), (EntryCounts::default(), None));
    let (into, recovered) = recover_new(&surveyed, 1_000).await;
    assert_eq!((recovered.position.term, recovered.position.index.get()), (TERM.next(), 10));
    assert_serves(into.path(), &recovered, 9).await;

    // A replaced or corrupt file is detected before anything is created.
    snapshot(dir.path(), OLD, 11, 3);
    fs::rename(dir.path().join("2-11.snapshot"), &file).unwrap();
    let into = store_dir().unwrap();
    let changed = recover(&surveyed, &initial_member(), 0, into.path(), LogConfig::default()).await.unwrap_err();
    assert!(matches!(changed, RecoverError::Changed), "{changed}");
    corrupt(&file);
    let refused = survey(DataSource::File(file), LogConfig::default()).await.unwrap_err();
    assert!(refused.is_damage(), "{refused}");
    assert_eq!(files(into.path()).len(), 0);
}

#[tokio::test]
async fn a_corrupt_snapshot_is_skipped_if_the_log_continues_an_older_one() {
    let dir = stopped_member(StoppedMember::default()).await;
    corrupt(&dir.path().join("snapshots/2-10.snapshot"));
    let survey = survey_member(dir.path()).await.unwrap();
    assert_eq!(survey.snapshot.as_ref().unwrap().position, log_id(8).into());
    assert_eq!(survey.logged.entries, 12);
    let (into, recovered) = recover_new(&survey, 0).await;
    assert_serves(into.path(), &recovered, 20).await;

    corrupt(&dir.path().join("snapshots/2-8.snapshot"));
    let refused = survey_member(dir.path()).await.unwrap_err();
    assert!(matches!(refused, RecoverError::Unrecoverable { purged: 5 }) && refused.is_damage(), "{refused}");
}

/// The user may lack permission, or run an older version. The surviving member's data may still be intact.
#[tokio::test]
async fn an_unreadable_snapshot_is_not_reported_as_corrupt() {
    let dir = stopped_member(StoppedMember { snapshots: &[8], ..StoppedMember::default() }).await;
    let file = dir.path().join("snapshots/2-8.snapshot");
    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    let refused = survey_member(dir.path()).await.unwrap_err();
    assert!(matches!(refused, RecoverError::Io { .. }) && !refused.is_damage(), "{refused}");
    // Where the log reaches back to its first entry, no snapshot is needed.
    let dir = stopped_member(StoppedMember { snapshots: &[], purged: None, ..StoppedMember::default() }).await;
    fs::create_dir_all(dir.path().join("snapshots/2-8.snapshot")).unwrap();
    assert_eq!(survey_member(dir.path()).await.unwrap().last.index.get(), 20);
}

#[tokio::test]
async fn a_snapshot_ahead_of_the_log_takes_precedence() {
    // As after a power cut that lost the end of the log.
    let dir = stopped_member(StoppedMember { last: 12, committed: 12, ..StoppedMember::default() }).await;
    snapshot(&dir.path().join("snapshots"), OLD, 15, 3);
    let survey = survey_member(dir.path()).await.unwrap();
    assert_eq!((survey.last, survey.logged), (log_id(15).into(), EntryCounts::default()));
    let (into, recovered) = recover_new(&survey, 0).await;
    assert_eq!(recovered.position.index.get(), 16);
    assert_serves(into.path(), &recovered, 15).await;
}

#[tokio::test]
async fn a_corrupt_log_and_a_snapshot_of_another_cluster_are_rejected() {
    let dir = stopped_member(StoppedMember { purged: None, snapshots: &[], ..StoppedMember::default() }).await;
    let log = files(&dir.path().join("log")).into_iter().max_by_key(|(_, bytes)| bytes.len()).unwrap();
    let mut bytes = log.1;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x40;
    fs::write(&log.0, bytes).unwrap();
    let refused = survey_member(dir.path()).await.unwrap_err();
    assert!(refused.is_damage(), "{refused}");

    let dir = stopped_member(StoppedMember { snapshots: &[], ..StoppedMember::default() }).await;
    snapshot(&dir.path().join("snapshots"), NEW, 10, 3);
    let refused = survey_member(dir.path()).await.unwrap_err();
    assert!(matches!(refused, RecoverError::Unrecoverable { .. }), "{refused}");
}

/// Recovery reads the remains of the log. The old member can never start with it again.
#[tokio::test]
async fn a_log_that_lost_its_end_is_recovered_and_the_loss_is_reported() {
    for kept in [0, 30] {
        let dir = stopped_member(StoppedMember::default()).await;
        assert_eq!(survey_member(dir.path()).await.unwrap().lost_end, None);
        let lost = lose_end(dir.path(), 20, kept);
        let survey = survey_member(dir.path()).await.unwrap();
        assert_eq!(survey.lost_end.as_ref().map(|end| end.missing_bytes), Some(lost));
        assert_eq!((survey.last, survey.revision_max().get()), (log_id(19).into(), 19));
        assert_eq!(survey_member(dir.path()).await.unwrap(), survey, "cut {kept} bytes into the record");
        let (into, recovered) = recover_new(&survey, 1_000).await;
        // The last vote was written after the lost entry, so it is lost too.
        assert_eq!((recovered.position.term, recovered.position.index.get()), (TERM.next(), 20));
        assert_eq!((recovered.revision_before.get(), recovered.keys), (19, 19));
        assert_serves(into.path(), &recovered, 19).await;
        let refused = open(dir.path(), OLD).await.map(drop).unwrap_err().to_string();
        assert!(refused.contains("are missing") && refused.contains("'quorate recover'"), "{refused}");
    }
}

#[tokio::test]
async fn the_old_cluster_can_not_be_opened_with_the_new_data_or_the_other_way_round() {
    let dir = stopped_member(StoppedMember::default()).await;
    let survey = survey_member(dir.path()).await.unwrap();
    let (into, _) = recover_new(&survey, 0).await;
    for (data, cluster) in [(into.path(), OLD), (dir.path(), NEW)] {
        let refused = open(data, cluster).await.map(drop).unwrap_err().to_string();
        assert!(refused.contains("the snapshot is from cluster"), "{refused}");
    }
}

#[tokio::test]
async fn long_values_are_written_once_if_the_format_level_has_shared_snapshots() {
    let shared = Level::SHARED_SNAPSHOTS;
    for (level, is_encrypted, skipped) in [(shared, false, 0), (shared, true, 1_000), (Level::VALUE_FILES, false, 0)] {
        let dir = store_dir().unwrap();
        let into = store_dir().unwrap();
        if is_encrypted {
            encryption::unlock(into.path(), Keyring::ephemeral());
        }
        let file = fixture::snapshot_of_long_values(dir.path(), level, 20).path().to_owned();
        let surveyed = survey(DataSource::File(file), LogConfig::default()).await.unwrap();
        let made = recover(&surveyed, &initial_member(), skipped, into.path(), LogConfig::default()).await.unwrap();
        assert_eq!((made.keys, made.snapshot_bytes < 10_000), (20, level == shared));
        // The snapshot alone is enough for another recovery.
        let source = DataSource::File(into.path().join("snapshots/3-22.snapshot"));
        let (again, made_again) = recover_new(&survey(source, LogConfig::default()).await.unwrap(), 0).await;
        assert_serves(again.path(), &made_again, 20).await;
        assert_serves(into.path(), &made, 20).await;
    }
}

#[tokio::test]
async fn a_file_that_the_survey_has_skipped_is_verified_while_it_is_loaded() {
    let dir = store_dir().unwrap();
    let file = fixture::snapshot_of_long_values(dir.path(), Level::NEWEST, 20).path().to_owned();
    let whole = fs::read(&file).unwrap();
    let mut wrong_etcd_digest = whole.clone();
    wrong_etcd_digest.resize(whole.len().next_multiple_of(512) + 32, 0);
    corrupt(&file);
    for bytes in [fs::read(&file).unwrap(), whole[..whole.len() - 1].to_vec(), wrong_etcd_digest] {
        fs::write(&file, bytes).unwrap();
        let source = DataSource::File(file.clone());
        let into = store_dir().unwrap();
        let (surveyed, _) = source::survey(source, Some(file.clone()), LogConfig::default()).await.unwrap();
        let refused = recover(&surveyed, &initial_member(), 0, into.path(), LogConfig::default()).await.unwrap_err();
        assert!(matches!(refused, RecoverError::Snapshot { .. }) && refused.is_damage(), "{refused}");
    }
}
