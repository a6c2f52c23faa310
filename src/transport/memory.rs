//! An in-process transport for tests, whose links can be cut, delayed and made to drop responses.
//!
//! It has the guarantees of [`super::Transport`] and the errors of [`super::tcp`]. A cancelled call is still handled to
//! its end, as by a real member. It uses no randomness and only Tokio's clock, so a run on one thread with paused time
//! is reproducible. Handshakes, frames and connection limits are not modelled. Requests are never duplicated.

use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{BoxFuture, CallError, Channel, FRAME_BYTES_MAX, PeerHandler, Pipe, Transport};
use crate::clock::{self, Instant};

/// An in-process network. Clones share its state.
#[derive(Clone, Default)]
pub(crate) struct Network {
    state: Arc<Mutex<NetworkState>>,
}

#[derive(Default)]
struct NetworkState {
    served: BTreeMap<String, Endpoint>,
    /// By sender and receiver. A link that is not listed has no faults.
    links: BTreeMap<(String, String), Link>,
}

struct Endpoint {
    handler: Arc<dyn PeerHandler>,
    /// Cancels the handler's running requests.
    stopped: CancellationToken,
}

/// The faults of the link from one address to another.
#[derive(Debug, Clone, Copy, Default)]
struct Link {
    cut: bool,
    delay: Duration,
    answers_to_drop: u32,
}

impl Network {
    /// A network without members, faults or delays.
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// The transport with which the member at `address` makes calls.
    pub(crate) fn endpoint(&self, address: &str) -> MemoryTransport {
        MemoryTransport { network: self.clone(), address: address.to_owned() }
    }

    /// Serves calls to `address` with `handler`, replacing any earlier handler.
    pub(crate) fn serve(&self, address: &str, handler: Arc<dyn PeerHandler>) {
        self.stop(address);
        let served = Endpoint { handler, stopped: CancellationToken::new() };
        self.state.lock().served.insert(address.to_owned(), served);
    }

    /// Stops the member at `address`. Its running requests are cancelled, and new calls fail as unreachable.
    pub(crate) fn stop(&self, address: &str) {
        if let Some(served) = self.state.lock().served.remove(address) {
            served.stopped.cancel();
        }
    }

    /// Cuts the link from `from` to `to`. Requests in that direction fail as unreachable. Responses in that direction
    /// are lost silently, so their calls time out.
    pub(crate) fn cut(&self, from: &str, to: &str) {
        self.link(from, to, |link| link.cut = true);
    }

    /// Restores the link from `from` to `to`.
    pub(crate) fn heal(&self, from: &str, to: &str) {
        self.link(from, to, |link| link.cut = false);
    }

    /// Cuts all links between two groups.
    pub(crate) fn partition(&self, left: &[&str], right: &[&str]) {
        for (one, other) in left.iter().flat_map(|one| right.iter().map(move |other| (one, other))) {
            self.cut(one, other);
            self.cut(other, one);
        }
    }

    /// Removes all faults and delays.
    pub(crate) fn heal_all(&self) {
        self.state.lock().links.clear();
    }

    /// Delays all later messages from `from` to `to`.
    pub(crate) fn delay(&self, from: &str, to: &str, delay: Duration) {
        self.link(from, to, |link| link.delay = delay);
    }

    /// Drops the next `count` responses from `to` to `from` after the handler has run, as if the connection broke.
    pub(crate) fn drop_answers(&self, from: &str, to: &str, count: u32) {
        self.link(from, to, |link| link.answers_to_drop = count);
    }

    fn link(&self, from: &str, to: &str, change: impl FnOnce(&mut Link)) {
        change(self.state.lock().links.entry((from.to_owned(), to.to_owned())).or_default());
    }

    /// Waits for the delay of a link, then returns whether it is intact.
    async fn pass(&self, from: &str, to: &str) -> bool {
        let delay = self.link_state(from, to).delay;
        if !delay.is_zero() {
            sleep(delay).await;
        }
        !self.link_state(from, to).cut
    }

    fn link_state(&self, from: &str, to: &str) -> Link {
        self.state.lock().links.get(&(from.to_owned(), to.to_owned())).copied().unwrap_or_default()
    }

