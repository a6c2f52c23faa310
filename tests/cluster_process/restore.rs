//! After the loss of all disks, an archive and its key restore the cluster to any archived point.
//!
//! The tests build the archive with the nodes' own functions, from a snapshot of a live cluster and later entries.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command as Process, Stdio};
use std::time::Duration;

use quorate::internals::backup::format::catalogue::Catalogue;
use quorate::internals::backup::format::layout::Layout;
use quorate::internals::backup::format::marker;
use quorate::internals::backup::format::seal::{Identities, Recipients};
use quorate::internals::backup::format::segment::StateMark;
use quorate::internals::backup::store::target;
use quorate::internals::backup::store::transfer::{UploadFile, store_entries, store_snapshot};
use quorate::internals::clock;
use quorate::internals::state::command::{Command, Operation};
use quorate::internals::state::snapshot::{SnapshotMeta, SnapshotReader, inspect};
use quorate::internals::state::{Batch, LogContent, LogEntry, StateConfig, StateMachine, Txn, TxnOp, load};
use quorate::types::{ClusterId, Key, LeaseId, LogIndex, LogPosition, WallTime};
use quorate::wire::NodeRole;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::cluster_process::crashes::WRITERS;
use crate::cluster_process::load::{Load, Outcomes};
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, http};
use crate::storage::MemoryEngine;

/// The number of entries after the snapshot. Each has two writes.
pub(crate) const ENTRIES: u64 = 30;
const ENTRIES_PER_SEGMENT: usize = 10;

/// A cluster that has lost all disks, with its archive and key.
pub(crate) struct LostCluster {
    pub(crate) cluster: Cluster,
    /// The writes in the snapshot.
    pub(crate) kept: Outcomes,
    meta: SnapshotMeta,
    pub(crate) url: String,
    pub(crate) key: PathBuf,
    /// When each entry after the snapshot was proposed.
    times: BTreeMap<u64, WallTime>,
}

/// Writes to three nodes, archives them, and deletes their data directories.
pub(crate) async fn lost() -> LostCluster {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    load.acknowledged(300).await;
    let kept = load.stop().await;
    cluster.converged().await;
    let saved = http().get(cluster.nodes[0].url("/v1/snapshot")).timeout(PATIENCE).send().await.unwrap();
    let file = cluster.dir.path().join("full.snapshot");
    fs::write(&file, saved.bytes().await.unwrap()).unwrap();

    let (key, repository) = (cluster.dir.path().join("key.txt"), cluster.dir.path().join("repository"));
    let recipients = Recipients::parse(&[Identities::generate_into(&key).unwrap()]).unwrap();
    let url = format!("file://{}", repository.display());
    let (meta, times) = archive(&url, &file, &recipients).await;
    for node in &mut cluster.nodes {
        node.kill();
        fs::remove_dir_all(&node.dir).unwrap();
    }
    LostCluster { cluster, kept, meta, url, key, times }
}

/// Archives a snapshot file and later entries, as a node would.
pub(crate) async fn archive(
    url: &str,
    file: &Path,
    recipients: &Recipients,
) -> (SnapshotMeta, BTreeMap<u64, WallTime>) {
    let repository = target::open(url, &BTreeMap::new()).unwrap();
    assert!(marker::ensure(&repository).await.unwrap());
    let meta = inspect(file).unwrap();
    let mut machine = loaded(file, &meta);
    let mut catalogue = Catalogue::empty(meta.cluster_id);
    let full = store_snapshot(&repository, UploadFile::at(file), &meta, recipients, async |_| ()).await.unwrap();
    catalogue.append(&repository, "n2", vec![full], vec![]).await.unwrap();
    let (mut previous, mut times) = (meta.position.unwrap(), BTreeMap::new());
    let mut now = clock::wall().get();
    let mut entries = Vec::new();
    for entry in 1..=ENTRIES {
        now += 1_000;
        let position = LogPosition { index: previous.index.next(), ..previous };
        let commands = ["first", "second"].map(|which| put(&format!("archived/{entry}/{which}"), WallTime::new(now)));
        machine.apply_entry(position, &commands).unwrap();
        times.insert(position.index.get(), WallTime::new(now));
        entries.push(LogEntry { position, content: LogContent::Commands(Batch::new(&commands)) });
        if entries.len() == ENTRIES_PER_SEGMENT {
            let begin = LogPosition { index: entries[0].position.index, ..previous };
            let before = LogPosition { index: LogIndex::new(begin.index.get() - 1), ..begin };
            let state = StateMark { revision: machine.applied().revision, hash: machine.applied().hash };
            let entries = std::mem::take(&mut entries);
            let stored =
                store_entries(&repository, meta.cluster_id, Some(before), entries, Some(state), recipients).await;
            catalogue.append(&repository, "n2", vec![stored.unwrap()], vec![]).await.unwrap();
        }
        previous = position;
    }
    (meta, times)
}

