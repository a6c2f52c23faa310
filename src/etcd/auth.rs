//! etcd's Auth service: translates its messages to operations on the users and roles that HTTP has too.
//!
//! etcd's role `root` is the role `admin` here, and the reverse ([`swap_root_role`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use tonic::Code;

use super::call::Call;
use super::error::Error;
use super::methods::Method;
use crate::etcd_proto::authpb::{self, permission::Type};
use crate::etcd_proto::etcdserverpb::{self as pb, ResponseHeader};
use crate::node::WriteError;
use crate::service::{Freshness, NewPassword, RequestKind, ServiceError};
use crate::state::{ADMIN_ROLE, Denial, KeyScope, Permission, Rejection, ScopedGrant, UserEdit, swap_root_role};
use crate::types::Revision;

/// The user that must exist before authentication is enabled.
const ROOT_USER: &str = "root";

const NO_ROOT_USER: Error = Error::fixed(Code::FailedPrecondition, "etcdserver: root user does not exist");
const NO_ROOT_ROLE: Error = Error::fixed(Code::FailedPrecondition, "etcdserver: root user does not have root role");
const USER_EXISTS: Error = Error::fixed(Code::FailedPrecondition, "etcdserver: user name already exists");
const USER_NOT_FOUND: Error = Error::fixed(Code::FailedPrecondition, "etcdserver: user name not found");
const ROLE_EXISTS: Error = Error::fixed(Code::FailedPrecondition, "etcdserver: role name already exists");
const ROLE_EMPTY: Error = Error::fixed(Code::InvalidArgument, "etcdserver: role name is empty");
const ROLE_NOT_FOUND: Error = Error::fixed(Code::FailedPrecondition, "etcdserver: role name not found");
const ROLE_NOT_GRANTED: Error = Error::fixed(Code::FailedPrecondition, "etcdserver: role is not granted to the user");
const PERMISSION_NOT_GIVEN: Error = Error::fixed(Code::InvalidArgument, "etcdserver: permission not given");
const PERMISSION_NOT_GRANTED: Error =
    Error::fixed(Code::FailedPrecondition, "etcdserver: permission is not granted to the role");
const AUTH_NOT_ENABLED: Error = Error::fixed(Code::FailedPrecondition, "etcdserver: authentication is not enabled");
const INVALID_MANAGEMENT: Error = Error::fixed(Code::InvalidArgument, "etcdserver: invalid auth management");

pub(super) fn methods() -> Vec<Method> {
    use RequestKind::{AccountRead, AdminChange, AdminRead, Probe, SignIn};
    vec![
        Method::unary("/etcdserverpb.Auth/AuthEnable", &["/v3/auth/enable"], AdminChange, enable),
        Method::unary("/etcdserverpb.Auth/AuthDisable", &["/v3/auth/disable"], AdminChange, disable),
        Method::unary("/etcdserverpb.Auth/AuthStatus", &["/v3/auth/status"], Probe, status),
        Method::unary("/etcdserverpb.Auth/Authenticate", &["/v3/auth/authenticate"], SignIn, authenticate),
        Method::unary("/etcdserverpb.Auth/UserAdd", &["/v3/auth/user/add"], AdminChange, add_user),
        Method::unary("/etcdserverpb.Auth/UserGet", &["/v3/auth/user/get"], AccountRead, get_user),
        Method::unary("/etcdserverpb.Auth/UserList", &["/v3/auth/user/list"], AdminRead, list_users),
        Method::unary("/etcdserverpb.Auth/UserDelete", &["/v3/auth/user/delete"], AdminChange, delete_user),
        Method::unary(
            "/etcdserverpb.Auth/UserChangePassword",
            &["/v3/auth/user/changepw"],
            AdminChange,
            change_password,
        ),
        Method::unary("/etcdserverpb.Auth/UserGrantRole", &["/v3/auth/user/grant"], AdminChange, grant_role),
        Method::unary("/etcdserverpb.Auth/UserRevokeRole", &["/v3/auth/user/revoke"], AdminChange, revoke_role),
        Method::unary("/etcdserverpb.Auth/RoleAdd", &["/v3/auth/role/add"], AdminChange, add_role),
        Method::unary("/etcdserverpb.Auth/RoleGet", &["/v3/auth/role/get"], AccountRead, get_role),
        Method::unary("/etcdserverpb.Auth/RoleList", &["/v3/auth/role/list"], AdminRead, list_roles),
        Method::unary("/etcdserverpb.Auth/RoleDelete", &["/v3/auth/role/delete"], AdminChange, delete_role),
        Method::unary(
            "/etcdserverpb.Auth/RoleGrantPermission",
            &["/v3/auth/role/grant"],
            AdminChange,
            grant_permission,
        ),
        Method::unary(
            "/etcdserverpb.Auth/RoleRevokePermission",
            &["/v3/auth/role/revoke"],
            AdminChange,
            revoke_permission,
        ),
    ]
}

