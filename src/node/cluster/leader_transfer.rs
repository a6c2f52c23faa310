//! Leadership transfer on request, through any node.
//!
//! A follower forwards the request to the leader, one hop. The leader first checks the target's log: openraft can't
//! cancel a transfer, and a failed one blocks writes for an election timeout.
//!
//! ```text
//! 0xF2 | version (1) | postcard of Recipient and TransferRequest, or of Result<TransferOutcome, TransferError>
//! ```
//!
//! Success, rejection and an unknown outcome are separate results. No transfer starts if the target is unreachable,
//! lags, or is a learner.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::probes::Prober;
use super::view;
use crate::clock::{self, Instant};
use crate::node::context::Context;
use crate::node::peer_call::{MessageType, PeerRequest, Peers, Recipient, forwarded_deadline, forwarded_timeout_ms};
use crate::node::status::{ClusterStatus, MemberStatus};
use crate::raft::{Leader, LeaderTransferError, RaftStatus};
use crate::transport::{CallError, Channel};
use crate::types::{Member, NodeId, Term};

/// The pause before checking again for a leader.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The result of a successful leadership transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferOutcome {
    /// The leader after the transfer.
    pub leader: NodeId,
    /// The term.
    pub term: Term,
    /// `false` if the target was the leader already.
    pub moved: bool,
}

/// Why a leadership transfer failed, or why its outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TransferError {
    /// This node is not ready.
    #[error("this node is not ready: {0}; leadership was not transferred")]
    NotReady(String),
    /// No leader was known within the deadline.
    #[error("there is no leader at present, so leadership can't be transferred")]
    NoLeader,
    /// The leader has lost its quorum, so no other member could be elected.
    #[error("the leader can't reach a quorum; leadership was not transferred")]
    NoQuorum,
    /// No member has this id.
    #[error("there is no member {id}; the voters are {voters}")]
    UnknownMember {
        /// The requested id.
        id: NodeId,
        /// The voters, each as `id (name)`.
        voters: String,
    },
    /// The member has no vote.
    #[error("{name} is a learner and can't lead; the voters are {voters}")]
    Learner {
        /// Its name.
        name: String,
        /// The voters, each as `id (name)`.
        voters: String,
    },
    /// The leader got no answer from the member.
    #[error("the leader can't reach {name}; leadership was not transferred. Bring it back, or choose another voter")]
    Unreachable {
        /// Its name.
        name: String,
    },
    /// The member's log is too far behind.
    #[error(
        "{name} is {entries} log entries behind, and has lagged for longer than an election timeout; leadership was not \
         transferred. Wait until it has caught up"
    )]
    Behind {
        /// Its name.
        name: String,
        /// The lag in log entries.
        entries: u64,
    },
    /// Another transfer has not ended.
    #[error("another leadership transfer is in progress; wait for it to finish")]
    Busy,
    /// The voters elected a member other than the target.
    #[error("the target of the transfer was {wanted}, but {leader} was elected")]
    Missed {
        /// The name of the target.
        wanted: String,
        /// The name of the elected leader.
        leader: String,
    },
    /// The outcome of the transfer is not known yet.
    #[error("the outcome of the leadership transfer is not known: {0}; check GET /v1/cluster")]
    Unknown(String),
    /// The node that received the request is not the leader.
    #[error("the node that received the request is not the leader")]
    NotLeader,
}

/// Asks the leader to transfer the leadership to `target`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct TransferRequest {
    target: NodeId,
    timeout_ms: u64,
}

impl PeerRequest for TransferRequest {
    const TYPE: MessageType = MessageType::Transfer;
    type Address = Recipient;
    type Response = Result<TransferOutcome, TransferError>;
    const CHANNEL: Channel = Channel::Forward;
}

/// Carries out leadership transfers. Cheap to clone.
#[derive(Clone)]
pub(in crate::node) struct Transfers {
    pub(super) peers: Peers,
    pub(in crate::node) prober: Arc<Prober>,
}

impl Transfers {
    pub(in crate::node) fn new(peers: Peers, prober: Arc<Prober>) -> Self {
        Self { peers, prober }
    }

    /// Answers another member; `None` if the message is malformed or not addressed to this node.
    pub(in crate::node) async fn handle(&self, message: &[u8]) -> Option<Bytes> {
        let (_, TransferRequest { target, timeout_ms }) = self.peers.accept::<TransferRequest>(message)?;
        Some(TransferRequest::encode_response(&self.as_leader(target, forwarded_deadline(timeout_ms)).await))
    }

