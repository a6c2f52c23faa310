//! The handler of Raft RPCs from other members.
//!
//! - It accepts only messages of this cluster for this node. With mutual TLS, the sender must be the member that the
//!   certificate names.
//! - It rejects the messages of a member that runs a release before 0.4.0.
//! - A forwarded command is proposed here or rejected, never forwarded again.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteResponse};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::compression::MessageDecompressor;
use super::messages::{
    FlushNotice, ForwardRefusal, LeadershipStatus, MessageError, Request, Response, decode_request, encode_conflict,
    encode_response, encode_timed_response,
};
use super::rejections::Rejections;
use super::wire::AppendResponse;
use crate::clock;
use crate::codec::shared;
use crate::raft::context::RaftContext;
use crate::raft::early_commit::Origin;
use crate::raft::leadership::Leader;
use crate::raft::proposer::sizes::outcomes_that_fit;
use crate::raft::proposer::{ProposeError, Proposer};
use crate::raft::read::ReadIndexSource;
use crate::raft::replication::heartbeat;
use crate::raft::replication::snapshot_transfer::Receiver;
use crate::raft::types::{Entry, LogId, TypeConfig, Vote};
use crate::replica::space::{data_dir_of, no_space};
use crate::state::{Batch, Level, Outcome};
use crate::telemetry::stages::{self, Stage};
use crate::transport::{BoxFuture, Channel, FRAME_BYTES_MAX, PeerCaller, PeerHandler};
use crate::types::NodeId;

/// The upper limit for the timeout that a caller requests.
const CALL_TIMEOUT_MAX: Duration = Duration::from_mins(2);

/// The most bytes of outcomes in the response to a forwarded round: a frame, less its overhead.
const OUTCOMES_BYTES_MAX: usize = FRAME_BYTES_MAX - 1024;

/// How long entries wait for the first measurement of the disk.
const MEASUREMENT_WAIT_MAX: Duration = Duration::from_secs(1);

/// The peer RPC handler of one node.
pub(in crate::raft) struct PeerServer {
    pub(in crate::raft) node: Arc<RaftContext>,
    pub(in crate::raft) proposer: Proposer,
    pub(in crate::raft) read_index: ReadIndexSource,
    pub(in crate::raft) receiver: Arc<Mutex<Receiver>>,
    /// Tracks snapshot installations, so that shutdown waits for them.
    pub(in crate::raft) tasks: TaskTracker,
    pub(in crate::raft) shutdown: CancellationToken,
    /// Holds a token for each call with forwarded commands.
    pub(in crate::raft) forwarded: TaskTracker,
    pub(in crate::raft) refusals: Arc<Rejections>,
    pub(in crate::raft) decompressor: MessageDecompressor,
    /// The number of accepted appends that have reached this node's last applied entry.
    pub(in crate::raft) log_matches: AtomicU64,
}

impl PeerHandler for PeerServer {
    fn handle(&self, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(self.respond(PeerCaller::LOCAL, channel, request))
    }

    fn handle_of(&self, caller: &PeerCaller, channel: Channel, request: Bytes) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(self.respond(caller.clone(), channel, request))
    }
}

