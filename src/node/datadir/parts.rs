//! The parts of a data directory, and how to replace the contents of a part that is on another disk.
//!
//! An operator may make `log/`, `state/` or `snapshots/` a mount point or a symbolic link. Such a part is *external*.
//! Renaming it would fail, or would move the link and put the new files on the wrong disk. So its contents are copied.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::error::DirectoryError;
use super::files::{exists, failed, names, sync};
use crate::host::data_files::{self, IDENTITY, LOG, LOG_LOCK, SNAPSHOTS, STATE};
use crate::host::io_fault;

/// The entries that hold a member's data. `identity` is moved last, so that a part missing after a crash is detected.
pub(super) const PARTS: [&str; 4] = [SNAPSHOTS.name, STATE.name, LOG.name, IDENTITY.name];

/// The folder that a file system keeps at its root. Usually only root can read it.
const LOST_AND_FOUND: &str = data_files::LOST_AND_FOUND.name;

/// Whether a part exists, and is not just an empty folder that was prepared for it.
pub(super) fn holds_data(part: &Path) -> Result<bool, DirectoryError> {
    match fs::metadata(part) {
        Ok(metadata) if metadata.is_dir() => Ok(!contents(part)?.is_empty()),
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(failed("look for", part)(error)),
    }
}

/// Whether any part of a data directory holds data.
pub(super) fn any_holds_data(dir: &Path) -> Result<bool, DirectoryError> {
    PARTS.iter().try_fold(false, |found, part| Ok(found || holds_data(&dir.join(part))?))
}

/// Whether `name` is one of `PARTS`, and holds no data yet.
pub(super) fn is_empty_part(dir: &Path, name: &str) -> bool {
    PARTS.contains(&name) && holds_data(&dir.join(name)).is_ok_and(|holds_data| !holds_data)
}

/// Refuses a part that is a broken symbolic link. Its disk is probably not mounted, so its data must not count as lost.
pub(super) fn check_links(dir: &Path) -> Result<(), DirectoryError> {
    for path in PARTS.map(|part| dir.join(part)) {
        if let (Ok(target), Ok(false)) = (fs::read_link(&path), path.try_exists()) {
            let reason = format!("{} does not exist; mount its disk, or create that folder", target.display());
            return Err(failed("follow the symbolic link", &path)(io::Error::new(io::ErrorKind::NotFound, reason)));
        }
    }
    Ok(())
}

/// Whether a part is a mount point or a symbolic link to a folder.
pub(super) fn is_external(part: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    part.is_dir() && (part.is_symlink() || device(part) != device(&part.join("..")) || is_bind_mount(part))
}

