//! Summarizes the input of a recovery for comparison with archives: its log ids, and its declared backup targets.

use bytes::Bytes;
use openraft::EntryPayload;

use super::source::{OpenSource, blocking, unreadable, unusable};
use super::{RecoverError, Survey};
use crate::raft::log_store::LogConfig;
use crate::raft::types::Entry;
use crate::state::TargetChange;
use crate::state::command::Operation;
use crate::state::snapshot::SnapshotReader;
use crate::types::{LogIndex, LogPosition};

/// The log ids and backup targets of surveyed data.
#[derive(Debug, Default)]
pub(crate) struct LogOutline {
    /// The last entry of the snapshot.
    snapshot: Option<LogPosition>,
    /// The last entry of each leader after the snapshot, in order.
    leader_ends: Vec<LogPosition>,
    /// The last entry after the snapshot that has commands.
    pub(crate) last_command: Option<LogIndex>,
    /// The names and declarations of the backup targets that may be in use, oldest first.
    pub(crate) declarations: Vec<(String, Bytes)>,
    /// No later entry changes users, backup targets or members.
    pub(crate) last_access_change: LogIndex,
}

impl LogOutline {
    pub(crate) async fn read(survey: &Survey, config: LogConfig) -> Result<Self, RecoverError> {
        let mut outline = Self::default();
        if let Some(file) = survey.snapshot.clone() {
            outline.snapshot = Some(file.position);
            outline.last_access_change = file.position.index;
            let read = move || {
                SnapshotReader::open(&file.path)
                    .and_then(|reader| reader.without_sha256().declared_targets())
                    .map_err(|error| unusable(&file.path, error.into()))
            };
            outline.declarations.extend(blocking(read).await?);
        }
        let source = OpenSource::reopen(survey, config).await?;
        source.each_entry(|entry| outline.add(&entry, survey.committed)).await?;
        Ok(outline)
    }

    fn add(&mut self, entry: &Entry, committed: Option<LogPosition>) -> Result<(), RecoverError> {
        let position = LogPosition::from(entry.log_id);
        self.leader_ends.pop_if(|end| has_same_leader(*end, position));
        self.leader_ends.push(position);
        if matches!(entry.payload, EntryPayload::Membership(_)) {
            self.last_access_change = position.index;
        }
        let EntryPayload::Normal(batch) = &entry.payload else { return Ok(()) };
        self.last_command = Some(position.index);
        for command in batch.commands().map_err(|error| unreadable(entry.log_id.index, &error))? {
            if matches!(command.operation, Operation::Users(_) | Operation::Target(_)) {
                self.last_access_change = position.index;
            }
            let Operation::Target(change) = command.operation else { continue };
            // After an uncommitted change, the cluster may have gone on with either declaration.
            if Some(position) <= committed {
                self.declarations.retain(|(known, declaration)| match &change {
                    TargetChange::Add { .. } => true,
                    TargetChange::Replace { was, .. } => declaration != was,
                    TargetChange::Remove { name } => known != name,
                });
            }
            if let TargetChange::Add { name, declaration } | TargetChange::Replace { name, declaration, .. } = change {
                self.declarations.push((name, declaration));
            }
        }
        Ok(())
    }

    /// Whether the data includes this committed entry, and therefore all entries before it.
    pub(crate) fn contains(&self, committed: LogPosition) -> bool {
        if self.snapshot.is_some_and(|end| committed.index <= end.index) {
            return true;
        }
        let end = self.leader_ends.get(self.leader_ends.partition_point(|end| end.index < committed.index));
        end.is_some_and(|end| has_same_leader(*end, committed))
    }

    /// The last entry that another log of this cluster, which ends at `end`, has too. `None` if it is not known,
    /// because it lies before the end of the snapshot.
    pub(crate) fn last_shared(&self, end: LogPosition) -> Option<LogIndex> {
        // The entries of a later leader are new, even at an index that the other log has.
        let is_not_later = |own: &&LogPosition| (own.term, own.leader) <= (end.term, end.leader);
        let last = self.snapshot.iter().chain(&self.leader_ends).take_while(is_not_later).last()?;
        Some(last.index.min(end.index)).filter(|shared| self.snapshot.is_none_or(|snapshot| snapshot.index <= *shared))
    }
}

fn has_same_leader(one: LogPosition, other: LogPosition) -> bool {
    one.term == other.term && one.leader == other.leader
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{NodeId, Term};

    fn at(term: u64, leader: u64, index: u64) -> LogPosition {
        LogPosition { term: Term::new(term), leader: NodeId::new(leader), index: LogIndex::new(index) }
    }

    #[test]
    fn a_log_shares_no_entry_after_the_end_of_another_or_from_a_later_leader() {
        let leader_ends = vec![at(2, 1, 15), at(4, 3, 20)];
        let outline = LogOutline { snapshot: Some(at(2, 1, 10)), leader_ends, ..LogOutline::default() };
        for (end, shared) in [
            (at(4, 3, 25), Some(20)),
            (at(4, 3, 18), Some(18)),
            (at(2, 1, 17), Some(15)),
            (at(2, 1, 10), Some(10)),
            (at(2, 1, 9), None),
            (at(1, 1, 12), None),
        ] {
            assert_eq!(outline.last_shared(end), shared.map(LogIndex::new), "{end}");
        }
    }

    #[test]
    fn an_entry_is_contained_only_if_its_whole_log_id_matches() {
        let leader_ends = vec![at(2, 1, 15), at(4, 3, 20)];
        let outline = LogOutline { snapshot: Some(at(2, 1, 10)), leader_ends, ..LogOutline::default() };
        for contained in [at(1, 2, 3), at(2, 1, 10), at(2, 1, 15), at(4, 3, 16), at(4, 3, 20)] {
            assert!(outline.contains(contained), "{contained}");
        }
        // The first has a lower term and index than the log's end, but a later leader can have committed it.
        for missing in [at(2, 1, 16), at(4, 2, 17), at(5, 1, 12), at(4, 3, 21)] {
            assert!(!outline.contains(missing), "{missing}");
        }
    }
}
