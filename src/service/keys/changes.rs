//! Gives access to the past changes of those keys of a range that the caller is authorized to read.

use super::KeyService;
use crate::node::ReadError;
use crate::service::{Freshness, Request, ServiceError};
use crate::state::{ChangePosition, KeySpan, PastChange, Permission, Principal, StateView, Users};
use crate::types::{KeyRange, Revision};

/// The history of a range, as one caller may see it.
pub(crate) struct ReadableChanges {
    pub(crate) view: StateView,
    range: KeyRange,
    /// `None` if the caller is authorized to read the whole range.
    restriction: Option<(Users, Principal)>,
}

impl ReadableChanges {
    /// As [`StateView::past_changes`], but `accept` gets only readable keys. Blocks on the disk.
    pub(crate) fn search(
        &self,
        after: Revision,
        from: ChangePosition,
        mut accept: impl FnMut(&PastChange) -> bool,
    ) -> Result<Option<ChangePosition>, ReadError> {
        let is_hidden = |key: &[u8]| {
            let restriction = self.restriction.as_ref();
            restriction.is_some_and(|(users, caller)| users.check(caller, Permission::Read, KeySpan::one(key)).is_err())
        };
        Ok(self.view.past_changes(&self.range, after, from, |change| is_hidden(&change.key) || accept(change))?)
    }
}

impl KeyService {
    /// The history of a range up to now. The caller must be authorized to read some part of the range.
    pub(crate) async fn changes(&self, request: Request<KeyRange>) -> Result<ReadableChanges, ServiceError> {
        let Request { caller, deadline, operation: range } = request;
        let read = Request { caller: caller.clone(), deadline, operation: Freshness::default() };
        let view = self.context.read(read, None).await?.view;
        let users = self.context.node.users();
        let restriction = match self.context.check(&caller, &[Permission::Read], (&range).into()) {
            Ok(()) => None,
            Err(_) if users.may_read_part_of(&caller.principal, &range) => Some((users, caller.principal)),
            Err(error) => return Err(error),
        };
        Ok(ReadableChanges { view, range, restriction })
    }
}
