//! Links between members that are cut, one way or both.

use std::time::Duration;

use tokio::time::Instant;

use crate::cluster_process::crashes::{RESUME_SLACK, RESUME_WITHIN, WRITERS};
use crate::cluster_process::links::Links;
use crate::cluster_process::load::{Load, Outcomes, put};
use crate::cluster_process::process::{Cluster, PATIENCE, POLL, Settings, http, without_elections};
use crate::cluster_process::recorder::Answer;
use crate::cluster_process::verification::{quorate, until};

/// How far a response may exceed its deadline on a busy machine. The sum stays below the default deadline of 5 s.
const DEADLINE_SLACK: Duration = Duration::from_millis(3_500);

/// The deadline of requests to a node that is cut off.
const DEADLINE: Duration = Duration::from_secs(1);

/// Waits until a node other than `than` leads and is ready.
async fn other_leader(cluster: &mut Cluster, than: usize) -> usize {
    let deadline = Instant::now() + PATIENCE;
    loop {
        for at in (0..cluster.nodes.len()).filter(|at| *at != than) {
            let leads = cluster.nodes[at].status().await.and_then(|status| status.leader);
            if let Some(leader) = leads.filter(|leader| leader.name != cluster.nodes[than].name) {
                let at = cluster.nodes.iter().position(|node| node.name == leader.name).unwrap();
                cluster.nodes[at].ready().await;
                return at;
            }
        }
        assert!(Instant::now() < deadline, "the majority elects nobody");
        tokio::time::sleep(POLL).await;
    }
}

/// Checks that a node that is cut off fails a linearizable read and a write, each within its deadline.
async fn refuses(cluster: &Cluster, at: usize, key: &str, outcomes: &mut Outcomes) {
    let (url, client) = (cluster.nodes[at].url(""), http());
    let asked_at = Instant::now();
    let request = client.get(format!("{url}/v1/kv/register")).header("quorate-timeout", "1s");
    let answer = request.timeout(PATIENCE).send().await.unwrap();
    assert_eq!(answer.status(), 503, "a node that is cut off served a linearizable read");
    assert!(asked_at.elapsed() < DEADLINE + DEADLINE_SLACK, "{:?}", asked_at.elapsed());
    let asked_at = Instant::now();
    match put(&client, &url, key, DEADLINE).await {
        Answer::Refused => drop(outcomes.refused.insert(key.into())),
        Answer::Unknown => drop(outcomes.unknown.insert(key.into())),
        other => panic!("a node that is cut off answered a write with {other:?}"),
    }
    assert!(asked_at.elapsed() < DEADLINE + DEADLINE_SLACK, "{:?}", asked_at.elapsed());
}

async fn set(cluster: &Cluster, at: usize, value: &str) {
    let request = http().put(cluster.nodes[at].url("/v1/kv/register")).body(value.to_owned());
    let answer = request.timeout(PATIENCE).send().await.unwrap();
    assert!(answer.status().is_success(), "{}", answer.text().await.unwrap());
}

async fn get(cluster: &Cluster, at: usize) -> String {
    let answer = http().get(cluster.nodes[at].url("/v1/kv/register")).timeout(PATIENCE).send().await.unwrap();
    assert_eq!(answer.status(), 200);
    answer.text().await.unwrap()
}

#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_leader_that_is_cut_off_serves_no_stale_read_and_follows_when_healed() {
    let (mut cluster, links) = Links::start(&Settings::default()).await;
    let mut outcomes = Outcomes::default();
    let old = cluster.leader().await;
    set(&cluster, old, "old").await;
    let mut load = Load::start(&cluster.endpoints(), WRITERS);
    load.acknowledged(200).await;

    let cut_at = Instant::now();
    links.isolate(old, 3);
    // Sent at once, while the node still believes that it leads.
    write_at_the_cut(&cluster, old, &mut outcomes).await;
    let new = other_leader(&mut cluster, old).await;
    let resumed = load.resumed_after(cut_at).await;
    println!("writes resumed {resumed:?} after the cut");
    // Writes in flight to the old leader must not block later writes.
    assert!(resumed <= RESUME_WITHIN + RESUME_SLACK, "writes resumed after {resumed:?}, not {RESUME_WITHIN:?}");
    set(&cluster, new, "new").await;
    for number in 0..3 {
        refuses(&cluster, old, &format!("load/cut-{number}"), &mut outcomes).await;
    }
    assert_eq!(get(&cluster, new).await, "new");
    load.acknowledged(200).await;

    links.heal();
    cluster.nodes[old].ready().await;
    assert_eq!(get(&cluster, old).await, "new");
    load.acknowledged(200).await;
    outcomes.merge(load.stop().await);
    cluster.converged().await;
    println!("{} writes had an unknown outcome, {} were refused", outcomes.unknown.len(), outcomes.refused.len());
    outcomes.check(&cluster).await;
}

/// Sends a write to the leader right after the cut. The outcome must be unknown or rejected.
async fn write_at_the_cut(cluster: &Cluster, at: usize, outcomes: &mut Outcomes) {
    let (key, started) = ("load/at-the-cut", Instant::now());
    match put(&http(), &cluster.nodes[at].url(""), key, DEADLINE).await {
        Answer::Unknown => drop(outcomes.unknown.insert(key.into())),
        Answer::Refused => drop(outcomes.refused.insert(key.into())),
        other => panic!("a leader without followers answered a write with {other:?}"),
    }
    assert!(started.elapsed() < DEADLINE + DEADLINE_SLACK, "{:?}", started.elapsed());
}

