//! Off-site archiving: every acknowledged write reaches the archive, despite failures of nodes and of the store.
//!
//! The archive is a directory. The tests read it as a restore would: they load the oldest full snapshot and apply every
//! later entry. The resulting state hash must equal that of the nodes.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use quorate::internals::backup::format::catalogue::Catalogue;
use quorate::internals::backup::format::layout::is_encrypted;
use quorate::internals::backup::format::manifest::Object;
use quorate::internals::backup::format::seal::{Identities, OpenReader};
use quorate::internals::backup::format::segment::{SegmentReader, StateMark};
use quorate::internals::backup::store::repository::Repository;
use quorate::internals::backup::store::target;
use quorate::internals::state::snapshot::SnapshotReader;
use quorate::internals::state::{LogContent, StateConfig, StateMachine, load};
use quorate::types::{ClusterId, Key, LogPosition};
use quorate::wire::{AlarmsReply, BackupInfo, OutcomeKind, Problem};
use tokio::time::{Instant, sleep};

use crate::cluster_process::load::{Load, Outcomes};
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, Settings, http};
use crate::storage::MemoryEngine;

/// The name of the backup target in all tests.
const MAIN: &str = "main";

/// A cluster that archives to a folder beside its directories.
pub(crate) struct Archived {
    pub(crate) cluster: Cluster,
    folder: PathBuf,
}

impl Archived {
    /// `more` is appended to the `[[backup]]` block; `flags` are passed to the nodes.
    pub(crate) async fn start(more: &str, flags: &[&str]) -> Self {
        Self::start_as(more, &Settings::flags(flags)).await
    }

    async fn start_as(more: &str, settings: &Settings) -> Self {
        Self::start_with("", more, settings).await
    }

    async fn start_with(top_level: &str, more: &str, settings: &Settings) -> Self {
        let mut cluster = Cluster::prepare(settings).await;
        let folder = cluster.dir.path().join("off site");
        std::fs::create_dir(&folder).unwrap();
        let config = cluster.dir.path().join("quorate.toml");
        let url = format!("file://{}", folder.display()).replace(' ', "%20");
        std::fs::write(&config, format!("{top_level}[[backup]]\nname = '{MAIN}'\nurl = '{url}'\n{more}\n")).unwrap();
        for node in &mut cluster.nodes {
            node.settings.flags.extend(["--config".to_owned(), config.display().to_string()]);
        }
        cluster.start_all().await;
        Self { cluster, folder }
    }

    pub(crate) fn url(&self) -> String {
        format!("file://{}", self.folder.display()).replace(' ', "%20")
    }

    fn repository(&self) -> Repository {
        target::open(&self.url(), &BTreeMap::new()).unwrap()
    }

    async fn id(&self) -> ClusterId {
        for node in &self.cluster.nodes {
            if let Some(status) = node.status().await {
                return ClusterId::new(status.cluster_id);
            }
        }
        panic!("no node answers");
    }

    async fn catalogue(&self) -> Catalogue {
        Catalogue::read(&self.repository(), self.id().await).await.unwrap()
    }

    /// Waits until some node reports a status of the target that satisfies `holds`, and returns it.
    async fn until(&self, what: &str, mut holds: impl FnMut(&BackupInfo) -> bool) -> BackupInfo {
        let deadline = Instant::now() + PATIENCE;
        let mut last = None;
        loop {
            for node in &self.cluster.nodes {
                let asked = http().get(node.url("/v1/backups/main")).timeout(Duration::from_secs(2)).send().await;
                let Ok(answer) = asked else { continue };
                let Ok(info) = answer.json::<BackupInfo>().await else { continue };
                if holds(&info) {
                    return info;
                }
                last = Some(info);
            }
            assert!(Instant::now() < deadline, "not within {PATIENCE:?}: {what}: {last:?}");
            sleep(POLL).await;
        }
    }

    pub(crate) async fn archived(&self, index: u64) -> BackupInfo {
        self.until("it is archived", |info| info.archived_index >= Some(index)).await
    }

