//! The task that looks for other clusters at the addresses of configured members, and keeps the lineage current.
//!
//! A member that names this cluster in its probe replies is not asked, so a healthy cluster has no extra traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use super::probes::Prober;
use super::profile::{Claim, Introduction};
use super::split_guard::OtherCluster;
use crate::node::context::Context;
use crate::node::datadir::lineage::{Lineage, Phase};
use crate::node::lifecycle::bootstrap::{Request, Response, ask_with_profile};
use crate::raft::RaftNode;
use crate::types::NodeId;
use crate::types::limits::FIRST_IDS;

const INTERVAL: Duration = Duration::from_secs(1);

/// A cluster of several members asks only in one of this many rounds. Its configuration may list machines that are gone.
const ROUNDS_PER_SURVEY: u64 = 5;

/// The dependencies of the task.
#[derive(Clone)]
pub(in crate::node) struct Neighbours {
    pub(in crate::node) context: Arc<Context>,
    pub(in crate::node) prober: Arc<Prober>,
    /// The peer addresses in `--peers`, `--initial-cluster` or `--join`.
    pub(in crate::node) configured: Vec<String>,
}

impl Neighbours {
    /// Lets a restored node look for its siblings. Each listens before it asks, so one of any two finds the other.
    pub(in crate::node) async fn check_before_serving(&self) {
        let lineage = self.context.local.directory().lineage();
        if lineage.parent.is_some() && lineage.phase == Phase::New {
            self.survey(self.configured.iter().cloned().collect(), &BTreeMap::new()).await;
        }
    }

    pub(in crate::node) async fn run(self, raft: RaftNode) {
        let mine = self.context.local.profile();
        if mine.settings.token.is_some() && mine.settings.token != mine.token() {
            tracing::warn!(
                "--initial-cluster-token differs from the token that the cluster recorded at its first start; correct \
                 it, or this node can't rejoin through --initial-cluster if it loses its data"
            );
        }
        for round in 0..u64::MAX {
            self.context.split_guard.save(|saved| self.current_lineage(&raft, saved)).await;
            tokio::time::sleep(INTERVAL).await;
            let claims = self.claims(&raft);
            if raft.roster().members.len() == 1 || round.is_multiple_of(ROUNDS_PER_SURVEY) || !claims.is_empty() {
                self.survey(self.unconfirmed_addresses(&raft), &claims).await;
            }
        }
    }

    /// The names of the members at whose addresses another cluster has replied, if this cluster serves.
    fn claims(&self, raft: &RaftNode) -> BTreeMap<String, String> {
        let serves = self.context.split_guard.resumption.is_confirmed() && self.context.leader().is_some();
        let profiles = self.prober.profiles();
        let is_taken = |id: &NodeId| {
            profiles.get(id).and_then(|profile| profile.cluster).is_some_and(|id| id != self.context.cluster_id())
        };
        let taken = raft.roster().members.into_iter().filter(|(id, _)| serves && is_taken(id));
        taken.map(|(_, member)| (member.peer_addr, member.name)).collect()
    }

    /// A member that joined later learns the origin from the others. As in etcd, its own token does not count.
    fn current_lineage(&self, raft: &RaftNode, saved: Lineage) -> Lineage {
        let mut current = Lineage { phase: self.context.split_guard.phase(raft), ..saved };
        let mine = self.context.local.profile();
        for profile in self.prober.profiles().values().filter(|profile| profile.cluster == mine.cluster) {
            current.parent = current.parent.or(profile.lineage.parent);
            current.parent_end = current.parent_end.or(profile.lineage.parent_end);
            current.parent_revision = current.parent_revision.or(profile.lineage.parent_revision);
            if profile.lineage.replaced_earlier[0].is_some() {
                current.replaced_earlier = profile.lineage.replaced_earlier;
            }
            current.replaces_parent |= profile.lineage.replaces_parent;
            current.is_copy |= profile.lineage.is_copy;
            current.token = current.token.or(profile.lineage.token);
            if profile.lineage.phase == Phase::Established {
                current.phase = Phase::Established;
            }
        }
        if raft.id().get() <= FIRST_IDS || saved.phase == Phase::New {
            current.token = current.token.or(mine.settings.token);
        }
        current
    }

    /// The configured addresses that are no member's, and those of members that replied without this cluster's id.
    fn unconfirmed_addresses(&self, raft: &RaftNode) -> BTreeSet<String> {
        let mut addresses: BTreeSet<String> = self.configured.iter().cloned().collect();
        let profiles = self.prober.profiles();
        for (id, member) in raft.roster().members {
            if profiles.get(&id).is_some_and(|profile| profile.cluster != Some(self.context.cluster_id())) {
                addresses.insert(member.peer_addr);
            } else {
                addresses.remove(&member.peer_addr);
            }
        }
        addresses
    }

    async fn survey(&self, addresses: BTreeSet<String>, claims: &BTreeMap<String, String>) {
        let transport = &*self.context.transport;
        let mine = Introduction {
            peer_addr: self.context.member.peer_addr.clone(),
            cluster: self.context.cluster_id(),
            lineage: self.context.local.directory().lineage(),
            claim: None,
        };
        let mut calls = Vec::new();
        for address in &addresses {
            let claim = claims.get(address).map(|name| Claim { name: name.clone(), peer_addr: address.clone() });
            let mine = Introduction { claim, ..mine.clone() };
            calls.push(async move { ask_with_profile(transport, address, &Request::Probe, Some(&mine)).await });
        }
        let replies = join_all(calls).await;
        let before = self.context.split_guard.others();
        let mut others = BTreeMap::new();
        for (address, reply) in addresses.into_iter().zip(replies) {
            let other = match reply {
                Ok((response, profile)) => {
                    let cluster = match response {
                        Response::Identified { identity, .. } => Some(identity.cluster),
                        _ => profile.cluster,
                    };
                    cluster.filter(|id| *id != mine.cluster).map(|id| OtherCluster { id, lineage: profile.lineage })
                }
                // A partition must not release both siblings.
                Err(_) => before
                    .get(&address)
                    .copied()
                    .filter(|other| other.lineage.is_sibling_of(&mine.lineage) && !self.context.is_established()),
            };
            others.extend(other.map(|other| (address, other)));
        }
        self.context.split_guard.set_others(others);
    }
}
