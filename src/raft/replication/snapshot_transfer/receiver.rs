//! Receives a snapshot file from the leader. `snapshot_handlers` then verifies and installs it.
//!
//! It keeps track of the one transfer in progress. [`PartialFile`] stores its parts, and `replica::preload` loads them.

use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::TransferMetrics;
use crate::clock::{self, Instant};
use crate::encryption::DataFile;
use crate::host;
use crate::raft::peer::messages::{SnapshotOffer, SnapshotPart};
use crate::raft::types::LeaderId;
use crate::replica::preload::{Preload, PreloadOutcome, Preloader};
use crate::replica::snapshot_store::Fingerprint;
use crate::replica::space::gate::retry_pause;
use crate::types::LogPosition;

/// If no part arrives for this long, the preload is aborted to free its threads and memory. The next part restarts it.
const STALL_MAX: Duration = Duration::from_mins(2);

/// After a transfer that did not fit on the disk, offers are rejected for at least this long.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(5);

/// Why a part of a snapshot was rejected.
#[derive(Debug, thiserror::Error)]
pub(in crate::raft) enum ReceiveError {
    /// Disk I/O failed.
    #[error("can't store the snapshot: {0}")]
    Io(#[from] io::Error),
    /// The part was corrupted in transit.
    #[error("the part at byte {0} was corrupted in transit")]
    Checksum(u64),
    /// The request does not match the announced transfer, or there is none.
    #[error("no transfer of this snapshot was announced")]
    NotAnnounced,
    /// More bytes than were announced.
    #[error("the part at byte {0} reaches beyond the announced size")]
    Beyond(u64),
}

/// A snapshot that this node is receiving. There is at most one, and a newer offer replaces an older one.
pub(in crate::raft) struct Receiver {
    dir: PathBuf,
    current: Option<Incoming>,
    /// The last entry that this node had when it started.
    last_at_startup: Option<LogPosition>,
    /// Whether the partial files of all other transfers have been removed.
    swept: bool,
    metrics: TransferMetrics,
    preloader: Option<Preloader>,
    /// When the latest transfer began, and when the next one may begin.
    began_at: Instant,
    retry_at: Instant,
}

struct Incoming {
    offer: SnapshotOffer,
    fingerprint: Fingerprint,
    /// The announced length; `None` for a stream.
    file_bytes: Option<u64>,
    partial: PartialFile,
    /// Starts with the first part that is stored, and is aborted with the transfer.
    preload: Option<Preload>,
    last_part_at: Instant,
}

/// A complete file that is on disk.
pub(in crate::raft) struct ReceivedFile {
    pub(in crate::raft) path: PathBuf,
    pub(in crate::raft) fingerprint: Fingerprint,
    pub(in crate::raft) preloaded: PreloadOutcome,
}

impl Receiver {
    /// `last_at_startup` is the last entry that this node had when it started. The `preloader` loads each snapshot
    /// while it is received.
    pub(in crate::raft) fn new(
        dir: &Path,
        last_at_startup: Option<LogPosition>,
        metrics: TransferMetrics,
        preloader: Option<Preloader>,
    ) -> Self {
        Self {
            dir: dir.to_owned(),
            current: None,
            last_at_startup,
            swept: false,
            metrics,
            preloader,
            began_at: clock::now(),
            retry_at: clock::now(),
        }
    }

    /// Removes partial snapshots that will not be resumed: those that end no later than `applied`. For files from
    /// before a restart, that position is unknown. They are removed once the node follows the log, which a node that
    /// needs a snapshot does not.
    pub(in crate::raft) async fn remove_outdated(&mut self, applied: Option<LogPosition>) -> io::Result<()> {
        let follows = applied > self.last_at_startup;
        let ends = self.current.as_ref().map(|current| current.offer.meta.last_log_id.map(LogPosition::from));
        let outdated = ends.is_some_and(|ends| ends <= applied);
        if outdated {
            self.current = None;
        }
        if let Some(stalled) = self.current.as_mut().filter(|current| current.last_part_at.elapsed() > STALL_MAX) {
            stalled.preload = None;
        }
        if self.current.is_some() || !(outdated || (follows && !self.swept)) {
            return Ok(());
        }
        // A failed removal is not retried, because a leftover file only takes space.
        self.swept = true;
        remove_partial_files(&self.dir).await
    }

