//! The command that raises the store's revision without a change.
//!
//! A corrupt replica can return revisions that the true state has not reached. After its repair the cluster skips
//! those, so that they get no second meaning, and so that no client or mirror waits for them.
//!
//! [`Operation`] can't get a variant. So the command is a transaction of the cluster itself, with only a comparison of
//! a reserved key. Below [`Level::SKIPPED_REVISIONS`] it changes nothing.

use super::command::{Command, Compare, CompareOperator, CompareTarget, Operation, Principal, Txn};
use super::level::Level;
use super::schema::Applied;
use crate::types::fencing::UNSEEN_REVISIONS;
use crate::types::{Key, Revision, WallTime};

const KEY: &str = "\0skip to revision\0";

impl Command {
    pub(crate) fn skip_to_revision(revision: Revision) -> Self {
        let key = Key::new(KEY).expect("it is short and not empty");
        let compare = Compare { key, target: CompareTarget::ModRevision(revision), operator: CompareOperator::Equal };
        let operation = Operation::Txn(Txn { compares: vec![compare], ..Txn::default() });
        Self { proposed_at: WallTime::ZERO, principal: Principal::System, request: None, operation }
    }

    /// The argument of [`Self::skip_to_revision`], if this is such a command.
    pub(super) fn skip_target(&self, txn: &Txn) -> Option<Revision> {
        let [Compare { key, target: CompareTarget::ModRevision(revision), .. }] = &txn.compares[..] else {
            return None;
        };
        let is_own = self.principal == Principal::System && self.request.is_none();
        (is_own && txn.success.is_empty() && txn.failure.is_empty() && key.as_bytes() == KEY).then_some(*revision)
    }
}

impl Applied {
    /// A revision that is far ahead is itself corrupt, and must not use up those of the other replicas.
    pub(crate) fn can_skip_to(&self, revision: Revision) -> bool {
        let ahead = revision.get().saturating_sub(self.mirrors.next_revision(self.revision).get());
        self.level >= Level::SKIPPED_REVISIONS && revision > self.revision && ahead < UNSEEN_REVISIONS
    }
}
