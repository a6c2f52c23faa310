//! Sends a snapshot file to one member.
//!
//! An error about this file, from the member or from the disk, never ends another transfer.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::AnyError;
use openraft::error::{RPCError, StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::Hold;
use super::{ALREADY_APPLIED, OutgoingTransfers, PART_BYTES_MAX, PART_BYTES_MIN};
use crate::clock::{self, Instant};
use crate::host::{self, background};
use crate::raft::peer::messages::{PeerRefusal, Request, Response, SnapshotOffer, SnapshotPart};
use crate::raft::peer::peers::{PeerError, parse_response, unexpected};
use crate::raft::replication::network::PeerClient;
use crate::raft::types::{Snapshot, TypeConfig, Vote};
use crate::replica::condition::Condition;
use crate::replica::snapshot_store::{ExportReader, SnapshotHandle};
use crate::transport::{Channel, Pipe};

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

/// The timeout for one part, and for the announcement.
pub(super) const PART_TIMEOUT: Duration = Duration::from_secs(60);

struct SentPart {
    offset: u64,
    bytes: usize,
    at: Instant,
}

/// Sends parts without waiting for their responses.
pub(super) struct PartPipeline {
    pipe: Box<dyn Pipe>,
    sent: VecDeque<SentPart>,
    /// The member handles parts in order, so each timeout starts no earlier than the previous response.
    last_response_at: Instant,
    pub(super) window: Window,
}

/// The bytes that a member reports to have.
pub(super) fn progress(answer: Response) -> Result<u64, PeerError> {
    match answer {
        Response::SnapshotProgress { received } => Ok(received),
        other => Err(unexpected(&other)),
    }
}

impl PartPipeline {
    pub(super) fn new(pipe: Box<dyn Pipe>) -> Self {
        Self { pipe, sent: VecDeque::new(), last_response_at: clock::now(), window: Window::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sent.is_empty()
    }

    /// Sends the encoded part that has `bytes` of the file from `offset`.
    pub(super) async fn send(&mut self, request: Bytes, offset: u64, bytes: usize) -> Result<(), PeerError> {
        let at = clock::now();
        self.pipe.send(request, at + PART_TIMEOUT).await?;
        self.window.sent(bytes);
        self.sent.push_back(SentPart { offset, bytes, at });
        Ok(())
    }

    /// Waits for the response to the oldest part, and returns the bytes that the member has. Pending while no part is
    /// in flight. Cancel-safe.
    pub(super) async fn acknowledged(&mut self, note_rejection: impl Fn(&PeerError)) -> Result<u64, PeerError> {
        let Some(&SentPart { offset, bytes, at }) = self.sent.front() else { return std::future::pending().await };
        let answer = self.pipe.answer(at.max(self.last_response_at) + PART_TIMEOUT).await?;
        self.sent.pop_front();
        self.last_response_at = clock::now();
        self.window.acknowledged(bytes, at.elapsed());
        let received = progress(parse_response(&answer).inspect_err(note_rejection)?)?;
        // A part from an earlier connection can arrive late. The member then ignores those that are in flight.
        if received != offset + bytes as u64 {
            return Err(PeerError::Refused(format!("it has {received} bytes after the part at byte {offset}").into()));
        }
        Ok(received)
    }
}

/// A part is the window divided by this, so that its own transmission adds little to its latency.
const PARTS: usize = 16;

/// Several parts, so that the link is busy while the member writes one. Each connection starts with this window.
const BYTES_MIN: usize = 4 * PART_BYTES_MIN;

/// The sender keeps these bytes in memory. They carry 2.5 Gbit/s at a round trip of 100 ms.
const BYTES_MAX: usize = 32 * 1024 * 1024;

/// This much latency is always allowed, because scheduling and the member's disk cause it on any link.
const LATENCY_SLACK: Duration = Duration::from_millis(40);

/// The congestion window of one connection.
///
/// How many bytes of a snapshot may be in flight: enough to fill the link, and too few to delay other traffic much.
///
/// The latency of a part rises once parts queue, at the slowest link or at the member. The window is scaled so that
/// the latency stays near twice the lowest one, as in BBR. It doubles in each round trip until then.
#[derive(Debug)]
pub(super) struct Window {
    bytes: usize,
    in_flight: usize,
    lowest_latency: Duration,
}

impl Window {
    pub(super) fn new() -> Self {
        Self { bytes: BYTES_MIN, in_flight: 0, lowest_latency: Duration::MAX }
    }

    pub(super) fn is_open(&self) -> bool {
        self.in_flight < self.bytes
    }

    pub(super) fn part_bytes(&self) -> usize {
        (self.bytes / PARTS).clamp(PART_BYTES_MIN, PART_BYTES_MAX)
    }

    pub(super) fn sent(&mut self, bytes: usize) {
        self.in_flight += bytes;
    }

    /// Records the response to a part, which came `latency` after the part was sent.
    pub(super) fn acknowledged(&mut self, bytes: usize, latency: Duration) {
        self.lowest_latency = self.lowest_latency.min(latency);
        let target = 2 * self.lowest_latency + LATENCY_SLACK;
        // A window that is not used says nothing about the link, so it does not grow.
        let gain_max = if 2 * self.in_flight >= self.bytes { 1.0 } else { 0.0 };
        let gain = (target.div_duration_f64(latency) - 1.0).clamp(-0.5, gain_max);
        self.bytes = self.bytes.saturating_add_signed((gain * bytes as f64) as isize).clamp(BYTES_MIN, BYTES_MAX);
        self.in_flight -= bytes;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Sends for a minute through a link with an unlimited queue. Returns the share of the link that was used, and the
    /// longest time that other traffic would have waited in the queue after the first seconds.
    fn transfer(megabits: f64, round_trip: Duration) -> (f64, Duration) {
        let rate = megabits * 125_000.0;
        let end = Duration::from_secs(60);
        let mut window = Window::new();
        let mut parts = VecDeque::new();
        let mut now = Duration::ZERO;
        let mut link_free_at = Duration::ZERO;
        let mut queue_max = Duration::ZERO;
        let mut total = 0;
        while now < end {
            while window.is_open() {
                let bytes = window.part_bytes();
                window.sent(bytes);
                link_free_at = link_free_at.max(now) + Duration::from_secs_f64(bytes as f64 / rate);
                parts.push_back((bytes, now, link_free_at + round_trip));
            }
            if now > Duration::from_secs(5) {
                queue_max = queue_max.max(link_free_at - now);
            }
            let (bytes, sent_at, acknowledged_at) = parts.pop_front().unwrap();
            now = acknowledged_at;
            window.acknowledged(bytes, now - sent_at);
            total += bytes;
        }
        (total as f64 / rate / now.as_secs_f64(), queue_max)
    }

    #[test]
    fn a_transfer_fills_any_link_and_keeps_its_queue_short() {
        for megabits in [10.0, 50.0, 200.0, 1_000.0, 2_000.0] {
            for round_trip in [0, 30, 100].map(Duration::from_millis) {
                let (used, queue) = transfer(megabits, round_trip);
                let queue_max = Duration::from_millis(if megabits < 50.0 { 450 } else { 250 });
                assert!(used > 0.95 && queue < queue_max, "{megabits} Mbit/s, {round_trip:?}: {used}, {queue:?}");
            }
        }
    }

    #[test]
    fn a_window_that_a_rate_limit_leaves_unused_does_not_grow() {
        let mut window = Window::new();
        for _ in 0..1_000 {
            window.sent(PART_BYTES_MIN);
            window.acknowledged(PART_BYTES_MIN, Duration::from_millis(1));
        }
        assert_eq!(window.bytes, BYTES_MIN);
    }
}