    /// Begins a transfer, or resumes an interrupted one. Returns the number of bytes already stored.
    pub(in crate::raft) async fn begin(&mut self, offer: SnapshotOffer) -> Result<u64, ReceiveError> {
        self.open(Fingerprint::File(offer.sha256), Some(offer.file_bytes), offer).await
    }

    /// Like [`Self::begin`], for a file whose length is known only at its end.
    pub(in crate::raft) async fn begin_stream(&mut self, offer: SnapshotOffer) -> Result<u64, ReceiveError> {
        self.open(Fingerprint::Header(offer.sha256), None, offer).await
    }

    pub(in crate::raft) fn is_receiving(&self, offer: &SnapshotOffer) -> bool {
        self.current.as_ref().is_some_and(|current| current.offer.sha256 == offer.sha256)
    }

    /// Ends a transfer that has stalled, or whose sender was followed by `leader`. Returns whether one goes on.
    pub(in crate::raft) async fn end_interrupted(&mut self, leader: LeaderId) -> io::Result<bool> {
        let is_over = |current: &mut Incoming| {
            current.offer.vote.leader_id < leader || current.last_part_at.elapsed() > STALL_MAX
        };
        if self.current.take_if(is_over).is_some() {
            remove_partial_files(&self.dir).await?;
        }
        Ok(self.current.is_some())
    }

    /// The offer of the current transfer.
    pub(in crate::raft) fn offer(&self) -> Option<SnapshotOffer> {
        self.current.as_ref().map(|current| current.offer.clone())
    }

    /// Whether the current load has stopped for lack of disk space.
    pub(in crate::raft) fn is_out_of_space(&self) -> bool {
        let preload = self.current.as_ref().and_then(|current| current.preload.as_ref());
        preload.is_some_and(|preload| preload.out_of_space.is_cancelled())
    }

    /// Whether offers are rejected, because a recent transfer did not fit.
    pub(in crate::raft) fn is_paused(&self) -> bool {
        clock::now() < self.retry_at
    }

    /// Returns whether there was a load. The next part of its transfer restarts it.
    pub(in crate::raft) fn abort_preload(&mut self) -> bool {
        self.current.as_mut().and_then(|current| current.preload.take()).is_some()
    }

    /// Frees the disk space of a transfer that does not fit, and postpones the next one.
    pub(in crate::raft) async fn abandon(&mut self) -> io::Result<()> {
        let pause = retry_pause(self.began_at.elapsed(), RETRY_PAUSE_MIN);
        tracing::error!(retry_in_seconds = pause.as_secs(), "the leader's snapshot does not fit; free disk space");
        self.current = None;
        self.retry_at = clock::now() + pause;
        remove_partial_files(&self.dir).await
    }

    async fn open(
        &mut self,
        fingerprint: Fingerprint,
        file_bytes: Option<u64>,
        offer: SnapshotOffer,
    ) -> Result<u64, ReceiveError> {
        if let Some(current) = &mut self.current
            && current.offer.sha256 == offer.sha256
        {
            current.offer.vote = offer.vote;
            return Ok(current.partial.received);
        }
        self.current = None;
        self.swept = true;
        self.began_at = clock::now();
        let partial = PartialFile::resume(&self.dir, &offer, file_bytes).await?;
        let received = partial.received;
        self.current =
            Some(Incoming { offer, fingerprint, file_bytes, partial, preload: None, last_part_at: clock::now() });
        Ok(received)
    }

