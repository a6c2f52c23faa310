//! Tests of early commit, read leases and fast failover. Each test blocks the responses that its feature must not need.

use tokio_util::sync::CancellationToken;

use super::*;
use crate::raft::election::votes::PROMISE;
use crate::raft::peer::messages::{Request, Response};
use crate::raft::peer::wire::VoteRequest;
use crate::raft::types::{LogId, Vote};
use crate::state::RequestId;

/// Timers for distant members, so long that openraft's own election timer never fires in a test.
fn far() -> Timers {
    Timers {
        rtt: Duration::from_millis(50),
        heartbeat: Duration::from_secs(10),
        election_min: TIMEOUT,
        election_max: TIMEOUT * 2,
    }
}

/// A cluster at the newest format level, which member 1 leads.
async fn start(zones: &[&str], timers: Timers) -> Cluster {
    let mut cluster = Cluster::empty(timers);
    let mut members = BTreeMap::new();
    for (id, zone) in (1..).zip(zones) {
        cluster.open(id).await;
        cluster.fix_rtt(id, timers.rtt);
        members.insert(NodeId::new(id), Member { zone: (*zone).into(), ..member(id) });
    }
    cluster.node(1).initialize(members).await.unwrap();
    assert_eq!(cluster.leader().await, 1);
    let raise = Command { principal: Principal::System, operation: Operation::Raise(Level::NEWEST), ..put("k", "") };
    cluster.node(1).submit(raise, soon(20_000)).await.unwrap().unwrap();
    for id in cluster.members.keys() {
        cluster.barrier(*id).await;
    }
    cluster
}

/// Passes calls on, but withholds the responses on some channels until they are released.
struct WithheldResponses {
    inner: Arc<dyn PeerHandler>,
    channels: Vec<Channel>,
    released: CancellationToken,
}

impl PeerHandler for WithheldResponses {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let response = self.inner.handle(channel, request).await;
            if self.channels.contains(&channel) {
                self.released.cancelled().await;
            }
            response
        })
    }
}

fn withhold(cluster: &Cluster, id: u64, channels: &[Channel], released: &CancellationToken) {
    let inner = cluster.node(id).handler();
    let channels = channels.to_vec();
    let released = released.clone();
    cluster.network.serve(&address(id), Arc::new(WithheldResponses { inner, channels, released }));
}

