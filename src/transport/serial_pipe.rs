//! A [`Pipe`] over a transport that has none: it makes one call after the other.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::{BoxFuture, CallError, Channel, Pipe, Transport};
use crate::clock::Instant;

/// Sends each request once its response is awaited.
pub(crate) struct SerialPipe {
    transport: Arc<dyn Transport>,
    peer: String,
    channel: Channel,
    unsent: VecDeque<Bytes>,
    /// Kept here, so that waiting for it is cancel-safe.
    call: Option<BoxFuture<'static, Result<Bytes, CallError>>>,
}

impl SerialPipe {
    pub(crate) fn new(transport: Arc<dyn Transport>, peer: String, channel: Channel) -> Self {
        Self { transport, peer, channel, unsent: VecDeque::new(), call: None }
    }
}

impl Pipe for SerialPipe {
    fn send<'a>(&'a mut self, request: Bytes, _deadline: Instant) -> BoxFuture<'a, Result<(), CallError>> {
        self.unsent.push_back(request);
        Box::pin(std::future::ready(Ok(())))
    }

    fn answer<'a>(&'a mut self, deadline: Instant) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            let call = self.call.get_or_insert_with(|| {
                let transport = Arc::clone(&self.transport);
                let peer = self.peer.clone();
                let channel = self.channel;
                let request = self.unsent.pop_front();
                Box::pin(async move {
                    match request {
                        Some(request) => transport.call(&peer, channel, request, deadline).await,
                        None => Err(CallError::NoAnswer { peer, reason: "no request is in flight".to_owned() }),
                    }
                })
            });
            let response = call.await;
            self.call = None;
            response
        })
    }
}
