//! Publishes the applied state to the rest of the node.

use std::sync::Arc;

use arc_swap::ArcSwap;

use crate::latest_value;
use crate::raft::early_commit::outcomes::AwaitedOutcomes;
use crate::replica::integrity::Integrity;
use crate::replica::snapshot_store::SnapshotStore;
use crate::state::{Applied, Level, Mirrors, Quotas, StateReader, Targets, Users};
use crate::types::{InternalRevision, LogPosition, Revision};

/// How far this node has applied the log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AppliedTo {
    /// The last applied entry.
    pub position: Option<LogPosition>,
    /// The revision of the store after it.
    pub revision: Revision,
    /// The state hash after it.
    pub hash: u128,
}

impl From<&Applied> for AppliedTo {
    fn from(applied: &Applied) -> Self {
        Self { position: applied.position, revision: applied.revision, hash: applied.hash }
    }
}

/// Read access to the state for the rest of the node, while openraft owns the state machine.
#[derive(Clone)]
pub(in crate::raft) struct StateAccess {
    reader: Arc<ArcSwap<StateReader>>,
    applied: latest_value::Receiver<AppliedTo>,
    pub(in crate::raft) targets: latest_value::Receiver<Targets>,
    pub(in crate::raft) levels: latest_value::Receiver<Level>,
    pub(in crate::raft) quotas: latest_value::Receiver<Quotas>,
    pub(in crate::raft) internal_revisions: latest_value::Receiver<InternalRevision>,
    pub(in crate::raft) users: latest_value::Receiver<Users>,
    pub(in crate::raft) mirrors: latest_value::Receiver<Mirrors>,
    pub(in crate::raft) snapshots: Arc<SnapshotStore>,
    pub(in crate::raft) integrity: Integrity,
    pub(in crate::raft) outcomes: AwaitedOutcomes,
}

impl StateAccess {
    pub(super) fn new(
        publisher: &Publisher,
        reader: Arc<ArcSwap<StateReader>>,
        snapshots: Arc<SnapshotStore>,
        integrity: Integrity,
    ) -> Self {
        Self {
            reader,
            applied: publisher.applied.subscribe(),
            targets: publisher.targets.subscribe(),
            levels: publisher.levels.subscribe(),
            quotas: publisher.quotas.subscribe(),
            internal_revisions: publisher.internal_revisions.subscribe(),
            users: publisher.users.subscribe(),
            mirrors: publisher.mirrors.subscribe(),
            snapshots,
            integrity,
            outcomes: AwaitedOutcomes::default(),
        }
    }

    pub(in crate::raft) fn reader(&self) -> Arc<StateReader> {
        self.reader.load_full()
    }

    /// The bytes that `apply` has copied from the state since startup. They take disk space, but are not in the log.
    pub(in crate::raft) fn copied_bytes(&self) -> u64 {
        self.snapshots.disk.copied_bytes(&self.reader.load())
    }

    pub(in crate::raft) fn applied(&self) -> latest_value::Receiver<AppliedTo> {
        self.applied.clone()
    }
}

/// The sending ends of the channels in [`StateAccess`].
pub(super) struct Publisher {
    pub(super) applied: latest_value::Sender<AppliedTo>,
    targets: latest_value::Sender<Targets>,
    levels: latest_value::Sender<Level>,
    quotas: latest_value::Sender<Quotas>,
    internal_revisions: latest_value::Sender<InternalRevision>,
    users: latest_value::Sender<Users>,
    mirrors: latest_value::Sender<Mirrors>,
}

impl Publisher {
    pub(super) fn new(applied: &Applied) -> Self {
        Self {
            applied: latest_value::Sender::new(applied.into()),
            targets: latest_value::Sender::new(applied.targets.clone()),
            levels: latest_value::Sender::new(applied.level),
            quotas: latest_value::Sender::new(applied.quotas.clone()),
            internal_revisions: latest_value::Sender::new(applied.internal.turn),
            users: latest_value::Sender::new(applied.users.clone()),
            mirrors: latest_value::Sender::new(applied.mirrors.clone()),
        }
    }

    /// Publishes the applied state to all subscribers.
    pub(super) fn publish(&self, applied: &Applied) {
        // The applied position is published last, so a task that sees it also sees all these changes.
        send_if_changed(&self.targets, &applied.targets, Targets::eq);
        send_if_changed(&self.levels, &applied.level, Level::eq);
        send_if_changed(&self.quotas, &applied.quotas, Quotas::is_copy_of);
        send_if_changed(&self.users, &applied.users, Users::is_copy_of);
        send_if_changed(&self.mirrors, &applied.mirrors, Mirrors::is_copy_of);
        send_if_changed(&self.internal_revisions, &applied.internal.turn, InternalRevision::eq);
        self.applied.send_replace(applied.into());
    }
}

fn send_if_changed<T: Clone>(channel: &latest_value::Sender<T>, value: &T, is_same: impl Fn(&T, &T) -> bool) {
    channel.send_if_modified(|sent| {
        let has_changed = !is_same(sent, value);
        if has_changed {
            sent.clone_from(value);
        }
        has_changed
    });
}
