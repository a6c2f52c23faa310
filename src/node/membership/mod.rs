//! Membership changes on request, through any node.
//!
//! A follower forwards the request to the leader, one hop. A new member starts as a learner (`adding`). A step that
//! takes time is recorded in the membership ([`crate::types::DesiredRole`]), and the current leader completes it
//! (`reconciler`). A learner is promoted once it has caught up. A leaving member is removed once it has learned of its
//! removal.
//!
//! ```text
//! 0xF3 | version (1) | postcard of ChangeRequest, or of Result<ChangeOutcome, MemberError> | after a request, its Evidence
//! ```
//!
//! Only one change runs at a time. A rejected change leaves the membership as it was. Adding and updating are
//! idempotent.

mod adding;
mod address_change;
mod admission;
mod conflict;
mod joining;
mod plan;
mod reachability;
mod reconciler;
mod removal;
mod steps;
mod witness;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::adding::AddPlan;
use self::admission::Requester;
use self::conflict::other_cluster;
pub use self::joining::Join;
pub(super) use self::joining::{JoinError, join, join_once};
use self::plan::Plan;
pub use self::plan::{Change, MEMBERS_MAX, MemberPatch, MemberRef, NewMember, Quorums, ZoneQuorum};
pub use self::steps::{MemberPolicy, VOTERS_MIN_DEFAULT};
use super::cluster::leader_transfer::Transfers;
use super::context::{Context, Unreached};
use super::lifecycle::bootstrap::LocalIdentity;
use super::peer_call::{DecodeError, MessageType, PeerRequest, Peers, forwarded_deadline, forwarded_timeout_ms};
use crate::clock::{self, Instant};
use crate::host::tasks::Task;
use crate::raft::{ChangeError, Leader, RaftNode, Roster};
use crate::transport::{CallError, Channel, PeerCaller};
use crate::types::{ClusterId, DesiredRole, FormerMember, LogPosition, Member, NodeId, Term};

/// The pause before checking again for a leader.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The options of a membership change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeOptions {
    /// Only report what would happen.
    pub dry_run: bool,
    /// Make the change even if no quorum of the resulting voters is known to be reachable. Also accept a peer
    /// address where the member does not answer yet.
    pub force: bool,
}

/// The result of a membership change, or of its dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeOutcome {
    /// The member's id; `None` in the dry run of an addition.
    pub id: Option<NodeId>,
    /// Whether the change is complete. If not, the leader completes it in the background.
    pub done: bool,
    /// The quorum before the change.
    pub before: Quorums,
    /// The quorum once the change is complete.
    pub after: Quorums,
    /// The risks of the resulting membership, one sentence each.
    pub warnings: Vec<String>,
    /// The log position of the membership that this outcome describes.
    pub position: Option<LogPosition>,
}

/// Why a membership change failed, or why its outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MemberError {
    /// This node is not ready.
    #[error("this node is not ready: {0}; nothing was changed")]
    NotReady(String),
    /// No leader was known within the deadline.
    #[error("there is no leader at present; nothing was changed")]
    NoLeader,
    /// The leader has lost its quorum.
    #[error("the leader can't reach a quorum; nothing was changed")]
    NoQuorum,
    /// No member has this id.
    #[error("there is no member {id}; the members are {members}")]
    UnknownMember {
        /// The requested id.
        id: NodeId,
        /// The members, each as `id (name)`.
        members: String,
    },
    /// The change conflicts with the current membership.
    #[error("{0}")]
    Conflict(String),
    /// A node that would be added, or the new address of a member, can't be reached.
    #[error("{0}")]
    Unreachable(String),
    /// No quorum would be reachable.
    #[error("{0}")]
    WouldLoseQuorum(String),
    /// Another change has not ended.
    #[error("another membership change is in progress; nothing was changed, try again when it has finished")]
    Busy,
    /// The outcome of the change is not known yet.
    #[error("the outcome of the membership change is not known: {0}; check GET /v1/cluster, or repeat the request")]
    Unknown(String),
    /// The node that received the request is not the leader.
    #[error("the node that received the request is not the leader")]
    NotLeader,
}