    /// The index of the node that is archiving.
    async fn active(&self) -> usize {
        let info = self.until("a node archives", |info| info.active.is_some()).await;
        let id = info.active.unwrap();
        for (at, node) in self.cluster.nodes.iter().enumerate() {
            if node.status().await.is_some_and(|status| status.id == id) {
                return at;
            }
        }
        panic!("node {id} does not answer");
    }

    /// Waits for the archive to catch up, then compares it with the nodes' state and the clients' write outcomes.
    async fn check(&self, outcomes: &Outcomes, keys: &Identities) {
        let status = self.cluster.converged().await;
        self.archived(status.applied_index.unwrap()).await;
        let machine = self.replayed(keys).await;
        let applied = machine.applied();
        assert_eq!(applied.revision.get(), status.revision);
        assert_eq!(format!("{:032x}", applied.hash), status.state_hash, "the archive gives another state");
        let view = machine.reader().view();
        for (key, revision) in &outcomes.acknowledged {
            let found = view.get(&Key::new(key.clone()).unwrap()).unwrap();
            let found = found.map(|record| record.meta.mod_revision.get());
            assert_eq!(found, Some(*revision), "{key} was acknowledged, and is not in the archive");
        }
        for key in &outcomes.refused {
            assert!(view.get(&Key::new(key.clone()).unwrap()).unwrap().is_none(), "{key} was refused");
        }
    }

    /// Rebuilds the state from the archive, starting at its oldest full snapshot.
    async fn replayed(&self, keys: &Identities) -> StateMachine {
        let (repository, chain) = (self.repository(), self.catalogue().await);
        let full = (*chain.fulls().first().expect("a full snapshot")).clone();
        let (end, path) = chain.follow(LogPosition::from(full.last));
        assert_eq!(chain.end(), Some(end), "there is a gap");
        let mut machine = loaded(&unpacked(&repository, &full, keys).await);
        for object in path {
            let plain = unpacked(&repository, object, keys).await;
            let mut reader = SegmentReader::new(&plain[..]).unwrap();
            while let Some(entry) = reader.next_entry().unwrap() {
                if machine.applied().position >= Some(entry.position) {
                    continue;
                }
                match entry.content {
                    LogContent::Blank => machine.apply_blank(entry.position),
                    LogContent::Membership(members) => machine.apply_membership(entry.position, members),
                    LogContent::Commands(batch) => {
                        machine.apply_entry(entry.position, &batch.commands().unwrap()).unwrap();
                    }
                }
            }
            if let Some(state) = object.state.map(StateMark::from) {
                let applied = machine.applied();
                assert_eq!((applied.revision, applied.hash), (state.revision, state.hash), "{}", object.name);
            }
        }
        assert_eq!(machine.applied().position, Some(end));
        machine.publish();
        machine
    }
}

async fn unpacked(repository: &Repository, object: &Object, keys: &Identities) -> Vec<u8> {
    let sealed = repository.get(&object.name, usize::MAX).await.unwrap();
    let mut plain = Vec::new();
    let mut reader = OpenReader::new(&sealed[..], is_encrypted(&object.name), keys).unwrap();
    reader.read_to_end(&mut plain).unwrap();
    assert_eq!(plain.len() as u64, object.plain_bytes);
    plain
}

fn loaded(snapshot: &[u8]) -> StateMachine {
    let reader = SnapshotReader::from_stream(snapshot).unwrap();
    let applied = reader.meta().applied();
    let engine = Arc::new(MemoryEngine::new());
    load(&*engine, &applied, reader).unwrap();
    StateMachine::open(engine, StateConfig::default()).unwrap()
}

/// Simulates an outage of the store by replacing its directory with a file.
struct StoreOutage<'a> {
    folder: &'a Path,
    aside: PathBuf,
}

impl<'a> StoreOutage<'a> {
    fn begin(folder: &'a Path) -> Self {
        let aside = folder.with_extension("aside");
        std::fs::rename(folder, &aside).unwrap();
        std::fs::write(folder, "not a folder").unwrap();
        Self { folder, aside }
    }

    fn end(self) {
        std::fs::remove_file(self.folder).unwrap();
        std::fs::rename(&self.aside, self.folder).unwrap();
    }
}

