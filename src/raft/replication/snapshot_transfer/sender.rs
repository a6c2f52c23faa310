//! Sends a snapshot file to one member.
//!
//! An error about this file, from the member or from the disk, never ends another transfer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use openraft::AnyError;
use openraft::error::{RPCError, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::ALREADY_APPLIED;
use super::OutgoingTransfers;
use super::holds::Hold;
use super::parts::{PART_TIMEOUT, PartPipeline, progress};
use crate::clock::{self, Instant};
use crate::host;
use crate::host::background;
use crate::raft::peer::messages::{Request, Response, SnapshotOffer, SnapshotPart};
use crate::raft::peer::peers::{PeerError, unexpected};
use crate::raft::peer::refusal::PeerRefusal;
use crate::raft::replication::network::PeerClient;
use crate::raft::types::{Snapshot, TypeConfig, Vote};
use crate::replica::condition::Condition;
use crate::replica::snapshot_store::{ExportReader, SnapshotHandle};
use crate::transport::Channel;

/// How long the member may take to verify and install the whole file.
const INSTALL_TIMEOUT: Duration = Duration::from_mins(15);

/// The pause before resuming an interrupted transfer.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A transfer is abandoned, and its hold on the log released, after this time without progress. The next transfer uses
/// the newest file. It is long enough to restart a member.
const STALLED_MAX: Duration = Duration::from_mins(2);

/// Why a transfer did not complete.
enum SendError {
    /// The file can't be read here.
    Source(std::io::Error),
    /// A call to the member failed or was rejected.
    Peer(PeerError),
    /// The member has received the whole file, but did not install it.
    NotInstalled(PeerError),
    /// The log after the snapshot is purged, so installing it would be useless.
    Overtaken,
}

impl From<std::io::Error> for SendError {
    fn from(error: std::io::Error) -> Self {
        Self::Source(error)
    }
}

impl From<PeerError> for SendError {
    fn from(error: PeerError) -> Self {
        Self::Peer(error)
    }
}

/// Sends a snapshot to a member and waits until it is installed. A file that turns out to be corrupt here is skipped
/// from then on, so that the next attempt sends another.
pub(in crate::raft) async fn send(
    peer: &PeerClient,
    outgoing: &OutgoingTransfers,
    vote: Vote,
    snapshot: &Snapshot<SnapshotHandle>,
) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
    let unreachable = |error: &std::io::Error| RPCError::Unreachable(Unreachable::new(&AnyError::new(error)));
    let handle = &snapshot.snapshot;
    if handle.is_corrupt() {
        return Err(unreachable(&std::io::Error::other("the snapshot is corrupt, and is being replaced")).into());
    }
    let sent = async {
        let mut transfer = Transfer::open(peer, outgoing, vote, snapshot).await?;
        let _counted = ActiveTransferGuard::new(outgoing);
        transfer.run().await
    };
    let sent = tokio::select! {
        biased;
        () = outgoing.integrity.wait_for(Condition::is_out_of_service) => {
            return Err(unreachable(&std::io::Error::other("this replica is quarantined, and sends no snapshot")).into());
        }
        sent = sent => sent,
    };
    match sent {
        Ok(response) => {
            if outgoing.integrity.condition().is_disputed() {
                tracing::warn!("sent a snapshot of a replica that differs from another; run 'quorate verify --status'");
            }
            Ok(response)
        }
        Err(SendError::Source(error)) => {
            handle.mark_corrupt(&error);
            Err(unreachable(&error).into())
        }
        Err(SendError::Overtaken) => {
            let message =
                "the log was purged beyond this snapshot during its transfer; sending the newest snapshot instead";
            tracing::warn!(file = %handle.path().display(), "{message}");
            Err(unreachable(&std::io::Error::other(message)).into())
        }
        Err(SendError::NotInstalled(error)) => {
            // The member may have rejected the file as corrupt, so verify the local copy.
            if matches!(&error, PeerError::Refused(reason) if *reason != PeerRefusal::NoSpace) {
                let handle = handle.clone();
                let _ = background::run("snapshot-check", move || handle.verify_again()).await;
            }
            Err(RPCError::from(error).into())
        }
        Err(SendError::Peer(error)) => {
            // The member may lack disk space only by the estimate. The next attempt announces the real length.
            if handle.is_shared() && matches!(error, PeerError::Refused(_)) {
                let handle = handle.clone();
                let _ = background::run("snapshot-open", move || handle.export_digest()).await;
            }
            Err(RPCError::from(error).into())
        }
    }
}

