//! Authorization of a whole command: its credential, its operation, and what its rejection may disclose.
//!
//! From [`Level::CHECKED_APPLY`] on, `apply` runs these checks on the state at the command's log position. Older entries
//! were checked before they were proposed, and replay with their old outcomes. Permissions on keys are in `users` and
//! `permissions`.

use bytes::Bytes;

use super::caller::{Credential, Principal};
use super::permissions::{KeySpan, Permission, is_claim_at};
use super::txn_access::{ClaimRead, claim_lease_of};
use super::users::{LeaseLookup, UserChange, UserEdit, Users};
use crate::state::command::rejection::{Denial, MirrorRejection, Rejection, TxnAbort};
use crate::state::command::{Command, CompareOperator, CompareTarget, Txn, TxnOp};
use crate::state::internal::leases::{KEYS_AT_ONCE, LeaseState};
use crate::state::level::Level;
use crate::state::mvcc::schema::Applied;
use crate::state::mvcc::store::Store;
use crate::state::read::view::StateView;
use crate::storage::Error;
use crate::types::limits::TXN_KEYS_MAX;
use crate::types::{Key, KeyRange, LeaseId, Selector, UserName, WallTime};

/// The longest value that the `lock` permission may write. An election's campaign request is at most this long.
pub(in crate::state) const CLAIM_VALUE_BYTES_MAX: usize = 4 * 1024;

/// How many keys of a lease are examined to decide who may use it. Bounds the cost of a put and of a keep-alive.
const LEASE_SAMPLE_KEYS: usize = 16;

/// The same for a caller who shares leases and does not own this one, so that only its keys protect it.
const SHARED_LEASE_SAMPLE_KEYS: usize = 128;

/// The factor by which each further sample of a shared lease is larger.
const SAMPLE_GROWTH: usize = 20;

/// How many keys are examined before a shared lease is revoked. Only its owner may revoke a larger one.
pub(in crate::state) const SHARED_REVOKE_KEYS_MAX: usize = if cfg!(test) { 4 * KEYS_AT_ONCE } else { TXN_KEYS_MAX };

#[cfg(test)]
impl Command {
    /// The lowest format level whose `apply` runs all checks that this command needs.
    pub(crate) fn authorized_at(&self) -> Level {
        let Some(txn) = self.operation.txn() else { return Level::CHECKED_APPLY };
        if self.principal.user().is_some() && !txn.claim_reads().is_empty() {
            Level::OWN_CLAIMS
        } else {
            Level::CHECKED_APPLY
        }
    }
}

/// Authorizes the operation of one caller, by the rules of a format level that is at least [`Level::CHECKED_APPLY`].
pub(in crate::state) struct Authorizer<'a> {
    users: &'a Users,
    principal: &'a Principal,
    level: Level,
    now: WallTime,
    state: LeaseState<'a>,
}

impl Authorizer<'_> {
    /// Checks an admin request.
    pub(in crate::state) fn admin(&self) -> Result<(), TxnAbort> {
        Ok(self.users.check_admin(self.principal, self.now)?)
    }

    /// Checks an operation that no client can request, and that the log may have without a principal.
    pub(in crate::state) fn admin_or_anonymous(&self) -> Result<(), TxnAbort> {
        if *self.principal == Principal::Anonymous { Ok(()) } else { self.admin() }
    }

    pub(in crate::state) fn user_change(&self, change: &UserChange) -> Result<(), TxnAbort> {
        Ok(self.users.check_user_change(self.principal, change, self.now)?)
    }

    pub(in crate::state) fn txn(&self, txn: &Txn) -> Result<(), TxnAbort> {
        let Self { users, principal, level, now, ref state } = *self;
        if !users.auth_enabled() || *principal == Principal::System {
            return Ok(());
        }
        users.check_credential(principal, now)?;
        if level >= Level::OWN_CLAIMS {
            users.check_claim_reads(principal, txn, state)?;
        }
        users.check_txn(principal, txn, level, state)?;
        users.check_claims(principal, txn)?;
        users.check_lease_keys(principal, txn, level, state)
    }
}

impl Users {
    /// Checks that the caller's credential is valid at `now`. Always succeeds while authentication is disabled.
    ///
    /// # Errors
    /// [`Denial::NotSignedIn`].
    pub(crate) fn check_credential(&self, principal: &Principal, now: WallTime) -> Result<(), Denial> {
        if !self.auth_enabled() || self.is_authentic(principal, now) { Ok(()) } else { Err(Denial::NotSignedIn) }
    }

