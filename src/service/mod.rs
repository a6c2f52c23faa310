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

/// Why the service did not give what was asked for.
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
    fn from(what: OverloadReason) -> Self {
        Self::Busy(what)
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
    /// How often each client may ask, if that is bounded.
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

    /// When a caller stops waiting, counted from now.
    pub(crate) fn deadline(&self, asked: Option<Duration>) -> Instant {
        clock::now() + asked.unwrap_or(self.limits.default_timeout).min(TIMEOUT_MAX)
    }

    /// Proposes a transaction, and waits until it is off-site where that was asked for or is the rule. One that only reads is
    /// served as a linearizable read.
    pub(crate) async fn write(&self, request: Request<Write>) -> Result<TxnReply, ServiceError> {
        let Request { caller, deadline, operation } = request;
        let Write { txn, bytes, offsite, name, keeps_level } = operation;
        if let Some(trail) = &caller.trail {
            txn.for_each_access(&mut |right, keys| trail.note(&[right], keys));
        }
        let name = name.map(|name| RequestId { key: self.scoped_idempotency_key(&caller, &name.key), ..name });
        if keeps_level && (name.is_some() || txn.is_extended() || txn.uses_lease()) {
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
        let (txn, name, past_reads) = match self.reads_past_ranges_first(&txn, name.is_some()) {
            true => Box::pin(self.read_past_ranges(&caller, txn, name, deadline)).await?,
            false => (txn, name, None),
        };
        if txn.repeats_history_reads() {
            Box::pin(self.check_history_reads(&caller, &txn, deadline)).await?;
        }
        // The response to a request with an idempotency key is stored, which is a write.
        if name.is_none() && txn.is_read_only() {
            return Box::pin(self.read_txn(&caller, txn, deadline)).await;
        }
        stages::enter(Stage::Queue);
        let backlog = || self.node.apply_backlog_percent();
        let work = match caller.queues_writes {
            true => self.admission.writes.begin_by(bytes, backlog, deadline).await?,
            false => self.admission.writes.begin_queued(bytes, backlog, deadline).await?,
        };
        let outcome = self.node.write(txn, caller.principal, name, deadline).await;
        // How long it takes to find no leader says nothing about how much can be written.
        if matches!(outcome, Ok(_) | Err(WriteError::Rejected(_) | WriteError::OutcomeUnknown(_))) {
            work.end();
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

    /// An idempotency key qualified with the caller, so that the keys of two users never collide. No header can hold the result.
    pub(crate) fn scoped_idempotency_key(&self, caller: &Caller, name: &str) -> String {
        match caller.user() {
            Some(user) => format!("{name}\n{user}"),
            None => name.to_owned(),
        }
    }

    /// A view as fresh as asked, for whoever may do one of these things with all of these keys; without keys, for everybody who is
    /// known. Looked at behind the view: what was taken back before is known by then.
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
            Some((rights, keys)) => self.check(&request.caller, rights, keys)?,
            None => self.check_known(&request.caller)?,
        }
        Ok(read)
    }

    /// Runs a read of the disk where it may block, in its turn and within the deadline.
    pub(crate) async fn scan<T, E>(
        &self,
        deadline: Option<Instant>,
        read: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<ServiceError> + Send + 'static,
    {
        let turn = async {
            let permit = self.admission.scan().await.map_err(ServiceError::from)?;
            // A request keeps its place until it has taken its result, so that results do not pile up. A stream may be paused.
            let reading = host::spawn_blocking(move || (read(), deadline.map(|_| permit)));
            reading.await.map_err(|error| ServiceError::Internal(error.to_string()))?.0
        };
        match deadline {
            Some(deadline) => {
                tokio::time::timeout_at(deadline, turn).await.map_err(|_| ServiceError::DeadlinePassed)?
            }
            None => turn.await,
        }
    }
}
