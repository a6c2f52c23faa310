//! Builds a state from the data of another store, with that store's revisions, versions and lease ids, and removes the
//! values that were lost there.
//!
//! This is only for a state that no cluster has used yet. The changes come from no log entry, so the result must be
//! saved as a snapshot before a node starts with it.
//!
//! The placeholder of a lost value has the record hash of the original. So the state hash is right again once compaction
//! has removed it, and no snapshot can be written before that.

use std::collections::BTreeMap;

use super::StateMachine;
use crate::state::access::caller::Principal;
use crate::state::access::users::{self, UserRecords};
use crate::state::apply::txn::{TxnContext, commit_effects};
use crate::state::command::rejection::TxnAbort;
use crate::state::command::{Command, Operation};
use crate::state::disk::lost_values::{LostValues, placeholder};
use crate::state::internal::internal_keys::{InternalChanges, InternalKey};
use crate::state::internal::leases::{Lease, attached};
use crate::state::internal::{self, mirrors};
use crate::state::mvcc::record::{Change, VersionedRecord};
use crate::storage::Error;
use crate::types::{Key, LeaseId, Revision, WallTime};

impl StateMachine {
    /// Adds the changes of a revision, which must be above the current one. Returns the records that were added: a
    /// delete of a key that does not exist is left out.
    pub(crate) fn adopt_revision(
        &mut self,
        revision: Revision,
        changes: BTreeMap<Key, Change>,
    ) -> Result<Vec<VersionedRecord>, Error> {
        let current = self.applied.revision;
        if revision <= current {
            return Err(Error::Damaged(format!("the source sent revision {revision} after revision {current}")));
        }
        let mut records = Vec::with_capacity(changes.len());
        for (key, change) in changes {
            if change != Change::Delete || self.store.users.find(key.as_bytes(), current)?.is_some() {
                records.push(VersionedRecord { key, revision, sub: records.len() as u32, change });
            }
        }
        if !records.is_empty() {
            let mut boundary = self.store.boundary.lock();
            self.applied.revision = revision;
            self.applied.hash = self.applied.hash.wrapping_add(self.store.users.insert(records.clone()));
            boundary.clone_from(&self.applied);
        }
        Ok(records)
    }

    /// Adds a lease without an owner, and attaches `keys`, whose records already have the lease's id.
    pub(crate) fn adopt_lease(&mut self, id: LeaseId, ttl_ms: u64, keys: &[Key]) -> Result<(), Error> {
        let mut changes = InternalChanges::default();
        changes.set(InternalKey::Lease(id), Some(Lease { ttl_ms, ..Lease::default() }.encode()));
        for key in keys {
            changes.set(attached(id, key.as_bytes()), Some(key.as_bytes().clone()));
        }
        let mut boundary = self.store.boundary.lock();
        internal::change(&self.store.internal, &mut self.applied, changes)?;
        boundary.clone_from(&self.applied);
        Ok(())
    }

    /// The users, roles and tokens of this state, for [`Self::adopt_users`] of another.
    pub(crate) fn user_records(&self) -> Result<UserRecords, Error> {
        UserRecords::read(&self.store.internal, &self.applied)
    }

    /// Replaces all users, roles and tokens, and whether authentication is enabled.
    pub(crate) fn adopt_users(&mut self, later: &UserRecords, at: WallTime) -> Result<(), Error> {
        let writes = later.writes_since(&self.user_records()?);
        if writes.0.is_empty() {
            return Ok(());
        }
        if later.level > self.applied.level {
            // The records may have no meaning at the lower level.
            let raise = Command { principal: Principal::System, ..Command::new(at, Operation::Raise(later.level)) };
            self.apply_entry(self.applied.position.unwrap_or_default(), &[raise])?;
        }
        let mut boundary = self.store.boundary.lock();
        internal::change(&self.store.internal, &mut self.applied, writes)?;
        self.applied.users = later.users.clone();
        users::stop_copying_without_mirror(&self.store.internal, &mut self.applied)?;
        boundary.clone_from(&self.applied);
        Ok(())
    }

    /// Makes the next change take a revision of at least `floor`. Reads and watches continue at the current one.
    pub(crate) fn adopt_revision_floor(&mut self, floor: Revision) -> Result<(), Error> {
        let mut boundary = self.store.boundary.lock();
        mirrors::set_revision_floor(&self.store, &mut self.applied, floor)?;
        boundary.clone_from(&self.applied);
        Ok(())
    }

    /// Continues after the other store's last revision, and compacts the history before it, which is incomplete.
    pub(crate) fn finish_adoption(&mut self, last: Revision) {
        let revision = last.max(self.applied.revision);
        self.applied.revision = revision;
        self.applied.compacted = revision;
        self.applied.timeline.forget_before(revision);
        self.store.boundary.lock().clone_from(&self.applied);
    }
}

impl StateMachine {
    /// The keys whose current value is a placeholder. A later write may have kept one as its value.
    pub(crate) fn keys_without_value(&self, lost: &LostValues) -> Result<Vec<Key>, Error> {
        let space = &self.store.users;
        let mut keys = Vec::new();
        for (key, _) in lost.versions() {
            let Some(live) = space.find(key.as_ref(), self.applied.revision)? else { continue };
            let value = space.value(key.as_ref(), live)?;
            if !value.is_empty() && value == placeholder(value.len()) && keys.last() != Some(key) {
                keys.push(key.clone());
            }
        }
        Ok(keys)
    }

    /// Deletes keys, even those of a mirror.
    pub(crate) fn force_delete(&mut self, keys: &[Key], at: WallTime) -> Result<(), Error> {
        let mut boundary = self.store.boundary.lock();
        for key in keys {
            let mut context = TxnContext::new(&self.store, &self.applied);
            let Some(live) = context.find(key.as_ref())? else { continue };
            context.remove(key.as_bytes().clone(), &live)?;
            let effects = TxnAbort::split(context.finish(true, Vec::new()))?
                .map_err(|rejection| Error::Damaged(format!("{key} can't be deleted: {rejection}")))?;
            commit_effects(&self.store, &mut self.applied, effects, at)?;
        }
        boundary.clone_from(&self.applied);
        Ok(())
    }

    /// Skips one revision, and removes all history before it from the disk. No reader may be open.
    pub(crate) fn remove_history(&mut self) -> Result<(), Error> {
        self.skip_to(self.applied.revision.next());
        self.publish();
        let checkpointer = self.checkpointer();
        checkpointer.run()?;
        while self.reader().is_removing_versions() {
            checkpointer.compact()?;
        }
        checkpointer.flush()
    }
}
