//! The operator's request to bootstrap a cluster of nodes that have `peers`.
//!
//! To a node, its first start looks like the loss of all disks. So it bootstraps only on this request, and only if it
//! finds no cluster at a known address and none in an archive. Every initial member gets the request, makes these checks,
//! and stores the list of members. `search` then bootstraps with that list, also after a restart.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::archive_check;
use super::discovery::{self, Neighbourhood, OtherBootstrap};
use crate::clock::{self, Instant};
use crate::host;
use crate::node::archiving::ArchiveConfig;
use crate::node::context::Context;
use crate::node::lifecycle::bootstrap::FirstMembers;
use crate::node::membership::MemberError;
use crate::types::Member;

/// The operator's request.
#[derive(Debug)]
pub(crate) struct NewBootstrap {
    pub(crate) members: FirstMembers,
    /// Whether to bootstrap although an archive holds a cluster, or can't be read.
    pub(crate) ignores_archive: bool,
    /// Whether to bootstrap although a silent node may bootstrap another cluster.
    pub(crate) ignores_silent_peers: bool,
}

/// Whether a node waits for the operator's request, or carries it out.
#[derive(Debug)]
pub(crate) struct BootstrapStatus {
    /// The name and addresses that the node was started with.
    pub(crate) member: Member,
    /// Whether it has `peers`, and belongs to no cluster whose bootstrap is complete.
    pub(crate) is_waiting: bool,
    /// The initial members of the request that it has accepted; empty without one.
    pub(crate) members: FirstMembers,
    /// What it waits for.
    pub(crate) reason: Option<String>,
}

/// Checks and stores the operator's request.
pub(in crate::node) struct OperatorBootstrap {
    context: Arc<Context>,
    archive: ArchiveConfig,
}

impl OperatorBootstrap {
    pub(in crate::node) fn new(context: Arc<Context>, archive: ArchiveConfig) -> Self {
        Self { context, archive }
    }

    pub(in crate::node) fn status(&self) -> BootstrapStatus {
        let local = &self.context.local;
        let is_waiting = local.awaits_bootstrap();
        BootstrapStatus {
            member: self.context.member.clone(),
            is_waiting,
            members: local.requested_members().unwrap_or_default(),
            reason: self.context.search.status.lock().clone().filter(|_| is_waiting),
        }
    }

    /// Returns once the request is on disk. Repeating it changes nothing.
    pub(in crate::node) async fn request(&self, request: NewBootstrap, deadline: Instant) -> Result<(), MemberError> {
        let NewBootstrap { members, ignores_archive, ignores_silent_peers } = request;
        let local = self.context.local.clone();
        let me = &self.context.member;
        if !local.awaits_bootstrap() {
            return Err(conflict(&format!("{} belongs to a cluster, is rejoining one, or has no --peers", me.name)));
        }
        if members.get(&me.name) != Some(&me.peer_addr) {
            return Err(conflict(&format!("the members must include this node as {} at {}", me.name, me.peer_addr)));
        }
        if local.requested_members().as_ref() == Some(&members) {
            return Ok(());
        }
        let mut given = self.context.search.settings.peers.clone();
        given.extend(members.values().cloned());
        given.extend(discovery::last_addresses(&self.context));
        let addresses = discovery::with_callers(&self.context, &given);
        let neighbours = discovery::ask_all(&self.context, addresses).await;
        check_neighbours(&me.name, &neighbours, &members)?;
        // They may only be starting, so the client retries.
        let silent = discovery::missing_responses(&neighbours, &members, &self.context.search.callers());
        if let Some(silent) = silent.filter(|_| !ignores_silent_peers) {
            return Err(MemberError::NotReady(format!(
                "a peer of {} does not respond, and may bootstrap another cluster: {silent}. Make it reachable. If \
                 that node is gone, add --ignore-silent-peers",
                me.name
            )));
        }
        if !ignores_archive {
            self.check_archives(deadline).await?;
        }
        tracing::info!(?members, ignores_archive, "the operator has requested the bootstrap of a new cluster");
        self.context.search.ignores_silent_peers.store(ignores_silent_peers, Ordering::Relaxed);
        let stored = host::blocking(move || local.request_bootstrap(members)).await;
        stored.map_err(|error| MemberError::Unknown(error.to_string()))?.map_err(|why| conflict(&why))
    }

    async fn check_archives(&self, deadline: Instant) -> Result<(), MemberError> {
        // The refusal must reach the client before its own deadline.
        let now = clock::now();
        let until = now + archive_check::TIMEOUT_MAX.min(deadline.saturating_duration_since(now) * 3 / 4);
        archive_check::check(&self.archive, &self.context.member.name, until).await.map_err(|found| {
            MemberError::Conflict(format!(
                "{found}; nothing was changed. If a cluster has lost its data, run 'quorate node recover' on one node. \
                 To bootstrap a new, empty cluster anyway, add --ignore-archive"
            ))
        })
    }
}

fn conflict(why: &str) -> MemberError {
    MemberError::Conflict(format!("{why}; nothing was changed"))
}

/// Fails if a cluster exists, or if a node that is not among the `members` takes part in a bootstrap.
fn check_neighbours(me: &str, neighbours: &Neighbourhood, members: &FirstMembers) -> Result<(), MemberError> {
    let clusters = discovery::clusters(neighbours);
    if discovery::has_member(neighbours) {
        return Err(MemberError::Conflict(format!(
            "{me} has found {}, so it bootstraps no other cluster; nothing was changed. If that cluster has lost its \
             quorum for good, run 'quorate node recover' on one of its members",
            discovery::describe(&clusters)
        )));
    }
    // It may be an initial member that has restarted during this bootstrap.
    if !clusters.is_empty() {
        return Err(MemberError::NotReady(format!("a node of {} is starting", discovery::describe(&clusters))));
    }
    discovery::other_bootstrap(neighbours, members).map_or(Ok(()), |OtherBootstrap { name, address, .. }| {
        Err(conflict(&format!(
            "{name} at {address} takes part in another bootstrap, and this node joins that cluster once it runs. If \
             that bootstrap was cancelled, add {name} to the endpoints"
        )))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::peer_call::Recipient;
    use crate::node::startup::discovery::Neighbour;
    use crate::types::{ClusterId, NodeId};

    fn bootstrapping(name: &str) -> Neighbour {
        Neighbour::Bootstrapping { name: name.into(), has_id: false }
    }

    #[test]
    fn only_a_cluster_or_the_bootstrap_of_other_nodes_prevents_a_bootstrap() {
        let members = FirstMembers::from([("n1".into(), "h:1".into()), ("n2".into(), "h:2".into())]);
        let check = |neighbour| check_neighbours("n1", &Neighbourhood::from([("h:9".into(), neighbour)]), &members);
        for harmless in [Neighbour::Waiting, Neighbour::Silent("gone".into()), bootstrapping("n2")] {
            assert_eq!(check(harmless), Ok(()));
        }
        let cluster = ClusterId::new(7);
        let found = check(Neighbour::Member(Recipient { cluster, to: NodeId::new(1) }));
        assert!(matches!(found, Err(MemberError::Conflict(why)) if why.contains("cluster 7 at h:9")));
        assert!(matches!(check(Neighbour::Starting(cluster)), Err(MemberError::NotReady(_))));
        assert!(matches!(check(bootstrapping("n3")), Err(MemberError::Conflict(_))));
    }
}
