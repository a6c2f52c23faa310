//! Rejects the leader's entries if they may not fit on this member's disk. It then lags, which is better than exiting,
//! and the leader sends them again.

use std::io;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};

use super::server::PeerServer;
use crate::host;
use crate::raft::types::{Entry, LogId, TypeConfig};
use crate::state::{Batch, Command};

/// How long entries wait for a measurement of the disk, or for earlier entries to be applied.
const WAIT_MAX: Duration = Duration::from_secs(1);

fn batches(entries: &[Entry]) -> impl Iterator<Item = &Batch> {
    entries.iter().filter_map(|entry| match &entry.payload {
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
        // Otherwise the member that admitted these commands has just checked them against this disk.
        let is_unchecked = append.leader_commit >= Some(first.log_id) || disk.report().is_short;
        if is_unchecked && disk.usage().is_some() {
            return Box::pin(self.check_with_kept_values(append)).await;
        }
        self.leadership.note_disk_check(self.check_entries(&append.entries, 0))
    }

    fn check_entries(&self, entries: &[Entry], kept: u64) -> io::Result<()> {
        let bytes = batches(entries).map(|batch| batch.as_bytes().len() as u64).sum();
        let added = self.log.metrics().appended_bytes.get() + self.state.copied_bytes();
        self.state.snapshots.disk.check_entries(bytes, kept, added)
    }

    /// The estimate includes branches that do not run, so a long append might never fit. Its first entries are then
    /// stored alone. They are applied by the time that the leader repeats the append, and no longer count.
    async fn check_with_kept_values(&self, append: &AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
        let applied = self.state.applied().borrow().position.map(|position| LogId::from(position).index);
        let start = append.entries.partition_point(|entry| Some(entry.log_id.index) <= applied);
        let mut new = &append.entries[start..];
        loop {
            let kept = self.kept_bytes(new).await?;
            match self.check_entries(new, kept) {
                Err(_) if kept > 0 && new.len() > 1 => new = &new[..new.len() / 2],
                result => break self.leadership.note_disk_check(result)?,
            }
        }
        if start + new.len() == append.entries.len() {
            return Ok(());
        }
        // Like a shorter append whose response is lost. The commit index is filtered as for the whole one.
        let (vote, prev_log_id) = (append.vote, append.prev_log_id);
        let leader_commit = append.leader_commit.filter(|commit| commit.leader_id <= vote.leader_id);
        let entries = append.entries[..start + new.len()].to_vec();
        let response =
            self.raft.append_entries(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit }).await;
        match response.map_err(io::Error::other)? {
            // Raft rejects the whole append for the same reason, which the leader must learn.
            AppendEntriesResponse::Conflict | AppendEntriesResponse::HigherVote(_) => Ok(()),
            _ => Err(io::Error::other("only a part of these entries is sure to fit on the disk")),
        }
    }

    /// The bytes of the values that `apply` will copy for these entries. It is for `apply` to report unreadable data.
    async fn kept_bytes(&self, entries: &[Entry]) -> io::Result<u64> {
        let batches: Vec<Batch> = batches(entries).cloned().collect();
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
