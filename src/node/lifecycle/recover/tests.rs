//! Tests the recovery of a member's directory into a new cluster, with a crash after every step.

use std::fs;
use std::sync::Arc;

use tempfile::TempDir;

use super::*;
use crate::node::{Node, NodeConfig, StartError};
use crate::raft::RaftConfig;
use crate::raft::fixture::{OLD, StoppedMember, leave, lose_end, member, snapshot};
use crate::telemetry::Metrics;
use crate::test_support::files::store_dir;
use crate::transport::memory::Network;

/// How long anything may take before a test fails.
const TEST_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

impl Survivor {
    /// Builds the new data without touching the old.
    async fn prepare(&self, options: &RecoverOptions) -> Result<(InitialMember, Recovered, Swap), RecoverError> {
        let recovery = PendingRecovery::begin(self, options)?;
        let state = recovery.load(&self.survey, self.survey.last.index).await?;
        recovery.complete(state, RevisionBump::By(options.skipped_revisions)).await
    }
}

/// The directory of the stopped member `id`.
async fn stopped(id: u64, left: StoppedMember) -> TempDir {
    let dir = store_dir().unwrap();
    let directory = Directory::open(dir.path()).unwrap();
    let name = format!("n{id}");
    directory.write_identity(&Identity { cluster: OLD, id: NodeId::new(id), name, has_log: true }).unwrap();
    leave(dir.path(), left).await;
    fs::create_dir(dir.path().join("state")).unwrap();
    dir
}

async fn survivor(dir: &Path) -> Box<Survivor> {
    match Survivor::open(dir, LogConfig::default()).await.unwrap() {
        RecoverySource::Survivor(survivor) => survivor,
        RecoverySource::Unfinished(_) => panic!("expected no unfinished swap"),
    }
}

async fn unfinished(dir: &Path) -> UnfinishedRecovery {
    match Survivor::open(dir, LogConfig::default()).await.unwrap() {
        RecoverySource::Survivor(_) => panic!("expected an unfinished swap"),
        RecoverySource::Unfinished(unfinished) => unfinished,
    }
}

fn options() -> RecoverOptions {
    RecoverOptions { skipped_revisions: 1_000, ..RecoverOptions::default() }
}

fn config(dir: &Path, name: &str) -> NodeConfig {
    NodeConfig {
        data_dir: dir.to_owned(),
        member: Member { name: name.into(), ..Member::default() },
        origin: crate::node::Origin::Directory,
        rejoins: false,
        policy: crate::node::MemberPolicy::default(),
        raft: RaftConfig::small(dir),
        archive: crate::node::ArchiveConfig::default(),
    }
}

fn open_node(dir: &Path, name: &str) -> Result<Node, StartError> {
    Node::open(&config(dir, name), Arc::new(Network::new().endpoint(name)))
}

/// Starts the node, and asserts that it serves this cluster and revision as the only member.
async fn serves(dir: &Path, name: &str, cluster: ClusterId, revision: u64) {
    let node = open_node(dir, name).unwrap();
    node.start(&config(dir, name), &Metrics::new()).await.unwrap();
    node.ready(Node::deadline_in(TEST_TIMEOUT)).await.unwrap();
    let status = node.status();
    assert_eq!((status.cluster_id, status.revision.get()), (cluster, revision));
    assert_eq!(node.cluster().await.unwrap().members.len(), 1);
    node.stop().await;
}

#[tokio::test]
async fn a_recovered_member_forms_a_new_single_node_cluster_and_keeps_its_name() {
    let dir = stopped(3, StoppedMember::default()).await;
    let survivor = survivor(dir.path()).await;
    assert_eq!(survivor.cut_off().map(|(id, ..)| id.get()).collect::<Vec<_>>(), [1, 2]);
    let recovered = survivor.recover(&options()).await.unwrap();
    assert!(Directory::open(dir.path()).is_err(), "it was locked all the time");
    drop(survivor);
    assert_eq!((recovered.founder.id, &recovered.founder.member), (NodeId::new(3), &member(3)));
    assert!(recovered.founder.cluster != OLD);
    assert_eq!(recovered.aside.as_deref(), Some(dir.path().join("before-recovery-1").as_path()));

    let mut names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["LOCK", "before-recovery-1", "identity", "log", "snapshots", "state"]);
    serves(dir.path(), "n3", recovered.founder.cluster, 1_020).await;
    // The old data is intact, and could be started if its cluster still existed.
    let aside = Directory::open(&dir.path().join("before-recovery-1")).unwrap();
    assert_eq!(aside.identity("n3").unwrap().unwrap().cluster, OLD);
}