/// The hardest cut: the leader's heartbeats still arrive, so that its followers see no reason to elect, but no answer
/// comes back to it (openraft issue 2080).
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_leader_that_receives_no_responses_is_replaced() {
    let (mut cluster, links) = Links::start(&Settings::default()).await;
    let mut outcomes = Outcomes::default();
    let old = cluster.leader().await;
    set(&cluster, old, "old").await;
    let others: Vec<_> = (0..3).filter(|at| *at != old).collect();
    let cut_at = Instant::now();
    links.cut(&[(others[0], old), (others[1], old)]);
    // The old leader still replicates the write, but receives no acknowledgement.
    write_at_the_cut(&cluster, old, &mut outcomes).await;
    let new = other_leader(&mut cluster, old).await;
    set(&cluster, new, "new").await;
    println!("the others elected and wrote {:?} after the cut", cut_at.elapsed());
    refuses(&cluster, old, "load/deaf", &mut outcomes).await;
    links.heal();
    cluster.nodes[old].ready().await;
    assert_eq!(get(&cluster, old).await, "new");
    cluster.converged().await;
    outcomes.check(&cluster).await;
}

/// With pre-vote, a follower that comes back does not disturb the leader it could not hear.
#[apply(long_tier!)]
#[apply(concurrent_test!)]
async fn a_follower_that_is_cut_off_comes_back_without_an_election() {
    without_elections(None, a_follower_is_cut_off).await;
}

async fn a_follower_is_cut_off() -> Result<(), String> {
    let (mut cluster, links) = Links::start(&Settings::default()).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let mut outcomes = Outcomes::default();
    set(&cluster, leader, "old").await;
    let mut load = Load::start(&[cluster.nodes[leader].url("")], WRITERS);
    links.isolate(follower, 3);
    refuses(&cluster, follower, "load/lonely", &mut outcomes).await;
    load.acknowledged(500).await;
    let term = cluster.nodes[leader].status().await.unwrap().term;
    links.heal();
    cluster.nodes[follower].ready().await;
    outcomes.merge(load.stop().await);
    let status = cluster.converged().await;
    outcomes.check(&cluster).await;
    if status.term == term { Ok(()) } else { Err(format!("the leader of term {term} was disturbed: {}", status.term)) }
}

/// The follower still receives entries, but can't confirm its freshness. A confirmation from before the wait for
/// `min_revision` says nothing about the state after the wait.
#[apply(concurrent_test!)]
async fn a_bounded_read_checks_staleness_after_waiting_for_its_revision() {
    let (cluster, links) = Links::start(&Settings::default()).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % cluster.nodes.len();
    set(&cluster, leader, "old").await;
    let next = cluster.converged().await.revision + 1;
    let url = cluster.nodes[follower].url("/v1/kv/register?consistency=bounded&max_staleness=1s");
    let bounded = |url: String| {
        let request = http().get(url).header("prefer", "local").header("quorate-timeout", "30s");
        async move { request.timeout(PATIENCE).send().await.unwrap() }
    };
    let deadline = Instant::now() + PATIENCE;
    // Before the cut, the follower can confirm its freshness.
    while bounded(url.clone()).await.status() != 200 {
        assert!(Instant::now() < deadline, "a connected follower serves no bounded read");
        tokio::time::sleep(POLL).await;
    }
    links.cut_calls(&[(follower, leader)]);
    let waits = tokio::spawn(bounded(format!("{url}&min_revision={next}")));
    while bounded(url.clone()).await.status() != 503 {
        assert!(Instant::now() < deadline, "a follower that can't call the leader serves bounded reads");
        tokio::time::sleep(POLL).await;
    }
    set(&cluster, leader, "new").await;
    let answer = waits.await.unwrap();
    let (status, body) = (answer.status(), answer.text().await.unwrap());
    assert!(status == 503 && body.contains("stale_beyond_bound"), "{status} {body}");
    // The read failed because of staleness; the revision has arrived.
    let stale = cluster.nodes[follower].url(&format!("/v1/kv/register?consistency=stale&min_revision={next}"));
    assert_eq!(bounded(stale).await.text().await.unwrap(), "new");
    links.heal();
}

/// As in Kubernetes while the leader still resolves a restarted pod's name to its old address.
#[apply(concurrent_test!)]
async fn a_restarted_member_is_not_ready_until_the_leader_reaches_it() {
    without_elections(None, a_restarted_member_is_not_called).await;
}

async fn a_restarted_member_is_not_called() -> Result<(), String> {
    let (mut cluster, links) = Links::start(&Settings::default()).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    set(&cluster, leader, "old").await;
    // A new cluster raises its format level. The follower could not get that entry after the cut.
    let is_raised = async || quorate(&cluster.nodes[leader], "", "level raise").await.0 == 0;
    until("the newest level", async || is_raised().await.then_some(())).await;
    let term = cluster.converged().await.term;
    cluster.nodes[follower].terminate().await;
    links.cut_calls(&(0..3).map(|caller| (caller, follower)).collect::<Vec<_>>());
    cluster.nodes[follower].start();
    links.know(&cluster);
    let (url, deadline) = (cluster.nodes[follower].url("/readyz"), Instant::now() + PATIENCE);
    loop {
        if let Ok(answer) = http().get(&url).header("quorate-timeout", "500ms").timeout(PATIENCE).send().await {
            assert_eq!(answer.status(), 503, "it is ready, although the leader can't reach it");
            // `/readyz` gives this reason only after the follower's ReadIndex request has succeeded.
            if answer.text().await.unwrap().contains("no call from the leader arrives") {
                break;
            }
        }
        if Instant::now() > deadline {
            return Err(format!("it passed no read barrier in term {term}"));
        }
        tokio::time::sleep(POLL).await;
    }
    links.heal();
    cluster.nodes[follower].ready().await;
    Ok(())
}
