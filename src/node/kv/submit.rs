//! Proposes a command for its caller. The command carries the caller's credential, and `apply` authorizes it.
//!
//! Every write is reported as committed, as rejected with nothing changed, or as unknown. `raft` batches, forwards and
//! timestamps proposals. Size limits are checked before a write gets here.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::read::barrier_error;
use super::space::SpaceCheck;
use crate::clock::{self, Instant};
use crate::host;
use crate::node::Node;
use crate::node::alarms::no_space::Shortage;
use crate::node::cluster::split_guard::is_client_write;
use crate::node::context::Context;
use crate::node::request::WriteError;
use crate::raft::{ProposeError, RaftNode};
use crate::state::command::{Command, Operation};
use crate::state::{
    Applied, INLINE_COST_MAX, Level, LostValues, OrderedTxn, Principal, Rejection, Reply, RequestId, StateReader,
    StateView, Txn, TxnReply,
};
use crate::types::{Revision, WallTime};

/// How long a client should wait after a write was rejected because of overload.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Proposes commands on behalf of one caller, or of the node itself. Cheap to clone.
#[derive(Clone)]
pub(in crate::node) struct Submitter {
    context: Arc<Context>,
    space: Arc<SpaceCheck>,
    acknowledged: Arc<AtomicU64>,
    /// The caller that admin commands carry; `None` for the node's own commands.
    principal: Option<Arc<Principal>>,
}

impl Submitter {
    /// A submitter for the node's own commands.
    pub(in crate::node) fn new(context: Arc<Context>, space: SpaceCheck) -> Self {
        Self { context, space: Arc::new(space), acknowledged: Arc::default(), principal: None }
    }

    /// The newest revision that a write through this node has returned. A follower may not have applied it yet.
    pub(in crate::node) fn acknowledged(&self) -> Revision {
        Revision::new(self.acknowledged.load(Ordering::Acquire))
    }

    /// A submitter whose admin commands are authorized as those of `principal`.
    pub(in crate::node) fn on_behalf_of(&self, principal: Principal) -> Self {
        Self { principal: Some(Arc::new(principal)), ..self.clone() }
    }

    /// Proposes an admin command, and returns once it is committed.
    pub(in crate::node) async fn command(&self, operation: Operation, deadline: Instant) -> Result<(), WriteError> {
        let principal = self.principal.as_deref().cloned().unwrap_or(Principal::System);
        let command = Command { proposed_at: WallTime::ZERO, principal, request: None, operation };
        self.submit(command, deadline).await.map(drop)
    }

    /// Proposes a command, and waits for its outcome. [`Principal::System`] is always authorized.
    pub(super) async fn submit(&self, mut command: Command, deadline: Instant) -> Result<Reply, WriteError> {
        let raft = self.context.raft().map_err(WriteError::NotReady)?;
        // No other member would have the write. Signing in stays possible, so that the data can be saved.
        if self.context.is_log_missing.load(Ordering::Relaxed)
            && !matches!(command.operation, Operation::Users(_))
            && raft.storing_roster().voters.len() == 1
        {
            return Err(WriteError::NotReady("its log files were deleted or moved; see 'quorate alarms'".to_owned()));
        }
        let admitted = self.space.admit(raft, &command, deadline).await;
        command.principal = command.principal.for_level(Level::CHECKED_APPLY);
        if let Err(WriteError::NoRoom { .. }) = admitted {
            Box::pin(self.note_full_disk(raft, &command)).await;
        }
        let in_flight = admitted?;
        if let Some(unreadable) = raft.integrity().corrupt_values().unreadable() {
            Box::pin(check_values(raft, unreadable, &command)).await?;
        }
        let outcome = self.propose(command, deadline).await;
        if let Err(WriteError::Rejected(Rejection::QuotaExceeded { prefix, .. })) = &outcome
            && prefix.is_empty()
            && let Some(in_flight) = in_flight
        {
            self.context.no_space.raise(Shortage::Quota { bytes: in_flight.bytes });
        }
        outcome
    }

    /// Raises `NOSPACE`, unless the command would have been denied: such a request must have no effect.
    async fn note_full_disk(&self, raft: &RaftNode, command: &Command) {
        let reader = raft.reader();
        if authorize(&reader.view(), &reader.applied(), command).await.is_ok() {
            self.context.no_space.raise(Shortage::Disk);
        }
    }

    async fn propose(&self, command: Command, deadline: Instant) -> Result<Reply, WriteError> {
        let raft = self.context.raft().map_err(WriteError::NotReady)?;
        self.context.resumed(raft, deadline).await.map_err(WriteError::before)?;
        let is_from_client = is_client_write(&command);
        let outcome = raft.submit(command, deadline).await;
        if is_from_client && matches!(outcome, Ok(Ok(_)) | Err(ProposeError::Unknown(_))) {
            self.context.split_guard.note_client_write().await;
        }
        let outcome = outcome.map_err(|error| match error {
            ProposeError::NoLeader | ProposeError::NotLeader(_) => WriteError::NoLeader,
            ProposeError::NoQuorum => WriteError::NoQuorum,
            ProposeError::Overloaded => WriteError::Overloaded { retry_after: RETRY_AFTER },
            ProposeError::Stopping => WriteError::NotReady("it is stopping".into()),
            ProposeError::Unknown(reason) => WriteError::OutcomeUnknown(reason),
        })?;
        if raft.integrity().is_out_of_service() {
            return Err(WriteError::OutcomeUnknown("this replica was quarantined during the write".into()));
        }
        if let Ok(Reply::Txn(reply)) = &outcome {
            self.acknowledged.fetch_max(reply.revision.get(), Ordering::AcqRel);
        }
        Ok(outcome?)
    }
}