impl From<ChangeError> for MemberError {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::NotLeader => Self::NotLeader,
            ChangeError::Busy => Self::Busy,
            ChangeError::Unknown(why) => Self::Unknown(why),
            ChangeError::Refused(why) => Self::Conflict(why),
        }
    }
}

/// Asks a member to change the membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ChangeRequest {
    /// `None` from a node that belongs to no cluster yet.
    cluster: Option<ClusterId>,
    /// The leader, if a member has forwarded the request. Such a request is not forwarded again.
    to: Option<NodeId>,
    change: Change,
    options: ChangeOptions,
    timeout_ms: u64,
    #[serde(skip)]
    evidence: Option<Evidence>,
}

/// Shows who asks for a change. It follows the request, so 0.4.0 ignores it, and forwards none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Evidence {
    /// From a joining node that has a setup secret.
    SetupProof(Vec<u8>),
    /// From the member that forwards the request.
    Forwarded(Requester),
}

impl PeerRequest for ChangeRequest {
    const TYPE: MessageType = MessageType::Membership;
    type Address = ();
    type Response = Result<ChangeOutcome, MemberError>;
    const CHANNEL: Channel = Channel::Forward;

    fn encode(&self, (): ()) -> Bytes {
        match &self.evidence {
            Some(evidence) => Self::TYPE.encode(&(self, evidence)),
            None => Self::TYPE.encode(self),
        }
    }

    fn decode(message: &[u8]) -> Result<((), Self), DecodeError> {
        let (request, rest) = Self::TYPE.decode(message)?;
        Ok(((), Self { evidence: postcard::from_bytes(rest).ok(), ..request }))
    }
}

/// Carries out membership changes. Cheap to clone.
#[derive(Clone)]
pub(super) struct Membership {
    peers: Peers,
    transfers: Transfers,
    /// Held while a change is proposed here.
    change_lock: Arc<tokio::sync::Mutex<()>>,
    /// The last term in which this node was the leader, and when it first noticed that.
    since: Arc<parking_lot::Mutex<Option<(Term, Instant)>>>,
    /// When members were cut off by a new address. Their earlier responses do not make them reachable.
    cut_off: Arc<parking_lot::Mutex<BTreeMap<NodeId, Instant>>>,
    unreached: Unreached,
    local: Arc<LocalIdentity>,
    peer_scheme: &'static str,
}

impl Membership {
    pub(super) fn new(peers: Peers, transfers: Transfers, context: &Context) -> Self {
        let unreached = context.unreached.clone();
        let local = context.local.clone();
        Self {
            peers,
            transfers,
            change_lock: Arc::default(),
            since: Arc::default(),
            cut_off: Arc::default(),
            unreached,
            local,
            peer_scheme: context.options.peer_scheme(),
        }
    }

    /// Spawns the leader's reconciler, the update of this node's files, and the detection of its removal.
    pub(super) fn spawn_tasks(&self, context: &Context, policy: &MemberPolicy) {
        let Context { tasks, local, removal, .. } = context;
        let cluster = self.peers.cluster;
        let stopping = tasks.stopping();
        let inputs = (self.clone(), policy.clone(), stopping.clone());
        tasks.spawn(Task::restarting("membership", inputs, |(membership, policy, stopping)| {
            reconciler::reconcile(membership, policy, stopping)
        }));
        let follows_settings = context.options.follows_settings;
        let inputs = (self.raft().clone(), local.clone(), stopping.clone());
        tasks.spawn(Task::restarting("own membership", inputs, move |(raft, local, stopping)| {
            address_change::follow_own_entry(cluster, raft, local, follows_settings, stopping)
        }));
        let inputs = (self.clone(), local.member().clone(), removal.clone(), stopping.clone());
        tasks.spawn(Task::restarting("own removal", inputs, |(membership, me, removal, stopping)| {
            removal::watch_removal(membership, me, removal, stopping)
        }));
    }

