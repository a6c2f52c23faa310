//! Compaction removes exactly the old history, on every node, across restarts and in snapshots. Retained history takes
//! no memory.

use quorate::wire::{CompactReply, Listing, Problem};
use serde_json::json;
use tokio::time::Instant;

#[cfg(target_os = "linux")]
use crate::cluster_process::process::address;
use crate::cluster_process::process::{Cluster, Member, PATIENCE, Settings, http};

/// Revisions of one key.
const VERSIONS: u64 = 60;

async fn get(node: &Member, query: &str) -> (u16, String) {
    let answer = http().get(node.url(&format!("/v1/kv/k{query}"))).timeout(PATIENCE).send().await.unwrap();
    (answer.status().as_u16(), answer.text().await.unwrap())
}

async fn compact(node: &Member, revision: u64) -> (u16, String) {
    let request = http().post(node.url("/v1/compact")).json(&json!({"revision": revision}));
    let answer = request.timeout(PATIENCE).send().await.unwrap();
    (answer.status().as_u16(), answer.text().await.unwrap())
}

async fn begins_at(cluster: &Cluster, oldest: u64) {
    for node in &cluster.nodes {
        let (status, body) = get(node, &format!("?revision={}", oldest - 1)).await;
        let problem: Problem = serde_json::from_str(&body).unwrap();
        assert_eq!((status, problem.code.as_str()), (410, "revision_compacted"), "{body}");
        assert!(problem.detail.contains(&oldest.to_string()), "{body}");
        assert_eq!(get(node, &format!("?revision={oldest}")).await, (200, format!("v{oldest}")));
        assert_eq!(get(node, "").await, (200, format!("v{VERSIONS}")));
    }
}

#[apply(concurrent_test!)]
async fn compacted_history_stays_gone_on_every_node() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    for version in 1..=VERSIONS {
        let put = http().put(cluster.nodes[0].url("/v1/kv/k")).body(format!("v{version}"));
        assert!(put.timeout(PATIENCE).send().await.unwrap().status().is_success());
    }
    let (status, body) = compact(&cluster.nodes[1], VERSIONS + 1).await;
    assert_eq!(status, 400, "{body}");
    assert!(body.contains(&format!("revision {} does not exist yet", VERSIONS + 1)), "{body}");
    for node in &cluster.nodes {
        assert_eq!(get(node, "?revision=1").await, (200, "v1".to_owned()), "nothing was changed");
    }

    let (status, body) = compact(&cluster.nodes[1], 40).await;
    assert_eq!(status, 200, "{body}");
    assert_eq!(serde_json::from_str::<CompactReply>(&body).unwrap(), CompactReply { compacted_revision: 40 });
    begins_at(&cluster, 40).await;
    // Kill all nodes. One loses its state and has to rebuild it from a snapshot or the log.
    cluster.nodes.iter_mut().for_each(Member::kill);
    std::fs::remove_dir_all(cluster.nodes[2].dir.join("state")).unwrap();
    cluster.start_all().await;
    cluster.converged().await;
    begins_at(&cluster, 40).await;
    let (_, body) = compact(&cluster.nodes[0], 10).await;
    assert_eq!(serde_json::from_str::<CompactReply>(&body).unwrap().compacted_revision, 40, "it does not come back");
}

/// Writes a hundred keys in one revision.
async fn put_hundred(client: &reqwest::Client, node: &Member, prefix: u64, values: &[String]) {
    let puts = (0..100)
        .zip(values.iter().cycle())
        .map(|(key, value)| format!(r#"{{"put":{{"key":"{prefix}/{key}","value":"{value}"}}}}"#));
    let body = format!(r#"{{"success":[{}]}}"#, puts.collect::<Vec<_>>().join(","));
    let started = Instant::now();
    loop {
        let write = client.post(node.url("/v1/txn")).header("quorate-timeout", "60s").body(body.clone());
        let answer = write.timeout(PATIENCE).send().await.unwrap();
        // With a full write buffer, the node holds a write for a while and then rejects it without a change.
        if answer.status() != 429 || started.elapsed() > PATIENCE {
            assert_eq!(answer.status(), 200, "{}", answer.text().await.unwrap());
            return;
        }
    }
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_manual_compaction_ends_older_paged_and_streamed_listings_on_every_node() {
    let cluster = Cluster::start(&Settings::default()).await;
    // Write more than the socket buffers hold, so that a streamed listing stays open while the client does not read.
    for prefix in 0..10 {
        put_hundred(&http(), &cluster.nodes[0], prefix, &["x".repeat(16_000)]).await;
    }
    let list = |at: usize, query: &str| http().get(cluster.nodes[at].url(&format!("/v1/kv{query}"))).timeout(PATIENCE);
    let stream = async |at| list(at, "").header("accept", "application/x-ndjson").send().await.unwrap();
    let page: Listing = list(0, "?limit=1").send().await.unwrap().json().await.unwrap();
    let (below, cursor) = ([stream(0).await, stream(1).await], page.next_cursor.unwrap());
    put_hundred(&http(), &cluster.nodes[0], 0, &[String::new()]).await;
    let (kept, oldest) = (stream(1).await, page.revision + 1);
    assert_eq!(compact(&cluster.nodes[0], oldest).await.0, 200);
    cluster.converged().await;
    for (at, stream) in below.into_iter().enumerate() {
        assert!(stream.bytes().await.is_err_and(|error| !error.is_timeout()), "the stream of node {at} went on");
        let next = list(at, &format!("?cursor={cursor}")).send().await.unwrap();
        assert_eq!(next.status(), 410);
        let problem: Problem = next.json().await.unwrap();
        assert!(problem.detail.contains(&format!("the oldest that can be read is {oldest}")), "{problem:?}");
    }
    assert_eq!(kept.text().await.unwrap().lines().count(), 1_000);
}

pub(crate) fn resident_mib(node: &Member) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid().unwrap())).unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1_024
}

#[cfg(target_os = "linux")]
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn memory_does_not_grow_with_ten_times_the_history() {
    /// The number of revisions, of 86 kB each, that fill the write buffer once.
    const USUAL: u64 = 200;
    let caches = ["--log-cache-bytes=1MiB", "--state-cache-bytes=1MiB", "--value-cache-bytes=1MiB"];
    let others = ["--write-buffer-bytes=16MiB", "--snapshot-log-bytes=16MiB", "--history=all"];
    let (settings, peers) = (Settings::flags(&[caches, others].concat()), [address()]);
    let mut cluster = Cluster::prepare_behind(&settings, &peers, &peers).await;
    cluster.start_all().await;
    let (client, node) = (http(), &cluster.nodes[0]);
    // These values compress well on disk, but take their full length in memory.
    let values = vec!["x".repeat(860); 100];
    let mut least = [u64::MAX; 10];
    for least in &mut least {
        for revision in 0..USUAL {
            put_hundred(&client, node, revision % 10, &values).await;
            *least = resident_mib(node).min(*least);
        }
    }
    println!("MiB: {least:?}");
    // The engine frees memory in steps of 64 MiB, so compare the lowest resident size of two rounds. History has grown
    // by 130 MiB between those rounds.
    assert!(least[9] < least[1] + 120);
    let first = http().get(node.url("/v1/kv/0/0?revision=1")).send().await.unwrap();
    assert_eq!(first.text().await.unwrap(), values[0]);
}
