//! Replaces the contents of a data directory in a crash-safe way, for recovery and restore.
//!
//! ```text
//! recovery-<n>.tmp/       the new contents while they are built; discarded after a crash
//! recovery-<n>/           the complete new contents; from here on the swap can only go forward
//! before-recovery-<n>/    the old contents; never removed
//! ```
//!
//! Each part is swapped by two renames, and the files that exist show the progress. The old contents are untouched
//! until the new ones are complete. From then on the node refuses to start until [`Swap::finish`] has completed the
//! swap. The caller holds the directory lock throughout.
//!
//! A part on another disk stays in place. Its old contents are copied out. The new part is then renamed to
//! `<part>.copying`, copied in, and renamed to `<part>.copied`.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

use super::error::DirectoryError;
use super::files::{exists, failed, names, sync};
use super::parts::{self, PARTS};
use super::{etcd_guard, markers, quarantine};
use crate::encryption::DataFile;
use crate::host::data_files::{self, Replacement};

/// The prefix of the folder with the new contents; a number follows.
pub(super) const NEW_PREFIX: &str = data_files::RECOVERY.name;

/// The prefix of the folder with the old contents; the same number follows.
pub(super) const OLD_PREFIX: &str = data_files::BEFORE_RECOVERY.name;

/// A file in the new folder that describes the operation, so that it can be resumed. It is not swapped in.
const NOTE: &str = "note.json";

/// Like [`NOTE`], for the report of a salvage. It names keys, so it is encrypted if the directory is.
const SALVAGE: &str = "salvage.json";

/// The suffix of an incomplete folder.
const UNFINISHED: &str = ".tmp";

/// New contents that are being built.
#[derive(Debug)]
pub(in crate::node) struct Preparation {
    dir: PathBuf,
    number: u64,
}

/// Complete new contents that have not been swapped in yet.
#[derive(Debug)]
pub(in crate::node) struct Swap {
    dir: PathBuf,
    number: u64,
}

/// The interrupted swap in a data directory, if there is one.
pub(in crate::node) fn unfinished(dir: &Path) -> Result<Option<Swap>, DirectoryError> {
    let number = names(dir)?.iter().filter_map(|name| name.strip_prefix(NEW_PREFIX)?.parse().ok()).max();
    Ok(number.map(|number| Swap { dir: dir.to_owned(), number }))
}

/// Whether a name is that of an incomplete `recovery-<n>.tmp` folder, which a crash can leave.
pub(super) fn is_leftover(name: &str) -> bool {
    let number = name.strip_prefix(NEW_PREFIX).and_then(|rest| rest.strip_suffix(UNFINISHED));
    number.is_some_and(|number| number.parse::<u64>().is_ok())
}

/// Whether an entry of a data directory is no data of a member: `host::data_files` says so, a crash has left it, or it
/// is an empty folder that was prepared for the data.
pub(in crate::node) fn is_not_data(dir: &Path, name: &str) -> bool {
    (data_files::find("", name).is_some_and(|entry| !entry.is_data) && !etcd_guard::is_etcds(dir, name))
        || is_leftover(name)
        || parts::is_empty_part(dir, name)
}

/// Whether a recovery or restore was interrupted while it swapped the contents. No node starts until it is finished.
pub(crate) fn has_unfinished_swap(data_dir: &Path) -> bool {
    unfinished(data_dir).is_ok_and(|swap| swap.is_some())
}

/// Whether the directory keeps the data of an earlier member.
pub(in crate::node) fn has_old_contents(dir: &Path) -> bool {
    names(dir).is_ok_and(|names| names.iter().any(|name| name.starts_with(OLD_PREFIX)))
}

/// Whether hard links between the new state and its snapshot survive the swap. An external part gets copies.
pub(in crate::node) fn keeps_links(dir: &Path) -> bool {
    !["snapshots", "state"].iter().any(|part| parts::is_external(&dir.join(part)))
}