    fn raft(&self) -> &RaftNode {
        &self.peers.raft
    }

    /// Whether no member in this node's log has this name.
    pub(super) fn is_non_member(&self, name: &str) -> bool {
        self.raft().roster().members.values().all(|member| member.name != name)
    }

    /// Answers a member, or a node that asks to join; `None` if the request was forwarded to a different node.
    pub(super) async fn handle(&self, caller: &PeerCaller, message: &[u8]) -> Option<Bytes> {
        let conflict = |why| Some(ChangeRequest::encode_response(&Err(MemberError::Conflict(why))));
        let request = match ChangeRequest::decode(message) {
            Ok(((), request)) => request,
            Err(error) => return conflict(describe_decode_error(error)),
        };
        if request.cluster.is_some_and(|cluster| cluster != self.peers.cluster) {
            let theirs = request.cluster.unwrap_or_default();
            let ours = self.peers.cluster;
            return conflict(other_cluster(theirs, ours));
        }
        let non_member = caller.name.as_deref().filter(|name| self.is_non_member(name));
        if let Some(name) = non_member.filter(|name| !request.change.is_for(name)) {
            return conflict(format!("{name} is not a member, and may only ask to join; nothing was changed"));
        }
        let requester = match request.evidence {
            Some(Evidence::Forwarded(requester)) if non_member.is_none() => requester,
            _ => self.requester_of(caller, &request),
        };
        let deadline = forwarded_deadline(request.timeout_ms);
        let result = match request.to {
            Some(to) if to != self.raft().id() => return None,
            Some(_) => self.as_leader(&request.change, requester, request.options, deadline).await,
            None => self.carry_out(&request.change, requester, request.options, deadline).await,
        };
        Some(ChangeRequest::encode_response(&result))
    }

    /// What the connection and the request prove about a node that asks for itself.
    fn requester_of(&self, caller: &PeerCaller, request: &ChangeRequest) -> Requester {
        let proof = if let Some(Evidence::SetupProof(proof)) = &request.evidence { Some(&proof[..]) } else { None };
        match &request.change {
            _ if caller.has_certificate => Requester::Certified,
            Change::Add(new) if self.local.access().is_open_to(caller, &new.name, &new.peer_addr, proof) => {
                Requester::TrustedWithoutAuth
            }
            _ => Requester::Stranger,
        }
    }

