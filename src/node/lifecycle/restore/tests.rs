//! Tests that a restored directory becomes a serving member, and that an unfinished restore never starts and can be
//! resumed.

mod overlapped;

use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use super::*;
use crate::backup::format::seal::{Identities, Recipients};
use crate::backup::restore::plan::{self, Plan};
use crate::backup::restore::stage::Stage;
use crate::backup::store::repository::Repository;
use crate::backup::tests::history::{CLUSTER, EntrySpec, History, put, repository};
use crate::clock;
use crate::node::{
    ArchiveConfig, Consistency, MemberPolicy, Node, NodeConfig, Origin, ReadError, ReadOptions, StartError,
};
use crate::raft::{Engines, RaftConfig, Timers};
use crate::state::Txn;
use crate::telemetry::Metrics;
use crate::transport::memory::Network;
use crate::types::{Revision, WallTime};

/// How long anything may take before a test fails.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// An archive, and a directory to restore it into.
struct Fixture {
    repository: Repository,
    history: History,
    plan: Plan,
    dir: TempDir,
}

impl Fixture {
    async fn new() -> Self {
        let dir = crate::test_support::files::store_dir().unwrap();
        let one = |entry: u8| EntrySpec::Commands(vec![(10, Txn { success: vec![put(entry, 7)], ..Txn::default() })]);
        let mut entries: Vec<EntrySpec> = (0..9).map(one).collect();
        entries.extend([EntrySpec::Membership, EntrySpec::Blank, one(9)]);
        let history = History::new(dir.path(), &entries, &[4]);
        let repository = repository();
        let catalogue = history.archive(&repository, &[(1, 6, true), (7, 12, true)], &Recipients::default()).await;
        let plan = plan::plan(&catalogue, RestorePoint::Latest).unwrap();
        Self { repository, history, plan, dir }
    }

    fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn directory(&self) -> RestoreDirectory {
        match RestoreDirectory::open(&self.data_dir()).unwrap() {
            Restorable::Empty(directory) => directory,
            Restorable::Unfinished(_) => panic!("expected an empty directory"),
        }
    }

    async fn stage(&self, directory: &RestoreDirectory) -> StagedFiles {
        let stage = Stage::open(&directory.stage()).unwrap();
        stage.fill(&self.repository, &self.plan, &Identities::default(), None, |_| ()).await.unwrap()
    }

    async fn restore(&self) -> RestoredCluster {
        let directory = self.directory();
        let staged = self.stage(&directory).await;
        let raise = RevisionBump::To(self.plan.revision_unseen(WallTime::ZERO));
        directory.restore(BuildMemory::AMPLE, staged, self.plan.target, member(), raise).await.unwrap()
    }

    fn config(&self) -> NodeConfig {
        NodeConfig {
            data_dir: self.data_dir(),
            member: member(),
            origin: Origin::FirstMembers([("n1".to_owned(), "n1:1".to_owned())].into()),
            rejoins: false,
            policy: MemberPolicy::default(),
            archive: ArchiveConfig::default(),
            raft: RaftConfig {
                data_dir: self.data_dir(),
                timers: Timers::default(),
                log: LogConfig::default(),
                state: StateConfig::default(),
                engine_cache_bytes: 1 << 20,
                snapshot_log_bytes: 1 << 20,
                catchup_bytes_per_second: 50 << 20,
                engines: Engines::default(),
            },
        }
    }

    /// The error with which the node refuses to start. With an empty directory it would bootstrap a cluster instead.
    fn refusal(&self) -> String {
        match Node::open(&self.config(), Arc::new(Network::new().endpoint("n1"))) {
            Err(StartError::Directory(error)) => error.to_string(),
            other => panic!("it was not refused: {:?}", other.map(drop)),
        }
    }