/// Writes at `follower` while the leader can commit nothing, and checks that a read at the leader waits for the write.
async fn check_early_commit(zones: &[&str], follower: u64) {
    let cluster = start(zones, far()).await;
    let released = CancellationToken::new();
    // Without pipelining, an unanswered append of the commit index would hold up the next one.
    let committed = cluster.node(1).status().metrics.last_applied;
    until("all have applied the log", || {
        cluster.members.values().all(|member| member.node.status().metrics.last_applied == committed)
    })
    .await;
    for id in cluster.members.keys().filter(|id| **id != 1) {
        withhold(&cluster, *id, &[Channel::Append], &released);
    }
    cluster.node(follower).submit(put("early", "v"), soon(20_000)).await.unwrap().unwrap();
    assert!(cluster.value(follower, "early").is_some());
    assert_eq!(cluster.value(1, "early"), None);
    assert_eq!(cluster.node(1).read_barrier(soon(300)).await.ok(), None, "the read would miss the write");
    released.cancel();
    cluster.barrier(1).await;
    assert!(cluster.value(1, "early").is_some());
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_of_three_acknowledges_a_write_before_the_leader_commits_it() {
    check_early_commit(&["a", "b", "c"], 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_alone_in_its_zone_commits_early_with_the_two_of_five_voters_in_the_leaders_zone() {
    check_early_commit(&["a", "a", "b", "b", "c"], 5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_among_five_voters_commits_early_with_the_leader_and_a_follower_in_its_zone() {
    check_early_commit(&["c", "a", "a", "b", "b"], 4).await;
}

/// Reads at member 1 until a read needs no other member.
async fn read_under_lease(cluster: &Cluster) {
    cluster.node(1).enable_read_leases();
    let deadline = clock::now() + TIMEOUT;
    while cluster.node(1).0.server.read_index.read_by_lease().await.is_none() {
        assert!(clock::now() < deadline, "no lease");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_ends_before_another_leader_is_elected() {
    let cluster = start(&["a", "b", "c"], far()).await;
    read_under_lease(&cluster).await;
    cluster.isolate(1);
    // Breaks the calls that the followers keep open.
    cluster.network.stop(&address(1));
    until("another member leads", || [2, 3].iter().any(|id| cluster.node(*id).leader() == Leader::Me)).await;
    assert_eq!(cluster.node(1).0.server.read_index.read_by_lease().await, None);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leadership_transfer_ends_the_read_lease_without_waiting_for_its_expiry() {
    let cluster = start(&["a", "b", "c"], far()).await;
    read_under_lease(&cluster).await;
    // The old leader does not hear of the election.
    cluster.network.cut(&address(2), &address(1));
    let old = cluster.node(1);
    tokio::select! {
        result = old.transfer_leadership(NodeId::new(2), soon(30_000)) => panic!("{result:?}"),
        () = until("the target leads", || cluster.node(2).leader() == Leader::Me) => {}
    }
    assert_eq!(old.0.server.read_index.read_by_lease().await, None);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_voter_grants_no_vote_until_any_read_lease_has_expired() {
    let mut cluster = start(&["a", "b", "c"], far()).await;
    cluster.stop(2).await;
    cluster.stop(1).await;
    let last_log_id = cluster.node(3).log().last().map(LogId::from);
    cluster.stop(3).await;
    let started = clock::now();
    cluster.open(3).await;
    let request = Request::Vote(VoteRequest::new(Vote::new(Term::new(9), NodeId::new(2)), last_log_id));
    let peers = cluster.peers(2);
    let voter = member(3);
    loop {
        let response = peers.call(NodeId::new(3), &voter, Channel::Control, &request, TIMEOUT).await.unwrap();
        if matches!(response, Response::Vote(response) if response.vote_granted) {
            break;
        }
        assert!(started.elapsed() < TIMEOUT, "the promise never ended");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    assert!(started.elapsed() >= PROMISE);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_leader_is_replaced_without_an_election_timeout() {
    let mut cluster = start(&["a", "b", "c"], far()).await;
    cluster.stop(1).await;
    cluster.write(cluster.leader().await, "after").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_follower_that_cannot_reach_the_leader_does_not_depose_it() {
    let cluster = start(&["a", "b", "c"], far()).await;
    let term = cluster.node(1).term();
    let asked = cluster.gate(3).calls(Channel::Control);
    cluster.network.partition(&[&address(1)], &[&address(2)]);
    // Breaks the open calls of both followers. Member 3 can connect again.
    cluster.network.serve(&address(1), cluster.node(1).handler());
    until("member 2 has asked for pre-votes", || cluster.gate(3).calls(Channel::Control) > asked + 10).await;
    assert!(cluster.members.values().all(|member| member.node.term() == term));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_with_an_idempotency_key_is_applied_once_when_its_leader_dies() {
    let mut cluster = start(&["a", "b", "c"], Timers { rtt: Duration::ZERO, ..far() }).await;
    withhold(&cluster, 1, &[Channel::Forward], &CancellationToken::new());
    let follower = cluster.node(2);
    let revision = cluster.node(2).applied().borrow().revision;
    let command = Command { request: Some(RequestId::new("once", 1)), ..put("k", "v") };
    let (outcome, ()) = tokio::join!(follower.submit(command, soon(30_000)), async {
        until("the write is applied", || cluster.value(2, "k").is_some()).await;
        cluster.stop(1).await;
    });
    outcome.unwrap().unwrap();
    cluster.barrier(2).await;
    assert_eq!(follower.applied().borrow().revision, revision.next());
    cluster.stop_all().await;
}
