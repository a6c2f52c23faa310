//! Splits a mirror's command of several revisions, so that a restore can stop between them.

use super::{MirrorChange, MirrorProgress};
use crate::state::command::{Command, Operation};
use crate::state::level::Level;

impl Command {
    /// Splits a mirror command with several steps into one command per step. Applied in order up to the first
    /// rejection, those commands give the same state as the original.
    pub(crate) fn split_mirror_steps(&self, level: Level) -> Option<Vec<Self>> {
        let Operation::Mirror(change) = &self.operation else { return None };
        let (MirrorChange::Take { name, was, .. } | MirrorChange::TakeLeased { name, was, .. }) = change else {
            return None;
        };
        let mut progress = was.clone();
        let mut changes = Vec::new();
        let mut advance = |now: &MirrorProgress| (name.clone(), std::mem::replace(&mut progress, now.clone()));
        if let MirrorChange::Take { steps, .. } = change {
            for step in steps {
                let (name, was) = advance(&step.now);
                changes.push(MirrorChange::Take { name, was, steps: vec![step.clone()] });
            }
        } else if let MirrorChange::TakeLeased { steps, completes_leases, .. } = change {
            for leased in steps {
                let (name, was) = advance(&leased.step.now);
                let completes_leases = *completes_leases && changes.len() + 1 == steps.len();
                changes.push(MirrorChange::TakeLeased { name, was, steps: vec![leased.clone()], completes_leases });
            }
        }
        let command = |change| Self {
            proposed_at: self.proposed_at,
            principal: self.principal.clone(),
            request: None,
            operation: Operation::Mirror(change),
        };
        let is_split = changes.len() > 1 && self.operation.check_storable(level).is_ok();
        is_split.then(|| changes.into_iter().map(command).collect())
    }
}
