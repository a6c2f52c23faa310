//! Watches: changes of keys, with progress notifications between them.
//!
//! Every change up to the revision of a progress or end message is delivered before that message. Unless its connection
//! breaks, a watch ends with a reason and the revision to resume from. No change committed after a revocation is
//! delivered.

pub(super) mod stream;

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::client_memory::WatchPermit;
use super::context::Context;
use super::stream_access::StreamAccess;
use super::{Freshness, Request, ServiceError};
use crate::clock::{self, Instant};
use crate::node::{ChangeBatch, ReadError, WatchError, WatchSpec};
use crate::state::Permission;
use crate::types::{Revision, Selector};

/// The reason with which a node that shuts down ends its watches.
const STOPPING: &str = "this node stops";

/// The keys and options of a watch.
#[derive(Debug)]
pub(crate) struct Watch {
    pub(crate) selector: Selector,
    /// The caller needs one of these permissions.
    pub(crate) permissions: &'static [Permission],
    /// Changes after this revision are delivered. `None` starts with the next change.
    pub(crate) after_revision: Option<Revision>,
    /// Whether each change includes the previous value.
    pub(crate) previous: bool,
    /// `Some(true)` delivers only deletes, and `Some(false)` only puts.
    pub(crate) deletes: Option<bool>,
    /// A progress notification is sent after the watch has been idle for this long.
    pub(crate) progress: Duration,
}

/// A message of a watch.
pub(crate) enum WatchUpdate {
    /// Whole revisions, in order.
    Changes(ChangeBatch),
    Status(WatchStatus),
}

/// A progress notification, or the last message of a watch.
pub(crate) enum WatchStatus {
    /// All changes up to this revision were delivered. Names the leader, if any: without one, no new change can arrive.
    Progress { revision: Revision, leader: Option<String> },
    /// History up to this revision was compacted before it was read. The watch has ended.
    Compacted { oldest: Revision },
    /// This node has ended the watch. The client can resume after this revision on another node.
    End { revision: Revision, why: String },
}

/// An open watch. The front end must send each message before it asks for the next.
pub(crate) struct Watcher {
    node: crate::node::Node,
    changes: crate::node::Watcher,
    progress_interval: Duration,
    last_message_at: Instant,
    is_first: bool,
    closing: CancellationToken,
    access: StreamAccess,
    _permit: WatchPermit,
}

/// Opens watches and watch streams.
pub(crate) struct WatchService {
    pub(super) context: Arc<Context>,
}

impl WatchService {
    /// Opens a watch, which ends once `closing` is cancelled.
    pub(crate) async fn open(
        &self,
        request: Request<Watch>,
        closing: CancellationToken,
    ) -> Result<Watcher, ServiceError> {
        let Watch { selector, permissions, after_revision, previous, deletes, progress } = request.operation;
        let permit = self.context.client_memory.watch(&selector)?;
        // Resuming from a revision that this node has applied needs no leader. Any other start takes a linearizable
        // read, which rejects a revision that does not exist yet.
        let after_revision =
            match after_revision.filter(|after_revision| *after_revision <= self.context.node.revision()) {
                Some(after_revision) => after_revision,
                None => {
                    let options =
                        Freshness { at_revision: after_revision, ..Freshness::default() }.options(request.deadline);
                    self.context.node.read(options).await.map_err(ServiceError::Read)?.view.revision()
                }
            };
        self.context.node.confirm_permissions(request.deadline).await?;
        self.context.check(&request.caller, permissions, (&selector).into())?;
        let access = StreamAccess::new(&self.context.node, request.caller, permissions, selector.clone());
        let changes = self
            .context
            .node
            .watch(WatchSpec { selector, behind: after_revision, previous, deletes })
            .map_err(ServiceError::Read)?;
        Ok(Watcher {
            node: self.context.node.clone(),
            changes,
            progress_interval: progress,
            last_message_at: clock::now(),
            is_first: true,
            closing,
            access,
            _permit: permit,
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
            () = tokio::time::sleep_until(self.last_message_at + self.progress_interval) => None,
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
        self.last_message_at = clock::now();
        // After the read: a revocation that was committed before these changes is applied by now.
        if let Err(error) = self.access.check() {
            self.changes.put_back(read.into_iter().flatten().collect());
            return Ok(WatchUpdate::Status(self.end(error.to_string())));
        }
        match read {
            Some(Ok(batch)) => Ok(WatchUpdate::Changes(batch)),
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
        self.last_message_at = clock::now();
        let leader = self.node.leader().map(|(_, member)| member.name);
        WatchStatus::Progress { revision: self.changes.delivered(), leader }
    }

    fn end(&mut self, why: String) -> WatchStatus {
        WatchStatus::End { revision: self.changes.delivered(), why }
    }
}