impl PeerServer {
    async fn respond(&self, caller: PeerCaller, channel: Channel, request: Bytes) -> Option<Bytes> {
        let mut hint = None;
        let answer = async {
            // The request holds its share of the memory limit until it is answered.
            let request = self.decompressor.decompress(request).await.map_err(io::Error::other)?;
            let decoded = shared::from(&request.message, || {
                decode_request(&request.message, self.node.peers.cluster, self.node.peers.me)
            });
            let decoded = decoded.inspect_err(|error| {
                if let MessageError::OtherCluster { found, .. } = error {
                    self.refusals.note_foreign_cluster(*found, error);
                }
            });
            let (envelope, mut decoded) = decoded.map_err(io::Error::other)?;
            if caller.may_be_outdated {
                Box::pin(self.refuse_outdated(envelope.from, matches!(decoded, Request::Vote(_)))).await?;
            }
            let identity_mismatch = caller.name.and_then(|caller| {
                // While there is no leader, the next one may be the newest member, which this node need not know yet.
                let allows_new_sender = !matches!(
                    decoded,
                    Request::Forward { .. }
                        | Request::ForwardWithTicket { .. }
                        | Request::ReadIndex { .. }
                        | Request::FlushNotice(_)
                        | Request::FlushNoticeWithReaders(..)
                        | Request::ReadGrant
                        | Request::CheckWitness(_)
                        | Request::WitnessReport(_)
                        | Request::WitnessHighest(_)
                        | Request::StopNotice
                        | Request::Health { .. }
                        | Request::LeasePromise { .. }
                );
                let silence = self.node.timers.leader_silence();
                let may_be_new = allows_new_sender && self.node.leadership.leader_heard(silence) == Leader::None;
                self.node.peers.book.identity_mismatch(envelope.from, &caller, may_be_new)
            });
            if let Some(identity_mismatch) = identity_mismatch {
                tracing::debug!(identity_mismatch, "rejected a message");
                return Err(io::Error::other(identity_mismatch));
            }
            if decoded.forwarded_commands().is_none() {
                if let Some(response) = self.check_history(&mut decoded).await? {
                    return Ok((response, None));
                }
                return Ok((self.answer(envelope.from, channel, decoded, &mut hint).await?, None));
            }
            // Return this leader's stage times, for the follower's slow-request log.
            let timed = async {
                let response = self.answer(envelope.from, channel, decoded, &mut hint).await?;
                Ok((response, Some(stages::times_at(clock::now()))))
            };
            stages::scope(Stage::Queue, clock::now(), timed).await
        };
        let (response, times) =
            answer.await.unwrap_or_else(|error| (Response::Refused(error.to_string().into()), None));
        match (times, hint) {
            (Some(times), _) => encode_timed_response(&response, times.into()).ok(),
            (None, Some(hint)) => encode_conflict(&hint).ok(),
            (None, None) => encode_response(&response).ok(),
        }
    }

    /// The transport learns a member's release when it connects. A candidate may have started just now, so it is checked
    /// first. That is needless once the raise is applied here, because no outdated member has that entry.
    async fn refuse_outdated(&self, from: NodeId, is_candidate: bool) -> io::Result<()> {
        let RaftContext { peers, state, timers, .. } = &*self.node;
        let Some(address) = peers.book.address(from) else { return Ok(()) };
        if is_candidate && state.reader().applied().level < Level::LOWEST_SERVED {
            peers.transport.check_release(&address, clock::now() + timers.election_min).await;
        }
        if peers.transport.is_outdated(&address) {
            return Err(io::Error::other("the sender runs a release before 0.4.0; upgrade it"));
        }
        Ok(())
    }

    async fn append(
        &self,
        channel: Channel,
        rpc: AppendEntriesRequest<TypeConfig>,
        hint: &mut Option<Vec<LogId>>,
    ) -> io::Result<AppendResponse> {
        self.check_disk_space(&rpc).await?;
        let result = if channel == Channel::Heartbeat && rpc.entries.is_empty() {
            heartbeat::respond(&self.node.raft, rpc).await
        } else {
            self.node.raft.append_entries(rpc).await
        };
        let result = result.map_err(io::Error::other)?;
        *hint = self.hint_for(&result);
        let response = AppendResponse::from(result.inspect(|last| self.note_match(*last)));
        // A deposed leader gets `HigherVote`, and its append does not count as contact with the leader.
        if !matches!(response, AppendResponse::HigherVote(_)) {
            self.node.heard_leader();
        }
        Ok(response)
    }

