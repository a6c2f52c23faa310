//! Sends snapshots to the members that are being refilled, within the bandwidth of `--catchup-limit`.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::{self, Instant};
use crate::host;
use crate::node::verify::Verifier;
use crate::node::verify::messages::{Response, TRANSFER_TIMEOUT};
use crate::raft::{ExportReader, SnapshotHandle};
use crate::rate_limit::ByteRateLimiter;
use crate::types::{LogPosition, NodeId};

/// The minimum and maximum size of a snapshot part. Within them, a part takes one second at the bandwidth limit.
const PART_BYTES: (u64, u64) = (64 * 1024, 4 * 1024 * 1024);

/// An offered snapshot is released once no part was requested for this long.
const OFFER_KEPT: Duration = Duration::from_mins(2);

/// The snapshots that this member offers to others.
pub(in crate::node::verify) struct Donor {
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
    pub(in crate::node::verify) fn new(bytes_per_second: u64) -> Self {
        Self {
            bandwidth: ByteRateLimiter::new(Some(bytes_per_second)),
            part_bytes: bytes_per_second.clamp(PART_BYTES.0, PART_BYTES.1),
            offers: Mutex::default(),
        }
    }

    /// Releases the snapshots that are no longer being fetched.
    pub(in crate::node::verify) fn expire_offers(&self) {
        self.offers.lock().retain(|_, offer| offer.used_at.elapsed() < OFFER_KEPT);
    }

    pub(in crate::node::verify) async fn part(
        &self,
        member: NodeId,
        sha256: [u8; 32],
        offset: u64,
    ) -> io::Result<Response> {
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
    /// Takes a snapshot if necessary. Writing it proves that its records match the state hash.
    pub(in crate::node::verify) async fn offer_snapshot(
        &self,
        member: NodeId,
        position: Option<LogPosition>,
    ) -> io::Result<Response> {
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
