//! Admission of a request by its head: in-flight limit, authentication, setup secret, protected mode, admin check,
//! format level and rate limit, in this order.
//!
//! This refuses early, before a body is read. It grants nothing: the body may take long, so each operation authorizes
//! its caller again. While the node does not know whether authentication is enabled, only probes and monitoring
//! requests are admitted, and a bootstrap with the setup secret.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::access::Authenticator;
use super::context::Context;
use super::{Caller, Credentials, Freshness, OverloadReason, Permit, ProtectedMode, Sender, ServiceError, Untrusted};
use crate::clock::{self, Instant};
use crate::rate_limit::{KeyedRateLimiter, client_network};
use crate::state::{Level, Principal};

/// How long an admin request waits for this node to catch up before its head is checked.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);

/// What a request is, as far as admission depends on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestKind {
    /// Health, readiness and the API description. Open to all.
    Probe,
    /// Exchanges a password for a token. Open to all; the credentials are in the operation.
    SignIn,
    /// Status, cluster, alarms and metrics. For every user, without what the user may not read.
    Monitoring,
    /// Keys, watches, leases and locks.
    Data,
    /// Reads whether authentication is enabled, and who the caller is.
    AuthStatus,
    /// Reads the caller's own roles or tokens.
    AccountRead,
    /// Creates or revokes a token.
    TokenChange,
    /// Reads users, quotas, backup targets or syncs.
    AdminRead,
    /// Changes the cluster.
    AdminChange,
    /// Bootstraps a new cluster. A node that does not wait for that admits it like an admin change.
    Bootstrap,
    /// Downloads all data.
    Snapshot,
    /// Downloads the audit log.
    AuditLog,
}

impl RequestKind {
    /// Whether it counts against the in-flight and rate limits. Load must not shut out operators and health checks.
    pub(crate) const fn is_limited(self) -> bool {
        matches!(self, Self::SignIn | Self::Data | Self::Snapshot)
    }

    /// Whether the audit log always records it.
    pub(super) const fn is_audited(self) -> bool {
        self.requires_setup_secret() || matches!(self, Self::SignIn)
    }

    const fn requires_setup_secret(self) -> bool {
        matches!(self, Self::TokenChange | Self::AdminChange | Self::Bootstrap | Self::Snapshot | Self::AuditLog)
    }

    const fn requires_admin(self) -> bool {
        matches!(self, Self::AdminRead | Self::AdminChange | Self::Bootstrap | Self::Snapshot | Self::AuditLog)
    }
}

/// The subject of a rate limit: a user, or the address of an anonymous caller.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Client {
    User(String),
    Address(IpAddr),
}

/// Admits or rejects each request before its body is read.
pub(crate) struct Admitter {
    context: Arc<Context>,
    authenticator: Arc<Authenticator>,
    protected_mode: ProtectedMode,
    /// The rate limiter, if a rate limit is set.
    rates: Option<KeyedRateLimiter<Client>>,
}

impl Admitter {
    /// `rate_max` limits each client to this many requests per second, and to a burst of as many.
    pub(super) fn new(
        context: Arc<Context>,
        authenticator: Arc<Authenticator>,
        protected_mode: ProtectedMode,
        rate_max: Option<u32>,
    ) -> Self {
        let rates = rate_max.map(|rate| KeyedRateLimiter::new(Duration::from_secs(1) / rate.max(1), rate));
        Self { context, authenticator, protected_mode, rates }
    }

    /// Admits a request and authenticates `caller`. Returns the permit to hold while the request is in flight, if its
    /// kind is limited.
    pub(crate) async fn admit(
        &self,
        kind: RequestKind,
        caller: &mut Caller,
        credentials: Credentials,
        sender: Sender<'_>,
        deadline: Instant,
    ) -> Result<Option<Permit>, ServiceError> {
        caller.is_untrusted = !self.protected_mode.trusts(sender);
        let admission = &self.context.admission;
        let has_leader = || self.context.node.has_leader();
        let permit = match kind.is_limited().then(|| admission.request_unless_waiting(has_leader)).transpose() {
            Err(_) if !caller.retries => Box::pin(admission.await_request(deadline, has_leader)).await?,
            permit => permit?.flatten(),
        };
        match kind {
            RequestKind::Probe | RequestKind::SignIn => {}
            // Operators must be able to see why a node does not start. Such a node reports nothing about its data.
            RequestKind::Monitoring if self.context.node.auth().is_starting_or_removed() => {}
            RequestKind::Bootstrap if self.context.node.bootstrap_status().is_waiting => {
                if self.context.is_setup_secret(&credentials) {
                    caller.principal = Principal::setup();
                }
                self.context.check_may_bootstrap(caller)?;
            }
            _ => self.identify(kind, caller, credentials, sender, deadline).await?,
        }
        if !matches!(kind, RequestKind::Probe | RequestKind::Monitoring | RequestKind::Bootstrap) {
            self.context.node.await_level(deadline).await?;
        }
        if kind.is_limited() {
            self.check_rate_limit(caller)?;
        }
        Ok(permit)
    }

