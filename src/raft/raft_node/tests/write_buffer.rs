//! A filling write buffer slows the leader's writes down, and an idle node empties it.

use super::*;
use crate::state::StateConfig;

const MIB: usize = 1024 * 1024;

#[tokio::test]
async fn writes_are_throttled_above_half_of_the_buffer_until_an_idle_node_has_emptied_it() {
    let cluster = Cluster::empty(Timers::default());
    let metrics = Metrics::new();
    let me = NodeId::new(1);
    // The size of this buffer starts no checkpoint.
    let state = StateConfig { overlay_bytes_soft: 8 * MIB, overlay_bytes_hard: 8 * MIB, cache_bytes: 0 };
    let config = RaftConfig { state, ..cluster.config(1) };
    let transport = Arc::new(cluster.network.endpoint(&address(1)));
    drop(LogStore::open(&config.data_dir.join("log"), config.log.clone()).unwrap());
    let identity = RaftIdentity { cluster: CLUSTER, me, zone: String::new(), transport };
    let node = RaftNode::open(None, &config, identity, &metrics, Fatal::default()).await.unwrap();
    node.initialize([(me, member(1))].into()).await.unwrap();
    until("the node leads", || node.leads()).await;
    let write = async |bytes| node.submit(put("a", vec![0; bytes]), soon(30_000)).await.unwrap().unwrap();
    let has_paused = || !metrics.encode().contains("quorate_apply_throttled_seconds_total 0.0\n");

    write(3 * MIB).await;
    write(1).await;
    assert!(!has_paused());
    let deadline = clock::now() + TIMEOUT;
    // On a slow disk, a pause can be over before the next write is committed.
    while !has_paused() {
        assert!(clock::now() < deadline, "no write was throttled");
        write(MIB).await;
        write(1).await;
    }
    // Those writes may have filled the buffer. Its checkpoint would then leave less than an idle node cares to write.
    node.reader().request_checkpoint();
    until("the checkpoints have ended", || node.reader().overlay_bytes() == 0).await;
    while node.reader().overlay_bytes() < 4 * MIB {
        write(MIB).await;
    }

    for _ in 0..3 {
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(10)).await;
        tokio::time::resume();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    until("the write buffer is empty", || node.reader().overlay_bytes() == 0).await;
    node.stop().await;
}
