//! Proposes a command for its caller, with the same authorization at every format level.
//!
//! From [`Level::CHECKED_APPLY`] on, the command carries the caller's credential and `apply` authorizes it. Below that
//! level the log cannot hold a credential, so this node confirms that its state is current and runs the same checks
//! before it proposes. It does so too below [`Level::OWN_CLAIMS`] for a transaction that reads a lock claim, which
//! `apply` checks less strictly at those levels. A permission that is revoked between those checks and the commit does
//! not stop the command.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;

use super::read::barrier_error;
use super::space::SpaceCheck;
use crate::clock::{self, Instant};
use crate::host;
use crate::node::alarms::no_space::Shortage;
use crate::node::cluster::split_guard::is_client_write;
use crate::node::context::Context;
use crate::node::request::{ReadError, WriteError};
use crate::raft::{ProposeError, RaftNode};
use crate::state::command::{Command, Operation};
use crate::state::{
    Applied, Denial, INLINE_COST_MAX, Level, LostValues, Principal, Rejection, Reply, ResponseUsage, StateView,
};
use crate::storage;
use crate::types::{Revision, WallTime};

/// How long a client should wait after a write was rejected because of overload.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Proposes commands on behalf of one caller, or of the node itself. Cheap to clone.
#[derive(Clone)]
pub(in crate::node) struct Submitter {
    context: Arc<Context>,
    space: Arc<SpaceCheck>,
    /// Each user's stored responses, counted here at format levels where `apply` enforces no per-user limit.
    response_usage: Arc<Mutex<ResponseUsage>>,
    acknowledged: Arc<AtomicU64>,
    /// The caller that admin commands carry; `None` for the node's own commands.
    principal: Option<Arc<Principal>>,
}

impl Submitter {
    /// A submitter for the node's own commands.
    pub(in crate::node) fn new(context: Arc<Context>, space: SpaceCheck) -> Self {
        let space = Arc::new(space);
        Self { context, space, response_usage: Arc::default(), acknowledged: Arc::default(), principal: None }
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

    /// Authorizes and proposes a command, and waits for its outcome. [`Principal::System`] is always authorized.
    pub(super) async fn submit(&self, mut command: Command, deadline: Instant) -> Result<Reply, WriteError> {
        let raft = self.context.raft().map_err(WriteError::NotReady)?;
        if raft.reader().applied().level < Level::LARGE_TXNS && command.operation.is_large() {
            // A member of an earlier release could not receive the entry, so it must not reach the log.
            let level = Box::pin(current_state(raft, deadline)).await?.level;
            let needed = Level::LARGE_TXNS;
            if level < needed {
                return Err(Rejection::LevelTooLow { level, needed }.into());
            }
        }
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
        let outcome = if needs_check_before_proposing(&raft.reader().applied(), &command) {
            Box::pin(self.check_and_propose(raft, command, deadline)).await
        } else {
            self.propose(command, deadline).await
        };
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

    async fn check_and_propose(
        &self,
        raft: &RaftNode,
        mut command: Command,
        deadline: Instant,
    ) -> Result<Reply, WriteError> {
        let applied = current_state(raft, deadline).await?;
        if applied.level >= command.authorized_at() {
            return self.propose(command, deadline).await;
        }
        let view = raft.reader().view();
        authorize(&view, &applied, &command).await?;
        if applied.level >= Level::CHECKED_APPLY {
            drop(view);
            return self.propose(command, deadline).await;
        }
        if let Some(request) = &mut command.request {
            // On a retry, use the key under which the first response was stored, so that `apply` finds that response at
            // every format level.
            match (view.stored_name(&applied.users, &command.principal, request), command.principal.user()) {
                (Err(error), _) => return Err(unreadable(error)),
                (Ok(Some(name)), _) => request.key = name,
                (Ok(None), Some(user)) => self.check_response_share(raft, &view, user, deadline).await?,
                (Ok(None), None) => {}
            }
        }
        drop(view);
        let logged = Command { principal: command.principal.clone().for_level(applied.level), ..command.clone() };
        match self.propose(logged, deadline).await {
            Err(WriteError::Rejected(Rejection::Denied(Denial::NotSignedIn))) => {
                // The level may have been raised in between. Nothing was changed, so the command can be sent again.
                if current_state(raft, deadline).await?.level < Level::CHECKED_APPLY {
                    return Err(Rejection::Denied(Denial::NotSignedIn).into());
                }
                self.propose(command, deadline).await
            }
            Err(WriteError::Rejected(rejection)) => {
                Err(raft.reader().applied().users.redact(&command.principal, rejection).into())
            }
            outcome => outcome,
        }
    }

    /// Proposes a command without any check.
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

    /// Rejects a request with a new idempotency key if the user has used up their share of the stored responses.
    async fn check_response_share(
        &self,
        raft: &RaftNode,
        view: &StateView,
        user: &str,
        deadline: Instant,
    ) -> Result<(), WriteError> {
        if !view.are_responses_nearly_full().map_err(unreadable)? {
            return Ok(());
        }
        let check = async {
            let mut usage = Arc::clone(&self.response_usage).lock_owned().await;
            // Taken under the lock, so that the count never sees an older view after a newer one.
            let view = raft.reader().view();
            let user = user.to_owned();
            let now = clock::wall();
            host::blocking(move || usage.check(&view, &user, now)).await
        };
        match tokio::time::timeout_at(deadline, check).await {
            Ok(Ok(checked)) => Ok(checked.map_err(unreadable)??),
            Ok(Err(error)) => Err(WriteError::NotReady(format!("counting the stored responses failed: {error}"))),
            Err(_) => Err(WriteError::NotReady("it is still counting the stored responses".to_owned())),
        }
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
    Ok(checked.map_err(unreadable)??)
}

/// Whether `apply` would skip an authorization check for this command at the locally applied format level.
fn needs_check_before_proposing(applied: &Applied, command: &Command) -> bool {
    if applied.level >= command.authorized_at() || command.principal == Principal::System {
        return false;
    }
    // `apply` always rejects an anonymous transaction once authentication is enabled. One with an idempotency key is
    // still checked here, because the key may match a user's stored response.
    let is_anonymous_txn = command.principal == Principal::Anonymous && command.operation.txn().is_some();
    !is_anonymous_txn || command.request.is_some() && applied.users.users().next().is_some()
}

/// A state that includes every command acknowledged before this call.
async fn current_state(raft: &RaftNode, deadline: Instant) -> Result<Arc<Applied>, WriteError> {
    raft.read_barrier(deadline).await.map_err(|error| WriteError::before(barrier_error(error)))?;
    Ok(raft.reader().applied())
}

fn unreadable(error: storage::Error) -> WriteError {
    WriteError::before(ReadError::from(error))
}
