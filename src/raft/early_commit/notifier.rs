//! Sends flush notices to other voters, without waiting for the responses to earlier ones.
//!
//! A notice replaces all earlier ones, so a slow member only gets fewer. A failed notice is not sent again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;

use crate::clock::{self, Instant};
use crate::latest_value;
use crate::raft::config::Timers;
use crate::raft::peer::messages::{FlushNotice, Placement, Request};
use crate::raft::peer::peers::{PeerError, Peers};
use crate::raft::types::{LogId, Vote};
use crate::telemetry::stages::{Stage, StageTimes};
use crate::transport::{Channel, Pipe};
use crate::types::{Member, NodeId};

/// The most notices in flight to one member.
const IN_FLIGHT_MAX: usize = 64;

/// The most placements that wait for a notice, for all members together. The oldest is dropped first.
const PLACEMENTS_MAX: usize = 1_024;

/// The last entry of a leader that this node has flushed, and the members to notify.
#[derive(Debug, Clone)]
pub(super) struct Announcement {
    pub(super) leader: Vote,
    pub(super) flushed: LogId,
    pub(super) recipients: BTreeMap<NodeId, Member>,
    /// The readers with a live grant. Only the leader sets this.
    pub(super) readers: Vec<NodeId>,
}

pub(super) struct Notifier {
    peers: Peers,
    timers: Timers,
    newest: latest_value::Sender<Option<Announcement>>,
    /// Unsent placements, each with its recipient and the time when its entry was appended.
    placements: Mutex<VecDeque<(NodeId, Placement, Instant)>>,
}

impl Notifier {
    pub(super) fn new(peers: Peers, timers: Timers) -> Self {
        Self { peers, timers, newest: latest_value::Sender::default(), placements: Mutex::default() }
    }

    /// Adds a placement to the first notice to `follower` that covers its entry.
    pub(super) fn queue(&self, follower: NodeId, placement: Placement) {
        let mut placements = self.placements.lock();
        if placements.len() == PLACEMENTS_MAX {
            placements.pop_front();
        }
        placements.push_back((follower, placement, clock::now()));
    }

    /// The longest measured round trip to these members.
    pub(super) fn longest_rtt(&self, members: &[NodeId]) -> Duration {
        members.iter().filter_map(|id| self.peers.contacts.rtt(*id)).max().unwrap_or_default()
    }

    pub(super) fn announce(&self, announcement: Announcement) {
        if !announcement.recipients.is_empty() {
            self.newest.send_replace(Some(announcement));
        }
    }

    pub(super) async fn run(&self) {
        let mut announcements = self.newest.subscribe();
        let mut busy = BTreeSet::new();
        let mut links = FuturesUnordered::new();
        loop {
            for id in announcements.borrow_and_update().iter().flat_map(|newest| newest.recipients.keys()) {
                if busy.insert(*id) {
                    links.push(self.link(*id));
                }
            }
            loop {
                tokio::select! {
                    biased;
                    Some(id) = links.next() => busy.remove(&id),
                    changed = announcements.changed() => if changed.is_ok() { break } else { return },
                };
            }
        }
    }

    async fn link(&self, to: NodeId) -> NodeId {
        if let Err(error) = self.notify(to).await {
            tracing::debug!(member = to.get(), %error, "can't send a flush notice");
            tokio::time::sleep(self.timers.heartbeat).await;
        }
        to
    }

    /// Sends notices to one member, until it has responded to the newest.
    async fn notify(&self, to: NodeId) -> Result<(), PeerError> {
        let mut announcements = self.newest.subscribe();
        let timeout = self.timers.election_max;
        let mut pipe: Option<Box<dyn Pipe>> = None;
        let mut deadlines = VecDeque::new();
        loop {
            let notice = self.notice(to, announcements.borrow_and_update().as_ref());
            match notice {
                Some((member, request)) if self.peers.transport.has_pipes() => {
                    let deadline = clock::now() + timeout;
                    let open = match pipe.take() {
                        Some(open) => open,
                        None => self.peers.transport.pipe(&member.peer_addr, Channel::Control, deadline).await?,
                    };
                    let request = self.peers.encode(to, &member, &request).await?;
                    pipe.insert(open).send(request, deadline).await?;
                    deadlines.push_back(deadline);
                }
                Some((member, request)) => {
                    drop(self.peers.call(to, &member, Channel::Control, &request, timeout).await?);
                }
                None => {}
            }
            while let (Some(pipe), Some(deadline)) = (&mut pipe, deadlines.front().copied()) {
                tokio::select! {
                    biased;
                    response = pipe.answer(deadline) => drop((response?, deadlines.pop_front())),
                    Ok(()) = announcements.changed(), if deadlines.len() < IN_FLIGHT_MAX => break,
                }
            }
            if deadlines.is_empty() && !announcements.has_changed() {
                return Ok(());
            }
        }
    }

    fn notice(&self, to: NodeId, announcement: Option<&Announcement>) -> Option<(Member, Request)> {
        let Announcement { leader, flushed, recipients, readers } = announcement?;
        let member = self.peers.located(to, recipients.get(&to)?);
        let mut placements = Vec::new();
        self.placements.lock().retain(|(follower, placement, appended_at)| {
            let is_due = *follower == to && placement.entry <= *flushed;
            if is_due {
                let times = StageTimes::from(placement.times).with(Stage::Fsync, appended_at.elapsed()).into();
                placements.push(Placement { times, ..*placement });
            }
            !is_due
        });
        let notice = FlushNotice { leader: *leader, flushed: *flushed, placements };
        if readers.is_empty() {
            return Some((member, Request::FlushNotice(notice)));
        }
        Some((member, Request::FlushNoticeWithReaders(notice, readers.clone())))
    }
}
