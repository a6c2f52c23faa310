//! Answers the verification requests of other members, and sends snapshots for their refills.
//!
//! A quarantined member reports only its status. A member that suspects its own replica offers no snapshot. Disk reads
//! are limited in concurrency, and snapshots in bandwidth (`--catchup-limit`).

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::messages::{Request, Response, TRANSFER_TIMEOUT};
use super::verdict::Finding;
use super::{DigestScope, Verifier};
use crate::clock::{self, Instant};
use crate::encryption::DataFile;
use crate::host;
use crate::node::peer_call::{PeerRequest, Route};
use crate::raft::SnapshotHandle;
use crate::rate_limit::ByteRateLimiter;
use crate::state::{Slice, SliceContents};
use crate::types::{LogPosition, NodeId};

/// The most slices that are read for other members at a time.
const SLICE_READS_MAX: usize = 2;

/// The minimum and maximum size of a snapshot part. Within them, a part takes one second at the bandwidth limit.
const PART_BYTES: (u64, u64) = (64 * 1024, 4 * 1024 * 1024);

/// An offered snapshot is released once no part was requested for this long.
const OFFER_KEPT: Duration = Duration::from_secs(120);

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
    sha256: [u8; 32],
    used_at: Instant,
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
        let file = self.offers.lock().get_mut(&member).filter(|offer| offer.sha256 == sha256).map(|offer| {
            offer.used_at = clock::now();
            offer.file.clone()
        });
        let file = file.ok_or_else(|| io::Error::other("this snapshot is no longer offered"))?;
        let len = file.file_bytes().saturating_sub(offset).min(self.part_bytes);
        self.bandwidth.turn(len).await;
        let read = move || {
            let mut bytes = vec![0; len as usize];
            DataFile::open(file.path())?.read_exact_at(&mut bytes, offset)?;
            Ok(Response::Part(bytes.into()))
        };
        host::blocking(read).await?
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
        let is_healthy = !self.state().finding.as_ref().is_some_and(Finding::is_hidden);
        Ok(match request {
            Request::Status { start } => {
                start.into_iter().for_each(|speed| self.request_scrub(speed));
                Response::Status(Box::new(self.status()))
            }
            _ if self.is_fenced() => Response::Quarantined,
            Request::RangeDigest(_) | Request::UndisputedMark(_) if self.raft.integrity().status().is_disputed => {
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
            Request::Offer(_) | Request::Part { .. } if !is_healthy || self.raft.integrity().status().is_disputed => {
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
        let taken = tokio::select! {
            biased;
            () = self.raft.integrity().wait_for(|status| status.is_fenced || status.snapshot_mismatches > 0) => {
                return Err(io::Error::other("its own replica is corrupt"));
            }
            taken = self.raft.snapshot_of(position, clock::now() + TRANSFER_TIMEOUT / 2) => taken,
        };
        let Ok(file) = taken else { return Ok(Response::Unavailable) };
        let (hashed, file_bytes) = (file.clone(), file.file_bytes());
        let sha256 = host::blocking(move || hashed.sha256()).await?.map_err(io::Error::other)?;
        self.donor.offers.lock().insert(member, Offer { file, sha256, used_at: clock::now() });
        Ok(Response::Offer { sha256, file_bytes })
    }
}