    /// May set `hint` if the response is a conflict.
    async fn answer(
        &self,
        from: NodeId,
        channel: Channel,
        request: Request,
        hint: &mut Option<Vec<LogId>>,
    ) -> io::Result<Response> {
        let detector = self.node.leadership.detector();
        let witness = &self.node.peers.witness;
        Ok(match request {
            Request::Append(rpc) => Response::Append(self.append(channel, rpc, hint).await?),
            Request::Vote(rpc) | Request::PreVote(rpc)
                if witness.bars_vote(&rpc, &self.node.leadership.membership()) =>
            {
                Response::Vote(VoteResponse {
                    vote: self.node.leadership.vote(),
                    vote_granted: false,
                    last_log_id: None,
                })
            }
            Request::Vote(rpc) => Response::Vote(
                Box::pin(self.node.votes.vote(&self.node.raft, detector, rpc)).await.map_err(io::Error::other)?,
            ),
            Request::PreVote(rpc) => Response::Vote(
                Box::pin(self.node.votes.pre_vote(&self.node.raft, detector, rpc)).await.map_err(io::Error::other)?,
            ),
            Request::TransferLeader { from, to, last_log_id } => {
                self.accept_transfer(TransferLeaderRequest::new(from, to, last_log_id)).await?
            }
            Request::SnapshotBegin(offer) => Box::pin(self.begin_snapshot(offer)).await?,
            Request::SnapshotStreamBegin(offer) => Box::pin(self.begin_snapshot_stream(offer)).await?,
            Request::SnapshotPart(part) => self.receive_part(part).await?,
            Request::SnapshotEnd(offer) => Box::pin(self.install_snapshot(offer)).await?,
            Request::ReadIndex { timeout_ms } => {
                let timeout = Duration::from_millis(timeout_ms).min(CALL_TIMEOUT_MAX);
                let index = Box::pin(self.read_index.as_leader(timeout)).await;
                Response::ReadIndex(index.inspect(|index| self.node.peers.notices.awaited(index.get())))
            }
            Request::LeadershipStatus => {
                let (status, _) = self.read_index.leadership_status().await.map_err(io::Error::other)?;
                self.node.peers.notices.awaited(status.committed.map_or(0, |committed| committed.index));
                self.report(status)
            }
            Request::WatchLeader { hold_ms } => Box::pin(self.status_after(from, hold_ms)).await,
            Request::Health { yielding } => self.health(from, yielding),
            Request::LeasePromise { leader } => {
                let is_from_leader = leader.leader_id.node_id == from;
                Response::LeasePromise(is_from_leader && Box::pin(self.read_index.promise(leader)).await)
            }
            Request::ReadGrant => Response::ReadGrant(Box::pin(self.read_index.grant(from)).await),
            Request::CheckWitness(location) => Response::CheckWitness(Box::pin(witness.check(location)).await),
            Request::WitnessReport(id) => Response::WitnessReport(witness.report(id)),
            Request::WitnessHighest(id) => Response::WitnessHighest(witness.highest(id)),
            Request::StopNotice => Response::MayStop(witness.note_stop(from)),
            Request::FlushNotice(notice) => self.receive_notice(from, notice, Vec::new()),
            Request::FlushNoticeWithReaders(notice, readers) => self.receive_notice(from, notice, readers),
            Request::Forward { commands, timeout_ms } => {
                Response::Forward(self.propose(commands, timeout_ms, None).await)
            }
            Request::ForwardWithTicket { commands, timeout_ms, ticket } => {
                let origin = Origin { follower: from, ticket, received_at: clock::now() };
                let origin = self.read_index.early_commit.can_complete_quorum(from).then_some(origin);
                Response::Forward(self.propose(commands, timeout_ms, origin).await)
            }
        })
    }

    async fn accept_transfer(&self, request: TransferLeaderRequest<TypeConfig>) -> io::Result<Response> {
        let result = self.node.raft.handle_transfer_leader(request).await.map_err(io::Error::other)?;
        Ok(Response::TransferLeader(result.map_err(|error| error.to_string())))
    }

    fn receive_notice(&self, from: NodeId, notice: FlushNotice, readers: Vec<NodeId>) -> Response {
        self.read_index.early_commit.receive(from, notice, readers);
        Response::FlushNotice
    }

    fn health(&self, from: NodeId, yielding: Option<Vote>) -> Response {
        let contacts = &self.node.peers.contacts;
        let detector = self.node.leadership.detector();
        contacts.note_call(from);
        if let Some(leader) =
            yielding.filter(|vote| vote.leader_id.node_id == from && *vote == self.node.leadership.vote())
        {
            contacts.note_yield(from);
            detector.suspect(leader, detector.contacts());
        }
        Response::Health(contacts.own_report())
    }

