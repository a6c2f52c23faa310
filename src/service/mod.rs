//! All policy between the API front ends and the node: authentication, permissions, limits and audit, for every
//! protocol.
//!
//! A front end has each request admitted ([`Service::admit`]), turns it into a typed [`Request`], and encodes the typed
//! result. It never sees the node, so two protocols cannot differ in what they allow. Every operation authorizes its
//! caller itself, after the whole request was read.
//!
//! Work in progress is bounded in number, in bytes and in time; a request over a limit is refused soon and changes
//! nothing.

mod access;
mod admin;
mod admission;
mod admit;
mod audit;
mod audit_search;
mod event_throttle;
mod jwt;
mod leases;
mod limits;
mod locks;
mod maintenance;
mod members;
mod monitoring;
mod overload;
mod queries;
mod read_only;
mod request;
mod request_timer;
mod response_memory;
mod sessions;
mod settings;
mod setup;
mod syncs;
mod users;
mod verify;
mod watch;
mod write_limit;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

pub(crate) use access::{Caller, Credentials, NewToken, is_supported_bcrypt};
pub(crate) use admin::SetQuota;
pub(crate) use admission::{Admission, polling_ahead};
pub(crate) use admit::RequestKind;
pub(crate) use audit::{AuditEvent, PendingAuditWrite, RequestOutcome};
pub(crate) use audit_search::{AuditPage, AuditSearch};
pub(crate) use event_throttle::EventThrottle;
pub(crate) use jwt::JwtRejection;
pub use jwt::{JwtKeys, JwtSettings};
pub(crate) use leases::details::ListedLease;
pub(crate) use leases::{LEASE_KEYS_EXAMINED_MAX, new_lease_id};
pub(crate) use limits::{Limits, TIMEOUT_MAX};
pub(crate) use locks::listing::{ListLocks, ListedClaim, ListedLock};
pub(crate) use locks::observe::Observer;
pub(crate) use locks::{Claim, HeldLock, LockError};
pub(crate) use members::{ListedMember, PromoteError};
pub(crate) use overload::{OverloadReason, Permit};
pub(crate) use queries::Access;
pub(crate) use request::{Freshness, Request, Write};
pub(crate) use request_timer::{RequestTimer, SLOW_REQUEST_DEFAULT, TimedRequest, TraceParent};
pub(crate) use response_memory::{ResponseBudget, is_counted};
pub use setup::SetupSecret;
pub(crate) use syncs::{DeclareSync, SyncAction, SyncStatus};
pub(crate) use users::{CreateToken, EnableAuth, NewPassword, Permissions, SetUser, SignIn};
pub(crate) use watch::stream::{CreateError, EndReason, NewWatch, StreamUpdate, WatchStream};
pub(crate) use watch::{Watch, WatchStatus, WatchUpdate, Watcher};

use self::admit::Client;
use crate::clock::{self, Instant};
use crate::host;
use crate::node::{BackupError, Consistency, MemberError, Node, ReadError, ReadView, TransferError, WriteError};
use crate::rate_limit::KeyedRateLimiter;
use crate::state::{Denial, KeySpan, Level, Permission, RequestId, TxnReply};
use crate::telemetry::stages::{self, Stage};

