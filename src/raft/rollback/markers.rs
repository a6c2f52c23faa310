//! The files that keep findings across a restart, as JSON.
//!
//! - `log/fork.json` holds the [`Fork`]. It is removed when the fork ends. If it is unreadable, the node does not start.
//! - `snapshots/lost.witness` holds the lost floor, because the leader's next write to the witness erases that evidence.
//!   Only the operator removes it.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::findings::{Findings, Fork};
use crate::host;
use crate::host::data_files::{self, FORK, WITNESS_LOST};
use crate::types::LogPosition;

fn read<T: DeserializeOwned>(file: &data_files::Entry, data_dir: &Path) -> io::Result<Option<T>> {
    match fs::read(file.at(data_dir)) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Replaces the file durably. `None` removes it.
fn write(file: &data_files::Entry, data_dir: &Path, finding: Option<impl Serialize>) -> io::Result<()> {
    let path = file.at(data_dir);
    let dir = path.parent().unwrap_or(data_dir);
    match finding {
        Some(finding) => host::replace_file(dir, file.name, &serde_json::to_vec(&finding)?),
        None => fs::remove_file(&path).and_then(|()| fs::File::open(dir)?.sync_all()),
    }
}

impl Findings {
    /// The findings that earlier runs have saved in this data directory.
    pub(in crate::raft) fn open(data_dir: &Path) -> io::Result<Self> {
        let findings = Self::new(data_dir.to_owned());
        findings.set_fork(read(&FORK, data_dir).map_err(|error| {
            io::Error::other(format!(
                "can't read {}: {error}; this member may have writes that the others lack, so copy its data \
                 directory before you remove that file",
                FORK.at(data_dir).display()
            ))
        })?);
        match read(&WITNESS_LOST, data_dir) {
            Ok(Some(entry)) => findings.set_lost_floor(entry),
            Ok(None) => {}
            Err(error) => {
                tracing::error!(file = WITNESS_LOST.name, %error, "can't read which entry this member has led without");
            }
        }
        Ok(findings)
    }

    /// Saves the current fork, or that there is none.
    pub(super) async fn save_fork(&self) {
        let _saving = self.saving_fork.lock().await;
        let data_dir = self.data_dir.clone();
        let fork = self.fork();
        let saved = host::blocking(move || write(&FORK, &data_dir, fork)).await;
        if let Err(error) = saved.unwrap_or_else(|error| Err(error.into())) {
            let file = FORK.name;
            tracing::error!(file, %error, "can't record whether the leader's history differs from this node's");
        }
    }

    /// Reports and saves that this member has led without an entry that the witness required.
    pub(in crate::raft) async fn report_lost_floor(self: Arc<Self>, entry: LogPosition) {
        if self.lost_floor() == Some(entry) {
            return;
        }
        tracing::error!(%entry, "this leader lacks an entry that the witness requires; acknowledged writes may be missing");
        let save = move || {
            // Before the alarm, so that a restart does not end an alarm that the operator has seen.
            let saved = write(&WITNESS_LOST, &self.data_dir, Some(entry));
            self.set_lost_floor(entry);
            saved
        };
        if let Ok(Err(error)) = host::blocking(save).await {
            let file = WITNESS_LOST.name;
            tracing::error!(file, %error, "can't record the missing entry; its alarm ends at the next restart");
        }
    }
}

/// The entry for whose lack the member with this data directory rejects its leader.
pub(crate) fn disputed_entry(data_dir: &Path) -> Option<LogPosition> {
    Some(read::<Fork>(&FORK, data_dir).ok()??.entry)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::rollback::findings::Action;
    use crate::raft::types::LeaderId;
    use crate::types::{LogIndex, NodeId, Term};

    const ENTRY: LogPosition = LogPosition { term: Term::new(1), leader: NodeId::new(3), index: LogIndex::new(7) };

    fn data_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for folder in ["log", "snapshots"] {
            fs::create_dir(dir.path().join(folder)).unwrap();
        }
        dir
    }

    #[tokio::test]
    async fn a_fork_is_in_effect_after_a_restart_until_it_is_cleared() {
        let dir = data_dir();
        let findings = Findings::open(dir.path()).unwrap();
        let leader = LeaderId { term: Term::new(2), node_id: NodeId::new(1) };
        findings.set_fork(Some(Fork { leader, entry: ENTRY, is_id_reused: true }));
        findings.save_fork().await;
        assert_eq!(disputed_entry(dir.path()), Some(ENTRY));

        let findings = Findings::open(dir.path()).unwrap();
        assert!(findings.forbids(Action::Follow) && findings.forbids(Action::Campaign));
        findings.set_fork(None);
        findings.save_fork().await;
        assert!(!dir.path().join("log/fork.json").exists());
    }

    #[tokio::test]
    async fn a_lost_floor_is_reported_after_a_restart_and_also_if_it_cannot_be_saved() {
        let dir = data_dir();
        Arc::new(Findings::open(dir.path()).unwrap()).report_lost_floor(ENTRY).await;
        assert_eq!(Findings::open(dir.path()).unwrap().lost_floor(), Some(ENTRY));

        fs::remove_dir_all(dir.path().join("snapshots")).unwrap();
        let findings = Arc::new(Findings::open(dir.path()).unwrap());
        assert_eq!(findings.lost_floor(), None);
        findings.clone().report_lost_floor(ENTRY).await;
        assert_eq!(findings.lost_floor(), Some(ENTRY));
    }

    #[test]
    fn only_an_unreadable_fork_stops_the_start() {
        let dir = data_dir();
        fs::write(dir.path().join("snapshots/lost.witness"), "{").unwrap();
        assert_eq!(Findings::open(dir.path()).unwrap().lost_floor(), None);
        fs::write(dir.path().join("log/fork.json"), "{").unwrap();
        let error = Findings::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("log/fork.json") && error.contains("copy its data directory"), "{error}");
    }
}