/// Refuses a command that may need a corrupt value, because all later writes would wait for it. If the value is lost,
/// every member that was asked for it knows.
async fn check_values(raft: &RaftNode, unreadable: Arc<LostValues>, command: &Command) -> Result<(), WriteError> {
    if raft.integrity().corrupt_values().is_apply_stuck() {
        return Err(WriteError::NotReady("applying the log waits for a lost value; see 'quorate alarms'".into()));
    }
    let reader = raft.reader();
    let checked = command.clone();
    if let Ok(false) = host::blocking(move || unreadable.are_needed_by(&checked, &reader)).await {
        return Ok(());
    }
    // The refusal shows that the key exists.
    authorize(&raft.reader().view(), &raft.reader().applied(), command).await?;
    Err(WriteError::NotReady("the write may read a value that is corrupt; try again, or see 'quorate alarms'".into()))
}

/// Authorizes a command, on a blocking thread if it is costly: checking a lease revocation can read thousands of keys.
async fn authorize(view: &StateView, applied: &Applied, command: &Command) -> Result<(), WriteError> {
    let now = clock::wall();
    let checked = if command.operation.txn().is_some_and(|txn| txn.cost() > INLINE_COST_MAX) {
        let view = view.clone();
        let users = applied.users.clone();
        let command = command.clone();
        let checking = host::blocking(move || view.authorize(&users, &command, now));
        checking.await.map_err(|error| WriteError::NotReady(format!("authorizing the request failed: {error}")))?
    } else {
        view.authorize(&applied.users, command, now)
    };
    Ok(checked.map_err(|error| WriteError::before(error.into()))??)
}

impl Node {
    /// Proposes a transaction and waits for its outcome until `deadline`.
    ///
    /// A retry with the same idempotency key (`request`) is not applied again.
    ///
    /// # Errors
    /// [`WriteError`]. The outcome is unknown only with [`WriteError::OutcomeUnknown`].
    pub async fn write(
        &self,
        txn: Txn,
        principal: Principal,
        request: Option<RequestId>,
        deadline: Instant,
    ) -> Result<TxnReply, WriteError> {
        self.commit_txn(Operation::Txn(txn), principal, request, deadline).await
    }

    /// Like [`Self::write`], but etcd's watches deliver the changes in the order of the operations.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn write_in_order(
        &self,
        txn: Txn,
        principal: Principal,
        request: Option<RequestId>,
        deadline: Instant,
    ) -> Result<TxnReply, WriteError> {
        let operation =
            if txn.has_several_operations() { Operation::OrderedTxn(OrderedTxn(txn)) } else { Operation::Txn(txn) };
        self.commit_txn(operation, principal, request, deadline).await
    }

    async fn commit_txn(
        &self,
        operation: Operation,
        principal: Principal,
        request: Option<RequestId>,
        deadline: Instant,
    ) -> Result<TxnReply, WriteError> {
        self.await_level(deadline).await.map_err(WriteError::before)?;
        self.await_rollback_check(deadline).await?;
        let raft = self.0.context.raft().map_err(WriteError::NotReady)?;
        if let Some(txn) = operation.txn() {
            check_shape(raft, txn)?;
        }
        // The leader stamps the time when it proposes.
        let command = Command { proposed_at: WallTime::ZERO, principal, request, operation };
        match self.1.submit(command, deadline).await? {
            Reply::Txn(reply) => Ok(reply),
            Reply::Done => Err(WriteError::OutcomeUnknown("the response belongs to another command".into())),
        }
    }

    /// The state on which a read-only transaction can run without the log. It includes every write that was
    /// acknowledged before this call.
    pub(crate) async fn reader_for(&self, txn: &Txn, deadline: Instant) -> Result<Arc<StateReader>, WriteError> {
        let context = &self.0.context;
        let raft = context.raft().map_err(WriteError::NotReady)?;
        check_shape(raft, txn)?;
        context.resumed(raft, deadline).await.map_err(WriteError::before)?;
        raft.read_barrier(deadline).await.map_err(|error| WriteError::before(barrier_error(error)))?;
        Ok(raft.reader())
    }
}

/// Rejects a transaction that a member could not decode, such as one that is nested too deeply.
fn check_shape(raft: &RaftNode, txn: &Txn) -> Result<(), Rejection> {
    if txn.is_extended() { txn.check_at(raft.reader().applied().level).map_err(Rejection::Malformed) } else { Ok(()) }
}