/// Why the service rejected a request, or failed to complete it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServiceError {
    #[error("{0}; nothing was changed, try again later")]
    Busy(OverloadReason),
    #[error("the response was not complete within the deadline")]
    DeadlinePassed,
    #[error("this node failed: {0}")]
    Internal(String),
    #[error(
        "this request requires the setup secret (--setup-secret-file) as its token until authentication is enabled"
    )]
    SetupSecretRequired,
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Member(#[from] MemberError),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Denied(#[from] Denial),
    #[error(transparent)]
    Jwt(#[from] JwtRejection),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Read(#[from] ReadError),
}

impl From<OverloadReason> for ServiceError {
    fn from(reason: OverloadReason) -> Self {
        Self::Busy(reason)
    }
}

/// The service of one node, shared by all its front ends.
pub(crate) struct Service {
    node: Node,
    limits: Limits,
    admission: Admission,
    passwords: access::Passwords,
    sessions: sessions::Sessions,
    auditor: OnceLock<Arc<audit::Auditor>>,
    jwts: OnceLock<JwtKeys>,
    /// Limits the log lines about rejected JWTs.
    jwt_log_throttle: EventThrottle,
    slow_requests: request_timer::SlowRequestLog,
    setup: OnceLock<SetupSecret>,
    /// The node's settings, without secrets.
    settings: OnceLock<settings::SettingValues>,
    /// The rate limiter, if a rate limit is set.
    rates: OnceLock<KeyedRateLimiter<Client>>,
}

impl Service {
    pub(crate) fn new(node: Node, limits: Limits) -> Self {
        let admission = Admission::new(&limits);
        Self {
            node,
            limits,
            admission,
            passwords: access::Passwords::default(),
            sessions: sessions::Sessions::default(),
            auditor: OnceLock::new(),
            jwts: OnceLock::new(),
            jwt_log_throttle: EventThrottle::default(),
            slow_requests: request_timer::SlowRequestLog::default(),
            setup: OnceLock::new(),
            settings: OnceLock::new(),
            rates: OnceLock::new(),
        }
    }

    /// Also authenticates users by JWTs signed with these keys.
    pub(crate) fn set_jwt_keys(&self, keys: JwtKeys) {
        let _ = self.jwts.set(keys);
    }

    /// Private, so that no front end can bypass authorization.
    const fn node(&self) -> &Node {
        &self.node
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.admission
    }

    /// The deadline of a request that starts now, with the caller's timeout or the default.
    pub(crate) fn deadline(&self, timeout: Option<Duration>) -> Instant {
        clock::now() + timeout.unwrap_or(self.limits.default_timeout).min(TIMEOUT_MAX)
    }

    /// Proposes a transaction. Also waits until it is archived off-site, if the caller or an off-site rule requires
    /// that. A read-only transaction is served as a linearizable read.
    pub(crate) async fn write(&self, request: Request<Write>) -> Result<TxnReply, ServiceError> {
        let Request { caller, deadline, operation } = request;
        let Write { txn, bytes, offsite, idempotency_key, keeps_level } = operation;
        if let Some(trail) = &caller.trail {
            txn.for_each_access(&mut |right, keys| trail.note(&[right], keys));
        }
        let idempotency_key =
            idempotency_key.map(|id| RequestId { key: self.scoped_idempotency_key(&caller, &id.key), ..id });
        if keeps_level && (idempotency_key.is_some() || txn.is_extended() || txn.uses_lease()) {
            self.node.require_level(Level::OUTCOMES.max(Level::WIDE_TXNS))?;
        }
        if txn.grants_large_lease_id() {
            // A member of an earlier release could neither renew nor revoke such a lease.
            self.node.require_level(Level::CHECKED_APPLY)?;
        }
        let offsite = offsite || self.node.must_be_offsite(&txn);
        if offsite {
            self.node.can_be_offsite()?;
        }
        let (txn, idempotency_key, past_reads) = match self.reads_past_ranges_first(&txn, idempotency_key.is_some()) {
            true => Box::pin(self.read_past_ranges(&caller, txn, idempotency_key, deadline)).await?,
            false => (txn, idempotency_key, None),
        };
        if txn.repeats_history_reads() {
            Box::pin(self.check_history_reads(&caller, &txn, deadline)).await?;
        }
        // The response to a request with an idempotency key is stored, which is a write.
        if idempotency_key.is_none() && txn.is_read_only() {
            return Box::pin(self.read_txn(&caller, txn, deadline)).await;
        }
        stages::enter(Stage::Queue);
        let backlog = || self.node.apply_backlog_percent();
        let write_permit = match caller.queues_writes {
            true => self.admission.writes.begin_by(bytes, backlog, deadline).await?,
            false => self.admission.writes.begin_queued(bytes, backlog, deadline).await?,
        };
        let outcome = self.node.write(txn, caller.principal, idempotency_key, deadline).await;
        // The latency of a write that found no leader says nothing about write capacity, so it is not sampled.
        if matches!(outcome, Ok(_) | Err(WriteError::Rejected(_) | WriteError::OutcomeUnknown(_))) {
            write_permit.end();
        }
        if matches!(outcome, Ok(_) | Err(WriteError::Rejected(_))) {
            stages::enter(Stage::Respond);
        }
        let reply = read_only::with_past_reads(outcome, past_reads)?;
        if offsite {
            stages::enter(Stage::Offsite);
            Box::pin(self.node.await_offsite(&reply, deadline)).await?;
        }
        Ok(reply)
    }

    /// An idempotency key qualified with the user, so that the keys of two users never collide. A client cannot forge
    /// it, because a header cannot contain a line feed.
    pub(crate) fn scoped_idempotency_key(&self, caller: &Caller, idempotency_key: &str) -> String {
        match caller.user() {
            Some(user) => format!("{idempotency_key}\n{user}"),
            None => idempotency_key.to_owned(),
        }
    }

    /// Returns a view at the requested consistency level. The caller needs one of the `wanted` permissions on all of
    /// the keys; with `None`, a valid credential is enough. The caller is authorized after the view is taken, so every
    /// revocation that the view includes is enforced.
    pub(crate) async fn read(
        &self,
        request: Request<Freshness>,
        wanted: Option<(&[Permission], KeySpan<'_>)>,
    ) -> Result<ReadView, ServiceError> {
        stages::enter(Stage::ReadBarrier);
        let read = self.node.read(request.operation.options(request.deadline)).await.map_err(ServiceError::Read)?;
        match request.operation {
            Freshness { consistency: Consistency::Linearizable, .. } => {}
            Freshness { local_only: true, .. } => self.node.check_permissions_current()?,
            Freshness { .. } => self.node.confirm_permissions(request.deadline).await?,
        }
        stages::enter(Stage::Read);
        match wanted {
            Some((permissions, keys)) => self.check(&request.caller, permissions, keys)?,
            None => self.check_known(&request.caller)?,
        }
        Ok(read)
    }

    /// Runs a disk read on a blocking thread, within the limit on scans and the deadline.
    pub(crate) async fn scan<T, E>(
        &self,
        deadline: Option<Instant>,
        read: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<ServiceError> + Send + 'static,
    {
        let scanning = async {
            let permit = self.admission.scan().await.map_err(ServiceError::from)?;
            // A request keeps its permit until it has taken the result, so that results do not pile up. A stream, which
            // has no deadline, releases it at once, because its client may pause it.
            let reading = host::spawn_blocking(move || (read(), deadline.map(|_| permit)));
            reading.await.map_err(|error| ServiceError::Internal(error.to_string()))?.0
        };
        match deadline {
            Some(deadline) => {
                tokio::time::timeout_at(deadline, scanning).await.map_err(|_| ServiceError::DeadlinePassed)?
            }
            None => scanning.await,
        }
    }
}
