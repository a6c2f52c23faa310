//! Members of two versions in one cluster: the format level rises only once all of them support it. Also the leader's
//! periodic work.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use quorate::internals::host::SimulatedHost;
use quorate::internals::node::History;
use quorate::internals::state::{Credential, Denial, Level, Rejection, RequestId, Token, TxnReply, UserChange};
use quorate::internals::transport::{BoxFuture, Channel};
use quorate::types::{Selector, WallTime};

use super::*;

/// The first byte of the peer echo request, which asks for a member's clock and supported format level.
const ECHO: u8 = 0xF8;

/// The first byte of a query for data that only the other member has, such as its events.
const QUERY: u8 = 0xFB;

const HOUR: Duration = Duration::from_hours(1);

/// The first message that a member of the first version could not have read.
type Unread = Arc<OnceLock<Bytes>>;

/// Simulates the first version (`c32aca7`): accepts only its messages, and returns an echo request unchanged.
struct FirstVersion(Arc<dyn PeerHandler>, Unread);

impl PeerHandler for FirstVersion {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        let is_known = match &request[..] {
            [ECHO, ..] => return Box::pin(std::future::ready(Some(request))),
            // Tag and format version of: bootstrap, group and archive; transfer and membership.
            [0xF0 | 0xF1 | 0xF4, 2, ..] | [0xF2 | 0xF3, 1, ..] => true,
            // Raft: cluster, sender, recipient, and one of ten request tags. Nothing is compressed within a zone.
            [2, 0, body @ ..] => postcard::from_bytes::<[u64; 4]>(body).is_ok_and(|[.., tag]| tag < 10),
            _ => false,
        };
        if is_known {
            return self.0.handle(channel, request);
        }
        let _ = self.1.set(request);
        Box::pin(std::future::ready(None))
    }
}

/// Three members, the last of which acts as the first version, and their peer addresses.
async fn mixed(dir: &Path, unread: &Unread) -> ([TestNode; 3], BTreeMap<String, String>) {
    raise_file_limit();
    let (mut sockets, first) = listeners(&["n1", "n2", "n3"]).await;
    let config = |name| config(dir, name, &first);
    let older = |handler| Arc::new(FirstVersion(handler, unread.clone())) as Arc<dyn PeerHandler>;
    let (third, second) = (sockets.pop().unwrap(), sockets.pop().unwrap());
    let (n1, n2, n3) = tokio::join!(
        start(config("n1"), sockets.pop().unwrap()),
        start(config("n2"), second),
        start_wrapped(config("n3"), third, older),
    );
    ([n1, n2, n3].map(Result::unwrap), first)
}