    /// Transfers the leadership to `target`, if this node is the leader.
    pub(super) async fn as_leader(&self, target: NodeId, deadline: Instant) -> Result<TransferOutcome, TransferError> {
        if self.peers.raft.leader() != Leader::Me {
            return Err(TransferError::NotLeader);
        }
        let status = self.peers.raft.status();
        let member = eligible(&status.members(), target)?;
        if target == self.peers.raft.id() {
            return Ok(TransferOutcome { leader: target, term: self.peers.raft.term(), moved: false });
        }
        if !self.peers.raft.leads() {
            return Err(TransferError::NoQuorum);
        }
        if self.peers.raft.is_irreplaceable_leader() {
            return Err(TransferError::NotReady("an election needs the witness, which is unreachable".into()));
        }
        let Ok(_pause) = tokio::time::timeout_at(deadline, self.peers.raft.pause_grants()).await else {
            return Err(TransferError::NotReady(
                "followers still serve local reads; use a timeout of 2s or more".into(),
            ));
        };
        let name = member.name;
        let due_index = self.peers.raft.due_index();
        let Some(report) = view::ask(&self.peers, target, &member.peer_addr).await else {
            return Err(TransferError::Unreachable { name });
        };
        let last = report.last_log_index.map_or(0, |index| index.get());
        if last < due_index {
            return Err(TransferError::Behind { name, entries: lag(&self.peers.raft.status(), last) });
        }
        let leader = self.peers.raft.transfer_leadership(target, deadline).await.map_err(transfer_error)?;
        let term = self.peers.raft.term();
        if leader != target {
            return Err(TransferError::Missed { wanted: name, leader: name_of(&status, leader) });
        }
        tracing::info!(to = name, id = target.get(), term = term.get(), "leadership transferred");
        Ok(TransferOutcome { leader, term, moved: true })
    }
}

/// By how many entries a log that ends at `last` lags this node's log.
pub(super) fn lag(status: &RaftStatus, last: u64) -> u64 {
    status.last_log_index().unwrap_or(0).saturating_sub(last)
}

pub(in crate::node) fn name_of(status: &RaftStatus, id: NodeId) -> String {
    let found = status.members().into_iter().find(|(member, ..)| *member == id);
    found.map_or_else(|| format!("member {}", id.get()), |(_, member, _)| member.name)
}

/// Returns the target's entry in the membership, if it is a voter.
fn eligible(members: &[(NodeId, Member, bool)], target: NodeId) -> Result<Member, TransferError> {
    let voters = || {
        let voters = members.iter().filter(|(.., voter)| *voter);
        voters.map(|(id, member, _)| format!("{} ({})", id.get(), member.name)).collect::<Vec<_>>().join(", ")
    };
    match members.iter().find(|(id, ..)| *id == target) {
        None => Err(TransferError::UnknownMember { id: target, voters: voters() }),
        Some((_, member, false)) => Err(TransferError::Learner { name: member.name.clone(), voters: voters() }),
        Some((_, member, true)) => Ok(member.clone()),
    }
}

fn transfer_error(error: LeaderTransferError) -> TransferError {
    match error {
        LeaderTransferError::NotLeader(_) => TransferError::NotLeader,
        LeaderTransferError::Busy => TransferError::Busy,
        LeaderTransferError::Stopping => TransferError::NotReady("it is stopping".into()),
        LeaderTransferError::Unknown => TransferError::Unknown(error.to_string()),
    }
}

impl Transfers {
    /// Fails with the reason if this node can't serve requests.
    pub(in crate::node) fn of(context: &Context, prober: &Arc<Prober>) -> Result<Self, String> {
        let raft = context.member_raft()?;
        context.local.identity_cluster().ok_or("it has no identity")?;
        Ok(Self::new(context.peers(raft), Arc::clone(prober)))
    }

    /// Transfers the leadership to a voter, from the leader or from a follower.
    pub(in crate::node) async fn transfer(
        &self,
        target: NodeId,
        deadline: Instant,
    ) -> Result<TransferOutcome, TransferError> {
        let silence = self.peers.timers.leader_silence();
        loop {
            let leader = match self.peers.raft.leader() {
                Leader::Me => Leader::Me,
                _ => self.peers.raft.leader_heard(silence),
            };
            let result = match leader {
                Leader::Me => self.as_leader(target, deadline).await,
                Leader::Other(id, leader) => self.forward(id, &leader, target, deadline).await,
                Leader::None => Err(TransferError::NotLeader),
            };
            match result {
                // The leader has changed meanwhile, or none is elected yet.
                Err(TransferError::NotLeader)
                    if clock::now() + RETRY_PAUSE < deadline && !self.peers.raft.is_cut_off() =>
                {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(TransferError::NotLeader) => return Err(TransferError::NoLeader),
                result => return result,
            }
        }
    }

    /// Forwards the request to the leader.
    async fn forward(
        &self,
        leader: NodeId,
        member: &Member,
        target: NodeId,
        deadline: Instant,
    ) -> Result<TransferOutcome, TransferError> {
        let request = TransferRequest { target, timeout_ms: forwarded_timeout_ms(deadline) };
        match self.peers.call_leader(leader, &member.peer_addr, &request, deadline).await {
            Ok(response) => response.unwrap_or_else(|_| {
                let why = format!("can't decode the response of {}; check that it runs the same version", member.name);
                Err(TransferError::Unknown(why))
            }),
            Err(error @ CallError::NoAnswer { .. }) => Err(TransferError::Unknown(error.to_string())),
            // Nothing was sent.
            Err(CallError::Unreachable { .. } | CallError::TooLarge { .. }) => Err(TransferError::NotLeader),
        }
    }
}

/// What a leadership transfer would do, according to the leader's view of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TransferPreview {
    pub(crate) leader: (NodeId, Member),
    pub(crate) target: (NodeId, Member),
    pub(crate) term: Term,
    /// How many log entries the target lacks.
    pub(crate) lag_entries: u64,
    pub(crate) warnings: Vec<String>,
}

