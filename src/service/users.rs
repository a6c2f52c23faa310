//! Operations on users, roles and tokens, and enabling or disabling authentication.
//!
//! Administrators manage all of them. Every user can list, create and revoke their own tokens. A token's secret is
//! returned once.
//!
//! A mirror that copies users gets an export of all of them, with their hashes.

mod sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::access::Authenticator;
use super::context::Context;
use super::{Caller, Credentials, Freshness, NewToken, Request, ServiceError, is_supported_bcrypt};
use crate::clock::{self, Instant};
use crate::host;
use crate::node::Node;
use crate::state::{
    ADMIN_ROLE, Denial, KeyScope, KeySpan, Permission, Principal, ScopedGrant, Token, User, UserChange, UserEdit,
    UserExport, Users,
};
use crate::types::ClusterId;

/// The shortest password, in characters.
const PASSWORD_CHARS_MIN: usize = 8;
/// The longest password, in bytes.
const PASSWORD_BYTES_MAX: usize = 1024;

/// The default lifetime of a token from a sign-in.
pub(super) const SIGN_IN_TTL: Duration = Duration::from_hours(12);

/// The longest lifetime of a token that expires.
const TOKEN_SECONDS_MAX: u64 = 10 * 365 * 24 * 60 * 60;

/// Whether authentication is enabled, and who the caller is.
pub(crate) struct Account {
    pub(crate) auth_enabled: bool,
    pub(crate) user: Option<String>,
    pub(crate) roles: Vec<String>,
}

/// The caller's effective permissions.
pub(crate) struct Permissions {
    pub(crate) account: Account,
    pub(crate) is_admin: bool,
    /// Sorted, without duplicates.
    pub(crate) grants: Vec<ScopedGrant>,
    /// The prefixes of mirrors that overlap these grants.
    pub(crate) mirrored: Vec<Bytes>,
}

/// Enables authentication and creates the first administrator.
pub(crate) struct EnableAuth {
    pub(crate) user: String,
    /// A token that the client generated, so that it can repeat the request.
    pub(crate) token: Option<String>,
}

/// Exchanges a password for a token.
pub(crate) struct SignIn {
    pub(crate) user: String,
    pub(crate) password: String,
    pub(crate) ttl_seconds: Option<u64>,
}

/// Creates or changes a user. `None` keeps the current value.
pub(crate) struct SetUser<'a> {
    pub(crate) name: &'a str,
    pub(crate) roles: Option<Vec<String>>,
    pub(crate) password: Option<String>,
}

/// Grants and revokes some permissions of a role, or some roles of a user.
pub(crate) struct AccessPatch<'a, T> {
    pub(crate) name: &'a str,
    /// Whether the role or user is created, and so must not exist.
    pub(crate) create: bool,
    pub(crate) grant: Vec<T>,
    pub(crate) revoke: Vec<T>,
}

/// A password to set.
pub(crate) enum NewPassword {
    Plain(String),
    /// In plaintext through etcd's API, where `--etcd-short-passwords` applies.
    Etcd(String),
    /// Hashed by the client, as etcd stores it.
    Bcrypt(String),
}

/// Creates a token.
pub(crate) struct CreateToken {
    /// The token's user; the caller by default.
    pub(crate) user: Option<String>,
    pub(crate) ttl_seconds: Option<u64>,
    pub(crate) note: String,
}

fn invalid(why: impl Into<String>) -> ServiceError {
    Denial::Invalid(why.into()).into()
}

fn unknown(kind: &str, name: &str) -> ServiceError {
    Denial::Unknown { kind: kind.to_owned(), name: name.to_owned() }.into()
}

fn token_ttl(seconds: Option<u64>) -> Result<Option<Duration>, ServiceError> {
    match seconds {
        Some(seconds) if !(1..=TOKEN_SECONDS_MAX).contains(&seconds) => {
            Err(invalid(format!("`ttl_seconds` is {seconds}; 1 to {TOKEN_SECONDS_MAX} are allowed")))
        }
        seconds => Ok(seconds.map(Duration::from_secs)),
    }
}

fn account_in(users: &Users, caller: &Caller) -> Account {
    let roles: BTreeSet<&str> = users.roles_of(&caller.principal).collect();
    let roles = roles.into_iter().map(str::to_owned).collect();
    Account { auth_enabled: users.auth_enabled(), user: caller.user().map(str::to_owned), roles }
}

