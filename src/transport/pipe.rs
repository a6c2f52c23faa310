//! Pipelining: sends requests on one TCP connection without waiting for their responses.
//!
//! This saves a round trip per request, and needs no support from the listener. Responses arrive in request order. A
//! pipe that is dropped with requests in flight closes its connection; an idle one returns it to the pool, unless it
//! asked for a fresh one. The caller bounds the requests in flight. Nothing is retried.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout_at;

use super::frames::FramedConnection;
use super::pool::Connection;
use super::tcp::Peer;
use super::{BoxFuture, CallError, Channel, FRAME_BYTES_MAX, Pipe};
use crate::clock::{self, Instant};

/// A request that has no answer yet.
struct InFlightRequest {
    at: Instant,
    bytes: usize,
}

/// A TCP connection that is used for pipelining.
pub(super) struct TcpPipe {
    peer: Arc<Peer>,
    channel: Channel,
    connection: Connection,
    address: String,
    /// `None` after any error.
    frames: Option<FramedConnection>,
    sent: VecDeque<InFlightRequest>,
    epoch: Instant,
    _slot: OwnedSemaphorePermit,
}

impl TcpPipe {
    pub(super) fn new(
        peer: Arc<Peer>,
        (address, channel, connection): (&str, Channel, Connection),
        frames: FramedConnection,
        slot: OwnedSemaphorePermit,
        epoch: Instant,
    ) -> Self {
        let frames = Some(frames);
        Self {
            peer,
            channel,
            connection,
            address: address.to_owned(),
            frames,
            sent: VecDeque::new(),
            epoch,
            _slot: slot,
        }
    }

    /// Closes the pipe after an error, because responses can no longer be matched to requests.
    fn fail(&mut self, reason: impl ToString) -> CallError {
        self.frames = None;
        self.sent.clear();
        let error = CallError::NoAnswer { peer: self.address.clone(), reason: reason.to_string() };
        self.peer.pool(self.channel).metrics.failed(&error);
        error
    }

    /// Like [`Self::fail`], for a connection that was closed or reset.
    fn broke(&mut self, reason: impl ToString) -> CallError {
        self.peer.close_idle();
        self.fail(reason)
    }
}

impl Pipe for TcpPipe {
    fn send<'a>(&'a mut self, request: Bytes, deadline: Instant) -> BoxFuture<'a, Result<(), CallError>> {
        Box::pin(async move {
            if request.len() > FRAME_BYTES_MAX {
                return Err(CallError::TooLarge { bytes: request.len(), limit: FRAME_BYTES_MAX });
            }
            // Take the connection out of the pipe, so that a cancelled write drops it. It would be unusable.
            let Some(mut frames) = self.frames.take() else { return Err(self.fail("the connection is closed")) };
            let at = clock::now();
            match timeout_at(deadline, frames.write(&request)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return Err(self.broke(error.source)),
                Err(_elapsed) => return Err(self.fail("timed out sending the request")),
            }
            self.frames = Some(frames);
            self.sent.push_back(InFlightRequest { at, bytes: request.len() });
            Ok(())
        })
    }

    fn answer<'a>(&'a mut self, deadline: Instant) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            if self.sent.is_empty() {
                return Err(self.fail("no request is in flight"));
            }
            let Some(frames) = self.frames.as_mut() else { return Err(self.fail("the connection is closed")) };
            let answer = match timeout_at(deadline, frames.response()).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(error)) => return Err(self.broke(error)),
                Err(_elapsed) => return Err(self.fail("the deadline passed")),
            };
            if self.peer.is_misdirected(&self.address, frames, &answer) {
                self.frames = None;
            }
            if let Some(InFlightRequest { at, bytes }) = self.sent.pop_front() {
                let ended = clock::now();
                let took: Duration = ended - at;
                self.peer.answered(self.channel, took, ended - self.epoch);
                self.peer.pool(self.channel).metrics.answered(bytes, answer.len(), took.as_secs_f64());
            }
            Ok(answer)
        })
    }
}

impl Drop for TcpPipe {
    fn drop(&mut self) {
        if let Some(frames) = self.frames.take().filter(|_| self.sent.is_empty() && self.connection == Connection::Any)
        {
            self.peer.pool(self.channel).put_back(frames);
        }
    }
}