    async fn status_after(&self, from: NodeId, hold_ms: u64) -> Response {
        self.node.peers.contacts.note_call(from);
        let hold = Duration::from_millis(hold_ms);
        if !hold.is_zero() {
            let held = tokio::time::timeout(hold.min(CALL_TIMEOUT_MAX), self.node.peers.contacts.quorum_silent());
            self.shutdown.run_until_cancelled(held).await;
        }
        // Use the published vote and role. Raft's own task waits for an fsync whenever the log starts a new file.
        let vote = self.node.leadership.vote();
        let leads = self.node.leadership.leader() == Leader::Me;
        self.report(LeadershipStatus { vote, leads, committed: None, membership: None })
    }

    /// The status for other members. See [`LeadershipStatus::leads`].
    fn report(&self, mut status: LeadershipStatus) -> Response {
        status.vote.committed &= status.leads || status.vote.leader_id.node_id != self.node.peers.me;
        status.leads &= !self.node.peers.contacts.is_quorum_silent();
        Response::LeadershipStatus(status)
    }

    async fn propose(
        &self,
        commands: Bytes,
        timeout_ms: u64,
        origin: Option<Origin>,
    ) -> Result<Vec<Option<Outcome>>, ForwardRefusal> {
        let _in_progress = self.forwarded.token();
        if self.node.state.integrity.is_out_of_service() {
            // The outcomes would come from a state that can't be trusted. The sender retries with the next leader.
            return Err(ForwardRefusal::NotLeader(None));
        }
        let commands =
            Batch::from(commands).commands().map_err(|error| ForwardRefusal::NotProposed(error.to_string()))?;
        let deadline = clock::now() + Duration::from_millis(timeout_ms).min(CALL_TIMEOUT_MAX);
        let outcomes = self.proposer.submit_from(origin, commands, false, deadline).await;
        if outcomes.is_ok() && self.node.state.integrity.is_out_of_service() {
            return Err(ForwardRefusal::Unknown("the leader's replica was quarantined during the write".into()));
        }
        outcomes.map(|outcomes| outcomes_that_fit(outcomes, OUTCOMES_BYTES_MAX)).map_err(|error| match error {
            ProposeError::NotLeader(hint) => ForwardRefusal::NotLeader(hint),
            ProposeError::Unknown(reason) => ForwardRefusal::Unknown(reason),
            ProposeError::NoLeader | ProposeError::NoQuorum | ProposeError::Overloaded | ProposeError::Stopping => {
                ForwardRefusal::NotProposed(error.to_string())
            }
        })
    }

    /// Rejects the leader's entries if they may not fit on this member's disk. It then lags, which is better than
    /// exiting, and the leader sends them again.
    ///
    /// Only `apply` knows how much an entry copies from the state. So its checkpoint waits if that does not fit.
    pub(in crate::raft) async fn check_disk_space(&self, append: &AppendEntriesRequest<TypeConfig>) -> io::Result<()> {
        let disk = &self.node.state.snapshots.disk;
        self.node.disk_rejections.note_checkpoint_wait(disk.is_checkpoint_waiting());
        if append.entries.is_empty() {
            return Ok(());
        }
        if !disk.first_measurement.is_cancelled() {
            let _ = Box::pin(tokio::time::timeout(MEASUREMENT_WAIT_MAX, disk.first_measurement.cancelled())).await;
        }
        let added = self.node.log.metrics().appended_bytes.get() + self.node.state.copied_bytes();
        let bytes = append.entries.iter().map(logged_bytes).sum();
        let integrity = &self.node.state.integrity;
        // Without a state, the log can't be purged. It would take the space that is freed for the load.
        let check = match bytes > 0 && integrity.is_unloaded() {
            true => Err(no_space()),
            false => disk.check_entries(bytes, added, integrity.awaits_refill()),
        };
        let data_dir = || data_dir_of(self.node.state.snapshots.dir());
        self.node.disk_rejections.note_check(check.and_then(|()| disk.check_entries_now(data_dir, bytes)))
    }
}

fn logged_bytes(entry: &Entry) -> u64 {
    match &entry.payload {
        EntryPayload::Normal(batch) => batch.as_bytes().len() as u64,
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}
