//! The steps that every replacement of a cluster shares: ask the old members, apply the `rules`, and fence.
//!
//! A command checks before its confirmation, and concludes just before it swaps the new data in. Hours can pass in
//! between, and an archive names its members only once it is read, so the conclusion asks again.

use std::collections::BTreeSet;

use futures::future::join_all;

use super::error::Error;
use super::fence::{Fence, FencePlan, WitnessChoice};
use super::node::nodes::{self, Nodes};
use super::observer::Observer;
use super::rules::{Address, Choices, Findings, OldData, Purpose};
use super::warnings::warn_unfenced;
use crate::backup::store::target::Options;
use crate::net::names::{Names, Server, split_address};
use crate::node::{DeclarationParser, StoredMember};
use crate::raft::{RecoveredState, WitnessLocation};
use crate::transport::tcp::TcpTransport;
use crate::types::{ClusterId, Member, NodeId};

/// How this machine reaches the old members and the witness.
#[derive(Clone, Copy)]
pub(super) struct Surroundings<'a> {
    pub(super) transport: &'a TcpTransport,
    /// The peer addresses in the configuration.
    pub(super) peer_addrs: &'a [String],
    pub(super) parser: &'a DeclarationParser,
    pub(super) store_options: &'a Options,
    pub(super) observer: &'a dyn Observer,
}

/// What was done about the old cluster.
#[derive(Debug, Default)]
pub(crate) struct Conclusion {
    /// Its last witness.
    pub(crate) witness: Option<WitnessLocation>,
    pub(crate) has_fenced: bool,
    /// Whether the old members will not resume once they reach the new one.
    pub(crate) replaces_old_cluster: bool,
    pub(crate) old_cluster_serves: bool,
    pub(crate) is_copy: bool,
}

/// What one command has learned about the old cluster.
pub(super) struct Safeguards<'a> {
    choices: &'a Choices,
    surroundings: Surroundings<'a>,
    /// The new member's.
    peer_addr: String,
    addresses: BTreeSet<String>,
    /// The cluster of this machine's node, which may be a successor of the one that is recovered.
    own_cluster: Option<ClusterId>,
    pub(super) nodes: Nodes,
    address: Address,
    fence: Fence<'a>,
    has_checked_members: bool,
    /// Whether any survey has left a doubt that the quorum is lost.
    has_seen_quorum: bool,
}

impl<'a> Safeguards<'a> {
    pub(super) fn new(choices: &'a Choices, surroundings: Surroundings<'a>, peer_addr: &str) -> Self {
        Self {
            choices,
            surroundings,
            peer_addr: peer_addr.to_owned(),
            addresses: surroundings.peer_addrs.iter().cloned().collect(),
            own_cluster: None,
            nodes: Nodes::default(),
            address: Address::Foreign,
            fence: Fence::new(surroundings.parser, surroundings.store_options, surroundings.observer),
            has_checked_members: false,
            has_seen_quorum: false,
        }
    }

    /// For a command that stops this machine's node itself, so that the node may still respond at its address.
    pub(super) fn on_node(mut self, stored: Option<&StoredMember>) -> Self {
        self.nodes.own_addr.clone_from(&self.peer_addr);
        self.addresses.insert(self.peer_addr.clone());
        self.addresses.extend(stored.iter().flat_map(|stored| stored.peer_addrs.iter().cloned()));
        self.own_cluster = stored.map(|stored| stored.cluster);
        self
    }

    /// Asks the known addresses, those of `members`, and those that the responses list. A rehearsal asks none.
    pub(super) async fn ask(&mut self, members: &[(NodeId, Member, bool)]) {
        if self.choices.purpose == Purpose::Rehearsal {
            return;
        }
        let members = members.iter().map(|(_, member, _)| member).filter(|member| !member.is_witness());
        let mut known: Vec<_> = members.map(|member| (member.name.clone(), member.peer_addr.clone())).collect();
        self.addresses.extend(known.iter().map(|(_, address)| address.clone()));
        let own_addr = std::mem::take(&mut self.nodes.own_addr);
        self.nodes = Box::pin(Nodes::ask_at(self.surroundings.transport, own_addr, &self.addresses)).await;
        self.nodes.find_unidentified().await;
        self.own_cluster.into_iter().for_each(|cluster| self.add_witnesses_of(cluster));
        let listed = self.nodes.states().flat_map(|state| &state.members);
        known.extend(listed.map(|member| (member.name.clone(), member.peer_addr.clone())));
        self.address = match find_address(&known, &self.peer_addr).await {
            None => Address::Foreign,
            Some((_, address)) if self.nodes.is_taken(address) => Address::Taken,
            Some((name, _)) => Address::Vacant(name.clone()),
        };
    }

