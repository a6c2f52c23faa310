//! Authentication state on this node: users, whether authentication is enabled, and recovery of admin access.
//!
//! Requests are authenticated and authorized in `service` and `state`.
//!
//! A node never assumes that authentication is disabled. The status is unknown at startup, until the node has caught up
//! or found that no quorum is reachable. It is also unknown while an unapplied log entry enables authentication. While
//! authentication is enabled the node catches up regularly, so that the age of its permissions is known.

pub(crate) mod admin_recovery;
mod users;

use std::sync::Arc;
use std::time::Duration;

use super::cluster::probes::Prober;
use super::context::Context;
use crate::clock::{self, Instant};
use crate::host::tasks::Task;
use crate::latest_value;
use crate::node::request::{ReadError, UNLOADED};
use crate::raft::{BarrierError, RaftNode};

/// Reads and changes users, and tracks whether authentication is enabled.
pub(crate) struct AuthState {
    context: Arc<Context>,
    prober: Arc<Prober>,
    /// Whether the node has caught up since it started, or has found that no quorum is there to catch up with.
    confirmed: latest_value::Sender<bool>,
}

impl AuthState {
    pub(super) fn new(context: Arc<Context>, prober: Arc<Prober>) -> Self {
        Self { context, prober, confirmed: latest_value::Sender::new(false) }
    }

    /// The responding members that would refuse their clients without authentication, although no operator chose that.
    pub(crate) async fn members_that_would_lock_out(&self, deadline: Instant) -> Vec<String> {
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

/// How often the permissions are confirmed with the leader while authentication is enabled.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Pause after a failed attempt to catch up at the start.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A node refuses reads once no quorum has confirmed its permissions for this long.
const PERMISSIONS_AGE_MAX: Duration = Duration::from_secs(10);

/// With slow timers the limit is this many election timeouts instead, so that a failover does not end every watch.
const PERMISSIONS_AGE_ELECTIONS: u32 = 5;

/// What a node knows about authentication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AuthStatus {
    Enabled,
    Disabled,
    /// Requests for data are refused.
    Unknown(Uncertainty),
}

/// Why a node does not know whether authentication is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Uncertainty {
    /// It is starting, or was removed from the cluster.
    NotRunning,
    /// It has no disk space to load its state. That can last long, so it refuses monitoring requests too.
    Unloaded,
    /// It has not joined, or has not caught up since it started.
    CatchingUp,
    /// Its log enables authentication in an entry that it has not applied.
    BeingEnabled,
    /// Another member has applied an entry that enables authentication, and this node lacks that entry.
    EnabledElsewhere,
}

/// Whether the node is a member, and has applied the log up to the membership entry that lists it.
fn has_joined(raft: &RaftNode) -> bool {
    let roster = raft.committed_roster();
    roster.members.contains_key(&raft.id()) && raft.reader().applied().position >= roster.position
}

impl AuthState {
    /// Whether authentication is enabled. Cheap.
    fn auth_status(&self) -> AuthStatus {
        let Some(raft) = self.context.started() else { return AuthStatus::Unknown(Uncertainty::NotRunning) };
        if raft.integrity().is_unloaded() {
            return AuthStatus::Unknown(Uncertainty::Unloaded);
        }
        let applied = raft.reader().applied();
        if applied.users.auth_enabled() {
            AuthStatus::Enabled
        } else if raft.enables_auth_after(applied.position) {
            AuthStatus::Unknown(Uncertainty::BeingEnabled)
        } else if self.context.removal.get().is_some() {
            AuthStatus::Unknown(Uncertainty::NotRunning)
        } else if self.prober.reports_auth_after(applied.position) {
            AuthStatus::Unknown(Uncertainty::EnabledElsewhere)
        } else if self.is_auth_confirmed(raft) {
            AuthStatus::Disabled
        } else {
            AuthStatus::Unknown(Uncertainty::CatchingUp)
        }
    }

    /// Whether the node is starting, joining or removed, and has no sign that authentication is enabled.
    pub(crate) fn is_starting_or_removed(&self) -> bool {
        matches!(self.auth_status(), AuthStatus::Unknown(Uncertainty::NotRunning | Uncertainty::CatchingUp))
    }

    fn is_auth_confirmed(&self, raft: &RaftNode) -> bool {
        *self.confirmed.borrow() || raft.staleness().is_some()
    }

    /// Whether the node has caught up at least to the point where it became a member.
    pub(crate) fn has_member_state(&self) -> bool {
        let loaded = self.context.started().filter(|raft| !raft.integrity().is_unloaded());
        loaded.is_some_and(|raft| self.is_auth_confirmed(raft) || has_joined(raft))
    }