/// Advances the monotonic clock. It keeps running afterwards, because sockets and disks need real time.
async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Node::deadline_in(PATIENCE);
    while !holds() {
        assert!(quorate::internals::clock::now() < deadline, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Deletes `k` and returns its previous value, which needs level 4.
fn take_k() -> Txn {
    Txn { success: vec![TxnOp::Take { selector: Selector::Key(key("k")) }], ..Txn::default() }
}

async fn write(node: &Node, txn: Txn) -> Result<TxnReply, WriteError> {
    node.write(txn, Principal::Anonymous, None, Node::deadline_in(PATIENCE)).await
}

/// Tries to raise the level, and returns the reason for the refusal. Takes all of `timeout` if a member is down.
async fn refusal(node: &TestNode, timeout: Duration) -> String {
    let refused = node.node.raise_level(Level::NEWEST, Node::deadline_in(timeout)).await.unwrap_err();
    assert!(matches!(refused, WriteError::LevelHeldBack { .. }), "{refused}");
    refused.to_string()
}

#[apply(concurrent_test!)]
async fn the_format_level_is_raised_once_every_member_is_up_and_supports_it() {
    let dir = tempfile::tempdir().unwrap();
    let unread = Unread::default();
    let ([n1, n2, n3], first) = Box::pin(mixed(dir.path(), &unread)).await;
    let revision = put(&n1.node, "k", "1").await.unwrap();

    let why = refusal(&n1, PATIENCE).await;
    assert!(why.contains("n3 runs a version that supports level 1 at most") && !why.contains("n2"), "{why}");
    let refused = n2.node.compact(revision, Node::deadline_in(PATIENCE)).await.unwrap_err();
    assert!(refused.to_string().contains("n3"), "{refused}");
    let refused = write(&n2.node, take_k()).await.unwrap_err();
    assert!(refused.to_string().contains("n3 runs a version that supports level 1 at most"), "{refused}");
    assert_eq!(n1.node.format_levels().level, Level::FIRST);
    n1.node.compact(Revision::ZERO, Node::deadline_in(PATIENCE)).await.unwrap();
    assert_eq!(unread.get(), None, "the first version can't read this");

    // Upgrade n3. While it is down, the others can't know which version it will run.
    n3.stop().await;
    let why = refusal(&n1, Duration::from_secs(1)).await;
    assert!(why.contains("n3 does not answer"), "{why}");
    let n3 = start(config(dir.path(), "n3", &first), rebind(&first["n3"]).await).await.unwrap();
    n3.node.ready(Node::deadline_in(PATIENCE)).await.unwrap();
    let future = Revision::new(revision.get() + 1);
    n2.node.compact(future, Node::deadline_in(PATIENCE)).await.unwrap_err();
    assert_eq!(n2.node.format_levels().level, Level::FIRST, "what is refused changes nothing");
    assert_eq!(n2.node.compact(revision, Node::deadline_in(PATIENCE)).await.unwrap(), revision);
    for node in [&n1, &n2, &n3] {
        node.node.ready(Node::deadline_in(PATIENCE)).await.unwrap();
        assert_eq!(node.node.format_levels().level, Level::COMPACTION);
        assert_eq!(get(&node.node, "k", Consistency::Linearizable).await.as_deref(), Some("1"));
    }
    // The first transaction that needs a higher level raises it.
    let reply = write(&n2.node, take_k()).await.unwrap();
    let [OpReply::Taken { records }] = &reply.responses[..] else { panic!("{reply:?}") };
    assert_eq!(records[0].value, "1");
    for node in [&n1, &n2, &n3] {
        assert_eq!(get(&node.node, "k", Consistency::Linearizable).await, None);
        assert_eq!(node.node.format_levels().level, Level::EXTENDED_TXNS);
    }
    for node in [n1, n2, n3] {
        node.stop().await;
    }
}

/// What a member does once it has its identity.
#[derive(Clone, Copy)]
enum Fault {
    Silent,
    /// Reports no level, which delays the first raise until the test has stopped the cluster.
    HidesLevel,
}

struct FaultyAfterBootstrap {
    handler: Arc<dyn PeerHandler>,
    fault: Fault,
    has_identity: AtomicBool,
}

impl PeerHandler for FaultyAfterBootstrap {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        let assigns_identity = request.starts_with(&[0xF0, 2, 1]);
        let has_identity = self.has_identity.fetch_or(assigns_identity, Ordering::Relaxed);
        match self.fault {
            Fault::Silent if has_identity => Box::pin(std::future::ready(None)),
            Fault::HidesLevel if has_identity && request[0] == ECHO => Box::pin(std::future::ready(Some(request))),
            Fault::Silent | Fault::HidesLevel => self.handler.handle(channel, request),
        }
    }
}

async fn start_faulty(config: NodeConfig, listener: TcpListener, fault: Fault) -> Result<TestNode, StartError> {
    let wrap = |handler| {
        Arc::new(FaultyAfterBootstrap { handler, fault, has_identity: AtomicBool::new(false) }) as Arc<dyn PeerHandler>
    };
    Box::pin(start_wrapped(config, listener, wrap)).await
}

async fn stop_at_newest_level(nodes: Vec<TestNode>) {
    until("the level rises", || nodes.iter().all(|node| node.node.format_levels().level == Level::NEWEST)).await;
    for node in nodes {
        node.stop().await;
    }
}

#[apply(concurrent_test!)]
async fn a_new_cluster_reaches_the_newest_level_without_a_member_that_died_during_the_first_start() {
    raise_file_limit();
    let dir = tempfile::tempdir().unwrap();
    let (mut sockets, first) = listeners(&["n1", "n2", "n3"]).await;
    let (n1, n2, n3) = tokio::join!(
        start(config(dir.path(), "n1", &first), sockets.remove(0)),
        start(config(dir.path(), "n2", &first), sockets.remove(0)),
        start_faulty(config(dir.path(), "n3", &first), sockets.remove(0), Fault::Silent),
    );
    n3.unwrap().stop().await;
    stop_at_newest_level(vec![n1.unwrap(), n2.unwrap()]).await;
    let identity = std::fs::read(dir.path().join("n3/identity")).unwrap();
    assert_eq!(identity[4], Level::NEWEST.get(), "older versions must refuse the dead member's directory");
}

#[apply(concurrent_test!)]
async fn restarted_members_of_a_new_cluster_reach_the_newest_level_without_the_first_leader() {
    raise_file_limit();
    let dir = tempfile::tempdir().unwrap();
    let (mut sockets, first) = listeners(&["n1", "n2", "n3"]).await;
    let (n1, n2, n3) = tokio::join!(
        start(config(dir.path(), "n1", &first), sockets.remove(0)),
        start_faulty(config(dir.path(), "n2", &first), sockets.remove(0), Fault::HidesLevel),
        start_faulty(config(dir.path(), "n3", &first), sockets.remove(0), Fault::HidesLevel),
    );
    let nodes = [n1, n2, n3].map(Result::unwrap);
    for node in &nodes {
        put(&node.node, "k", "1").await.unwrap();
    }
    for node in nodes {
        node.stop().await;
    }
    let configs = vec![config(dir.path(), "n2", &first), config(dir.path(), "n3", &first)];
    let sockets = vec![rebind(&first["n2"]).await, rebind(&first["n3"]).await];
    stop_at_newest_level(start_all(configs, sockets).await).await;
}

/// The messages of an exchange of events that a member has received.
#[derive(Default)]
struct EventMessages {
    /// The probes that ask for its level first. The periodic probes use the heartbeat connection.
    probes: AtomicUsize,
    queries: AtomicUsize,
}

struct CountingHandler(FirstVersion, Arc<EventMessages>);

impl PeerHandler for CountingHandler {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        match (channel, request.first()) {
            (Channel::Control, Some(&ECHO)) => self.1.probes.fetch_add(1, Ordering::Relaxed),
            (_, Some(&QUERY)) => self.1.queries.fetch_add(1, Ordering::Relaxed),
            _ => 0,
        };
        self.0.handle(channel, request)
    }
}

