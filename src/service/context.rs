//! What every part of the service depends on: the node, admission control, and the authorization checks.
//!
//! The context refers to no part, so a part can reach only the parts that it was given. Front ends never see it.
//!
//! Each operation authorizes its caller when it is called, which is after the whole request was read. An admin change
//! is authorized on state that includes every acknowledged change of permissions, and its command carries the caller.
//!
//! A read of a few keys runs on the serving thread. It is repeated on a blocking thread if it would wait for the disk
//! or for a checkpoint.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use super::{
    Admission, ApiConfig, Caller, ClientMemory, Credentials, EtcdConfig, Freshness, Request, ServiceError, SetupSecret,
    TIMEOUT_MAX,
};
use crate::clock::{self, Instant};
use crate::host::{self, page_cache};
use crate::node::{Consistency, MemberError, Node, ReadView};
use crate::state::{Credential, KeySpan, Permission};
use crate::telemetry::stages::{self, Stage};

/// The longest wait for this node to apply a write that it has acknowledged.
const ACKNOWLEDGED_WAIT: Duration = Duration::from_secs(1);

/// The shared dependencies of the service's parts.
pub(super) struct Context {
    pub(super) node: Node,
    pub(super) admission: Admission,
    pub(super) client_memory: ClientMemory,
    pub(super) point_reads: PointReads,
    pub(super) etcd: EtcdConfig,
    default_timeout: Duration,
    /// Admin requests require it while authentication is disabled.
    setup: Option<SetupSecret>,
}

impl Context {
    pub(super) fn new(
        node: Node,
        limits: &ApiConfig,
        client_memory_bytes: usize,
        etcd: EtcdConfig,
        setup: Option<SetupSecret>,
    ) -> Self {
        let leases = node.clone();
        Self {
            client_memory: ClientMemory::new(client_memory_bytes, move || leases.lease_count()),
            node,
            admission: Admission::new(limits),
            point_reads: PointReads::new(),
            etcd,
            default_timeout: limits.default_timeout,
            setup,
        }
    }

    /// The deadline of a request that starts now, with the caller's timeout or the default.
    pub(super) fn deadline(&self, timeout: Option<Duration>) -> Instant {
        clock::now() + timeout.unwrap_or(self.default_timeout).min(TIMEOUT_MAX)
    }

