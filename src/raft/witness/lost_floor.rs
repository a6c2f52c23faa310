//! Persists that this member has led without an entry that the witness required. The leader's next write to the
//! witness erases that evidence.
//!
//! The file `snapshots/lost.witness` holds the entry's position as JSON. Only the operator removes it.

use std::{fs, io};

use crate::host;
use crate::raft::election::failover::Failover;
use crate::types::LogPosition;

const FILE: &str = host::data_files::WITNESS_LOST.name;

pub(super) fn load(node: &Failover) {
    match fs::read(node.state.snapshots.dir().join(FILE)).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
        Ok(entry) => *node.peers.witness.lost_floor.lock() = Some(entry),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::error!(file = FILE, %error, "can't read which entry this member has led without"),
    }
}

pub(super) async fn record(node: &Failover, entry: LogPosition) {
    let witness = node.peers.witness.clone();
    if witness.ignores(entry) || *witness.lost_floor.lock() == Some(entry) {
        return;
    }
    tracing::error!(%entry, "this leader lacks an entry that the witness requires; acknowledged writes may be missing");
    let dir = node.state.snapshots.dir().to_owned();
    let save = move || {
        // Before the alarm, so that a restart does not end an alarm that the operator has seen.
        let saved = host::replace_file(&dir, FILE, &serde_json::to_vec(&entry)?);
        *witness.lost_floor.lock() = Some(entry);
        saved
    };
    if let Ok(Err(error)) = host::blocking(save).await {
        tracing::error!(file = FILE, %error, "can't record the missing entry; its alarm ends at the next restart");
    }
}