/// Counts a transfer as active until it is dropped.
struct ActiveTransferGuard<'a>(&'a OutgoingTransfers);

impl<'a> ActiveTransferGuard<'a> {
    fn new(outgoing: &'a OutgoingTransfers) -> Self {
        outgoing.metrics.active.inc();
        Self(outgoing)
    }
}

impl Drop for ActiveTransferGuard<'_> {
    fn drop(&mut self) {
        self.0.metrics.active.dec();
    }
}

/// The transfer of one file to one member, across reconnections.
struct Transfer<'a> {
    peer: &'a PeerClient,
    outgoing: &'a OutgoingTransfers,
    offer: SnapshotOffer,
    /// Whether the length in the offer is an estimate.
    is_stream: bool,
    file: Arc<Mutex<ExportReader>>,
    /// Retains the log that the member will need after the snapshot, from its first response on.
    hold: Option<Hold>,
    /// The offset up to which the file was sent, whether or not it arrived.
    sent_to: u64,
    /// When the transfer last made progress.
    progressed_at: Instant,
    /// Whether the member was notified that the file is complete, and may be installing it.
    ended: bool,
}

impl<'a> Transfer<'a> {
    async fn open(
        peer: &'a PeerClient,
        outgoing: &'a OutgoingTransfers,
        vote: Vote,
        snapshot: &Snapshot<SnapshotHandle>,
    ) -> Result<Self, SendError> {
        let handle = snapshot.snapshot.clone();
        let is_stream = handle.is_shared();
        let opened = move || {
            let digest = handle.announcement().map_err(std::io::Error::other)?;
            std::io::Result::Ok((digest, ExportReader::open(handle)?))
        };
        let ((file_bytes, sha256), file) = background::run("snapshot-open", opened).await??;
        Ok(Self {
            peer,
            outgoing,
            offer: SnapshotOffer { vote, meta: snapshot.meta.clone(), file_bytes, sha256 },
            file: Arc::new(Mutex::new(file)),
            is_stream,
            hold: None,
            sent_to: 0,
            progressed_at: clock::now(),
            ended: false,
        })
    }

