//! Tests of a restore that loads its snapshot during the download.

use std::os::unix::fs::FileExt as _;

use super::*;
use crate::backup::restore::stage::StageError;
use crate::encryption::DataFile;
use crate::storage::growing_file::GrowingFile;

impl Fixture {
    /// Starts a restore and downloads `plan`, as the command does.
    async fn download(&self, plan: &Plan) -> (OverlappedRestore, Result<StagedFiles, StageError>) {
        let (restore, snapshot) = OverlappedRestore::begin(self.directory(), CLUSTER).unwrap();
        (restore, self.fill(plan, Some(snapshot)).await)
    }

    async fn fill(&self, plan: &Plan, snapshot: Option<GrowingFile>) -> Result<StagedFiles, StageError> {
        let stage = Stage::open(&self.data_dir().join(RESTORE_STAGE)).unwrap();
        stage.fill(&self.repository, plan, &Identities::default(), snapshot, |_| ()).await
    }

    async fn finish_and_serve(&self, restore: OverlappedRestore, staged: StagedFiles) {
        let raise = RevisionBump::To(self.plan.revision_unseen(WallTime::ZERO));
        restore.replay(staged, self.plan.target, |_| ()).await.unwrap().finish(member(), raise).await.unwrap();
        self.serves().await;
    }
}

#[tokio::test]
async fn the_snapshot_is_loaded_from_the_download_and_not_read_again() {
    let fixture = Fixture::new().await;
    let (restore, staged) = fixture.download(&fixture.plan).await;
    let staged = staged.unwrap();
    fs::remove_file(&staged.snapshot).unwrap();
    fixture.finish_and_serve(restore, staged).await;
}

#[tokio::test]
async fn a_download_with_the_wrong_sha256_leaves_no_state_and_the_restore_can_be_repeated() {
    // The objects are valid, so only their SHA-256 at the end of the download shows the mismatch.
    let spoilers: [fn(&mut Plan); 2] = [|plan| plan.full.sha256.0[0] ^= 1, |plan| plan.segments[1].sha256.0[0] ^= 1];
    for spoil in spoilers {
        let fixture = Fixture::new().await;
        let mut plan = fixture.plan.clone();
        spoil(&mut plan);
        let (restore, staged) = fixture.download(&plan).await;
        let error = staged.unwrap_err().to_string();
        assert!(error.contains("SHA-256 does not match"), "{error}");
        restore.abandon().await;
        let mut names = files::names(&fixture.data_dir()).unwrap();
        names.sort();
        assert_eq!(names, ["LOCK", RESTORE_STAGE]);
        assert!(fixture.refusal().contains("was not finished"));
        let (restore, staged) = fixture.download(&fixture.plan).await;
        fixture.finish_and_serve(restore, staged.unwrap()).await;
    }
}

#[tokio::test]
async fn a_snapshot_from_an_earlier_attempt_is_loaded_from_its_file() {
    let fixture = Fixture::new().await;
    fixture.stage(&fixture.directory()).await;
    let (restore, staged) = fixture.download(&fixture.plan).await;
    fixture.finish_and_serve(restore, staged.unwrap()).await;
}

#[tokio::test]
async fn a_download_that_breaks_during_the_load_is_loaded_again_after_its_retry() {
    let fixture = Fixture::new().await;
    let (restore, snapshot) = OverlappedRestore::begin(fixture.directory(), CLUSTER).unwrap();
    let whole = fs::read(&fixture.history.fulls[0].1).unwrap();
    let first_attempt = Arc::new(DataFile::create(&fixture.dir.path().join("broken")).unwrap());
    first_attempt.write_all_at(&whole, 0).unwrap();
    snapshot.extend_to(&first_attempt, whole.len() as u64 - 1);
    let deadline = clock::now() + TEST_TIMEOUT;
    while !fixture.data_dir().join("recovery-1.tmp/state/1").exists() {
        assert!(clock::now() < deadline, "the load does not start before the download ends");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    drop(snapshot);
    let staged = fixture.fill(&fixture.plan, None).await.unwrap();
    fixture.finish_and_serve(restore, staged).await;
}
