//! The nodes that respond at the addresses that this node knows, and the rules that depend on them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;

use super::site::Site;
use crate::clock;
use crate::net::names::{Names, Server, split_address};
use crate::node::{self, MemberState, NodeDescription, StoredMember};
use crate::raft::WitnessLocation;
use crate::recovery::error::Error;
use crate::types::{ClusterId, LogPosition, Revision};

/// A node that takes longer to start is treated like one that is stuck.
const START_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const POLL_PAUSE: Duration = Duration::from_millis(200);

/// The responses of all known addresses.
#[derive(Debug, Default)]
pub(super) struct Nodes {
    pub(super) all: Vec<NodeDescription>,
    /// The peer address of the node on this machine.
    pub(super) own_addr: String,
}

/// Asks one address.
pub(super) async fn describe(site: &Site<'_>, peer_addr: &str) -> Result<NodeDescription, String> {
    // Neither a slow name server nor a lost packet may make a running member look stopped.
    if let Ok((host, _)) = split_address(peer_addr) {
        let _ = Names::system().prepare(host, Server::Unverified).await;
    }
    let ask = || Box::pin(node::describe_node(&site.transport, peer_addr));
    match ask().await {
        Ok(description) => Ok(description),
        Err(_) => ask().await,
    }
}

/// Gives a node on this machine that has only just started the time to report its state.
pub(super) async fn wait_while_starting(site: &Site<'_>) {
    let deadline = clock::now() + START_TIMEOUT;
    while node::is_directory_in_use(&site.data_dir) && clock::now() < deadline {
        if describe(site, &site.member.peer_addr).await.is_ok_and(|own| own.state.is_some()) {
            return;
        }
        tokio::time::sleep(POLL_PAUSE).await;
    }
}

pub(super) fn serves(node: &NodeDescription) -> bool {
    node.state.as_ref().is_some_and(|state| state.not_ready.is_none())
}

impl Nodes {
    /// Asks this node, the configured and the stored addresses, `more`, and then the members that the responses list.
    pub(super) async fn ask(site: &Site<'_>, stored: Option<&StoredMember>, more: Option<&str>) -> Self {
        let mut nodes = Self { all: Vec::new(), own_addr: site.member.peer_addr.clone() };
        let mut first: BTreeSet<String> = site.peer_addrs.iter().cloned().collect();
        first.extend(stored.iter().flat_map(|stored| stored.peer_addrs.iter().cloned()));
        first.extend(more.map(str::to_owned));
        first.insert(nodes.own_addr.clone());
        nodes.add(site, &first).await;
        let listed = nodes.states().flat_map(|state| &state.members).map(|member| member.peer_addr.clone());
        let second: BTreeSet<String> = listed.filter(|address| !first.contains(address)).collect();
        nodes.add(site, &second).await;
        nodes
    }

    async fn add(&mut self, site: &Site<'_>, addresses: &BTreeSet<String>) {
        let responses = join_all(addresses.iter().map(|address| describe(site, address))).await;
        self.all.extend(responses.into_iter().flatten());
    }

    pub(super) fn states(&self) -> impl Iterator<Item = &MemberState> {
        self.all.iter().filter_map(|node| node.state.as_ref())
    }

    pub(super) fn own(&self) -> Option<&NodeDescription> {
        self.all.iter().find(|node| node.peer_addr == self.own_addr)
    }

    /// The nodes on other machines that belong to a cluster. One that responds at two addresses is listed twice.
    pub(super) fn others(&self) -> impl Iterator<Item = &NodeDescription> {
        let own_name = self.own().map(|own| &own.name);
        self.all.iter().filter(move |node| node.cluster.is_some() && Some(&node.name) != own_name)
    }

    pub(super) fn of(&self, cluster: ClusterId) -> impl Iterator<Item = &NodeDescription> {
        self.all.iter().filter(move |node| node.cluster == Some(cluster))
    }

    /// Whether the cluster serves, or a majority of its voters runs and can elect a leader.
    pub(super) fn has_quorum(&self, cluster: ClusterId) -> bool {
        self.of(cluster).any(serves) || self.has_majority(cluster, None)
    }

