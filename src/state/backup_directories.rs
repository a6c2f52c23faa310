//! The directories that the cluster has archived to.
//!
//! An unmounted mount point looks like a new, empty directory. These records tell them apart, on every member and in
//! every restored or recovered cluster. They are never removed.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::internal;
use super::internal_keys::{BACKUP_DIRECTORY, InternalChanges, RecordKey};
use super::level::Level;
use super::rejection::Rejection;
use super::schema::Applied;
use super::space::RecordSpace;
use super::view::StateView;
use crate::storage::Error;

/// A URL can be longer than a key, so the key holds its digest.
struct DirectoryKey<'a>(&'a str);

impl RecordKey for DirectoryKey<'_> {
    fn into_bytes(self) -> Bytes {
        [&[BACKUP_DIRECTORY][..], &xxh3_128(self.0.as_bytes()).to_be_bytes()].concat().into()
    }
}

/// Records a directory. Several members may propose the same one; a repetition changes nothing.
pub(super) fn record(space: &RecordSpace, applied: &mut Applied, url: &str) -> Result<Result<(), Rejection>, Error> {
    if applied.level < Level::BACKUP_DIRECTORIES {
        return Ok(Err(Rejection::LevelTooLow { level: applied.level, needed: Level::BACKUP_DIRECTORIES }));
    }
    if internal::get(space, DirectoryKey(url), applied.internal.turn)?.is_none() {
        let mut changes = InternalChanges::default();
        changes.put(DirectoryKey(url), &true);
        internal::change(space, applied, changes)?;
    }
    Ok(Ok(()))
}

impl StateView {
    /// Whether the cluster has archived to the directory with this normalized URL. Blocks on the disk.
    pub(crate) fn has_archived_to(&self, url: &str) -> Result<bool, Error> {
        Ok(internal::get(&self.store.internal, DirectoryKey(url), self.internal_revision())?.is_some())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::state::command::{Command, Operation};
    use crate::state::{Batch, Reply, StateConfig, StateMachine, load};
    use crate::storage::MemoryEngine;
    use crate::test_support::golden;
    use crate::types::{LogIndex, LogPosition, NodeId, Revision, Term, WallTime};

    const URL: &str = "file:///srv/backup";

    fn command() -> Command {
        Command::new(WallTime::new(1), Operation::BackupDirectory(URL.to_owned()))
    }

    #[test]
    fn a_directory_is_recorded_once_from_level_12_on_and_is_in_copies_of_the_state() {
        let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), StateConfig::default()).unwrap();
        let mut indexes = (1..).map(LogIndex::new);
        let mut apply = |command: Command| {
            let position = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: indexes.next().unwrap() };
            (machine.apply_entry(position, &[command]).unwrap().remove(0), machine.applied().hash)
        };
        let raise = |level| Command::new(WallTime::new(1), Operation::Raise(Level::new(level)));
        let (_, before) = apply(raise(11));
        let too_low = Rejection::LevelTooLow { level: Level::new(11), needed: Level::new(12) };
        assert_eq!(apply(command()), (Err(too_low), before));
        apply(raise(12)).0.unwrap();
        let (outcome, recorded) = apply(command());
        assert!(outcome.is_ok() && recorded != before);
        assert_eq!(apply(command()), (Ok(Reply::Target), recorded));

        let (pinned, copy) = (machine.pin(), Arc::new(MemoryEngine::new()));
        load(&*copy, pinned.applied(), pinned.records()).unwrap();
        let view = StateMachine::open(copy, StateConfig::default()).unwrap().reader().view();
        assert!(view.has_archived_to(URL).unwrap() && !view.has_archived_to("file:///srv/other").unwrap());
        assert_eq!(view.revision(), Revision::ZERO);
    }

    #[test]
    fn the_bytes_of_the_command_and_of_the_record_key_stay_readable() {
        let examples =
            [("batch", Batch::new(&[command()]).as_bytes().to_vec()), ("key", DirectoryKey(URL).into_bytes().to_vec())];
        let stored = golden::check("commands-v5-directories", examples);
        assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).commands(), Ok(vec![command()]));
    }
}
