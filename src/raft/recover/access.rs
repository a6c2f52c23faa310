//! Who may use a cluster and join it, as of one state. A return to an earlier point keeps that of later data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;

use super::RecoverError;
use super::source::unusable;
use crate::raft::membership::quorum::data_members;
use crate::raft::store::membership::decode_membership;
use crate::state::snapshot::SnapshotReader;
use crate::state::{StateMachine, TargetChange, UserRecords};
use crate::storage;
use crate::types::LogPosition;

/// The users, roles and tokens of a state, and its membership, which bars the names of removed members.
#[derive(Debug, Clone)]
pub(crate) struct Access {
    pub(super) users: UserRecords,
    pub(crate) membership: Bytes,
    /// The declared backup targets, whose recipients can read all data.
    pub(super) targets: BTreeMap<String, Bytes>,
    /// The last entry of that state.
    pub(crate) position: LogPosition,
}

impl Access {
    pub(crate) fn of(machine: &StateMachine) -> Result<Self, storage::Error> {
        let applied = machine.applied();
        Ok(Self {
            users: machine.user_records()?,
            membership: applied.membership.clone(),
            targets: applied.targets.iter().map(|(name, declared)| (name.to_owned(), declared.clone())).collect(),
            position: applied.position.unwrap_or_default(),
        })
    }

    /// Reads a snapshot file, without decoding its keys and values. Blocks on the disk.
    pub(crate) fn of_snapshot(path: &Path) -> Result<Self, RecoverError> {
        let reader = SnapshotReader::open(path).map_err(|error| unusable(path, error.into()))?;
        let meta = reader.meta().clone();
        let users = reader.without_sha256().user_records().map_err(|error| unusable(path, error.into()))?;
        let targets = SnapshotReader::open(path).and_then(|reader| reader.without_sha256().declared_targets());
        let targets = targets.map_err(|error| unusable(path, error.into()))?;
        Ok(Self { users, targets, membership: meta.membership, position: meta.position.unwrap_or_default() })
    }

    /// One phrase for each difference from `earlier`.
    pub(crate) fn changes_since(&self, earlier: &Self) -> Vec<String> {
        let mut changes = self.users.changes_since(&earlier.users);
        let before = earlier.barred_names();
        let after = self.barred_names();
        changes.extend(after.difference(&before).map(|name| format!("the member {name} was removed")));
        changes.extend(before.difference(&after).map(|name| format!("the member {name} was added again")));
        changes.extend(self.target_changes(earlier).into_iter().map(|change| match change {
            TargetChange::Add { name, .. } => format!("the backup target {name} was added"),
            TargetChange::Replace { name, .. } => format!("the backup target {name} was changed"),
            TargetChange::Remove { name } => format!("the backup target {name} was removed"),
        }));
        changes
    }

    /// What turns the targets of `earlier` into these. Removals come first, because the number of targets is limited.
    pub(super) fn target_changes(&self, earlier: &Self) -> Vec<TargetChange> {
        let removed = earlier.targets.keys().filter(|name| !self.targets.contains_key(*name));
        let set = self.targets.clone().into_iter().filter_map(|(name, declaration)| match earlier.targets.get(&name) {
            None => Some(TargetChange::Add { name, declaration }),
            Some(was) => (*was != declaration).then(|| TargetChange::Replace { name, was: was.clone(), declaration }),
        });
        removed.map(|name| TargetChange::Remove { name: name.clone() }).chain(set).collect()
    }

    /// Whether both clusters have a credential in common, so that one descends from the other.
    pub(crate) fn is_related_to(&self, other: &Self) -> bool {
        self.users.shares_secret_with(&other.users)
    }

    fn barred_names(&self) -> BTreeSet<String> {
        let membership = decode_membership(&self.membership).unwrap_or_default();
        let former = data_members(&membership).flat_map(|(_, member)| member.former.iter());
        former.filter(|former| former.returns_at.is_none()).map(|former| former.name.clone()).collect()
    }
}