/// The denial in an error, whether this node or `apply` decided it.
const fn denial(error: &ServiceError) -> Option<&Denial> {
    match error {
        ServiceError::Denied(denial) | ServiceError::Write(WriteError::Rejected(Rejection::Denied(denial))) => {
            Some(denial)
        }
        _ => None,
    }
}

fn auth_error(error: ServiceError) -> Error {
    match denial(&error) {
        Some(Denial::Unknown { kind, .. }) if kind == "user" => USER_NOT_FOUND,
        Some(Denial::Unknown { kind, .. }) if kind == "role" => ROLE_NOT_FOUND,
        _ => error.into(),
    }
}

/// Applies an edit of users or roles. If it fails with the denial in `conflict`, returns the etcd error paired with it.
async fn edit(call: &Call, edit: UserEdit, conflict: Option<(Denial, Error)>) -> Result<Option<ResponseHeader>, Error> {
    call.service.users.edit_users(call.request(edit)).await.map_err(|error| match conflict {
        Some((expected, reported)) if denial(&error) == Some(&expected) => reported,
        _ => auth_error(error),
    })?;
    Ok(call.current_header().await)
}

fn stored_role(name: &str) -> String {
    swap_root_role(name).to_owned()
}

pub(super) fn etcd_roles<'a>(names: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    let sorted: BTreeSet<&str> = names.into_iter().map(|name| swap_root_role(name)).collect();
    sorted.into_iter().map(str::to_owned).collect()
}

async fn enable(call: Arc<Call>, _: pb::AuthEnableRequest) -> Result<pb::AuthEnableResponse, Error> {
    let conflict = (Denial::lacks_role(ROOT_USER, ADMIN_ROLE), NO_ROOT_ROLE);
    match edit(&call, UserEdit::Enable { user: ROOT_USER.to_owned() }, Some(conflict)).await {
        Err(error) if error == USER_NOT_FOUND => Err(NO_ROOT_USER),
        header => Ok(pb::AuthEnableResponse { header: header? }),
    }
}

async fn disable(call: Arc<Call>, _: pb::AuthDisableRequest) -> Result<pb::AuthDisableResponse, Error> {
    call.service.users.disable_auth(call.request(())).await?;
    Ok(pb::AuthDisableResponse { header: call.current_header().await })
}

async fn status(call: Arc<Call>, _: pb::AuthStatusRequest) -> Result<pb::AuthStatusResponse, Error> {
    let enabled = call.service.users.is_auth_enabled(call.deadline).await?;
    // This method needs no credentials, so it hides the store's revision while authentication is enabled.
    let header = if enabled { call.header(Revision::ZERO) } else { call.current_header().await };
    Ok(pb::AuthStatusResponse { header, enabled, auth_revision: 0 })
}

async fn authenticate(call: Arc<Call>, request: pb::AuthenticateRequest) -> Result<pb::AuthenticateResponse, Error> {
    match call.service.users.open_session(call.request((request.name, request.password))).await {
        Ok(Some(token)) => Ok(pb::AuthenticateResponse { header: call.current_header().await, token }),
        Ok(None) => Err(AUTH_NOT_ENABLED),
        Err(error) if denial(&error) == Some(&Denial::NotSignedIn) => Err(Error::AUTH_FAILED),
        Err(error) => Err(error.into()),
    }
}

/// The hash to store for a password, which is given in plaintext or as a bcrypt hash in base64.
async fn stored_password(call: &Call, plain: String, hashed: &str) -> Result<String, Error> {
    let password = if hashed.is_empty() {
        NewPassword::Etcd(plain)
    } else {
        let decoded = STANDARD.decode(hashed).ok().and_then(|hash| String::from_utf8(hash).ok());
        NewPassword::Bcrypt(decoded.unwrap_or_default())
    };
    Ok(call.service.users.stored_password(password).await?)
}