    /// As [`Self::admit`], for a client of etcd's API.
    pub(crate) async fn admit_etcd(
        &self,
        kind: RequestKind,
        caller: &mut Caller,
        credentials: Credentials,
        sender: Sender<'_>,
        deadline: Instant,
    ) -> Result<Option<Permit>, ServiceError> {
        // Monitors call etcd's `Status`, `MemberList` and `Alarm` with a certificate for which no user exists.
        caller.needs_no_account = kind == RequestKind::Monitoring && self.context.etcd.health_checks;
        caller.retries = false;
        let permit = self.admit(kind, caller, credentials, sender, deadline).await?;
        // etcd's `Status` and `MemberList` can't say that a node does not serve, so they fail as a read does.
        if kind != RequestKind::Probe && self.context.node.unavailable_reason().is_some() {
            Box::pin(self.context.node.read(Freshness::default().options(deadline))).await?;
        }
        if self.context.etcd.shared_leases {
            caller.principal = std::mem::take(&mut caller.principal).sharing_leases(Level::ETCD_AUTH);
        }
        Ok(permit)
    }

    async fn identify(
        &self,
        kind: RequestKind,
        caller: &mut Caller,
        credentials: Credentials,
        sender: Sender<'_>,
        deadline: Instant,
    ) -> Result<(), ServiceError> {
        if kind.requires_admin() && kind.is_audited() {
            // A lagging node may not know yet that authentication is enabled, or that the caller has become an
            // administrator.
            Box::pin(self.context.node.catch_up(deadline.min(clock::now() + CATCH_UP_TIME))).await;
        }
        if self.context.node.auth().auth_enabled(deadline).await? {
            self.authenticator.authenticate(caller, credentials, deadline).await?;
            return if kind.requires_admin() {
                self.context.check_admin(caller)
            } else {
                self.context.check_known(caller)
            };
        }
        if kind == RequestKind::Data && self.context.node.requires_auth() {
            return Err(ServiceError::AuthRequired);
        }
        if kind.requires_setup_secret() {
            if self.context.is_setup_secret(&credentials) {
                caller.principal = Principal::setup();
            }
            self.context.check_setup_secret(caller)?;
        }
        if caller.is_untrusted {
            self.check_protected_mode(kind, caller, &credentials, sender)?;
        }
        Ok(())
    }

    /// Refuses a caller that its connection does not vouch for, unless the request is open to all.
    fn check_protected_mode(
        &self,
        kind: RequestKind,
        caller: &mut Caller,
        credentials: &Credentials,
        sender: Sender<'_>,
    ) -> Result<(), ServiceError> {
        let node = &self.context.node;
        let (_, id, _) = node.ids_and_term();
        let refusal = Untrusted::of(sender, &node.member(id).client_url);
        match refusal.filter(|_| !self.context.is_setup_secret(credentials)) {
            None => caller.is_untrusted = false,
            // Scrapers need these, and so does an operator who is about to enable authentication.
            Some(Untrusted::Remote) if matches!(kind, RequestKind::Monitoring | RequestKind::AuthStatus) => {}
            Some(refusal) => return Err(refusal.into()),
        }
        Ok(())
    }

    /// Counts a request against the rate limit of its client.
    fn check_rate_limit(&self, caller: &Caller) -> Result<(), OverloadReason> {
        let Some(rates) = &self.rates else { return Ok(()) };
        let address = || caller.client().map(|client| Client::Address(client_network(client)));
        let client = caller.user().map(|user| Client::User(user.to_owned())).or_else(address);
        if client.is_none_or(|client| rates.take(client)) { Ok(()) } else { Err(OverloadReason::Rate) }
    }
}
