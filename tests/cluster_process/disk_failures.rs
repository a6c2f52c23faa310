//! A node exits when it can't write its log, rather than acknowledge writes that it may lose.

use std::collections::BTreeSet;

#[cfg(target_os = "linux")]
use tokio::time::{Instant, sleep};

#[cfg(target_os = "linux")]
use crate::cluster_process::crashes::WRITERS;
#[cfg(target_os = "linux")]
use crate::cluster_process::disk::{Disk, Fault};
#[cfg(target_os = "linux")]
use crate::cluster_process::load::Load;
#[cfg(target_os = "linux")]
use crate::cluster_process::process::POLL;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, Settings, http};

/// Checks that the process exits because of a log I/O failure.
async fn assert_exits_on_log_failure(node: &mut Member) {
    let status = node.ended().await;
    let logs = node.logs();
    let last = logs.lines().last().unwrap_or_default();
    assert_eq!(status.code(), Some(4), "{logs}");
    assert!(last.starts_with("quorate: exiting after a local failure: "), "{last}");
    assert!(last.contains("log"), "{last}");
    assert!(!logs.contains("panicked"), "{logs}");
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_failed_fsync_of_the_log_makes_the_process_exit() {
    let mut cluster = Cluster::prepare(&Settings::default()).await;
    let disks = Disk::under(&mut cluster);
    cluster.start_all().await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    load.acknowledged(100).await;
    for at in [cluster.follower().await, cluster.leader().await] {
        disks[at].set(Fault::SyncFails);
        assert_exits_on_log_failure(&mut cluster.nodes[at]).await;
        // The other nodes keep accepting writes.
        load.acknowledged(100).await;
        disks[at].clear(Fault::SyncFails);
        cluster.nodes[at].start();
        cluster.nodes[at].ready().await;
    }
    load.acknowledged(100).await;
    // Fail all disks. Every acknowledged write must still be there after the restart.
    disks.iter().for_each(|disk| disk.set(Fault::SyncFails));
    // The last node has no quorum and thus nothing to write, so it may never exit.
    let deadline = Instant::now() + PATIENCE;
    while cluster.nodes.iter_mut().map(Member::is_running).filter(|running| *running).count() > 1 {
        assert!(Instant::now() < deadline, "two nodes of three go on without a disk");
        sleep(POLL).await;
    }
    for node in &mut cluster.nodes {
        if node.is_running() {
            node.kill();
        } else {
            assert_exits_on_log_failure(node).await;
        }
    }
    let outcomes = load.stop().await;
    disks.iter().for_each(|disk| disk.clear(Fault::SyncFails));
    cluster.start_all().await;
    cluster.converged().await;
    outcomes.check(&cluster).await;
}

/// Simulates a full disk without privileges: no file may grow beyond a megabyte or two.
const FULL_DISK: &str = "trap '' XFSZ; ulimit -f 2048";

#[apply(concurrent_test!)]
async fn a_failed_write_to_the_log_makes_the_process_exit() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let at = cluster.follower().await;
    cluster.nodes[at].kill();
    cluster.nodes[at].settings.prelude = Some(FULL_DISK.into());
    cluster.nodes[at].start();
    cluster.ready().await;
    let value = vec![b'x'; 64 * 1024];
    let client = http();
    let mut acknowledged = Vec::new();
    for number in 0..200 {
        if !cluster.nodes[at].is_running() {
            break;
        }
        let key = format!("big/{number}");
        let url = cluster.nodes[at].url(&format!("/v1/kv/{key}"));
        let answer = client.put(url).body(value.clone()).timeout(PATIENCE).send().await;
        if answer.is_ok_and(|answer| answer.status() == 201) {
            acknowledged.push(key);
        }
    }
    assert_exits_on_log_failure(&mut cluster.nodes[at]).await;
    assert!(!acknowledged.is_empty());
    cluster.nodes[at].settings.prelude = None;
    cluster.nodes[at].start();
    cluster.ready().await;
    cluster.converged().await;
    for key in acknowledged {
        for node in &cluster.nodes {
            let answer = client.get(node.url(&format!("/v1/kv/{key}?consistency=stale"))).send().await.unwrap();
            assert_eq!(answer.bytes().await.unwrap(), value, "{}: {key}", node.name);
        }
    }
}

/// An open file limit that lets the program start, but is too low for the state store's hundred files.
const FEW_FILES: &str = "ulimit -n 60";

#[apply(concurrent_test!)]
async fn a_start_with_too_few_file_handles_is_refused_and_leaves_the_state_as_it_is() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    cluster.ready().await;
    let at = cluster.follower().await;
    let node = &mut cluster.nodes[at];
    node.terminate().await;
    node.settings.prelude = Some(FEW_FILES.into());
    let generations = |node: &Member| -> BTreeSet<_> {
        std::fs::read_dir(node.dir.join("state")).unwrap().map(|entry| entry.unwrap().file_name()).collect()
    };
    let before = generations(node);
    let (code, logs) = node.refusal().await;
    assert!(code == Some(2) && logs.contains("the open file limit is 60,"), "{code:?}: {logs}");
    assert!(logs.contains("nothing was changed") && logs.contains("LimitNOFILE="), "{logs}");
    node.settings.prelude = None;
    assert_eq!(generations(node), before, "another state was begun");
    node.start();
    cluster.ready().await;
    cluster.converged().await;
}
