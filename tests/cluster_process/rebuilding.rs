//! Nodes that restart with an outdated log, or with missing or corrupt files.

use std::fs::{self, File};
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use tokio::time::{Instant, sleep};

use crate::cluster_process::crashes::WRITERS;
use crate::cluster_process::load::{Load, Outcomes};
use crate::cluster_process::process::{Cluster, PATIENCE, POLL, Settings, files, http};

/// Snapshot as often as possible, and retain little log.
const SNAPSHOTS: [&str; 2] = ["--snapshot-log-bytes", "64KiB"];

/// Kills a follower, and returns an upper bound for its last log index. Under load, its log grows until it dies.
async fn kill_follower(cluster: &mut Cluster, at: usize) -> u64 {
    cluster.nodes[at].kill();
    let leader = cluster.leader().await;
    cluster.nodes[leader].status().await.unwrap().last_log_index.unwrap()
}

/// Waits until a node has purged its log beyond `index`.
async fn purged_beyond(cluster: &Cluster, at: usize, index: u64) {
    let deadline = Instant::now() + PATIENCE;
    while cluster.nodes[at].status().await.is_none_or(|status| status.purged_index <= Some(index)) {
        assert!(Instant::now() < deadline, "the log is not purged: {:?}", cluster.nodes[at].status().await);
        sleep(POLL).await;
    }
}

