//! Finds the writes that an old member has, and the cluster that has replaced its own lacks.

use super::{PendingRecovery, RecoverError, Survivor};
use crate::node::datadir::lineage::Ancestor;
use crate::state::StateReader;
use crate::types::{Member, Revision};

impl Survivor {
    /// Calls `read` with this member's last state, and with the last revision that is also in the `recovered` part,
    /// if that is known. Returns `None` if the member has no later command. Otherwise it builds the state, on disk.
    pub(crate) async fn read_unrecovered<T>(
        &self,
        recovered: Option<Ancestor>,
        read: impl FnOnce(&StateReader, Option<Revision>) -> T,
    ) -> Result<Option<T>, RecoverError> {
        let outline = self.outline().await?;
        let shared = recovered.and_then(|recovered| outline.last_shared(recovered.end?));
        if shared.is_some_and(|shared| outline.last_command <= Some(shared)) {
            return Ok(None);
        }
        let scratch = || PendingRecovery::replace(&self.directory, self.survey.cluster, Member::default());
        let revision = match shared {
            Some(shared) => Some(scratch()?.load(&self.survey, shared).await?.machine.applied().revision),
            None => recovered.and_then(|recovered| recovered.revision),
        };
        let scratch = scratch()?;
        let state = scratch.load(&self.survey, self.survey.last.index).await?;
        Ok(Some(read(&state.machine.reader(), revision)))
    }
}