/// A bind mount, such as a container's volume, can be on the same device as its parent.
#[cfg(target_os = "linux")]
fn is_bind_mount(folder: &Path) -> bool {
    use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
    statx(CWD, folder, AtFlags::empty(), StatxFlags::empty())
        .is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

#[cfg(not(target_os = "linux"))]
fn is_bind_mount(_: &Path) -> bool {
    false
}

/// Fails if a new node's external part contains foreign files, or is in use by another node. Its contents must not be
/// mistaken for this node's corrupt data.
pub(super) fn check_unclaimed(dir: &Path) -> Result<(), DirectoryError> {
    for part in PARTS.map(|part| dir.join(part)).iter().filter(|part| is_external(part)) {
        let is_locked = |lock: File| matches!(lock.try_lock_shared(), Err(fs::TryLockError::WouldBlock));
        let reason = if let Some(name) = contents(part)?.iter().find(|name| !belongs_to(part, name)) {
            format!("it contains '{name}', which does not belong there")
        } else if File::open(part.join(LOG_LOCK.name)).is_ok_and(is_locked) {
            "another node is using it".to_owned()
        } else {
            continue;
        };
        return Err(failed("use", part)(io::Error::other(format!("{reason}; link or mount an empty folder instead"))));
    }
    Ok(())
}

/// Whether a node creates an entry of this name in a part. Other entries of an external part are never copied or
/// removed.
fn belongs_to(part: &Path, name: &str) -> bool {
    part.file_name().and_then(|part| part.to_str()).is_some_and(|part| data_files::find(part, name).is_some())
}

/// Copies the node's files in a part to the new folder `copy`, which appears only once it is complete and durable.
pub(super) fn save_copy(part: &Path, copy: &Path) -> Result<(), DirectoryError> {
    let partial = copy.with_extension("tmp");
    if exists(&partial)? {
        fs::remove_dir_all(&partial).map_err(failed("remove", &partial))?;
    }
    if let Err(error) = copy_entries(part, &own_contents(part)?, &partial, true) {
        // The disk may be full.
        let _ = fs::remove_dir_all(&partial);
        return Err(error);
    }
    fs::rename(&partial, copy).map_err(failed("rename", &partial))?;
    copy.parent().map_or(Ok(()), sync)
}

/// Durably replaces the node's files in a part with a copy of those in `source`. After a crash it must be repeated.
pub(super) fn replace_contents(part: &Path, source: &Path) -> Result<(), DirectoryError> {
    clear(part)?;
    copy_entries(source, &contents(source)?, part, false)
}

/// Durably removes the node's files from a part.
pub(super) fn clear(part: &Path) -> Result<(), DirectoryError> {
    for path in own_contents(part)?.iter().map(|name| part.join(name)) {
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        removed.map_err(failed("remove", &path))?;
    }
    sync(part)
}

/// A lossy copy continues past bad sectors, which may be why the files are quarantined.
fn copy_entries(source: &Path, entries: &[String], target: &Path, is_lossy: bool) -> Result<(), DirectoryError> {
    fs::create_dir_all(target).map_err(failed("create", target))?;
    for name in entries {
        let from = source.join(name);
        let to = target.join(name);
        if from.is_dir() {
            copy_entries(&from, &names(&from)?, &to, is_lossy)?;
        } else {
            copy_file(&from, &to, is_lossy).map_err(failed("copy", &from))?;
        }
    }
    sync(target)
}

/// Keeps the modification time, which the state store checks.
fn copy_file(from: &Path, to: &Path, is_lossy: bool) -> io::Result<()> {
    match fs::copy(from, to) {
        Err(error) if io_fault::is_unreadable(&error) && is_lossy => copy_readable(from, to)?,
        copied => copied.map(drop)?,
    }
    let copy = File::open(to)?;
    copy.set_modified(fs::metadata(from)?.modified()?)?;
    copy.sync_all()
}

fn copy_readable(from: &Path, to: &Path) -> io::Result<()> {
    const STEP_BYTES: u64 = 256 * 1024;
    tracing::warn!(file = %from.display(), "copying a file without its unreadable sectors");
    let source = File::open(from)?;
    let mut copy = File::create(to)?;
    let mut step = Vec::new();
    let len = source.metadata()?.len();
    for offset in (0..len).step_by(STEP_BYTES as usize) {
        step.resize(STEP_BYTES.min(len - offset) as usize, 0);
        io_fault::read_past_bad_sectors(&source, &mut step, offset)?;
        copy.write_all(&step)?;
    }
    Ok(())
}

fn contents(folder: &Path) -> Result<Vec<String>, DirectoryError> {
    Ok(names(folder)?.into_iter().filter(|name| name != LOST_AND_FOUND).collect())
}

fn own_contents(part: &Path) -> Result<Vec<String>, DirectoryError> {
    Ok(names(part)?.into_iter().filter(|name| belongs_to(part, name)).collect())
}

/// Makes a part a symbolic link to a simulated empty disk, which exists until the returned directory is dropped.
#[cfg(test)]
pub(super) fn link_to_new_disk(dir: &Path, part: &str) -> tempfile::TempDir {
    let disk = tempfile::tempdir().unwrap();
    fs::create_dir(disk.path().join(LOST_AND_FOUND)).unwrap();
    std::os::unix::fs::symlink(disk.path(), dir.join(part)).unwrap();
    disk
}