/// A pending removal or replacement of the survivor would block every membership change in the new cluster.
#[tokio::test]
async fn a_pending_role_change_of_the_survivor_is_dropped() {
    for wish in [DesiredRole::Leave, DesiredRole::Vote { replaces: Some(NodeId::new(1)) }] {
        let dir = stopped(3, StoppedMember::default()).await;
        let mut survivor = survivor(dir.path()).await;
        survivor.survey.members.iter_mut().for_each(|(_, member, _)| member.wish = wish);
        let recovered = survivor.recover(&options()).await.unwrap();
        assert_eq!(recovered.founder.member, member(3));
    }
}

#[tokio::test]
async fn the_survivor_keeps_its_addresses_unless_others_are_given() {
    let dir = stopped(2, StoppedMember::default()).await;
    let other = RecoverOptions { peer_addr: Some("elsewhere:9".into()), ..options() };
    let recovered = survivor(dir.path()).await.recover(&other).await.unwrap();
    assert_eq!(recovered.founder.member, Member { peer_addr: "elsewhere:9".into(), ..member(2) });
}

#[tokio::test]
async fn a_recovery_can_be_finished_after_a_crash_at_any_step() {
    let mut stop = 0;
    loop {
        let dir = stopped(3, StoppedMember::default()).await;
        let survivor = survivor(dir.path()).await;
        let (founder, _, swap) = survivor.prepare(&options()).await.unwrap();
        let mut is_over = false;
        for _ in 0..stop {
            is_over = !swap.advance().unwrap();
        }
        // The crash.
        drop((survivor, swap));
        if is_over {
            break;
        }
        if swap::unfinished(dir.path()).unwrap().is_some() {
            let refused = open_node(dir.path(), "n3").map(drop).unwrap_err().to_string();
            assert!(refused.contains("recover --data-dir"), "after step {stop}: {refused}");
            let recovered = unfinished(dir.path()).await.finish().unwrap();
            assert_eq!((recovered.founder.cluster, recovered.founder.id), (founder.cluster, founder.id), "step {stop}");
            assert!(recovered.aside.is_some(), "step {stop}");
        }
        serves(dir.path(), "n3", founder.cluster, 1_020).await;
        stop += 1;
    }
    assert!(stop > 8, "only {stop} steps");
}

#[tokio::test]
async fn a_crash_while_the_new_data_is_built_leaves_the_old_member_unchanged() {
    let dir = stopped(3, StoppedMember::default()).await;
    let survivor_of = survivor(dir.path()).await;
    drop(survivor_of.prepare(&options()).await.unwrap());
    drop(survivor_of);
    // Make the new folder incomplete: undo its final rename, and remove a part.
    let complete = dir.path().join("recovery-1");
    let made = dir.path().join("recovery-1.tmp");
    fs::rename(&complete, &made).unwrap();
    fs::remove_file(made.join("identity")).unwrap();
    let node = open_node(dir.path(), "n3").unwrap();
    assert_eq!(node.status().cluster_id, OLD);
    drop(node);
    let recovered = survivor(dir.path()).await.recover(&options()).await.unwrap();
    assert!(!made.exists());
    serves(dir.path(), "n3", recovered.founder.cluster, 1_020).await;
}

#[tokio::test]
async fn an_unsuitable_directory_is_refused_and_left_unchanged() {
    let empty = store_dir().unwrap();
    let missing = empty.path().join("missing");
    for dir in [empty.path(), &missing] {
        let refused = Survivor::open(dir, LogConfig::default()).await.unwrap_err();
        assert!(matches!(refused, RecoverError::NoMember(_)), "{refused}");
    }
    assert_eq!(fs::read_dir(empty.path()).unwrap().count(), 0);

    let alone = stopped(1, StoppedMember { voters: 1, ..StoppedMember::default() }).await;
    let refused = survivor(alone.path()).await.recover(&options()).await.unwrap_err();
    assert!(matches!(refused, RecoverError::HasQuorum(_)), "{refused}");

    // A removed member has data, but its address is no longer in the membership.
    let removed = stopped(9, StoppedMember::default()).await;
    let refused = survivor(removed.path()).await.recover(&options()).await.unwrap_err();
    assert!(matches!(refused, RecoverError::NoAddress(_)), "{refused}");
    let known = RecoverOptions { peer_addr: Some("n9:1".into()), ..options() };
    assert!(survivor(removed.path()).await.recover(&known).await.is_ok());

    let in_use = stopped(3, StoppedMember::default()).await;
    let _held = Directory::open(in_use.path()).unwrap();
    let refused = Survivor::open(in_use.path(), LogConfig::default()).await.unwrap_err();
    assert!(matches!(refused, RecoverError::Directory(DirectoryError::InUse(_))), "{refused}");
}