    /// Whether the running voters, and the `stopped` one, are a majority.
    fn has_majority(&self, cluster: ClusterId, stopped: Option<&str>) -> bool {
        let newest = self.of(cluster).filter_map(|node| node.state.as_ref()).max_by_key(|state| state.last_entry);
        let voters = || newest.iter().flat_map(|state| &state.members).filter(|member| member.votes);
        let counts = |name: &str| stopped == Some(name) || self.of(cluster).any(|node| node.name == name);
        voters().filter(|voter| counts(&voter.name)).count() > voters().count() / 2
    }

    pub(super) fn witnesses(&self) -> impl Iterator<Item = WitnessLocation> {
        self.states().filter_map(|state| state.witness.clone())
    }

    pub(super) fn highest_revision(&self) -> Revision {
        self.states().map(|state| state.revision).max().unwrap_or_default()
    }

    /// Refuses to recover `source` if another node runs a recovered cluster. The source's `parent` is no obstacle.
    pub(super) fn check_not_recovered(&self, source: ClusterId, parent: Option<ClusterId>) -> Result<(), Error> {
        let is_recovered =
            |node: &&NodeDescription| node.parent.is_some() && node.cluster != Some(source) && node.cluster != parent;
        let Some(node) = self.others().find(is_recovered) else { return Ok(()) };
        Err(Error::refused(format!(
            "{} already runs the recovered cluster {}; nothing was changed. To recover once more instead, first stop \
             that cluster's members. To join it, run: quorate node rejoin",
            node.name,
            node.cluster.unwrap_or_default()
        )))
    }

    /// Refuses to recover the newest state of a cluster that has, or may have, its quorum.
    pub(super) fn check_quorum_lost(&self, cluster: ClusterId) -> Result<(), Error> {
        if self.has_quorum(cluster) {
            return Err(Error::refused(format!(
                "cluster {cluster} has not lost its quorum: {} run; nothing was changed. To return to an earlier time, \
                 give --to-time. If these members can't serve, see 'quorate doctor', or stop them first",
                names(self.of(cluster)).join(", ")
            )));
        }
        match self.others().find(|node| node.cluster == Some(cluster) && node.state.is_none()) {
            Some(node) => Err(Error::refused(format!(
                "{} runs cluster {cluster}, but is starting or has an older version, so the quorum may not be lost; \
                 nothing was changed. Wait for that node, or stop it",
                node.name
            ))),
            None => Ok(()),
        }
    }

    /// Refuses to recover a cluster that has its quorum again once the stopped, intact member `name` is started.
    pub(super) fn check_start_is_not_enough(&self, cluster: ClusterId, name: &str) -> Result<(), Error> {
        if !self.has_majority(cluster, Some(name)) {
            return Ok(());
        }
        Err(Error::refused(format!(
            "this node is stopped, and is a majority of cluster {cluster} together with {}; nothing was changed. Start \
             it. If it can't serve, stop those members, and run this command again",
            names(self.of(cluster)).join(", ")
        )))
    }

    /// Refuses a recovery that ends at `end` if a running member has later entries.
    pub(super) fn check_none_newer(&self, cluster: ClusterId, end: LogPosition) -> Result<(), Error> {
        let members = self.others().filter(|node| node.cluster == Some(cluster));
        let newest = members.filter_map(|node| Some((node.state.as_ref()?.last_entry?, &node.name))).max();
        match newest {
            Some((last, name)) if last > end => Err(Error::refused(format!(
                "{name} has newer data (last_log {last}, here {end}); nothing was changed. Run this command on {name}, or \
                 stop that node to go on without its data"
            ))),
            _ => Ok(()),
        }
    }
}

/// The distinct names, sorted.
pub(super) fn names<'a>(nodes: impl Iterator<Item = &'a NodeDescription>) -> Vec<String> {
    nodes.map(|node| node.name.clone()).collect::<BTreeSet<_>>().into_iter().collect()
}

