//! Finds the writes that an old member has, and the cluster that has replaced its own lacks.

use super::{PendingRecovery, RecoverError, Survivor};
use crate::state::StateReader;
use crate::types::{LogPosition, Member, Revision};

/// How much of an old cluster's history a new one has. The default is nothing, or unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RecoveredPart {
    /// The last entry.
    pub(crate) end: Option<LogPosition>,
    /// The revision after that entry, if the entry was committed.
    pub(crate) revision: Option<Revision>,
}

impl Survivor {
    /// Calls `read` with this member's last state, and with the last revision that is also in the `recovered` part.
    /// Returns `None` if the member has no command after that part. Otherwise it builds the state, on disk.
    pub(crate) async fn read_unrecovered<T>(
        &self,
        recovered: RecoveredPart,
        read: impl FnOnce(&StateReader, Revision) -> T,
    ) -> Result<Option<T>, RecoverError> {
        let outline = self.outline().await?;
        let shared = recovered.end.and_then(|end| outline.last_shared(end));
        if shared.is_some_and(|shared| outline.last_command <= Some(shared)) {
            return Ok(None);
        }
        let scratch = || PendingRecovery::replace(&self.directory, self.survey.cluster, Member::default());
        let revision = match shared {
            Some(shared) => scratch()?.load(&self.survey, shared).await?.machine.applied().revision,
            None => recovered.revision.unwrap_or_default(),
        };
        let scratch = scratch()?;
        let state = scratch.load(&self.survey, self.survey.last.index).await?;
        Ok(Some(read(&state.machine.reader(), revision)))
    }
}