    /// Checks that the caller is authorized to make admin requests at `now`.
    ///
    /// A caller that was admitted as a user is checked even if authentication has been disabled since: that caller has
    /// not presented the setup secret.
    ///
    /// # Errors
    /// [`Denial::NotSignedIn`] and [`Denial::NotAllowed`].
    pub(crate) fn check_admin(&self, principal: &Principal, now: WallTime) -> Result<(), Denial> {
        if !self.restricts(principal) {
            return Ok(());
        }
        if !self.is_authentic(principal, now) {
            return Err(Denial::NotSignedIn);
        }
        self.check_roles(principal, &[Permission::Admin], KeySpan::ALL)
    }

    /// Whether admin requests of this caller depend on its permissions.
    fn restricts(&self, principal: &Principal) -> bool {
        match principal.credential() {
            None | Some(Credential::SetupSecret | Credential::Embedded) => {
                self.auth_enabled() && *principal != Principal::System
            }
            Some(_) => true,
        }
    }

    fn is_authentic(&self, principal: &Principal, now: WallTime) -> bool {
        let Some(name) = principal.user().filter(|name| !UserName::is_claim_mapping(name) && self.knows(principal))
        else {
            return *principal == Principal::System;
        };
        match principal.credential() {
            Some(Credential::Token { id }) => {
                self.token(id).is_some_and(|token| token.user == name && token.is_valid_at(now))
            }
            Some(presented @ Credential::Password { .. }) => {
                let hash = self.user(name).and_then(|user| user.password.as_deref());
                hash.is_some_and(|hash| Credential::password(hash) == *presented)
            }
            Some(Credential::Jwt { expires } | Credential::MappedJwt { expires, .. }) => now < *expires,
            Some(Credential::SetupSecret) => false,
            Some(Credential::Certificate | Credential::Embedded) | None => true,
        }
    }

    /// When the caller's credential expires, if it does.
    pub(crate) fn expiry(&self, principal: &Principal) -> Option<WallTime> {
        match principal.credential()? {
            Credential::Token { id } => self.token(id)?.expires,
            Credential::Jwt { expires } | Credential::MappedJwt { expires, .. } => Some(*expires),
            _ => None,
        }
    }

    /// Every user may manage their own tokens. All other changes are admin requests.
    fn check_user_change(&self, principal: &Principal, change: &UserChange, now: WallTime) -> Result<(), Denial> {
        let refusal = match self.check_admin(principal, now) {
            Ok(()) => return Ok(()),
            // `TurnOn` is harmless once authentication is enabled: it is a retry, or is rejected as a conflict.
            Err(_) if self.auth_enabled() && matches!(change, UserChange::TurnOn { .. }) => return Ok(()),
            Err(Denial::NotSignedIn) => return Err(Denial::NotSignedIn),
            Err(refusal) => refusal,
        };
        let is_own = |user: &str| principal.user() == Some(user);
        match change {
            UserChange::AddToken { token, .. } | UserChange::Edit(UserEdit::AddSession { token, .. }) => {
                let outlives = self.expiry(principal).is_some_and(|limit| token.expires.is_none_or(|at| at > limit));
                if is_own(&token.user) && !outlives { Ok(()) } else { Err(refusal) }
            }
            UserChange::RemoveToken { id } if self.token(id).is_some_and(|token| is_own(&token.user)) => Ok(()),
            // Another user's token is reported like one that does not exist.
            UserChange::RemoveToken { id } => Err(Denial::Unknown { kind: "token".to_owned(), name: id.clone() }),
            _ => Err(refusal),
        }
    }