async fn add_user(call: Arc<Call>, request: pb::AuthUserAddRequest) -> Result<pb::AuthUserAddResponse, Error> {
    let pb::AuthUserAddRequest { name, password, options, hashed_password } = request;
    if name.is_empty() {
        return Err(Error::USER_EMPTY);
    }
    let has_password = options.is_none_or(|options| !options.no_password);
    let password = if has_password { Some(stored_password(&call, password, &hashed_password).await?) } else { None };
    let conflict = (Denial::exists("user", &name), USER_EXISTS);
    Ok(pb::AuthUserAddResponse { header: edit(&call, UserEdit::AddUser { name, password }, Some(conflict)).await? })
}

async fn get_user(call: Arc<Call>, request: pb::AuthUserGetRequest) -> Result<pb::AuthUserGetResponse, Error> {
    let roles = call.service.users.roles_of_user(call.request(request.name.as_str())).await.map_err(auth_error)?;
    Ok(pb::AuthUserGetResponse { header: call.current_header().await, roles: etcd_roles(&roles) })
}

async fn list_users(call: Arc<Call>, _: pb::AuthUserListRequest) -> Result<pb::AuthUserListResponse, Error> {
    // etcd lists users linearizably, so wait for a read barrier first.
    call.service.read(call.request(Freshness::default()), None).await?;
    let users = call.service.users.list(call.request(())).await?;
    Ok(pb::AuthUserListResponse {
        header: call.current_header().await,
        users: users.into_iter().map(|(name, _)| name).collect(),
    })
}

/// As in etcd, root and its role can't be removed while authentication is enabled.
async fn protect_root(call: &Call, is_root: bool) -> Result<(), Error> {
    if is_root && call.service.users.is_auth_enabled(call.deadline).await? { Err(INVALID_MANAGEMENT) } else { Ok(()) }
}

async fn delete_user(call: Arc<Call>, request: pb::AuthUserDeleteRequest) -> Result<pb::AuthUserDeleteResponse, Error> {
    protect_root(&call, request.name == ROOT_USER).await?;
    call.service.users.remove_user(call.request(request.name.as_str())).await.map_err(auth_error)?;
    Ok(pb::AuthUserDeleteResponse { header: call.current_header().await })
}

async fn change_password(
    call: Arc<Call>,
    request: pb::AuthUserChangePasswordRequest,
) -> Result<pb::AuthUserChangePasswordResponse, Error> {
    // On etcd, a change to the empty password stores an empty hash, which no password matches.
    let is_empty = request.password.is_empty() && request.hashed_password.is_empty();
    let password = match is_empty && call.service.etcd_config().short_passwords {
        true => String::new(),
        false => stored_password(&call, request.password, &request.hashed_password).await?,
    };
    let header = edit(&call, UserEdit::SetPassword { user: request.name, password }, None).await?;
    Ok(pb::AuthUserChangePasswordResponse { header })
}

async fn grant_role(
    call: Arc<Call>,
    request: pb::AuthUserGrantRoleRequest,
) -> Result<pb::AuthUserGrantRoleResponse, Error> {
    let header =
        edit(&call, UserEdit::GrantRole { user: request.user, role: stored_role(&request.role) }, None).await?;
    Ok(pb::AuthUserGrantRoleResponse { header })
}

async fn revoke_role(
    call: Arc<Call>,
    request: pb::AuthUserRevokeRoleRequest,
) -> Result<pb::AuthUserRevokeRoleResponse, Error> {
    let user = request.name;
    let role = stored_role(&request.role);
    protect_root(&call, user == ROOT_USER && role == ADMIN_ROLE).await?;
    let conflict = (Denial::lacks_role(&user, &role), ROLE_NOT_GRANTED);
    Ok(pb::AuthUserRevokeRoleResponse {
        header: edit(&call, UserEdit::RevokeRole { user, role }, Some(conflict)).await?,
    })
}

async fn add_role(call: Arc<Call>, request: pb::AuthRoleAddRequest) -> Result<pb::AuthRoleAddResponse, Error> {
    if request.name.is_empty() {
        return Err(ROLE_EMPTY);
    }
    let name = stored_role(&request.name);
    let conflict = (Denial::exists("role", &name), ROLE_EXISTS);
    let may_repeat = name == ADMIN_ROLE && !call.service.etcd_config().root_role;
    let header = match edit(&call, UserEdit::AddRole { name }, Some(conflict)).await {
        Err(error) if may_repeat && error == ROLE_EXISTS => call.current_header().await,
        header => header?,
    };
    Ok(pb::AuthRoleAddResponse { header })
}

