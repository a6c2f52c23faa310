//! Removes large files in steps. On ext4 with `discard` and without a journal, a removal trims the file's blocks at
//! once, and the log's fsyncs wait for that: about a millisecond for each MiB on a virtual disk. With a journal, the
//! steps may be trimmed together.
//!
//! A file is truncated only after its last link is gone. Unlike with a plain removal, a reader that still has it open
//! then sees it shrink. So each reader must either keep a link, or check [`is_removed`] after an error. A snapshot
//! file in `snapshots/` must not be removed this way, because another program may be copying it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

/// Small in tests, so that they run into readers that are not prepared.
const STEP_BYTES: u64 = if cfg!(test) { 1024 } else { 4 * 1024 * 1024 };

/// After a step this slow, the rest is freed at once. The disk may take that long for a trim of any size.
const STEP_TIME_MAX: Duration = Duration::from_millis(100);

/// A large file that is held open, so that removing its only link does not free its space yet.
pub(crate) struct HeldFile(File);

impl HeldFile {
    /// Returns `None` if a plain removal is as good, or the file can't be opened.
    pub(crate) fn open(path: &Path) -> Option<Self> {
        fs::symlink_metadata(path)
            .ok()
            .filter(|file| file.is_file() && file.nlink() == 1 && file.len() > STEP_BYTES)?;
        File::options().write(true).open(path).ok().filter(may_shrink).map(Self)
    }

    /// Frees the file's space in steps, unless it still has a link. Blocks on the disk.
    pub(crate) fn free(self) {
        let Some(mut len) = self.0.metadata().ok().filter(|file| file.nlink() == 0).map(|file| file.len()) else {
            return;
        };
        while len > STEP_BYTES {
            #[expect(clippy::disallowed_methods, reason = "times the real disk, which no simulation replaces")]
            let started = Instant::now();
            len -= STEP_BYTES;
            if self.0.set_len(len).is_err() || started.elapsed() > STEP_TIME_MAX {
                return;
            }
        }
    }
}

/// Whether the files of this folder are removed in steps.
pub(crate) fn has_steps(folder: &Path) -> bool {
    File::open(folder).is_ok_and(|folder| may_shrink(&folder))
}

fn may_shrink(file: &File) -> bool {
    cfg!(test) || has_exact_link_count(file)
}

/// Whether the file is on ext4 or XFS. Network and FUSE file systems may report no link for a file that has one.
#[cfg(target_os = "linux")]
fn has_exact_link_count(file: &File) -> bool {
    rustix::fs::fstatfs(file).is_ok_and(|system| matches!(system.f_type, 0xEF53 | 0x5846_5342))
}

#[cfg(not(target_os = "linux"))]
fn has_exact_link_count(_: &File) -> bool {
    false
}

/// Whether an open file has lost its last link, so that it may have been truncated.
pub(crate) fn is_removed(file: &File) -> bool {
    file.metadata().is_ok_and(|file| file.nlink() == 0) && may_shrink(file)
}

/// Like [`fs::remove_file`], in steps.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    let held = HeldFile::open(path);
    fs::remove_file(path)?;
    held.into_iter().for_each(HeldFile::free);
    Ok(())
}

/// Like [`fs::remove_dir_all`], in steps.
pub(crate) fn remove_dir_all(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        for entry in fs::read_dir(path)?.flatten() {
            let remove = if entry.file_type().is_ok_and(|kind| kind.is_dir()) { remove_dir_all } else { remove_file };
            // The plain removal below tries again, and reports the error.
            let _ = remove(&entry.path());
        }
    }
    fs::remove_dir_all(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEN: u64 = 3 * STEP_BYTES;

    /// Creates a file, and opens it for reading.
    fn create(path: &Path) -> File {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, [7; LEN as usize]).unwrap();
        File::open(path).unwrap()
    }

    fn len(file: &File) -> u64 {
        file.metadata().unwrap().len()
    }

    #[test]
    fn a_file_shrinks_only_after_its_last_link_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second, third] = ["1", "2", "folder/3"].map(|name| dir.path().join(name));
        let file = create(&third);
        fs::hard_link(&third, &first).unwrap();
        remove_file(&third).unwrap();
        assert_eq!((len(&file), is_removed(&file)), (LEN, false));

        // The file gains a link while it is held.
        let held = HeldFile(File::options().write(true).open(&first).unwrap());
        fs::hard_link(&first, &second).unwrap();
        fs::remove_file(&first).unwrap();
        held.free();
        assert_eq!(len(&file), LEN);

        fs::rename(&second, &third).unwrap();
        remove_dir_all(dir.path()).unwrap();
        assert!(len(&file) < LEN && is_removed(&file));
        assert_eq!(remove_dir_all(dir.path()).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn link_counts_are_trusted_only_on_ext4_and_xfs() {
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        for file in [File::open(std::env::temp_dir()).unwrap(), File::open("/proc").unwrap()] {
            let device = file.metadata().unwrap().dev();
            let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
            let mount = mounts.lines().find(|mount| mount.split(' ').nth(2) == Some(&device)).unwrap_or_default();
            let is_trusted = [" - ext2 ", " - ext3 ", " - ext4 ", " - xfs "].iter().any(|kind| mount.contains(kind));
            assert_eq!(has_exact_link_count(&file), is_trusted, "{mount}");
        }
    }

    #[test]
    fn the_targets_of_symbolic_links_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let (kept, removed) = (dir.path().join("kept"), dir.path().join("removed"));
        let file = create(&kept.join("file"));
        std::os::unix::fs::symlink(&kept, &removed).unwrap();
        remove_dir_all(&removed).unwrap();
        fs::create_dir(&removed).unwrap();
        std::os::unix::fs::symlink(&kept, removed.join("folder")).unwrap();
        std::os::unix::fs::symlink(kept.join("file"), removed.join("file")).unwrap();
        remove_dir_all(&removed).unwrap();
        assert_eq!((len(&file), is_removed(&file), removed.exists()), (LEN, false, false));
    }
}
