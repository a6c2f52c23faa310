//! Keeps a member voting whose state store is too corrupt to apply entries or to write checkpoints.
//!
//! The replica is then out of service, and only the applied position advances. The refill (`node::verify`) replays the
//! skipped entries from the log into the new state. They can't be purged before, because a broken state takes no
//! snapshot.

use std::io;

use openraft::EntryPayload;
use openraft::storage::ApplyResponder;

use super::StateStore;
use crate::raft::types::{ApplyReply, Entry, StoredMembership, TypeConfig};
use crate::replica::condition::Condition;

impl StateStore {
    /// Returns `None` if the state is broken, or this entry has found it corrupt.
    pub(super) async fn apply_unless_broken(
        &mut self,
        entry: &Entry,
        spent: &mut usize,
    ) -> io::Result<Option<ApplyReply>> {
        if self.integrity.is_broken() {
            return Ok(None);
        }
        self.apply_entry(entry, spent).await.map(Some).or_else(|error| {
            let cause = error.get_ref().and_then(|inner| inner.downcast_ref());
            if cause.is_some_and(|cause| self.generation.report_failure(cause)) { Ok(None) } else { Err(error) }
        })
    }

    /// Passes over an entry. Its writers get no outcomes, which they report as unknown.
    pub(super) fn skip(&mut self, entry: &Entry, responder: Option<ApplyResponder<TypeConfig>>) {
        if let EntryPayload::Membership(membership) = &entry.payload {
            self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
        }
        self.has_skipped = true;
        self.publisher.applied.send_modify(|applied| applied.position = Some(entry.log_id.into()));
        responder.into_iter().for_each(|responder| responder.send(ApplyReply::default()));
    }

    /// Waits for the next checkpoint, or until there will be none.
    pub(super) async fn wait_for_checkpoint(&self) -> io::Result<()> {
        tokio::select! {
            biased;
            () = self.checkpoint.wait_for_checkpoint() => {}
            () = self.integrity.wait_for(Condition::is_broken) => {}
        }
        self.fatal.check()
    }
}
