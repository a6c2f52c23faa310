//! Early commit: a follower completes the quorum itself, so that a write there takes one round trip (ADR 22).
//!
//! 1. The follower forwards its commands with a ticket.
//! 2. The leader appends them and replicates the entry. When it has flushed the entry, it raises its read index to the
//!    entry and sends each voter a flush notice. The notice to the follower says where the ticket's commands are.
//! 3. With more than three voters, some followers pass on flush notices of their own.
//! 4. A voter that has flushed the entry, and has notices from the leader and the rest of a quorum, applies it.
//! 5. The follower responds to its clients with its own outcomes. The leader's response remains as the fallback.
//!
//! With local reads (ADR 28), every entry gets a notice. Each reader sends its own to all followers, and step 4 also
//! waits for those.
//!
//! Notices may be lost, repeated or reordered. They are used from a measured round trip of [`RTT_MIN`] on.

mod follower;
mod leader;
mod notifier;
pub(super) mod outcomes;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use self::follower::ReceivedNotices;
use self::leader::Offers;
use self::notifier::Notifier;
use super::context::RaftContext;
use super::types::LogId;
use crate::latest_value;

pub(super) use self::leader::{ForwardedCommands, Origin};

/// Over a shorter round trip, the notices cost more time than they save.
const RTT_MIN: Duration = Duration::from_micros(1_500);

/// A node's part in early commit, as leader and as follower. Clones share their state.
#[derive(Clone)]
pub(super) struct EarlyCommit(Arc<EarlyCommitState>);

struct EarlyCommitState {
    node: Arc<RaftContext>,
    offers: Offers,
    /// The last entry for which this node, as leader, has sent a notice.
    read_floor: Mutex<Option<LogId>>,
    received: latest_value::Sender<ReceivedNotices>,
    notifier: Notifier,
    commands: Counter,
}

impl EarlyCommit {
    pub(super) fn new(node: Arc<RaftContext>, commands: Counter) -> Self {
        let notifier = Notifier::new(node.peers.clone(), node.timers);
        Self(Arc::new(EarlyCommitState {
            node,
            offers: Default::default(),
            read_floor: Default::default(),
            received: Default::default(),
            notifier,
            commands,
        }))
    }

    pub(super) async fn run(self) {
        futures::future::join4(
            self.announce_offers(),
            self.announce_as_reader(),
            self.complete_quorums(),
            self.0.notifier.run(),
        )
        .await;
    }
}