    /// Sends the whole file, and resumes after interruptions.
    async fn run(&mut self) -> Result<SnapshotResponse<TypeConfig>, SendError> {
        loop {
            let error = match self.attempt().await {
                Err(SendError::Peer(error)) => error,
                done => return done,
            };
            // A held snapshot keeps this node from freeing its own disk, which may be just as full.
            let is_full = matches!(&error, PeerError::Refused(PeerRefusal::NoSpace));
            // Also give up if the member never accepted the transfer, or has been unreachable for too long.
            if is_full || self.hold.is_none() || self.progressed_at.elapsed() > STALLED_MAX {
                return Err(error.into());
            }
            tracing::debug!(%error, file_bytes = self.offer.file_bytes, sent = self.sent_to, "a snapshot transfer was interrupted");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Continues the transfer from the offset that the member reports.
    async fn attempt(&mut self) -> Result<SnapshotResponse<TypeConfig>, SendError> {
        // A member that is installing the file responds only afterwards.
        let timeout = if self.ended { INSTALL_TIMEOUT } else { PART_TIMEOUT };
        let (begin, bytes_max) = match self.is_stream {
            true => (Request::SnapshotStreamBegin(self.offer.clone()), ALREADY_APPLIED),
            false => (Request::SnapshotBegin(self.offer.clone()), self.offer.file_bytes),
        };
        let mut received = progress(self.call(&begin, timeout).await?)?;
        self.hold_log()?;
        if received < bytes_max {
            received = self.send_parts(received).await?;
        }
        self.ended = true;
        self.end(received).await
    }

    /// Sends the file from an offset to its end, and returns its length.
    async fn send_parts(&mut self, mut received: u64) -> Result<u64, SendError> {
        let peer = self.peer;
        let mut pipeline = PartPipeline::new(peer.pipe(Channel::Snapshot, clock::now() + PART_TIMEOUT).await?);
        let part_bytes = AtomicUsize::new(self.part_bytes(&pipeline));
        let stored = AtomicU64::new(received);
        let (sender, mut parts) = mpsc::channel(1);
        let source = PartSource { outgoing: self.outgoing, file: Arc::clone(&self.file), offer: self.offer.clone() };
        let reading = source.read_all(self.is_stream, (&part_bytes, &stored), sender);
        let sending = async {
            let mut is_read = false;
            while !(is_read && pipeline.is_empty()) {
                if self.hold.as_ref().is_some_and(Hold::is_lost) {
                    return Err(SendError::Overtaken);
                }
                let may_send = !is_read && pipeline.window.is_open();
                tokio::select! {
                    biased;
                    acknowledged = pipeline.acknowledged(|error| peer.note_rejection(error)) => {
                        (received, self.progressed_at) = (acknowledged?, clock::now());
                        stored.store(received, Ordering::Relaxed);
                        part_bytes.store(self.part_bytes(&pipeline), Ordering::Relaxed);
                    }
                    part = parts.recv(), if may_send => match part {
                        Some(part) => {
                            self.count(&part);
                            let (offset, bytes) = (part.offset, part.bytes.len());
                            pipeline.send(peer.encode(&Request::SnapshotPart(part)).await?, offset, bytes).await?;
                        }
                        None => is_read = true,
                    },
                }
            }
            Ok(())
        };
        futures::future::try_join(reading, sending).await?;
        Ok(received)
    }

    fn part_bytes(&self, pipeline: &PartPipeline) -> usize {
        pipeline.window.part_bytes().min(self.outgoing.throttle.part_bytes())
    }

    async fn end(&mut self, file_bytes: u64) -> Result<SnapshotResponse<TypeConfig>, SendError> {
        let request = Request::SnapshotEnd(SnapshotOffer { file_bytes, ..self.offer.clone() });
        match self.call(&request, INSTALL_TIMEOUT).await {
            Ok(Response::SnapshotInstalled(response)) => {
                self.outgoing.metrics.finished.inc();
                Ok(response)
            }
            Ok(other) => Err(unexpected(&other).into()),
            // The member may be installing the file, or may have restarted. The next attempt asks for its progress.
            Err(error @ PeerError::Call(_)) => {
                self.progressed_at = clock::now();
                Err(error.into())
            }
            Err(error) => Err(SendError::NotInstalled(error)),
        }
    }

    async fn call(&self, request: &Request, timeout: Duration) -> Result<Response, PeerError> {
        self.peer.call(Channel::Snapshot, request, timeout).await
    }

    /// Retains the log that the member will need, once it has accepted the transfer.
    fn hold_log(&mut self) -> Result<(), SendError> {
        if self.hold.is_none() {
            let covered = self.offer.meta.last_log_id.map_or(0, |id| id.index);
            self.hold = Some(self.outgoing.holds.hold(self.peer.target(), covered).ok_or(SendError::Overtaken)?);
            self.outgoing.metrics.begun.inc();
        }
        Ok(())
    }

    fn count(&mut self, part: &SnapshotPart) {
        let begin = part.offset;
        let end = part.offset + part.bytes.len() as u64;
        self.outgoing.metrics.sent.inc_by(end - begin);
        self.outgoing.metrics.sent_again.inc_by(self.sent_to.min(end).saturating_sub(begin));
        self.sent_to = self.sent_to.max(end);
    }
}

/// Reads the parts of one file, while earlier ones are sent.
struct PartSource<'a> {
    outgoing: &'a OutgoingTransfers,
    file: Arc<Mutex<ExportReader>>,
    offer: SnapshotOffer,
}

impl PartSource<'_> {
    /// Passes on the parts after the bytes that the member has `stored`, within the bandwidth limit.
    async fn read_all(
        self,
        is_stream: bool,
        (part_bytes, stored): (&AtomicUsize, &AtomicU64),
        parts: mpsc::Sender<SnapshotPart>,
    ) -> Result<(), SendError> {
        let mut offset = stored.load(Ordering::Relaxed);
        let end = if is_stream { u64::MAX } else { self.offer.file_bytes };
        while offset < end {
            let len = (end - offset).min(part_bytes.load(Ordering::Relaxed) as u64) as usize;
            let part = self.read(offset, len, stored.load(Ordering::Relaxed)).await?;
            offset += part.bytes.len() as u64;
            if part.bytes.is_empty() {
                break;
            }
            let Ok(slot) = parts.reserve().await else { break };
            let waited = self.outgoing.throttle.take(part.bytes.len()).await;
            self.outgoing.metrics.limited.inc_by(waited.as_secs_f64());
            slot.send(part);
        }
        Ok(())
    }

    async fn read(&self, offset: u64, len: usize, stored: u64) -> Result<SnapshotPart, SendError> {
        let file = Arc::clone(&self.file);
        let sha256 = self.offer.sha256;
        let read = move || {
            let bytes = file.lock().part(offset, len, stored)?;
            let crc = crc32c::crc32c(&bytes);
            std::io::Result::Ok(SnapshotPart { sha256, offset, crc, bytes })
        };
        Ok(host::blocking(read).await.map_err(std::io::Error::from)??)
    }
}
