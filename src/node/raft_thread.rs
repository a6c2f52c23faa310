//! Connects a node to the thread that runs its Raft, if that is not the thread of its other parts.
//!
//! Only Raft's own messages are handled on that thread. No other work can then delay a heartbeat.

use std::sync::Arc;

use bytes::Bytes;
use tokio::runtime::Handle;

use super::Node;
use crate::host::runtime_thread::run_on;
use crate::transport::{BoxFuture, Channel, PeerCaller, PeerHandler};

/// A message with a lower first byte is Raft's (`peer_call`).
const MESSAGE_TYPE_MIN: u8 = 128;

impl Node {
    /// The handler for a peer listener on Raft's thread. It passes all other messages to the current runtime.
    pub(crate) fn peer_handler_for_raft_thread(&self) -> Arc<dyn PeerHandler> {
        Arc::new(ThreadRouter { handler: self.peer_handler(), serving: Handle::current() })
    }

    /// Returns once Raft's thread has run a task, so that a liveness check covers that thread too. Returns at once
    /// during the start, when opening the data may keep the thread busy.
    pub(crate) async fn ping_raft_thread(&self) {
        if let (Some(runtime), Some(_)) = (&self.0.context.options.raft_runtime, self.0.context.started()) {
            run_on(runtime, async {}).await;
        }
    }
}

struct ThreadRouter {
    handler: Arc<dyn PeerHandler>,
    serving: Handle,
}

impl PeerHandler for ThreadRouter {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        self.handle_of(&PeerCaller::LOCAL, channel, request)
    }

    fn handle_of(&self, caller: &PeerCaller, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        if request.first().is_none_or(|first| *first < MESSAGE_TYPE_MIN) {
            return self.handler.handle_of(caller, channel, request);
        }
        let handler = Arc::clone(&self.handler);
        let caller = caller.clone();
        let handling = async move { handler.handle_of(&caller, channel, request).await };
        Box::pin(async move { run_on(&self.serving, handling).await? })
    }
}
