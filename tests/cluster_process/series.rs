//! The last hour's metric time series and the status of peer links, through the HTTP API of real processes.

use std::time::Duration;

use quorate::client::Client;
use quorate::wire::{SeriesReply, SeriesStatus};
use tokio::time::{Instant, sleep};

use crate::cluster_process::process::{Cluster, PATIENCE, Settings, http};
use crate::cluster_process::slow_requests::{grpc, grpc_put};

/// The sum of the points that exist.
fn total(points: &[Option<f64>]) -> f64 {
    points.iter().flatten().sum()
}

/// Whether the member has sampled requests of every kind.
fn has_traffic(reply: &SeriesReply, name: &str) -> bool {
    let member = reply.members.iter().find(|member| member.name == name).unwrap();
    member.series.as_ref().is_some_and(|series| {
        let requests = [&series.http_writes_per_second, &series.http_reads_per_second, &series.grpc_writes_per_second];
        requests.iter().all(|points| total(points) > 0.0)
    })
}

#[apply(concurrent_test!)]
async fn any_member_reports_recent_metrics_of_all_members_even_without_a_leader() {
    let mut cluster = Cluster::start(&Settings::default()).await;
    let busy = &cluster.nodes[1];
    grpc_put(&grpc(busy)).await.unwrap();
    assert!(http().put(busy.url("/v1/kv/a")).body("1").send().await.unwrap().status().is_success());
    assert_eq!(http().get(busy.url("/v1/kv/a")).send().await.unwrap().status(), 200);

    let client = Client::builder().endpoints([cluster.nodes[0].url("")]).timeout(PATIENCE).build().unwrap();
    let deadline = Instant::now() + PATIENCE;
    let reply = loop {
        let reply = client.cluster_series(None).await.unwrap().value;
        if has_traffic(&reply, "n2") && reply.links.iter().filter(|link| link.rtt_ms.is_some()).count() == 6 {
            break reply;
        }
        assert!(Instant::now() < deadline, "{reply:?}");
        sleep(Duration::from_millis(500)).await;
    };
    assert_eq!((reply.step_seconds, reply.points), (10, 360));
    let series = |name: &str| reply.members.iter().find(|member| member.name == name).unwrap().series.as_ref().unwrap();
    let (idle, busy) = (series("n1"), series("n2"));
    assert_eq!((total(&idle.http_reads_per_second), total(&idle.read_p99_ms)), (0.0, 0.0), "monitoring is no traffic");
    assert_eq!(total(&busy.grpc_reads_per_second), 0.0);
    for points in [&busy.read_p50_ms, &busy.write_p99_ms, &busy.fsync_ms] {
        assert!(points.len() == 360 && total(points) > 0.0, "{points:?}");
    }
    for points in [&busy.revision, &busy.history_revisions, &busy.log_bytes, &busy.disk_size_bytes] {
        assert!(points.iter().flatten().next_back().unwrap() > &0, "{points:?}");
    }
    for window in ["2h", "soon"] {
        let url = cluster.nodes[0].url(&format!("/v1/cluster/series?window={window}"));
        let refused = http().get(url).send().await.unwrap();
        assert_eq!(refused.status(), 400);
        assert!(refused.text().await.unwrap().contains("at most 1h"));
    }

    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let deadline = Instant::now() + PATIENCE;
    loop {
        let reply = client.cluster_series(Some(Duration::from_secs(60))).await.unwrap().value;
        let statuses: Vec<_> = reply.members.iter().map(|member| member.status).collect();
        if statuses == [SeriesStatus::Ok, SeriesStatus::Silent, SeriesStatus::Silent] {
            assert_eq!((reply.points, reply.links.len()), (6, 2));
            assert_eq!(reply.members[0].series.as_ref().unwrap().revision.len(), 6);
            return;
        }
        assert!(Instant::now() < deadline, "{reply:?}");
        sleep(Duration::from_millis(500)).await;
    }
}
