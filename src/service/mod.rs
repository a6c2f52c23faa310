//! All policy between the API front ends and the node: authentication, permissions, limits and audit, for every
//! protocol.
//!
//! A front end has each request admitted ([`Admitter::admit`]), turns it into a typed [`Request`], and encodes the
//! typed result. It never sees the node, so two protocols cannot differ in what they allow. Every operation authorizes
//! its caller itself, after the whole request was read. Every request ends in [`Service::finish`].
//!
//! [`Service`] only connects the parts, one for each area. They share a `context`, and none of them refers to
//! `Service`.
//!
//! Work in progress is bounded in number, in bytes and in time; a request over a limit is refused soon and changes
//! nothing.

mod access;
mod admission;
mod admit;
mod audit;
mod audit_trail;
mod backups;
mod caller;
mod client_memory;
mod config;
mod context;
mod credentials;
mod error;
mod etcd_config;
mod jwt;
mod keys;
mod leases;
mod locks;
mod maintenance;
mod members;
mod monitoring;
mod overload;
mod protected_mode;
mod quotas;
mod request;
mod request_end;
mod request_timer;
mod response_memory;
mod setup;
mod stream_access;
mod syncs;
mod users;
mod watch;
mod write_limit;

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

pub(crate) use crate::rate_limit::EventThrottle;
pub(crate) use access::{NewToken, is_supported_bcrypt};
pub(crate) use admission::{Admission, polling_ahead};
pub(crate) use admit::RequestKind;
pub(crate) use audit::search::{AuditPage, AuditSearch, WriterSearch};
pub(crate) use backups::{SnapshotExport, SnapshotOptions};
pub(crate) use caller::Caller;
pub(crate) use client_memory::ClientMemory;
pub use config::{ApiConfig, InvalidConfig};
pub(crate) use config::{TIMEOUT_MAX, TXN_BODY_BYTES_MAX};
pub(crate) use credentials::Credentials;
pub(crate) use error::ServiceError;
pub use etcd_config::EtcdConfig;
pub(crate) use jwt::JwtRejection;
pub use jwt::{JwtKeys, JwtSettings};
pub(crate) use keys::changes_keys;
pub(crate) use keys::queries::Access;
pub(crate) use keys::undo::{UndoRequest, UndoResult, UndoTarget};
pub(crate) use leases::{LEASE_KEYS_EXAMINED_MAX, ListedLease, new_lease_id};

pub(crate) use locks::listing::{ListLocks, ListedClaim, ListedLock};
pub(crate) use locks::{Claim, HeldLock, LockError, Observer};
pub(crate) use members::{ListedMember, PromoteError};
pub(crate) use monitoring::SettingValues;
pub(crate) use overload::{OverloadReason, Permit};
pub(crate) use protected_mode::{ProtectedMode, Sender, Untrusted};
pub(crate) use quotas::SetQuota;
pub(crate) use request::{Freshness, Outcome, Request, Write};
pub(crate) use request_end::OpenRequest;
pub(crate) use request_timer::{SLOW_REQUEST_DEFAULT, TimedRequest, TraceParent};
pub(crate) use response_memory::{ResponseBudget, is_counted};
pub use setup::SetupSecret;
pub(crate) use syncs::{DeclareSync, SyncAction, SyncStatus};
pub(crate) use users::{AccessPatch, CreateToken, EnableAuth, NewPassword, Permissions, SetUser, SignIn};
pub(crate) use watch::stream::{CreateError, EndReason, NewWatch, StreamUpdate, WatchStream};
pub(crate) use watch::{Watch, WatchStatus, WatchUpdate, Watcher};

use self::access::Authenticator;
use self::admit::Admitter;
use self::audit::AuditService;
use self::backups::BackupService;
use self::context::Context;
use self::keys::KeyService;
use self::leases::LeaseService;
use self::locks::LockService;
use self::maintenance::MaintenanceService;
use self::members::MemberService;
use self::monitoring::MonitoringService;
use self::overload::RequestMetrics;
use self::quotas::QuotaService;
use self::request_timer::RequestTimer;
use self::syncs::SyncService;
use self::users::UserService;
use self::watch::WatchService;
use crate::audit::AuditLog;
use crate::clock::Instant;
use crate::node::{Node, ReadView};
use crate::state::{Grant, KeySpan, Permission};
use crate::types::Revision;

