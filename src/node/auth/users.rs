//! Reads and changes users, roles and tokens.
//!
//! Reads return the state that this node has applied. `service` authenticates and authorizes callers.

use crate::clock::{self, Instant};
use crate::latest_value;
use crate::node::Node;
use crate::node::kv::read::barrier_error;
use crate::node::request::{ReadError, WriteError};
use crate::raft::RaftNode;
use crate::state::{Level, Operation, UserChange, Users};

impl Node {
    /// Who there is and what they may; nobody while the node starts.
    #[must_use]
    pub fn users(&self) -> Users {
        self.0.raft.get().map_or_else(Users::default, |raft| raft.reader().applied().users.clone())
    }

    /// Whether authentication is enabled in the state applied here. `false` while the node starts, so it must not decide access.
    #[must_use]
    pub fn asks_for_users(&self) -> bool {
        self.0.raft.get().is_some_and(|raft| raft.users().borrow().are_asked())
    }

    /// The users that requests are authorized against. Unlike [`Self::users`], refuses while the node starts.
    pub(crate) fn applied_users(&self) -> Result<Users, ReadError> {
        let raft = self.0.raft.get().map_or_else(|| self.raft(), Ok).map_err(ReadError::NotReady)?;
        Ok(raft.reader().applied().users.clone())
    }

    /// Returns once every acknowledged change of permissions is applied here, so that a change can be authorized.
    pub(crate) async fn catch_up_before_change(&self, deadline: Instant) -> Result<(), WriteError> {
        let raft = self.raft().map_err(WriteError::NotReady)?;
        raft.read_barrier(deadline).await.map_err(|error| WriteError::before(barrier_error(error)))
    }

    /// Returns once what was acknowledged anywhere before is known here, or it can't be found out until the deadline.
    pub async fn catch_up(&self, deadline: Instant) {
        if let Some(raft) = self.0.raft.get() {
            let _ = raft.read_barrier(deadline).await;
        }
    }

    /// News of users; `None` while the node starts.
    pub(crate) fn user_news(&self) -> Option<latest_value::Receiver<Users>> {
        self.0.raft.get().map(|raft| raft.users().clone())
    }

    /// Changes users, roles and tokens; raises the format level where that takes it. It is so on return, and known here.
    ///
    /// # Errors
    /// As [`Self::write`], and as [`Self::raise_level`].
    pub async fn change_users(&self, change: UserChange, deadline: Instant) -> Result<(), WriteError> {
        let raft = self.raft().map_err(WriteError::NotReady)?;
        if raft.reader().applied().level < Level::USERS {
            self.raise_level(Level::USERS, deadline).await?;
        }
        let enables_auth = matches!(change, UserChange::TurnOn { .. });
        self.command(Operation::Users(change), deadline).await?;
        if enables_auth {
            return self.persist_enabling(raft, deadline).await;
        }
        // Where this fails it is done all the same.
        let _ = raft.read_barrier(deadline).await;
        Ok(())
    }

    /// Returns once this node would know after a crash that authentication is enabled. The entry may have been committed by the
    /// other members before it arrived here, or before this node's fsync.
    async fn persist_enabling(&self, raft: &RaftNode, deadline: Instant) -> Result<(), WriteError> {
        let unknown = |why: String| {
            WriteError::OutcomeUnknown(format!(
                "the cluster has enabled authentication, but this node has not stored that yet ({why}); repeat the request with the \
                 same token"
            ))
        };
        // The client may need this answer for its token, so a deadline that has nearly passed is extended.
        let caught_up = raft.read_barrier(deadline.max(clock::now() + self.0.timers.election_max)).await;
        if !self.asks_for_users() {
            caught_up.map_err(|error| unknown(error.to_string()))?;
        }
        raft.sync_log().await.map_err(|error| unknown(error.to_string()))
    }
}