/// Waits until a node has written `more` further snapshots.
async fn snapshots(cluster: &Cluster, at: usize, more: usize) {
    let deadline = Instant::now() + PATIENCE;
    let written = || cluster.nodes[at].logs().matches("snapshot written and verified").count();
    let wanted = written() + more;
    while written() < wanted {
        assert!(Instant::now() < deadline, "no snapshots are written: {}", cluster.nodes[at].logs());
        sleep(POLL).await;
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_follower_that_was_away_too_long_is_sent_a_snapshot() {
    let mut cluster = Cluster::start(&Settings::flags(&SNAPSHOTS)).await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    load.acknowledged(100).await;
    let (leader, away) = (cluster.leader().await, cluster.follower().await);
    let had = kill_follower(&mut cluster, away).await;
    purged_beyond(&cluster, leader, had + 1).await;
    cluster.nodes[away].start();
    cluster.nodes[away].ready().await;
    load.acknowledged(200).await;
    let outcomes = load.stop().await;
    cluster.converged().await;
    outcomes.check(&cluster).await;
    let logs = cluster.nodes[away].logs();
    assert!(logs.contains("installing a snapshot from the leader"), "{logs}");
    assert!(cluster.nodes[away].status().await.unwrap().purged_index > Some(had), "its old log is still there");

    // The installed snapshot survives a restart.
    cluster.nodes[away].kill();
    cluster.nodes[away].start();
    cluster.ready().await;
    cluster.converged().await;
    outcomes.check(&cluster).await;
}

/// Overwrites some bytes in the middle of a file.
pub(crate) fn flip(path: &Path) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let length = file.metadata().unwrap().len();
    if length == 0 {
        return;
    }
    let (at, mut bytes) = (length / 2, vec![0; usize::try_from(length - length / 2).unwrap().min(16)]);
    file.read_exact_at(&mut bytes, at).unwrap();
    bytes.iter_mut().for_each(|byte| *byte ^= 0x5A);
    file.write_all_at(&bytes, at).unwrap();
}

fn halve(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    file.set_len(file.metadata().unwrap().len() / 2).unwrap();
}

fn garble(path: &Path) {
    let length = usize::try_from(fs::metadata(path).unwrap().len()).unwrap();
    fs::write(path, [0xA5, 0x00, 0xFF, 0x13].iter().cycle().take(length).copied().collect::<Vec<u8>>()).unwrap();
}

/// One way to corrupt the state directory of a stopped node.
type Corruption = (&'static str, fn(&Path));

const CORRUPTIONS: [Corruption; 5] = [
    ("deleted", |state| fs::remove_dir_all(state).unwrap()),
    ("bits flipped", |state| files(state).iter().for_each(|file| flip(file))),
    ("cut in half", |state| files(state).iter().for_each(|file| halve(file))),
    ("garbage", |state| files(state).iter().for_each(|file| garble(file))),
    ("every second file gone", |state| files(state).iter().step_by(2).for_each(|file| fs::remove_file(file).unwrap())),
];

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_deleted_or_corrupt_state_is_rebuilt() {
    let mut cluster = Cluster::start(&Settings::flags(&SNAPSHOTS)).await;
    let mut outcomes = Outcomes::default();
    for (number, (case, corrupt)) in CORRUPTIONS.iter().enumerate() {
        let mut load = Load::start(&cluster.endpoints(), WRITERS);
        let at = cluster.follower().await;
        snapshots(&cluster, at, 1).await;
        // A clean stop leaves a state that is up to date, a kill one that lags behind the log.
        if number % 2 == 0 {
            cluster.nodes[at].terminate().await;
        } else {
            cluster.nodes[at].kill();
        }
        corrupt(&cluster.nodes[at].dir.join("state"));
        load.acknowledged(50).await;
        outcomes.merge(load.stop().await);
        cluster.nodes[at].start();
        cluster.ready().await;
        println!("{case}: ready");
        cluster.converged().await;
        outcomes.check(&cluster).await;
    }
}

/// The snapshot files of a node, oldest first.
pub(crate) fn snapshot_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = files(&dir.join("snapshots"));
    // Skip corrupt snapshots, which were quarantined under another extension.
    files.retain(|file| file.extension().is_some_and(|extension| extension == "snapshot"));
    files.sort_by_key(|file| {
        let name = file.file_stem().unwrap().to_string_lossy().into_owned();
        name.split_once('-').unwrap().1.parse::<u64>().unwrap()
    });
    files
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_corrupt_snapshot_is_skipped() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut outcomes = Outcomes::default();
    let cases: [(&str, usize, bool); 4] = [
        ("the newest, with a state", 1, false),
        ("the newest, without a state", 1, true),
        ("both, with a state", 2, false),
        ("both, without a state", 2, true),
    ];
    for (case, damaged, without_state) in cases {
        let mut load = Load::start(&cluster.endpoints(), WRITERS);
        let at = cluster.follower().await;
        for _ in 0..2 {
            load.acknowledged(50).await;
            // A snapshot that a client requests does not purge the log.
            let asked = http().get(cluster.nodes[at].url("/v1/snapshot")).send().await.unwrap();
            assert_eq!(asked.status(), 200);
        }
        load.acknowledged(50).await;
        outcomes.merge(load.stop().await);
        cluster.nodes[at].kill();
        let files = snapshot_files(&cluster.nodes[at].dir);
        assert_eq!(files.len(), 2, "{files:?}");
        files.iter().rev().take(damaged).for_each(|file| flip(file));
        if without_state {
            fs::remove_dir_all(cluster.nodes[at].dir.join("state")).unwrap();
        }
        cluster.nodes[at].start();
        cluster.ready().await;
        println!("{case}: ready");
        cluster.converged().await;
        outcomes.check(&cluster).await;
    }
}

/// With neither a state, nor a snapshot, nor the beginning of the log, there is nothing to start from.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_node_whose_state_can_not_be_rebuilt_exits_with_an_error() {
    let mut cluster = Cluster::start(&Settings::flags(&SNAPSHOTS)).await;
    let load = Load::start(&cluster.endpoints(), WRITERS);
    let at = cluster.follower().await;
    let oldest = files(&cluster.nodes[at].dir.join("log")).into_iter().find(|file| holds_log(file)).unwrap();
    purged_beyond(&cluster, at, 0).await;
    // The status reports the purge before the file is deleted.
    let deadline = Instant::now() + PATIENCE;
    while oldest.exists() {
        assert!(Instant::now() < deadline, "{} is not removed", oldest.display());
        sleep(POLL).await;
    }
    cluster.nodes[at].kill();
    load.stop().await;
    snapshot_files(&cluster.nodes[at].dir).iter().for_each(|file| flip(file));
    fs::remove_dir_all(cluster.nodes[at].dir.join("state")).unwrap();
    cluster.nodes[at].settings.flags.push("--rejoin=false".into());
    let (code, logs) = cluster.nodes[at].refusal().await;
    assert_eq!((code, logs.lines().count()), (Some(4), 1), "{logs}");
    assert!(logs.starts_with("quorate: the state can't be rebuilt"), "{logs}");
}