    /// Stores one part, and returns the number of bytes stored so far. A part at any other offset than the next is
    /// ignored.
    pub(in crate::raft) async fn part(&mut self, part: SnapshotPart) -> Result<u64, ReceiveError> {
        let current = self.current.as_mut().ok_or(ReceiveError::NotAnnounced)?;
        if current.offer.sha256 != part.sha256 {
            return Err(ReceiveError::NotAnnounced);
        }
        let end = part.offset.checked_add(part.bytes.len() as u64).ok_or(ReceiveError::Beyond(part.offset))?;
        if part.offset == current.partial.received && end > current.file_bytes.unwrap_or(u64::MAX) {
            return Err(ReceiveError::Beyond(part.offset));
        }
        let offset = part.offset;
        let is_next = offset == current.partial.received;
        match current.partial.store(part).await {
            Ok(true) => {}
            Ok(false) => return Err(ReceiveError::Checksum(offset)),
            Err(error) => {
                // The write may have torn an encrypted block, so the next offer must reopen and check the file.
                self.current = None;
                self.swept = false;
                return Err(error.into());
            }
        }
        if is_next {
            current.last_part_at = clock::now();
            self.metrics.received.inc_by(end - offset);
            // A simulation has no thread that could wait for the next part.
            if let Some(preloader) = self.preloader.as_ref().filter(|_| !host::is_simulated()) {
                let Incoming { preload, partial, fingerprint, .. } = current;
                preload.get_or_insert_with(|| preloader.start(&partial.file, *fingerprint)).extend_to(end);
            }
        }
        Ok(current.partial.received)
    }

    /// Ends the transfer: fsyncs the file, and waits for its load.
    pub(in crate::raft) async fn end(&mut self, offer: &SnapshotOffer) -> Result<ReceivedFile, ReceiveError> {
        let complete = |current: &Incoming| {
            current.offer.sha256 == offer.sha256
                && current.partial.received == current.file_bytes.unwrap_or(offer.file_bytes)
        };
        let Some(current) = self.current.take_if(|current| complete(current)) else {
            return Err(ReceiveError::NotAnnounced);
        };
        Ok(self.finish(current.partial, current.fingerprint, current.preload).await?)
    }

    /// Like [`Self::end`], for a complete file that did not come from this receiver. It ends the current transfer.
    pub(in crate::raft) async fn load_file(&mut self, path: PathBuf, sha256: [u8; 32]) -> io::Result<ReceivedFile> {
        // The load of an interrupted transfer would block this one.
        self.current = None;
        self.began_at = clock::now();
        let partial = PartialFile::open_complete(&self.dir, path).await?;
        self.finish(partial, Fingerprint::File(sha256), None).await
    }

    async fn finish(
        &self,
        partial: PartialFile,
        fingerprint: Fingerprint,
        preload: Option<Preload>,
    ) -> io::Result<ReceivedFile> {
        let bytes = partial.sync().await?;
        // A resumed transfer may have had no part left. Only a preload finds out whether the state fits.
        let preloaded = match preload.or_else(|| Some(self.preloader.as_ref()?.start(&partial.file, fingerprint))) {
            Some(preload) => preload.finish_at(bytes).await,
            None => PreloadOutcome::NotLoaded,
        };
        Ok(ReceivedFile { path: partial.path, fingerprint, preloaded })
    }
}

/// The file is fsynced after each this many bytes. A single fsync at the end of a large file would delay all others on
/// that disk.
const SYNC_EVERY_BYTES: u64 = 32 * 1024 * 1024;

/// The file of a snapshot that is being received.
///
/// Each part is checked before it is stored. The file is kept if the same snapshot is offered again, even across a
/// restart. If a power loss corrupted it, the final verification fails.
pub(super) struct PartialFile {
    pub(super) path: PathBuf,
    pub(super) file: Arc<DataFile>,
    /// The bytes that it holds.
    pub(super) received: u64,
    synced: u64,
}

impl PartialFile {
    /// Opens or creates the file for an offer, and removes those of other offers. `file_bytes` is the announced length.
    pub(super) async fn resume(dir: &Path, offer: &SnapshotOffer, file_bytes: Option<u64>) -> io::Result<Self> {
        let dir = dir.to_owned();
        let name = incoming_name(offer);
        run_blocking(move || {
            remove_others(&dir, &name)?;
            let path = dir.join(name);
            // A part that a crash left half written is still usable, because its checksum was verified before the
            // write.
            let mut file = DataFile::resume(&path)?;
            if file.size()? > file_bytes.unwrap_or(u64::MAX) {
                file = DataFile::create(&path)?;
            }
            Self::new(path, file)
        })
        .await
    }

