//! The three operations on the applied marker itself: the backup targets, the format level and the compaction revision.

use crate::state::command::Reply;
use crate::state::command::rejection::{Rejection, TxnAbort};
use crate::state::command::replicated::{ApplyContext, Replicated};
use crate::state::internal;
use crate::state::internal::backup_targets::TargetChange;
use crate::state::internal::internal_keys::{InternalChanges, InternalKey};
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::store::Store;
use crate::storage::Error;
use crate::types::Revision;

impl Replicated for TargetChange {
    const KIND: u32 = 1;

    fn needed_level(&self) -> Level {
        Level::FIRST
    }

    fn apply(&self, ApplyContext { store, applied, .. }: ApplyContext<'_>) -> Result<Reply, TxnAbort> {
        applied.targets.apply(self)?;
        store_targets(store, applied, [self.name()])?;
        Ok(Reply::Done)
    }
}

/// Raises the format level to this one. A level that is not higher changes nothing.
impl Replicated for Level {
    const KIND: u32 = 2;

    fn needed_level(&self) -> Level {
        Level::FIRST
    }

    fn apply(&self, ApplyContext { store, applied, command, .. }: ApplyContext<'_>) -> Result<Reply, TxnAbort> {
        let before = applied.level;
        applied.level = before.max(*self);
        if before < Level::COMPACTION && applied.level >= Level::COMPACTION {
            // The first sample of the timeline covers everything that was written before this level.
            applied.timeline.note(command.proposed_at, applied.revision, 0);
        }
        if before < Level::INTERNAL_RECORDS {
            let targets = applied.targets.clone();
            store_targets(store, applied, targets.iter().map(|(name, _)| name))?;
        }
        Ok(Reply::Done)
    }
}

/// Compacts the history below this revision. From [`Level::CHECKED_APPLY`] on, a revision that is already compacted is
/// rejected, as etcd's clients expect.
impl Replicated for Revision {
    const KIND: u32 = 3;

    fn needed_level(&self) -> Level {
        Level::COMPACTION
    }

    fn apply(&self, ApplyContext { applied, .. }: ApplyContext<'_>) -> Result<Reply, TxnAbort> {
        let requested = *self;
        let oldest = applied.compacted;
        if requested > applied.revision {
            return Err(Rejection::NotWritten { requested, newest: applied.revision }.into());
        }
        if applied.level >= Level::CHECKED_APPLY && oldest > Revision::ZERO && requested <= oldest {
            return Err(Rejection::Compacted { requested, oldest }.into());
        }
        applied.compacted = oldest.max(requested);
        applied.timeline.forget_before(applied.compacted);
        Ok(Reply::Done)
    }
}

/// Writes the named backup targets to internal records, if the format level has those.
fn store_targets<'a>(
    store: &Store,
    applied: &mut Applied,
    names: impl IntoIterator<Item = &'a str>,
) -> Result<(), Error> {
    if applied.level < Level::INTERNAL_RECORDS {
        return Ok(());
    }
    let mut changes = InternalChanges::default();
    for name in names {
        changes.set(InternalKey::Target(name), applied.targets.get(name).cloned());
    }
    internal::change(&store.internal, applied, changes)
}