#[apply(current_thread_test!)]
async fn events_are_not_sent_to_a_member_of_an_earlier_release() {
    raise_file_limit();
    let (dir, received) = (tempfile::tempdir().unwrap(), Arc::new(EventMessages::default()));
    let (mut sockets, first) = listeners(&["n1", "n2"]).await;
    let older = |handler| {
        Arc::new(CountingHandler(FirstVersion(handler, Unread::default()), received.clone())) as Arc<dyn PeerHandler>
    };
    let (n1, n2) = tokio::join!(
        start(config(dir.path(), "n1", &first), sockets.remove(0)),
        start_wrapped(config(dir.path(), "n2", &first), sockets.remove(0), older),
    );
    let (n1, n2) = (n1.unwrap(), n2.unwrap());
    // The first election is an event. n2 must not lead: it only pretends to be older, and would raise the level.
    // One probe belongs to the bootstrap.
    let has_tried = || received.queries.load(Ordering::Relaxed) + received.probes.load(Ordering::Relaxed) > 1;
    until("n1 tries to pass on its events", has_tried).await;
    // This takes further round trips to n2, so a query that followed the probe has arrived.
    assert!(refusal(&n1, PATIENCE).await.contains("n2 runs a version"));
    assert_eq!(received.queries.load(Ordering::Relaxed), 0, "the first version can't read a query");
    for node in [n1, n2] {
        node.stop().await;
    }
}

#[apply(current_thread_test!)]
async fn the_format_level_is_raised_automatically_a_day_after_the_last_member_was_upgraded() {
    let dir = tempfile::tempdir().unwrap();
    let ([n1, n2, n3], first) = Box::pin(mixed(dir.path(), &Unread::default())).await;
    // Ask at once, when the nodes may not know the membership yet.
    for node in [&n2, &n1] {
        let refused = node.node.raise_level(Level::NEWEST, Node::deadline_in(PATIENCE)).await.unwrap_err();
        assert!(refused.to_string().contains("n3 runs a version"), "{refused}");
    }
    n3.stop().await;
    skip(48 * HOUR).await;
    let n3 = start(config(dir.path(), "n3", &first), rebind(&first["n3"]).await).await.unwrap();
    let nodes = [n1, n2, n3];
    for hours in [23, 2] {
        until("all hear each other", || nodes.iter().all(|node| node.node.format_levels().held_back_by.is_empty()))
            .await;
        assert!(nodes.iter().all(|node| node.node.format_levels().level == Level::FIRST));
        skip(hours * HOUR).await;
    }
    until("the level rises", || nodes.iter().all(|node| node.node.format_levels().level == Level::NEWEST)).await;
    for node in nodes {
        node.stop().await;
    }
}

