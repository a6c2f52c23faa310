//! Tests in which responses to pipelined appends reach the old leader after a failover.

use tokio::sync::mpsc;

use super::*;
use crate::transport::memory::MemoryTransport;
use crate::transport::{CallError, Pipe};

/// A transport on which a test can hold back the responses to pipelined requests.
#[derive(Clone)]
struct HoldingTransport {
    calls: MemoryTransport,
    /// The addresses of the members whose responses are held.
    held_peers: Arc<latest_value::Sender<BTreeSet<String>>>,
    /// By member: the number of pipelined requests, and the number of responses that have arrived, held or not.
    counted: Arc<parking_lot::Mutex<BTreeMap<String, [u64; 2]>>>,
}

struct HeldPipe {
    peer: String,
    held: HoldingTransport,
    requests: mpsc::Sender<Bytes>,
    answers: mpsc::Receiver<Bytes>,
}

impl HoldingTransport {
    fn counted(&self, id: u64) -> [u64; 2] {
        self.counted.lock().get(&address(id)).copied().unwrap_or_default()
    }

    fn count(&self, peer: &str, which: usize) {
        self.counted.lock().entry(peer.to_owned()).or_default()[which] += 1;
    }

    fn release(&self, id: u64) {
        self.held_peers.send_modify(|held| assert!(held.remove(&address(id))));
    }
}

impl Transport for HoldingTransport {
    fn call<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        self.calls.call(peer, channel, request, deadline)
    }

    fn has_pipes(&self) -> bool {
        true
    }

    fn pipe<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        _: Instant,
    ) -> BoxFuture<'a, Result<Box<dyn Pipe>, CallError>> {
        let (requests, mut asked) = mpsc::channel(1_024);
        let (answered, answers) = mpsc::channel(1_024);
        // Only appends are held and counted.
        let label = if channel == Channel::Append { peer } else { "" }.to_owned();
        let held = self.clone();
        let to = peer.to_owned();
        let counted_as = label.clone();
        tokio::spawn(async move {
            while let Some(request) = asked.recv().await {
                // On a cut link, this request and all later ones are lost silently.
                let Ok(answer) = held.calls.call(&to, channel, request, soon(20_000)).await else { return };
                if answered.send(answer).await.is_ok() {
                    held.count(&counted_as, 1);
                }
            }
        });
        let pipe = HeldPipe { peer: label, held: self.clone(), requests, answers };
        Box::pin(std::future::ready(Ok(Box::new(pipe) as Box<dyn Pipe>)))
    }
}

impl Pipe for HeldPipe {
    fn send<'a>(&'a mut self, request: Bytes, _: Instant) -> BoxFuture<'a, Result<(), CallError>> {
        self.held.count(&self.peer, 0);
        // If an earlier request was lost, this one is lost too.
        let _ = self.requests.try_send(request);
        Box::pin(std::future::ready(Ok(())))
    }

    /// Ignores the deadline, like a suspended process that finds the response when it resumes.
    fn answer<'a>(&'a mut self, _: Instant) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            self.held.held_peers.subscribe().wait_for(|held| !held.contains(&self.peer)).await.unwrap();
            match self.answers.recv().await {
                Some(answer) => Ok(answer),
                None => std::future::pending().await,
            }
        })
    }
}