    /// Opens a file that was downloaded in another way, and removes the partial ones in `dir`.
    pub(super) async fn open_complete(dir: &Path, path: PathBuf) -> io::Result<Self> {
        let dir = dir.to_owned();
        run_blocking(move || {
            remove_others(&dir, "")?;
            let file = DataFile::open(&path)?;
            Self::new(path, file)
        })
        .await
    }

    fn new(path: PathBuf, file: DataFile) -> io::Result<Self> {
        Ok(Self { path, received: file.size()?, file: Arc::new(file), synced: 0 })
    }

    /// Returns whether a part is intact. An intact part is appended if it is the next one.
    pub(super) async fn store(&mut self, part: SnapshotPart) -> io::Result<bool> {
        let file = Arc::clone(&self.file);
        let offset = part.offset;
        let end = offset.saturating_add(part.bytes.len() as u64);
        let is_next = offset == self.received;
        let syncs = end.saturating_sub(self.synced) >= SYNC_EVERY_BYTES;
        // A call that is cancelled during its write leaves the same bytes that the next call writes there.
        let keep = move || {
            let is_intact = crc32c::crc32c(&part.bytes) == part.crc;
            if is_intact && is_next {
                file.write_all_at(&part.bytes, offset)?;
                file.write_back(offset..end);
                if syncs {
                    file.sync_data()?;
                }
            }
            Ok(is_intact)
        };
        let is_intact = run_blocking(keep).await?;
        if is_intact && is_next {
            self.received = end;
            self.synced = if syncs { end } else { self.synced };
        }
        Ok(is_intact)
    }

    /// Fsyncs the file, and returns its length.
    pub(super) async fn sync(&self) -> io::Result<u64> {
        let file = Arc::clone(&self.file);
        run_blocking(move || file.sync_all().and_then(|()| file.size())).await
    }
}

pub(super) async fn remove_partial_files(dir: &Path) -> io::Result<()> {
    let dir = dir.to_owned();
    run_blocking(move || remove_others(&dir, "")).await
}

/// The name of a file that is being received. It contains the SHA-256, so that an interrupted transfer can resume.
pub(super) fn incoming_name(offer: &SnapshotOffer) -> String {
    let digest: String = offer.sha256.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    format!("incoming-{digest}.part")
}

/// Whether a file name is one of a snapshot that is being received.
fn is_incoming(name: &str) -> bool {
    name.starts_with("incoming-")
}

/// Runs file operations on a blocking thread.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    host::blocking(work).await.map_err(io::Error::from)?
}

