//! Recovers from a snapshot in which some long values are corrupt.
//!
//! They are loaded as placeholders. If they are only history, which a recovery compacts anyway, nothing is lost.
//! Otherwise the operator must ask for a salvage, which deletes the keys that have no value.

use super::{RecoverError, RevisionBump};
use crate::clock;
use crate::state::command::Command;
use crate::state::{LostValues, StateMachine};
use crate::storage;
use crate::types::{Key, LogPosition};

/// The placeholders in a state that is being recovered.
#[derive(Debug, Default)]
pub(crate) struct Placeholders {
    pub(crate) values: LostValues,
    /// The replayed commands from the first one on that may have read one. Its outcome can change all later revisions.
    doubtful_writes: u64,
}

/// What a salvage has lost.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct SalvageReport {
    pub(crate) deleted_keys: Vec<Key>,
    /// The writes that may have had another outcome in the old cluster.
    pub(crate) doubtful_writes: u64,
}

impl Placeholders {
    pub(super) fn new(values: LostValues) -> Self {
        Self { values, doubtful_writes: 0 }
    }

    /// Applies an entry, and counts the commands that may read a placeholder.
    pub(crate) fn apply_entry(
        &mut self,
        machine: &mut StateMachine,
        position: LogPosition,
        commands: &[Command],
    ) -> Result<(), storage::Error> {
        if self.values.is_empty() || commands.is_empty() {
            return machine.apply_entry(position, commands).map(drop);
        }
        for command in commands {
            machine.publish();
            let may_read = self.values.prepare_replay(command, &machine.reader()).unwrap_or(true);
            self.doubtful_writes += u64::from(may_read || self.doubtful_writes > 0);
            machine.apply_entry(position, std::slice::from_ref(command))?;
        }
        Ok(())
    }

    /// Removes the placeholders from the state. Fails if that loses anything, unless it `may_salvage`.
    pub(super) fn remove(
        self,
        machine: &mut StateMachine,
        raise: RevisionBump,
        may_salvage: bool,
    ) -> Result<SalvageReport, RecoverError> {
        let Self { values, doubtful_writes } = self;
        if values.is_empty() {
            return Ok(SalvageReport::default());
        }
        let deleted_keys = machine.keys_without_value(&values)?;
        let keeps_history = match raise {
            RevisionBump::By(skipped) => skipped == 0,
            RevisionBump::To(revision) => revision <= machine.applied().revision,
        };
        if !may_salvage && (!deleted_keys.is_empty() || doubtful_writes > 0 || keeps_history) {
            return Err(RecoverError::Storage(storage::Error::Damaged(format!(
                "these values are lost: {values} (current values: {}; later writes that may depend on them: \
                 {doubtful_writes}). Prefer another member or a backup. On a running member, 'quorate verify' \
                 may repair them. Otherwise give --salvage, which deletes the \
                 keys without a value and compacts the history",
                deleted_keys.len()
            ))));
        }
        machine.force_delete(&deleted_keys, clock::wall())?;
        machine.remove_history()?;
        Ok(SalvageReport { deleted_keys, doubtful_writes })
    }
}
