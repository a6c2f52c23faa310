//! Membership changes on whole nodes: every change through any node, every safety check, and no lost write meanwhile.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate::internals::node::{
    Change, ChangeOptions, ChangeOutcome, ClusterStatus, Join, MemberError, MemberPatch, MemberRef, NewMember,
    ViewSource,
};
use quorate::types::NodeId;

use super::*;

const PLAIN: ChangeOptions = ChangeOptions { dry_run: false, force: false };
const DRY: ChangeOptions = ChangeOptions { dry_run: true, force: false };

/// A cluster on loopback that nodes join and leave.
struct Group {
    dir: tempfile::TempDir,
    first: BTreeMap<String, String>,
    nodes: BTreeMap<String, TestNode>,
}

impl Group {
    async fn form(names: &[&str]) -> Self {
        logs();
        let dir = tempfile::tempdir().unwrap();
        let (sockets, first) = listeners(names).await;
        let configs = names.iter().map(|name| config(dir.path(), name, &first)).collect();
        let started = start_all(configs, sockets).await;
        let nodes = names.iter().map(|name| (*name).to_owned()).zip(started).collect();
        let group = Self { dir, first, nodes };
        group.ready().await;
        group
    }

    async fn ready(&self) {
        for (name, node) in &self.nodes {
            until(name, || async { node.node.ready(Node::deadline_in(PATIENCE)).await.is_ok() }).await;
        }
    }

    fn node(&self, name: &str) -> &Node {
        &self.nodes[name].node
    }

    fn any(&self) -> &Node {
        &self.nodes.values().next().unwrap().node
    }

    fn leader(&self) -> String {
        let leads = |(_, node): &(&String, &TestNode)| node.node.status().role == Role::Leader;
        self.nodes.iter().find(leads).map(|(name, _)| name.clone()).expect("somebody leads")
    }

    fn joining(&self, name: &str, address: &str, votes: bool) -> NodeConfig {
        let first = BTreeMap::from([(name.to_owned(), address.to_owned())]);
        let addresses = self.first.values().cloned().collect();
        NodeConfig {
            origin: Origin::Join(Join { addresses, votes, replaces: None }),
            ..config(self.dir.path(), name, &first)
        }
    }