fn loaded(file: &Path, meta: &SnapshotMeta) -> StateMachine {
    let engine = std::sync::Arc::new(MemoryEngine::new());
    load(&*engine, &meta.applied(), SnapshotReader::open(file).unwrap()).unwrap();
    StateMachine::open(engine, StateConfig::default()).unwrap()
}

fn put(key: &str, proposed_at: WallTime) -> Command {
    let key = Key::new(key.to_owned()).unwrap();
    let put = TxnOp::Put { value: key.as_bytes().clone(), key, lease: LeaseId::ZERO };
    let operation = Operation::Txn(Txn { success: vec![put], ..Txn::default() });
    Command::new(proposed_at, operation)
}

impl LostCluster {
    /// A node to restore into, with the first node's name and addresses.
    pub(crate) fn first(&self, dir: &str) -> Member {
        let mut first = self.cluster.nodes[0].beside(dir);
        first.initial_cluster = None;
        first
    }

    pub(crate) fn command(&self, node: &Member, flags: &[&str]) -> Process {
        let mut command = Process::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(["restore", "--output", "json", "--from", &self.url, "--identity"]).arg(&self.key);
        command.args(["--yes", "--name", "n1", "--peer-addr", &node.peer_addr, "--data-dir"]).arg(&node.dir);
        command.args(flags).stdin(Stdio::null());
        command
    }

    /// Runs `quorate restore`. Returns its JSON output, or its exit code and standard error.
    pub(crate) fn restore(&self, node: &Member, flags: &[&str]) -> Result<Value, (Option<i32>, String)> {
        let output = self.command(node, flags).output().unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        if output.status.code() != Some(0) {
            return Err((output.status.code(), errors));
        }
        Ok(serde_json::from_slice(&output.stdout).unwrap())
    }
}

impl LostCluster {
    /// Runs `quorate backup`. Returns its JSON output, or its exit code and standard error.
    fn backup(&self, arguments: &[&str]) -> Result<Value, (Option<i32>, String)> {
        let mut command = Process::new(env!("CARGO_BIN_EXE_quorate"));
        let output =
            command.arg("backup").args(arguments).args(["--output", "json"]).stdin(Stdio::null()).output().unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        if output.status.code() != Some(0) {
            return Err((output.status.code(), errors));
        }
        Ok(serde_json::from_slice(&output.stdout).unwrap())
    }
}

