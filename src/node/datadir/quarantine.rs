//! Moves a member's data into a folder when the node joins under a new id, and removes it once it is not needed.
//!
//! ```text
//! damaged-<n>/           corrupt data: identity, log and snapshots as they were found; briefly also the state
//! before-recovery-<n>/   the data from before a join that the operator has requested; never removed
//! <either>.tmp/          while parts are being moved; the next attempt continues after a crash
//! ```
//!
//! After a crash, the data directory is either empty or still refused. Of corrupt data, only the state, which can be
//! rebuilt, is removed before the node is a member again. The newest quarantine folder is never removed.
//!
//! A part on another disk stays in place: its contents are copied into the folder, and then removed.

use std::fs;
use std::path::{Path, PathBuf};

use super::error::DirectoryError;
use super::files::{exists, failed, names, sync};
use super::markers;
use super::parts::{self, PARTS};
use crate::host;
use crate::host::data_files::{BEFORE_RECOVERY, DAMAGED, LOG, Replacement, STATE};
use crate::host::tasks::{Task, Tasks};
use crate::raft::RaftNode;
use crate::types::DesiredRole;

/// The prefix of the quarantine folders; a number follows.
pub(in crate::node) const PREFIX: &str = DAMAGED.name;

/// The suffix of an incomplete folder.
const UNFINISHED: &str = ".tmp";

/// The state store's folder. It can be rebuilt, so it is not kept in quarantine.
const REBUILT: &str = STATE.name;

/// The incomplete folders of both kinds, by the names that they will have.
fn unfinished_folders(dir: &Path) -> Result<Vec<String>, DirectoryError> {
    let is_folder = |name: &&str| name.starts_with(PREFIX) || name.starts_with(BEFORE_RECOVERY.name);
    Ok(names(dir)?
        .iter()
        .filter_map(|name| name.strip_suffix(UNFINISHED))
        .filter(is_folder)
        .map(String::from)
        .collect())
}

/// Completes the interrupted moves once nothing is left to move, so that the next one gets a new folder.
pub(in crate::node) fn finish(dir: &Path) -> Result<(), DirectoryError> {
    if unfinished_folders(dir)?.is_empty() || parts::any_holds_data(dir)? {
        return Ok(());
    }
    close_folders(dir)
}

/// Gives the incomplete folders their final names. The data that they were meant for must be gone from the directory.
pub(super) fn close_folders(dir: &Path) -> Result<(), DirectoryError> {
    for name in unfinished_folders(dir)? {
        let moving = dir.join(format!("{name}{UNFINISHED}"));
        fs::rename(&moving, dir.join(name)).map_err(failed("rename", &moving))?;
        sync(dir)?;
    }
    Ok(())
}

/// Whether an incomplete folder contains the log. If `log/` is on another disk, the original may then be partly
/// deleted and lack votes.
pub(super) fn has_taken_log(dir: &Path) -> Result<bool, DirectoryError> {
    Ok(unfinished_folders(dir)?.iter().any(|name| LOG.at(&dir.join(format!("{name}{UNFINISHED}"))).is_dir()))
}

/// The folders in a node's directory that are complete, oldest first.
pub(in crate::node) fn folders(dir: &Path) -> Result<Vec<PathBuf>, DirectoryError> {
    let mut numbers: Vec<u64> = names(dir)?.iter().filter_map(|name| name.strip_prefix(PREFIX)?.parse().ok()).collect();
    numbers.sort_unstable();
    Ok(numbers.into_iter().map(|number| dir.join(format!("{PREFIX}{number}"))).collect())
}

/// Moves a member's data into a new quarantine folder. Returns that folder, or `None` if there was no data.
pub(in crate::node) fn quarantine_data(dir: &Path) -> Result<Option<PathBuf>, DirectoryError> {
    move_data(dir, PREFIX, &[REBUILT])
}

/// As [`quarantine_data`], into a folder that keeps all parts and is never removed.
pub(in crate::node) fn preserve_data(dir: &Path) -> Result<Option<PathBuf>, DirectoryError> {
    move_data(dir, BEFORE_RECOVERY.name, &[])
}

