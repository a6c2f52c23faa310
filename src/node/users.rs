//! Users, as this node knows them, and changes of them.
//!
//! Guarantees: what is known here is as new as what is applied here. Leaves out: who asks, and what that one may (`service`).

use super::Node;
use super::request::{ReadError, WriteError};
use crate::clock::Instant;
use crate::state::{Level, Operation, UserChange, Users};
use crate::watch;

impl Node {
    /// Who there is and what they may; nobody while the node starts.
    #[must_use]
    pub fn users(&self) -> Users {
        self.0.raft.get().map_or_else(Users::default, |raft| raft.reader().applied().users.clone())
    }

    /// Whether only users are served, as far as is known here. Asked for each request.
    #[must_use]
    pub fn asks_for_users(&self) -> bool {
        self.0.raft.get().is_some_and(|raft| raft.users().borrow().are_asked())
    }

    /// Whether it can tell that no users are asked for: not while it starts, or has not caught up with its own joining.
    pub(crate) fn knows_users(&self) -> Result<(), ReadError> {
        let raft = self.raft().map_err(ReadError::NotReady)?;
        let has_joined = raft.committed_roster().members.contains_key(&raft.id());
        has_joined.then_some(()).ok_or_else(|| ReadError::NotReady("this node has not joined its cluster yet".into()))
    }

    /// Returns once what was acknowledged anywhere before is known here, or it can't be found out until the deadline.
    pub async fn catch_up(&self, deadline: Instant) {
        if let Some(raft) = self.0.raft.get() {
            let _ = raft.read_barrier(deadline).await;
        }
    }

    /// News of users; `None` while the node starts.
    pub(crate) fn user_news(&self) -> Option<watch::Receiver<Users>> {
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
        self.command(Operation::Users(change), deadline).await?;
        // Where this fails it is done all the same.
        let _ = raft.read_barrier(deadline).await;
        Ok(())
    }
}
