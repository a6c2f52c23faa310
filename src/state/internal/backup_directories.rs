//! The ids of the directories that the cluster archives to (`backup::store::repository::directory`).
//!
//! An unmounted mount point looks like a new directory. These records distinguish the two, on every member. A restored
//! or recovered cluster has the records of the point that it starts from. They are never removed.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::internal_keys::{BACKUP_DIRECTORY, InternalChanges, RecordKey};
use crate::state::command::Reply;
use crate::state::command::cost::{BYTES_PER_UNIT, SETTING};
use crate::state::command::rejection::TxnAbort;
use crate::state::command::replicated::{ApplyContext, Replicated};
use crate::state::internal;
use crate::state::level::Level;
use crate::state::mvcc::space::RecordSpace;
use crate::state::read::view::StateView;
use crate::storage::Error;
use crate::types::InternalRevision;

/// A URL can be longer than a key, so the keys hold its digest.
enum DirectoryKey<'a> {
    Current(&'a str),
    /// An id that was replaced. A directory that still has it must not take over again.
    Replaced(&'a str, u64),
}

impl RecordKey for DirectoryKey<'_> {
    fn into_bytes(self) -> Bytes {
        let (Self::Current(url) | Self::Replaced(url, _)) = self;
        let mut key = [&[BACKUP_DIRECTORY][..], &xxh3_128(url.as_bytes()).to_be_bytes()].concat();
        if let Self::Replaced(_, id) = self {
            key.extend(id.to_be_bytes());
        }
        key.into()
    }
}

fn was_replaced(space: &RecordSpace, url: &str, id: u64, at: InternalRevision) -> Result<bool, Error> {
    Ok(internal::get(space, DirectoryKey::Replaced(url, id), at)?.is_some())
}

/// Records the first id of a URL, or a new one that `replaces` it. Any other id changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupDirectory {
    /// The normalized URL.
    pub url: String,
    /// The id that a member has found there.
    pub id: u64,
    /// Whether it replaces a recorded id.
    pub replaces: bool,
}

impl Replicated for BackupDirectory {
    const KIND: u32 = 11;

    fn needed_level(&self) -> Level {
        Level::BACKUP_DIRECTORIES
    }

    fn apply(&self, ApplyContext { store, applied, .. }: ApplyContext<'_>) -> Result<Reply, TxnAbort> {
        let space = &store.internal;
        let at = applied.internal.turn;
        let mut changes = InternalChanges::default();
        if let Some(current) = internal::get_as::<u64>(space, DirectoryKey::Current(&self.url), at)? {
            if current == self.id || !self.replaces || was_replaced(space, &self.url, self.id, at)? {
                return Ok(Reply::Done);
            }
            changes.put(DirectoryKey::Replaced(&self.url, current), &true);
        }
        changes.put(DirectoryKey::Current(&self.url), &self.id);
        internal::change(space, applied, changes)?;
        Ok(Reply::Done)
    }

    fn cost(&self) -> usize {
        SETTING + self.url.len() / BYTES_PER_UNIT
    }
}

impl StateView {
    /// The recorded id of the directory with this normalized URL. Blocks on the disk.
    pub(crate) fn directory_id(&self, url: &str) -> Result<Option<u64>, Error> {
        internal::get_as(&self.store.internal, DirectoryKey::Current(url), self.internal_revision())
    }

    /// Whether the directory had this id, and has another one now. Blocks on the disk.
    pub(crate) fn was_directory_replaced(&self, url: &str, id: u64) -> Result<bool, Error> {
        was_replaced(&self.store.internal, url, id, self.internal_revision())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::state::command::{Command, Operation};
    use crate::state::load;
    use crate::state::{Batch, Outcome, Rejection, StateConfig, StateMachine};
    use crate::storage::MemoryEngine;
    use crate::test_support::golden;
    use crate::types::{LogIndex, LogPosition, NodeId, Revision, Term, WallTime};

    const URL: &str = "file:///srv/backup";

    fn found(id: u64, replaces: bool) -> Operation {
        Operation::BackupDirectory(BackupDirectory { url: URL.to_owned(), id, replaces })
    }

    fn apply(machine: &mut StateMachine, operation: Operation) -> Outcome {
        let index = machine.applied().position.map_or(LogIndex::new(1), |last| last.index.next());
        let position = LogPosition { term: Term::new(1), leader: NodeId::new(1), index };
        let outcome = machine.apply_entry(position, &[Command::new(WallTime::new(1), operation)]).unwrap().remove(0);
        machine.publish();
        outcome
    }

    #[test]
    fn the_first_id_stays_until_a_new_one_replaces_it_and_is_in_copies_of_the_state() {
        let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        apply(&mut machine, Operation::Raise(Level::new(11))).unwrap();
        let too_low = Rejection::LevelTooLow { level: Level::new(11), needed: Level::new(12) };
        assert_eq!(apply(&mut machine, found(9, false)), Err(too_low));
        apply(&mut machine, Operation::Raise(Level::new(12))).unwrap();
        for (id, replaces, recorded) in [(1, true, 1), (2, false, 1), (3, true, 3), (3, true, 3), (1, true, 3)] {
            apply(&mut machine, found(id, replaces)).unwrap();
            assert_eq!(machine.reader().view().directory_id(URL).unwrap(), Some(recorded), "after {id}");
        }

        let pinned = machine.pin();
        let copy = Arc::new(MemoryEngine::new());
        load(&*copy, pinned.applied(), pinned.records()).unwrap();
        let view = StateMachine::open(copy, StateConfig::default()).unwrap().reader().view();
        assert_eq!([URL, "file:///srv/other"].map(|url| view.directory_id(url).unwrap()), [Some(3), None]);
        assert_eq!([1, 2, 3].map(|id| view.was_directory_replaced(URL, id).unwrap()), [true, false, false]);
        assert_eq!(view.revision(), Revision::ZERO);
    }

    #[test]
    fn the_bytes_of_the_command_and_of_the_record_keys_stay_readable() {
        let commands = vec![Command::new(WallTime::new(1), found(300, true))];
        let examples = [
            ("batch", Batch::new(&commands).as_bytes().to_vec()),
            ("current", DirectoryKey::Current(URL).into_bytes().to_vec()),
            ("replaced", DirectoryKey::Replaced(URL, 300).into_bytes().to_vec()),
        ];
        let stored = golden::check("commands-v5-directories", examples);
        assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).commands(), Ok(commands));
    }
}