/// The lost entries may have been acknowledged, so the operator must accept the loss. This holds for a single voter
/// too.
#[tokio::test]
async fn a_log_that_lost_its_end_is_recovered_only_with_accept_lost_end() {
    let accepting = RecoverOptions { accept_lost_end: true, ..options() };
    for (id, voters) in [(3, 3), (1, 1)] {
        let dir = stopped(id, StoppedMember { voters, ..StoppedMember::default() }).await;
        let lost = lose_end(dir.path(), 20, 30);
        let refused = survivor(dir.path()).await.recover(&options()).await.unwrap_err();
        assert!(refused.is_damage() && refused.to_string().contains("--accept-lost-end"), "{refused}");
        let RecoverError::LostEnd { end, last } = refused else { panic!("{refused}") };
        assert_eq!((end.missing_bytes, last.index.get()), (lost, 19));
        assert!(!dir.path().join("recovery-1.tmp").exists() && !dir.path().join("before-recovery-1").exists());

        let recovered = survivor(dir.path()).await.recover(&accepting).await.unwrap();
        serves(dir.path(), &format!("n{id}"), recovered.founder.cluster, 1_019).await;
        // The old data is kept, and its log still lacks its end.
        let aside = survivor(&recovered.aside.unwrap()).await;
        assert_eq!(aside.survey().lost_end.as_ref().map(|end| end.missing_bytes), Some(lost));
    }
    // `accept_lost_end` does no harm if the log is intact.
    let whole = stopped(3, StoppedMember::default()).await;
    assert!(survivor(whole.path()).await.recover(&accepting).await.is_ok());
}

#[tokio::test]
async fn a_log_that_is_corrupt_in_the_middle_is_refused_even_if_its_end_is_lost() {
    let dir = stopped(3, StoppedMember::default()).await;
    lose_end(dir.path(), 20, 0);
    let chunks = fs::read_dir(dir.path().join("log")).unwrap().map(|entry| entry.unwrap().path());
    let path = chunks.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x40;
    fs::write(path, bytes).unwrap();
    // Opening fails already, so `accept_lost_end` can't override it.
    let refused = Survivor::open(dir.path(), LogConfig::default()).await.unwrap_err();
    assert!(refused.is_damage() && refused.to_string().contains("valid records follow"), "{refused}");
}

#[tokio::test]
async fn a_salvage_that_was_killed_during_its_swap_still_knows_the_deleted_keys() {
    let files = store_dir().unwrap();
    let dir = store_dir().unwrap();
    let file = snapshot(files.path(), OLD, 9, 3).path().to_owned();
    let wanted = RecoverOptions { name: "n7".into(), peer_addr: Some("n7:1".into()), ..options() };
    let open = async || Survivor::open_file(&file, dir.path(), LogConfig::default(), false).await.unwrap();
    let RecoverySource::Survivor(survivor) = open().await else { panic!("expected no unfinished swap") };
    let deleted_keys = vec![crate::types::Key::new(&b"lost/\xFF"[..]).unwrap()];
    let recovery = PendingRecovery::begin(&survivor, &wanted).unwrap();
    let state = recovery.load(survivor.survey(), survivor.survey().last.index).await.unwrap();
    recovery.record_salvage(&raft::SalvageReport { deleted_keys: deleted_keys.clone(), doubtful_writes: 2 }).unwrap();
    let (.., swap) = recovery.complete(state, RevisionBump::By(1)).await.unwrap();
    assert!(swap.advance().unwrap());
    drop(survivor);
    let RecoverySource::Unfinished(unfinished) = open().await else { panic!("expected an unfinished swap") };
    unfinished.is_recovery().unwrap();
    let report = unfinished.salvage().unwrap().unwrap();
    assert_eq!((report.deleted_keys, report.doubtful_writes), (deleted_keys, 2));
}

#[tokio::test]
async fn a_snapshot_file_becomes_a_cluster_in_an_empty_directory_only() {
    let files = store_dir().unwrap();
    let parent = store_dir().unwrap();
    let file = snapshot(files.path(), OLD, 9, 3).path().to_owned();
    let dir = parent.path().join("new");
    let wanted = RecoverOptions { name: "n7".into(), peer_addr: Some("n7:1".into()), ..options() };
    let open = async |dir: &Path| Survivor::open_file(&file, dir, LogConfig::default(), false).await;
    let RecoverySource::Survivor(survivor) = open(&dir).await.unwrap() else { panic!("expected no unfinished swap") };
    // The crash comes before the first step of the swap. The second attempt finds the new data complete.
    let (founder, ..) = survivor.prepare(&wanted).await.unwrap();
    drop(survivor);
    let RecoverySource::Unfinished(unfinished) = open(&dir).await.unwrap() else {
        panic!("expected an unfinished swap")
    };
    let recovered = unfinished.finish().unwrap();
    assert_eq!((recovered.founder.cluster, recovered.founder.id, recovered.aside), (founder.cluster, FIRST_ID, None));
    serves(&dir, "n7", founder.cluster, 1_009).await;

    let refused = open(&dir).await.unwrap_err();
    assert!(matches!(refused, RecoverError::NotEmpty(_)), "{refused}");
}