    /// Returns whether this response must be dropped, and counts it if so.
    fn drops_answer(&self, from: &str, to: &str) -> bool {
        let mut state = self.state.lock();
        match state.links.get_mut(&(from.to_owned(), to.to_owned())) {
            Some(link) if link.answers_to_drop > 0 => {
                link.answers_to_drop -= 1;
                true
            }
            _ => false,
        }
    }
}

/// One member's end of a [`Network`].
#[derive(Clone)]
pub(crate) struct MemoryTransport {
    network: Network,
    address: String,
}

impl MemoryTransport {
    /// The call without its deadline. `sent` is set once the handler is reached.
    async fn exchange(
        &self,
        to: &str,
        channel: Channel,
        request: Bytes,
        sent: &mut bool,
    ) -> Result<Bytes, &'static str> {
        let network = &self.network;
        let from = self.address.as_str();
        if !network.pass(from, to).await {
            return Err("the link is cut");
        }
        let served = network.state.lock().served.get(to).map(|to| (Arc::clone(&to.handler), to.stopped.clone()));
        let (handler, stopped) = served.ok_or("nothing listens at this address")?;
        *sent = true;
        // A separate task, so that a cancelled call does not cancel the handler.
        #[expect(clippy::disallowed_methods, reason = "awaited right below; ends with the endpoint")]
        let work = tokio::spawn(async move {
            tokio::select! {
                biased;
                () = stopped.cancelled() => None,
                answer = handler.handle(channel, request) => answer,
            }
        });
        let answer = work.await.ok().flatten().ok_or("it closed the connection without a response")?;
        if answer.len() > FRAME_BYTES_MAX {
            return Err("the response is over the frame limit");
        }
        if network.drops_answer(from, to) {
            return Err("the response was dropped");
        }
        if !network.pass(to, from).await {
            return pending().await;
        }
        Ok(answer)
    }

    async fn bounded_call(
        &self,
        to: &str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, CallError> {
        if request.len() > FRAME_BYTES_MAX {
            return Err(CallError::TooLarge { bytes: request.len(), limit: FRAME_BYTES_MAX });
        }
        let mut sent = false;
        let reason = if deadline <= clock::now() {
            "its deadline had passed before it was sent"
        } else {
            match timeout_at(deadline, self.exchange(to, channel, request, &mut sent)).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(reason)) => reason,
                Err(_elapsed) => "the deadline passed",
            }
        };
        let peer = to.to_owned();
        let reason = reason.to_owned();
        Err(if sent { CallError::NoAnswer { peer, reason } } else { CallError::Unreachable { peer, reason } })
    }
}

impl Transport for MemoryTransport {
    fn call<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        request: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(self.bounded_call(peer, channel, request, deadline))
    }

    fn pipe<'a>(
        &'a self,
        peer: &'a str,
        channel: Channel,
        _deadline: Instant,
    ) -> BoxFuture<'a, Result<Box<dyn Pipe>, CallError>> {
        let pipe =
            SerialPipe { transport: self.clone(), peer: peer.to_owned(), channel, unsent: VecDeque::new(), call: None };
        Box::pin(std::future::ready(Ok(Box::new(pipe) as Box<dyn Pipe>)))
    }
}

/// Makes one call after the other: it sends each request once its response is awaited.
struct SerialPipe {
    transport: MemoryTransport,
    peer: String,
    channel: Channel,
    unsent: VecDeque<Bytes>,
    /// Kept here, so that waiting for it is cancel-safe.
    call: Option<BoxFuture<'static, Result<Bytes, CallError>>>,
}

impl Pipe for SerialPipe {
    fn send<'a>(&'a mut self, request: Bytes, _deadline: Instant) -> BoxFuture<'a, Result<(), CallError>> {
        self.unsent.push_back(request);
        Box::pin(std::future::ready(Ok(())))
    }

    fn answer<'a>(&'a mut self, deadline: Instant) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            let call = self.call.get_or_insert_with(|| {
                let transport = self.transport.clone();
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
