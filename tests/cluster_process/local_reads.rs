//! A learner in another data centre, 40 ms from the voters, serves stale and bounded reads locally.

use std::time::Duration;

use reqwest::Response;
use tokio::time::{Instant, sleep};

use crate::cluster_process::far::{DELAY, RTT, assert_reads_are_local, median, settings};
use crate::cluster_process::links::Links;
use crate::cluster_process::membership::{admin_request, await_members, cluster_of, votes};
use crate::cluster_process::process::{Cluster, Member, PATIENCE, POLL, client_builder, http};

/// Starts four nodes and makes one a learner in its own zone. Also returns the learner's index.
async fn with_a_learner() -> (Cluster, Links, usize) {
    let (cluster, links) = Links::start_far(&settings(), 4, DELAY).await;
    let learner = (cluster.leader().await + 1) % 4;
    let (name, any) = (cluster.nodes[learner].name.clone(), &cluster.nodes[(learner + 1) % 4]);
    let members = cluster_of(any).await.members;
    let path = format!("/v1/cluster/members/{}", members.iter().find(|member| member.name == name).unwrap().id);
    for change in [r#"{"role":"learner"}"#, r#"{"zone":"dc2"}"#] {
        admin_request(any, "PATCH", &path, change).await;
    }
    let is_learner = |members: &[_]| votes(members, &name) == Some(false);
    let members = await_members(&cluster.nodes[learner], "a learner", is_learner).await;
    assert!(members.iter().any(|member| member.name == name && member.zone == "dc2"), "{members:?}");
    (cluster, links, learner)
}

async fn set(node: &Member, value: &'static str) {
    let answer = http().put(node.url("/v1/kv/register")).body(value).timeout(PATIENCE).send().await.unwrap();
    assert!(answer.status().is_success(), "{}", answer.text().await.unwrap());
}

/// Reads the register. With `local`, the node must not contact another member.
async fn read(node: &Member, query: &str, local: bool) -> Response {
    let request = http().get(node.url(&format!("/v1/kv/register{query}"))).header("quorate-details", "1");
    let request = if local { request.header("prefer", "local") } else { request };
    request.header("quorate-timeout", "1s").timeout(PATIENCE).send().await.unwrap()
}

/// Repeats [`read`] until the response has this status.
async fn read_until(node: &Member, query: &str, local: bool, status: u16) -> Response {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let answer = read(node, query, local).await;
        if answer.status() == status {
            return answer;
        }
        assert!(Instant::now() < deadline, "{query}: {} {}", answer.status(), answer.text().await.unwrap());
        sleep(POLL).await;
    }
}

async fn served(answer: Response, by: &Member, value: &str, age_max: Duration) {
    assert_eq!(answer.status(), 200);
    let header = |name: &str| answer.headers().get(name).unwrap().to_str().unwrap().to_owned();
    let (server, age) = (header("quorate-served-by"), header("quorate-staleness-ms"));
    assert_eq!(server, by.name);
    assert!(age.parse::<u64>().is_ok_and(|age| Duration::from_millis(age) <= age_max), "{age}");
    assert_eq!(answer.text().await.unwrap(), value);
}

async fn refused(answer: Response, code: &str) {
    let (status, body) = (answer.status(), answer.text().await.unwrap());
    assert!(status == 503 && body.contains(code), "{status} {body}");
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_distant_learner_serves_stale_and_bounded_reads_without_asking_another_member() {
    let (cluster, links, learner) = with_a_learner().await;
    let node = &cluster.nodes[learner];
    set(&cluster.nodes[(learner + 1) % 4], "old").await;
    cluster.converged().await;
    read_until(node, "?consistency=bounded&max_staleness=2s", true, 200).await;
    let client = client_builder().build().unwrap();
    let newest = median(10, |_| client.get(node.url("/v1/kv/register"))).await;
    assert!(newest >= RTT, "nobody was asked for a linearizable read: {newest:?}");
    // A bound that the learner can't confirm locally takes a round trip to the leader.
    let asked_at = Instant::now();
    let request = client.get(node.url("/v1/kv/register?consistency=bounded&max_staleness=1ms"));
    let request = request.header("quorate-details", "1").header("quorate-timeout", "30s");
    let answer = request.timeout(PATIENCE).send().await.unwrap();
    served(answer, node, "old", Duration::ZERO).await;
    assert!(asked_at.elapsed() >= RTT, "nobody was asked for a bound of 1 ms: {:?}", asked_at.elapsed());
    assert_reads_are_local(&cluster, &links, learner, "register").await;
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn an_isolated_learner_serves_reads_within_the_staleness_bound_and_rejects_others() {
    let (cluster, links, learner) = with_a_learner().await;
    let (node, other) = (&cluster.nodes[learner], &cluster.nodes[(learner + 1) % 4]);
    set(other, "old").await;
    cluster.converged().await;
    read_until(node, "?consistency=bounded&max_staleness=1s", true, 200).await;
    links.isolate(learner, 4);
    set(other, "new").await;
    let (stale, wide, narrow) =
        ("?consistency=stale", "?consistency=bounded&max_staleness=60s", "?consistency=bounded&max_staleness=1s");
    for query in [stale, wide] {
        for local in [true, false] {
            served(read(node, query, local).await, node, "old", Duration::from_secs(60)).await;
        }
    }
    // After one second without contact, the narrow bound can't be confirmed.
    refused(read_until(node, narrow, true, 503).await, "stale_beyond_bound").await;
    refused(read(node, narrow, false).await, "stale_beyond_bound").await;
    assert_eq!(read(node, "", false).await.status(), 503, "a linearizable read without the leader");
    served(read(node, wide, true).await, node, "old", Duration::from_secs(60)).await;
    links.heal();
    let healed = read_until(node, narrow, true, 200).await;
    served(healed, node, "new", Duration::from_secs(1)).await;
}
