//! Reads and changes users, roles and tokens.
//!
//! Reads return the state that this node has applied. `service` authenticates and authorizes callers.

use crate::clock::{self, Instant};
use crate::latest_value;
use crate::node::Node;
use crate::node::kv::read::barrier_error;
use crate::node::request::{ReadError, UNLOADED, WriteError};
use crate::raft::RaftNode;
use crate::state::command::Operation;
use crate::state::{UserChange, Users};

impl Node {
    /// The users and roles that this node has applied; none while it starts.
    #[must_use]
    pub fn users(&self) -> Users {
        self.0.context.started().map_or_else(Users::default, |raft| raft.reader().applied().users.clone())
    }

    /// Whether authentication is enabled in the applied state. `false` while the node starts, so it must not decide
    /// access.
    pub(crate) fn is_auth_enabled_locally(&self) -> bool {
        self.0.context.started().is_some_and(|raft| raft.users().borrow().auth_enabled())
    }

    /// The users that requests are authorized against. Unlike [`Self::users`], refuses while the node starts.
    pub(crate) fn applied_users(&self) -> Result<Users, ReadError> {
        let raft = self.0.context.started().map_or_else(|| self.0.context.raft(), Ok).map_err(ReadError::NotReady)?;
        if raft.integrity().is_unloaded() {
            return Err(ReadError::NotReady(UNLOADED.into()));
        }
        Ok(raft.reader().applied().users.clone())
    }

    /// Returns once every acknowledged change of permissions is applied here, so that a change can be authorized.
    pub(crate) async fn catch_up_before_change(&self, deadline: Instant) -> Result<(), WriteError> {
        let raft = self.0.context.raft().map_err(WriteError::NotReady)?;
        raft.read_barrier(deadline).await.map_err(|error| WriteError::before(barrier_error(error)))
    }

    /// Waits until every acknowledged write is applied here, or until the deadline.
    pub async fn catch_up(&self, deadline: Instant) {
        if let Some(raft) = self.0.context.started() {
            let _ = raft.read_barrier(deadline).await;
        }
    }

    /// Subscribes to changes of users; `None` while the node starts.
    pub(crate) fn subscribe_users(&self) -> Option<latest_value::Receiver<Users>> {
        self.0.context.started().map(|raft| raft.users().clone())
    }

    /// Changes users, roles or tokens, and waits until this node has applied the change.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn change_users(&self, change: UserChange, deadline: Instant) -> Result<(), WriteError> {
        let raft = self.0.context.raft().map_err(WriteError::NotReady)?;
        let enables_auth = change.enables_auth();
        self.1.command(Operation::Users(change), deadline).await?;
        if enables_auth {
            return self.persist_enabling(raft, deadline).await;
        }
        // The change is committed even if this fails.
        let _ = raft.read_barrier(deadline).await;
        Ok(())
    }

    /// Returns once this node would know after a crash that authentication is enabled. The entry may have been
    /// committed by the other members before it arrived here, or before this node's fsync.
    async fn persist_enabling(&self, raft: &RaftNode, deadline: Instant) -> Result<(), WriteError> {
        let unknown = |why: String| {
            WriteError::OutcomeUnknown(format!(
                "the cluster has enabled authentication, but this node has not stored that yet ({why}); repeat the request with the \
                 same token"
            ))
        };
        // The client may need the response to get its token, so a deadline that has nearly passed is extended.
        let caught_up = raft.read_barrier(deadline.max(clock::now() + self.0.context.timers.election_max)).await;
        if !self.is_auth_enabled_locally() {
            caught_up.map_err(|error| unknown(error.to_string()))?;
        }
        raft.sync_log().await.map_err(|error| unknown(error.to_string()))
    }
}