    pub(super) fn add_witness(&mut self, witness: Option<WitnessLocation>) {
        self.fence.add(witness);
    }

    /// An address may belong to an unrelated cluster by now, whose witness must stay.
    fn add_witnesses_of(&mut self, cluster: ClusterId) {
        self.fence.add(self.nodes.of(cluster).filter_map(|node| node.state.as_ref()?.witness.clone()));
    }

    /// Fails if the last survey or the data forbids the recovery.
    pub(super) fn check(&mut self, data: &OldData) -> Result<(), Error> {
        self.has_checked_members |= !data.members.is_empty() || self.choices.purpose == Purpose::Replacement;
        self.decide(data, false)
    }

    /// Asks again, and checks. Meanwhile the old members may have returned, or another node may have been recovered.
    pub(super) async fn check_again(&mut self, data: &OldData) -> Result<(), Error> {
        self.ask(&data.members).await;
        self.decide(data, self.has_checked_members)
    }

    fn decide(&mut self, data: &OldData, is_recheck: bool) -> Result<(), Error> {
        self.add_witnesses_of(data.cluster);
        self.has_seen_quorum |= self.findings(data, is_recheck).may_have_quorum();
        self.findings(data, is_recheck).check()
    }

    fn findings<'f>(&'f self, data: &'f OldData, is_recheck: bool) -> Findings<'f> {
        let Self { choices, nodes, address, fence, .. } = self;
        Findings { choices, data, nodes, address, witness: fence.first(), is_recheck }
    }

    /// Whether the result is only a copy beside the cluster.
    pub(super) fn is_copy(&self, data: &OldData) -> bool {
        self.findings(data, false).is_copy()
    }

    /// As [`Fence::plan`].
    pub(super) async fn plan_fence(&self, is_continued: bool) -> Result<FencePlan, Error> {
        self.fence.plan(self.choices.witness, is_continued).await
    }

    /// Checks once more, with the members and the witness of the built `state`. Then fences, so that the new cluster
    /// never exists beside a witness that still votes, and records the result in the state.
    pub(super) async fn conclude(&mut self, data: OldData, state: &mut RecoveredState) -> Result<Conclusion, Error> {
        let data = OldData { members: state.members(), startable: None, ..data };
        let built = state.witness();
        self.fence.add(built.clone());
        Box::pin(self.check_again(&data)).await?;
        let findings = self.findings(&data, true);
        let is_copy = findings.is_copy();
        state.is_copy = is_copy;
        state.replaces_parent = findings.takes_place() && !self.has_seen_quorum;
        let witness = self.fence.last(built, data.is_earlier_point);
        let fences = self.choices.witness == WitnessChoice::Fence;
        let has_fenced = fences && witness.is_some();
        if fences {
            Box::pin(self.fence.fence(witness.as_ref())).await?;
        } else if !is_copy {
            witness.iter().for_each(|witness| warn_unfenced(witness, self.surroundings.observer));
        }
        state.record.witness.clone_from(&witness);
        Ok(Conclusion {
            witness,
            has_fenced,
            replaces_old_cluster: state.replaces_parent,
            old_cluster_serves: self.nodes.others().any(nodes::serves),
            is_copy,
        })
    }
}

/// The name and address of the member at `peer_addr`, which may be spelled differently.
async fn find_address<'k>(known: &'k [(String, String)], peer_addr: &str) -> Option<&'k (String, String)> {
    if let Some(same) = known.iter().find(|(_, address)| address == peer_addr) {
        return Some(same);
    }
    let (host, port) = split_address(peer_addr).ok()?;
    let resolve = async |host: &str| Names::system().resolve(host, Server::Unverified).await.unwrap_or_default();
    let is_alias = async |address: &str| {
        let Some((other, _)) = split_address(address).ok().filter(|(_, other)| *other == port) else { return false };
        let (own, others) = futures::join!(resolve(host), resolve(other));
        own.iter().any(|ip| others.contains(ip))
    };
    let found = join_all(known.iter().map(|(_, address)| is_alias(address))).await;
    known.iter().zip(found).find_map(|(member, is_alias)| is_alias.then_some(member))
}
