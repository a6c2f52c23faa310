//! Watches and leases are limited by `--memory`, and a refusal changes nothing.

use futures::{StreamExt, stream};
use quorate::internals::etcd_proto::etcdserverpb::watch_request::RequestUnion;
use tonic::Code;

use crate::cluster_process::process::{Cluster, PATIENCE, Settings, address, http};
use crate::etcd_api::client::{connect, put};
use crate::etcd_api::lease::grant;
use crate::etcd_api::watch::{Watches, key};

async fn smallest_node() -> Cluster {
    let peers = [address()];
    let mut cluster = Cluster::prepare_behind(&Settings::flags(&["--memory=256MiB"]), &peers, &peers).await;
    cluster.start_all().await;
    cluster
}

/// Creates watches of long keys until one is refused. Returns how many were created, and the reason.
async fn fill(watches: &mut Watches) -> (i64, String) {
    for created in 0.. {
        watches.send(RequestUnion::CreateRequest(key(&format!("{created:04000}"))));
        let response = watches.next().await;
        if response.canceled {
            return (created, response.cancel_reason);
        }
    }
    unreachable!()
}

#[apply(concurrent_test!)]
async fn watches_beyond_the_memory_for_clients_are_refused_and_the_others_go_on() {
    let cluster = smallest_node().await;
    let client = connect(&cluster.nodes[0].url(""));
    let mut watches = Watches::open(&client).await;
    let (created, reason) = fill(&mut watches).await;
    assert!((7_000..8_000).contains(&created), "{created} watches of 8 KiB in 64 MiB");
    assert!(
        reason.starts_with("etcdserver: too many requests: this member has no memory for another watch"),
        "{reason}"
    );
    let metrics = http().get(cluster.nodes[0].url("/metrics")).send().await.unwrap().text().await.unwrap();
    assert!(metrics.contains("quorate_http_requests_refused_total{reason=\"watches\"} 1\n"), "{metrics}");
    grant(&client, 1, 60).await.unwrap();
    put(&client, &format!("{:04000}", 7), "v").await.unwrap();
    assert_eq!(watches.next().await.watch_id, 7);
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn leases_beyond_the_memory_for_clients_are_refused_but_renewed_and_counted_after_a_restart() {
    let mut cluster = smallest_node().await;
    let (client, url) = (connect(&cluster.nodes[0].url("")), cluster.nodes[0].url("/v1/kv"));
    let put_for_an_hour = async |key: &str| {
        let request = http().put(format!("{url}/{key}?ttl=1h")).timeout(PATIENCE);
        let request = if key == "repeated" { request.header("Idempotency-Key", "once") } else { request };
        let response = request.send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    };
    assert_eq!(put_for_an_hour("old").await.0, 201);
    assert_eq!(put_for_an_hour("repeated").await.0, 201);
    http().delete(format!("{url}/repeated")).timeout(PATIENCE).send().await.unwrap().error_for_status().unwrap();
    let mut watches = Watches::open(&client).await;
    fill(&mut watches).await;
    // A third of 64 MiB holds 111,848 leases.
    let grants = stream::iter(1..111_848).map(|_| grant(&client, 0, 3_600)).buffer_unordered(256);
    grants.for_each(async |granted| drop(granted.unwrap())).await;
    let (status, body) = put_for_an_hour("new").await;
    assert!(status == 429 && body.contains("no memory for another lease"), "{status} {body}");
    assert_eq!(put_for_an_hour("old").await.0, 200, "a renewal takes no memory");
    assert_eq!(put_for_an_hour("repeated").await.0, 201, "a retry gets its stored response");

    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.nodes[0].ready().await;
    let client = connect(&cluster.nodes[0].url(""));
    grant(&client, 1, 60).await.unwrap();
    let mut watches = Watches::open(&client).await;
    let (created, _) = fill(&mut watches).await;
    assert!((4_500..5_500).contains(&created), "{created} watches beside the leases");
    // The refused watch has left space for at most 44 leases.
    for id in 2..46 {
        drop(grant(&client, id, 60).await);
    }
    assert_eq!(grant(&client, 46, 60).await.unwrap_err().code(), Code::ResourceExhausted);
}
