//! The parts of a snapshot that are in flight on one connection.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::window::Window;
use crate::clock::{self, Instant};
use crate::raft::peer::messages::Response;
use crate::raft::peer::peers::{PeerError, parse_response, unexpected};
use crate::transport::Pipe;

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