/// Removes what a crash left while a swap was prepared, or at its very end.
pub(in crate::node) fn remove_leftovers(dir: &Path) -> Result<(), DirectoryError> {
    for leftover in names(dir)?.iter().filter(|name| is_leftover(name)) {
        let path = dir.join(leftover);
        fs::remove_dir_all(&path).map_err(failed("remove", &path))?;
    }
    Ok(())
}

/// Creates an empty folder for the new contents, after removing the leftovers of earlier attempts.
pub(in crate::node) fn begin(dir: &Path) -> Result<Preparation, DirectoryError> {
    remove_leftovers(dir)?;
    let names = names(dir)?;
    // An interrupted join can have left an incomplete folder for old contents.
    let numbered = |name: &String| {
        let number = [NEW_PREFIX, OLD_PREFIX].iter().find_map(|prefix| name.strip_prefix(prefix))?;
        number.trim_end_matches(UNFINISHED).parse::<u64>().ok()
    };
    let number = names.iter().filter_map(numbered).max().unwrap_or(0_u64) + 1;
    let preparation = Preparation { dir: dir.to_owned(), number };
    fs::create_dir(preparation.path()).map_err(failed("create", &preparation.path()))?;
    Ok(preparation)
}

impl Preparation {
    /// The folder in which the new contents are built.
    pub(in crate::node) fn path(&self) -> PathBuf {
        self.dir.join(format!("{NEW_PREFIX}{}{UNFINISHED}", self.number))
    }

    /// Writes and fsyncs a note that stays readable until the swap is finished. [`Self::complete`] syncs its directory
    /// entry.
    pub(in crate::node) fn write_note(&self, note: &[u8]) -> Result<(), DirectoryError> {
        let path = self.path().join(NOTE);
        let write = || -> io::Result<()> {
            let mut file = File::create(&path)?;
            file.write_all(note)?;
            file.sync_all()
        };
        write().map_err(failed("write", &path))
    }

    /// Like [`Self::write_note`], for the report of a salvage.
    pub(in crate::node) fn write_salvage(&self, report: &[u8]) -> Result<(), DirectoryError> {
        let path = self.path().join(SALVAGE);
        let written =
            DataFile::create(&path).and_then(|mut file| file.write_all(report).and_then(|()| file.sync_all()));
        written.map_err(failed("write", &path))
    }

    /// Marks the new contents as complete. They must be durable already, except for the entries of the folder itself.
    pub(in crate::node) fn complete(self) -> Result<Swap, DirectoryError> {
        let made = self.path();
        let swap = Swap { dir: self.dir, number: self.number };
        sync(&made)?;
        fs::rename(&made, swap.new_folder()).map_err(failed("rename", &made))?;
        sync(&swap.dir)?;
        Ok(swap)
    }
}

impl Swap {
    fn new_folder(&self) -> PathBuf {
        self.dir.join(format!("{NEW_PREFIX}{}", self.number))
    }

    /// The note from [`Preparation::write_note`], if there is one.
    pub(in crate::node) fn note(&self) -> Result<Option<Vec<u8>>, DirectoryError> {
        let path = self.new_folder().join(NOTE);
        match fs::read(&path) {
            Ok(note) => Ok(Some(note)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("read", &path)(error)),
        }
    }

    /// The report from [`Preparation::write_salvage`], if there is one.
    pub(in crate::node) fn salvage(&self) -> Result<Option<Vec<u8>>, DirectoryError> {
        let path = self.new_folder().join(SALVAGE);
        let mut report = Vec::new();
        match DataFile::open(&path).and_then(|mut file| file.read_to_end(&mut report)) {
            Ok(_) => Ok(Some(report)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("read", &path)(error)),
        }
    }

    /// The folder with the old contents. It does not exist if the directory had no data.
    pub(in crate::node) fn old_folder(&self) -> PathBuf {
        self.dir.join(format!("{OLD_PREFIX}{}", self.number))
    }

    /// Runs all remaining steps.
    pub(in crate::node) fn finish(&self) -> Result<(), DirectoryError> {
        while self.advance()? {}
        Ok(())
    }