/// The settings and optional features of a service.
#[derive(Default)]
pub(crate) struct ServiceOptions {
    pub(crate) config: ApiConfig,
    /// The audit log, and the access to keys that is recorded in it.
    pub(crate) audit: Option<(AuditLog, Vec<Grant>)>,
    pub(crate) jwt: Option<JwtKeys>,
    pub(crate) setup_secret: Option<SetupSecret>,
    pub(crate) protected_mode: ProtectedMode,
    pub(crate) client_rate_max: Option<u32>,
    /// The memory for connections, watches and leases, in bytes; `None` for the default.
    pub(crate) client_memory_bytes: Option<usize>,
    pub(crate) slow_request_threshold: Option<Duration>,
    pub(crate) settings: SettingValues,
    pub(crate) etcd: EtcdConfig,
    pub(crate) shutdown: CancellationToken,
}

/// The service of one node, shared by all its front ends. Each part owns its state, and holds only the parts that it
/// needs.
pub(crate) struct Service {
    /// Private, so that no front end can reach the node and bypass authorization.
    context: Arc<Context>,
    timer: RequestTimer,
    pub(crate) config: ApiConfig,
    /// Cancelled once the node stops. It ends watches and other endless responses.
    pub(crate) shutdown: CancellationToken,
    pub(crate) metrics: RequestMetrics,
    pub(crate) admitter: Admitter,
    pub(crate) audit: AuditService,
    pub(crate) keys: Arc<KeyService>,
    pub(crate) watches: Arc<WatchService>,
    pub(crate) leases: LeaseService,
    pub(crate) locks: LockService,
    pub(crate) users: UserService,
    pub(crate) monitoring: Arc<MonitoringService>,
    pub(crate) members: MemberService,
    pub(crate) maintenance: MaintenanceService,
    pub(crate) quotas: QuotaService,
    pub(crate) backups: BackupService,
    pub(crate) syncs: SyncService,
}

impl Service {
    pub(crate) fn new(node: Node, options: ServiceOptions) -> Self {
        let mut limits = options.config.clone();
        if options.etcd.request_bytes_max.is_some() {
            // Otherwise the largest request would always be refused as overload.
            limits.in_flight_bytes_max = limits.in_flight_bytes_max.max(2 * options.etcd.message_bytes_limit());
        }
        let client_memory_bytes = options.client_memory_bytes.unwrap_or(client_memory::BYTES_DEFAULT);
        let context = Arc::new(Context::new(node, &limits, client_memory_bytes, options.etcd, options.setup_secret));
        let authenticator = Arc::new(Authenticator::new(context.clone(), options.jwt));
        let keys = Arc::new(KeyService::new(context.clone(), limits.scans_max));
        let watches = Arc::new(WatchService { context: context.clone() });
        let monitoring = Arc::new(MonitoringService::new(context.clone(), options.settings));
        let protected_mode = options.protected_mode;
        Self {
            timer: RequestTimer::new(context.clone(), options.slow_request_threshold),
            config: options.config,
            shutdown: options.shutdown,
            metrics: RequestMetrics::new(),
            admitter: Admitter::new(context.clone(), authenticator.clone(), protected_mode, options.client_rate_max),
            audit: AuditService::new(context.clone(), options.audit),
            leases: LeaseService { context: context.clone(), keys: keys.clone() },
            locks: LockService { context: context.clone(), keys: keys.clone(), watches: watches.clone() },
            users: UserService::new(context.clone(), authenticator),
            members: MemberService { context: context.clone(), monitoring: monitoring.clone() },
            maintenance: MaintenanceService { context: context.clone() },
            quotas: QuotaService { context: context.clone() },
            backups: BackupService { context: context.clone() },
            syncs: SyncService { context: context.clone() },
            keys,
            watches,
            monitoring,
            context,
        }
    }

    pub(crate) fn etcd_config(&self) -> EtcdConfig {
        self.context.etcd
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.context.admission
    }

    pub(crate) fn client_memory(&self) -> &ClientMemory {
        &self.context.client_memory
    }

    /// The newest revision applied here. Every response carries it.
    pub(crate) fn revision(&self) -> Revision {
        self.context.node.revision()
    }

    /// See [`Context::deadline`].
    pub(crate) fn deadline(&self, timeout: Option<Duration>) -> Instant {
        self.context.deadline(timeout)
    }

    /// See [`Context::read`]. Not `async`, so that the future does not hold the request twice.
    pub(crate) fn read(
        &self,
        request: Request<Freshness>,
        wanted: Option<(&[Permission], KeySpan<'_>)>,
    ) -> impl Future<Output = Result<ReadView, ServiceError>> {
        self.context.read(request, wanted)
    }

    /// See [`Context::scan`].
    pub(crate) fn scan<T, E>(
        &self,
        deadline: Option<Instant>,
        read: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> impl Future<Output = Result<T, E>>
    where
        T: Send + 'static,
        E: From<ServiceError> + Send + 'static,
    {
        self.context.scan(deadline, read)
    }
}
