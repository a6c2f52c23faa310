//! Rejects the leader's entries if they may not fit on this member's disk. It then lags, which is better than exiting,
//! and the leader sends them again.
//!
//! Only `apply` knows how much an entry copies from the state. So its checkpoint waits if that does not fit.

use std::io;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;

use crate::raft::peer::server::PeerServer;
use crate::raft::types::{Entry, TypeConfig};
use crate::replica::space::{data_dir_of, no_space};

/// How long entries wait for the first measurement of the disk.
const WAIT_MAX: Duration = Duration::from_secs(1);

fn logged_bytes(entry: &Entry) -> u64 {
    match &entry.payload {
        EntryPayload::Normal(batch) => batch.as_bytes().len() as u64,
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

impl PeerServer {
    pub(in crate::raft) async fn check_disk_space(&self, append: &AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
        let disk = &self.node.state.snapshots.disk;
        self.node.disk_rejections.note_checkpoint_wait(disk.is_checkpoint_waiting());
        if append.entries.is_empty() {
            return Ok(());
        }
        if !disk.first_measurement.is_cancelled() {
            let _ = Box::pin(tokio::time::timeout(WAIT_MAX, disk.first_measurement.cancelled())).await;
        }
        let added = self.node.log.metrics().appended_bytes.get() + self.node.state.copied_bytes();
        let bytes = append.entries.iter().map(logged_bytes).sum();
        let integrity = &self.node.state.integrity;
        // Without a state, the log can't be purged. It would take the space that is freed for the load.
        let check = match bytes > 0 && integrity.is_unloaded() {
            true => Err(no_space()),
            false => disk.check_entries(bytes, added, integrity.awaits_refill()),
        };
        let data_dir = || data_dir_of(self.node.state.snapshots.dir());
        self.node.disk_rejections.note_check(check.and_then(|()| disk.check_entries_now(data_dir, bytes)))
    }
}