    /// Checks that the caller is authorized to run a transaction.
    pub(super) fn check_txn(
        &self,
        principal: &Principal,
        txn: &Txn,
        level: Level,
        state: &impl LeaseLookup,
    ) -> Result<(), TxnAbort> {
        let denied = |denial: Denial| TxnAbort::from(Rejection::from(denial));
        if self.restricted_user(principal).map_err(denied)?.is_none() {
            return Ok(());
        }
        let use_lease =
            |lease| self.check_lease_owner(principal, lease, state.owner(lease)?.as_deref()).map_err(denied);
        txn.try_for_each_access(
            &mut |right, keys, claim_lease| match (self.check(principal, right, keys), claim_lease) {
                (Ok(()), _) => Ok(()),
                // The `lock` permission covers only real lock keys. `check_claim_reads` limits their reads further.
                (Err(denial), Some(claim_lease))
                    if is_claim_at(level, claim_lease, keys.start())
                        && state.lease_of(keys.start())?.is_none_or(|lease| lease == claim_lease) =>
                {
                    self.check(principal, Permission::Lock, keys).map_err(|_| denied(denial))?;
                    if right == Permission::Write { use_lease(claim_lease) } else { Ok(()) }
                }
                (Err(denial), _) => Err(denied(denial)),
            },
        )?;
        if principal.shares_leases() {
            // `check_lease_keys` decides.
            return Ok(());
        }
        let mut leases = Vec::new();
        txn.leases_used(&mut leases);
        leases.sort_unstable();
        leases.dedup();
        for (lease, is_ended) in leases.into_iter().filter(|(lease, _)| *lease != LeaseId::ZERO) {
            use_lease(lease)?;
            // A lease without an owner may hold other users' keys, which its revocation deletes.
            if is_ended && state.owner(lease)?.is_none() {
                let may_end = match state.keys(lease)? {
                    Some(keys) => keys.iter().all(|key| self.may_write_leased(principal, level, lease, key)),
                    None => self.check(principal, Permission::Write, KeySpan::ALL).is_ok(),
                };
                if !may_end {
                    return Err(denied(Denial::LeaseOfOther { lease }));
                }
            }
        }
        Ok(())
    }

    /// Whether the caller is authorized to delete a key of this lease.
    fn may_write_leased(&self, principal: &Principal, level: Level, lease: LeaseId, key: &[u8]) -> bool {
        let permission = if is_claim_at(level, lease, key) { Permission::Lock } else { Permission::Write };
        self.check(principal, permission, KeySpan::one(key)).is_ok()
    }

    /// Without the `read` permission, a caller may read only their own lock claims; see [`ClaimRead`]. The key is not
    /// looked up, so a denial does not reveal whether it exists.
    fn check_claim_reads(&self, principal: &Principal, txn: &Txn, state: &LeaseState<'_>) -> Result<(), TxnAbort> {
        for ClaimRead { key, lease, is_guard } in txn.claim_reads() {
            let Err(denial) = self.check(principal, Permission::Read, KeySpan::one(key)) else { continue };
            if !state.owner(lease)?.map_or(is_guard, |owner| principal.user() == Some(&owner)) {
                return Err(denial.into());
            }
        }
        Ok(())
    }

    /// Without the `write` permission, a caller may put only what a lock or an election needs: one lock key with a
    /// short value, guarded by a comparison of that key's create revision.
    fn check_claims(&self, principal: &Principal, txn: &Txn) -> Result<(), Denial> {
        let is_guarded = |key: &Key| {
            txn.compares.iter().any(|compare| {
                matches!(compare.target, CompareTarget::CreateRevision(_))
                    && compare.operator == CompareOperator::Equal
                    && compare.key == *key
            })
        };
        let mut has_claim = false;
        for (branch, may_claim) in [(&txn.success, true), (&txn.failure, false)] {
            each_put(branch, &mut |key, value| {
                if LeaseId::of_claim(key.as_ref()).is_none() {
                    return Ok(());
                }
                let Err(denial) = self.check(principal, Permission::Write, KeySpan::one(key.as_ref())) else {
                    return Ok(());
                };
                let is_first = !std::mem::replace(&mut has_claim, true);
                let is_claim = may_claim && is_first && value.len() <= CLAIM_VALUE_BYTES_MAX && is_guarded(key);
                if is_claim { Ok(()) } else { Err(denial) }
            })?;
        }
        Ok(())
    }

    /// Checks that the caller does not use a lease to delete or keep alive keys that the caller may not write.
    fn check_lease_keys(
        &self,
        principal: &Principal,
        txn: &Txn,
        level: Level,
        state: &LeaseState<'_>,
    ) -> Result<(), TxnAbort> {
        let mut leases = Vec::new();
        txn.leases_used(&mut leases);
        leases.retain(|(lease, _)| *lease != LeaseId::ZERO);
        if leases.is_empty() || self.check(principal, Permission::Write, KeySpan::ALL).is_ok() {
            return Ok(());
        }
        leases.sort_unstable();
        leases.dedup();
        let mut examined = 0;
        for (lease, is_revoked) in leases {
            if principal.shares_leases() {
                examined += self.check_shared_lease(principal, level, lease, is_revoked, state)?;
            } else if is_revoked {
                let keys = state.first_keys(lease, KEYS_AT_ONCE)?;
                examined += keys.len();
                if examined <= TXN_KEYS_MAX
                    && !keys.iter().all(|key| self.may_write_leased(principal, level, lease, key))
                {
                    return Err(foreign_keys(principal, lease).into());
                }
            } else if state.owner(lease)?.is_none() {
                // Otherwise any user could attach a key to the lease, then keep it alive and block its revocation.
                let sampled = self.check_writes_one_key(principal, level, lease, state)?;
                // Below that level, the number of operations bounds these reads.
                examined += if level >= Level::LARGE_TXNS { sampled } else { 0 };
            }
            if examined > TXN_KEYS_MAX {
                return Err(Rejection::TooManyKeys { limit: TXN_KEYS_MAX as u64 }.into());
            }
        }
        Ok(())
    }

