//! Answers the verification requests of other members, and sends snapshots for their refills.
//!
//! A quarantined member sends only its status and single values. A member that suspects its own replica offers no
//! snapshot. Disk reads are limited in concurrency, and snapshots in bandwidth (`--catchup-limit`).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::messages::{Request, Response, TRANSFER_TIMEOUT};
use super::{DigestScope, Verifier};
use crate::clock::{self, Instant};
use crate::host;
use crate::node::peer_call::{PeerRequest, Route};
use crate::raft::{ExportReader, SnapshotHandle};
use crate::rate_limit::ByteRateLimiter;
use crate::replica::condition::Finding;
use crate::state::{Slice, SliceContents};
use crate::types::{LogPosition, NodeId};

/// The most slices that are read for other members at a time.
const SLICE_READS_MAX: usize = 2;

/// The minimum and maximum size of a snapshot part. Within them, a part takes one second at the bandwidth limit.
const PART_BYTES: (u64, u64) = (64 * 1024, 4 * 1024 * 1024);

/// An offered snapshot is released once no part was requested for this long.
const OFFER_KEPT: Duration = Duration::from_mins(2);

/// The limits and the offered snapshots with which this member serves the verification of others.
pub(super) struct Donor {
    slice_reads: Semaphore,
    bandwidth: ByteRateLimiter,
    part_bytes: u64,
    offers: Mutex<BTreeMap<NodeId, Offer>>,
}

/// A snapshot that is kept while another member downloads it for a repair.
struct Offer {
    file: SnapshotHandle,
    /// `None` while the digest is computed.
    export: Option<Arc<OfferedExport>>,
    used_at: Instant,
}

/// The self-contained form of an offered snapshot.
struct OfferedExport {
    reader: Mutex<ExportReader>,
    file_bytes: u64,
    sha256: [u8; 32],
}

impl Donor {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self {
            slice_reads: Semaphore::new(SLICE_READS_MAX),
            bandwidth: ByteRateLimiter::new(Some(bytes_per_second)),
            part_bytes: bytes_per_second.clamp(PART_BYTES.0, PART_BYTES.1),
            offers: Mutex::default(),
        }
    }

    /// Releases the snapshots that are no longer being fetched.
    pub(super) fn expire_offers(&self) {
        self.offers.lock().retain(|_, offer| offer.used_at.elapsed() < OFFER_KEPT);
    }

    async fn part(&self, member: NodeId, sha256: [u8; 32], offset: u64) -> io::Result<Response> {
        let export = self.offers.lock().get_mut(&member).and_then(|offer| {
            offer.export.clone().filter(|export| export.sha256 == sha256).inspect(|_| offer.used_at = clock::now())
        });
        let export = export.ok_or_else(|| io::Error::other("this snapshot is no longer offered"))?;
        let len = export.file_bytes.saturating_sub(offset).min(self.part_bytes);
        self.bandwidth.turn(len).await;
        host::blocking(move || export.reader.lock().part(offset, len as usize, offset).map(Response::Part)).await?
    }

    /// The snapshot whose digest was not ready for the member's last request, if it covers `position`.
    fn pending(&self, member: NodeId, position: Option<LogPosition>) -> Option<SnapshotHandle> {
        let offer = self.offers.lock().remove(&member)?;
        (offer.export.is_none() && offer.file.meta().position >= position).then_some(offer.file)
    }

    /// Offers a snapshot. The digest of a large one takes longer than a request may, and the member then asks again.
    async fn offer(&self, member: NodeId, file: SnapshotHandle) -> io::Result<Response> {
        let exported = file.clone();
        let opening = host::blocking(move || {
            let (file_bytes, sha256) = exported.export_digest().map_err(io::Error::other)?;
            io::Result::Ok(OfferedExport { reader: Mutex::new(ExportReader::open(exported)?), file_bytes, sha256 })
        });
        let export = tokio::time::timeout(TRANSFER_TIMEOUT / 3, opening).await.ok().transpose()?.transpose()?;
        let response = match export {
            Some(OfferedExport { sha256, file_bytes, .. }) => Response::Offer { sha256, file_bytes },
            None => Response::Unavailable,
        };
        self.offers.lock().insert(member, Offer { file, export: export.map(Arc::new), used_at: clock::now() });
        Ok(response)
    }
}