fn user_in(users: &Users, name: &str) -> Result<User, ServiceError> {
    users.user(name).cloned().ok_or_else(|| unknown("user", name))
}

fn admin_grants() -> Vec<ScopedGrant> {
    vec![ScopedGrant { right: Permission::Admin, scope: KeyScope::Prefix(Bytes::new()) }]
}

fn role_in(users: &Users, name: &str) -> Result<Vec<ScopedGrant>, ServiceError> {
    let grants = if name == ADMIN_ROLE { Some(admin_grants()) } else { users.role_grants(name) };
    grants.ok_or_else(|| unknown("role", name))
}

/// Whether a scope has a key with this prefix.
fn overlaps(scope: &KeyScope, prefix: &Bytes) -> bool {
    match scope {
        KeyScope::Prefix(own) => own.starts_with(prefix) || prefix.starts_with(own),
        KeyScope::Key(key) => key.starts_with(prefix),
        KeyScope::Range { start, end } => {
            (start < prefix || start.starts_with(prefix)) && end.as_ref().is_none_or(|end| prefix < end)
        }
    }
}

/// The operations on users, roles, tokens and sessions.
pub(crate) struct UserService {
    context: Arc<Context>,
    authenticator: Arc<Authenticator>,
    sessions: sessions::Sessions,
    exports: ExportCache,
}

impl UserService {
    pub(super) fn new(context: Arc<Context>, authenticator: Arc<Authenticator>) -> Self {
        Self { context, authenticator, sessions: sessions::Sessions::default(), exports: ExportCache::default() }
    }

    /// The permissions of all roles of the caller. While authentication is disabled, every caller is an administrator.
    pub(crate) async fn permissions(&self, request: Request<()>) -> Result<Permissions, ServiceError> {
        let Request { caller, deadline, .. } = request;
        self.context.node.confirm_permissions(deadline).await?;
        let mirrors = self.context.node.mirrors();
        let users = self.context.node.applied_users()?;
        caller.check(&users)?;
        let account = account_in(&users, &caller);
        let is_admin = users.check(&caller.principal, Permission::Admin, KeySpan::ALL).is_ok();
        let mut grants = match is_admin {
            true => admin_grants(),
            false => account.roles.iter().filter_map(|role| users.role_grants(role)).flatten().collect(),
        };
        grants.sort_unstable();
        grants.dedup();
        let prefixes = mirrors.iter().flat_map(|(_, mirror)| &mirror.prefixes);
        let mirrored = prefixes.filter(|prefix| grants.iter().any(|grant| overlaps(&grant.scope, prefix)));
        Ok(Permissions { mirrored: mirrored.cloned().collect(), account, is_admin, grants })
    }

    /// Whether authentication is enabled, and the caller's name and roles.
    pub(crate) async fn account(&self, request: Request<()>) -> Result<Account, ServiceError> {
        self.context.node.confirm_permissions(request.deadline).await?;
        self.context.check_known(&request.caller)?;
        Ok(account_in(&self.context.node.users(), &request.caller))
    }

    /// Enables authentication. Returns the first administrator's token, and the names of other administrators.
    pub(crate) async fn enable_auth(
        &self,
        request: Request<EnableAuth>,
    ) -> Result<(NewToken, Vec<String>), ServiceError> {
        let Request { caller, deadline, operation: EnableAuth { user, token } } = request;
        let note = "the first administrator".to_owned();
        let new = match token {
            Some(text) => NewToken::given(&user, text, note)
                .ok_or_else(|| invalid("`token` is not a valid token; leave it out to have one generated"))?,
            None => NewToken::new(&user, None, None, note)?,
        };
        let change = UserChange::TurnOn { id: new.id.clone(), token: new.token.clone() };
        // The command needs no permission: it changes nothing once authentication is enabled. So a repeated request
        // succeeds, and the loser of two concurrent ones gets a conflict.
        self.context.node.catch_up_before_change(deadline).await?;
        self.context.check_setup_secret(&caller)?;
        self.context.node.on_behalf_of(caller.principal).change_users(change, deadline).await?;
        let users = self.context.node.users();
        let is_admin =
            |name: &str| users.check(&Principal::User(name.to_owned()), Permission::Admin, KeySpan::ALL).is_ok();
        let others = users.users().map(|(name, _)| name).filter(|name| *name != user && is_admin(name));
        Ok((new, others.map(str::to_owned).collect()))
    }

