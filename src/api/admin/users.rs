//! Handlers for `/v1/auth`: users, roles and tokens.
//!
//! A token's secret is returned once, to the caller that requested it. Authorization and validation are in
//! `service::users`.

use http::{HeaderValue, header};

use crate::api::prelude::*;
use crate::api::request::path;
use crate::service::{AccessPatch, CreateToken, EnableAuth, NewToken, Permissions, SetUser, SignIn};
use crate::state::{Grant, KeyScope, Permission, ScopedGrant, Token, User, UserExport};
use crate::wire::{
    AuthReply, EnableAuthRequest, MirroredPrefix, NewTokenReply, NewTokenRequest, PermissionsReply, RangeRight,
    RightInfo, RightName, RoleDetails, RoleDetailsReply, RolePatch, RoleRights, Selector, SetUserRequest,
    SignInRequest, TokenInfo, TokensReply, UserExportPart, UserExportReply, UserExportRequest, UserInfo, UserPatch,
    UsersReply,
};

const USERS: &str = "/v1/auth/users/";
const ROLES: &str = "/v1/auth/roles/";
pub(in crate::api) const TOKENS: &str = "/v1/auth/tokens/";

/// The largest body of a role. Only a few prefixes of the maximum length fit.
const ROLE_BYTES_MAX: usize = 256 * 1024;

/// The largest request for an export, and the size at which its response takes no more parts.
const EXPORT_REQUEST_BYTES_MAX: usize = 16 * 1024;
const EXPORT_BYTES_MAX: usize = 1024 * 1024;

/// The part of the request path after `folder`: a user name, role name or token id.
fn name<'a>(call: &'a Call, folder: &str) -> &'a str {
    call.head.uri.path().strip_prefix(folder).unwrap_or_default()
}

fn user_name(call: &Call) -> Result<String, Invalid> {
    decoded_name(call, USERS, "user")
}

fn role_name(call: &Call) -> Result<String, Invalid> {
    decoded_name(call, ROLES, "role")
}

/// The name in the path, percent-decoded.
fn decoded_name(call: &Call, folder: &str, kind: &str) -> Result<String, Invalid> {
    let decoded = path::decode(name(call, folder).as_bytes(), false).ok();
    let name = decoded.and_then(|bytes| String::from_utf8(bytes.into_owned()).ok());
    name.ok_or_else(|| {
        Invalid::request(format!("the {kind} name in the path must be percent-encoded UTF-8; write % as %25"))
    })
}

/// A response with a new token, which caches must not store.
fn secret(status: StatusCode, new: NewToken, other_administrators: Vec<String>) -> Result<Response, Failure> {
    let NewToken { id, text, token: Token { user, expires, .. } } = new;
    let expires_unix_ms = expires.map(|expires| expires.get());
    let mut response = json(status, &NewTokenReply { id, user, token: text, expires_unix_ms, other_administrators })?;
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// Get the authentication status and the caller
#[utoipa::path(get, path = "/v1/auth", tag = "users", responses(
    (status = 200, description = "the current state on this node", body = AuthReply),
))]
pub(in crate::api) async fn get_auth(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let account = api.service().users.account(call.request(api, ())?).await?;
    json(StatusCode::OK, &AuthReply { enabled: account.auth_enabled, user: account.user, roles: account.roles })
}

/// Get the caller's permissions
///
/// Returns the permissions of all roles of the caller, and the prefixes among them that a mirror makes read-only. Every
/// user may ask. While authentication is disabled, every caller has all permissions.
#[utoipa::path(get, path = "/v1/auth/permissions", tag = "users", responses(
    (status = 200, description = "the current state on this node", body = PermissionsReply),
))]
pub(in crate::api) async fn get_permissions(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let Permissions { account, is_admin, grants, mirrored } =
        api.service().users.permissions(call.request(api, ())?).await?;
    let RoleDetails { rights, ranges, .. } = RoleDetails::new("", &grants);
    let reply = PermissionsReply {
        enabled: account.auth_enabled,
        user: account.user,
        roles: account.roles,
        admin: is_admin,
        rights,
        ranges,
        mirrored: mirrored.into_iter().map(|prefix| MirroredPrefix { prefix }).collect(),
        value_bytes_max: api.config().value_bytes_max as u64,
    };
    counted_json(api, call, &reply)
}