/// The parts in `dispensable` are removed instead of being copied from another disk.
fn move_data(dir: &Path, prefix: &str, dispensable: &[&str]) -> Result<Option<PathBuf>, DirectoryError> {
    let names = names(dir)?;
    let numbered = |name: &String| {
        let number = name.strip_prefix(prefix)?.trim_end_matches(UNFINISHED).parse().ok();
        number.filter(|number| *number < u64::MAX)
    };
    let unfinished = names.iter().find(|name| name.starts_with(prefix) && name.ends_with(UNFINISHED));
    let number = unfinished.and_then(numbered).unwrap_or(names.iter().filter_map(numbered).max().unwrap_or(0_u64) + 1);
    let complete = dir.join(format!("{prefix}{number}"));
    let moving = dir.join(format!("{prefix}{number}{UNFINISHED}"));
    if unfinished.is_none() {
        if !parts::any_holds_data(dir)? {
            return finish(dir).map(|()| None);
        }
        fs::create_dir(&moving).map_err(failed("create", &moving))?;
    }
    let (external, local): (Vec<&str>, Vec<&str>) = PARTS.iter().partition(|part| parts::is_external(&dir.join(part)));
    for part in &external {
        let from = dir.join(part);
        let to = moving.join(part);
        if !dispensable.contains(part) && !exists(&to)? {
            sync(dir)?;
            parts::save_copy(&from, &to)?;
        }
        parts::clear(&from)?;
    }
    for (number, part) in local.iter().enumerate() {
        let from = dir.join(part);
        let to = moving.join(part);
        if exists(&from)?
            && let Err(error) = fs::rename(&from, &to)
        {
            // Move the earlier parts back, as far as possible.
            for moved in &local[..number] {
                fs::rename(moving.join(moved), dir.join(moved)).ok();
            }
            fs::remove_dir(&moving).ok();
            return Err(failed("move", &from)(error));
        }
    }
    markers::move_to(dir, &moving, Replacement::Rejoin)?;
    sync(&moving)?;
    fs::rename(&moving, &complete).map_err(failed("rename", &moving))?;
    sync(dir)?;
    // An incomplete folder of the other kind would make the new member's log count as lost.
    close_folders(dir)?;
    Ok(Some(complete))
}

/// Removes the state from all folders, because the rejoined node needs the disk space.
pub(super) fn remove_states(dir: &Path) -> Result<(), DirectoryError> {
    folders(dir)?.iter().try_for_each(|folder| remove(&folder.join(REBUILT)))
}

/// Removes all folders but the newest. Called once the node is a member again.
pub(super) fn remove_all_but_newest(dir: &Path) -> Result<(), DirectoryError> {
    let folders = folders(dir)?;
    folders.iter().rev().skip(1).try_for_each(|folder| remove(folder))
}

fn remove(folder: &Path) -> Result<(), DirectoryError> {
    if exists(folder)? { fs::remove_dir_all(folder).map_err(failed("remove", folder)) } else { Ok(()) }
}

/// Frees the disk space of quarantined state. Runs at every start, because a crash may have interrupted it. Nothing
/// waits for it, because the state may be large.
pub(in crate::node) fn remove_quarantined_state(tasks: &Tasks, dir: &Path) {
    tasks.spawn(Task::restarting("quarantine cleanup", dir.to_owned(), |dir| async move {
        if let Ok(Err(error)) = host::blocking(move || remove_states(&dir)).await {
            tracing::warn!(%error, "can't remove quarantined state");
        }
    }));
}

