//! Members that advertise an older format level than they know, so that a cluster stays at that level, as it does after
//! an upgrade.
//!
//! Leaves out: the behaviour of older programs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use quorate::internals::transport::{Channel, PeerHandler};

/// The peer echo request (`node::cluster::probes`). In the response, the member's newest format level follows the time.
const TIME_QUESTION: &[u8] = &[0xF8, 1, 0, 0, 0, 0, 0, 0, 0, 0];

/// Wraps a member's peer handler, and replaces the format level in its echo responses.
pub(crate) struct Advertising {
    pub(crate) handler: Arc<dyn PeerHandler>,
    pub(crate) level: Arc<AtomicU8>,
}

impl PeerHandler for Advertising {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        if request != TIME_QUESTION {
            return self.handler.handle(channel, request);
        }
        let with_level = |answer: Bytes| {
            let mut answer = answer.to_vec();
            answer[TIME_QUESTION.len()] = self.level.load(Ordering::Relaxed);
            Bytes::from(answer)
        };
        self.handler.handle(channel, request).map(move |answer| answer.map(with_level)).boxed()
    }
}