impl MemberStatus {
    pub(crate) fn has_reached(&self, index: u64) -> bool {
        self.matched_index.is_some_and(|matched| matched.get() >= index)
    }
}

impl ClusterStatus {
    /// Checks a transfer to `target`. Fails as the transfer would. `due_index` is from before this status.
    pub(crate) fn preview_transfer(&self, target: NodeId, due_index: u64) -> Result<TransferPreview, TransferError> {
        let find = |id| self.members.iter().find(|status| status.id == id);
        let leader = self.leader.and_then(find).ok_or(TransferError::NoLeader)?;
        let members: Vec<_> = self.members.iter().map(|one| (one.id, one.member.clone(), one.voter)).collect();
        let member = eligible(&members, target)?;
        let name = member.name.clone();
        let mut lag_entries = 0;
        let mut warnings = Vec::new();
        if target != leader.id {
            let status = find(target).filter(|status| status.reachable);
            let Some((status, lag)) = status.and_then(|status| Some((status, status.lag_entries?))) else {
                return Err(TransferError::Unreachable { name });
            };
            if !status.has_reached(due_index) {
                return Err(TransferError::Behind { name, entries: lag });
            }
            lag_entries = lag;
            warnings = self.transfer_warnings(leader, status);
        }
        let leader = (leader.id, leader.member.clone());
        Ok(TransferPreview { leader, target: (target, member), term: self.term, lag_entries, warnings })
    }

