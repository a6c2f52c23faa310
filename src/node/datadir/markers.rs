//! Applies the table in `host::data_files` to the files beside a member's data, when that data is replaced.
//!
//! Both steps can be repeated after a crash.

use std::fs;
use std::path::Path;

use super::error::DirectoryError;
use super::files::{exists, failed, names, sync};
use super::parts::PARTS;
use crate::host::data_files::{self, Fate, JOIN_REQUEST, Replacement};

/// The names in a data directory that have one of these fates, except its parts.
fn with_fate(dir: &Path, event: Replacement, fates: &[Fate]) -> Result<Vec<String>, DirectoryError> {
    let has_fate = |name: &String| {
        let entry = data_files::find("", name).filter(|entry| !PARTS.contains(&entry.name));
        entry.is_some_and(|entry| fates.contains(&entry.fate(event)))
    };
    Ok(names(dir)?.into_iter().filter(has_fate).collect())
}

/// Moves the files that describe the old data into its folder, if there is one.
pub(super) fn move_to(dir: &Path, folder: &Path, event: Replacement) -> Result<(), DirectoryError> {
    let moving = with_fate(dir, event, &[Fate::Moved])?;
    if moving.is_empty() || !exists(folder)? {
        return Ok(());
    }
    for name in moving {
        let from = dir.join(&name);
        fs::rename(&from, folder.join(&name)).map_err(failed("move", &from))?;
    }
    sync(folder)?;
    sync(dir)
}

/// Removes the files that must not outlive the old data, and those for which [`move_to`] had no folder.
pub(in crate::node) fn remove_outdated(dir: &Path, event: Replacement) -> Result<(), DirectoryError> {
    let mut outdated = with_fate(dir, event, &[Fate::Moved, Fate::Removed])?;
    // The request goes last, because only it lets a node start beside the downloads of a restore.
    outdated.sort_by_key(|name| name == JOIN_REQUEST.name);
    for path in outdated.iter().map(|name| dir.join(name)) {
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.map_err(failed("remove", &path))?;
    }
    if outdated.is_empty() { Ok(()) } else { sync(dir) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sorted(dir: &Path) -> Vec<String> {
        let mut names = names(dir).unwrap();
        names.sort();
        names
    }

    #[test]
    fn each_file_is_kept_moved_or_removed_as_the_table_says() {
        for (event, kept, moved) in [
            (
                Replacement::Rejoin,
                &["identity", "main.rolled-back", "members", "photo.jpg"][..],
                &["quarantined.json"][..],
            ),
            (
                Replacement::Recovery,
                &["identity", "members", "photo.jpg"][..],
                &["main.rolled-back", "quarantined.json"][..],
            ),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let old = tempfile::tempdir().unwrap();
            for name in ["identity", "members", "photo.jpg", "quarantined.json", "main.rolled-back", "join-request"] {
                fs::write(dir.path().join(name), "").unwrap();
            }
            fs::create_dir_all(dir.path().join("restore-stage/downloads")).unwrap();
            move_to(dir.path(), old.path(), event).unwrap();
            remove_outdated(dir.path(), event).unwrap();
            assert_eq!(sorted(dir.path()), kept, "{event:?}");
            assert_eq!(sorted(old.path()), moved, "{event:?}");
        }
    }
}