    /// Asserts that the member starts alone, and has exactly the archived data.
    async fn serves(&self) {
        let node = Node::open(&self.config(), Arc::new(Network::new().endpoint("n1"))).unwrap();
        node.start(&self.config(), &Metrics::new()).await.unwrap();
        let deadline = clock::now() + TEST_TIMEOUT;
        while node.ready(clock::now() + TEST_TIMEOUT).await.is_err() {
            assert!(clock::now() < deadline, "it never served");
        }
        let unseen = self.plan.revision_unseen(WallTime::ZERO);
        assert_eq!(node.revision(), unseen);
        let (_, hash) = self.history.state_at(RestorePoint::Latest).unwrap();
        let status = node.status();
        assert_eq!(status.state_hash, format!("{hash:032x}"));
        assert_ne!(status.cluster_id, CLUSTER);
        let read = |at_revision| ReadOptions {
            consistency: Consistency::Linearizable,
            min_revision: None,
            at_revision,
            local_only: false,
            deadline,
        };
        let view = node.read(read(None)).await.unwrap();
        assert_eq!(view.view.count(&crate::types::KeyRange::all()).unwrap(), 10);
        // Earlier history is compacted, because clients may have seen other data at those revisions.
        let compacted = node.read(read(Some(Revision::new(5)))).await.map(drop).unwrap_err();
        assert!(matches!(compacted, ReadError::Compacted { .. }), "{compacted}");
        node.stop().await;
        let mut names = files::names(&self.data_dir()).unwrap();
        names.sort();
        assert_eq!(names, ["LOCK", "identity", "log", "members", "snapshots", "state"]);
        // The node uses the state store that the restore built. A rebuilt store would have another folder number.
        assert_eq!(files::names(&self.data_dir().join("state")).unwrap(), ["1"]);
        let [snapshot] = &files::names(&self.data_dir().join("snapshots")).unwrap()[..] else {
            panic!("expected one snapshot and no temporary file")
        };
        assert!(snapshot.ends_with(".snapshot"), "{snapshot}");
    }
}

fn member() -> Member {
    Member { name: "n1".into(), peer_addr: "n1:1".into(), client_url: "http://n1:2".into(), ..Member::default() }
}

#[tokio::test]
async fn a_new_cluster_serves_the_archived_data() {
    let fixture = Fixture::new().await;
    let restored = fixture.restore().await;
    assert_eq!((restored.made.keys, restored.reached.position), (10, fixture.history.position(12)));
    assert_eq!(restored.made.position.index.get(), 13);
    assert_ne!(restored.founder.cluster, CLUSTER);
    fixture.serves().await;
    // A second restore does not overwrite the member.
    let refused = RestoreDirectory::open(&fixture.data_dir()).map(drop).unwrap_err();
    assert!(matches!(refused, RecoverError::NotEmpty(_)), "{refused}");
}

/// As on every node, the state store is only a checkpoint.
#[tokio::test]
async fn a_restored_member_starts_from_its_snapshot_if_its_state_store_is_missing() {
    let fixture = Fixture::new().await;
    fixture.restore().await;
    fs::remove_dir_all(fixture.data_dir().join("state/1")).unwrap();
    // The node opens the empty store `state/0`, which is older than the log, and loads its snapshot into `state/1`.
    fs::create_dir(fixture.data_dir().join("state/0")).unwrap();
    fixture.serves().await;
}

#[tokio::test]
async fn an_interrupted_restore_blocks_the_start_and_can_be_resumed() {
    // Interrupted during the download.
    let fixture = Fixture::new().await;
    let directory = fixture.directory();
    Stage::open(&directory.stage()).unwrap();
    fs::write(directory.stage().join("half.log.part"), "half").unwrap();
    drop(directory);
    let refused = fixture.refusal();
    assert!(
        refused.contains("holds a restore that was not finished; run the same 'quorate restore' again"),
        "{refused}"
    );
    fixture.restore().await;
    fixture.serves().await;

    // Interrupted during the replay.
    let fixture = Fixture::new().await;
    let directory = fixture.directory();
    fixture.stage(&directory).await;
    let member_dir = swap::begin(&fixture.data_dir()).unwrap().path();
    fs::create_dir_all(member_dir.join("state/1")).unwrap();
    fs::write(member_dir.join("identity"), "not yet").unwrap();
    drop(directory);
    assert!(fixture.refusal().contains("was not finished"));
    fixture.restore().await;
    fixture.serves().await;

    // Interrupted at each step of the swap.
    for stop in 0.. {
        let fixture = Fixture::new().await;
        let directory = fixture.directory();
        let staged = fixture.stage(&directory).await;
        let founder = InitialMember { cluster: another_cluster(CLUSTER), id: FIRST_ID, member: member() };
        let preparation = swap::begin(&fixture.data_dir()).unwrap();
        let raise = RevisionBump::To(fixture.plan.revision_unseen(WallTime::ZERO));
        let folder = preparation.path();
        let (state, ..) = build_state(BuildMemory::AMPLE, staged, RestorePoint::Latest, &folder, |_| ()).await.unwrap();
        state.finish(Term::default(), &founder, raise, &folder, LogConfig::default()).await.unwrap();
        let identity = Identity { cluster: founder.cluster, id: FIRST_ID, name: "n1".into(), has_log: true };
        write_identity(&preparation.path(), &identity, Level::FIRST, Lineage::default()).unwrap();
        let swap = preparation.complete().unwrap();
        let mut is_over = false;
        if stop > 0 {
            fs::remove_dir_all(fixture.data_dir().join(RESTORE_STAGE)).unwrap();
            for _ in 1..stop {
                is_over = !swap.advance().unwrap();
            }
        }
        drop(directory);
        if is_over {
            break;
        }
        match RestoreDirectory::open(&fixture.data_dir()) {
            Ok(Restorable::Unfinished(unfinished)) => {
                drop(unfinished);
                assert!(fixture.refusal().contains("or the same 'quorate restore'"));
                let Ok(Restorable::Unfinished(unfinished)) = RestoreDirectory::open(&fixture.data_dir()) else {
                    panic!("the refused start must not change the directory")
                };
                assert_eq!(unfinished.finish().unwrap().founder.cluster, founder.cluster);
            }
            Ok(Restorable::Empty(_)) => panic!("the swap is not found after step {stop}"),
            // The last step was done.
            Err(error) => assert!(matches!(error, RecoverError::NotEmpty(_)), "{error}"),
        }
        fixture.serves().await;
    }
}

