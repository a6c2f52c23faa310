//! The membership state that one node holds, and the background tasks that maintain it.

use std::sync::{Arc, OnceLock};

use super::own_entry::follow_own_entry;
use super::reconciler::reconcile;
use super::removal::{Removal, watch_removal};
use super::{MemberPolicy, Membership};
use crate::node::cluster::leader_transfer::Transfers;
use crate::node::lifecycle::bootstrap::LocalIdentity;
use crate::node::tasks::Tasks;

/// This node's part in the membership.
#[derive(Default)]
pub(in crate::node) struct LocalMembership {
    /// Set once Raft runs.
    running: OnceLock<Membership>,
    removal: Removal,
}

impl LocalMembership {
    /// Creates the handler of membership changes, once Raft runs.
    pub(in crate::node) fn open(&self, transfers: Transfers) -> &Membership {
        self.running.get_or_init(|| Membership::new(transfers))
    }

    /// The handler of membership changes; `None` before [`Self::open`].
    pub(in crate::node) fn get(&self) -> Option<&Membership> {
        self.running.get()
    }

    /// Holds the reason once this node knows that it was removed.
    pub(in crate::node) fn removal(&self) -> &Removal {
        &self.removal
    }

    /// Spawns the leader's reconciler, the update of this node's files, and the detection of its removal. Call after [`Self::open`].
    pub(in crate::node) fn spawn_tasks(&self, tasks: &Tasks, policy: &MemberPolicy, local: &Arc<LocalIdentity>) {
        let Some(membership) = self.get() else { return };
        let (cluster, stopping) = (membership.transfers.cluster, tasks.stopping());
        tasks.spawn(reconcile(membership.clone(), policy.clone(), stopping.clone()));
        tasks.spawn(follow_own_entry(cluster, membership.raft().clone(), local.clone(), stopping.clone()));
        tasks.spawn(watch_removal(membership.clone(), local.member().clone(), self.removal.clone(), stopping.clone()));
    }
}
