//! Rejects the leader's entries if they may not fit on this member's disk. It then lags, which is better than exiting,
//! and the leader sends them again.

use std::io;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;

use super::server::PeerServer;
use crate::host;
use crate::raft::types::TypeConfig;
use crate::state::{Batch, Command};

/// How long entries wait for a measurement of the disk, or for earlier entries to be applied.
const WAIT_MAX: Duration = Duration::from_secs(1);

fn batches(append: &AppendEntriesRequest<TypeConfig>) -> impl Iterator<Item = &Batch> {
    append.entries.iter().filter_map(|entry| match &entry.payload {
        EntryPayload::Normal(batch) => Some(batch),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    })
}

impl PeerServer {
    pub(super) async fn check_disk_space(&self, append: &AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
        let (Some(first), disk) = (append.entries.first(), &self.state.snapshots.disk) else { return Ok(()) };
        if !disk.first_measurement.is_cancelled() {
            let _ = Box::pin(tokio::time::timeout(WAIT_MAX, disk.first_measurement.cancelled())).await;
        }
        let bytes: u64 = batches(append).map(|batch| batch.as_bytes().len() as u64).sum();
        // Otherwise the member that admitted these commands has just checked them against this disk.
        let is_unchecked = append.leader_commit >= Some(first.log_id) || disk.report().is_short;
        let kept = if is_unchecked && disk.usage().is_some() { Box::pin(self.kept_bytes(append)).await? } else { 0 };
        let added = self.log.metrics().appended_bytes.get() + self.state.copied_bytes();
        self.leadership.note_disk_check(disk.check_entries(bytes, kept, added))
    }

    /// The bytes of the values that `apply` will copy for these entries. It is for `apply` to report unreadable data.
    async fn kept_bytes(&self, append: &AppendEntriesRequest<TypeConfig>) -> io::Result<u64> {
        let batches: Vec<Batch> = batches(append).cloned().collect();
        let decode = move || {
            let commands: Vec<Command> = batches.iter().flat_map(|batch| batch.decode().unwrap_or_default()).collect();
            commands.iter().any(Command::keeps_values).then_some(commands)
        };
        let Some(commands) = host::blocking(decode).await? else { return Ok(0) };
        // The copies of earlier entries are counted only once they are applied.
        let (committed, mut applied) = (self.log.committed(), self.state.applied());
        let _ = tokio::time::timeout(WAIT_MAX, applied.wait_for(|applied| applied.position >= committed)).await;
        let reader = self.state.reader();
        Ok(host::blocking(move || reader.bytes_kept_by(&commands).unwrap_or(0)).await?)
    }
}