    /// Disables authentication. Users, roles and tokens are kept.
    pub(crate) async fn disable_auth(&self, request: Request<()>) -> Result<Account, ServiceError> {
        // Requests and streams that are already admitted would gain all permissions.
        if self.context.node.requires_auth() {
            self.context.check_admin(&request.caller)?;
            return Err(ServiceError::AuthCannotBeDisabled);
        }
        self.context.authorize_change(&request.caller, request.deadline).await?;
        if self.context.node.users().auth_enabled() {
            let members = Box::pin(self.context.node.auth().members_that_would_lock_out(request.deadline)).await;
            if !members.is_empty() {
                return Err(ServiceError::WouldLockOut(members.join(", ")));
            }
        }
        self.change_users(&request.caller, UserChange::TurnOff, request.deadline).await?;
        Ok(account_in(&self.context.node.users(), &request.caller))
    }

    /// Exchanges a password for a token.
    pub(crate) async fn sign_in(&self, request: Request<SignIn>) -> Result<NewToken, ServiceError> {
        let Request { mut caller, deadline, operation: SignIn { user, password, ttl_seconds } } = request;
        let ttl = token_ttl(ttl_seconds)?.unwrap_or(SIGN_IN_TTL);
        if !self.context.node.auth().auth_enabled(deadline).await? {
            return Err(Denial::Conflict("authentication is disabled, so no sign-in is needed".into()).into());
        }
        let new = NewToken::new(&user, Some(ttl), None, "signed in".to_owned())?;
        self.authenticator.authenticate(&mut caller, Credentials::Password { user, password }, deadline).await?;
        let change = UserChange::AddToken { id: new.id.clone(), token: new.token.clone() };
        self.authorize_token_change(&caller, deadline).await?.change_users(change, deadline).await?;
        Ok(new)
    }

    /// All users, by name.
    pub(crate) async fn list(&self, request: Request<()>) -> Result<Vec<(String, User)>, ServiceError> {
        self.context.authorize_admin_read(&request.caller, request.deadline).await?;
        Ok(self.context.node.users().users().map(|(name, user)| (name.to_owned(), user.clone())).collect())
    }

    /// The user with this name.
    pub(crate) async fn get(&self, request: Request<&str>) -> Result<User, ServiceError> {
        self.context.authorize_admin_read(&request.caller, request.deadline).await?;
        user_in(&self.context.node.users(), request.operation)
    }

    /// Creates or changes a user, and returns the result.
    pub(crate) async fn set_user(&self, request: Request<SetUser<'_>>) -> Result<User, ServiceError> {
        let Request { caller, deadline, operation: SetUser { name, roles, password } } = request;
        let password = match password {
            Some(text) => Some(self.stored_password(NewPassword::Plain(text)).await?),
            None => None,
        };
        let requested = User { roles: roles.clone().unwrap_or_default(), password: password.clone() };
        self.change_users(&caller, UserChange::SetUser { name: name.to_owned(), roles, password }, deadline).await?;
        // The change is committed even if this node has not applied it yet.
        Ok(user_in(&self.context.node.users(), name).unwrap_or(requested))
    }