/// Removes all quarantine folders but the newest, once this node is a full member again.
pub(in crate::node) fn prune_quarantine(tasks: &Tasks, dir: &Path, raft: &RaftNode) {
    if !folders(dir).is_ok_and(|folders| !folders.is_empty()) {
        return;
    }
    tracing::warn!(dir = %dir.display(), "corrupt data is quarantined in damaged-*; check the disk, then remove it");
    let inputs = (raft.clone(), dir.to_owned(), tasks.stopping().clone());
    tasks.spawn(Task::restarting("quarantine pruning", inputs, |(raft, dir, stopping)| async move {
        let mut changes = raft.changes();
        let is_member =
            || raft.committed_roster().members.get(&raft.id()).is_some_and(|me| me.wish == DesiredRole::Stay);
        while !is_member() {
            if stopping.run_until_cancelled(changes.changed()).await.is_none() {
                return;
            }
        }
        if let Ok(Err(error)) = host::blocking(move || remove_all_but_newest(&dir)).await {
            tracing::warn!(%error, "can't remove older quarantined data");
        }
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(dir: &Path, text: &str) {
        for part in PARTS {
            if part == "identity" {
                fs::write(dir.join(part), text).unwrap();
            } else {
                fs::create_dir(dir.join(part)).unwrap();
                fs::write(dir.join(part).join("file"), text).unwrap();
            }
        }
    }

    #[test]
    fn only_the_members_data_is_quarantined() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(quarantine_data(dir.path()).unwrap(), None, "the directory has no data");
        fill(dir.path(), "old");
        fs::write(dir.path().join("LOCK"), "").unwrap();
        let complete = quarantine_data(dir.path()).unwrap().unwrap();
        assert_eq!(complete, dir.path().join("damaged-1"));
        let mut left = names(dir.path()).unwrap();
        left.sort();
        assert_eq!(left, ["LOCK", "damaged-1"]);
        assert_eq!(fs::read_to_string(complete.join("log/file")).unwrap(), "old");
        assert_eq!(quarantine_data(dir.path()).unwrap(), None, "no data is left");
    }

    #[test]
    fn an_interrupted_quarantine_resumes_in_the_same_folder() {
        for moved in 0..=PARTS.len() {
            let dir = tempfile::tempdir().unwrap();
            fill(dir.path(), "old");
            fs::create_dir(dir.path().join("damaged-1.tmp")).unwrap();
            for part in &PARTS[..moved] {
                fs::rename(dir.path().join(part), dir.path().join("damaged-1.tmp").join(part)).unwrap();
            }
            assert_eq!(folders(dir.path()).unwrap(), [] as [PathBuf; 0], "it is not complete");
            let complete = quarantine_data(dir.path()).unwrap().unwrap();
            assert_eq!(names(&complete).unwrap().len(), PARTS.len(), "after {moved} parts");
            assert_eq!(names(dir.path()).unwrap(), ["damaged-1"]);
        }
    }

    #[test]
    fn a_quarantine_that_only_lacks_its_final_rename_is_finished_before_the_next() {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), "old");
        let moving = dir.path().join("damaged-1.tmp");
        fs::create_dir(&moving).unwrap();
        for part in &PARTS[..3] {
            fs::rename(dir.path().join(part), moving.join(part)).unwrap();
        }
        // The temporary file of another interrupted write must be ignored.
        fs::write(dir.path().join("identity.tmp"), "").unwrap();
        finish(dir.path()).unwrap();
        assert!(moving.exists(), "the identity is not moved yet");
        fs::rename(dir.path().join("identity"), moving.join("identity")).unwrap();
        finish(dir.path()).unwrap();
        fill(dir.path(), "new");
        finish(dir.path()).unwrap();
        assert_eq!(quarantine_data(dir.path()).unwrap().unwrap(), dir.path().join("damaged-2"));
        assert_eq!(fs::read_to_string(dir.path().join("damaged-1/identity")).unwrap(), "old");
    }

    #[test]
    fn cleanup_keeps_only_the_newest_quarantine_folder_and_removes_its_state_store() {
        let dir = tempfile::tempdir().unwrap();
        for life in ["first", "second", "third"] {
            fill(dir.path(), life);
            quarantine_data(dir.path()).unwrap().unwrap();
        }
        assert_eq!(folders(dir.path()).unwrap().len(), 3);
        remove_states(dir.path()).unwrap();
        for _ in 0..2 {
            remove_all_but_newest(dir.path()).unwrap();
            let left = dir.path().join("damaged-3");
            assert_eq!(folders(dir.path()).unwrap(), std::slice::from_ref(&left));
            assert_eq!(fs::read_to_string(left.join("identity")).unwrap(), "third");
            assert!(!left.join("state").exists() && left.join("log").exists());
        }
        fill(dir.path(), "fourth");
        assert_eq!(
            quarantine_data(dir.path()).unwrap().unwrap(),
            dir.path().join("damaged-4"),
            "numbers are not reused"
        );
    }

    #[test]
    fn preserved_data_is_complete_wherever_its_move_was_interrupted_and_is_never_pruned() {
        for moved in 0..=PARTS.len() {
            let dir = tempfile::tempdir().unwrap();
            fill(dir.path(), "old");
            fs::write(dir.path().join("quarantined.json"), "").unwrap();
            fs::create_dir(dir.path().join("before-recovery-1")).unwrap();
            let moving = dir.path().join("before-recovery-2.tmp");
            fs::create_dir(&moving).unwrap();
            for part in &PARTS[..moved] {
                fs::rename(dir.path().join(part), moving.join(part)).unwrap();
            }
            assert_eq!(has_taken_log(dir.path()).unwrap(), moved >= 3);
            let folder = preserve_data(dir.path()).unwrap().unwrap();
            remove_states(dir.path()).unwrap();
            remove_all_but_newest(dir.path()).unwrap();
            assert_eq!(folder, dir.path().join("before-recovery-2"));
            for file in ["identity", "log/file", "snapshots/file", "state/file", "quarantined.json"] {
                assert!(folder.join(file).exists(), "{file} after {moved} parts");
            }
            assert_eq!(names(dir.path()).unwrap().len(), 2, "after {moved} parts");
        }
    }

    #[test]
    fn preserved_data_includes_a_state_on_another_disk_even_if_that_was_half_cleared() {
        for is_resumed in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let disk = parts::link_to_new_disk(dir.path(), "state");
            for file in ["identity", "state/1", "state/2"] {
                fs::write(dir.path().join(file), file).unwrap();
            }
            if is_resumed {
                parts::save_copy(&dir.path().join("state"), &dir.path().join("before-recovery-1.tmp/state")).unwrap();
                fs::remove_file(dir.path().join("state/1")).unwrap();
            }
            let folder = preserve_data(dir.path()).unwrap().unwrap();
            for file in ["identity", "state/1", "state/2"] {
                assert_eq!(fs::read_to_string(folder.join(file)).unwrap(), file);
            }
            assert_eq!(names(disk.path()).unwrap(), ["lost+found"]);
        }
    }

    #[test]
    fn a_move_completes_an_interrupted_one_of_the_other_kind() {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), "old");
        fs::create_dir_all(dir.path().join("damaged-1.tmp/log")).unwrap();
        preserve_data(dir.path()).unwrap().unwrap();
        assert!(!has_taken_log(dir.path()).unwrap() && dir.path().join("damaged-1/log").exists());
    }

    #[test]
    fn a_failed_move_leaves_all_parts_in_place() {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), "old");
        // A folder can't be renamed onto a file.
        let moving = dir.path().join("damaged-1.tmp");
        fs::create_dir(&moving).unwrap();
        fs::write(moving.join("log"), "in the way").unwrap();
        assert!(quarantine_data(dir.path()).is_err());
        assert!(PARTS.iter().all(|part| dir.path().join(part).exists()));
    }

    #[test]
    fn quarantine_neither_copies_nor_removes_unrelated_files_on_a_symlinked_disk() {
        let dir = tempfile::tempdir().unwrap();
        let disk = parts::link_to_new_disk(dir.path(), "snapshots");
        for part in ["state", "log"] {
            std::os::unix::fs::symlink(disk.path(), dir.path().join(part)).unwrap();
        }
        for file in ["1-9.snapshot", "1", "r-0.wal", "photo.jpg"] {
            fs::write(disk.path().join(file), file).unwrap();
        }
        let folder = quarantine_data(dir.path()).unwrap().unwrap();
        assert_eq!(names(&folder.join("snapshots")).unwrap(), ["1-9.snapshot"]);
        assert_eq!(names(&folder.join("log")).unwrap(), ["r-0.wal"]);
        let mut left = names(disk.path()).unwrap();
        left.sort();
        assert_eq!(left, ["lost+found", "photo.jpg"]);
    }

    #[test]
    fn quarantine_empties_subdirectories_on_other_disks_and_keeps_their_symlinks() {
        for is_resumed in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let disks = ["log", "state"].map(|part| parts::link_to_new_disk(dir.path(), part));
            assert_eq!(quarantine_data(dir.path()).unwrap(), None, "they are empty");
            for file in ["identity", "log/a.wal", "log/end", "state/1", "state/2.condemned"] {
                fs::write(dir.path().join(file), file).unwrap();
            }
            if is_resumed {
                parts::save_copy(&dir.path().join("log"), &dir.path().join("damaged-1.tmp/log")).unwrap();
                fs::remove_file(dir.path().join("log/end")).unwrap();
            }
            let folder = quarantine_data(dir.path()).unwrap().unwrap();
            for file in ["identity", "log/a.wal", "log/end"] {
                assert_eq!(fs::read_to_string(folder.join(file)).unwrap(), file);
            }
            assert!(dir.path().join("log").is_symlink() && !folder.join("log").is_symlink());
            assert!(disks.iter().all(|disk| names(disk.path()).unwrap() == ["lost+found"]));
            assert!(!has_taken_log(dir.path()).unwrap());
        }
    }
}
