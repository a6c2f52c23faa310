//! The lock and the identity file of a data directory.
//!
//! The identity file has the cluster, the member id, the name and the `lineage`. It is framed (magic "QIDN"),
//! checksummed and fsynced. A byte 1 after them says that no client relies on a release without protected mode, and
//! the tail of the lineage comes last. `host::data_files` lists the other files.
//!
//! Two processes never share a directory. A directory that belongs to another node name, or has lost its log, is
//! refused.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use backon::{BlockingRetryable as _, ConstantBuilder};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::error::DirectoryError;
use super::files;
use super::lineage::Lineage;
use super::{parts, quarantine, swap};
use crate::codec::framed::{self, FrameError};
use crate::encryption::{self, KEYRING};
use crate::host::data_files::{self, IDENTITY, LOCK, LOG};
use crate::raft::LOG_CHUNK_EXTENSION;
use crate::state::Level;
use crate::types::{ClusterId, NodeId};

/// The frame's version is the highest format level that the data may have. A release that does not support that level
/// leaves the directory untouched.
const MAGIC: [u8; 4] = *b"QIDN";

/// Added to the frame's version in an encrypted directory. A release without encryption would treat the data as
/// corrupt.
const ENCRYPTED: u8 = 0x80;

/// The staging folder for the downloads of a restore. It is removed once the new member's data is complete.
pub(in crate::node) const RESTORE_STAGE: &str = data_files::RESTORE_STAGE.name;

/// The pause between attempts to take a held lock, and the number of retries: one second in total.
const LOCK_PAUSE: Duration = Duration::from_millis(20);
const LOCK_RETRIES: usize = 50;

/// The member that a directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster; data of another one is refused.
    pub cluster: ClusterId,
    /// The member; never reused.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Whether the log was ever created. If so, a missing log means that votes and entries were lost.
    pub has_log: bool,
}

/// An open directory. The lock is held until it is dropped.
#[derive(Debug)]
pub struct Directory {
    path: PathBuf,
    /// Held while the identity file is written.
    writing: Mutex<()>,
    /// The format level recorded in the identity file.
    level: Mutex<Level>,
    lineage: Box<Mutex<Lineage>>,
    knows_protected_mode: AtomicBool,
    _lock: File,
}

impl Directory {
    /// Locks the directory. If it does not exist, it is created with access for this user only.
    ///
    /// # Errors
    /// [`DirectoryError::InUse`] if it is still locked after a second, [`DirectoryError::Encrypted`] or
    /// [`DirectoryError::Io`].
    pub fn open(path: &Path) -> Result<Self, DirectoryError> {
        let directory = Self::lock(path)?;
        parts::check_links(path)?;
        if files::exists(&path.join(KEYRING))? && encryption::keyring_of(path).is_none() {
            return Err(DirectoryError::Encrypted(path.to_owned()));
        }
        Ok(directory)
    }

    /// As [`Self::open`], but also accepts an encrypted directory that was not unlocked.
    pub(in crate::node) fn lock(path: &Path) -> Result<Self, DirectoryError> {
        let io = |action| move |source| DirectoryError::Io { action, path: path.to_owned(), source };
        let mut builder = fs::DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        let missing: Vec<_> = path.ancestors().take_while(|folder| !folder.exists()).collect();
        builder.recursive(true).create(path).map_err(io("create"))?;
        for folder in missing {
            sync_parent(folder).map_err(io("sync the parent directory of"))?;
        }
        let lock_path = LOCK.at(path);
        let lock = File::options().create(true).write(true).truncate(false).open(lock_path).map_err(io("lock"))?;
        // Retry, because a killed process holds the lock until the kernel has cleaned it up, and a forked child holds
        // it until its `exec`.
        let backoff = ConstantBuilder::new().with_delay(LOCK_PAUSE).with_max_times(LOCK_RETRIES);
        let held = |error: &fs::TryLockError| matches!(error, fs::TryLockError::WouldBlock);
        match (|| lock.try_lock()).retry(backoff).sleep(std::thread::sleep).when(held).call() {
            Ok(()) => Ok(Self {
                path: path.to_owned(),
                writing: Mutex::default(),
                level: Mutex::default(),
                lineage: Box::default(),
                knows_protected_mode: AtomicBool::new(false),
                _lock: lock,
            }),
            Err(fs::TryLockError::WouldBlock) => Err(DirectoryError::InUse(path.to_owned())),
            Err(fs::TryLockError::Error(source)) => Err(io("lock")(source)),
        }
    }

