//! The status of the whole cluster, collected by any node.
//!
//! Only the leader knows how far each log reaches. A node therefore asks all members at once and returns the leader's
//! view. If no leader responds, it returns its own. One round of requests serves all callers that were waiting when it
//! began.
//!
//! ```text
//! 0xF1 | version (1 byte) | postcard of Recipient, or of MemberReport
//! ```
//!
//! The leader's view ([`ViewSource::Leader`]) includes every membership and leadership change that was acknowledged
//! before the call. A call takes at most a few times [`ASK_TIMEOUT_MIN`] or the minimum election timeout, whatever the
//! other members do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use super::probes::AuthMark;
use crate::clock::{self, Instant};
use crate::node::context::Context;
use crate::node::peer_call::{MessageType, PeerRequest, Peers, Recipient};
use crate::node::status::{ClusterStatus, MemberStatus, ViewSource};
use crate::raft::{Leader, RaftNode, Roster, Timers};
use crate::transport::{Channel, Transport};
use crate::types::{LogIndex, LogPosition, Member, NodeId, Term, build};

/// The minimum response timeout. The election timeout is used if it is longer.
const ASK_TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// Asks a member for its view of the cluster.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ViewRequest;

impl PeerRequest for ViewRequest {
    const TYPE: MessageType = MessageType::View;
    type Address = Recipient;
    type Response = MemberReport;
    const CHANNEL: Channel = Channel::Control;
}

/// One member's view of the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct MemberReport {
    pub(in crate::node) term: Term,
    pub(in crate::node) leads: bool,
    pub(in crate::node) last_log_index: Option<LogIndex>,
    /// The replication status of the other members. Only a leader fills it in.
    pub(in crate::node) others: Vec<FollowerReport>,
    /// The newest membership that it knows to be committed.
    pub(in crate::node) roster: Option<KnownMembers>,
    /// The member's Quorate version.
    pub(in crate::node) version: String,
}

/// A committed membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct KnownMembers {
    pub(in crate::node) position: LogPosition,
    pub(in crate::node) members: Vec<NodeId>,
}

/// Another member, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct FollowerReport {
    id: NodeId,
    reachable: bool,
    matched: Option<LogIndex>,
    rtt_us: Option<u64>,
}

/// Answers the status requests of other members.
pub(in crate::node) struct ViewHandler {
    peers: Peers,
}

impl ViewHandler {
    pub(in crate::node) fn new(peers: Peers) -> Self {
        Self { peers }
    }

    /// The applied index, if authentication is enabled at that index.
    pub(in crate::node) fn auth_mark(&self) -> Option<AuthMark> {
        let applied = self.peers.raft.reader().applied();
        applied
            .position
            .filter(|_| applied.users.auth_enabled())
            .map(|position| AuthMark { cluster: self.peers.cluster, index: position.index.get() })
    }

    /// Returns `None` if the message is malformed or not addressed to this node. A quarantined member does not answer
    /// either, so that no leader transfers the leadership to it.
    pub(in crate::node) fn handle(&self, message: &[u8]) -> Option<Bytes> {
        self.peers.accept::<ViewRequest>(message)?;
        (!self.peers.raft.integrity().is_out_of_service())
            .then(|| ViewRequest::encode_response(&local_report(&self.peers)))
    }
}

/// This member's view of the cluster.
fn local_report(Peers { raft, transport, timers, .. }: &Peers) -> MemberReport {
    let silence = timers.leader_silence();
    let status = raft.status();
    let leads = raft.leads();
    let other = |(id, member, _): (NodeId, Member, bool)| {
        let reachable = status.heard_from(id).is_some_and(|age| age < silence);
        let rtt = transport.rtt(&member.peer_addr).filter(|_| reachable);
        FollowerReport {
            id,
            reachable,
            matched: status.matched(id).map(|position| position.index),
            rtt_us: rtt.map(|rtt| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX)),
        }
    };
    let roster = raft.roster();
    let others = members(&roster).into_iter().filter(|(id, ..)| leads && *id != raft.id()).map(other).collect();
    let known = |position| KnownMembers { position, members: roster.members.keys().copied().collect() };
    MemberReport {
        term: status.term(),
        leads,
        last_log_index: status.last_log_index().map(LogIndex::new),
        others,
        roster: roster.position.filter(|_| roster.committed).map(known),
        version: build::reported_version(),
    }
}