/// One permission for each scope, sorted by key. etcd has no counterpart of `watch` or `lock` alone.
pub(super) fn etcd_permissions(grants: &[ScopedGrant]) -> Vec<authpb::Permission> {
    let mut by_keys: BTreeMap<(Bytes, Bytes), Type> = BTreeMap::new();
    for ScopedGrant { right, scope } in grants {
        let kind = match right {
            Permission::Read => Type::Read,
            Permission::Write => Type::Write,
            Permission::Admin => Type::Readwrite,
            Permission::Watch | Permission::Lock => continue,
        };
        let known = by_keys.entry(scope.to_etcd()).or_insert(kind);
        if *known != kind {
            *known = Type::Readwrite;
        }
    }
    let permission = |((key, range_end), kind)| authpb::Permission { perm_type: i32::from(kind), key, range_end };
    by_keys.into_iter().map(permission).collect()
}

async fn get_role(call: Arc<Call>, request: pb::AuthRoleGetRequest) -> Result<pb::AuthRoleGetResponse, Error> {
    let name = swap_root_role(&request.role);
    let mut perm = etcd_permissions(&call.service.users.grants_of_role(call.request(name)).await.map_err(auth_error)?);
    if name == ADMIN_ROLE {
        // etcd starts root's range at the empty key.
        perm.iter_mut().for_each(|permission| permission.key.clear());
    }
    Ok(pb::AuthRoleGetResponse { header: call.current_header().await, perm })
}

async fn list_roles(call: Arc<Call>, _: pb::AuthRoleListRequest) -> Result<pb::AuthRoleListResponse, Error> {
    call.service.read(call.request(Freshness::default()), None).await?;
    let mut roles = call.service.users.roles(call.request(())).await?;
    if !call.service.users.lists_admin_role() {
        roles.remove(ADMIN_ROLE);
    }
    Ok(pb::AuthRoleListResponse { header: call.current_header().await, roles: etcd_roles(roles.keys()) })
}

async fn delete_role(call: Arc<Call>, request: pb::AuthRoleDeleteRequest) -> Result<pb::AuthRoleDeleteResponse, Error> {
    let name = swap_root_role(&request.role);
    if name == ADMIN_ROLE && !call.service.etcd_config().root_role {
        return Err(INVALID_MANAGEMENT);
    }
    protect_root(&call, name == ADMIN_ROLE).await?;
    call.service.users.remove_etcd_role(call.request(name)).await.map_err(auth_error)?;
    Ok(pb::AuthRoleDeleteResponse { header: call.current_header().await })
}

async fn grant_permission(
    call: Arc<Call>,
    request: pb::AuthRoleGrantPermissionRequest,
) -> Result<pb::AuthRoleGrantPermissionResponse, Error> {
    let authpb::Permission { perm_type, key, range_end } = request.perm.ok_or(PERMISSION_NOT_GIVEN)?;
    let rights = match Type::try_from(perm_type).map_err(|_| INVALID_MANAGEMENT)? {
        Type::Read => vec![Permission::Read],
        Type::Write => vec![Permission::Write],
        Type::Readwrite => vec![Permission::Read, Permission::Write],
    };
    let has_key = !key.is_empty();
    let scope = KeyScope::of_etcd(key, range_end).filter(|_| has_key).ok_or(INVALID_MANAGEMENT)?;
    let header = edit(&call, UserEdit::Grant { role: stored_role(&request.name), scope, rights }, None).await?;
    Ok(pb::AuthRoleGrantPermissionResponse { header })
}

async fn revoke_permission(
    call: Arc<Call>,
    request: pb::AuthRoleRevokePermissionRequest,
) -> Result<pb::AuthRoleRevokePermissionResponse, Error> {
    let role = stored_role(&request.role);
    if role == ADMIN_ROLE {
        return Err(INVALID_MANAGEMENT);
    }
    let scope = KeyScope::of_etcd(request.key, request.range_end).ok_or(PERMISSION_NOT_GRANTED)?;
    let conflict = (Denial::lacks_grant(&role), PERMISSION_NOT_GRANTED);
    let header = edit(&call, UserEdit::Revoke { role, scope }, Some(conflict)).await?;
    Ok(pb::AuthRoleRevokePermissionResponse { header })
}
