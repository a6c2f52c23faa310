//! A bootstrap through etcd's v3 discovery.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

use super::{call, start_as_etcd};
use crate::cluster_process::process::{Cluster, Settings, address};
use crate::cluster_process::recovering::await_log;
use crate::cluster_process::returning::returned;
use crate::cluster_process::setup::alone;

#[apply(concurrent_test!)]
async fn discovered_members_bootstrap_one_cluster_and_need_the_service_only_without_data() {
    let (mut service, mut cluster) = (alone(&[]).await, Cluster::prepare(&Settings::default()).await);
    service.start_all().await;
    let discovery = format!("--discovery-token t --discovery-endpoints {},{}", address(), service.nodes[0].client_addr);
    let start = |cluster: &mut Cluster, at: usize| {
        let flags = format!("--name {} {discovery}", cluster.nodes[at].name);
        start_as_etcd(&mut cluster.nodes[at], &flags);
    };
    start(&mut cluster, 0);
    assert_eq!(cluster.nodes[0].ended().await.code(), Some(2));
    assert!(cluster.nodes[0].logs().contains("no cluster size for this token"));

    let size = json!({"key": STANDARD.encode("/_etcd/registry/t/_config/size"), "value": STANDARD.encode("3")});
    call(&service.nodes[0], "/v3/kv/put", size).await.unwrap();
    start(&mut cluster, 0);
    await_log(&cluster.nodes[0], "waiting for members to register").await;
    assert!(cluster.nodes[0].terminate().await.success());
    (0..3).for_each(|at| start(&mut cluster, at));
    cluster.ready().await;

    let old = cluster.nodes[0].status().await.unwrap().id;
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(&cluster.nodes[0].dir).unwrap();
    start(&mut cluster, 0);
    returned(&cluster, 0, old).await;

    service.nodes[0].kill();
    cluster.nodes[1].kill();
    start(&mut cluster, 1);
    cluster.ready().await;
}