    /// Returns a view at the requested consistency level. The caller needs one of the `wanted` permissions on all of
    /// the keys; with `None`, a valid credential is enough. The caller is authorized after the view is taken, so every
    /// revocation that the view includes is enforced.
    pub(super) async fn read(
        &self,
        request: Request<Freshness>,
        wanted: Option<(&[Permission], KeySpan<'_>)>,
    ) -> Result<ReadView, ServiceError> {
        stages::enter(Stage::ReadBarrier);
        let read = self.node.read(request.operation.options(request.deadline)).await.map_err(ServiceError::Read)?;
        match request.operation {
            Freshness { consistency: Consistency::Linearizable, .. } => {}
            Freshness { consistency: Consistency::Stale, .. } if self.accepts_stale_permissions() => {}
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

    /// Whether stale reads and snapshots need no confirmed permissions. A node that has no users to check must still
    /// find out whether authentication has been enabled.
    pub(super) fn accepts_stale_permissions(&self) -> bool {
        self.etcd.stale_permissions
            && self.node.auth().has_member_state()
            && self.node.applied_users().is_ok_and(|users| users.auth_enabled())
    }

    /// Waits briefly until this node has applied the writes that it has acknowledged. A follower can lag behind them.
    pub(super) async fn await_acknowledged_writes(&self) {
        let acknowledged = self.node.acknowledged_revision();
        if acknowledged > self.node.revision() && self.node.leader().is_some() {
            let freshness =
                Freshness { consistency: Consistency::Stale, min_revision: Some(acknowledged), ..Freshness::default() };
            // A node that still lags serves its own revision.
            let _ = Box::pin(self.node.read(freshness.options(clock::now() + ACKNOWLEDGED_WAIT))).await;
        }
    }

    /// Runs a disk read on a blocking thread, within the limit on scans and the deadline.
    pub(super) async fn scan<T, E>(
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

    /// Refuses unless the caller has one of these permissions on all of these keys, in the state applied here now.
    pub(super) fn check(
        &self,
        caller: &Caller,
        permissions: &[Permission],
        keys: KeySpan<'_>,
    ) -> Result<(), ServiceError> {
        if let Some(trail) = &caller.trail {
            trail.note(permissions, keys);
        }
        let users = self.node.applied_users()?;
        caller.check(&users)?;
        Ok(users.check_any(&caller.principal, permissions, keys)?)
    }

    /// Refuses unless the caller's credential is valid now, or authentication is disabled.
    pub(super) fn check_known(&self, caller: &Caller) -> Result<(), ServiceError> {
        Ok(caller.check(&self.node.applied_users()?)?)
    }

    /// Refuses unless the caller is an administrator now, or was admitted while authentication was disabled and it
    /// still is.
    pub(super) fn check_admin(&self, caller: &Caller) -> Result<(), ServiceError> {
        if let Some(trail) = &caller.trail {
            trail.note(&[Permission::Admin], KeySpan::ALL);
        }
        Ok(self.node.applied_users()?.check_admin(&caller.principal, clock::wall())?)
    }

    /// Enforces `--require-auth` for an admin or monitoring request that would write, or return a hash of the keys.
    pub(super) fn check_serves_keys(&self) -> Result<(), ServiceError> {
        if self.node.awaits_auth() { Err(ServiceError::AuthRequired) } else { Ok(()) }
    }

    /// Authorizes an admin change, just before it is proposed. Returns the node handle whose commands carry the caller.
    pub(super) async fn authorize_change(&self, caller: &Caller, deadline: Instant) -> Result<Node, ServiceError> {
        self.node.catch_up_before_change(deadline).await?;
        self.check_admin(caller)?;
        self.check_setup_secret(caller)?;
        Ok(self.node.on_behalf_of(caller.principal.clone()))
    }

    /// Authorizes an admin request that this node answers by itself, on permissions of bounded age.
    pub(super) async fn authorize_admin_read(&self, caller: &Caller, deadline: Instant) -> Result<(), ServiceError> {
        self.node.confirm_permissions(deadline).await?;
        self.check_admin(caller)
    }

    /// As [`Self::authorize_admin_read`], for a request that needs the setup secret too.
    pub(super) async fn authorize_export(&self, caller: &Caller, deadline: Instant) -> Result<(), ServiceError> {
        self.authorize_admin_read(caller, deadline).await?;
        self.check_setup_secret(caller)
    }

    /// Whether the credentials are the setup secret.
    pub(super) fn is_setup_secret(&self, credentials: &Credentials) -> bool {
        self.setup
            .as_ref()
            .is_some_and(|secret| matches!(credentials, Credentials::Token(text) if secret.matches(text)))
    }

    /// Refuses a bootstrap without the setup secret. A node that has none refuses everyone.
    pub(super) fn check_may_bootstrap(&self, caller: &Caller) -> Result<(), ServiceError> {
        if self.setup.is_none() {
            let why = "this node has no setup secret, so it only joins an existing cluster; nothing was changed. For a \
                       new cluster, start all nodes with --setup-secret-file";
            return Err(MemberError::Conflict(why.to_owned()).into());
        }
        match caller.principal.credential() {
            Some(Credential::SetupSecret) => Ok(()),
            _ => Err(ServiceError::SetupSecretRequired),
        }
    }

    /// Refuses an admin request without the setup secret, if there is one and authentication is disabled.
    pub(super) fn check_setup_secret(&self, caller: &Caller) -> Result<(), ServiceError> {
        let is_required = self.setup.is_some() && !self.node.applied_users()?.auth_enabled();
        if is_required && !matches!(caller.principal.credential(), Some(Credential::SetupSecret)) {
            return Err(ServiceError::SetupSecretRequired);
        }
        Ok(())
    }
}

/// The most reads on blocking threads. Each may hold a value that no response budget counts yet.
const COLD_READS_MAX: usize = 16;

/// Runs point reads. They have their own permits, so that they do not wait for long scans.
pub(super) struct PointReads(Arc<Semaphore>);

impl PointReads {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(COLD_READS_MAX)))
    }

    /// Runs `read` once if it need not wait, and otherwise twice.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        deadline: Instant,
        read: impl Fn() -> Result<T, ServiceError> + Send + 'static,
    ) -> Result<T, ServiceError> {
        if let Some(result) = page_cache::without_waiting(&read) {
            return result;
        }
        let reading = async {
            // The limit on requests in flight bounds this queue.
            let permit = Arc::clone(&self.0).acquire_owned().await;
            let done = host::blocking(move || (read(), permit)).await;
            done.map_err(|error| ServiceError::Internal(error.to_string()))?.0
        };
        Box::pin(tokio::time::timeout_at(deadline, reading)).await.map_err(|_| ServiceError::DeadlinePassed)?
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::time::Duration;

    use futures::future::try_join_all;
    use futures::{FutureExt as _, poll};

    use super::*;
    use crate::clock;

    #[tokio::test]
    async fn cold_reads_wait_in_parallel_up_to_the_limit_and_do_not_delay_cached_reads() {
        let reads = PointReads::new();
        let deadline = clock::now() + Duration::from_mins(10);
        let disk = Arc::new(Barrier::new(COLD_READS_MAX + 1));
        let cold = |deadline| {
            let disk = Arc::clone(&disk);
            reads.run(deadline, move || Ok(page_cache::check_may_wait().map(|()| disk.wait()).is_ok()))
        };
        let mut waiting = try_join_all((0..COLD_READS_MAX).map(|_| cold(deadline)));
        assert!(poll!(&mut waiting).is_pending());
        let cached = reads.run(deadline, || Ok(7)).now_or_never();
        let over_limit = cold(clock::now()).await;
        disk.wait();
        assert!(matches!((cached, over_limit), (Some(Ok(7)), Err(ServiceError::DeadlinePassed))));
        assert_eq!(waiting.await.unwrap(), [true; COLD_READS_MAX]);
    }
}
