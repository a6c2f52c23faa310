//! [`RaftContext`]: the handles that the tasks and the peer RPC handler of one member share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::config::Timers;
use super::election::votes::VoteGate;
use super::health::disk::DiskRejections;
use super::leadership::Leadership;
use super::log_store::LogStore;
use super::peer::peers::Peers;
use super::read::lease::ReadLease;
use super::read::local::LocalReads;
use super::store::state_store::{Raft, StateAccess};
use super::types::LogId;

const RETRY_PAUSE_MIN: Duration = Duration::from_millis(10);

/// One member's Raft, stores, peers and view of the leadership. It runs no task itself.
pub(super) struct RaftContext {
    pub(super) raft: Raft,
    pub(super) peers: Peers,
    pub(super) leadership: Leadership,
    pub(super) timers: Timers,
    pub(super) log: LogStore,
    pub(super) state: StateAccess,
    pub(super) votes: VoteGate,
    pub(super) lease: ReadLease,
    pub(super) local: LocalReads,
    pub(super) disk_rejections: DiskRejections,
    pub(super) may_campaign: AtomicBool,
}

impl RaftContext {
    /// The last entry that this member has, in its log or in its state.
    pub(super) fn last_log_id(&self) -> Option<LogId> {
        self.log.last().max(self.state.applied().borrow().position).map(LogId::from)
    }

    /// The pause before a probe or a pre-vote is repeated.
    pub(super) fn retry_pause(&self) -> Duration {
        self.peers.contacts.distances().quorum.max(RETRY_PAUSE_MIN).min(self.timers.heartbeat)
    }

    pub(super) fn may_lead(&self) -> bool {
        self.may_campaign.load(Ordering::Relaxed) && !self.state.integrity.is_out_of_service()
    }

    /// Whether the disk is too full for what the leader sends.
    pub(super) fn rejects_data(&self) -> bool {
        self.disk_rejections.is_recent()
    }

    /// Records a message from the leader, which is therefore alive and can reach this node.
    pub(super) fn heard_leader(&self) {
        self.leadership.heard(self.rejects_data());
    }
}