/// Enable authentication
///
/// Creates the first administrator in the same step and returns that user's token, so nobody is locked out. Of two
/// concurrent requests, one is rejected.
#[utoipa::path(post, path = "/v1/auth/enable", tag = "users", request_body(content = EnableAuthRequest), responses(
    BodyErrors, OutcomeUnknown,
    (status = 201, description = "authentication is enabled; the token is shown only this once", body = NewTokenReply),
    (status = 409, description = "conflict: authentication is already enabled"),
))]
pub(in crate::api) async fn enable_auth(api: &Api, call: &Call, body: Body) -> Result<Response, Failure> {
    let EnableAuthRequest { user, token } = body::read_json(api, call, body, "{\"user\": \"root\"}").await?;
    let (new, other_administrators) =
        api.service().users.enable_auth(call.request(api, EnableAuth { user, token })?).await?;
    secret(StatusCode::CREATED, new, other_administrators)
}

/// Disable authentication
///
/// Users, roles and tokens are kept, and apply again when authentication is enabled.
#[utoipa::path(post, path = "/v1/auth/disable", tag = "users", responses(
    Unavailable, OutcomeUnknown,
    (status = 200, description = "authentication is disabled", body = AuthReply),
))]
pub(in crate::api) async fn disable_auth(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let account = api.service().users.disable_auth(call.request(api, ())?).await?;
    json(StatusCode::OK, &AuthReply { enabled: account.auth_enabled, user: account.user, roles: account.roles })
}

/// Sign in with a password to get a token
#[utoipa::path(post, path = "/v1/auth/sign-in", tag = "users", request_body(content = SignInRequest), responses(
    BodyErrors, OutcomeUnknown,
    (status = 201, description = "the token is shown this once", body = NewTokenReply),
    (status = 401, description = "unauthenticated: unknown user or wrong password"),
    (status = 409, description = "conflict: authentication is disabled"),
))]
pub(in crate::api) async fn sign_in(api: &Api, call: &Call, body: Body) -> Result<Response, Failure> {
    let example = "{\"user\": \"ada\", \"password\": \"...\"}";
    let SignInRequest { user, password, ttl_seconds } = body::read_json(api, call, body, example).await?;
    let new = api.service().users.sign_in(call.request(api, SignIn { user, password, ttl_seconds })?).await?;
    secret(StatusCode::CREATED, new, Vec::new())
}

fn user_info(name: &str, user: &User) -> UserInfo {
    UserInfo { name: name.to_owned(), roles: user.roles.clone(), has_password: user.password.is_some() }
}

/// List users
#[utoipa::path(get, path = "/v1/auth/users", tag = "users", responses(
    (status = 200, description = "sorted by name", body = UsersReply),
))]
pub(in crate::api) async fn list_users(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let users = api.service().users.list(call.request(api, ())?).await?;
    json(StatusCode::OK, &UsersReply { users: users.iter().map(|(name, user)| user_info(name, user)).collect() })
}

/// Get a user
#[utoipa::path(get, path = "/v1/auth/users/{name}", tag = "users", params(UserPath), responses(
    NotFound,
    (status = 200, description = "the current state on this node", body = UserInfo),
))]
pub(in crate::api) async fn get_user(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let name: &str = &user_name(call)?;
    json(StatusCode::OK, &user_info(name, &api.service().users.get(call.request(api, name)?).await?))
}

/// Create or change a user
///
/// A name of the form `claim:CLAIM=VALUE` is a claim mapping: every JWT whose claim has that value gets its roles.
#[utoipa::path(put, path = "/v1/auth/users/{name}", tag = "users", params(
    ("name" = String, Path, description = "the user name, percent-encoded: 1 to 255 bytes without spaces"),
), request_body(content = SetUserRequest), responses(
    BodyErrors, OutcomeUnknown,
    (status = 200, description = "the state after the change", body = UserInfo),
    (status = 404, description = "not_found: a role"),
    (status = 409, description = "conflict: no administrator would be left"),
))]
pub(in crate::api) async fn put_user(api: &Api, call: &Call, body: Body) -> Result<Response, Failure> {
    let SetUserRequest { roles, password } = body::read_json(api, call, body, "{\"roles\": [\"reader\"]}").await?;
    let name: &str = &user_name(call)?;
    let user = api.service().users.set_user(call.request(api, SetUser { name, roles, password })?).await?;
    json(StatusCode::OK, &user_info(name, &user))
}

