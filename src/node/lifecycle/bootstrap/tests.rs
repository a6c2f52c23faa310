//! Tests bootstrap over an in-memory network. With any start order and crash point, all initial members end up in one
//! cluster with fixed ids. A member that lost its directory never starts a second cluster.

mod format;

use bytes::Bytes;
use futures::future::join_all;

use super::*;
use crate::node::datadir::directory::Directory;
use crate::node::datadir::requests::{self, JoinRequest};
use crate::transport::memory::Network;
use crate::transport::{BoxFuture, PeerHandler};

const NAMES: [&str; 3] = ["a", "b", "c"];

/// How long anything may take before a test fails.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// An initial member, whose directory survives restarts.
struct TestMember {
    name: &'static str,
    dir: tempfile::TempDir,
}

impl TestMember {
    fn new(name: &'static str) -> Self {
        Self { name, dir: crate::test_support::files::store_dir().unwrap() }
    }

    fn start_with(&self, network: &Network, first: &FirstMembers) -> Arc<LocalIdentity> {
        let directory = Directory::open(self.dir.path()).unwrap();
        let identity = directory.identity(self.name).unwrap();
        let member = Member { name: self.name.into(), peer_addr: address(self.name), ..Member::default() };
        let local = Arc::new(LocalIdentity::new(member, Some(first.clone()), Arc::new(directory), identity));
        let refuses_identities = false;
        network.serve(&address(self.name), Arc::new(Handler { local: local.clone(), refuses_identities }));
        local
    }

    fn start(&self, network: &Network) -> Arc<LocalIdentity> {
        self.start_with(network, &first_members())
    }
}

/// Serves a node's bootstrap messages, and can drop those that assign an identity.
struct Handler {
    local: Arc<LocalIdentity>,
    refuses_identities: bool,
}

impl PeerHandler for Handler {
    fn handle(&self, _channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        if MessageType::of(&request) == Some(MessageType::Probe) {
            return Box::pin(std::future::ready(Some(MessageType::Probe.encode(&([0_u8; 8], Level::NEWEST)))));
        }
        let adopts = matches!(Request::decode(&request), Ok(((), Request::Adopt(_))));
        let answer = if adopts && self.refuses_identities { None } else { self.local.handle(&request) };
        Box::pin(std::future::ready(answer))
    }
}

fn address(name: &str) -> String {
    format!("{name}:1")
}

fn first_members() -> FirstMembers {
    NAMES.iter().map(|name| ((*name).to_owned(), address(name))).collect()
}

async fn run(local: &LocalIdentity, network: &Network) -> Result<BootstrapOutcome, BootstrapError> {
    let transport: Arc<dyn Transport> = Arc::new(network.endpoint(&local.member.peer_addr));
    tokio::time::timeout(TEST_TIMEOUT, run_bootstrap(local, &transport, &first_members()))
        .await
        .expect("bootstrap hangs")
}