/// Whether the member at `address`, of whatever release, reports that it leads a quorum.
pub(in crate::node) async fn leads(
    transport: &dyn Transport,
    address: &str,
    member: Recipient,
    deadline: Instant,
) -> bool {
    let response = transport.ask_anybody(address, Channel::Control, ViewRequest.encode(member), deadline).await;
    response.is_ok_and(|response| ViewRequest::decode_response(&response).is_ok_and(|report| report.leads))
}

/// Collects the status of the cluster from all members.
pub(in crate::node) struct ClusterView {
    context: Arc<Context>,
    /// The last result, and when its round of requests began. The lock is held during a round.
    last: tokio::sync::Mutex<Option<(Instant, ClusterStatus)>>,
}

impl ClusterView {
    pub(in crate::node) fn new(context: Arc<Context>) -> Self {
        Self { context, last: tokio::sync::Mutex::default() }
    }

    /// The leader's view of the cluster, or this node's own if no leader responds.
    pub(in crate::node) async fn status(&self) -> Result<ClusterStatus, String> {
        let raft = self.context.member_raft()?;
        let asked_at = clock::now();
        let mut last = self.last.lock().await;
        // A round that began before this call may have missed a change that was acknowledged to the caller.
        if let Some((_, view)) = last.as_ref().filter(|(began, _)| *began > asked_at) {
            return Ok(view.clone());
        }
        let began = clock::now();
        let view = self.ask_members(raft).await;
        *last = Some((began, view.clone()));
        Ok(view)
    }

    /// Runs one round of status requests.
    async fn ask_members(&self, raft: &RaftNode) -> ClusterStatus {
        let timers = self.context.timers;
        let silence = timers.leader_silence();
        // A membership change commits on a majority, which may not include this node.
        if !matches!(raft.leader_heard(silence), Leader::None)
            && let Err(error) = raft.read_barrier(clock::now() + ask_timeout(timers)).await
        {
            tracing::debug!(%error, "read barrier failed; reporting the locally known members");
        }
        let peers = &self.context.peers(raft);
        let mut reports = BTreeMap::from([(raft.id(), local_report(peers))]);
        // The leader asks too, because only each member knows its own version.
        let others = members(&raft.roster()).into_iter().filter(|(id, ..)| *id != raft.id());
        let asked = others.map(|(id, member, _)| async move { Some((id, ask(peers, id, &member.peer_addr).await?)) });
        reports.extend(join_all(asked).await.into_iter().flatten());
        self.view_of(&reports, &raft.roster())
    }

    fn view_of(&self, reports: &BTreeMap<NodeId, MemberReport>, roster: &Roster) -> ClusterStatus {
        // A member that claims to lead in an older term has not heard of the new leader yet.
        let term = reports.values().map(|report| report.term).max().unwrap_or(Term::ZERO);
        let leader = reports.iter().find(|(_, report)| report.leads && report.term == term);
        // On a busy machine the barrier may fail, so the leader may know a newer membership than this node.
        let known = leader.and_then(|(_, report)| report.roster.as_ref()).map(|known| known.position);
        let last = longest_log(reports);
        let member = |(id, member, voter): &(NodeId, Member, bool)| {
            let report = reports.get(id);
            let of_leader = leader.and_then(|(_, leader)| leader.others.iter().find(|other| other.id == *id));
            let own_rtt =
                self.context.transport.rtt(&member.peer_addr).filter(|_| report.is_some() && leader.is_none());
            let (reachable, matched) = match of_leader {
                Some(other) => (other.reachable, other.matched),
                None => (report.is_some(), report.and_then(|report| report.last_log_index)),
            };
            let rtt_us = of_leader.and_then(|other| other.rtt_us).map(|us| us as f64);
            MemberStatus {
                id: *id,
                voter: *voter,
                reachable,
                matched_index: matched,
                lag_entries: matched.zip(last).map(|(matched, last)| last.get().saturating_sub(matched.get())),
                rtt_ms: rtt_us.or(own_rtt.map(|rtt| rtt.as_micros() as f64)).map(|us| us / 1e3),
                member: member.clone(),
                version: report.map(|report| report.version.clone()),
            }
        };
        ClusterStatus {
            cluster_id: self.context.cluster_id(),
            term,
            leader: leader.map(|(id, _)| *id),
            source: if leader.is_some() && known <= roster.position { ViewSource::Leader } else { ViewSource::Local },
            members: members(roster).iter().map(member).collect(),
        }
    }
}