/// Grant and revoke roles of a user
///
/// The change is atomic, and keeps the roles that it does not name. Concurrent changes therefore never overwrite
/// each other.
#[utoipa::path(patch, path = "/v1/auth/users/{name}", tag = "users", params(UserPath),
    request_body(content = UserPatch), responses(
    BodyErrors, NotFound, OutcomeUnknown,
    (status = 200, description = "the state after the change", body = UserInfo),
    (status = 409, description = "conflict: the user lacks one of the roles to revoke, the user to create exists, or \
        no administrator would be left"),
))]
pub(in crate::api) async fn patch_user(api: &Api, call: &Call, body: Body) -> Result<Response, Failure> {
    let UserPatch { grant, revoke, password, create } =
        body::read_json(api, call, body, r#"{"grant": ["reader"]}"#).await?;
    let name = user_name(call)?;
    let patch = AccessPatch { name: &name, create, grant, revoke };
    let user = api.service().users.patch_user(call.request(api, (patch, password))?).await?;
    json(StatusCode::OK, &user_info(&name, &user))
}

/// Delete a user and its tokens
#[utoipa::path(delete, path = "/v1/auth/users/{name}", tag = "users", params(UserPath), responses(
    NotFound, OutcomeUnknown,
    (status = 200, description = "deleted; its last state", body = UserInfo),
    (status = 409, description = "conflict: no administrator would be left"),
))]
pub(in crate::api) async fn delete_user(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let name: &str = &user_name(call)?;
    json(StatusCode::OK, &user_info(name, &api.service().users.remove_user(call.request(api, name)?).await?))
}

/// List roles
#[utoipa::path(get, path = "/v1/auth/roles", tag = "users", responses(
    (status = 200, description = "sorted by name", body = RoleDetailsReply),
))]
pub(in crate::api) async fn list_roles(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let roles = api.service().users.roles(call.request(api, ())?).await?;
    let roles = roles.iter().map(|(name, grants)| RoleDetails::new(name, grants)).collect();
    json(StatusCode::OK, &RoleDetailsReply { roles })
}

/// Get a role
#[utoipa::path(get, path = "/v1/auth/roles/{name}", tag = "users", params(RolePath), responses(
    NotFound,
    (status = 200, description = "the current state on this node", body = RoleDetails),
))]
pub(in crate::api) async fn get_role(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let name: &str = &role_name(call)?;
    json(StatusCode::OK, &RoleDetails::new(name, &api.service().users.role(call.request(api, name)?).await?))
}

/// Create or change a role
///
/// The change applies at once to all users with the role, and to their open watches. It replaces both `rights` and
/// `ranges`.
#[utoipa::path(put, path = "/v1/auth/roles/{name}", tag = "users", params(
    ("name" = String, Path, description = "the role name: 1 to 64 of the characters a-z, A-Z, 0-9, '.', '_' and '-'"),
), request_body(content = RoleRights), responses(
    BodyErrors, OutcomeUnknown,
    (status = 200, description = "the state after the change", body = RoleDetails),
    (status = 409, description = "conflict"),
))]
pub(in crate::api) async fn put_role(api: &Api, call: &Call, body: Body) -> Result<Response, Failure> {
    call.plain_query(&[])?;
    let buffered = body::read_audited(api, call, body, ROLE_BYTES_MAX).await?;
    let rights: RoleRights =
        body::object(&buffered.bytes, "{\"rights\": [{\"right\": \"read\", \"prefix\": \"config/\"}]}")?;
    let name: &str = &role_name(call)?;
    let grants = api.service().users.set_role(call.request(api, (name, rights.into_grants()))?).await?;
    json(StatusCode::OK, &RoleDetails::new(name, &grants))
}