#[tokio::test]
async fn only_the_same_restore_can_finish_an_interrupted_swap() {
    for note in [Some(Request::new(CLUSTER, RestorePoint::Latest, "n1")), None] {
        let fixture = Fixture::new().await;
        drop(fixture.directory());
        let preparation = swap::begin(&fixture.data_dir()).unwrap();
        if let Some(note) = &note {
            preparation.write_note(&note.encode()).unwrap();
        }
        preparation.complete().unwrap();
        let Ok(Restorable::Unfinished(unfinished)) = RestoreDirectory::open(&fixture.data_dir()) else {
            panic!("expected an unfinished swap")
        };
        assert_eq!(unfinished.is_restore_of(CLUSTER, RestorePoint::Latest, "n1").is_ok(), note.is_some());
        // And a recovery does not finish what a restore began.
        match unfinished.is_recovery() {
            Ok(()) => assert!(note.is_none()),
            Err(refused) => {
                let refused = refused.to_string();
                assert!(note.is_some() && refused.contains("as n1 ('quorate restore')"), "{refused}");
            }
        }
        let index = RestorePoint::Index(crate::types::LogIndex::new(3));
        let other = ClusterId::new(CLUSTER.get() + 1);
        for (cluster, target, name) in
            [(other, RestorePoint::Latest, "n1"), (CLUSTER, index, "n1"), (CLUSTER, RestorePoint::Latest, "n2")]
        {
            let refused = unfinished.is_restore_of(cluster, target, name).unwrap_err().to_string();
            let expected = if note.is_some() { "to the end of the archive as n1" } else { "a recovery" };
            assert!(refused.contains(expected) && refused.contains("--data-dir"), "{refused}");
        }
    }
}

#[tokio::test]
async fn a_restore_directory_with_only_lost_and_found_counts_as_empty() {
    let fixture = Fixture::new().await;
    fs::create_dir_all(fixture.data_dir().join("lost+found")).unwrap();
    drop(fixture.directory());
    fs::write(fixture.data_dir().join("notes.txt"), "mine").unwrap();
    let refused = RestoreDirectory::open(&fixture.data_dir()).map(drop).unwrap_err();
    assert!(matches!(refused, RecoverError::NotEmpty(_)), "{refused}");
}

#[tokio::test]
async fn a_restore_that_fails_leaves_nothing_that_could_be_started() {
    let fixture = Fixture::new().await;
    let directory = fixture.directory();
    let staged = fixture.stage(&directory).await;
    let log = files::names(&directory.stage()).unwrap().into_iter().find(|name| name.ends_with(".log")).unwrap();
    let path = directory.stage().join(log);
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&path, bytes).unwrap();
    let error = directory
        .restore(BuildMemory::AMPLE, staged, RestorePoint::Latest, member(), RevisionBump::By(0))
        .await
        .unwrap_err();
    assert!(error.is_damage(), "{error}");
    assert!(fixture.refusal().contains("was not finished"));
    // The corrupt file is detected and downloaded again.
    fixture.restore().await;
    fixture.serves().await;
}

#[tokio::test]
async fn a_restore_refuses_a_non_empty_directory_and_leaves_it_unchanged() {
    let fixture = Fixture::new().await;
    fs::create_dir(fixture.data_dir()).unwrap();
    fs::write(fixture.data_dir().join("precious"), "data").unwrap();
    let refused = RestoreDirectory::open(&fixture.data_dir()).map(drop).unwrap_err();
    assert!(matches!(&refused, RecoverError::NotEmpty(path) if *path == fixture.data_dir()), "{refused}");
    assert_eq!(fs::read_to_string(fixture.data_dir().join("precious")).unwrap(), "data");
}
