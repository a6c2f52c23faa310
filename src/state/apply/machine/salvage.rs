//! Removes lost values from a state that was loaded with placeholders for them, and that serves nothing yet.
//!
//! A placeholder's record has the hash of the original. So the state hash is right again once compaction has removed
//! it, and no snapshot can be written before that.

use super::StateMachine;
use crate::state::apply::txn::{TxnContext, commit_effects};
use crate::state::command::rejection::TxnAbort;
use crate::state::disk::lost_values::{LostValues, placeholder};
use crate::storage::Error;
use crate::types::{Key, WallTime};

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
