//! Watches an election: delivers each leader, and each value that a leader publishes, in order.
//!
//! If the history is compacted before it was read, the observer continues with the current leader.

use std::collections::VecDeque;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::{HeldLock, LockError, LockService, range_of, read_failed};
use crate::node::{Consistency, ReadError};
use crate::service::{Caller, Freshness, Request, ServiceError, TIMEOUT_MAX, Watch, WatchStatus, WatchUpdate, Watcher};
use crate::state::Permission;
use crate::types::{Revision, Selector};

/// The state of one client's watch of an election.
pub(crate) struct Observer {
    caller: Caller,
    name: Bytes,
    /// `None` until the current leader is read.
    watcher: Option<Watcher>,
    /// The revisions that changed a claim, and whose leader was not read yet.
    changed: VecDeque<Revision>,
    last: Option<HeldLock>,
}

impl Observer {
    pub(crate) const fn new(caller: Caller, name: Bytes) -> Self {
        Self { caller, name, watcher: None, changed: VecDeque::new(), last: None }
    }
}

impl LockService {
    /// Waits for a leader or a value that the observer has not seen. Returns it with the revision that was read.
    pub(crate) async fn next_leader(&self, observer: &mut Observer) -> Result<(HeldLock, Revision), LockError> {
        loop {
            match self.observe_step(observer).await {
                Ok((Some(leader), revision)) if observer.last.as_ref() != Some(&leader) => {
                    observer.last = Some(leader.clone());
                    return Ok((leader, revision));
                }
                Ok(_) => {}
                Err(LockError::Service(ServiceError::Read(ReadError::Compacted { .. }))) => {
                    observer.watcher = None;
                    observer.changed.clear();
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// The leader after the next change of a claim; at first, the current leader.
    async fn observe_step(&self, observer: &mut Observer) -> Result<(Option<HeldLock>, Revision), LockError> {
        let Observer { caller, name, watcher, changed, .. } = observer;
        let Some(watcher) = watcher else {
            let deadline = self.context.deadline(None);
            let (leader, revision) = self.holder(caller, name, Freshness::default(), deadline).await?;
            let operation = Watch {
                selector: Selector::Range(range_of(name)?),
                permissions: &[Permission::Read],
                after_revision: Some(revision),
                previous: false,
                deletes: None,
                progress: TIMEOUT_MAX,
            };
            let request = Request { caller: caller.clone(), deadline, operation };
            *watcher = Some(self.watches.open(request, CancellationToken::new()).await?);
            return Ok((leader, revision));
        };
        while changed.is_empty() {
            match watcher.next().await.map_err(read_failed)? {
                WatchUpdate::Changes(batch) => {
                    // Keys under nested names belong to other elections.
                    let records = batch.iter().map(|(change, _)| &change.record);
                    let claims = records.filter(|record| !record.key.as_bytes()[name.len() + 1..].contains(&b'/'));
                    let mut revisions: Vec<Revision> = claims.map(|record| record.revision).collect();
                    revisions.dedup();
                    *changed = revisions.into();
                }
                WatchUpdate::Status(WatchStatus::Progress { .. }) => {}
                WatchUpdate::Status(WatchStatus::Compacted { oldest }) => {
                    return Err(read_failed(ReadError::Compacted { requested: oldest, oldest }));
                }
                WatchUpdate::Status(WatchStatus::End { why, .. }) => {
                    self.context.check(caller, &[Permission::Read], (&range_of(name)?).into())?;
                    return Err(read_failed(ReadError::NotReady(why)));
                }
            }
        }
        // This node has applied the change, so a stale read is enough.
        let at_revision = changed.pop_front();
        let freshness = Freshness { consistency: Consistency::Stale, at_revision, ..Freshness::default() };
        self.holder(caller, name, freshness, self.context.deadline(None)).await
    }
}