#[apply(current_thread_test!)]
async fn automatic_compaction_does_not_end_open_streams() {
    let dir = tempfile::tempdir().unwrap();
    let (mut sockets, first) = listeners(&["n1"]).await;
    let n1 = start(config(dir.path(), "n1", &first), sockets.remove(0)).await.unwrap();
    let node = &n1.node;
    node.raise_level(Level::NEWEST, Node::deadline_in(PATIENCE)).await.unwrap();
    node.start_auto_compaction(History::Revisions(1), dir.path().to_owned());
    let (oldest, kept) = (put(node, "k", "1").await.unwrap(), put(node, "k", "2").await.unwrap());
    put(node, "k", "3").await.unwrap();
    let later = SimulatedHost::new(0);
    later.set_wall(WallTime::new(quorate::internals::clock::wall().get() + HOUR.as_secs() * 1_000));
    let later = later.enter();
    skip(HOUR).await;
    until("history is compacted", || node.status().compacted_revision == kept).await;
    drop(later);
    node.check_pinned(oldest).unwrap();
    node.compact(kept, Node::deadline_in(PATIENCE)).await.unwrap();
    assert!(node.check_pinned(oldest).is_err() && node.check_pinned(kept).is_ok());
    n1.stop().await;
}

#[apply(concurrent_test!)]
async fn callers_are_authorized_at_format_level_8_and_valid_writes_succeed_while_the_level_is_raised() {
    let dir = tempfile::tempdir().unwrap();
    let ([n1, n2, n3], first) = Box::pin(mixed(dir.path(), &Unread::default())).await;
    for node in [&n1, &n2] {
        refusal(node, PATIENCE).await;
    }
    n3.stop().await;
    let n3 = start(config(dir.path(), "n3", &first), rebind(&first["n3"]).await).await.unwrap();
    let deadline = Node::deadline_in(2 * PATIENCE);
    n1.node.raise_level(Level::LINKED_VALUES, deadline).await.unwrap();
    let write_as = async |node: &TestNode, principal: Principal, name: Option<&str>| {
        let put = TxnOp::Put { key: key("k"), value: Bytes::new(), lease: LeaseId::ZERO };
        let request = name.map(|name| RequestId::new(name, 1));
        node.node.write(Txn { success: vec![put], ..Txn::default() }, principal, request, deadline).await
    };
    let change = async |change| n1.node.change_users(change, deadline).await.unwrap();
    let token = || Token { user: "root".into(), digest: [7; 32], expires: None, note: String::new() };
    let root = |id: &str| Principal::authenticated("root", Credential::Token { id: id.into() });

    let anonymous = write_as(&n1, Principal::Anonymous, Some("once")).await.unwrap();
    change(UserChange::TurnOn { id: "valid".into(), token: token() }).await;
    assert_eq!(write_as(&n2, root("valid"), Some("once\nroot")).await.unwrap(), anonymous);
    change(UserChange::AddToken { id: "revoked".into(), token: token() }).await;
    write_as(&n2, root("revoked"), None).await.unwrap();
    change(UserChange::RemoveToken { id: "revoked".into() }).await;
    let assert_revoked = async || {
        for node in [&n3, &n2, &n1] {
            let refused = write_as(node, root("revoked"), None).await.unwrap_err();
            assert!(matches!(refused, WriteError::Rejected(Rejection::Denied(Denial::NotSignedIn))), "{refused}");
        }
    };
    assert_revoked().await;
    assert_eq!(n1.node.format_levels().level, Level::LINKED_VALUES);

    let keep_writing = async |node: &TestNode| {
        let mut written = 0;
        while node.node.format_levels().level < Level::CHECKED_APPLY {
            write_as(node, root("valid"), None).await.unwrap();
            written += 1;
        }
        written
    };
    let before = write_as(&n1, root("valid"), None).await.unwrap().revision;
    let writers = futures::future::join_all([&n1, &n2, &n3].repeat(4).into_iter().map(|node| keep_writing(node)));
    let (written, raised) = tokio::join!(writers, n1.node.raise_level(Level::CHECKED_APPLY, deadline));
    raised.unwrap();
    assert_revoked().await;
    let after = write_as(&n2, Principal::User("root".into()), None).await.unwrap().revision;
    assert_eq!(after.get() - before.get(), written.iter().sum::<u64>() + 1, "each write is applied once");
    for node in [n1, n2, n3] {
        node.stop().await;
    }
}
