//! Watches: changes of keys, with progress notifications between them.
//!
//! Every change up to the revision of a progress or end message is delivered before that message. Unless its connection
//! breaks, a watch ends with a reason and the revision to resume from. No change committed after a revocation is
//! delivered.

mod access;
pub(super) mod stream;

use std::time::Duration;

use tokio_util::sync::CancellationToken;

pub(super) use self::access::StreamAccess;
use super::admission::Permit;
use super::{Service, ServiceError};
use crate::clock::{self, Instant};
use crate::node::{ChangeBatch, Consistency, ReadError, ReadOptions, WatchError, WatchSpec};
use crate::state::Permission;
use crate::types::{Revision, Selector};

/// The reason with which a node that shuts down ends its watches.
const STOPPING: &str = "this node stops";

/// What is to be watched.
#[derive(Debug)]
pub(crate) struct Watch {
    pub(crate) selector: Selector,
    /// One of these rights is enough for it.
    pub(crate) rights: &'static [Permission],
    /// Everything behind this revision; only what comes if it is not given.
    pub(crate) after_revision: Option<Revision>,
    /// Whether each change comes with what was there before.
    pub(crate) previous: bool,
    /// Only deletes, or only puts.
    pub(crate) deletes: Option<bool>,
    /// A sign of life comes after so long without anything else.
    pub(crate) progress: Duration,
}

/// What a watcher is given.
pub(crate) enum WatchUpdate {
    /// Whole revisions, in order.
    Changes(ChangeBatch),
    Status(WatchStatus),
}

/// What a watcher is given that is no change.
pub(crate) enum WatchStatus {
    /// Everything up to this revision was given. Tells who leads, if anybody does: without a leader nothing new can come.
    Progress { revision: Revision, leader: Option<String> },
    /// History up to this revision was given up before it was read. Nothing follows.
    Compacted { oldest: Revision },
    /// This node ends the watch; another one goes on behind this revision. Nothing follows.
    End { revision: Revision, why: String },
}

/// A watch. What it is given must be sent before the next is asked for.
pub(crate) struct Watcher {
    node: crate::node::Node,
    changes: crate::node::Watcher,
    pause: Duration,
    /// When the last sign of life was given.
    last: Instant,
    is_first: bool,
    closing: CancellationToken,
    access: StreamAccess,
    _pass: Permit,
}

impl Service {
    /// Begins to watch. It ends once `closing` is cancelled.
    pub(crate) async fn watch(
        &self,
        request: super::Request<Watch>,
        closing: CancellationToken,
    ) -> Result<Watcher, ServiceError> {
        let Watch { selector, rights, after_revision, previous, deletes, progress } = request.operation;
        let pass = self.admission.watches.enter(1)?;
        // Whoever goes on may do so while there is no leader; but a revision that nobody has written is a mistake.
        let after_revision = match after_revision.filter(|after_revision| *after_revision <= self.node.revision()) {
            Some(after_revision) => after_revision,
            None => {
                let consistency = Consistency::Linearizable;
                let (min_revision, at_revision, deadline) = (None, after_revision, request.deadline);
                let options = ReadOptions { consistency, min_revision, at_revision, local_only: false, deadline };
                self.node.read(options).await.map_err(ServiceError::Read)?.view.revision()
            }
        };
        self.node.confirm_permissions(request.deadline).await?;
        self.check(&request.caller, rights, (&selector).into())?;
        let access = StreamAccess::new(&self.node, request.caller, rights, selector.clone());
        let changes = self
            .node
            .watch(WatchSpec { selector, behind: after_revision, previous, deletes })
            .map_err(ServiceError::Read)?;
        Ok(Watcher {
            node: self.node.clone(),
            changes,
            pause: progress,
            last: clock::now(),
            is_first: true,
            closing,
            access,
            _pass: pass,
        })
    }
}

impl Watcher {
    /// The next message. The first is a progress notification with the revision after which the watch starts.
    pub(crate) async fn next(&mut self) -> Result<WatchUpdate, ReadError> {
        if std::mem::take(&mut self.is_first) {
            return Ok(WatchUpdate::Status(self.progress()));
        }
        let read = tokio::select! {
            biased;
            () = self.closing.cancelled() => return Ok(WatchUpdate::Status(self.end(STOPPING.to_owned()))),
            read = self.changes.next() => Some(read),
            error = self.access.revoked() => return Ok(WatchUpdate::Status(self.end(error.to_string()))),
            () = tokio::time::sleep_until(self.last + self.pause) => None,
        };
        self.update(read)
    }

    /// Undoes the last message, for a front end that has no memory to send these changes yet.
    pub(crate) fn put_back(&mut self, batch: ChangeBatch) {
        self.changes.put_back(vec![batch]);
    }

    /// The changes that were put back, or the first of them, unless the watch has ended since.
    pub(crate) async fn read_again(&mut self) -> Result<WatchUpdate, ReadError> {
        let read = self.changes.next().await;
        self.update(Some(read))
    }

    /// The message for the result of a read; `None` means a pause without changes.
    fn update(&mut self, read: Option<Result<ChangeBatch, WatchError>>) -> Result<WatchUpdate, ReadError> {
        self.last = clock::now();
        // After the read: a revocation that was committed before these changes is applied by now.
        if let Err(error) = self.access.check() {
            self.changes.put_back(read.into_iter().flatten().collect());
            return Ok(WatchUpdate::Status(self.end(error.to_string())));
        }
        match read {
            Some(Ok(found)) => Ok(WatchUpdate::Changes(found)),
            Some(Err(WatchError::Compacted { oldest })) => Ok(WatchUpdate::Status(WatchStatus::Compacted { oldest })),
            Some(Err(WatchError::Failed(error))) => Err(error),
            None => Ok(WatchUpdate::Status(match self.node.unavailable_reason() {
                Some(why) => self.end(why),
                None => self.progress(),
            })),
        }
    }

    /// Returns the last message once the watch must end. For a front end that waits after [`Self::put_back`].
    pub(crate) async fn interrupted(&mut self) -> WatchStatus {
        let why = tokio::select! {
            biased;
            () = self.closing.cancelled() => STOPPING.to_owned(),
            error = self.access.revoked() => error.to_string(),
        };
        self.end(why)
    }

    fn progress(&mut self) -> WatchStatus {
        self.last = clock::now();
        let leader = self.node.leader().map(|(_, member)| member.name);
        WatchStatus::Progress { revision: self.changes.delivered(), leader }
    }

    fn end(&mut self, why: String) -> WatchStatus {
        WatchStatus::End { revision: self.changes.delivered(), why }
    }
}