    /// etcd's rule: the caller must be authorized to write every key of the lease. Returns how many were examined.
    fn check_shared_lease(
        &self,
        principal: &Principal,
        level: Level,
        lease: LeaseId,
        is_revoked: bool,
        state: &LeaseState<'_>,
    ) -> Result<usize, TxnAbort> {
        let owner = state.owner(lease)?;
        let is_own = owner.as_deref() == principal.user();
        let limit = match (is_revoked, is_own) {
            (true, true) => SHARED_REVOKE_KEYS_MAX,
            (true, false) => SHARED_REVOKE_KEYS_MAX + 1,
            (false, true) => LEASE_SAMPLE_KEYS,
            (false, false) => SHARED_LEASE_SAMPLE_KEYS,
        };
        // The `lock` permission must not release another user's lock.
        let may_write = |key: &Bytes| match is_own || owner.is_none() {
            true => self.may_write_leased(principal, level, lease, key),
            false => self.check(principal, Permission::Write, KeySpan::one(key)).is_ok(),
        };
        // Read in growing samples, so that a caller without the permission can't make every member read all keys.
        let mut sample = LEASE_SAMPLE_KEYS.min(limit);
        loop {
            let keys = state.first_keys(lease, sample)?;
            let deletes_unexamined_keys = is_revoked && keys.len() > SHARED_REVOKE_KEYS_MAX;
            if deletes_unexamined_keys || !keys.iter().all(may_write) {
                return Err(foreign_keys(principal, lease).into());
            }
            if keys.len() < sample || sample == limit {
                return Ok(keys.len());
            }
            sample = (sample * SAMPLE_GROWTH).min(limit);
        }
    }

    /// The caller must be authorized to write one of the keys of the lease, if it has any. Returns how many were read.
    fn check_writes_one_key(
        &self,
        principal: &Principal,
        level: Level,
        lease: LeaseId,
        state: &LeaseState<'_>,
    ) -> Result<usize, TxnAbort> {
        let keys = state.first_keys(lease, LEASE_SAMPLE_KEYS)?;
        if keys.is_empty() || keys.iter().any(|key| self.may_write_leased(principal, level, lease, key)) {
            return Ok(keys.len());
        }
        Err(foreign_keys(principal, lease).into())
    }

    /// Removes from the rejection of a transaction what the caller is not authorized to read. Its error code stays the
    /// same.
    pub(crate) fn redact(&self, principal: &Principal, rejection: Rejection) -> Rejection {
        let may_read = |keys: KeySpan<'_>| self.check(principal, Permission::Read, keys).is_ok();
        let may_read_prefix =
            |prefix: &Bytes| KeyRange::prefix(prefix.clone()).is_ok_and(|range| may_read((&range).into()));
        match rejection {
            Rejection::LeaseOfKey { lease, key } if !may_read(KeySpan::one(key.as_ref())) => Denial::Conflict(format!(
                "the lease {lease} belongs to the TTL of another key; grant a separate lease to attach several keys"
            ))
            .into(),
            // Hide the usage, which reveals other keys' sizes. The prefix is part of a key that the caller sent.
            Rejection::QuotaExceeded { prefix, limit_bytes, .. } if !may_read_prefix(&prefix) => {
                Rejection::QuotaExceeded { prefix, limit_bytes, used_bytes: 0, wanted_bytes: 0 }
            }
            Rejection::Mirror(MirrorRejection::ReadOnly { prefix, .. }) if !may_read_prefix(&prefix) => {
                MirrorRejection::ReadOnly { name: String::new(), prefix: Bytes::new() }.into()
            }
            other => other,
        }
    }
}