/// Grant and revoke permissions of a role
///
/// The change is atomic, and keeps the permissions that it does not name. Concurrent changes therefore never overwrite
/// each other.
#[utoipa::path(patch, path = "/v1/auth/roles/{name}", tag = "users", params(RolePath),
    request_body(content = RolePatch), responses(
    BodyErrors, NotFound, OutcomeUnknown,
    (status = 200, description = "the state after the change", body = RoleDetails),
    (status = 409,
        description = "conflict: the role lacks one of the permissions to revoke, or the role to create exists"),
))]
pub(in crate::api) async fn patch_role(api: &Api, call: &Call, body: Body) -> Result<Response, Failure> {
    call.plain_query(&[])?;
    let buffered = body::read_audited(api, call, body, 2 * ROLE_BYTES_MAX).await?;
    let RolePatch { grant, revoke, create } =
        body::object(&buffered.bytes, r#"{"grant": {"rights": [{"right": "read", "prefix": "config/"}]}}"#)?;
    let name: &str = &role_name(call)?;
    let patch = AccessPatch { name, create, grant: grant.into_grants(), revoke: revoke.into_grants() };
    json(StatusCode::OK, &RoleDetails::new(name, &api.service().users.patch_role(call.request(api, patch)?).await?))
}

/// Delete a role and remove it from its users
#[utoipa::path(delete, path = "/v1/auth/roles/{name}", tag = "users", params(RolePath), responses(
    NotFound, OutcomeUnknown,
    (status = 200, description = "deleted; its last state", body = RoleDetails),
))]
pub(in crate::api) async fn delete_role(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let name: &str = &role_name(call)?;
    json(StatusCode::OK, &RoleDetails::new(name, &api.service().users.remove_role(call.request(api, name)?).await?))
}

fn token_info(id: String, token: Token) -> TokenInfo {
    let Token { user, note, expires, .. } = token;
    TokenInfo { id, user, note, expires_unix_ms: expires.map(|expires| expires.get()) }
}

/// List tokens
///
/// Your own; an administrator sees all.
#[utoipa::path(get, path = "/v1/auth/tokens", tag = "users", responses(
    (status = 200, description = "the tokens, without their secrets", body = TokensReply),
))]
pub(in crate::api) async fn list_tokens(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let tokens = api.service().users.tokens(call.request(api, ())?).await?;
    json(StatusCode::OK, &TokensReply { tokens: tokens.into_iter().map(|(id, token)| token_info(id, token)).collect() })
}

/// Create a token
///
/// A user can create tokens for itself, which expire no later than the token of the request. An administrator can
/// create tokens for any user.
#[utoipa::path(post, path = "/v1/auth/tokens", tag = "users", request_body(content = NewTokenRequest), responses(
    BodyErrors, OutcomeUnknown,
    (status = 201, description = "the token is shown this once", body = NewTokenReply),
    (status = 404, description = "not_found: the user"),
))]
pub(in crate::api) async fn post_token(api: &Api, call: &Call, body: Body) -> Result<Response, Failure> {
    let NewTokenRequest { user, ttl_seconds, note } = body::read_json(api, call, body, "{\"user\": \"ada\"}").await?;
    let new = api.service().users.create_token(call.request(api, CreateToken { user, ttl_seconds, note })?).await?;
    secret(StatusCode::CREATED, new, Vec::new())
}

/// Revoke a token
///
/// A user can revoke its own tokens. An administrator can revoke any token.
#[utoipa::path(delete, path = "/v1/auth/tokens/{id}", tag = "users", params(
    ("id" = String, Path, description = "the token id, which is also part of the token"),
), responses(
    NotFound, OutcomeUnknown,
    (status = 200, description = "the token was revoked", body = TokenInfo),
    (status = 409, description = "conflict: no administrator would be left who can sign in"),
))]
pub(in crate::api) async fn delete_token(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    let id = name(call, TOKENS);
    json(StatusCode::OK, &token_info(id.to_owned(), api.service().users.revoke_token(call.request(api, id)?).await?))
}

/// Get the version of all users, roles and tokens
///
/// A mirror that copies users polls this. The response has no parts, so it reveals no hash and is not audited.
#[utoipa::path(get, path = "/v1/auth/export", tag = "users", responses(
    (status = 200, description = "the version, by a linearizable read", body = UserExportReply),
    (status = 409, description = "conflict: authentication is disabled"),
))]
pub(in crate::api) async fn get_export_version(api: &Api, call: &Call) -> Result<Response, Failure> {
    call.query(&[])?;
    export(api, call, None).await
}