    /// Opens an existing directory without locking it, only to read its identity.
    pub(in crate::node) fn unlocked(path: &Path) -> Result<Self, DirectoryError> {
        let handle = File::open(path).map_err(files::failed("read", path))?;
        Ok(Self {
            path: path.to_owned(),
            writing: Mutex::default(),
            level: Mutex::default(),
            lineage: Box::default(),
            knows_protected_mode: AtomicBool::new(false),
            _lock: handle,
        })
    }

    /// The path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the identity and checks it against the name and the other contents; `None` for an empty directory.
    ///
    /// # Errors
    /// [`DirectoryError`], all but `InUse`.
    pub fn identity(&self, name: &str) -> Result<Option<Identity>, DirectoryError> {
        if swap::unfinished(&self.path)?.is_some() {
            return Err(DirectoryError::Exchanging { path: self.path.clone() });
        }
        if self.path.join(RESTORE_STAGE).exists() {
            return Err(DirectoryError::Restoring { path: self.path.clone() });
        }
        match self.stored_identity()? {
            Some(identity) if identity.name != name => {
                let expected = name.to_owned();
                let found = identity.name;
                Err(DirectoryError::OtherName { path: self.path.clone(), expected, found })
            }
            Some(identity) => self.with_log(identity).map(Some),
            None => Ok(None),
        }
    }