    /// Changes some roles of a user, and the password if one is given. Returns the result.
    pub(crate) async fn patch_user(
        &self,
        request: Request<(AccessPatch<'_, String>, Option<String>)>,
    ) -> Result<User, ServiceError> {
        let Request { caller, deadline, operation: (AccessPatch { name, create, grant, revoke }, password) } = request;
        let password = match password {
            Some(text) => Some(self.stored_password(NewPassword::Plain(text)).await?),
            None => None,
        };
        let requested = User { roles: grant.clone(), password: password.clone() };
        let edit = UserEdit::PatchUser { name: name.to_owned(), create, grant, revoke, password };
        self.change_users(&caller, UserChange::Edit(edit), deadline).await?;
        Ok(user_in(&self.context.node.users(), name).unwrap_or(requested))
    }

    /// Checks a new password, and returns the hash to store.
    pub(crate) async fn stored_password(&self, password: NewPassword) -> Result<String, ServiceError> {
        let for_etcd = self.context.etcd.snapshots && matches!(password, NewPassword::Etcd(_));
        let bcrypt_cost = for_etcd.then(|| self.context.etcd.password_cost());
        match password {
            NewPassword::Etcd(text) if self.context.etcd.short_passwords => match text.len() {
                0..=PASSWORD_BYTES_MAX => self.authenticator.hash_password(text, bcrypt_cost).await,
                _ => Err(invalid(format!("a password must have at most {PASSWORD_BYTES_MAX} bytes"))),
            },
            NewPassword::Plain(text) | NewPassword::Etcd(text)
                if text.chars().count() < PASSWORD_CHARS_MIN || text.len() > PASSWORD_BYTES_MAX =>
            {
                Err(invalid(format!(
                    "a password must have at least {PASSWORD_CHARS_MIN} characters and at most {PASSWORD_BYTES_MAX} \
                        bytes"
                )))
            }
            NewPassword::Plain(text) | NewPassword::Etcd(text) => {
                self.authenticator.hash_password(text, bcrypt_cost).await
            }
            NewPassword::Bcrypt(hash) if is_supported_bcrypt(&hash) => Ok(hash),
            NewPassword::Bcrypt(_) => Err(invalid("a hashed password must be a bcrypt hash with a cost of 4 to 14")),
        }
    }

    /// Makes one edit of users and roles.
    pub(crate) async fn edit_users(&self, request: Request<UserEdit>) -> Result<(), ServiceError> {
        self.change_users(&request.caller, UserChange::Edit(request.operation), request.deadline).await.map(drop)
    }

    /// Whether authentication is enabled, by a linearizable read. Needs no permission, because any request reveals it.
    pub(crate) async fn is_auth_enabled(&self, deadline: Instant) -> Result<bool, ServiceError> {
        self.context.node.read(Freshness::default().options(deadline)).await?;
        Ok(self.context.node.auth().auth_enabled(deadline).await?)
    }

    /// A linearizable read of a user's roles, by an administrator or by that user.
    pub(crate) async fn roles_of_user(&self, request: Request<&str>) -> Result<Vec<String>, ServiceError> {
        let Request { caller, deadline, operation: name } = request;
        let users = self.read_own(&caller, deadline, |_| caller.user() == Some(name)).await?;
        Ok(user_in(&users, name)?.roles)
    }

    /// A linearizable read of a role's permissions, by an administrator or by a user who has the role.
    pub(crate) async fn grants_of_role(&self, request: Request<&str>) -> Result<Vec<ScopedGrant>, ServiceError> {
        let Request { caller, deadline, operation: name } = request;
        let has_role = |users: &Users| users.roles_of(&caller.principal).any(|role| role == name);
        role_in(&self.read_own(&caller, deadline, has_role).await?, name)
    }

    /// The current users, if the caller is an administrator or asks about itself.
    async fn read_own(
        &self,
        caller: &Caller,
        deadline: Instant,
        is_own: impl FnOnce(&Users) -> bool,
    ) -> Result<Users, ServiceError> {
        self.context.node.read(Freshness::default().options(deadline)).await?;
        let users = self.context.node.applied_users()?;
        caller.check(&users)?;
        if !is_own(&users) {
            self.context.check_admin(caller)?;
        }
        Ok(users)
    }

    /// Removes a user with all tokens, and returns the user.
    pub(crate) async fn remove_user(&self, request: Request<&str>) -> Result<User, ServiceError> {
        let Request { caller, deadline, operation: name } = request;
        let before = self.change_users(&caller, UserChange::RemoveUser { name: name.to_owned() }, deadline).await?;
        Ok(user_in(&before, name).unwrap_or_default())
    }

    /// All roles, by name.
    pub(crate) async fn roles(&self, request: Request<()>) -> Result<BTreeMap<String, Vec<ScopedGrant>>, ServiceError> {
        self.context.authorize_admin_read(&request.caller, request.deadline).await?;
        let users = self.context.node.users();
        let declared = users.roles().map(|(name, _)| (name.to_owned(), users.role_grants(name).unwrap_or_default()));
        Ok(declared.chain([(ADMIN_ROLE.to_owned(), admin_grants())]).collect())
    }

    /// Whether etcd's API lists the role `admin`. Call [`Self::roles`] first, which authorizes the caller.
    pub(crate) fn lists_admin_role(&self) -> bool {
        self.context.node.users().lists_admin_role()
    }

    /// The permissions of the role with this name.
    pub(crate) async fn role(&self, request: Request<&str>) -> Result<Vec<ScopedGrant>, ServiceError> {
        self.context.authorize_admin_read(&request.caller, request.deadline).await?;
        role_in(&self.context.node.users(), request.operation)
    }

    /// Creates or changes a role, and returns its permissions.
    pub(crate) async fn set_role(
        &self,
        request: Request<(&str, Vec<ScopedGrant>)>,
    ) -> Result<Vec<ScopedGrant>, ServiceError> {
        let Request { caller, deadline, operation: (name, grants) } = request;
        // Only an edit can hold permissions on single keys and ranges.
        let change = match grants.iter().map(ScopedGrant::on_prefix).collect() {
            Some(grants) => UserChange::SetRole { name: name.to_owned(), grants },
            None => UserChange::Edit(UserEdit::SetRole { name: name.to_owned(), grants: grants.clone() }),
        };
        self.change_users(&caller, change, deadline).await?;
        Ok(role_in(&self.context.node.users(), name).unwrap_or(grants))
    }

    /// Changes some permissions of a role, and returns all of them.
    pub(crate) async fn patch_role(
        &self,
        request: Request<AccessPatch<'_, ScopedGrant>>,
    ) -> Result<Vec<ScopedGrant>, ServiceError> {
        let Request { caller, deadline, operation: AccessPatch { name, create, grant, revoke } } = request;
        let edit = UserEdit::PatchRole { name: name.to_owned(), create, grant: grant.clone(), revoke };
        self.change_users(&caller, UserChange::Edit(edit), deadline).await?;
        Ok(role_in(&self.context.node.users(), name).unwrap_or(grant))
    }

    /// Removes a role, also from its users, and returns its permissions.
    pub(crate) async fn remove_role(&self, request: Request<&str>) -> Result<Vec<ScopedGrant>, ServiceError> {
        if request.operation == ADMIN_ROLE {
            self.context.authorize_admin_read(&request.caller, request.deadline).await?;
            return Err(unknown("role", ADMIN_ROLE));
        }
        self.remove_etcd_role(request).await
    }

    /// Like [`Self::remove_role`], but also for the role `admin` if etcd's API has added it.
    pub(crate) async fn remove_etcd_role(&self, request: Request<&str>) -> Result<Vec<ScopedGrant>, ServiceError> {
        let Request { caller, deadline, operation: name } = request;
        let before = self.change_users(&caller, UserChange::RemoveRole { name: name.to_owned() }, deadline).await?;
        Ok(role_in(&before, name).unwrap_or_default())
    }

    /// The caller's tokens by id; all tokens for an administrator.
    pub(crate) async fn tokens(&self, request: Request<()>) -> Result<Vec<(String, Token)>, ServiceError> {
        let Request { caller, deadline, .. } = request;
        self.context.node.confirm_permissions(deadline).await?;
        self.context.check_known(&caller)?;
        let users = self.context.node.users();
        let sees_all = self.context.check_admin(&caller).is_ok();
        let visible = users.tokens().filter(|(_, token)| sees_all || caller.user() == Some(token.user.as_str()));
        Ok(visible.map(|(id, token)| (id.to_owned(), token.clone())).collect())
    }

    /// Creates a token. Only an administrator creates one for another user, or one that outlives the caller's
    /// credential.
    pub(crate) async fn create_token(&self, request: Request<CreateToken>) -> Result<NewToken, ServiceError> {
        let Request { caller, deadline, operation: CreateToken { user, ttl_seconds, note } } = request;
        let user = user.or_else(|| caller.user().map(str::to_owned));
        let user = user.ok_or_else(|| invalid("`user` is missing; name the user that the token is for"))?;
        let node = self.authorize_token_change(&caller, deadline).await?;
        self.context.check_setup_secret(&caller)?;
        let until = match self.context.check_admin(&caller) {
            Ok(()) => None,
            Err(_) if caller.user() == Some(user.as_str()) => caller.expires(&node.users()),
            Err(denied) => return Err(denied),
        };
        let new = NewToken::new(&user, token_ttl(ttl_seconds)?, until, note)?;
        node.change_users(UserChange::AddToken { id: new.id.clone(), token: new.token.clone() }, deadline).await?;
        Ok(new)
    }

    /// Revokes the token with this id, and returns it. Only an administrator revokes another user's token.
    pub(crate) async fn revoke_token(&self, request: Request<&str>) -> Result<Token, ServiceError> {
        let Request { caller, deadline, operation: id } = request;
        let node = self.authorize_token_change(&caller, deadline).await?;
        self.context.check_setup_secret(&caller)?;
        // Another user's token is reported as missing, so that its existence is not disclosed.
        let may_revoke =
            |token: &Token| caller.user() == Some(token.user.as_str()) || self.context.check_admin(&caller).is_ok();
        let token = node.users().token(id).cloned().filter(may_revoke).ok_or_else(|| unknown("token", id))?;
        node.change_users(UserChange::RemoveToken { id: id.to_owned() }, deadline).await?;
        Ok(token)
    }

    /// Authorizes and proposes an admin change. Returns the users from just before it.
    async fn change_users(
        &self,
        caller: &Caller,
        change: UserChange,
        deadline: Instant,
    ) -> Result<Users, ServiceError> {
        let node = self.context.authorize_change(caller, deadline).await?;
        let before = node.users();
        if change.enables_auth() && !self.context.etcd.short_passwords {
            before.check_enabling_without_certificates(&change)?;
        }
        // `apply` counts the caller's certificate as a way to sign in. By default that is not enough, because it expires.
        if caller.principal.certificate_user().is_some() && !self.context.etcd.short_passwords {
            before.check_leaves_administrator(&change)?;
        }
        node.change_users(change, deadline).await?;
        Ok(before)
    }

    /// Checks the caller's credential against every acknowledged change. Returns the node handle whose commands carry
    /// the caller.
    async fn authorize_token_change(&self, caller: &Caller, deadline: Instant) -> Result<Node, ServiceError> {
        self.context.node.catch_up_before_change(deadline).await?;
        self.context.check_known(caller)?;
        Ok(self.context.node.on_behalf_of(caller.principal.clone()))
    }

    /// A linearizable read of all users, for an administrator.
    pub(crate) async fn export(&self, request: Request<()>) -> Result<ExportedUsers, ServiceError> {
        let node = &self.context.node;
        let Request { caller, deadline, .. } = request;
        node.read(Freshness::default().options(deadline)).await?;
        let users = node.applied_users()?;
        users.check_admin(&caller.principal, clock::wall())?;
        // Anyone could read the hashes, and could create an administrator that a mirror would copy.
        if !users.auth_enabled() {
            let why = "users are exported only while authentication is enabled; run 'quorate auth enable' there";
            return Err(Denial::Conflict(why.to_owned()).into());
        }
        let mut cached = self.exports.0.lock().await;
        let unchanged = cached.as_ref().filter(|(known, _)| known.is_copy_of(&users));
        let export = match unchanged.map(|(_, export)| Arc::clone(export)) {
            Some(export) => export,
            None => {
                let encoded = users.clone();
                let export = host::blocking(move || Arc::new(UserExport::of(&encoded))).await;
                export.map_err(|error| ServiceError::Internal(error.to_string()))?
            }
        };
        let copied_from = users.copied_from().to_vec();
        *cached = Some((users, Arc::clone(&export)));
        Ok(ExportedUsers { cluster: node.ids_and_term().0, copied_from, export })
    }
}

/// The last export, and the users that it was made from. Mirrors ask every second, and users rarely change.
#[derive(Default)]
struct ExportCache(tokio::sync::Mutex<Option<(Users, Arc<UserExport>)>>);

/// The users of this cluster at one moment.
pub(crate) struct ExportedUsers {
    pub(crate) cluster: ClusterId,
    /// The clusters from which this one copies users, directly or indirectly.
    pub(crate) copied_from: Vec<ClusterId>,
    pub(crate) export: Arc<UserExport>,
}