/// openraft attributes the response to an append to a later empty append, which was sent after the read began.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_responses_do_not_confirm_a_read_at_a_deposed_leader() {
    let far = Timers::for_rtt(Duration::from_millis(40));
    let mut cluster = Cluster::empty(far);
    let calls = cluster.network.endpoint(&address(1));
    let held = HoldingTransport { calls, held_peers: Arc::default(), counted: Arc::default() };
    // With these timers, member 1 never notices that it has lost its quorum, as if it were suspended.
    let asleep = Timers { election_min: TIMEOUT * 2, election_max: TIMEOUT * 4, ..far };
    cluster.open_as(1, RaftConfig { timers: asleep, ..cluster.config(1) }, Arc::new(held.clone())).await;
    // Several appends may be in flight, however slow this machine is.
    cluster.fix_rtt(1, TIMEOUT);
    for id in [2, 3] {
        cluster.open(id).await;
        cluster.node(id).stop_campaigning();
    }
    cluster.initialize().await;
    let old = cluster.node(1);
    old.0.node.raft.trigger().elect(false).await.unwrap();
    cluster.leader().await;
    cluster.write(1, "before").await;
    let before = old.applied().borrow().position.map(|position| position.index.get());

    held.held_peers.send_replace([2, 3].map(address).into());
    let late = tokio::spawn({
        let old = old.clone();
        async move { old.submit(put("late", "v"), soon(20_000)).await }
    });
    until("all members have the entry and have responded", || {
        let last = |id| cluster.node(id).status().last_log_index();
        let [two, three] = [2, 3].map(|id| held.counted(id));
        last(1) > before && last(1) == last(2) && last(1) == last(3) && two[0] == two[1] && three[0] == three[1]
    })
    .await;
    cluster.isolate(1);
    for id in [2, 3] {
        cluster.node(id).0.node.raft.runtime_config().elect(true);
    }
    let new = cluster.leader_among(&[2, 3]).await;
    cluster.write(new, "after").await;

    // One read index as a follower requests it from the leader, and one read of a local client.
    let source = &old.0.server.read_index;
    let limit = 2_000;
    let mut reads =
        pin!(futures::future::join(source.as_leader(Duration::from_millis(limit)), old.read_barrier(soon(limit))));
    assert!(futures::poll!(&mut reads).is_pending());
    // Once this returns, openraft has handled all earlier requests.
    old.0.server.read_index.leadership_status().await.unwrap();
    let sent = held.counted(3)[0];
    held.release(2);
    until("the commit notice is sent to member 3", || held.counted(3)[0] > sent).await;
    held.release(3);
    let last = old.status().last_log_index();
    until("member 3's response has arrived", || {
        old.status().matched(NodeId::new(3)).map(|position| position.index.get()) == last
    })
    .await;
    late.await.unwrap().unwrap().unwrap();
    let (index, read) = reads.await;
    assert!(cluster.value(1, "late").is_some() && cluster.value(1, "after").is_none());
    assert!(index.is_err() && read.is_err(), "a confirmed read misses an acknowledged write: {index:?} {read:?}");

    cluster.network.heal_all();
    cluster.barrier(1).await;
    assert!(cluster.value(1, "after").is_some());
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_needs_no_binary_search_for_a_member_with_an_empty_log() {
    let mut cluster = Cluster::empty(steady());
    // Only pipelined appends carry the hint.
    let calls = cluster.network.endpoint(&address(1));
    let held = HoldingTransport { calls, held_peers: Arc::default(), counted: Arc::default() };
    cluster.open_as(1, cluster.config(1), Arc::new(held.clone())).await;
    cluster.initialize().await;
    cluster.leader().await;
    for number in 0..256 {
        cluster.write(1, &number.to_string()).await;
    }
    cluster.open(2).await;
    let members = [1, 2].map(|id| (NodeId::new(id), member(id))).into();
    let seen = cluster.node(1).status().metrics.membership_config.log_id().map(LogPosition::from);
    cluster.node(1).change_members(seen, members, [NodeId::new(1)].into(), soon(20_000)).await.unwrap();
    until("it has caught up", || cluster.value(2, "255").is_some()).await;
    // The conflict, the entries, and commit notices. A binary search has eight steps.
    let appends = held.counted(2)[1];
    assert!(appends <= 5, "{appends} appends");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_finds_the_end_of_a_short_log_without_a_binary_search() {
    let mut cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let lagging = cluster.follower().await;
    let next = 6 - old - lagging;
    // The hint names an applied entry.
    cluster.write(old, "first").await;
    until("it has applied an entry", || cluster.value(lagging, "first").is_some()).await;
    cluster.stop(lagging).await;
    for number in 0..256 {
        cluster.write(old, &number.to_string()).await;
    }
    cluster.barrier(next).await;
    cluster.stop(old).await;
    cluster.stop(next).await;
    cluster.open(lagging).await;
    // Its vote would show the next leader where its log ends.
    cluster.gate(lagging).lose(Channel::Control);
    // Only pipelined appends carry the hint.
    let mut leaders = BTreeMap::new();
    for id in [old, next] {
        let calls = cluster.network.endpoint(&address(id));
        let held = HoldingTransport { calls, held_peers: Arc::default(), counted: Arc::default() };
        cluster.open_as(id, cluster.config(id), Arc::new(held.clone())).await;
        leaders.insert(id, held);
    }
    let leader = cluster.leader_among(&[old, next]).await;
    until("it has caught up", || cluster.value(lagging, "255").is_some()).await;
    // The conflict, the entries, and commit notices. A binary search has eight steps.
    let appends = leaders[&leader].counted(lagging)[1];
    assert!(appends <= 5, "{appends} appends");
    cluster.stop_all().await;
}