    /// Whether authentication is enabled. Waits until `deadline` at most if the node is about to find out.
    pub(crate) async fn auth_enabled(&self, deadline: Instant) -> Result<bool, ReadError> {
        let status = match self.auth_status() {
            AuthStatus::Unknown(Uncertainty::CatchingUp | Uncertainty::EnabledElsewhere) => {
                Box::pin(self.await_auth_status(deadline)).await
            }
            // The entry that enables authentication commits within a round trip, unless the quorum is lost.
            AuthStatus::Unknown(Uncertainty::BeingEnabled) => {
                Box::pin(self.await_auth_status(deadline.min(clock::now() + self.context.timers.election_max))).await
            }
            status => status,
        };
        match status {
            AuthStatus::Unknown(why) => Err(self.auth_unknown(why)),
            status => Ok(status == AuthStatus::Enabled),
        }
    }

    async fn await_auth_status(&self, deadline: Instant) -> AuthStatus {
        let Some(raft) = self.context.started() else { return self.auth_status() };
        let mut applied = raft.applied();
        let mut confirmed = self.confirmed.subscribe();
        while matches!(self.auth_status(), AuthStatus::Unknown(why) if why != Uncertainty::NotRunning) {
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(deadline) => break,
                Ok(()) = applied.changed() => {}
                Ok(()) = confirmed.changed() => {}
            }
        }
        self.auth_status()
    }

    fn auth_unknown(&self, why: Uncertainty) -> ReadError {
        match why {
            Uncertainty::NotRunning => {
                ReadError::NotReady(self.context.raft().err().unwrap_or_else(|| "it is starting".into()))
            }
            Uncertainty::Unloaded => ReadError::NotReady(UNLOADED.into()),
            Uncertainty::CatchingUp if self.context.leader().is_none() => ReadError::NoLeader,
            Uncertainty::CatchingUp => ReadError::NotReady(
                "it has not caught up with the leader, so it does not know whether authentication is enabled; try another node"
                    .into(),
            ),
            Uncertainty::EnabledElsewhere => ReadError::NotReady(
                "authentication is enabled, and it has not caught up with that yet; try another node".into(),
            ),
            Uncertainty::BeingEnabled => ReadError::NotReady(
                "its log enables authentication, and no quorum has confirmed that yet; try another node".into(),
            ),
        }
    }

    /// Refuses unless this node's permissions are recent enough to authorize a read that does not ask the leader.
    /// Cheap.
    pub(in crate::node) fn check_permissions_current(&self) -> Result<(), ReadError> {
        match self.auth_status() {
            AuthStatus::Disabled => Ok(()),
            AuthStatus::Unknown(why) => Err(self.auth_unknown(why)),
            AuthStatus::Enabled => {
                let age_max = PERMISSIONS_AGE_MAX.max(self.context.timers.election_max * PERMISSIONS_AGE_ELECTIONS);
                let age = self.context.started().and_then(RaftNode::staleness);
                if age.is_some_and(|age| age <= age_max) {
                    return Ok(());
                }
                Err(ReadError::NotReady(format!(
                    "no quorum has confirmed its permissions in the last {} s; try another node. If the quorum is lost, stop \
                     this node and copy its data directory to save the data",
                    age_max.as_secs()
                )))
            }
        }
    }

    /// As [`Self::check_permissions_current`], but first tries to catch up, for one election timeout at most.
    pub(crate) async fn confirm_permissions(&self, deadline: Instant) -> Result<(), ReadError> {
        if self.check_permissions_current().is_ok() {
            return Ok(());
        }
        let deadline = deadline.min(clock::now() + self.context.timers.election_max);
        if let Some(raft) = self.context.started() {
            let _ = Box::pin(raft.read_barrier(deadline)).await;
        }
        self.auth_enabled(deadline).await?;
        self.check_permissions_current()
    }

    /// Confirms the authentication status after the start, then keeps the permissions current until the node stops.
    pub(in crate::node) fn spawn_refresh(self: &Arc<Self>, raft: &RaftNode) {
        let work = Task::restarting("permissions", (Arc::clone(self), raft.clone()), |(auth, raft)| async move {
            let timeout = auth.context.timers.leader_silence();
            raft.integrity().loaded().await;
            loop {
                match raft.read_barrier(clock::now() + timeout).await {
                    Ok(()) => break,
                    // Stale reads must work without a quorum, so the local log then decides the authentication status.
                    Err(BarrierError::NoLeader | BarrierError::NoQuorum) if has_joined(&raft) => break,
                    // A leader need not wait for `apply`: its log has every committed entry.
                    Err(BarrierError::Lagging) if raft.leads() && raft.disk().is_checkpoint_waiting() => break,
                    Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
                }
            }
            auth.confirmed.send_replace(true);
            let mut users = raft.users().clone();
            while users.wait_for(crate::state::Users::auth_enabled).await.is_ok() {
                if raft.staleness().is_none_or(|age| age >= REFRESH_INTERVAL / 2) {
                    // If the barrier keeps failing, the permissions age until `check_permissions_current` refuses
                    // reads.
                    let _ = raft.read_barrier(clock::now() + timeout).await;
                }
                tokio::time::sleep(REFRESH_INTERVAL).await;
            }
        });
        self.context.tasks.spawn_until_stopped(work);
    }
}