/// The denial for a lease with keys that the caller may not write. It omits the keys, which may be unreadable too.
fn foreign_keys(principal: &Principal, lease: LeaseId) -> Denial {
    let user = principal.user().unwrap_or_default().to_owned();
    Denial::NotAllowed { user, right: Permission::Write, what: format!("the keys attached to the lease {lease}") }
}

/// Visits the puts of a branch, including those of nested transactions, until one is refused.
fn each_put(branch: &[TxnOp], visit: &mut dyn FnMut(&Key, &Bytes) -> Result<(), Denial>) -> Result<(), Denial> {
    for op in branch {
        match op {
            TxnOp::Put { key, value, .. } | TxnOp::PutFor { key, value, .. } => visit(key, value)?,
            TxnOp::Txn(inner) => {
                each_put(&inner.success, visit)?;
                each_put(&inner.failure, visit)?;
            }
            // An update needs the `write` permission in any case.
            TxnOp::Update { .. }
            | TxnOp::Get { .. }
            | TxnOp::Query(_)
            | TxnOp::Delete { .. }
            | TxnOp::Take { .. }
            | TxnOp::Grant { .. }
            | TxnOp::Revoke { .. } => {}
        }
    }
    Ok(())
}

/// Authorizes a command that is about to be applied, by the rules of the cluster's format level.
pub(in crate::state) fn at_apply(store: &Store, applied: &Applied, command: &Command) -> Result<(), TxnAbort> {
    let state = LeaseState { store, revision: applied.revision, internal_revision: applied.internal.turn };
    let level = applied.level;
    let needed = Level::CHECKED_APPLY;
    if level < Level::ETCD_AUTH && command.principal.shares_leases() {
        return Err(Rejection::LevelTooLow { level, needed: Level::ETCD_AUTH }.into());
    }
    if level >= needed {
        if matches!(command.principal, Principal::User(_)) && applied.users.auth_enabled() {
            // Proposed before the raise, without its credential. The proposing node sends it again with the credential.
            return Err(Denial::NotSignedIn.into());
        }
        let Command { principal, operation, proposed_at, .. } = command;
        return operation.authorize(&Authorizer { users: &applied.users, principal, level, now: *proposed_at, state });
    }
    if command.principal.credential().is_some() {
        return Err(Rejection::LevelTooLow { level, needed }.into());
    }
    let Some(txn) = command.operation.txn() else { return Ok(()) };
    applied.users.check_txn(&command.principal, txn, level, &state)
}

impl StateView {
    fn lease_state(&self) -> LeaseState<'_> {
        LeaseState { store: &self.store, revision: self.revision(), internal_revision: self.internal_revision }
    }

    /// Runs the checks of the newest format level on a command before it is proposed.
    pub(crate) fn authorize(
        &self,
        users: &Users,
        command: &Command,
        now: WallTime,
    ) -> Result<Result<(), Rejection>, Error> {
        let Command { principal, operation, .. } = command;
        let state = self.lease_state();
        TxnAbort::split(operation.authorize(&Authorizer { users, principal, level: Level::NEWEST, now, state }))
    }

    /// Whether a get may return these keys to the caller: by the `read` permission, or as its own lock claim.
    pub(crate) fn may_get(&self, users: &Users, principal: &Principal, keys: &Selector) -> bool {
        let has = |permission| users.check(principal, permission, keys.into()).is_ok();
        let owner = || self.lease_state().owner(claim_lease_of(keys)?).ok()?;
        has(Permission::Read) || has(Permission::Lock) && owner().is_some_and(|owner| principal.user() == Some(&owner))
    }

    /// Checks that the caller may keep a lease alive, which extends the life of its keys.
    pub(crate) fn authorize_keep_alive(
        &self,
        users: &Users,
        principal: &Principal,
        lease: LeaseId,
    ) -> Result<Result<(), Rejection>, Error> {
        let state = self.lease_state();
        if let Err(denial) = users.check_lease(principal, lease, state.owner(lease)?.as_deref()) {
            return Ok(Err(denial.into()));
        }
        if users.check(principal, Permission::Write, KeySpan::ALL).is_ok() {
            return Ok(Ok(()));
        }
        TxnAbort::split(match principal.shares_leases() {
            true => users.check_shared_lease(principal, Level::NEWEST, lease, false, &state).map(drop),
            false => users.check_writes_one_key(principal, Level::NEWEST, lease, &state).map(drop),
        })
    }
}