/// Runs a bootstrap that can't finish, for a while and until `reached` holds, then cancels it.
async fn run_and_kill(local: &LocalIdentity, network: &Network, reached: impl Fn() -> bool) {
    let transport: Arc<dyn Transport> = Arc::new(network.endpoint(&local.member.peer_addr));
    let first = first_members();
    let a_while = async {
        tokio::time::sleep(RETRY_PAUSE * 10).await;
        while !reached() {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    };
    tokio::select! {
        biased;
        _ = run_bootstrap(local, &transport, &first) => panic!("bootstrap must not finish"),
        in_time = tokio::time::timeout(TEST_TIMEOUT, a_while) => in_time.expect("bootstrap does not reach the expected step"),
    }
}

/// Stops all nodes, which releases the locks of their directories.
async fn stop_all(locals: Vec<Arc<LocalIdentity>>, network: &Network) {
    let ends: Vec<_> = locals.iter().map(Arc::downgrade).collect();
    drop(locals);
    for name in NAMES {
        network.stop(&address(name));
    }
    // A call in flight keeps its node alive until the call's task has run.
    let free = async {
        while ends.iter().any(|local| local.strong_count() > 0) {
            tokio::time::sleep(RETRY_PAUSE / 10).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, free).await.expect("a stopped node is still referenced");
}

fn identities(locals: &[Arc<LocalIdentity>]) -> Vec<(ClusterId, NodeId)> {
    locals.iter().map(|local| local.identity().map(|mine| (mine.cluster, mine.id)).unwrap()).collect()
}

fn assert_one_cluster(locals: &[Arc<LocalIdentity>]) {
    let identities = identities(locals);
    let cluster = identities[0].0;
    let expected: Vec<_> = (1..=locals.len() as u64).map(|id| (cluster, NodeId::new(id))).collect();
    assert_eq!(identities, expected);
}

#[tokio::test]
async fn every_start_order_bootstraps_one_cluster() {
    for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
        let network = Network::new();
        let nodes = NAMES.map(TestMember::new);
        let mut starts = Vec::new();
        for (turn, at) in order.into_iter().enumerate() {
            let node = &nodes[at];
            let network = &network;
            starts.push(async move {
                tokio::time::sleep(RETRY_PAUSE * 2 * u32::try_from(turn).unwrap()).await;
                let local = node.start(network);
                let bootstrapped = run(&local, network).await.unwrap();
                (at, local, bootstrapped.members)
            });
        }
        let mut done = join_all(starts).await;
        done.sort_by_key(|(at, ..)| *at);
        let coordinators: Vec<bool> = done.iter().map(|(.., members)| members.is_some()).collect();
        assert_eq!(coordinators, [true, false, false], "{order:?}");
        assert_eq!(done[0].2.as_ref().unwrap().len(), 3);
        assert_one_cluster(&done.into_iter().map(|(_, local, _)| local).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn no_identity_is_assigned_or_taken_while_an_initial_member_is_outdated() {
    /// Echoes a probe, like the first release.
    struct FirstRelease(Arc<LocalIdentity>);

    impl PeerHandler for FirstRelease {
        fn handle(&self, _channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
            let is_probe = MessageType::of(&request) == Some(MessageType::Probe);
            Box::pin(std::future::ready(if is_probe { Some(request) } else { self.0.handle(&request) }))
        }
    }

    let network = Network::new();
    let nodes = NAMES.map(TestMember::new);
    let locals: Vec<_> = nodes.iter().map(|node| node.start(&network)).collect();
    network.serve(&address("c"), Arc::new(FirstRelease(locals[2].clone())));
    let transport: Arc<dyn Transport> = Arc::new(network.endpoint("a:1"));
    let waiting = try_bootstrap(&locals[0], &transport, &first_members()).await.err().unwrap();
    assert_eq!(waiting, "c at c:1: it runs a release before 0.4.0; upgrade it");

    let identity = Identity { cluster: ClusterId::new(7), id: NodeId::new(2), name: "b".into(), has_log: false };
    let response = initial_level::assign(&*transport, "b:1", identity, Level::new(11), &first_members()).await;
    assert!(matches!(response, Ok(Response::Refused(why)) if why.contains("a release before 0.4.0")));
    assert!(locals.iter().all(|local| local.identity().is_none()));
}

#[test]
fn a_repeated_bootstrap_lowers_the_initial_level_until_the_member_has_an_entry() {
    let node = TestMember::new("b");
    let local = node.start(&Network::new());
    let identity = Identity { cluster: ClusterId::new(7), id: NodeId::new(2), name: "b".into(), has_log: false };
    for level in [Level::NEWEST, Level::FIRST] {
        local.adopt_at(identity.clone(), level, None).unwrap();
        assert_eq!(local.directory().level(), level);
    }
    local.set_initialized(true);
    local.mark_level(Level::NEWEST).unwrap();
    local.adopt(identity).unwrap();
    assert_eq!(local.directory().level(), Level::NEWEST, "a late request must not lower the level of a log");
}

#[tokio::test]
async fn a_second_coordinator_takes_no_id_in_the_cluster_of_a_shared_member() {
    let network = Network::new();
    let nodes = NAMES.map(TestMember::new);
    let with_c = |name: &str| FirstMembers::from([name, "c"].map(|name| (name.to_owned(), address(name))));
    let [a, b, c] = [(0, "a"), (1, "b"), (2, "a")].map(|(at, first)| nodes[at].start_with(&network, &with_c(first)));
    let transport: Arc<dyn Transport> = Arc::new(network.endpoint("any:1"));
    try_bootstrap(&a, &transport, &with_c("a")).await.unwrap();
    let refusal = try_bootstrap(&b, &transport, &with_c("b")).await.err().unwrap();
    assert!(refusal.contains("c has the initial members a=a:1,c=c:1"), "{refusal}");
    assert_eq!([a, b, c].map(|local| local.identity().map(|identity| identity.id.get())), [Some(1), None, Some(2)]);
}

#[test]
fn a_member_that_has_restarted_without_its_list_confirms_its_id_until_it_has_an_entry() {
    let node = TestMember::new("b");
    let identity = Identity { cluster: ClusterId::new(7), id: NodeId::new(2), name: "b".into(), has_log: false };
    let member = Member { name: "b".into(), ..Member::default() };
    let directory = Arc::new(Directory::open(node.dir.path()).unwrap());
    let local = LocalIdentity::new(member, None, directory, None);
    let adopt = || local.adopt_at(identity.clone(), Level::FIRST, Some(&first_members()));
    assert_eq!(adopt(), Err("b is not waiting for a bootstrap".into()));
    local.adopt(identity.clone()).unwrap();
    assert_eq!(adopt(), Ok(()));
    local.set_initialized(true);
    assert!(adopt().is_err());
}

#[test]
fn a_node_with_an_id_reports_a_refusal_until_it_is_a_member() {
    let node = TestMember::new("b");
    let local = node.start(&Network::new());
    let refusal = || local.refusal().map(|(why, _)| why);
    local.note_refusal(Some("before"));
    let id = NodeId::new(FIRST_IDS + 1);
    local.adopt(Identity { cluster: ClusterId::new(7), id, name: "b".into(), has_log: false }).unwrap();
    assert_eq!(refusal(), None);
    local.note_refusal(Some("after"));
    assert_eq!(refusal(), Some("after".into()));
    local.set_initialized(true);
    assert_eq!(refusal(), None);
}

#[tokio::test]
async fn no_initial_member_gets_an_id_in_the_cluster_that_one_of_them_is_joining() {
    let network = Network::new();
    let nodes = NAMES.map(TestMember::new);
    let [a, b, c] = nodes.each_ref().map(|node| node.start(&network));
    let id = NodeId::new(FIRST_IDS + 1);
    c.adopt(Identity { cluster: ClusterId::new(7), id, name: "c".into(), has_log: false }).unwrap();
    let transport: Arc<dyn Transport> = Arc::new(network.endpoint("a:1"));
    let waiting = try_bootstrap(&a, &transport, &first_members()).await.err().unwrap();
    assert_eq!(waiting, "c at c:1: it is joining cluster 7");
    assert!(a.identity().is_none() && b.identity().is_none());
}

#[tokio::test]
async fn a_coordinator_that_crashes_half_way_resumes_with_the_same_cluster() {
    let network = Network::new();
    let nodes = NAMES.map(TestMember::new);
    let locals: Vec<_> = nodes.iter().map(|node| node.start(&network)).collect();
    network.serve(&address("c"), Arc::new(Handler { local: locals[2].clone(), refuses_identities: true }));
    run_and_kill(&locals[0], &network, || locals[1].identity().is_some()).await;
    assert!(locals[2].identity().is_none() && locals[0].identity().is_none());
    let begun = locals[1].identity().unwrap().cluster;

    // All of them restart, in the state they were in.
    stop_all(locals, &network).await;
    let locals: Vec<_> = nodes.iter().map(|node| node.start(&network)).collect();
    let bootstrapped = join_all(locals.iter().map(|local| run(local, &network))).await;
    assert!(bootstrapped.iter().all(Result::is_ok));
    assert_one_cluster(&locals);
    assert_eq!(locals[0].identity().unwrap().cluster, begun);
}

#[tokio::test]
async fn a_coordinator_that_crashes_before_the_first_membership_resumes() {
    let network = Network::new();
    let nodes = NAMES.map(TestMember::new);
    let locals: Vec<_> = nodes.iter().map(|node| node.start(&network)).collect();
    let bootstrapped = join_all(locals.iter().map(|local| run(local, &network))).await;
    let members = bootstrapped.into_iter().next().unwrap().unwrap().members.unwrap();
    locals[1].mark_log().unwrap();
    stop_all(locals, &network).await;
    // "b" has a log by now, but no vote and no entry.
    std::fs::create_dir(nodes[1].dir.path().join("log")).unwrap();
    std::fs::write(nodes[1].dir.path().join("log/chunk.wal"), "header").unwrap();
    let locals: Vec<_> = nodes.iter().map(|node| node.start(&network)).collect();
    let again = tokio::spawn({
        let local = locals[0].clone();
        let network = network.clone();
        async move { run(&local, &network).await }
    });
    // Bootstrap waits for as long as "b" does not know whether it has ever voted.
    tokio::time::sleep(RETRY_PAUSE * 5).await;
    assert!(!again.is_finished());
    locals[1].set_initialized(false);
    assert_eq!(again.await.unwrap().unwrap().members.unwrap(), members);
    assert_one_cluster(&locals);
}

#[tokio::test]
async fn a_member_whose_directory_was_emptied_learns_that_the_cluster_exists() {
    for wiped in [0, 1] {
        let network = Network::new();
        let mut nodes = NAMES.map(TestMember::new);
        let locals: Vec<_> = nodes.iter().map(|node| node.start(&network)).collect();
        join_all(locals.iter().map(|local| run(local, &network))).await;
        locals.iter().for_each(|local| local.set_initialized(true));
        let cluster = locals[2].identity().unwrap().cluster;

        nodes[wiped] = TestMember::new(NAMES[wiped]);
        let local = nodes[wiped].start(&network);
        // A response from one other member is enough.
        network.stop(&address(NAMES[1 - wiped]));
        let Err(error) = run(&local, &network).await else { panic!("a second cluster was bootstrapped") };
        assert!(matches!(&error, BootstrapError::Wiped { cluster: reported, .. } if *reported == cluster), "{error}");
        assert_eq!(local.identity(), None);
    }
}

#[tokio::test]
async fn a_node_with_an_empty_directory_waits_until_all_initial_members_respond() {
    let network = Network::new();
    let nodes = NAMES.map(TestMember::new);
    let coordinator = nodes[0].start(&network);
    run_and_kill(&coordinator, &network, || true).await;
    let _second = nodes[1].start(&network);
    run_and_kill(&coordinator, &network, || true).await;
    assert_eq!(coordinator.identity(), None, "all initial members must respond");
}

#[tokio::test]
async fn bootstrap_errors_name_differing_initial_member_lists_and_wrong_addresses() {
    let network = Network::new();
    let nodes = NAMES.map(TestMember::new);
    let local = nodes[0].start(&network);
    let mut other = first_members();
    other.insert("d".into(), "d:1".into());
    let _b = nodes[1].start_with(&network, &other);
    let _c = nodes[2].start(&network);
    let error = run(&local, &network).await.map(drop).unwrap_err();
    assert_eq!(
        error.to_string(),
        "b was started with another --initial-cluster (a=a:1,b=b:1,c=c:1,d=d:1) than this node (a=a:1,b=b:1,c=c:1); \
         make them the same"
    );

    let network = Network::new();
    let nodes = ["a", "b", "x"].map(TestMember::new);
    let locals: Vec<_> = nodes.iter().map(|node| node.start(&network)).collect();
    network.serve(&address("c"), Arc::new(Handler { local: locals[2].clone(), refuses_identities: false }));
    let error = run(&locals[0], &network).await.map(drop).unwrap_err();
    assert_eq!(error.to_string(), "c:1 answered as x, but --initial-cluster says c; correct the list");
    assert!(locals.iter().all(|local| local.identity().is_none()));
}

#[tokio::test(start_paused = true)]
async fn both_nodes_report_differing_initial_member_lists_whichever_probes_first() {
    let network = Network::new();
    let nodes = NAMES.map(TestMember::new);
    let mut other = first_members();
    other.insert("d".into(), "d:1".into());
    let early = nodes[0].start(&network);
    let late = nodes[1].start_with(&network, &other);
    let exits = async {
        assert!(run(&early, &network).await.is_err());
        network.stop(&address("a"));
    };
    let probes_later = async {
        tokio::time::sleep(CALL_TIMEOUT + RETRY_PAUSE).await;
        let transport: Arc<dyn Transport> = Arc::new(network.endpoint(&address("b")));
        tokio::time::timeout(TEST_TIMEOUT, run_bootstrap(&late, &transport, &other)).await
    };
    assert!(matches!(tokio::join!(biased; exits, probes_later).1, Ok(Err(BootstrapError::OtherList { .. }))));
}

#[tokio::test]
async fn an_identity_of_another_cluster_is_not_overwritten() {
    let network = Network::new();
    let nodes = NAMES.map(TestMember::new);
    let locals: Vec<_> = nodes.iter().map(|node| node.start(&network)).collect();
    let foreign = |cluster, id: u64, name: &str| Identity {
        cluster: ClusterId::new(cluster),
        id: NodeId::new(id),
        name: name.into(),
        has_log: false,
    };
    locals[1].adopt(foreign(71, 2, "b")).unwrap();
    locals[2].adopt(foreign(72, 3, "c")).unwrap();
    run_and_kill(&locals[0], &network, || true).await;
    assert_eq!(locals[0].identity(), None);
    assert_eq!(identities(&locals[1..]), [(ClusterId::new(71), NodeId::new(2)), (ClusterId::new(72), NodeId::new(3))]);
    assert!(locals[1].adopt(foreign(71, 3, "b")).is_err(), "the id can't change");
    assert!(locals[1].adopt(foreign(71, 2, "c")).is_err(), "the name can't change");
}

#[tokio::test]
async fn the_log_is_created_before_the_identity_records_it() {
    let node = TestMember::new("a");
    let directory = Directory::open(node.dir.path()).unwrap();
    let identity = Identity { cluster: ClusterId::new(7), id: NodeId::new(1), name: "a".into(), has_log: false };
    directory.write_identity(&identity).unwrap();
    drop(crate::raft::LogStore::open(&node.dir.path().join("log"), crate::raft::LogConfig::default()).unwrap());
    // A crash here ...
    assert_eq!(directory.identity("a").unwrap(), Some(identity.clone()));
    // ... or here, before Raft has written anything: the node can start after either.
    directory.write_identity(&Identity { has_log: true, ..identity }).unwrap();
    assert!(directory.identity("a").is_ok(), "an empty log is not a lost one");
}

#[tokio::test]
async fn old_data_is_quarantined_only_when_the_new_identity_arrives() {
    let node = TestMember::new("a");
    let directory = Directory::open(node.dir.path()).unwrap();
    let old = Identity { cluster: ClusterId::new(7), id: NodeId::new(1), name: "a".into(), has_log: false };
    directory.write_identity(&old).unwrap();
    drop(directory);
    let local = node.start(&Network::new());
    let new = Identity { id: NodeId::new(1_009), ..old.clone() };
    assert!(local.adopt(new.clone()).is_err(), "the node has an identity");
    local.begin_rejoin(Some(old.cluster));
    let Response::Pristine { first_members, .. } = local.probe_response() else { panic!("it waits for an identity") };
    assert!(first_members.is_empty(), "a rejoining node does not bootstrap");
    assert_eq!((local.identity(), local.cluster()), (None, Some(old.cluster)));
    assert_eq!(local.directory().identity("a").unwrap(), Some(old), "nothing was touched");
    local.adopt(new.clone()).unwrap();
    assert_eq!(local.directory().identity("a").unwrap(), Some(new));
    assert!(node.dir.path().join("damaged-1/identity").exists() && !local.is_rejoining());
}

#[tokio::test]
async fn only_the_requested_cluster_makes_a_node_move_its_data_and_remove_the_request() {
    let node = TestMember::new("a");
    let dir = node.dir.path();
    let old = Identity { cluster: ClusterId::new(7), id: NodeId::new(1), name: "a".into(), has_log: false };
    Directory::open(dir).unwrap().write_identity(&old).unwrap();
    requests::request_join(dir, ClusterId::new(8), &[address("b")]).unwrap();
    let local = node.start(&Network::new());
    local.begin_requested_join(JoinRequest::read(dir).unwrap().unwrap());
    let offered = |cluster| Identity { cluster: ClusterId::new(cluster), id: NodeId::new(1_009), ..old.clone() };
    assert_eq!(local.adopt(offered(7)), Err("a must join cluster 8, not 7".to_owned()));
    assert_eq!(local.directory().identity("a").unwrap().as_ref(), Some(&old), "nothing was touched");
    local.adopt(offered(8)).unwrap();
    assert_eq!(local.directory().identity("a").unwrap(), Some(offered(8)));
    assert!(dir.join("before-recovery-1/identity").exists() && !dir.join("damaged-1").exists());
    assert!(requests::requested_join(dir).is_none() && !local.has_join_request() && !local.was_member());
}

#[test]
fn the_requested_members_survive_a_restart_and_can_change_only_before_the_identity() {
    let node = TestMember::new("b");
    let start = || {
        let directory = Directory::open(node.dir.path()).unwrap();
        let identity = directory.identity("b").unwrap();
        let member = Member { name: "b".into(), ..Member::default() };
        let mut local = LocalIdentity::new(member, None, Arc::new(directory), identity);
        local.accept_bootstrap_requests();
        local
    };
    let alone = FirstMembers::from([("b".to_owned(), address("b"))]);
    start().request_bootstrap(alone.clone()).unwrap();
    start().request_bootstrap(first_members()).unwrap();
    let identity = Identity { cluster: ClusterId::new(7), id: NodeId::new(2), name: "b".into(), has_log: false };
    start().adopt(identity).unwrap();
    assert_eq!(start().first_members(), Some(first_members()));
    assert!(start().request_bootstrap(alone).unwrap_err().contains("a=a:1,b=b:1,c=c:1"));
    assert!(start().awaits_bootstrap());
    start().end_bootstrap();
    assert!(!start().awaits_bootstrap());
    assert!(start().request_bootstrap(first_members()).unwrap_err().contains("belongs to cluster 7"));
}

#[tokio::test]
async fn bootstrap_waits_for_a_member_that_is_rejoining() {
    let network = Network::new();
    let nodes = NAMES.map(TestMember::new);
    let locals: Vec<_> = nodes.iter().map(|node| node.start(&network)).collect();
    locals[1].begin_rejoin(None);
    // The rejoining node's empty list must not count as a different list, which would fail the bootstrap.
    run_and_kill(&locals[0], &network, || true).await;
    assert_eq!(locals[0].identity(), None);
}

#[test]
fn fuzzed_messages_are_read_or_refused() {
    crate::test_support::fuzz::run(crate::test_support::golden::read("forming-messages-v2").values(), |bytes| {
        Request::decode(bytes).is_ok() | Request::decode_response(bytes).is_ok()
    });
}