    /// Makes a change, here or on the leader.
    async fn carry_out(
        &self,
        change: &Change,
        requester: Requester,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<ChangeOutcome, MemberError> {
        let silence = self.peers.timers.leader_silence();
        loop {
            let result = match self.raft().leader_heard(silence) {
                Leader::Other(id, leader) => self.forward(id, &leader, change, requester, options, deadline).await,
                // `as_leader` reports a lost quorum.
                Leader::Me => self.as_leader(change, requester, options, deadline).await,
                Leader::None if self.raft().leader() == Leader::Me => Err(MemberError::NoQuorum),
                Leader::None => Err(MemberError::NotLeader),
            };
            match result {
                // The leader has changed meanwhile, or none is elected yet.
                Err(MemberError::NotLeader) if clock::now() + RETRY_PAUSE < deadline && !self.raft().is_cut_off() => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(MemberError::NotLeader) => return Err(MemberError::NoLeader),
                result => return result,
            }
        }
    }

    async fn forward(
        &self,
        leader: NodeId,
        member: &Member,
        change: &Change,
        requester: Requester,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<ChangeOutcome, MemberError> {
        let timeout_ms = forwarded_timeout_ms(deadline);
        let cluster = Some(self.peers.cluster);
        let evidence = Some(Evidence::Forwarded(requester));
        let request =
            ChangeRequest { cluster, to: Some(leader), change: change.clone(), options, timeout_ms, evidence };
        // After all members have moved, the membership still has the leader's old address.
        let address = self.raft().address_of(leader).unwrap_or_else(|| member.peer_addr.clone());
        match self.peers.call_leader(leader, &address, &request, deadline).await {
            Ok(response) => response.unwrap_or_else(|error| Err(MemberError::Unknown(describe_decode_error(error)))),
            Err(error @ CallError::NoAnswer { .. }) => Err(MemberError::Unknown(error.to_string())),
            // Nothing was sent.
            Err(CallError::Unreachable { .. } | CallError::TooLarge { .. }) => Err(MemberError::NotLeader),
        }
    }

    /// Makes a change, if this node leads.
    async fn as_leader(
        &self,
        change: &Change,
        requester: Requester,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<ChangeOutcome, MemberError> {
        if self.raft().leader() != Leader::Me {
            return Err(MemberError::NotLeader);
        }
        if !self.raft().leads() {
            return Err(MemberError::NoQuorum);
        }
        let roster = self.settled()?;
        // Without the lock, so that a node that keeps asking in vain delays no other change.
        let admitted = match change {
            Change::Add(new) if !new.is_witness() && !new.name.is_empty() => {
                Some(Box::pin(self.admit(&roster, new, requester, options)).await?)
            }
            _ => None,
        };
        let Ok(guard) = self.change_lock.try_lock() else { return Err(MemberError::Busy) };
        if self.settled()?.position != roster.position {
            return Err(MemberError::Busy);
        }
        let me = self.raft().id();
        let mut cut_off = None;
        let (id, plan) = match (change, admitted) {
            (_, Some((new, probed))) => match plan::waiting_for(&roster, &new) {
                Some(id) => return self.start_member(&roster, id, &new, probed, options, deadline).await,
                None => match self.adding(&roster, &new, probed, options, deadline).await? {
                    AddPlan::Already(id, plan) => (Some(id), plan),
                    AddPlan::New(id, plan) => (id, plan),
                },
            },
            (Change::Add(new), None) if new.is_witness() => {
                return Box::pin(self.add_witness(&roster, new, options, deadline)).await;
            }
            (Change::Add(new), None) => self.add_unstarted(&roster, new, options, deadline).await?,
            (Change::Update(id, patch), None) => {
                self.check_new_name(&roster, *id, patch)?;
                cut_off = self.check_new_address(&roster, *id, patch, options).await?.then_some(*id);
                (Some(*id), Plan::of(change, &roster)?)
            }
            (Change::Remove(id), None) => {
                let mut plan = Plan::of(change, &roster)?;
                plan.record_departure(*id, FormerMember::barred);
                (Some(*id), plan)
            }
        };
        // A dry run must not block other changes while it waits.
        let _guard = (!options.dry_run).then_some(guard);
        if !options.force && !roster.voters.is_subset(&plan.voters) {
            self.await_fresh_responses(&roster, &plan, deadline).await?;
        }
        let reachable = self.check_quorum(&roster, &plan, options)?;
        let mut changed = outcome_of(&roster, &plan, id, &reachable);
        let loses_own_vote = roster.voters.contains(&me) && !plan.voters.contains(&me);
        let steps_down = loses_own_vote || cut_off == Some(me) && roster.voters.len() > 1;
        let _pause = if steps_down && !options.dry_run { Some(self.raft().pause_grants().await) } else { None };
        let target = if steps_down { Some(self.transfer_target().await?) } else { None };
        if options.dry_run || plan.changes_nothing(&roster) {
            return Ok(changed);
        }
        if let Some(target) = target {
            self.step_down(target, deadline).await;
            return Err(MemberError::NotLeader);
        }
        let result =
            self.raft().change_members(roster.position, plan.members.clone(), plan.voters.clone(), deadline).await;
        self.cut_off.lock().extend(cut_off.filter(|id| *id != me).map(|id| (id, clock::now())));
        result?;
        changed.position = self.raft().roster().position;
        tracing::info!(?change, id = id.map(NodeId::get), "membership changed");
        Ok(changed)
    }

    /// The membership. Fails while a change is in progress.
    fn settled(&self) -> Result<Roster, MemberError> {
        let roster = self.raft().roster();
        if roster.is_settled() { Ok(roster) } else { Err(MemberError::Busy) }
    }

    /// The time since this node first noticed that it leads in the current term.
    fn leads_for(&self) -> Duration {
        let term = self.raft().term();
        let mut since = self.since.lock();
        if since.is_none_or(|(of, _)| of != term) {
            *since = Some((term, clock::now()));
        }
        since.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// The voter to transfer the leadership to before this node loses its vote or its address.
    async fn transfer_target(&self) -> Result<NodeId, MemberError> {
        self.transfers.best_target().await.ok_or_else(|| {
            MemberError::Conflict(
                "this member is the leader, and no other voter is reachable and caught up; nothing was changed".into(),
            )
        })
    }

    /// Transfers the leadership before this node loses its vote or its address. The new leader then makes the change.
    async fn step_down(&self, target: NodeId, deadline: Instant) {
        if let Err(error) = self.raft().transfer_leadership(target, deadline).await {
            tracing::warn!(%error, "leadership transfer failed");
        }
    }
}

/// The outcome to report for a plan.
fn outcome_of(roster: &Roster, plan: &Plan, id: Option<NodeId>, reachable: &BTreeSet<NodeId>) -> ChangeOutcome {
    let after = plan.final_quorums(reachable);
    let done = plan.members.values().all(|member| member.wish == DesiredRole::Stay);
    ChangeOutcome {
        id,
        done,
        before: Quorums::of(&roster.members, &roster.voters, reachable),
        warnings: after.warnings(),
        after,
        position: roster.position,
    }
}

impl Membership {
    /// Makes a change, then waits briefly for its pending steps.
    pub(super) async fn change(
        &self,
        context: &Context,
        change: &Change,
        options: ChangeOptions,
        deadline: Instant,
    ) -> Result<ChangeOutcome, MemberError> {
        let mut changed = self.carry_out(change, Requester::Operator, options, deadline).await?;
        if !options.dry_run {
            changed.done = self.await_pending(context, change, &changed, deadline).await;
        }
        Ok(changed)
    }

    /// Waits up to one election timeout for the pending steps of a change. Returns whether they are done.
    async fn await_pending(
        &self,
        context: &Context,
        change: &Change,
        changed: &ChangeOutcome,
        deadline: Instant,
    ) -> bool {
        let (Ok(raft), Some(id)) = (context.raft(), changed.id) else { return false };
        let until = deadline.min(clock::now() + self.peers.timers.election_max);
        let mut changes = raft.changes();
        loop {
            let roster = raft.roster();
            let wish = roster.members.get(&id).map(|member| member.wish);
            let is_unstarted = roster.members.get(&id).is_some_and(Member::is_unstarted);
            let is_complete = match change {
                Change::Remove(_) => wish.is_none(),
                Change::Add(new) if new.is_witness() => true,
                Change::Add(_) | Change::Update(..) => is_unstarted || wish == Some(DesiredRole::Stay),
            };
            if roster.position >= changed.position && roster.is_settled() && is_complete {
                return true;
            }
            if tokio::time::timeout_at(until, changes.changed()).await.is_err() {
                return false;
            }
        }
    }
}

/// The response of a node that is starting or rejoining.
pub(super) fn not_ready(why: &str) -> Bytes {
    ChangeRequest::encode_response(&Err(MemberError::NotReady(why.to_owned())))
}

fn describe_decode_error(error: DecodeError) -> String {
    let newest = MessageType::Membership.version();
    match error {
        DecodeError::Malformed(error) => error.to_string(),
        DecodeError::OtherVersion(version) => format!(
            "format {version} of membership messages is not known here (newest: {newest}); run the same version on \
             all members"
        ),
        DecodeError::OtherType => "not a membership message".into(),
    }
}

#[cfg(test)]
mod tests;