    /// Runs the next step. Returns `false` if none was left.
    pub(in crate::node) fn advance(&self) -> Result<bool, DirectoryError> {
        let new_folder = self.new_folder();
        let old_folder = self.old_folder();
        for part in PARTS {
            let new = new_folder.join(part);
            let here = self.dir.join(part);
            let old = old_folder.join(part);
            let copying = new.with_extension("copying");
            if exists(&copying)? {
                parts::replace_contents(&here, &copying)?;
                self.move_part(&copying, &new.with_extension("copied"), &new_folder)?;
                return Ok(true);
            }
            if !exists(&new)? {
                continue;
            }
            let is_external = parts::is_external(&here);
            if is_external && (exists(&old)? || !parts::holds_data(&here)?) {
                self.move_part(&new, &copying, &new_folder)?;
            } else if !exists(&here)? || (!is_external && fs::remove_dir(&here).is_ok()) {
                self.move_part(&new, &here, &new_folder)?;
            } else if !exists(&old_folder)? {
                fs::create_dir(&old_folder).map_err(failed("create", &old_folder))?;
                sync(&self.dir)?;
            } else if is_external {
                parts::save_copy(&here, &old)?;
            } else {
                self.move_part(&here, &old, &old_folder)?;
            }
            return Ok(true);
        }
        if exists(&new_folder)? {
            markers::move_to(&self.dir, &old_folder, Replacement::Recovery)?;
            markers::remove_outdated(&self.dir, Replacement::Recovery)?;
            // What an interrupted rejoin has moved would make the new log count as lost.
            quarantine::close_folders(&self.dir)?;
        }
        self.remove_new_folder(&new_folder)
    }

    /// Removes the new folder after all parts are swapped in, and returns whether it still existed. It is renamed
    /// first, so that a crash leaves either the folder with its note, or a leftover.
    fn remove_new_folder(&self, new_folder: &Path) -> Result<bool, DirectoryError> {
        let leftover = self.dir.join(format!("{NEW_PREFIX}{}{UNFINISHED}", self.number));
        match fs::rename(new_folder, &leftover) {
            Ok(()) => sync(&self.dir)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(failed("rename", new_folder)(error)),
        }
        fs::remove_dir_all(&leftover).map_err(failed("remove", &leftover))?;
        sync(&self.dir).map(|()| true)
    }

