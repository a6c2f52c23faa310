//! The nodes that respond at the addresses that this node knows.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use super::site::Site;
use crate::clock;
use crate::net::names::{Names, Server, split_address};
use crate::node::{self, MemberState, NodeDescription, StoredMember};
use crate::transport::tcp::TcpTransport;
use crate::types::{ClusterId, LogPosition, Revision};

/// A node that takes longer to start is treated like one that is stuck.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a connection may take, and how long it must then stay open, to show that a process listens.
const LISTENER_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) const POLL_PAUSE: Duration = Duration::from_millis(200);

/// The responses of all known addresses.
#[derive(Debug, Default)]
pub(in crate::recovery) struct Nodes {
    pub(in crate::recovery) all: Vec<NodeDescription>,
    /// The peer address of the node on this machine, if it may be running.
    pub(in crate::recovery) own_addr: String,
    /// The addresses that did not respond.
    silent: Vec<String>,
    /// Those of them at which a process listens: a member that hangs, or that needs a certificate.
    pub(in crate::recovery) unidentified: Vec<String>,
}

pub(super) async fn describe(transport: &TcpTransport, peer_addr: &str) -> Result<NodeDescription, String> {
    // Neither a slow name server nor a lost packet may make a running member look stopped.
    if let Ok((host, _)) = split_address(peer_addr) {
        let _ = Names::system().prepare(host, Server::Unverified).await;
    }
    let ask = || Box::pin(node::describe_node(transport, peer_addr));
    match ask().await {
        Ok(description) => Ok(description),
        Err(_) => ask().await,
    }
}

/// A proxy in front of a stopped node accepts a connection too, but closes it at once.
async fn has_listener(address: &str) -> bool {
    let Ok((host, port)) = split_address(address) else { return false };
    let connected = timeout(LISTENER_TIMEOUT, Names::system().connect(host, port, Server::Unverified)).await;
    let Ok(Ok(stream)) = connected else { return false };
    !matches!(timeout(LISTENER_TIMEOUT, stream.peek(&mut [0])).await, Ok(Ok(0) | Err(_)))
}

/// Gives a node on this machine that has only just started the time to report its state.
pub(super) async fn wait_while_starting(site: &Site<'_>) {
    let deadline = clock::now() + START_TIMEOUT;
    while node::is_directory_in_use(&site.data_dir) && clock::now() < deadline {
        if describe(&site.transport, &site.member.peer_addr).await.is_ok_and(|own| own.state.is_some()) {
            return;
        }
        tokio::time::sleep(POLL_PAUSE).await;
    }
}

pub(in crate::recovery) fn serves(node: &NodeDescription) -> bool {
    node.state.as_ref().is_some_and(|state| state.not_ready.is_none())
}

impl Nodes {
    /// Asks this node, the configured and the stored addresses, `more`, and then the members that the responses list.
    pub(super) async fn ask(site: &Site<'_>, stored: Option<&StoredMember>, more: Option<&str>) -> Self {
        let mut first: BTreeSet<String> = site.peer_addrs.iter().cloned().collect();
        first.extend(stored.iter().flat_map(|stored| stored.peer_addrs.iter().cloned()));
        first.extend(more.map(str::to_owned));
        first.insert(site.member.peer_addr.clone());
        Self::ask_at(&site.transport, site.member.peer_addr.clone(), &first).await
    }

    /// Asks the `first` addresses, and then the members that the responses list.
    pub(in crate::recovery) async fn ask_at(
        transport: &TcpTransport,
        own_addr: String,
        first: &BTreeSet<String>,
    ) -> Self {
        let mut nodes = Self { own_addr, ..Self::default() };
        nodes.add(transport, first).await;
        let listed = nodes.states().flat_map(|state| &state.members).map(|member| member.peer_addr.clone());
        let second: BTreeSet<String> = listed.filter(|address| !first.contains(address)).collect();
        nodes.add(transport, &second).await;
        nodes
    }

