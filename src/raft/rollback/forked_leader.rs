//! Records that this node has rejected a leader of another history (`history_check`), in `log/fork.json`.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::host;
use crate::raft::types::LeaderId;
use crate::types::{LogPosition, NodeId};

pub(super) const FILE: &str = host::data_files::FORK.name;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Fork {
    /// The last leader that was rejected.
    pub(in crate::raft) leader: LeaderId,
    /// An entry of this node that the leader lacks.
    pub(in crate::raft) entry: LogPosition,
    /// Whether the other history uses the id of that entry, or of a later one, for other content.
    pub(super) is_id_reused: bool,
}

/// What this node knows about the history of its leader.
pub(in crate::raft) struct ForkedLeader {
    log_dir: PathBuf,
    pub(super) fork: Mutex<Option<Fork>>,
    saving: tokio::sync::Mutex<()>,
    /// The number of accepted appends that have reached this node's last applied entry.
    pub(in crate::raft) matches: AtomicU64,
}

impl ForkedLeader {
    pub(in crate::raft) fn open(log_dir: PathBuf) -> io::Result<Self> {
        let path = log_dir.join(FILE);
        let fork = match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(fork) => Some(fork),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                return Err(io::Error::other(format!(
                    "can't read {}: {error}; this member may have writes that the others lack, so copy its data \
                     directory before you remove that file",
                    path.display()
                )));
            }
        };
        Ok(Self { log_dir, fork: Mutex::new(fork), saving: <_>::default(), matches: <_>::default() })
    }

    pub(in crate::raft) fn get(&self) -> Option<(NodeId, LogPosition)> {
        self.fork.lock().map(|fork| (fork.leader.node_id, fork.entry))
    }

    pub(in crate::raft) fn is_id_reused(&self) -> bool {
        self.fork.lock().is_some_and(|fork| fork.is_id_reused)
    }

    pub(in crate::raft) fn matches(&self) -> u64 {
        self.matches.load(Ordering::Relaxed)
    }

    pub(super) async fn save(&self) -> io::Result<()> {
        let _saving = self.saving.lock().await;
        let dir = self.log_dir.clone();
        let fork = *self.fork.lock();
        host::blocking(move || match fork {
            Some(fork) => host::replace_file(&dir, FILE, &serde_json::to_vec(&fork)?),
            None => fs::remove_file(dir.join(FILE)).and_then(|()| fs::File::open(&dir)?.sync_all()),
        })
        .await?
    }
}

/// The entry for whose lack the member with this data directory rejects its leader.
pub(crate) fn disputed_entry(data_dir: &Path) -> Option<LogPosition> {
    ForkedLeader::open(data_dir.join("log")).ok()?.get().map(|(_, entry)| entry)
}