/// The active alarms, except those about the test machine's disk.
async fn alarms(node: &Member) -> Vec<String> {
    let asked = http().get(node.url("/v1/alarms")).timeout(PATIENCE).send().await.unwrap();
    let reply: AlarmsReply = asked.json().await.unwrap();
    reply.alarms.into_iter().map(|alarm| alarm.name).filter(|name| !name.starts_with("disk_")).collect()
}

/// The number of nodes that refuse the directory as not the recorded one.
fn refusing_nodes(info: &BackupInfo) -> usize {
    info.troubles.iter().filter(|trouble| trouble.error.contains("quorate backup init file:///")).count()
}

/// Runs a command whose last argument is a path.
fn run_with_path(arguments: &[&str], path: &Path) {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate")).args(arguments).arg(path).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Writes one key with off-site durability. Returns the response's status and body.
async fn put_offsite(node: &Member, key: &str, timeout: &str) -> (u16, String) {
    let request = http().put(node.url(&format!("/v1/kv/{key}?durability=offsite")));
    let answer = request.header("quorate-timeout", timeout).body("value").send().await.unwrap();
    (answer.status().as_u16(), answer.text().await.unwrap())
}

/// Sends a write that waits for an unavailable store, and returns the status and the problem of its response. On a busy
/// machine the timeout can pass before the commit, so the write is repeated with a longer one until it is applied.
async fn applied_but_failed(request: reqwest::RequestBuilder) -> (u16, Problem) {
    let mut timeout = Duration::from_secs(1);
    loop {
        let attempt = request.try_clone().unwrap().header("quorate-timeout", format!("{}s", timeout.as_secs()));
        let response = attempt.send().await.unwrap();
        let (status, body) = (response.status().as_u16(), response.text().await.unwrap());
        let problem: Problem = serde_json::from_str(&body).expect(&body);
        if problem.outcome == OutcomeKind::Applied {
            return (status, problem);
        }
        timeout *= 2;
        assert!(timeout < PATIENCE, "the write is not applied: {body}");
    }
}

/// Log targets that report corruption of an archive or a log. Other targets may warn about the test machine.
const CORRUPTION_LOG_TARGETS: [&str; 4] = ["quorate::backup", "quorate::node::archiving", "chunked_wal", "raft_log"];

#[apply(concurrent_test!)]
async fn a_first_start_warns_of_a_misspelled_variable_but_not_of_corruption() {
    // Use the default log filter.
    let env = vec![("RUST_LOG".into(), String::new()), ("QUORATE_DATADIR".into(), "data".into())];
    let archived = Archived::start_as("flush_interval = '100ms'", &Settings { env, ..Settings::default() }).await;
    archived.until("the archive exists", |info| info.active.is_some() && info.full.is_some()).await;
    for node in &archived.cluster.nodes {
        let logs = node.logs();
        let warnings: Vec<_> =
            logs.lines().filter(|line| line.contains(" WARN ") || line.contains(" ERROR ")).collect();
        assert!(warnings.iter().any(|line| line.contains("QUORATE_DATADIR")), "{warnings:#?}");
        assert_eq!(warnings.iter().any(|line| line.contains("unoptimized")), cfg!(debug_assertions), "{warnings:#?}");
        let reports_corruption = |line: &&str| CORRUPTION_LOG_TARGETS.iter().any(|who| line.contains(who));
        let damage: Vec<_> =
            warnings.into_iter().filter(reports_corruption).filter(|line| !line.contains("NOT encrypted")).collect();
        assert!(damage.is_empty(), "{}: {damage:#?}", node.name);
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn the_encrypted_archive_has_every_acknowledged_write_and_merges_small_objects() {
    let (private, public) = Identities::generate();
    let more = format!("recipients = ['{public}']\nmerge_interval = '2s'\nflush_interval = '200ms'");
    let archived = Archived::start(&more, &[]).await;
    let mut load = Load::start(&archived.cluster.endpoints(), 4);
    load.acknowledged(400).await;
    archived.until("objects are merged", |info| info.archived_index > Some(0) && info.objects > Some(2)).await;
    sleep(Duration::from_secs(12)).await;
    let outcomes = load.stop().await;
    archived.check(&outcomes, &private).await;
    let chain = archived.catalogue().await;
    assert!(chain.objects().all(|object| is_encrypted(&object.name)));
    let manifests = chain.head().unwrap().seq;
    assert!((chain.segments().len() as u64) < manifests / 2, "{} objects", chain.segments().len());
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn killing_the_archiver_under_load_leaves_no_gap() {
    let mut archived = Archived::start("flush_interval = '100ms'", &[]).await;
    let mut load = Load::start(&archived.cluster.endpoints(), 4);
    for _ in 0..3 {
        load.await_scaled_writes(300).await;
        let at = archived.active().await;
        archived.until("something is archived", |info| info.archived_index > Some(0)).await;
        let killed = archived.cluster.nodes[at].status().await.unwrap().id;
        archived.cluster.nodes[at].kill();
        let before = archived.until("another archives", |info| info.active.is_some_and(|id| id != killed)).await;
        archived.until("archiving resumes", |info| info.archived_index > before.archived_index).await;
        archived.cluster.nodes[at].start();
        archived.cluster.nodes[at].ready().await;
    }
    let outcomes = load.stop().await;
    archived.check(&outcomes, &Identities::default()).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn archiving_resumes_after_all_nodes_were_killed() {
    let mut archived = Archived::start("flush_interval = '100ms'", &[]).await;
    // After an earlier kill, two nodes might start the archive at once, each with its own snapshot.
    archived.until("the archive exists", |info| info.full.is_some()).await;
    let mut all = Outcomes::default();
    for _ in 0..3 {
        let mut load = Load::start(&archived.cluster.endpoints(), 3);
        load.await_scaled_writes(200).await;
        archived.cluster.nodes.iter_mut().for_each(Member::kill);
        all.merge(load.stop().await);
        archived.cluster.start_all().await;
    }
    archived.check(&all, &Identities::default()).await;
    assert_eq!(archived.catalogue().await.fulls().len(), 1, "nothing had to be bridged");
}

#[apply(concurrent_test!)]
async fn an_offsite_write_is_acknowledged_only_after_it_is_archived() {
    let archived = Archived::start("flush_interval = '1h'", &[]).await;
    archived.until("a node archives", |info| info.active.is_some() && info.full.is_some()).await;
    let mut took = Duration::ZERO;
    for number in 0..30 {
        let (node, key) = (&archived.cluster.nodes[number % 3], format!("safe/{number}"));
        let begun = Instant::now();
        let (status, body) = put_offsite(node, &key, "40s").await;
        took += begun.elapsed();
        assert_eq!(status, 201, "{body}");
        let machine = archived.replayed(&Identities::default()).await;
        let found = machine.reader().view().get(&Key::new(key.clone()).unwrap()).unwrap();
        assert!(found.is_some(), "{key} was acknowledged as off-site");
    }
    println!("{:?} each", took / 30);
    // Ordinary writes do not wait for the archive.
    let asked = http().put(archived.cluster.nodes[0].url("/v1/kv/plain")).body("value").send().await.unwrap();
    assert_eq!(asked.status(), 201);
    let wrong =
        http().put(archived.cluster.nodes[0].url("/v1/kv/x?durability=sure")).body("value").send().await.unwrap();
    assert_eq!(wrong.status(), 400);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_store_outage_raises_an_alarm_and_fails_only_offsite_durability() {
    let archived = Archived::start("flush_interval = '100ms'", &[]).await;
    archived
        .until("the target is healthy", |info| info.active.is_some() && info.troubles.is_empty() && info.full.is_some())
        .await;
    assert_eq!(alarms(&archived.cluster.nodes[0]).await, Vec::<String>::new());
    let outage = StoreOutage::begin(&archived.folder);
    let mut load = Load::start(&archived.cluster.endpoints(), 2);
    load.await_scaled_writes(300).await;
    let deadline = Instant::now() + PATIENCE;
    while !alarms(&archived.cluster.nodes[1]).await.contains(&"backup_failing".to_owned()) {
        assert!(Instant::now() < deadline, "no alarm is raised");
        sleep(POLL).await;
    }
    let late = http().put(archived.cluster.nodes[2].url("/v1/kv/late?durability=offsite")).body("value");
    let (status, problem) = applied_but_failed(late).await;
    assert_eq!((status, problem.code.as_str(), problem.retryable), (504, "not_offsite", false));
    let read = http().get(archived.cluster.nodes[0].url("/v1/kv/late")).send().await.unwrap();
    assert_eq!(read.status(), 200, "the write was committed");
    load.await_scaled_writes(300).await;
    outage.end();
    let (status, body) = put_offsite(&archived.cluster.nodes[2], "again", "40s").await;
    assert_eq!(status, 201, "{body}");
    while !alarms(&archived.cluster.nodes[1]).await.is_empty() {
        assert!(Instant::now() < deadline + PATIENCE, "the alarm stays");
        sleep(POLL).await;
    }
    let outcomes = load.stop().await;
    archived.check(&outcomes, &Identities::default()).await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_repeated_undo_of_an_offsite_key_succeeds_only_once_it_is_archived() {
    let (rule, settings) = ("offsite_prefixes = ['money/']\n", Settings::flags(&[]));
    let archived = Archived::start_with(rule, "flush_interval = '100ms'", &settings).await;
    archived.until("the target is healthy", |info| info.active.is_some() && info.full.is_some()).await;
    let node = &archived.cluster.nodes[0];
    put_offsite(node, "money/kept", "40s").await;
    let (_, body) = put_offsite(node, "money/undone", "40s").await;
    let revision = serde_json::from_str::<serde_json::Value>(&body).unwrap()["mod_revision"].as_u64().unwrap();
    let url = node.url(&format!("/v1/undo?prefix=money/&to_revision={}&preview_revision={revision}", revision - 1));
    let outage = StoreOutage::begin(&archived.folder);
    for _ in 0..2 {
        assert_eq!(applied_but_failed(http().post(&url)).await.1.code.as_str(), "not_offsite");
    }
    outage.end();
    assert_eq!(http().post(&url).header("quorate-timeout", "40s").send().await.unwrap().status(), 200);
}

#[apply(concurrent_test!)]
async fn an_emptied_directory_raises_an_alarm_and_confirms_no_write_until_it_is_initialized() {
    let archived = Archived::start("flush_interval = '1h'", &[]).await;
    archived.until("the target is healthy", |info| info.active.is_some() && info.full.is_some()).await;
    let (status, body) = put_offsite(&archived.cluster.nodes[0], "before", "40s").await;
    assert_eq!(status, 201, "{body}");
    // Delete everything, including the marker, as an operator might by mistake.
    std::fs::remove_dir_all(&archived.folder).unwrap();
    std::fs::create_dir(&archived.folder).unwrap();
    archived.until("all nodes refuse the directory", |info| refusing_nodes(info) == 3).await;
    let (status, body) = put_offsite(&archived.cluster.nodes[0], "refused", "1s").await;
    assert_eq!(status, 504, "{body}");
    assert_eq!(std::fs::read_dir(&archived.folder).unwrap().count(), 0);
    let init = ["backup", "init", MAIN];
    assert_eq!(quorate(&archived.cluster, &init).0, Some(0));
    for number in 0..5 {
        let key = format!("behind/{number}");
        let (status, body) = put_offsite(&archived.cluster.nodes[number % 3], &key, "20s").await;
        if status == 201 {
            let machine = archived.replayed(&Identities::default()).await;
            let found = machine.reader().view().get(&Key::new(key.clone()).unwrap()).unwrap();
            assert!(found.is_some(), "{key} was acknowledged as off-site");
        } else {
            assert!(body.contains("not_offsite"), "{body}");
        }
    }
    let (status, body) = put_offsite(&archived.cluster.nodes[1], "last", "40s").await;
    assert_eq!(status, 201, "{body}");
    let machine = archived.replayed(&Identities::default()).await;
    for key in ["before", "behind/0", "last"] {
        assert!(machine.reader().view().get(&Key::new(key.to_owned()).unwrap()).unwrap().is_some(), "{key}");
    }
    let (code, _, errors) = quorate(&archived.cluster, &init);
    assert!(code == Some(1) && errors.contains("still archives"), "{errors}");
    let active = alarms(&archived.cluster.nodes[2]).await;
    assert!(
        active.contains(&"backup_lost".to_owned()),
        "the alarm must outlast the start of a new archive: {active:?}"
    );
}

#[apply(concurrent_test!)]
async fn a_recovered_or_restored_cluster_does_not_write_to_the_unmounted_directory() {
    let mut archived = Archived::start("", &[]).await;
    let (status, body) = put_offsite(&archived.cluster.nodes[0], "before", "40s").await;
    assert_eq!(status, 201, "{body}");
    archived.cluster.converged().await;
    archived.cluster.nodes.iter_mut().for_each(Member::kill);
    archived.cluster.nodes.truncate(1);
    let (url, disk) = (archived.url(), archived.folder.with_extension("disk"));
    let peer = archived.cluster.nodes[0].peer_addr.clone();
    let recover = ["recover", "--as-new-cluster", "--yes", "--data-dir"];
    let restore = ["restore", "--from", &url, "--yes", "--name", "n1", "--peer-addr", &peer, "--data-dir"];
    let restored = archived.cluster.nodes[0].beside("restored");
    run_with_path(&restore, &restored.dir);
    run_with_path(&recover, &archived.cluster.nodes[0].dir);
    for mut node in [archived.cluster.nodes.remove(0), restored] {
        std::fs::rename(&archived.folder, &disk).unwrap();
        std::fs::create_dir(&archived.folder).unwrap();
        node.initial_cluster = None;
        node.start();
        node.ready().await;
        archived.cluster.nodes = vec![node];
        archived.until("the node refuses the directory", |info| refusing_nodes(info) == 1).await;
        // This fails if the directory is not empty.
        std::fs::rename(&disk, &archived.folder).unwrap();
        let (status, body) = put_offsite(&archived.cluster.nodes[0], "after", "40s").await;
        assert_eq!(status, 201, "{body}");
        archived.cluster.nodes[0].kill();
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_log_purged_before_archiving_is_bridged_by_a_full_snapshot_and_raises_an_alarm() {
    let archived = Archived::start("flush_interval = '100ms'", &["--snapshot-log-bytes", "64KiB"]).await;
    archived.until("the target is healthy", |info| info.active.is_some() && info.full.is_some()).await;
    let before = archived.archived(1).await.archived_index;
    let outage = StoreOutage::begin(&archived.folder);
    // Write far more than any node retains for the archive.
    let deadline = Instant::now() + PATIENCE;
    loop {
        let mut behind = true;
        for node in &archived.cluster.nodes {
            behind &= node.status().await.is_some_and(|status| status.purged_index > before.map(|index| index + 2));
        }
        if behind {
            break;
        }
        assert!(Instant::now() < deadline, "the log is not removed");
        // Overwrites grow the log but not the snapshot, whose size sets the threshold for the next snapshot.
        let put = http().put(archived.cluster.nodes[0].url("/v1/kv/large")).body(vec![b'='; 64 * 1024]);
        assert!(put.send().await.unwrap().status().is_success());
    }
    outage.end();
    let status = archived.cluster.converged().await;
    archived.archived(status.applied_index.unwrap()).await;
    assert!(alarms(&archived.cluster.nodes[0]).await.contains(&"backup_gap".to_owned()));
    let chain = archived.catalogue().await;
    assert!(chain.fulls().len() >= 2, "a full snapshot bridges it");
}

/// Runs the program against the cluster. Returns its exit code, its output as JSON, and its standard error.
fn quorate(cluster: &Cluster, arguments: &[&str]) -> (Option<i32>, serde_json::Value, String) {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(arguments).args(["--output", "json", "--timeout", "60s"]);
    let output = command.args(["--endpoint", &cluster.endpoints().join(",")]).output().unwrap();
    let json = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.code(), json, String::from_utf8_lossy(&output.stderr).into_owned())
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_new_archive_has_one_snapshot_and_is_verified_and_drilled_by_name() {
    let archived = Archived::start("flush_interval = '100ms'", &[]).await;
    let cluster = &archived.cluster;
    let (status, body) = put_offsite(&cluster.nodes[cluster.leader().await], "key", "30s").await;
    assert_eq!(status, 201, "{body}");
    // With a second cluster in the repository, a URL alone is ambiguous.
    std::fs::create_dir_all(archived.folder.join("0000000000000001/chain")).unwrap();
    std::fs::write(archived.folder.join("0000000000000001/chain/other"), "").unwrap();
    assert_eq!(quorate(cluster, &["backup", "verify", &archived.url()]).0, Some(2));

    let (code, report, errors) = quorate(cluster, &["backup", "verify", MAIN]);
    assert_eq!((code, &report["lost"]), (Some(0), &0.into()), "{report} {errors}");
    assert_eq!(quorate(cluster, &["backup", "show", MAIN]).1["fulls"], 1);
    let (code, _, errors) = quorate(cluster, &["backup", "drill", MAIN]);
    assert_eq!(code, Some(0), "{errors}");
    let (code, _, errors) = quorate(cluster, &["backup", "verify", "mian"]);
    assert!(code == Some(2) && errors.contains("known targets: main"), "{errors}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_prefix_larger_than_a_transaction_is_restored_and_a_partial_restore_resumes() {
    use quorate::client::{Client, ListOptions, WriteOptions};
    use quorate::types::KeyRange;
    use quorate::wire::{TxnOp, TxnPut, TxnRequest};

    let archived = Archived::start("flush_interval = '100ms'", &[]).await;
    let cluster = &archived.cluster;
    let client = Client::builder().endpoints(cluster.endpoints()).timeout(PATIENCE).retry_writes(true);
    let (client, options) = (client.build().unwrap(), WriteOptions::default());
    let (lease, prefix) = (client.grant_lease(900).await.unwrap().value.id, KeyRange::prefix("p/").unwrap());
    let put = |number: u64| {
        let lease = if number.is_multiple_of(1_000) { lease } else { 0 };
        TxnOp::Put(TxnPut { key: format!("p/{number:04}").into(), value: number.to_string().into(), lease })
    };
    for first in (0..2_500).step_by(500) {
        let request = TxnRequest { success: (first..first + 500).map(put).collect(), ..TxnRequest::default() };
        client.txn(&request, options).await.unwrap();
    }
    let list = async || {
        let all = ListOptions { page_records: Some(10_000), ..ListOptions::default() };
        client.list_page(&prefix, None, all).await.unwrap().value
    };
    let original = list().await;
    archived.until("the keys are archived", |info| info.archived_revision >= Some(original.revision)).await;
    let (url, revision, into) = (archived.url(), original.revision.to_string(), cluster.nodes[0].url(""));
    let restore = |more: &[&str]| {
        let from = ["restore", "--yes", "--from", &url, "--to-revision", &revision, "--prefix", "p/", "--into", &into];
        quorate(cluster, &[&from[..], more].concat())
    };
    let assert_restored = async || {
        let now = list().await.items;
        assert!(now.iter().map(|it| (&it.key, &it.value)).eq(original.items.iter().map(|it| (&it.key, &it.value))));
        let leases: Vec<_> = now.iter().map(|record| record.lease).filter(|lease| *lease != 0).collect();
        assert_eq!(leases, [now[0].lease; 3], "keys that shared a lease still share one");
    };

    // Simulate a restore that was interrupted after its first transaction.
    client.delete_range(&KeyRange::new("p/1023", Some("p0".into())).unwrap(), options).await.unwrap();
    let (code, result, errors) = restore(&[]);
    assert_eq!((code, &result["already_restored"]), (Some(0), &1_023.into()), "{result} {errors}");
    assert_restored().await;

    client.delete_range(&KeyRange::prefix("p/00").unwrap(), options).await.unwrap();
    for foreign in ["p/2499", "p/zzz"] {
        client.put(&Key::new(foreign).unwrap(), "other".into(), options).await.unwrap();
    }
    let before = list().await.revision;
    let (code, _, errors) = restore(&[]);
    assert!(code == Some(1) && errors.contains("give --replace"), "{errors}");
    assert_eq!(list().await.revision, before, "a conflict in the last range stops the first from being written");

    // Only the keys that differ are written: 100 and 1,001 missing ones, and the two foreign ones.
    client.delete_range(&KeyRange::new("p/1000", Some("p/2001".into())).unwrap(), options).await.unwrap();
    let (code, result, errors) = restore(&["--replace", "--new-leases"]);
    assert_eq!((code, &result["keys"], &result["transactions"]), (Some(0), &1_103.into(), &2.into()), "{errors}");
    assert_restored().await;
}