    async fn add(&mut self, transport: &TcpTransport, addresses: &BTreeSet<String>) {
        let responses = join_all(addresses.iter().map(|address| describe(transport, address))).await;
        for (address, response) in addresses.iter().zip(responses) {
            match response {
                Ok(node) => self.all.push(node),
                Err(_) => self.silent.push(address.clone()),
            }
        }
    }

    /// Finds out which of the silent addresses on other machines have a listener.
    pub(in crate::recovery) async fn find_unidentified(&mut self) {
        let others = || self.silent.iter().filter(|address| **address != self.own_addr);
        let listens = join_all(others().map(|address| has_listener(address))).await;
        self.unidentified = others().zip(listens).filter(|(_, listens)| *listens).map(|(at, _)| at.clone()).collect();
    }

    /// Whether a member runs at an address. An unidentified process counts only if this machine can't identify any.
    pub(in crate::recovery) fn is_taken(&self, address: &str) -> bool {
        self.all.iter().any(|node| node.peer_addr == address && node.cluster.is_some())
            || (self.all.is_empty() && self.unidentified.iter().any(|other| other == address))
    }

    pub(in crate::recovery) fn states(&self) -> impl Iterator<Item = &MemberState> {
        self.all.iter().filter_map(|node| node.state.as_ref())
    }

    pub(super) fn own(&self) -> Option<&NodeDescription> {
        self.all.iter().find(|node| node.peer_addr == self.own_addr)
    }

    /// The nodes on other machines that belong to a cluster. One that responds at two addresses is listed twice.
    pub(in crate::recovery) fn others(&self) -> impl Iterator<Item = &NodeDescription> {
        let own_name = self.own().map(|own| &own.name);
        self.all.iter().filter(move |node| node.cluster.is_some() && Some(&node.name) != own_name)
    }

    pub(in crate::recovery) fn of(&self, cluster: ClusterId) -> impl Iterator<Item = &NodeDescription> {
        self.all.iter().filter(move |node| node.cluster == Some(cluster))
    }

    /// Whether the cluster serves, or a majority of its voters runs and can elect a leader.
    pub(in crate::recovery) fn has_quorum(&self, cluster: ClusterId) -> bool {
        self.of(cluster).any(serves) || self.has_majority(cluster, None)
    }

    /// Whether the running voters, and the `stopped` one, are a majority.
    pub(in crate::recovery) fn has_majority(&self, cluster: ClusterId, stopped: Option<&str>) -> bool {
        let newest = self.of(cluster).filter_map(|node| node.state.as_ref()).max_by_key(|state| state.last_entry);
        let voters = || newest.iter().flat_map(|state| &state.members).filter(|member| member.votes);
        let counts = |name: &str| stopped == Some(name) || self.of(cluster).any(|node| node.name == name);
        voters().filter(|voter| counts(&voter.name)).count() > voters().count() / 2
    }

    pub(super) fn highest_revision(&self) -> Revision {
        self.states().map(|state| state.revision).max().unwrap_or_default()
    }

    /// The last entry and the name of the member on another machine whose log reaches furthest beyond `end`.
    pub(in crate::recovery) fn newer_than(&self, cluster: ClusterId, end: LogPosition) -> Option<(LogPosition, &str)> {
        let members = self.others().filter(|node| node.cluster == Some(cluster));
        let newest = members.filter_map(|node| Some((node.state.as_ref()?.last_entry?, node.name.as_str()))).max();
        newest.filter(|(last, _)| *last > end)
    }
}

/// The distinct names, sorted.
pub(in crate::recovery) fn names<'a>(nodes: impl Iterator<Item = &'a NodeDescription>) -> Vec<String> {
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

    pub(in crate::recovery) fn entry(index: u64) -> LogPosition {
        LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) }
    }

    /// A running member of n1, n2 and n3. Cluster N is at revision N, and was recovered from cluster N - 1.
    pub(in crate::recovery) fn member(name: &str, cluster: u64, serves: bool) -> NodeDescription {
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
    pub(in crate::recovery) fn nodes(all: &[NodeDescription]) -> Nodes {
        Nodes { all: all.to_vec(), own_addr: "n1".into(), ..Nodes::default() }
    }
}
