//! Looks for a node's cluster without a time limit, and joins it. A node does that if it has `peers` and no identity,
//! or if the operator has requested that it joins a certain cluster.
//!
//! The node never chooses between two clusters, and never bootstraps by itself. No refusal ends the search, because the
//! cluster may be recovered meanwhile.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::FirstMembership;
use super::discovery::{self, Neighbour, Neighbourhood, OtherBootstrap};
use crate::clock::{self, Instant};
use crate::node::context::Context;
use crate::node::datadir::last_members::LastMembers;
use crate::node::datadir::requests::JoinRequest;
use crate::node::datadir::swap;
use crate::node::lifecycle::bootstrap::{FirstMembers, try_bootstrap};
use crate::node::lifecycle::config::{NodeConfig, Origin};
use crate::node::membership::{self, Join};
use crate::types::{ClusterId, NodeId};

/// The pause between two rounds.
const PAUSE: Duration = Duration::from_millis(300);

/// The log repeats a status after the longer time, and reports a new one no sooner than after the shorter.
const LOG_INTERVAL_MIN: Duration = Duration::from_secs(2);
const LOG_INTERVAL_MAX: Duration = Duration::from_secs(60);

const NO_CLUSTER: &str = "it has no data, and no cluster responds at the addresses that it knows. For a new cluster, run \
    'quorate auth enable --setup-secret-file FILE'. If all members have lost their data, run 'quorate node recover' on \
    one node";

/// One search for a cluster.
pub(super) struct Search {
    context: Arc<Context>,
    /// The addresses from the settings, the last membership and the operator's request.
    given: Vec<String>,
    /// The only cluster that the node may join, if there is one.
    wanted: Option<ClusterId>,
    /// The role for a node whose name the cluster does not know.
    votes: bool,
    replaces: Option<String>,
    /// The number of join attempts, each of which asks the next member.
    attempts: usize,
    /// The cluster of the last attempt.
    asked: Option<ClusterId>,
    /// The status that was logged last, and when.
    logged: Option<(String, Instant)>,
}

impl Search {
    pub(super) fn new(context: Arc<Context>, config: &NodeConfig, request: Option<JoinRequest>) -> Self {
        let settings = &context.search.settings;
        let (votes, replaces) = match &config.origin {
            Origin::Join(join) => (join.votes, join.replaces.clone()),
            Origin::Directory | Origin::FirstMembers(_) => (!settings.is_learner, settings.replaces.clone()),
        };
        let replaces = replaces.filter(|_| !has_been_member(context.local.directory().path()));
        let wanted = request.as_ref().map(|request| request.cluster);
        let mut given = config.addresses_of_others(&settings.peers);
        given.extend(discovery::last_addresses(&context));
        given.extend(request.into_iter().flat_map(|request| request.addresses));
        Self { context, given, wanted, votes, replaces, attempts: 0, asked: None, logged: None }
    }

    pub(super) fn addresses(&self) -> BTreeSet<String> {
        discovery::with_callers(&self.context, &self.given)
    }

    /// Returns once the node has an identity. The coordinator of a bootstrap gets the first membership.
    pub(super) async fn run(mut self) -> Option<FirstMembership> {
        let local = self.context.local.clone();
        self.set_status(Some("it is looking for its cluster".to_owned()));
        let mut first_membership = None;
        while local.identity().is_none() {
            match self.round().await {
                Ok(members) => first_membership = members,
                Err(status) if local.identity().is_none() => {
                    self.report(status);
                    local.await_identity(PAUSE).await;
                }
                Err(_) => {}
            }
        }
        self.set_status(None);
        if let Some(identity) = local.identity() {
            tracing::info!(cluster = identity.cluster.get(), id = identity.id.get(), "identity assigned");
        }
        first_membership
    }