impl Verifier {
    /// Answers another member; `None` if the message is malformed, or not from a member for this one.
    pub(in crate::node) async fn handle(&self, message: &[u8]) -> Option<Bytes> {
        let (Route { from, .. }, request) = self.peers.accept::<Request>(message)?;
        if !self.others().contains(&from) {
            return None;
        }
        let response = self.respond(from, request).await;
        Some(Request::encode_response(&response.unwrap_or_else(|error| Response::Failed(error.to_string()))))
    }

    async fn respond(&self, from: NodeId, request: Request) -> io::Result<Response> {
        let condition = self.condition();
        let is_healthy = !condition.finding().is_some_and(Finding::is_hidden);
        Ok(match request {
            Request::Status { start } => {
                start.into_iter().for_each(|speed| self.request_scrub(speed));
                Response::Status(Box::new(self.status()))
            }
            // The receiver checks it against its own record.
            Request::Value { key, owner, .. } => {
                let _permit = self.donor.slice_reads.acquire().await.map_err(io::Error::other)?;
                self.copy_value(key, owner).await?
            }
            _ if condition.is_out_of_service() => Response::Quarantined,
            Request::RangeDigest(_) | Request::UndisputedMark(_) if condition.is_disputed() => {
                return Err(io::Error::other("its own replica is in doubt"));
            }
            Request::Mark(index) | Request::UndisputedMark(index) => {
                let mark = self.raft.integrity().mark_at(index);
                let is_healthy = is_healthy && !self.raft.copy_marker().is_set();
                mark.map_or(Response::Unavailable, |mark| Response::Mark { mark, is_healthy })
            }
            Request::Digest(slice) => self.slice(slice, |contents| Response::Digest(contents.digest())).await?,
            Request::Entries(slice) => self.slice(slice, |contents| Response::Entries(contents.entries)).await?,
            Request::RangeDigest(scope) => self.range_digest(scope).await?,
            Request::Offer(_) | Request::Part { .. } if !is_healthy || condition.is_disputed() => {
                return Err(io::Error::other("its own replica is in doubt"));
            }
            Request::Offer(position) => self.offer(from, position).await?,
            Request::Part { sha256, offset } => self.donor.part(from, sha256, offset).await?,
        })
    }

    async fn slice(&self, slice: Slice, respond: fn(SliceContents) -> Response) -> io::Result<Response> {
        let _permit = self.donor.slice_reads.acquire().await.map_err(io::Error::other)?;
        let reader = self.raft.reader();
        let read = host::blocking(move || reader.read_slice(&slice)).await?.map_err(io::Error::other)?;
        Ok(read.map_or(Response::Unavailable, respond))
    }

    async fn range_digest(&self, scope: DigestScope) -> io::Result<Response> {
        let _permit = self.donor.slice_reads.acquire().await.map_err(io::Error::other)?;
        let Ok(view) = self.raft.reader().view_at(scope.at) else { return Ok(Response::Unavailable) };
        Ok(Response::of_digest(&host::blocking(move || scope.read(&view)).await?.map_err(io::Error::other)?))
    }

    /// Takes a snapshot if necessary. Writing it proves that its records match the state hash.
    async fn offer(&self, member: NodeId, position: Option<LogPosition>) -> io::Result<Response> {
        if self.raft.applied().borrow().position < position {
            return Ok(Response::Unavailable);
        }
        if let Some(file) = self.donor.pending(member, position) {
            return self.donor.offer(member, file).await;
        }
        let taken = tokio::select! {
            biased;
            () = self.raft.integrity().wait_for(|now| now.is_out_of_service() || now.is_corrupt()) => {
                return Err(io::Error::other("its own replica is corrupt"));
            }
            taken = self.raft.snapshot_of(position, clock::now() + TRANSFER_TIMEOUT / 2) => taken,
        };
        let Ok(file) = taken else { return Ok(Response::Unavailable) };
        self.donor.offer(member, file).await
    }
}