/// Reads a key that was archived after the snapshot.
pub(crate) async fn value(node: &Member, entry: u64, which: &str) -> Option<String> {
    let answer =
        http().get(node.url(&format!("/v1/kv/archived/{entry}/{which}"))).timeout(PATIENCE).send().await.unwrap();
    if answer.status() == 404 { None } else { Some(answer.text().await.unwrap()) }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_cluster_that_lost_all_disks_is_restored_from_the_archive_and_its_encryption_key() {
    let mut site = lost().await;
    let mut first = site.first("restored");
    let report = site.restore(&first, &[]).unwrap();
    assert_eq!(report["cluster_id"], site.meta.cluster_id.get());
    assert_eq!(report["revision_before"].as_u64(), Some(site.meta.revision.get() + 2 * ENTRIES));
    assert_eq!((&report["log_entries"], &report["states_compared"]), (&ENTRIES.into(), &4.into()), "{report}");
    first.start();
    first.ready().await;
    site.kept.check_on(&first).await;
    for entry in 1..=ENTRIES {
        assert_eq!(value(&first, entry, "second").await, Some(format!("archived/{entry}/second")));
    }
    let status = first.status().await.unwrap();
    assert_eq!(status.role, NodeRole::Leader);
    assert_ne!(status.cluster_id, site.meta.cluster_id.get());
    // No revision that a client of the old cluster may have seen is reused.
    assert!(status.revision >= report["revision_before"].as_u64().unwrap() + 1_000_000, "{status:?}");

    // The others join with empty directories, and then all agree.
    site.cluster.nodes[0] = first;
    for at in [1, 2] {
        let node = &mut site.cluster.nodes[at];
        node.initial_cluster = None;
        let join = site.cluster.nodes[0].peer_addr.clone();
        site.cluster.nodes[at].settings.flags.extend(["--join".to_owned(), join]);
        site.cluster.nodes[at].start();
    }
    site.cluster.ready().await;
    let mut load = Load::start(&site.cluster.endpoints(), WRITERS);
    load.acknowledged(100).await;
    let more = load.stop().await;
    site.cluster.converged().await;
    more.check(&site.cluster).await;
    site.kept.check(&site.cluster).await;
    assert_eq!(value(&site.cluster.nodes[2], ENTRIES, "first").await, Some(format!("archived/{ENTRIES}/first")));
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_point_in_time_restore_excludes_later_writes() {
    let site = lost().await;
    let begin = site.meta.position.unwrap().index.get();
    let at = |entry: u64| begin + entry;
    let revision = (site.meta.revision.get() + 2 * 17 - 1).to_string();
    let index = at(17).to_string();
    let time = quorate::internals::rfc3339(site.times[&at(17)]);
    for (name, flags, second) in [
        ("to-index", ["--to-index", &index], true),
        ("to-time", ["--to-time", &time], true),
        // This revision is the first of the entry's two writes, so the second write is not restored.
        ("to-revision", ["--to-revision", &revision], false),
    ] {
        let mut node = site.first(name);
        let report = site.restore(&node, &flags).unwrap();
        assert_eq!(report["index"], at(17), "{report}");
        node.start();
        node.ready().await;
        site.kept.check_on(&node).await;
        assert!(value(&node, 17, "first").await.is_some());
        assert_eq!(value(&node, 17, "second").await.is_some(), second, "{name}");
        assert_eq!(value(&node, 18, "first").await, None, "{name}");
        node.kill();
    }
    // The error for an unrestorable point names the restorable range, and no directory is created.
    let node = site.first("never");
    for flags in [["--to-index", "0"], ["--to-time", "2020-01-01T00:00:00Z"], ["--to-revision", "99999999"]] {
        let (code, refused) = site.restore(&node, &flags).unwrap_err();
        assert!(code == Some(2) && refused.contains("is outside the restorable range: 20"), "{refused}");
        assert!(!node.dir.exists());
    }
}

/// After a kill at any moment the command resumes, and no node starts in the unfinished directory.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_restore_that_is_killed_again_and_again_ends_in_one_cluster() {
    let site = lost().await;
    let mut node = site.first("restored");
    // With this `--initial-cluster`, an empty directory would bootstrap a cluster.
    let form = Some(format!("n1={}", node.peer_addr));
    for _ in 0..12 {
        let mut child = site.command(&node, &[]).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        // Kill at a random moment.
        sleep(Duration::from_millis(rand::random_range(5..250))).await;
        child.kill().unwrap();
        if child.wait().unwrap().success() {
            break;
        }
        let names: Vec<_> = fs::read_dir(&node.dir).map_or_else(
            |_| Vec::new(),
            |found| found.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect(),
        );
        if names.iter().any(|name| name == "restore-stage") {
            node.initial_cluster.clone_from(&form);
            let (code, refused) = node.refusal().await;
            assert!(code == Some(2) && refused.contains("was not finished"), "{refused}");
            node.initial_cluster = None;
        }
    }
    match site.restore(&node, &[]) {
        Ok(report) => assert!(report["new_cluster_id"].is_u64(), "{report}"),
        // An earlier run has finished.
        Err((code, refused)) => assert!(code == Some(2) && refused.contains("is not empty"), "{refused}"),
    }
    node.start();
    node.ready().await;
    site.kept.check_on(&node).await;
    assert!(value(&node, ENTRIES, "second").await.is_some());
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_restore_command_also_accepts_a_saved_snapshot_file() {
    let site = lost().await;
    let mut node = site.first("restored");
    let file = site.cluster.dir.path().join("full.snapshot");
    let mut command = Process::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["restore", "--output", "json", "--yes", "--from"]).arg(file).arg("--data-dir").arg(&node.dir);
    let output = command.args(["--name", "n1", "--peer-addr", &node.peer_addr]).stdin(Stdio::null()).output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
    node.start();
    node.ready().await;
    site.kept.check_on(&node).await;
    assert_eq!(value(&node, 1, "first").await, None);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_prefix_is_restored_into_a_running_cluster_in_one_transaction() {
    let site = lost().await;
    let running = Cluster::start(&Settings::default()).await;
    let into = running.nodes[1].url("");
    let restore = |flags: &[&str]| {
        let mut command = Process::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(["restore", "--output", "json", "--yes", "--from", &site.url, "--identity"]).arg(&site.key);
        command.env_remove("HOME").env_remove("XDG_CONFIG_HOME");
        command.args(["--prefix", "archived/", "--into", &into]).args(flags).stdin(Stdio::null());
        let output = command.output().unwrap();
        (output.status.code(), String::from_utf8(output.stdout).unwrap() + &String::from_utf8(output.stderr).unwrap())
    };
    let (code, report) = restore(&[]);
    assert_eq!(code, Some(0), "{report}");
    let report: Value = serde_json::from_str(&report).unwrap();
    assert_eq!(
        (&report["keys"], &report["replaced"], &report["revision"]),
        (&(2 * ENTRIES).into(), &0.into(), &1.into())
    );
    let deadline = Instant::now() + PATIENCE;
    while value(&running.nodes[0], ENTRIES, "second").await.is_none() {
        assert!(Instant::now() < deadline);
        sleep(POLL).await;
    }
    // Existing keys are overwritten only with `--replace`, which replaces the whole prefix.
    let (code, refused) = restore(&[]);
    assert!(code == Some(1) && refused.contains("give --replace"), "{refused}");
    let index = (site.meta.position.unwrap().index.get() + 3).to_string();
    let (code, report) = restore(&["--replace", "--to-index", &index]);
    assert_eq!(code, Some(0), "{report}");
    let report: Value = serde_json::from_str(&report).unwrap();
    assert_eq!(
        (&report["keys"], &report["replaced"], &report["revision"]),
        (&(2 * ENTRIES - 6).into(), &(2 * ENTRIES - 6).into(), &2.into())
    );
    assert_eq!(value(&running.nodes[0], 4, "first").await, None);
    // If the archive has no such keys at that point, which may be a typo, nothing is deleted.
    let begin = site.meta.position.unwrap().index.get().to_string();
    let (code, refused) = restore(&["--replace", "--to-index", &begin]);
    assert!(code == Some(1) && refused.contains("had no key with this prefix"), "{refused}");
    assert!(value(&running.nodes[1], 3, "second").await.is_some());
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_restore_drill_starts_a_node_reads_from_it_and_leaves_no_files_behind() {
    let site = lost().await;
    let scratch = site.cluster.dir.path().join("scratch");
    fs::create_dir(&scratch).unwrap();
    let mut command = Process::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["backup", "drill", &site.url, "--output", "json", "--identity"]).arg(&site.key);
    let output = command.arg("--scratch").arg(&scratch).stdin(Stdio::null()).output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(0), "{errors}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let begin = site.meta.position.unwrap().index.get();
    assert!((begin..=begin + ENTRIES).contains(&report["index"].as_u64().unwrap()), "{report}");
    assert!(report["keys_read"].as_u64() >= Some(300), "{report}");
    assert_eq!(fs::read_dir(&scratch).unwrap().count(), 0);
    // The drill's report is stored beside the archive, and `backup show` lists it.
    let shown = site.backup(&["show", &site.url]).unwrap();
    let proof = &shown["proofs"][0];
    assert_eq!((&proof["kind"], &proof["passed"]), (&"drill".into(), &true.into()), "{shown}");
    assert_eq!((&proof["reached"]["index"], &proof["figures"]["keys"]), (&report["index"], &report["keys"]), "{shown}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_archive_is_listed_verified_and_copied_without_a_cluster() {
    let site = lost().await;
    let key = site.key.to_str().unwrap();
    let listed = site.backup(&["list", &site.url]).unwrap();
    let cluster = &listed["clusters"][0];
    assert_eq!(cluster["cluster_id"], site.meta.cluster_id.get());
    assert_eq!(
        (&cluster["fulls"], &cluster["log_objects"], &cluster["unencrypted"]),
        (&1.into(), &3.into(), &0.into())
    );

    // Verification defaults to the deepest level possible, without and with the key.
    let checked = site.backup(&["verify", &site.url]).unwrap();
    assert_eq!((&checked["level"], &checked["passed"]), (&2.into(), &true.into()), "{checked}");
    let checked = site.backup(&["verify", &site.url, "--identity", key]).unwrap();
    assert_eq!((&checked["level"], &checked["entries"]), (&4.into(), &ENTRIES.into()), "{checked}");
    assert_eq!(checked["revision"].as_u64(), Some(site.meta.revision.get() + 2 * ENTRIES));
    let keys = site.backup(&["keys", "check", &site.url, "--identity", key]).unwrap();
    assert_eq!((&keys["shut"], keys["objects"].as_array().unwrap().len()), (&0.into(), 3));

    // Nothing is old enough to be pruned.
    let pruned = site.backup(&["prune", &site.url, "--dry-run"]).unwrap();
    assert_eq!((pruned["kept"].as_object().unwrap().len(), &pruned["deleted"]), (4, &Value::Array(vec![])), "{pruned}");

    // A copy for another recipient opens only with that recipient's key.
    let other = site.cluster.dir.path().join("other.txt");
    let public = site.backup(&["keys", "generate", other.to_str().unwrap()]).unwrap();
    let copy = format!("file://{}", site.cluster.dir.path().join("copy").display());
    let recipient = public["public_key"].as_str().unwrap();
    let copied = site.backup(&["copy", &site.url, &copy, "--identity", key, "--recipient", recipient]).unwrap();
    assert_eq!(copied["objects"], 4);
    let (code, refused) = site.backup(&["keys", "check", &copy, "--identity", key]).unwrap_err();
    assert!(code == Some(1) && refused.contains("can't decrypt 3 of 3 objects"), "{refused}");
    let checked = site.backup(&["verify", &copy, "--identity", other.to_str().unwrap()]).unwrap();
    assert_eq!((&checked["level"], &checked["passed"]), (&4.into(), &true.into()), "{checked}");

    // A wrong key is not reported as corruption.
    let (code, refused) = site.backup(&["verify", &copy, "--identity", key]).unwrap_err();
    assert!(code == Some(2) && refused.contains("none of the given private keys opens"), "{refused}");

    // Corruption is reported with the object's name and exit code 4.
    let folder = site.cluster.dir.path().join("repository").join(cluster["cluster"].as_str().unwrap()).join("log");
    let object = fs::read_dir(folder).unwrap().next().unwrap().unwrap();
    let mut bytes = fs::read(object.path()).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(object.path(), bytes).unwrap();
    let (code, refused) = site.backup(&["verify", &site.url, "--identity", key]).unwrap_err();
    assert!(code == Some(4) && refused.contains("the archive failed verification"), "{refused}");
    let node = site.first("damaged");
    let (code, refused) = site.restore(&node, &[]).unwrap_err();
    let name = object.file_name().into_string().unwrap();
    assert!(code == Some(4) && refused.contains(&name) && refused.contains("corrupt"), "{refused}");
    // The restore resumes from the intact copy, and keeps the objects that it has already fetched.
    let copy = LostCluster { url: copy, key: other, ..site };
    assert!(copy.restore(&node, &[]).is_ok());
}

#[apply(concurrent_test!)]
async fn a_corrupt_archive_does_not_hide_the_archives_of_other_clusters() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("file://{}", folder.path().display());
    let repository = target::open(&url, &BTreeMap::new()).unwrap();
    marker::ensure(&repository).await.unwrap();
    let (sound, damaged) = (ClusterId::new(7), ClusterId::new(8));
    Catalogue::empty(sound).append(&repository, "n1", vec![], vec![]).await.unwrap();
    repository.create(&Layout::new(damaged).manifest(1), "{".into()).await.unwrap();
    let backup = |arguments: &[&str]| {
        let mut command = Process::new(env!("CARGO_BIN_EXE_quorate"));
        command.arg("backup").args(arguments).args(["--output", "json"]);
        let output = command.stdin(Stdio::null()).output().unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        (output.status.code(), report, String::from_utf8(output.stderr).unwrap())
    };
    let (code, listed, errors) = backup(&["list", &url]);
    assert_eq!((code, listed["clusters"].as_array().unwrap().len()), (Some(0), 2), "{errors}");
    assert!(listed["clusters"][0]["error"].as_str().unwrap().contains("manifest 1"), "{listed}");
    assert_eq!((&listed["clusters"][1]["cluster_id"], &listed["clusters"][1]["manifest"]), (&7.into(), &1.into()));
    let (code, _, refused) = backup(&["show", &url]);
    assert!(code == Some(2) && refused.contains("0000000000000008 (can't be read)"), "{refused}");
    assert_eq!(backup(&["show", &url, "--cluster", "7"]).0, Some(0));
    // Both commands store a failed verification report.
    for kind in ["drill", "verify"] {
        let (code, _, refused) = backup(&[kind, &url, "--cluster", "8"]);
        assert_eq!(code, Some(4), "{refused}");
        let proofs = repository.list(&Layout::new(damaged).proofs(), None).await.unwrap();
        assert!(proofs.iter().any(|proof| proof.name.contains(kind)), "{proofs:?}");
    }
}

#[apply(concurrent_test!)]
async fn an_archive_from_a_newer_version_is_refused_and_nothing_is_created() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("file://{}", folder.path().display());
    let repository = target::open(&url, &BTreeMap::new()).unwrap();
    marker::ensure(&repository).await.unwrap();
    let cluster = ClusterId::new(7);
    Catalogue::empty(cluster).append(&repository, "n1", vec![], vec![]).await.unwrap();
    let data = folder.path().join("data");
    let newer = |file: &Path, field: &str| {
        let mut content: Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
        content[field] = 9.into();
        fs::write(file, serde_json::to_vec(&content).unwrap()).unwrap();
        let mut command = Process::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(["restore", "--yes", "--from", &url, "--name", "n1", "--peer-addr", "127.0.0.1:1", "--data-dir"]);
        let output = command.arg(&data).stdin(Stdio::null()).output().unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && errors.contains("newer program"), "{field}: {errors}");
        assert!(!data.exists());
    };
    newer(&folder.path().join(Layout::new(cluster).manifest(1)), "format");
    newer(&folder.path().join("quorate-repository.json"), "min_reader");
}