    /// Removes the staging folder of a restore, if it exists.
    pub(in crate::node) fn remove_stage(&self) -> Result<(), DirectoryError> {
        let path = self.path.join(RESTORE_STAGE);
        match fs::remove_dir_all(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                Err(DirectoryError::Io { action: "remove", path, source })
            }
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Reads the identity without checking its name; `None` for an empty directory.
    pub(in crate::node) fn stored_identity(&self) -> Result<Option<Identity>, DirectoryError> {
        let Some((identity, level, lineage, is_marked)) = self.read_identity_file()? else { return Ok(None) };
        self.knows_protected_mode.store(is_marked, Ordering::Relaxed);
        *self.level.lock() = level;
        *self.lineage.lock() = lineage;
        Ok(Some(identity))
    }

    fn read_identity_file(&self) -> Result<Option<(Identity, Level, Lineage, bool)>, DirectoryError> {
        let path = IDENTITY.at(&self.path);
        let bytes = match crate::host::io_fault::with_retry(|| fs::read(&path)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                parts::check_unclaimed(&self.path)?;
                let holds_data = parts::any_holds_data(&self.path)?;
                return if holds_data { Err(DirectoryError::NoIdentity(self.path.clone())) } else { Ok(None) };
            }
            Err(source) => return Err(DirectoryError::Io { action: "read", path, source }),
        };
        let malformed = |source| DirectoryError::Identity { path: path.clone(), source };
        let (version, body) = framed::open(MAGIC, u8::MAX, &bytes).map_err(malformed)?;
        let level = version & !ENCRYPTED;
        let newest = Level::NEWEST.get();
        if level > newest {
            return Err(malformed(FrameError::Newer { found: version, newest }));
        }
        match (version & ENCRYPTED != 0, encryption::keyring_of(&self.path)) {
            (true, None) => return Err(DirectoryError::Encrypted(self.path.clone())),
            (false, Some(_)) => return Err(DirectoryError::NoKeyring(self.path.clone())),
            (true, Some(_)) | (false, None) => {}
        }
        let (identity, rest) = postcard::take_from_bytes(body).map_err(|_| malformed(FrameError::Body))?;
        let (lineage, rest) = postcard::take_from_bytes::<Lineage>(rest).unwrap_or_default();
        let (is_marked, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
        let lineage = lineage.with_tail(postcard::from_bytes(rest).unwrap_or_default());
        Ok(Some((identity, Level::new(level), lineage, is_marked)))
    }

    /// Returns the identity, unless its log is gone.
    pub(in crate::node) fn with_log(&self, identity: Identity) -> Result<Identity, DirectoryError> {
        let log = LOG.at(&self.path);
        // The log exists only if it has a chunk file, because no other file in `log/` holds a vote.
        let is_chunk = |entry: &fs::DirEntry| {
            let chunk = entry.path().extension().is_some_and(|extension| extension == LOG_CHUNK_EXTENSION);
            chunk && entry.metadata().is_ok_and(|meta| meta.len() > 0)
        };
        let log_empty = fs::read_dir(&log)
            .map_or(true, |mut entries| !entries.any(|entry| entry.is_ok_and(|entry| is_chunk(&entry))));
        if identity.has_log && (log_empty || quarantine::has_taken_log(&self.path)?) {
            return Err(DirectoryError::LogGone { path: self.path.clone(), id: identity.id });
        }
        Ok(identity)
    }

    /// Writes the identity; on return it is on disk.
    ///
    /// # Errors
    /// [`DirectoryError::Io`].
    pub fn write_identity(&self, identity: &Identity) -> Result<(), DirectoryError> {
        let _writing = self.writing.lock();
        self.write(identity, self.level(), self.lineage())?;
        // Sync the parent again: an earlier process may have been killed right after creating the directory.
        let failed = |source| DirectoryError::Io { action: "write", path: IDENTITY.at(&self.path), source };
        sync_parent(&self.path).map_err(failed)
    }

    /// Writes the identity of a new member, which replaces the format level and the lineage of any earlier one.
    pub(in crate::node) fn write_new_identity(
        &self,
        identity: &Identity,
        level: Level,
        lineage: Lineage,
    ) -> Result<(), DirectoryError> {
        *self.level.lock() = level;
        *self.lineage.lock() = lineage;
        self.knows_protected_mode.store(true, Ordering::Relaxed);
        self.write_identity(identity)
    }

    fn write(&self, identity: &Identity, level: Level, lineage: Lineage) -> Result<(), DirectoryError> {
        write_identity_file(&self.path, level, &(identity, lineage, self.knows_protected_mode()))
    }

    /// Whether the member was created with protected mode, or has run in it.
    pub(in crate::node) fn knows_protected_mode(&self) -> bool {
        self.knows_protected_mode.load(Ordering::Relaxed)
    }

    /// Writes into `folder` the identity that a recovery gives this member. Its clients stay the same, so a directory
    /// that does not know protected mode yet passes that on.
    pub(in crate::node) fn write_recovered_identity(
        &self,
        folder: &Path,
        identity: &Identity,
        lineage: Lineage,
    ) -> Result<(), DirectoryError> {
        let previous = self.read_identity_file().ok().flatten();
        let is_marked = !matches!(previous, Some((.., false)));
        let lineage = previous.map_or(lineage, |(old, _, earlier, _)| lineage.after(old.cluster, &earlier));
        write_identity_file(folder, Level::FIRST, &(identity, lineage, is_marked))
    }

    /// Records in the identity file that the member runs in protected mode.
    pub(in crate::node) fn mark_protected_mode(&self, identity: &Identity) -> Result<(), DirectoryError> {
        self.knows_protected_mode.store(true, Ordering::Relaxed);
        self.write_identity(identity)
    }

    /// The format level in the identity file. Never waits for the disk.
    pub(in crate::node) fn level(&self) -> Level {
        *self.level.lock()
    }

    /// The lineage in the identity file. Never waits for the disk.
    pub(in crate::node) fn lineage(&self) -> Lineage {
        *self.lineage.lock()
    }

    /// Replaces the lineage in the identity file; on return it is on disk.
    pub(in crate::node) fn save_lineage(&self, lineage: Lineage) -> Result<(), DirectoryError> {
        let _writing = self.writing.lock();
        let (identity, ..) = self.read_identity_file()?.ok_or_else(|| DirectoryError::NoIdentity(self.path.clone()))?;
        self.write(&identity, self.level(), lineage)?;
        *self.lineage.lock() = lineage;
        Ok(())
    }

    /// Records a format level in the identity file, so that releases without it refuse the directory. Writes nothing if
    /// the recorded level is already as high.
    ///
    /// # Errors
    /// [`DirectoryError::Io`].
    pub(in crate::node) fn mark_level(&self, identity: &Identity, level: Level) -> Result<(), DirectoryError> {
        self.replace_level(identity, |marked| marked.max(level))
    }

    /// Lowers the recorded format level to at most `level`. The log must never have had an entry.
    pub(in crate::node) fn lower_level(&self, identity: &Identity, level: Level) -> Result<(), DirectoryError> {
        self.replace_level(identity, |marked| marked.min(level))
    }

    fn replace_level(&self, identity: &Identity, change: impl FnOnce(Level) -> Level) -> Result<(), DirectoryError> {
        let _writing = self.writing.lock();
        let level = change(self.level());
        if level != self.level() {
            self.write(identity, level, self.lineage())?;
            *self.level.lock() = level;
        }
        Ok(())
    }
}

/// Writes the identity of a new member into a folder, marked with a format level; on return it is on disk.
pub(in crate::node) fn write_identity(
    folder: &Path,
    identity: &Identity,
    level: Level,
    lineage: Lineage,
) -> Result<(), DirectoryError> {
    write_identity_file(folder, level, &(identity, lineage, true))
}

fn write_identity_file(folder: &Path, level: Level, body: &(&Identity, Lineage, bool)) -> Result<(), DirectoryError> {
    let body = postcard::to_vec(&(body, body.1.tail())).expect("plain data into a growing vector can't fail");
    let version = level.get() | encryption::keyring_of(folder).map_or(0, |_| ENCRYPTED);
    files::write_file(folder, IDENTITY.name, &framed::seal(MAGIC, version, &body))
}

/// Fsyncs the parent of a directory, so that a crash can't lose the directory's entry. An unreadable parent is skipped:
/// another user must have created the directory there.
fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        Some(_) => Path::new("."),
        None => return Ok(()),
    };
    match File::open(parent) {
        Ok(parent) => parent.sync_all(),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Identity {
        Identity { cluster: ClusterId::new(7), id: NodeId::new(2), name: "n2".into(), has_log: false }
    }

    #[test]
    fn an_identity_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        assert_eq!(directory.identity("n2").unwrap(), None);
        directory.write_identity(&identity()).unwrap();
        assert_eq!(directory.identity("n2").unwrap(), Some(identity()));
    }

    #[cfg(unix)]
    #[test]
    fn a_new_directory_is_private_to_its_user() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(&dir.path().join("new/node")).unwrap();
        assert_eq!(fs::metadata(directory.path()).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn a_directory_serves_one_process_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let held = Directory::open(dir.path()).unwrap();
        assert!(matches!(Directory::open(dir.path()), Err(DirectoryError::InUse(_))));
        drop(held);
        assert!(Directory::open(dir.path()).is_ok());
    }

    #[test]
    fn a_lock_that_a_dying_process_still_holds_is_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        let held = Directory::open(dir.path()).unwrap();
        let path = dir.path().to_owned();
        let (began, begun) = std::sync::mpsc::sync_channel(0);
        let waiting = std::thread::spawn(move || {
            began.send(()).unwrap();
            Directory::open(&path)
        });
        begun.recv().unwrap();
        drop(held);
        assert!(waiting.join().unwrap().is_ok());
    }

    #[test]
    fn a_data_directory_with_another_node_name_or_a_missing_log_or_identity_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        directory.write_identity(&Identity { has_log: true, ..identity() }).unwrap();
        assert!(matches!(directory.identity("n3"), Err(DirectoryError::OtherName { .. })));
        assert!(matches!(directory.identity("n2"), Err(DirectoryError::LogGone { .. })));
        fs::create_dir(dir.path().join("log")).unwrap();
        assert!(matches!(directory.identity("n2"), Err(DirectoryError::LogGone { .. })));
        fs::write(dir.path().join("log/end"), "a mark holds no vote").unwrap();
        assert!(matches!(directory.identity("n2"), Err(DirectoryError::LogGone { .. })));
        fs::write(dir.path().join("log/r-0.wal"), "x").unwrap();
        assert!(directory.identity("n2").is_ok());
        fs::remove_file(dir.path().join("identity")).unwrap();
        assert!(matches!(directory.identity("n2"), Err(DirectoryError::NoIdentity(_))));
    }

    #[test]
    fn a_corrupt_identity_file_is_distinguished_from_one_in_a_newer_format() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        let path = dir.path().join("identity");
        fs::write(&path, b"QIDN?").unwrap();
        assert!(directory.identity("n2").unwrap_err().is_damage());
        fs::write(&path, framed::seal(MAGIC, Level::NEWEST.get() + 1, b"")).unwrap();
        let newer = directory.identity("n2").unwrap_err();
        assert!(!newer.is_damage());
        let version = Level::NEWEST.get() + 1;
        assert!(newer.to_string().contains(&format!("format version {version} is newer")), "{newer}");
    }

    #[test]
    fn the_identity_file_records_the_highest_format_level() {
        let dir = tempfile::tempdir().unwrap();
        let version = || fs::read(dir.path().join("identity")).unwrap()[4];
        {
            let directory = Directory::open(dir.path()).unwrap();
            directory.write_identity(&identity()).unwrap();
            assert_eq!(version(), 1);
            directory.mark_level(&identity(), Level::COMPACTION).unwrap();
            directory.mark_level(&identity(), Level::FIRST).unwrap();
            assert_eq!(version(), 2);
        }
        let directory = Directory::open(dir.path()).unwrap();
        assert_eq!(directory.identity("n2").unwrap(), Some(identity()));
        directory.write_identity(&identity()).unwrap();
        assert_eq!(version(), 2, "rewriting the identity keeps the level");
    }

    #[test]
    fn the_bytes_of_format_one_stay_readable() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        let old = framed::seal(MAGIC, 1, b"\x07\x02\x02n2\x00");
        fs::write(dir.path().join("identity"), old).unwrap();
        assert_eq!(directory.identity("n2").unwrap(), Some(identity()));
    }

    #[test]
    fn empty_subdirectories_on_other_disks_do_not_count_as_existing_data() {
        let dir = tempfile::tempdir().unwrap();
        let disk = parts::link_to_new_disk(dir.path(), "log");
        fs::create_dir_all(dir.path().join("snapshots/lost+found")).unwrap();
        fs::create_dir(dir.path().join("state")).unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        assert_eq!(directory.identity("n2").unwrap(), None);
        assert!(files::names(dir.path()).unwrap().iter().all(|name| swap::is_not_data(dir.path(), name)));
        fs::write(disk.path().join("r-0.wal"), "x").unwrap();
        assert!(matches!(directory.identity("n2"), Err(DirectoryError::NoIdentity(_))));
        assert!(!swap::is_not_data(dir.path(), "log"));
    }

    #[test]
    fn a_linked_folder_with_foreign_contents_is_refused_and_is_not_corruption() {
        for (part, file, reason) in [("state", "photo.jpg", "contains 'photo.jpg'"), ("log", "LOCK", "another node")] {
            let dir = tempfile::tempdir().unwrap();
            let disk = parts::link_to_new_disk(dir.path(), part);
            let file = File::create(disk.path().join(file)).unwrap();
            file.lock().unwrap();
            let error = Directory::open(dir.path()).unwrap().identity("n2").unwrap_err();
            assert!(!error.is_damage() && error.to_string().contains(reason), "{error}");
        }
    }

    #[test]
    fn a_link_to_a_missing_disk_is_refused_and_is_not_corruption() {
        let dir = tempfile::tempdir().unwrap();
        drop(parts::link_to_new_disk(dir.path(), "log"));
        let error = Directory::open(dir.path()).unwrap_err();
        assert!(!error.is_damage() && error.to_string().contains("mount its disk"), "{error}");
    }

    #[test]
    fn a_log_that_an_interrupted_quarantine_may_have_partly_removed_counts_as_lost() {
        let dir = tempfile::tempdir().unwrap();
        let disk = parts::link_to_new_disk(dir.path(), "log");
        fs::write(disk.path().join("r-0.wal"), "x").unwrap();
        let directory = Directory::open(dir.path()).unwrap();
        directory.write_identity(&Identity { has_log: true, ..identity() }).unwrap();
        fs::create_dir_all(dir.path().join("damaged-1.tmp/log.tmp")).unwrap();
        assert!(directory.identity("n2").is_ok(), "nothing is removed before the copy is complete");
        fs::create_dir(dir.path().join("damaged-1.tmp/log")).unwrap();
        assert!(matches!(directory.identity("n2"), Err(DirectoryError::LogGone { .. })));
    }
}
