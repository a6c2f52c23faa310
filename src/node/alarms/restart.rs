//! Alarms for a node that serves, but could not start again: its log files or its encryption key are gone.
//!
//! Neither alarm ends the process, because its open files and its key in memory may be the last way to read the data.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{fs, io};

use super::cause::Cause;
use super::{AlarmSource, Board, INTERVAL};
use crate::encryption::{self, Keyring};
use crate::host;
use crate::host::tasks::resume_panic;
use crate::node::context::Context;
use crate::raft::RaftNode;
use crate::types::AlarmName;

/// Updates the alarms until it is cancelled. It is a task of its own, so that a disk that hangs delays no other alarm.
pub(super) async fn watch(context: Arc<Context>, raft: RaftNode, board: Board, data_dir: PathBuf) {
    let keyring = encryption::keyring_of(&data_dir);
    let mut log = LogFiles::default();
    loop {
        let raft = raft.clone();
        let check = move || (log.first_missing(|| raft.log_files()), log);
        let Some((missing, checked)) = resume_panic(host::blocking(check).await) else { return };
        log = checked;
        context.is_log_missing.store(missing.is_some(), Ordering::Relaxed);
        let causes =
            missing.as_deref().map(log_missing).into_iter().chain(keyring.as_deref().and_then(key_unavailable));
        board.update(AlarmSource::Restart, causes.collect());
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The device and inode of each log file. A copy under the same name is not the file that the node writes to.
#[derive(Default)]
struct LogFiles(BTreeMap<PathBuf, (u64, u64)>);

impl LogFiles {
    /// The first of the `needed` files, which are sorted, that is gone or was replaced. Blocks on the disk.
    fn first_missing(&mut self, needed: impl Fn() -> Vec<PathBuf>) -> Option<PathBuf> {
        let mut missing = needed();
        missing.retain(|file| match fs::metadata(file).map(|found| (found.dev(), found.ino())) {
            Ok(inode) => *self.0.entry(file.clone()).or_insert(inode) != inode,
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        });
        // A file may have been purged meanwhile.
        let needed = needed();
        self.0.retain(|file, _| needed.binary_search(file).is_ok());
        missing.into_iter().find(|file| needed.binary_search(file).is_ok())
    }
}

fn log_missing(file: &Path) -> (String, Cause) {
    let cause = Cause {
        name: AlarmName::LogMissing,
        since: None,
        detail: format!("{} was deleted, moved or replaced, so this node loses data when it stops", file.display()),
        action: "if it was renamed, rename it back; a copy does not help. Otherwise run 'quorate export' now, and then \
                 'quorate snapshot save FILE --allow-stale'. Then let the node rejoin with an empty directory, or \
                 restore a single node",
    };
    ("log".to_owned(), cause)
}

fn key_unavailable(keyring: &Keyring) -> Option<(String, Cause)> {
    let cause = || Cause {
        name: AlarmName::EncryptionKeyUnavailable,
        since: None,
        detail: "this node can't reload its encryption key, so its next start would fail".to_owned(),
        action: "do not restart it; repair the file or command in --encryption-key-from. The node's log has the error",
    };
    keyring.has_reload_failed().then(|| ("key".to_owned(), cause()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moved_or_copied_log_file_is_missing_until_it_is_back_or_purged() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new, moved] = ["1", "2", "moved"].map(|name| dir.path().join(name));
        let both = || vec![old.clone(), new.clone()];
        both().iter().for_each(|file| fs::write(file, "").unwrap());
        let mut log = LogFiles::default();
        assert_eq!(log.first_missing(both), None);
        fs::rename(&old, &moved).unwrap();
        assert_eq!(log.first_missing(both), Some(old.clone()));
        fs::copy(&moved, &old).unwrap();
        assert_eq!(log.first_missing(both), Some(old.clone()));
        fs::rename(&moved, &old).unwrap();
        assert_eq!(log.first_missing(both), None);
        fs::remove_file(&old).unwrap();
        assert_eq!(log.first_missing(|| vec![new.clone()]), None);
    }
}
