//! Downloads another member's snapshot for a refill, if the disk has space for it.

use std::io::{self, Write as _};
use std::path::Path;

use super::attempts::Attempts;
use super::evidence::remove_data;
use crate::clock;
use crate::encryption::DataFile;
use crate::host;
use crate::node::verify::messages::{Request, Response};
use crate::node::verify::{Verifier, VerifyPhase};
use crate::replica::space::gate::{self, Purpose, Shortage};
use crate::state::StateReader;
use crate::types::NodeId;

/// A part of a snapshot is requested this often before the attempt fails.
const PART_TRIES: usize = 3;

/// Refuses a refill that would fill the disk: the member would then exit, and its vote be lost.
pub(super) fn check_space(file: &Path, needed: u64) -> io::Result<()> {
    let Err(Shortage { free }) = gate::admit(Purpose::Refill, file.parent().unwrap_or(file), needed) else {
        return Ok(());
    };
    Err(io::Error::other(format!(
        "it needs about {} of disk space, and {} are free; add space, or see 'A replica is quarantined' in the runbooks",
        bytesize::ByteSize(needed),
        bytesize::ByteSize(free)
    )))
}

/// A state from a recent snapshot does not get the garbage of the old one.
fn new_state_bytes(reader: &StateReader) -> u64 {
    reader.engine_bytes().unwrap_or(0).saturating_sub(reader.live_and_garbage_bytes().1)
}

impl Verifier {
    /// Downloads a snapshot that covers everything applied here, so that no local snapshot is needed any more, and the
    /// entries that led to the difference are not replayed. Returns its SHA-256.
    pub(super) async fn download(
        &self,
        source: NodeId,
        quarantine: &Path,
        attempts: &mut Attempts,
    ) -> io::Result<[u8; 32]> {
        let failure = |response: Option<Response>| {
            io::Error::other(match response {
                Some(Response::Failed(reason)) => reason,
                Some(Response::Quarantined) => "it is quarantined too".to_owned(),
                Some(Response::Unavailable) => "it has no recent snapshot yet".to_owned(),
                _ => "it does not answer".to_owned(),
            })
        };
        if let Some(file_bytes) = attempts.rejected_bytes(clock::now()) {
            self.make_space(file_bytes, quarantine).await?;
        }
        let position = self.raft.applied().borrow().position;
        let (sha256, file_bytes) = match self.ask_with_retries(source, Request::Offer(position)).await {
            Some(Response::Offer { sha256, file_bytes }) => (sha256, file_bytes),
            other => return Err(failure(other)),
        };
        let checked = self.make_space(file_bytes, quarantine).await;
        attempts.note_offer(file_bytes, checked.is_ok(), clock::now());
        checked?;
        let path = self.raft.refill_path();
        let mut file = host::blocking(move || DataFile::create(&path)).await??;
        // That file keeps new transfers from beginning. No reserve covers two downloads.
        if self.raft.is_catching_up().await? || !self.raft.integrity().awaits_refill() {
            return Err(io::Error::other("this member is receiving the leader's snapshot instead"));
        }
        let mut offset = 0;
        let mut tries = 0;
        while offset < file_bytes {
            match self.ask(source, Request::Part { sha256, offset }).await {
                Some(Response::Part(bytes)) if !bytes.is_empty() => {
                    offset += bytes.len() as u64;
                    tries = 0;
                    let disk = self.raft.disk().clone();
                    let path = self.raft.refill_path();
                    let write = move || {
                        // The log has grown since the first check.
                        disk.check_snapshot(&path, bytes.len() as u64)?;
                        // Each part is synced, because one large fsync would delay those of the log.
                        file.write_all(&bytes).and_then(|()| file.sync_all()).map(|()| file)
                    };
                    file = host::blocking(write).await??;
                    self.set_progress(VerifyPhase::Refilling, offset, file_bytes);
                }
                None if tries + 1 < PART_TRIES => tries += 1,
                other => return Err(failure(other)),
            }
        }
        Ok(sha256)
    }

    /// Fails unless a snapshot of this size fits, with the state that it is loaded into.
    async fn make_space(&self, file_bytes: u64, quarantine: &Path) -> io::Result<()> {
        let path = self.raft.refill_path();
        let reader = self.raft.reader();
        let disk = self.raft.disk().clone();
        let quarantine = quarantine.to_owned();
        let work = move || {
            let needed = file_bytes.saturating_add(new_state_bytes(&reader));
            // The load leaves some space for the log, and would fail only after the whole download.
            let check =
                || check_space(&path, needed).and_then(|()| disk.check_snapshot(&path.with_file_name("."), needed));
            // A restart just after the swap repeats the refill, and no reserve covers a third state.
            if check().is_err() && quarantine.join("state").exists() {
                remove_data(&quarantine)?;
            }
            check()
        };
        host::blocking(work).await?
    }
}
