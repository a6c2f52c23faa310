//! Alarms for a node that serves, but could not start again: its log files or its encryption key are gone.
//!
//! The node does not exit, because its open files and its key in memory may be the last way to read the data.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{fs, io};

use super::cause::Cause;
use super::{AlarmSource, Board, INTERVAL};
use crate::encryption::{self, Keyring};
use crate::host;
use crate::node::context::Context;
use crate::raft::LOG_CHUNK_EXTENSION;

/// Updates the alarms until it is cancelled. It is a task of its own, so that a disk that hangs delays no other alarm.
pub(super) async fn watch(context: Arc<Context>, board: Board, data_dir: PathBuf) {
    let keyring = encryption::keyring_of(&data_dir);
    let mut log = LogFiles { dir: data_dir.join("log"), newest: None, is_missing: false };
    loop {
        let Ok(checked) = host::blocking(move || log.checked()).await else { return };
        log = checked;
        context.is_log_missing.store(log.is_missing, Ordering::Relaxed);
        let causes = log.cause().into_iter().chain(keyring.as_deref().and_then(key_unavailable));
        board.update(AlarmSource::Restart, causes.collect());
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The newest file of the log. The node removes that file only after it has created a newer one.
struct LogFiles {
    dir: PathBuf,
    newest: Option<PathBuf>,
    is_missing: bool,
}

impl LogFiles {
    fn checked(mut self) -> Self {
        // A newer file does not bring back the entries of a missing one.
        if self.is_missing && self.newest.as_ref().is_some_and(|file| !file.exists()) {
            return self;
        }
        // A listing can miss a file that is created meanwhile, so a second one must confirm the loss.
        for _ in 0..2 {
            match newest_chunk(&self.dir) {
                Ok(Some(file)) if Some(&file) >= self.newest.as_ref() => {
                    return Self { newest: Some(file), is_missing: false, ..self };
                }
                Err(error) if error.kind() != io::ErrorKind::NotFound => return self,
                _ => {}
            }
        }
        self.is_missing = true;
        self
    }

    fn cause(&self) -> Option<(String, Cause)> {
        let cause = || Cause {
            name: "log_missing",
            since: None,
            detail: format!(
                "files in {} were deleted or moved, so this node loses its data when it stops",
                self.dir.display()
            ),
            action: "move the files back if you can. Otherwise run 'quorate snapshot save' or 'quorate export' before you \
                     stop the node; then let it rejoin with an empty directory, or restore a single node",
        };
        self.is_missing.then(|| ("log".to_owned(), cause()))
    }
}

/// The names of log files sort by their offset in the log.
fn newest_chunk(dir: &Path) -> io::Result<Option<PathBuf>> {
    let files = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    Ok(files.into_iter().filter(|file| file.extension().is_some_and(|found| found == LOG_CHUNK_EXTENSION)).max())
}

fn key_unavailable(keyring: &Keyring) -> Option<(String, Cause)> {
    let cause = || Cause {
        name: "encryption_key_unavailable",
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
    fn a_purged_log_file_is_not_missing_but_the_newest_is_until_it_is_back() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = LogFiles { dir: dir.path().join("log"), newest: None, is_missing: false };
        for (files, is_missing) in [("1", false), ("23", false), ("2", true), ("24", true), ("234", false), ("", true)]
        {
            fs::create_dir(&log.dir).unwrap();
            files
                .chars()
                .for_each(|name| fs::write(log.dir.join(format!("{name}.{LOG_CHUNK_EXTENSION}")), "").unwrap());
            log = log.checked();
            assert_eq!(log.is_missing, is_missing, "with the files {files:?}");
            fs::remove_dir_all(&log.dir).unwrap();
        }
    }
}