    /// Completes a bootstrap whose coordinator has restarted with its identity.
    pub(super) async fn resume_bootstrap(mut self, members: &FirstMembers) -> Option<FirstMembership> {
        loop {
            match self.coordinate(members).await {
                Ok(first_membership) => {
                    self.set_status(None);
                    return first_membership;
                }
                Err(status) => self.report(status),
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Asks the wanted cluster once more to add this node, which has an id in it already.
    pub(super) async fn ask_again(&mut self) -> Result<(), String> {
        let neighbours = discovery::ask_all(&self.context, self.addresses()).await;
        let (cluster, members) = choose(&neighbours, self.wanted)?;
        self.join(cluster, members).await
    }

    /// Asks all addresses, and acts on their responses. The error is what the node waits for.
    async fn round(&mut self) -> Result<Option<FirstMembership>, String> {
        let local = self.context.local.clone();
        let requested = local.requested_members();
        let mut addresses = self.addresses();
        addresses.extend(requested.clone().unwrap_or_default().into_values());
        addresses.remove(&self.context.member.peer_addr);
        let neighbours = discovery::ask_all(&self.context, addresses).await;
        if let Some(members) = requested {
            if !discovery::has_member(&neighbours) {
                return self.continue_bootstrap(&members, &neighbours).await;
            }
            // The bootstrap is complete, or another cluster has appeared.
            local.end_bootstrap();
        }
        let (cluster, members) = choose(&neighbours, self.wanted)?;
        if local.identity().is_some() {
            return Ok(None);
        }
        if self.asked.replace(cluster) != Some(cluster) {
            tracing::info!(cluster = cluster.get(), addresses = members.join(","), "asking to join the cluster");
            self.set_status(Some(format!("it is joining cluster {cluster}")));
        }
        self.join(cluster, members).await.map(|()| None)
    }

    async fn continue_bootstrap(
        &self,
        members: &FirstMembers,
        neighbours: &Neighbourhood,
    ) -> Result<Option<FirstMembership>, String> {
        let starting = discovery::clusters(neighbours);
        if !starting.is_empty() {
            return Err(waiting_to_bootstrap(&format!("{}, which is starting", discovery::describe(&starting))));
        }
        let may_ignore = self.context.search.ignores_silent_peers.load(Ordering::Relaxed);
        let callers = self.context.search.callers();
        if let Some(silent) = discovery::missing_responses(neighbours, members, &callers).filter(|_| !may_ignore) {
            // The command repeats its request, and then reports the refusal.
            self.context.local.withdraw_bootstrap(members);
            return Err(waiting_to_bootstrap(&format!("all peers to respond: {silent}")));
        }
        // This round began after the request was stored, so two bootstraps can't both miss the other.
        if let Some(OtherBootstrap { name, address, has_precedence }) = discovery::other_bootstrap(neighbours, members)
        {
            if has_precedence {
                tracing::warn!(other = name, address, "withdrawing the bootstrap in favour of another one");
                self.context.local.withdraw_bootstrap(members);
            }
            return Err(waiting_to_bootstrap(&format!("{name} at {address} to give up another bootstrap")));
        }
        match members.keys().next().filter(|coordinator| **coordinator != self.context.member.name) {
            Some(coordinator) => Err(waiting_to_bootstrap(&format!("{coordinator} to assign member ids"))),
            None => self.coordinate(members).await,
        }
    }

    async fn coordinate(&self, members: &FirstMembers) -> Result<Option<FirstMembership>, String> {
        let attempt = Box::pin(try_bootstrap(&self.context.local, &self.context.transport, members)).await;
        attempt.map(|outcome| outcome.members).map_err(|reason| waiting_to_bootstrap(&reason))
    }

    /// Asks one of the cluster's `members` to add this node.
    async fn join(&mut self, cluster: ClusterId, members: Vec<String>) -> Result<(), String> {
        let address = members[self.attempts % members.len()].clone();
        self.attempts += 1;
        let local = &self.context.local;
        let requests = requests(&local.member().name, members, self.votes, self.replaces.clone());
        let joined =
            Box::pin(membership::join_once(local, &*self.context.transport, cluster, &address, &requests)).await;
        joined.map_err(|why| {
            if local.refusal().is_some() {
                return why;
            }
            format!(
                "cluster {cluster} has not added it yet: {address}: {why}. If that cluster has lost its quorum for good, \
                 run 'quorate node recover' on one of its members"
            )
        })
    }

    fn set_status(&self, status: Option<String>) {
        *self.context.search.status.lock() = status;
    }

    fn report(&mut self, status: String) {
        let is_due = self.logged.as_ref().is_none_or(|(logged, at)| {
            at.elapsed() >= if *logged == status { LOG_INTERVAL_MAX } else { LOG_INTERVAL_MIN }
        });
        if is_due {
            let addresses = Vec::from_iter(self.addresses()).join(",");
            tracing::warn!(reason = status, addresses, "this node has not joined a cluster yet");
            self.logged = Some((status.clone(), clock::now()));
        }
        self.set_status(Some(status));
    }
}

/// Whether a directory shows that its node has been a member of any cluster. Its `replaces` is then used up.
fn has_been_member(dir: &Path) -> bool {
    LastMembers::read(dir).is_some_and(|last| last.me != NodeId::ZERO) || swap::has_old_contents(dir)
}

fn waiting_to_bootstrap(what: &str) -> String {
    format!(
        "the bootstrap of its cluster waits for {what}. If the command was interrupted, run 'quorate auth enable \
         --setup-secret-file FILE' again"
    )
}

/// The cluster to join, and the addresses of its running members. The error says why there is none.
fn choose(neighbours: &Neighbourhood, wanted: Option<ClusterId>) -> Result<(ClusterId, Vec<String>), String> {
    let mut clusters = discovery::clusters(neighbours);
    clusters.retain(|cluster, _| wanted.is_none_or(|wanted| wanted == *cluster));
    if clusters.len() > 1 {
        return Err(format!(
            "it has no data, and has found {}, so it joins none of them. Stop the nodes of the wrong cluster, or run \
             'quorate node rejoin' on each of them",
            discovery::describe(&clusters)
        ));
    }
    let Some((cluster, mut addresses)) = clusters.pop_first() else {
        let status = wanted.map_or(NO_CLUSTER.to_owned(), |cluster| {
            format!("it waits to join cluster {cluster}, of which no member responds; start a member of that cluster")
        });
        let silent = neighbours.values().filter_map(|neighbour| match neighbour {
            Neighbour::Silent(why) => Some(format!("; {why}")),
            _ => None,
        });
        return Err(silent.fold(status, |status, why| status + &why));
    };
    addresses.retain(|address| matches!(neighbours[address], Neighbour::Member(_)));
    if addresses.is_empty() {
        return Err(format!("it waits to join cluster {cluster}, whose members are starting"));
    }
    Ok((cluster, addresses))
}

/// The join requests to try, in order: for the role of the member with this name, as a replacement, and as a new member.
fn requests(name: &str, addresses: Vec<String>, votes: bool, replaces: Option<String>) -> Vec<Join> {
    let new = Join { addresses: addresses.clone(), votes, replaces: None };
    let replacing = replaces.filter(|old| old != name).map(|old| Join { replaces: Some(old), ..new.clone() });
    [Join::returning(addresses, name)].into_iter().chain(replacing).chain([new]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::peer_call::Recipient;

    fn member(cluster: u64) -> Neighbour {
        Neighbour::Member(Recipient { cluster: ClusterId::new(cluster), to: NodeId::new(1) })
    }

    fn chosen(neighbours: &[Neighbour], wanted: Option<u64>) -> Result<(u64, Vec<String>), String> {
        let neighbours = (1..).map(|port: u16| format!("h:{port}")).zip(neighbours.iter().cloned()).collect();
        choose(&neighbours, wanted.map(ClusterId::new)).map(|(cluster, addresses)| (cluster.get(), addresses))
    }

    #[test]
    fn a_node_joins_the_only_cluster_or_the_wanted_one_through_its_running_members() {
        let starting = Neighbour::Starting(ClusterId::new(7));
        let others =
            [Neighbour::Waiting, Neighbour::Bootstrapping { name: "n3".into(), has_id: false }, starting, member(7)];
        assert_eq!(chosen(&others, None), Ok((7, vec!["h:4".to_owned()])));
        assert_eq!(chosen(&[member(7), member(8)], Some(8)), Ok((8, vec!["h:2".to_owned()])));
    }

    #[test]
    fn a_node_that_joins_no_cluster_says_why() {
        let starting = Neighbour::Starting(ClusterId::new(8));
        for (neighbours, wanted, expected) in [
            (vec![Neighbour::Waiting], None, "'quorate auth enable --setup-secret-file FILE'"),
            (vec![Neighbour::Silent("can't reach h:1".into())], None, "on one node; can't reach h:1"),
            (vec![member(7), starting.clone()], None, "cluster 7 at h:1 and cluster 8 at h:2"),
            (vec![member(7)], Some(8), "cluster 8, of which no member responds"),
            (vec![starting], None, "whose members are starting"),
        ] {
            let reason = chosen(&neighbours, wanted).unwrap_err();
            assert!(reason.contains(expected), "{reason}");
        }
    }

    #[test]
    fn a_node_asks_for_its_old_role_then_for_a_replacement_then_as_a_new_member() {
        let asked = |replaces: Option<&str>| {
            let requests = requests("n4", Vec::new(), true, replaces.map(str::to_owned));
            requests.into_iter().map(|join| join.replaces.unwrap_or_default()).collect::<Vec<_>>()
        };
        assert_eq!(asked(Some("n2")), ["n4", "n2", ""]);
        assert_eq!(asked(Some("n4")), ["n4", ""]);
        assert_eq!(asked(None), ["n4", ""]);
    }
}
