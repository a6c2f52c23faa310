//! Answers the verification requests of other members.
//!
//! A quarantined member sends only its status and single values. A member that suspects its own replica offers no
//! snapshot. Disk reads are limited in concurrency.

use std::io;

use bytes::Bytes;

use super::messages::{Request, Response};
use super::{DigestScope, Verifier};
use crate::host;
use crate::node::peer_call::{PeerRequest, Route};
use crate::replica::condition::Finding;
use crate::state::{Slice, SliceContents};
use crate::types::NodeId;

/// The most slices and values that are read for other members at a time.
pub(super) const SLICE_READS_MAX: usize = 2;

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
                let _permit = self.slice_reads.acquire().await.map_err(io::Error::other)?;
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
            Request::Offer(position) => self.offer_snapshot(from, position).await?,
            Request::Part { sha256, offset } => self.donor.part(from, sha256, offset).await?,
        })
    }

    async fn slice(&self, slice: Slice, respond: fn(SliceContents) -> Response) -> io::Result<Response> {
        let _permit = self.slice_reads.acquire().await.map_err(io::Error::other)?;
        let reader = self.raft.reader();
        let read = host::blocking(move || reader.read_slice(&slice)).await?.map_err(io::Error::other)?;
        Ok(read.map_or(Response::Unavailable, respond))
    }

    async fn range_digest(&self, scope: DigestScope) -> io::Result<Response> {
        let _permit = self.slice_reads.acquire().await.map_err(io::Error::other)?;
        let Ok(view) = self.raft.reader().view_at(scope.at) else { return Ok(Response::Unavailable) };
        Ok(Response::of_digest(&host::blocking(move || scope.read(&view)).await?.map_err(io::Error::other)?))
    }
}