/// Export users, roles and tokens with their hashes
///
/// For a mirror that copies users. It needs an administrator, and is audited. A response has about 1 MiB of the parts
/// that the caller lacks; the caller repeats the request until it has all parts of one version.
#[utoipa::path(post, path = "/v1/auth/export", tag = "users", request_body(content = UserExportRequest), responses(
    BodyErrors,
    (status = 200, description = "the version and some parts, by a linearizable read", body = UserExportReply),
    (status = 409, description = "conflict: authentication is disabled"),
))]
pub(in crate::api) async fn export_users(api: &Api, call: &Call, body: Body) -> Result<Response, Failure> {
    call.plain_query(&[])?;
    // The digests would only fill the audit log.
    let buffered = body::read(body, EXPORT_REQUEST_BYTES_MAX, api.config().body_timeout, api.admission()).await?;
    let UserExportRequest { known } = body::object(&buffered.bytes, "{\"known\": []}")?;
    export(api, call, Some(known)).await
}

async fn export(api: &Api, call: &Call, known: Option<Vec<String>>) -> Result<Response, Failure> {
    let exported = api.service().users.export(call.request(api, ())?).await?;
    let parts = known.map(|known| exported.export.changed_parts(&known, EXPORT_BYTES_MAX)).unwrap_or_default();
    let reply = UserExportReply {
        format: UserExport::FORMAT,
        cluster_id: exported.cluster.get(),
        copied_from: exported.copied_from.iter().map(|cluster| cluster.get()).collect(),
        version: exported.export.version(),
        parts: parts.iter().map(|(index, data)| UserExportPart::new(*index, data)).collect(),
    };
    let mut response = counted_json(api, call, &reply)?;
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

impl From<Permission> for RightName {
    fn from(right: Permission) -> Self {
        match right {
            Permission::Read => Self::Read,
            Permission::Write => Self::Write,
            Permission::Watch => Self::Watch,
            Permission::Lock => Self::Lock,
            Permission::Admin => Self::Admin,
        }
    }
}

impl From<RightName> for Permission {
    fn from(right: RightName) -> Self {
        match right {
            RightName::Read => Self::Read,
            RightName::Write => Self::Write,
            RightName::Watch => Self::Watch,
            RightName::Lock => Self::Lock,
            RightName::Admin => Self::Admin,
        }
    }
}

impl From<&Grant> for RightInfo {
    fn from(grant: &Grant) -> Self {
        Self { right: grant.right.into(), prefix: grant.prefix.clone() }
    }
}

impl RoleDetails {
    pub(crate) fn new(name: &str, grants: &[ScopedGrant]) -> Self {
        let mut role = Self { name: name.to_owned(), rights: Vec::new(), ranges: Vec::new() };
        for grant in grants {
            let right = grant.right.into();
            match grant.scope.clone() {
                KeyScope::Prefix(prefix) => role.rights.push(RightInfo { right, prefix }),
                KeyScope::Key(key) => role.ranges.push(RangeRight { right, keys: Selector::Key(key) }),
                KeyScope::Range { start, end } => {
                    role.ranges.push(RangeRight { right, keys: Selector::Range { start, end } });
                }
            }
        }
        role
    }
}

impl RoleRights {
    pub(crate) fn into_grants(self) -> Vec<ScopedGrant> {
        let on_range = |RangeRight { right, keys }| {
            let scope = match keys {
                Selector::Key(key) => KeyScope::Key(key),
                Selector::Prefix(prefix) => KeyScope::Prefix(prefix),
                Selector::Range { start, end } => KeyScope::Range { start, end: end.filter(|end| !end.is_empty()) },
            };
            ScopedGrant { right: right.into(), scope }
        };
        let on_prefix = |RightInfo { right, prefix }| ScopedGrant::from(&Grant { right: right.into(), prefix });
        self.rights.into_iter().map(on_prefix).chain(self.ranges.into_iter().map(on_range)).collect()
    }
}
