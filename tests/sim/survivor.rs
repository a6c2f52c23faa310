//! Runs `recover` on a copy of a crashed machine's disk. The simulated log becomes real files, so its bits can flip.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use bytes::Bytes;
use openraft::storage::{RaftLogReader as _, RaftLogStorage as _, RaftLogStorageExt as _};
use quorate::internals::node::{RecoverError, RecoverOptions, RecoverySource, Survivor};
use quorate::internals::raft::{LogConfig, LogStore};
use quorate::internals::state::Change;
use quorate::internals::state::snapshot::SnapshotReader;
use quorate::types::Key;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use crate::sim::disk::files;
use crate::sim::machine::Machine;
use crate::sim::memory_log::{LogRecord, MemoryLog};

pub(crate) struct SurvivorCopy {
    dir: TempDir,
    runtime: Runtime,
}

async fn write_log(folder: &Path, records: Vec<LogRecord>) {
    let mut log = LogStore::open(folder, LogConfig::default()).unwrap();
    for record in records {
        match record {
            LogRecord::Purge(position) => log.reset_to(position).await.unwrap(),
            LogRecord::Append(entry) => log.blocking_append([entry]).await.unwrap(),
            LogRecord::Vote(vote) => log.save_vote(&vote).await.unwrap(),
            LogRecord::Commit(position) => log.save_committed(Some(position.into())).await.unwrap(),
            LogRecord::Truncate(_) => unreachable!("an image has only the remaining entries"),
        }
    }
    log.sync().await.unwrap();
}

impl SurvivorCopy {
    /// Leaves out the state store, which is in memory.
    pub(crate) fn of(machine: &Machine) -> Self {
        let (dir, runtime) =
            (tempfile::tempdir().unwrap(), Builder::new_current_thread().enable_time().build().unwrap());
        for path in files(&machine.folder.join("snapshots")).into_keys().chain([machine.folder.join("identity")]) {
            let copy = dir.path().join(path.strip_prefix(&machine.folder).unwrap());
            fs::create_dir_all(copy.parent().unwrap()).unwrap();
            fs::copy(path, copy).unwrap();
        }
        runtime.block_on(write_log(&dir.path().join("log"), machine.log.image().unwrap()));
        Self { dir, runtime }
    }

    /// Flips a bit of a value in each file below `folder` that has it.
    pub(crate) fn flip(&self, folder: &str, value: &[u8]) {
        let mut is_found = false;
        for path in files(&self.dir.path().join(folder)).into_keys() {
            let mut bytes = fs::read(&path).unwrap();
            if let Some(at) = bytes.windows(value.len()).position(|window| window == value) {
                bytes[at + value.len() / 2] ^= 1;
                fs::write(path, bytes).unwrap();
                is_found = true;
            }
        }
        assert!(is_found, "the value is not in {folder}");
    }

    /// Recovers the copy as the replacement of its cluster, and puts the result on the machine's disk.
    pub(crate) fn replace_cluster(self, machine: &mut Machine) {
        let (dir, log) = (self.dir.path(), MemoryLog::held());
        machine.wipe(0);
        machine.log = log.clone();
        self.runtime.block_on(async {
            let RecoverySource::Survivor(mut survivor) = Survivor::open(dir, LogConfig::default()).await.unwrap()
            else {
                unreachable!("this is the first attempt")
            };
            survivor.replaces_parent = true;
            survivor.recover(&RecoverOptions::default()).await.unwrap();
            let mut files = LogStore::open(&dir.join("log"), LogConfig::default()).unwrap();
            let config = LogConfig { medium: log.medium(), ..LogConfig::default() };
            let mut memory = LogStore::open(&machine.folder.join("log"), config).unwrap();
            let (end, vote) = (files.purged().unwrap(), files.read_vote().await.unwrap().unwrap());
            let copying = async {
                memory.save_vote(&vote).await.unwrap();
                memory.reset_to(end).await.unwrap();
                memory.sync().await.unwrap();
            };
            let syncing = async {
                loop {
                    (0..log.orders()).for_each(|_| log.complete());
                    tokio::task::yield_now().await;
                }
            };
            tokio::select! {
                () = copying => {}
                () = syncing => {}
            }
        });
        for path in files(&dir.join("snapshots")).into_keys().chain([dir.join("identity")]) {
            let copy = machine.folder.join(path.strip_prefix(dir).unwrap());
            fs::create_dir_all(copy.parent().unwrap()).unwrap();
            fs::copy(path, copy).unwrap();
        }
    }

    /// Returns the current values of the new cluster, which must have no deleted keys.
    pub(crate) fn recover(self) -> Result<BTreeMap<Key, Bytes>, RecoverError> {
        let source = self.runtime.block_on(Survivor::open(self.dir.path(), LogConfig::default()))?;
        let RecoverySource::Survivor(survivor) = source else { unreachable!("this is the first attempt") };
        self.runtime
            .block_on(survivor.recover(&RecoverOptions { skipped_revisions: 1, ..RecoverOptions::default() }))?;
        let mut paths = files(&self.dir.path().join("snapshots")).into_keys();
        let snapshot = paths.find(|path| path.extension().is_some_and(|extension| extension == "snapshot")).unwrap();
        let mut values = BTreeMap::new();
        for record in SnapshotReader::open(&snapshot).unwrap().map(Result::unwrap) {
            if let Change::Put { value, .. } = record.change {
                values.insert(record.key, value);
            }
        }
        Ok(values)
    }
}