/// The newest chunk of a node's log.
pub(crate) fn chunk(dir: &Path) -> PathBuf {
    files(&dir.join("log")).into_iter().rfind(|file| holds_log(file)).unwrap()
}

fn holds_log(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "wal")
        && fs::metadata(file).is_ok_and(|metadata| metadata.len() > 0)
}

#[apply(concurrent_test!)]
async fn a_torn_log_tail_is_repaired_and_a_corrupt_middle_is_refused() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    load.acknowledged(200).await;
    let mut outcomes = load.stop().await;
    let at = cluster.follower().await;

    // A crash may leave a partial record or zeros after the last record.
    for zeros in [false, true] {
        cluster.nodes[at].kill();
        let mut file = File::options().read(true).append(true).open(chunk(&cluster.nodes[at].dir)).unwrap();
        let mut tail = vec![0; if zeros { 512 } else { 12 }];
        if !zeros {
            file.seek(SeekFrom::Start(0)).unwrap();
            file.read_exact(&mut tail).unwrap();
        }
        file.write_all(&tail).unwrap();
        cluster.nodes[at].start();
        cluster.ready().await;
        cluster.converged().await;
        outcomes.check(&cluster).await;
    }

    cluster.nodes[at].kill();
    let chunk = chunk(&cluster.nodes[at].dir);
    let whole = fs::read(&chunk).unwrap();
    flip(&chunk);
    let damaged = fs::read(&chunk).unwrap();
    cluster.nodes[at].settings.flags.push("--rejoin=false".into());
    let (code, logs) = cluster.nodes[at].refusal().await;
    assert_eq!((code, logs.lines().count()), (Some(4), 1), "{logs}");
    assert!(logs.starts_with("quorate: the log is corrupt at byte"), "{logs}");
    assert_eq!(fs::read(&chunk).unwrap(), damaged, "a refused start has changed the log");

    // The others keep working without the node, and it starts again once its log is intact.
    let others: Vec<_> = (0..3).filter(|other| *other != at).map(|other| cluster.nodes[other].url("")).collect();
    let mut load = Load::start(&others, WRITERS);
    load.acknowledged(50).await;
    outcomes.merge(load.stop().await);
    fs::write(&chunk, whole).unwrap();
    cluster.nodes[at].start();
    cluster.ready().await;
    cluster.converged().await;
    outcomes.check(&cluster).await;
}

/// The leader takes a new snapshot instead of exiting.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_leader_with_corrupt_snapshots_still_catches_a_follower_up() {
    let mut cluster = Cluster::start(&Settings::flags(&SNAPSHOTS)).await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    load.acknowledged(100).await;
    let away = cluster.follower().await;
    let had = kill_follower(&mut cluster, away).await;
    let others: Vec<_> = (0..3).filter(|other| *other != away).collect();
    for other in &others {
        purged_beyond(&cluster, *other, had + 1).await;
    }
    let outcomes = load.stop().await;
    // After a clean stop the state store is newer than the snapshots, so the next start does not read them.
    for other in &others {
        assert_eq!(cluster.nodes[*other].terminate().await.code(), Some(0));
        snapshot_files(&cluster.nodes[*other].dir).iter().for_each(|file| flip(file));
        // With the default settings, no new snapshot is taken until one is needed.
        cluster.nodes[*other].settings = Settings::default();
    }
    cluster.start_all().await;
    cluster.converged().await;
    outcomes.check(&cluster).await;
    assert!(cluster.nodes[away].logs().contains("installing a snapshot from the leader"));
    assert!(others.iter().any(|other| cluster.nodes[*other].logs().contains("skipping a corrupt snapshot")));
}