/// Each member's id, its entry in the membership, and whether it votes.
fn members(roster: &Roster) -> Vec<(NodeId, Member, bool)> {
    let votes =
        |id: &NodeId| roster.voters.contains(id) || roster.leaving_voters.as_ref().is_some_and(|old| old.contains(id));
    roster.members.iter().map(|(id, member)| (*id, member.clone(), votes(id))).collect()
}

/// The timeout of a status request.
fn ask_timeout(timers: Timers) -> Duration {
    timers.election_min.max(ASK_TIMEOUT_MIN)
}

/// Asks another member for its view; `None` if it does not respond.
pub(in crate::node) async fn ask(peers: &Peers, id: NodeId, peer: &str) -> Option<MemberReport> {
    let response = peers.call(id, peer, &ViewRequest, clock::now() + ask_timeout(peers.timers)).await;
    response.inspect_err(|error| tracing::debug!(%error, "a member did not report its status")).ok()?.ok()
}

/// The index that lag is measured against. `None` for a follower that reaches no other member: it can't know its lag.
fn longest_log(reports: &BTreeMap<NodeId, MemberReport>) -> Option<LogIndex> {
    let is_comparable = reports.len() > 1 || reports.values().any(|report| report.leads);
    reports.values().filter_map(|report| report.last_log_index).max().filter(|_| is_comparable)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::peer_call::tests::{RECIPIENT, assert_request, assert_response};

    #[test]
    fn a_follower_that_reaches_no_other_member_does_not_know_its_lag() {
        let longest = |logs: &[(bool, u64)]| {
            let reports = logs.iter().zip(1..).map(|(&(leads, last), id)| {
                let last_log_index = Some(LogIndex::new(last));
                (NodeId::new(id), MemberReport { leads, last_log_index, ..MemberReport::default() })
            });
            longest_log(&reports.collect()).map(LogIndex::get)
        };
        assert_eq!(longest(&[(false, 7)]), None);
        assert_eq!(longest(&[(true, 7)]), Some(7));
        assert_eq!(longest(&[(false, 7), (false, 9)]), Some(9));
    }

    fn report() -> MemberReport {
        let other =
            FollowerReport { id: NodeId::new(2), reachable: true, matched: Some(LogIndex::new(7)), rtt_us: Some(800) };
        let position = LogPosition { term: Term::new(3), leader: NodeId::new(1), index: LogIndex::new(5) };
        MemberReport {
            term: Term::new(3),
            leads: true,
            last_log_index: Some(LogIndex::new(9)),
            others: vec![other],
            roster: Some(KnownMembers { position, members: vec![NodeId::new(1), NodeId::new(2)] }),
            version: "0.1.0".into(),
        }
    }

    #[test]
    fn a_report_round_trips_and_foreign_bytes_are_rejected() {
        assert_eq!(ViewRequest::decode_response(&ViewRequest::encode_response(&report())), Ok(report()));
        for foreign in [&b""[..], &[0xF1], &[0xF1, 2], &[0xF1, 3, 0, 0], &[0xF0, 2, 7, 1]] {
            assert!(ViewRequest::decode(foreign).is_err(), "{foreign:?}");
        }
    }

    #[test]
    fn the_bytes_of_format_two_stay_readable() {
        assert_request(RECIPIENT, ViewRequest, Channel::Control, b"\xF1\x02\x07\x02");
        let old = b"\xF1\x02\x03\x01\x01\x09\x01\x02\x01\x01\x07\x01\xa0\x06\x01\x03\x01\x05\x02\x01\x02\x050.1.0";
        assert_response::<ViewRequest>(report(), old);
    }

    #[test]
    fn fuzzed_messages_are_read_or_refused() {
        crate::test_support::fuzz::run([ViewRequest::encode_response(&report())], |bytes| {
            ViewRequest::decode_response(bytes).is_ok() | ViewRequest::decode(bytes).is_ok()
        });
    }
}
