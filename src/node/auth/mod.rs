//! Authentication state on this node: users, whether authentication is enabled, and recovery of admin access.
//!
//! Requests are authenticated and authorized in `service` and `state`.

pub(crate) mod admin_recovery;
mod status;
mod users;

use std::sync::Arc;

use super::cluster::probes::Prober;
use super::context::Context;
use crate::clock::Instant;
use crate::latest_value;

/// Reads and changes users, and tracks whether authentication is enabled.
pub(super) struct AuthState {
    context: Arc<Context>,
    prober: Arc<Prober>,
    /// Whether the node has caught up since it started, or has found that no quorum is there to catch up with.
    confirmed: latest_value::Sender<bool>,
}

impl AuthState {
    pub(super) fn new(context: Arc<Context>, prober: Arc<Prober>) -> Self {
        Self { context, prober, confirmed: latest_value::Sender::new(false) }
    }

    /// See [`Node::members_that_would_lock_out`](super::Node::members_that_would_lock_out).
    pub(super) async fn members_that_would_lock_out(&self, deadline: Instant) -> Vec<String> {
        let Some(raft) = self.context.started() else { return Vec::new() };
        // Fresh replies, because the operator may just have restarted the members with the setting.
        let replies = self.prober.probe_all(raft, Some(deadline)).await;
        let mut profiles = self.prober.profiles();
        profiles.retain(|id, _| replies.contains_key(id));
        profiles.insert(raft.id(), self.context.local.profile());
        let undecided = profiles.into_iter().filter(|(_, profile)| profile.settings.security.is_undecided());
        undecided.map(|(id, _)| self.context.find_member(id).name).collect()
    }
}