/// Removes the leftovers of transfers of other files, also from before a restart.
fn remove_others(dir: &Path, keep: &str) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(|name| is_incoming(name) && name != keep) {
            tracing::info!(file = %entry.path().display(), "removing a partially received snapshot");
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::incoming_name;
    use super::*;
    use crate::raft::types::{SnapshotMeta, Vote};
    use crate::types::{LogIndex, NodeId, Term};

    fn offer(bytes: &[u8], digest: u8) -> SnapshotOffer {
        SnapshotOffer {
            vote: Vote::new_committed(Term::new(1), NodeId::new(1)),
            meta: SnapshotMeta::default(),
            file_bytes: bytes.len() as u64,
            sha256: [digest; 32],
        }
    }

    fn part(bytes: &[u8], digest: u8, offset: usize, end: usize) -> SnapshotPart {
        let bytes = Bytes::copy_from_slice(&bytes[offset..end]);
        SnapshotPart { sha256: [digest; 32], offset: offset as u64, crc: crc32c::crc32c(&bytes), bytes }
    }

    fn receiver(dir: &Path) -> Receiver {
        Receiver::new(dir, None, TransferMetrics::default(), None)
    }

    #[tokio::test]
    async fn a_transfer_resumes_after_the_last_stored_byte_at_any_offset() {
        let dir = tempfile::tempdir().unwrap();
        let bytes: Vec<u8> = (0..100_000).map(|i| (i % 251) as u8).collect();
        let mut at = 0;
        for step in [1, 4_095, 1, 30_000, 77] {
            // A new receiver each time, as after a restart: only the file remains.
            let mut receiver = receiver(dir.path());
            assert_eq!(receiver.begin(offer(&bytes, 1)).await.unwrap(), at as u64);
            assert_eq!(receiver.part(part(&bytes, 1, at, at + step)).await.unwrap(), (at + step) as u64);
            at += step;
        }
        // Also simulate a part that a crash left half written.
        let path = dir.path().join(incoming_name(&offer(&bytes, 1)));
        let file = std::fs::File::options().append(true).open(path).unwrap();
        std::io::Write::write_all(&mut &file, &bytes[at..at + 500]).unwrap();
        let mut receiver = receiver(dir.path());
        assert_eq!(receiver.begin(offer(&bytes, 1)).await.unwrap(), at as u64 + 500);
        receiver.part(part(&bytes, 1, at + 500, bytes.len())).await.unwrap();
        let path = receiver.end(&offer(&bytes, 1)).await.unwrap().path;
        assert_eq!(std::fs::read(path).unwrap(), bytes);
    }

    #[tokio::test]
    async fn a_stream_resumes_beyond_its_estimate_and_ends_only_at_the_final_length() {
        let dir = tempfile::tempdir().unwrap();
        let bytes = [7; 300];
        let estimate = offer(&[7; 100], 1);
        let mut first = receiver(dir.path());
        let mut restarted = receiver(dir.path());
        first.begin_stream(estimate.clone()).await.unwrap();
        first.part(part(&bytes, 1, 0, 200)).await.unwrap();
        assert_eq!(restarted.begin_stream(estimate).await.unwrap(), 200);
        assert!(matches!(restarted.end(&offer(&bytes, 1)).await, Err(ReceiveError::NotAnnounced)));
        restarted.part(part(&bytes, 1, 200, 300)).await.unwrap();
        assert_eq!(std::fs::read(restarted.end(&offer(&bytes, 1)).await.unwrap().path).unwrap(), bytes);
    }

    #[tokio::test]
    async fn corrupt_repeated_and_foreign_parts_change_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let bytes = vec![7; 300];
        let mut receiver = receiver(dir.path());
        receiver.begin(offer(&bytes, 1)).await.unwrap();
        let mut corrupt = part(&bytes, 1, 0, 100);
        corrupt.crc ^= 1;
        assert!(matches!(receiver.part(corrupt).await, Err(ReceiveError::Checksum(0))));
        assert!(matches!(receiver.part(part(&bytes, 2, 0, 100)).await, Err(ReceiveError::NotAnnounced)));
        assert_eq!(receiver.part(part(&bytes, 1, 0, 100)).await.unwrap(), 100);
        assert_eq!(receiver.part(part(&bytes, 1, 0, 100)).await.unwrap(), 100, "repeated");
        assert_eq!(receiver.part(part(&bytes, 1, 200, 300)).await.unwrap(), 100, "ahead of the rest");
        assert!(matches!(receiver.end(&offer(&bytes, 1)).await, Err(ReceiveError::NotAnnounced)), "not complete");
        let mut beyond = part(&[7; 500], 1, 100, 500);
        assert!(matches!(receiver.part(beyond.clone()).await, Err(ReceiveError::Beyond(100))));
        beyond.offset = u64::MAX;
        assert!(matches!(receiver.part(beyond).await, Err(ReceiveError::Beyond(u64::MAX))));
        assert_eq!(receiver.begin(offer(&bytes, 1)).await.unwrap(), 100, "the received bytes are kept");
        assert_eq!(receiver.metrics.received.get(), 100);
    }

    #[tokio::test]
    async fn a_newer_snapshot_offer_replaces_the_transfer_in_progress() {
        let dir = tempfile::tempdir().unwrap();
        let mut receiver = receiver(dir.path());
        receiver.begin(offer(&[1; 10], 1)).await.unwrap();
        receiver.begin(offer(&[2; 10], 2)).await.unwrap();
        assert_eq!(names(dir.path()), [incoming_name(&offer(&[], 2))]);
    }

    #[tokio::test]
    async fn the_file_of_a_refill_ends_an_interrupted_transfer() {
        let dir = tempfile::tempdir().unwrap();
        let mut receiver = receiver(dir.path());
        let refill = dir.path().join("refill");
        receiver.begin(offer(&[1; 10], 1)).await.unwrap();
        std::fs::write(&refill, [2; 10]).unwrap();
        receiver.load_file(refill, [2; 32]).await.unwrap();
        assert_eq!((receiver.offer().is_some(), names(dir.path())), (false, vec!["refill".to_owned()]));
    }

    #[tokio::test]
    async fn the_transfer_of_a_deposed_leader_gives_way_to_a_refill_unless_it_was_resumed() {
        let dir = tempfile::tempdir().unwrap();
        let vote = |term| Vote::new_committed(Term::new(term), NodeId::new(1));
        let mut receiver = receiver(dir.path());
        receiver.begin(offer(&[1; 10], 1)).await.unwrap();
        receiver.begin(SnapshotOffer { vote: vote(2), ..offer(&[1; 10], 1) }).await.unwrap();
        assert!(receiver.end_interrupted(vote(2).leader_id).await.unwrap());
        assert!(!receiver.end_interrupted(vote(3).leader_id).await.unwrap());
        assert_eq!(names(dir.path()), [""; 0]);
    }

    fn names(dir: &Path) -> Vec<String> {
        let name = |entry: io::Result<std::fs::DirEntry>| entry.unwrap().file_name().into_string().unwrap();
        std::fs::read_dir(dir).unwrap().map(name).collect()
    }

    #[tokio::test]
    async fn only_partial_files_that_will_not_be_resumed_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let at = |index| LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(index) };
        let until = |index| {
            let meta = SnapshotMeta { last_log_id: Some(at(index).into()), ..SnapshotMeta::default() };
            SnapshotOffer { meta, ..offer(&[1; 10], 1) }
        };
        let write_leftover = || std::fs::write(dir.path().join("incoming-77.part"), "from before a restart").unwrap();
        write_leftover();
        let mut receiver = receiver(dir.path());
        receiver.last_at_startup = Some(at(5));
        receiver.remove_outdated(Some(at(5))).await.unwrap();
        assert_eq!(names(dir.path()), ["incoming-77.part"], "the transfer may still resume");
        receiver.remove_outdated(Some(at(6))).await.unwrap();
        assert_eq!(names(dir.path()), [""; 0]);

        write_leftover();
        assert_eq!(receiver.begin(until(9)).await.unwrap(), 0);
        let coming = [incoming_name(&until(9))];
        for (applied, expected) in [(None, &coming[..]), (Some(at(8)), &coming[..]), (Some(at(9)), &[])] {
            receiver.remove_outdated(applied).await.unwrap();
            assert_eq!(names(dir.path()), expected, "{applied:?}");
        }
        assert!(matches!(receiver.part(part(&[1; 10], 1, 0, 10)).await, Err(ReceiveError::NotAnnounced)));
    }
}