    /// Starts a node that joins.
    async fn join(&mut self, name: &str, votes: bool) -> Result<(), StartError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let node = start(self.joining(name, &address, votes), listener).await?;
        self.first.insert(name.to_owned(), address);
        self.nodes.insert(name.to_owned(), node);
        Ok(())
    }

    /// Starts a node whose name was removed or replaced, and adds it as an operator would.
    async fn add_again(&mut self, config: NodeConfig, listener: TcpListener, votes: bool) {
        let (name, peer_addr) = (config.member.name.clone(), config.member.peer_addr.clone());
        let starting = tokio::spawn(start(config, listener));
        let add = Change::Add(NewMember { name: name.clone(), peer_addr, votes, ..NewMember::default() });
        until("the node to be added", || async { self.change("n2", add.clone(), PLAIN).await.is_ok() }).await;
        self.nodes.insert(name, starting.await.unwrap().map_err(|error| error.to_string()).unwrap());
    }

    async fn stop(&mut self, name: &str) {
        self.nodes.remove(name).expect("it runs").stop().await;
    }

    /// Deletes the directory of a stopped node. Its store closes after `stop` has returned, and writes a last file
    /// then.
    async fn erase(&self, name: &str) {
        let dir = self.dir.path().join(name);
        until("the directory to be deleted", || async { std::fs::remove_dir_all(&dir).is_ok() }).await;
    }

    async fn restart(&mut self, name: &str) {
        let listener = rebind(&self.first[name]).await;
        let config = NodeConfig { origin: Origin::Directory, ..config(self.dir.path(), name, &self.first) };
        let node = start(config, listener).await.map_err(|error| error.to_string()).unwrap();
        self.nodes.insert(name.to_owned(), node);
    }

    /// The names of the voters and of the learners, according to the node `at`.
    async fn roles(&self, at: &str) -> (BTreeSet<String>, BTreeSet<String>) {
        let members = self.node(at).cluster().await.unwrap().members;
        let (voters, learners): (Vec<_>, Vec<_>) = members.into_iter().partition(|member| member.voter);
        let names =
            |some: Vec<quorate::internals::node::MemberStatus>| some.into_iter().map(|one| one.member.name).collect();
        (names(voters), names(learners))
    }

    /// Waits until a node sees exactly these voters and learners.
    async fn await_roles(&self, at: &str, voters: &[&str], learners: &[&str]) {
        let names = |some: &[&str]| some.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
        let expected = (names(voters), names(learners));
        until(&format!("{expected:?}"), || async { self.roles(at).await == expected }).await;
    }

    async fn id(&self, name: &str) -> NodeId {
        let deadline = Node::deadline_in(PATIENCE);
        loop {
            let members = self.any().cluster().await.unwrap().members;
            if let Some(member) = members.iter().find(|member| member.member.name == name) {
                return member.id;
            }
            // The queried node may not know the new member yet.
            assert!(quorate::internals::clock::now() < deadline, "{name} is no member: {members:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn change(&self, at: &str, change: Change, options: ChangeOptions) -> Result<ChangeOutcome, MemberError> {
        let deadline = Node::deadline_in(PATIENCE);
        loop {
            match self.node(at).change_members(&change, options, deadline).await {
                // A membership change that the leader started itself may still be in progress.
                Err(MemberError::Busy) if quorate::internals::clock::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                result => return result,
            }
        }
    }

    /// Polls a node until its cluster status comes from the leader, whose reply may be late on a busy machine.
    async fn leader_view(&self, at: &str) -> ClusterStatus {
        let deadline = Node::deadline_in(PATIENCE);
        loop {
            let reply = self.node(at).cluster().await.unwrap();
            if reply.source == ViewSource::Leader {
                return reply;
            }
            assert!(quorate::internals::clock::now() < deadline, "no leader answers {at}: {reply:?}");
        }
    }

    async fn finish(self) {
        for (_, node) in self.nodes {
            node.stop().await;
        }
    }
}

async fn until<F: Future<Output = bool>>(what: &str, holds: impl FnMut() -> F) {
    within(PATIENCE, what, holds).await;
}

async fn within<F: Future<Output = bool>>(patience: Duration, what: &str, mut holds: impl FnMut() -> F) {
    let looking = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(patience, looking).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"));
}

fn votes(votes: bool) -> MemberPatch {
    MemberPatch { votes: Some(votes), ..MemberPatch::default() }
}

#[apply(concurrent_test!)]
async fn a_joining_node_is_promoted_automatically_and_can_be_demoted_promoted_and_removed() {
    let mut group = Group::form(&["n1", "n2", "n3"]).await;
    put(group.any(), "before", "it").await.unwrap();
    group.join("n4", true).await.unwrap();
    group.await_roles("n1", &["n1", "n2", "n3", "n4"], &[]).await;
    group.ready().await;
    assert_eq!(get(group.node("n4"), "before", Consistency::Linearizable).await.as_deref(), Some("it"));
    let id = group.id("n4").await;
    assert!(id.get() > 3, "{id}");

    // Send each change through a different node.
    let demoted = group.change("n2", Change::Update(id, votes(false)), PLAIN).await.unwrap();
    assert_eq!((demoted.before.voters, demoted.after.voters, demoted.done), (4, 3, true));
    group.await_roles("n4", &["n1", "n2", "n3"], &["n4"]).await;
    put(group.node("n4"), "as a learner", "it").await.unwrap();
    let promoted = group.change("n4", Change::Update(id, votes(true)), PLAIN).await.unwrap();
    assert_eq!((promoted.before.voters, promoted.after.voters), (3, 4));
    group.await_roles("n4", &["n1", "n2", "n3", "n4"], &[]).await;
    assert_eq!(promoted.warnings, ["4 voters survive no more failures than 3 would: an odd number is better"]);

    group.change("n3", Change::Remove(id), PLAIN).await.unwrap();
    group.await_roles("n1", &["n1", "n2", "n3"], &[]).await;
    let gone = group.node("n4").clone();
    until("n4 to know", || async { gone.status().role == Role::Removed }).await;
    let why = gone.ready(Node::deadline_in(PATIENCE)).await.unwrap_err();
    assert!(why.contains("it was removed from cluster"), "{why}");
    assert!(matches!(put(&gone, "k", "v").await, Err(WriteError::NotReady(_))));

    // A removed member can't reuse its data directory. With an empty directory, it is added under a new id.
    group.stop("n4").await;
    group.erase("n4").await;
    let (config, listener) = (group.joining("n4", &group.first["n4"], false), rebind(&group.first["n4"]).await);
    group.add_again(config, listener, false).await;
    group.await_roles("n1", &["n1", "n2", "n3"], &["n4"]).await;
    assert!(group.id("n4").await > id);
    group.finish().await;
}

#[apply(concurrent_test!)]
async fn a_dry_run_reports_the_quorum_and_changes_nothing() {
    let group = Group::form(&["n1", "n2", "n3"]).await;
    // Wait for the one entry that a new cluster writes by itself, which raises the format level.
    until("the level to rise", || async {
        group.any().format_levels().level == quorate::internals::state::Level::NEWEST
    })
    .await;
    let before = group.any().status().last_log_index;
    let reply = group.change("n2", Change::Remove(NodeId::new(3)), DRY).await.unwrap();
    assert_eq!((reply.before.voters, reply.before.needed, reply.after.voters, reply.after.needed), (3, 2, 2, 2));
    assert_eq!(reply.warnings.len(), 2, "{:?}", reply.warnings);
    let new = NewMember { name: "n9".into(), peer_addr: "127.0.0.1:1".into(), votes: true, ..NewMember::default() };
    let refused = group.change("n1", Change::Add(new), DRY).await.unwrap_err();
    assert!(
        matches!(&refused, MemberError::Unreachable(why) if why.contains("the leader can't reach n9 at 127.0.0.1:1"))
    );
    assert_eq!(group.roles("n1").await.0.len(), 3);
    assert_eq!(group.any().status().last_log_index, before, "not an entry was written");
    group.finish().await;
}

#[apply(concurrent_test!)]
async fn a_leader_that_is_removed_transfers_leadership_first() {
    let group = Group::form(&["n1", "n2", "n3"]).await;
    let leader = group.leader();
    let id = group.id(&leader).await;
    let (stop, writer) = (Arc::new(AtomicBool::new(false)), group.nodes.keys().find(|name| **name != leader).unwrap());
    let writing = tokio::spawn({
        let (stop, node) = (stop.clone(), group.node(writer).clone());
        async move {
            let mut written = 0_u32;
            while !stop.load(Ordering::Relaxed) {
                put(&node, "k", &written.to_string()).await.unwrap();
                written += 1;
            }
            written
        }
    });
    group.change(&leader, Change::Remove(id), PLAIN).await.unwrap();
    until("the leader to know", || async { group.node(&leader).status().role == Role::Removed }).await;
    stop.store(true, Ordering::Relaxed);
    let written = writing.await.expect("no write fails");
    assert!(written > 0);
    assert_eq!(get(group.node(writer), "k", Consistency::Linearizable).await, Some((written - 1).to_string()));
    group.finish().await;
}

#[apply(concurrent_test!)]
async fn a_membership_change_is_refused_only_if_it_would_lose_the_quorum() {
    let mut group = Group::form(&["n1", "n2", "n3"]).await;
    let leader = group.leader();
    let others: Vec<String> = group.nodes.keys().filter(|name| **name != leader).cloned().collect();
    let (down, up) = (group.id(&others[0]).await, group.id(&others[1]).await);
    let removal = Change::Remove(up);
    let dry_run = || group.node(&leader).change_members(&removal, DRY, Node::deadline_in(PATIENCE));
    until("two dry runs at once", || async { tokio::try_join!(dry_run(), dry_run()).is_ok() }).await;
    group.stop(&others[0]).await;
    // At once, before the leader has noticed the stopped member.
    let refused = group.change(&leader, Change::Remove(up), PLAIN).await;
    let Err(MemberError::WouldLoseQuorum(why)) = refused else { panic!("{refused:?}") };
    let dry = group.change(&leader, Change::Remove(up), DRY).await;
    assert!(matches!(dry, Err(MemberError::WouldLoseQuorum(_))), "{dry:?}");
    assert!(why.contains("2 voters would be left, of which 2 must agree, but only 1 of them can be reached"), "{why}");
    let refused = group.change(&others[1], Change::Update(up, votes(false)), PLAIN).await.unwrap_err();
    assert!(matches!(refused, MemberError::WouldLoseQuorum(_)), "{refused}");
    group.change(&others[1], Change::Remove(down), PLAIN).await.unwrap();
    group.await_roles(&leader, &[&leader, &others[1]], &[]).await;
    put(group.node(&leader), "k", "v").await.unwrap();
    group.finish().await;
}

#[apply(concurrent_test!)]
async fn a_member_removed_while_it_was_down_learns_of_its_removal_after_a_restart() {
    let mut group = Group::form(&["n1", "n2", "n3"]).await;
    let id = group.id("n3").await;
    group.stop("n3").await;
    group.change("n1", Change::Remove(id), PLAIN).await.unwrap();
    group.await_roles("n1", &["n1", "n2"], &[]).await;
    let term = group.any().status().term;
    group.restart("n3").await;
    let back = group.node("n3").clone();
    until("n3 to know", || async { back.status().role == Role::Removed }).await;
    put(group.node("n1"), "k", "v").await.unwrap();
    assert_eq!(group.any().status().term, term, "it did not disturb anybody");
    group.finish().await;
}

/// The removed node is still in its own `--initial-cluster`, and an empty directory has no record of the removal.
#[apply(concurrent_test!)]
async fn a_removed_initial_member_can_be_added_again_once_its_directory_is_empty() {
    let mut group = Group::form(&["n1", "n2", "n3"]).await;
    let id = group.id("n3").await;
    group.change("n1", Change::Remove(id), PLAIN).await.unwrap();
    group.await_roles("n1", &["n1", "n2"], &[]).await;
    group.stop("n3").await;
    group.erase("n3").await;
    let mut config = config(group.dir.path(), "n3", &group.first);
    config.member.zone = "dc3".into();
    let listener = rebind(&group.first["n3"]).await;
    group.add_again(config, listener, true).await;
    group.await_roles("n1", &["n1", "n2", "n3"], &[]).await;
    assert_ne!(group.id("n3").await, id);
    assert_eq!(group.node("n3").status().member.zone, "dc3", "it comes with its own settings");
    group.finish().await;
}

#[apply(concurrent_test!)]
async fn a_member_is_replaced_in_a_single_membership_change() {
    let mut group = Group::form(&["n1", "n2", "n3"]).await;
    let old = group.id("n3").await;
    group.stop("n3").await;
    // Nothing listens at the join address, so the node waits to be added manually.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let origin = Origin::Join(Join { addresses: vec!["127.0.0.1:1".into()], votes: true, replaces: None });
    let config = NodeConfig { origin, ..group.joining("n5", &address, true) };
    let starting = tokio::spawn(start(config, listener));
    let new = NewMember {
        name: "n5".into(),
        peer_addr: address,
        votes: true,
        replaces: Some(MemberRef::Id(old)),
        ..NewMember::default()
    };
    let add = Change::Add(new);
    until("n5 to answer", || async { group.change("n1", add.clone(), DRY).await.is_ok() }).await;
    let added = group.change("n2", add.clone(), PLAIN).await.unwrap();
    assert_eq!((added.before.voters, added.after.voters), (3, 3));
    group.await_roles("n1", &["n1", "n2", "n5"], &[]).await;
    // The request is idempotent.
    assert_eq!(group.change("n1", add, PLAIN).await.unwrap().id, added.id);
    starting.abort();
    group.finish().await;
}

#[apply(concurrent_test!)]
async fn adding_a_foreign_or_misnamed_node_is_refused_with_the_reason() {
    let group = Group::form(&["n1", "n2", "n3"]).await;
    let other = Group::form(&["m1"]).await;
    let add = |name: &str, address: &str| {
        let new = NewMember { name: name.into(), peer_addr: address.into(), votes: true, ..NewMember::default() };
        Change::Add(new)
    };
    let conflict = |result: Result<ChangeOutcome, MemberError>| match result {
        Err(MemberError::Conflict(why)) => why,
        other => panic!("{other:?}"),
    };
    let foreign = conflict(group.change("n1", add("m1", &other.first["m1"]), PLAIN).await);
    assert!(foreign.contains("belongs to cluster"), "{foreign}");
    let wrong = conflict(group.change("n1", add("m2", &other.first["m1"]), PLAIN).await);
    assert!(wrong.contains("is m1, not m2"), "{wrong}");
    group.finish().await;
    other.finish().await;
}

#[apply(concurrent_test!)]
async fn leadership_moves_to_the_voter_with_the_highest_priority() {
    let group = Group::form(&["n1", "n2", "n3"]).await;
    let leader = group.leader();
    let wanted = group.nodes.keys().find(|name| **name != leader).unwrap();
    let id = group.id(wanted).await;
    let patch = MemberPatch { priority: Some(7), zone: Some("dc1".into()), ..MemberPatch::default() };
    group.change(wanted, Change::Update(id, patch), PLAIN).await.unwrap();
    // A transfer fails if its target stalls. The leader then tries again after sixty election timeouts.
    let patience = Duration::from_secs(60) + PATIENCE;
    within(patience, "the preferred leader", || async { group.node(wanted).status().role == Role::Leader }).await;
    assert_eq!(group.node(wanted).status().member.zone, "dc1");
    group.finish().await;
}

#[apply(concurrent_test!)]
async fn an_acknowledged_membership_change_is_visible_on_every_node_at_once() {
    let group = Group::form(&["n1", "n2", "n3"]).await;
    let mut ids = Vec::new();
    for name in group.nodes.keys() {
        ids.push((name.clone(), group.id(name).await));
    }
    for round in 0..12 {
        let (at, (_, id)) = (&ids[round % 3].0, &ids[(round / 3) % 3]);
        // Fill any caches, to check that they are not served after the change.
        futures::future::join_all(group.nodes.values().map(|node| node.node.cluster())).await;
        let zone = format!("dc{round}");
        let patch = MemberPatch { zone: Some(zone.clone()), ..MemberPatch::default() };
        group.change(at, Change::Update(*id, patch), PLAIN).await.unwrap();
        for name in group.nodes.keys() {
            let members = group.leader_view(name).await.members;
            let member = members.iter().find(|member| member.id == *id).unwrap();
            assert_eq!(member.member.zone, zone, "on {name}, changed through {at}");
        }
        let moved = group.node(at).transfer_leadership(*id, Node::deadline_in(PATIENCE)).await.unwrap();
        for name in group.nodes.keys() {
            let reply = group.leader_view(name).await;
            // The transfer's target must be the leader, unless there has been another election since.
            assert!(reply.leader == Some(*id) || reply.term > moved.term, "on {name}: {moved:?}, {reply:?}");
        }
    }
    group.finish().await;
}

#[apply(concurrent_test!)]
async fn a_peer_address_update_is_accepted_only_if_the_member_responds_at_the_new_address() {
    let mut group = Group::form(&["n1", "n2", "n3"]).await;
    let leader = group.leader();
    let name = group.nodes.keys().find(|name| **name != leader).unwrap().clone();
    let id = group.id(&name).await;
    let moved_to = |address: &str| {
        Change::Update(id, MemberPatch { peer_addr: Some(address.to_owned()), ..MemberPatch::default() })
    };
    let refused = group.change(&leader, moved_to("127.0.0.1:1"), PLAIN).await.unwrap_err();
    assert!(matches!(&refused, MemberError::Conflict(why) if why.contains("does not answer at 127.0.0.1:1")));
    group.stop(&name).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    group.first.insert(name.clone(), address.clone());
    let config = NodeConfig { origin: Origin::Directory, ..config(group.dir.path(), &name, &group.first) };
    let node = start(config, listener).await.map_err(|error| error.to_string()).unwrap();
    group.nodes.insert(name.clone(), node);
    let renamed = MemberPatch { peer_addr: Some(address), name: Some("m9".into()), ..MemberPatch::default() };
    group.change(&leader, Change::Update(id, renamed), PLAIN).await.unwrap();
    group.ready().await;
    put(group.node(&name), "k", "v").await.unwrap();
    until("its identity to follow", || async {
        let identity = std::fs::read(group.dir.path().join(&name).join("identity")).unwrap();
        identity.windows(2).any(|bytes| bytes == b"m9")
    })
    .await;
    group.finish().await;
}

#[apply(concurrent_test!)]
async fn an_unresponsive_member_is_removed_if_automatic_removal_is_configured() {
    logs();
    let dir = tempfile::tempdir().unwrap();
    let names = ["n1", "n2", "n3", "n4"];
    let (sockets, first) = listeners(&names).await;
    let policy = MemberPolicy { remove_silent_after: Some(Duration::from_secs(3)), voters_min: 3 };
    let configs =
        names.iter().map(|name| NodeConfig { policy: policy.clone(), ..config(dir.path(), name, &first) }).collect();
    let started = start_all(configs, sockets).await;
    let nodes = names.iter().map(|name| (*name).to_owned()).zip(started).collect();
    let mut group = Group { dir, first, nodes };
    group.ready().await;
    let leader = group.leader();
    let others: Vec<String> = group.nodes.keys().filter(|name| **name != leader).cloned().collect();
    group.stop(&others[0]).await;
    let left: Vec<&str> = names.into_iter().filter(|name| *name != others[0]).collect();
    group.await_roles(&leader, &left, &[]).await;
    group.finish().await;
}

/// The original `--replaces` must not apply to a later rejoin.
#[apply(concurrent_test!)]
async fn a_node_that_rejoins_without_its_disk_replaces_only_its_previous_member_id() {
    let mut group = Group::form(&["n1", "n2", "n3"]).await;
    group.stop("n1").await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let addresses = ["n2", "n3"].map(|name| group.first[name].clone()).into();
    let origin = Origin::Join(Join { addresses, votes: true, replaces: Some("n1".into()) });
    let config = NodeConfig { origin, ..group.joining("n4", &address, true) };
    let node = start(config.clone(), listener).await.map_err(|error| error.to_string()).unwrap();
    group.nodes.insert("n4".into(), node);
    group.await_roles("n2", &["n2", "n3", "n4"], &[]).await;
    // The machine that n4 replaced is repaired and added again.
    group.erase("n1").await;
    let (again, listener) = (group.joining("n1", &group.first["n1"], true), rebind(&group.first["n1"]).await);
    group.add_again(again, listener, true).await;
    group.await_roles("n2", &["n1", "n2", "n3", "n4"], &[]).await;
    let (repaired, old) = (group.id("n1").await, group.id("n4").await);
    let zone = MemberPatch { zone: Some("dc4".into()), ..MemberPatch::default() };
    group.change("n2", Change::Update(old, zone), PLAIN).await.unwrap();

    group.stop("n4").await;
    group.erase("n4").await;
    let node = start(config.clone(), rebind(&address).await).await.map_err(|error| error.to_string()).unwrap();
    group.nodes.insert("n4".into(), node);
    until("n4 to have another id", || async { group.id("n4").await != old }).await;
    group.await_roles("n2", &["n1", "n2", "n3", "n4"], &[]).await;
    assert_eq!(group.id("n1").await, repaired, "n4 replaced n1 again");
    let members = group.any().cluster().await.unwrap().members;
    let new = members.iter().find(|member| member.member.name == "n4").unwrap();
    assert_eq!(new.member.zone, "dc4", "the zone set by the operator survives");

    // A learner rejoins as a learner, although its flags ask for a vote.
    let old = group.id("n4").await;
    group.change("n2", Change::Update(old, votes(false)), PLAIN).await.unwrap();
    group.await_roles("n2", &["n1", "n2", "n3"], &["n4"]).await;
    group.stop("n4").await;
    group.erase("n4").await;
    let config = NodeConfig { origin: group.joining("n4", &address, true).origin, ..config };
    let node = start(config, rebind(&address).await).await.map_err(|error| error.to_string()).unwrap();
    group.nodes.insert("n4".into(), node);
    until("n4 to have another id", || async { group.id("n4").await != old }).await;
    group.ready().await;
    group.await_roles("n2", &["n1", "n2", "n3"], &["n4"]).await;
    group.finish().await;
}