#[cfg(test)]
pub(in crate::recovery) mod tests {
    use super::*;
    use crate::node::ListedMember;
    use crate::types::{LogIndex, NodeId, Term};

    pub(in crate::recovery) const fn id(cluster: u64) -> ClusterId {
        ClusterId::new(cluster)
    }

    fn entry(index: u64) -> LogPosition {
        LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) }
    }

    /// A running member of n1, n2 and n3. Cluster N is at revision N, and was recovered from cluster N - 1.
    pub(in crate::recovery::node) fn member(name: &str, cluster: u64, serves: bool) -> NodeDescription {
        let listed = |name: &str| ListedMember { name: name.into(), peer_addr: name.into(), votes: true };
        let state = MemberState {
            not_ready: (!serves).then(|| "no leader".into()),
            revision: Revision::new(cluster),
            last_entry: Some(entry(10)),
            members: ["n1", "n2", "n3"].map(listed).into(),
            ..MemberState::default()
        };
        NodeDescription {
            name: name.into(),
            peer_addr: name.into(),
            cluster: Some(id(cluster)),
            parent: (cluster > 1).then(|| id(cluster - 1)),
            state: Some(state),
            ..NodeDescription::default()
        }
    }

    /// As seen from n1.
    pub(in crate::recovery::node) fn nodes(all: &[NodeDescription]) -> Nodes {
        Nodes { all: all.to_vec(), own_addr: "n1".into() }
    }

    #[test]
    fn a_quorum_is_lost_only_if_no_member_serves_and_no_majority_runs() {
        let silent = NodeDescription { state: None, ..member("n2", 1, false) };
        for (running, refusal) in [
            (vec![], None),
            (vec![member("n1", 1, false)], None),
            (vec![member("n1", 1, false), member("n2", 2, true)], None),
            (vec![member("n2", 1, true)], Some("has not lost its quorum: n2 run")),
            (vec![member("n1", 1, false), member("n3", 1, false)], Some("has not lost its quorum: n1, n3 run")),
            (vec![silent], Some("n2 runs cluster 1, but is starting")),
        ] {
            match (nodes(&running).check_quorum_lost(id(1)), refusal) {
                (Ok(()), None) => {}
                (Err(error), Some(text)) if error.message.contains(text) => {}
                other => panic!("{other:?} with {running:?}"),
            }
        }
    }

    #[test]
    fn a_stopped_node_that_completes_a_majority_is_started_instead_of_recovered() {
        let check = |running: &[NodeDescription], name: &str| nodes(running).check_start_is_not_enough(id(1), name);
        assert!(check(&[member("n2", 1, false)], "n1").unwrap_err().message.contains("together with n2"));
        assert_eq!(check(&[member("n2", 1, false)], "removed"), Ok(()));
        assert_eq!(check(&[member("n2", 2, true)], "n1"), Ok(()));
        assert_eq!(check(&[], "n1"), Ok(()));
    }

    #[test]
    fn only_a_recovered_cluster_on_another_node_prevents_a_recovery() {
        let check = |running, source, parent: Option<u64>| {
            nodes(&[running]).check_not_recovered(id(source), parent.map(id)).is_ok()
        };
        assert!(!check(member("n2", 2, true), 1, None));
        assert!(!check(member("n2", 3, false), 1, None), "it may be electing a leader");
        assert!(check(member("n1", 2, true), 1, None), "this node's own recovery can be replaced");
        assert!(check(member("n2", 2, true), 2, Some(1)), "the source was recovered long ago");
        assert!(check(member("n2", 2, false), 3, Some(2)), "that member never rejoined");
    }

    #[test]
    fn a_survivor_with_later_entries_is_named() {
        let running = nodes(&[member("n1", 1, false), member("n2", 1, false)]);
        assert!(running.check_none_newer(id(1), entry(9)).unwrap_err().message.contains("Run this command on n2"));
        assert_eq!(running.check_none_newer(id(1), entry(10)), Ok(()));
        assert_eq!(running.check_none_newer(id(2), entry(9)), Ok(()));
    }
}