    /// Moves a part between the node's directory and another folder.
    fn move_part(&self, from: &Path, to: &Path, other: &Path) -> Result<(), DirectoryError> {
        fs::rename(from, to).map_err(failed("move", from))?;
        sync(&self.dir)?;
        sync(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory with `old` in each part, and a complete folder with `new` in each.
    fn begun(parts: &[&str]) -> (tempfile::TempDir, Swap) {
        let dir = tempfile::tempdir().unwrap();
        for part in parts {
            fs::write(dir.path().join(part), "old").unwrap();
        }
        let preparation = begin(dir.path()).unwrap();
        for part in PARTS {
            fs::write(preparation.path().join(part), "new").unwrap();
        }
        preparation.write_note(b"why").unwrap();
        let swap = preparation.complete().unwrap();
        (dir, swap)
    }

    fn contents(dir: &Path) -> Vec<String> {
        PARTS.iter().map(|part| fs::read_to_string(dir.join(part)).unwrap_or_default()).collect()
    }

    #[test]
    fn a_swap_interrupted_at_any_step_is_detected_and_resumed() {
        let (dir, swap) = begun(&PARTS);
        let mut steps = 0;
        while swap.advance().unwrap() {
            steps += 1;
        }
        assert_eq!((steps, contents(dir.path())), (1 + 2 * PARTS.len() + 1, vec!["new".to_owned(); 4]));
        for stop in 0..=steps {
            let (dir, swap) = begun(&PARTS);
            for _ in 0..stop {
                assert!(swap.advance().unwrap());
            }
            drop(swap);
            match unfinished(dir.path()).unwrap() {
                Some(swap) => {
                    assert_eq!(swap.note().unwrap().as_deref(), Some(&b"why"[..]), "stopped after step {stop}");
                    swap.finish().unwrap();
                }
                None => assert_eq!(stop, steps, "the swap is not found after step {stop}"),
            }
            assert_eq!(contents(dir.path()), ["new"; 4], "stopped after step {stop}");
            assert_eq!(contents(&dir.path().join("before-recovery-1")), ["old"; 4], "stopped after step {stop}");
            assert!(unfinished(dir.path()).unwrap().is_none());
        }
    }

    #[test]
    fn no_folder_for_old_contents_is_created_if_there_were_none() {
        for parts in [&[][..], &["log", "identity"]] {
            let (dir, swap) = begun(parts);
            swap.finish().unwrap();
            assert_eq!(contents(dir.path()), ["new"; 4]);
            assert_eq!(swap.old_folder().exists(), !parts.is_empty());
        }
    }

    #[test]
    fn an_incomplete_folder_is_discarded_and_numbers_of_finished_swaps_are_not_reused() {
        let (dir, swap) = begun(&PARTS);
        swap.finish().unwrap();
        let abandoned = begin(dir.path()).unwrap();
        assert!(abandoned.path().ends_with("recovery-2.tmp"));
        fs::write(abandoned.path().join("identity"), "half").unwrap();
        assert!(unfinished(dir.path()).unwrap().is_none());
        let next = begin(dir.path()).unwrap();
        assert!(next.path().ends_with("recovery-2.tmp") && !next.path().join("identity").exists());
        next.complete().unwrap().finish().unwrap();
        assert_eq!(contents(dir.path()), ["new"; 4], "parts without a replacement stay");
        fs::create_dir(dir.path().join("recovery-2.tmp")).unwrap();
        let kept = names(dir.path()).unwrap().len() - 1;
        remove_leftovers(dir.path()).unwrap();
        assert_eq!((names(dir.path()).unwrap().len(), contents(dir.path())), (kept, vec!["new".to_owned(); 4]));
        for (name, leftover) in [("recovery-1.tmp", true), ("recovery-1", false), ("recovery-x.tmp", false)] {
            assert_eq!((is_leftover(name), is_not_data(dir.path(), name)), (leftover, leftover), "{name}");
        }
        assert!(is_not_data(dir.path(), "lost+found") && !is_leftover("lost+found") && !is_not_data(dir.path(), "log"));
    }

    #[test]
    fn a_symlinked_state_directory_stays_on_its_disk_wherever_the_swap_is_interrupted() {
        for (had_data, stop) in [false, true].into_iter().flat_map(|had_data| (0..7).map(move |stop| (had_data, stop)))
        {
            let dir = tempfile::tempdir().unwrap();
            let disk = parts::link_to_new_disk(dir.path(), "state");
            if had_data {
                fs::write(disk.path().join("7"), "old").unwrap();
            }
            let preparation = begin(dir.path()).unwrap();
            fs::create_dir_all(preparation.path().join("state/1")).unwrap();
            let file = File::create(preparation.path().join("state/1/new")).unwrap();
            file.set_modified(std::time::UNIX_EPOCH).unwrap();
            let swap = preparation.complete().unwrap();
            for _ in 0..stop {
                swap.advance().unwrap();
            }
            if swap.new_folder().join("state.copying").exists() {
                fs::write(disk.path().join("2"), "").unwrap();
            }
            unfinished(dir.path()).unwrap().iter().for_each(|swap| swap.finish().unwrap());
            let mut found = names(disk.path()).unwrap();
            found.sort();
            assert_eq!(found, ["1", "lost+found"], "stopped after step {stop}");
            let modified = fs::metadata(dir.path().join("state/1/new")).unwrap().modified().unwrap();
            assert_eq!(modified, std::time::UNIX_EPOCH);
            assert_eq!((swap.old_folder().exists(), swap.old_folder().join("state/7").exists()), (had_data, had_data));
            assert_eq!(names(dir.path()).unwrap().len(), 1 + usize::from(had_data));
        }
    }
}