    fn transfer_warnings(&self, leader: &MemberStatus, target: &MemberStatus) -> Vec<String> {
        let name = &target.member.name;
        let mut warnings = Vec::new();
        if target.version.is_none() {
            warnings.push(format!("{name} did not respond to this node just now, so the transfer may fail"));
        }
        let voters = self.members.iter().filter(|status| status.voter && status.reachable);
        let preferred = voters.map(|status| &status.member).max_by_key(|member| member.priority);
        if let Some(preferred) = preferred.filter(|preferred| preferred.priority > target.member.priority) {
            let other = &preferred.name;
            warnings
                .push(format!("{other} has a higher priority than {name}, so leadership will move to {other} again"));
        }
        let from = &leader.member.zone;
        let to = &target.member.zone;
        if from != to && !from.is_empty() && !to.is_empty() {
            warnings.push(format!("the leader moves from {from} to {to}, so writes from {from} will take longer"));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::ViewSource;
    use crate::node::peer_call::tests::{RECIPIENT, assert_request, assert_response};
    use crate::test_support::golden;
    use crate::types::{ClusterId, LogIndex};

    type Answer = Result<TransferOutcome, TransferError>;

    const LEADER: Recipient = Recipient { to: NodeId::new(1), ..RECIPIENT };

    fn request() -> TransferRequest {
        TransferRequest { target: NodeId::new(2), timeout_ms: 300 }
    }

    fn answers() -> Vec<(&'static str, Answer)> {
        let name = "n2".to_owned();
        let voters = "1 (n1)".to_owned();
        let moved = TransferOutcome { leader: NodeId::new(2), term: Term::new(300), moved: true };
        vec![
            ("moved", Ok(moved)),
            ("not_ready", Err(TransferError::NotReady("why".into()))),
            ("no_leader", Err(TransferError::NoLeader)),
            ("no_quorum", Err(TransferError::NoQuorum)),
            ("unknown_member", Err(TransferError::UnknownMember { id: NodeId::new(9), voters: voters.clone() })),
            ("learner", Err(TransferError::Learner { name: name.clone(), voters })),
            ("unreachable", Err(TransferError::Unreachable { name: name.clone() })),
            ("behind", Err(TransferError::Behind { name: name.clone(), entries: 300 })),
            ("busy", Err(TransferError::Busy)),
            ("missed", Err(TransferError::Missed { wanted: name, leader: "n3".into() })),
            ("unknown", Err(TransferError::Unknown("why".into()))),
            ("not_leader", Err(TransferError::NotLeader)),
        ]
    }

    #[test]
    fn the_bytes_of_format_one_stay_readable() {
        let answers = answers();
        let written = answers.iter().map(|(name, answer)| (*name, TransferRequest::encode_response(answer).to_vec()));
        let stored =
            golden::check("transfer-messages-v1", written.chain([("order", request().encode(LEADER).to_vec())]));
        assert_request(LEADER, request(), Channel::Forward, &stored["order"]);
        for (name, answer) in answers {
            assert_response::<TransferRequest>(answer, &stored[name]);
        }
    }

    #[test]
    fn a_transfer_target_must_be_a_voter_and_the_error_lists_the_voters() {
        let member =
            |id, name: &str, voter| (NodeId::new(id), Member { name: name.into(), ..Member::default() }, voter);
        let members = [member(1, "n1", true), member(2, "n2", true), member(3, "n3", false)];
        assert_eq!(eligible(&members, NodeId::new(2)).unwrap().name, "n2");
        let refusal = |id| eligible(&members, NodeId::new(id)).unwrap_err().to_string();
        assert_eq!(refusal(3), "n3 is a learner and can't lead; the voters are 1 (n1), 2 (n2)");
        assert_eq!(refusal(9), "there is no member 9; the voters are 1 (n1), 2 (n2)");
    }

    #[test]
    fn foreign_bytes_are_rejected() {
        for foreign in [&b""[..], &[0xF2], &[0xF2, 1], &[0xF2, 2, 7, 1, 2, 1], &[0xF1, 1, 7, 1]] {
            assert!(TransferRequest::decode(foreign).is_err(), "{foreign:?}");
        }
    }

    #[test]
    fn fuzzed_messages_are_read_or_refused() {
        crate::test_support::fuzz::run(crate::test_support::golden::read("transfer-messages-v1").values(), |bytes| {
            TransferRequest::decode(bytes).is_ok() | TransferRequest::decode_response(bytes).is_ok()
        });
    }

    const DUE_INDEX: u64 = 100;

    /// Three healthy voters in two zones. Member 1 leads.
    fn cluster() -> ClusterStatus {
        let member = |id: u64| MemberStatus {
            id: NodeId::new(id),
            member: Member { name: format!("n{id}"), zone: format!("dc{}", id / 3), ..Member::default() },
            voter: true,
            reachable: true,
            matched_index: Some(LogIndex::new(DUE_INDEX)),
            lag_entries: Some(0),
            rtt_ms: None,
            version: Some("1".into()),
        };
        let leader = Some(NodeId::new(1));
        let members = (1..=3).map(member).collect();
        ClusterStatus { cluster_id: ClusterId::new(7), term: Term::new(1), leader, source: ViewSource::Leader, members }
    }

    fn preview(target: u64, change: impl FnOnce(&mut ClusterStatus)) -> Result<Vec<String>, TransferError> {
        let mut cluster = cluster();
        change(&mut cluster);
        cluster.preview_transfer(NodeId::new(target), DUE_INDEX).map(|preview| preview.warnings)
    }

    #[test]
    fn a_dry_run_returns_the_same_errors_as_a_leadership_transfer() {
        assert_eq!(preview(2, |cluster| cluster.members[1].lag_entries = Some(5_000)), Ok(Vec::new()));
        let lagging = preview(2, |cluster| cluster.members[1].matched_index = Some(LogIndex::new(DUE_INDEX - 1)));
        assert!(matches!(lagging, Err(TransferError::Behind { .. })));
        let down = preview(2, |cluster| cluster.members[1].reachable = false);
        assert!(matches!(down, Err(TransferError::Unreachable { .. })));
        assert!(matches!(preview(2, |cluster| cluster.members[1].voter = false), Err(TransferError::Learner { .. })));
        assert!(matches!(preview(9, |_| ()), Err(TransferError::UnknownMember { .. })));
        assert_eq!(preview(2, |cluster| cluster.leader = None), Err(TransferError::NoLeader));
    }

    #[test]
    fn a_preview_warns_of_priorities_and_of_another_zone() {
        let warnings = preview(3, |cluster| cluster.members[0].member.priority = 5).unwrap();
        assert!(warnings[0].starts_with("n1 has a higher priority than n3"), "{warnings:?}");
        assert!(warnings[1].starts_with("the leader moves from dc0 to dc1"), "{warnings:?}");
        assert_eq!(preview(1, |cluster| cluster.members[2].member.priority = 5), Ok(Vec::new()));
    }
}
