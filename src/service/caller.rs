//! [`Caller`]: the sender of a request, as every operation receives it.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Credentials;
use super::audit_trail::{AuditTrail, ClaimedCaller};
use crate::clock::{self, Instant};
use crate::node::Node;
use crate::state::{Credential, Denial, Principal, Users};
use crate::types::WallTime;

/// Marks a session token as in use while it exists, and records when the use ended.
#[derive(Debug, Clone)]
pub(super) struct SessionUse(pub(super) Arc<Mutex<Instant>>);

impl Drop for SessionUse {
    fn drop(&mut self) {
        *self.0.lock() = clock::now();
    }
}

/// The sender of a request.
#[derive(Debug, Clone, Default)]
pub(crate) struct Caller {
    /// The user, with the credential that authenticated the user.
    pub(crate) principal: Principal,
    /// The address that the request came from.
    client: Option<IpAddr>,
    /// Collects what the audit log may have to record.
    pub(super) trail: Option<Arc<AuditTrail>>,
    /// Whether its client retries a request that was rejected under overload. Those of etcd's API do not, so they wait.
    pub(super) retries: bool,
    /// Keeps the caller's session token from expiring while the request or its stream is open.
    pub(super) session: Option<SessionUse>,
    /// Whether a verified certificate is enough, even if its user does not exist. It gives no permission.
    pub(super) needs_no_account: bool,
    /// Whether protected mode keeps it from the data while authentication is disabled.
    pub(super) is_untrusted: bool,
}

impl Caller {
    /// The node itself, acting for a caller that was authorized.
    pub(super) const SYSTEM: Self = Self {
        principal: Principal::System,
        client: None,
        trail: None,
        retries: true,
        session: None,
        needs_no_account: false,
        is_untrusted: false,
    };

    /// A caller that is not authenticated yet.
    pub(crate) fn new(client: Option<IpAddr>, trail: Option<Arc<AuditTrail>>) -> Self {
        Self { principal: Principal::Anonymous, client, trail, ..Self::SYSTEM }
    }

    /// When the caller's credential expires, if it does.
    pub(crate) fn expires(&self, users: &Users) -> Option<WallTime> {
        users.expiry(&self.principal)
    }

    /// The address that the request came from, if it is known.
    pub(super) const fn client(&self) -> Option<IpAddr> {
        self.client
    }

    /// The id of the caller's token, if this cluster issued it.
    pub(super) fn token(&self) -> Option<&str> {
        if let Credential::Token { id } = self.principal.credential()? { Some(id) } else { None }
    }

    /// The name of the user; `None` for an anonymous caller.
    pub(crate) fn user(&self) -> Option<&str> {
        self.principal.user()
    }

    /// Refuses an anonymous caller, a deleted user, a revoked or expired token, and a password that was changed since.
    pub(super) fn check(&self, users: &Users) -> Result<(), Denial> {
        if self.needs_no_account && self.principal.certificate_user().is_some() {
            return Ok(());
        }
        match users.auth_enabled() {
            true => users.check_credential(&self.principal, clock::wall()),
            // A user's open stream would otherwise gain all permissions when authentication is disabled.
            false if self.is_untrusted && self.user().is_some() => Err(Denial::NotSignedIn),
            false => Ok(()),
        }
    }

    /// An idempotency key qualified with the user, so that the keys of two users never collide. A client cannot forge
    /// it, because a header cannot contain a line feed.
    pub(super) fn scoped_idempotency_key(&self, idempotency_key: &str) -> String {
        match self.user() {
            Some(user) => format!("{idempotency_key}\n{user}"),
            None => idempotency_key.to_owned(),
        }
    }

    /// Notes the user that unverified credentials name.
    pub(super) fn note_claimed_user(&self, node: &Node, credentials: &Credentials) {
        if let Some(trail) = &self.trail {
            trail.seen.lock().caller = ClaimedCaller::of(credentials, &node.users());
        }
    }

    /// Notes the authenticated user.
    pub(super) fn note_user(&self) {
        if let (Some(trail), Some(user)) = (&self.trail, self.user()) {
            let token = self.token().map(str::to_owned);
            trail.seen.lock().caller = ClaimedCaller { user: Some(user.to_owned()), token };
        }
    }
}
