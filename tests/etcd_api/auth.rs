//! etcd's Auth service through gRPC: users, roles, grants on keys and ranges, sign-ins, and their errors.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::try_join_all;
use quorate::internals::etcd_proto::authpb::permission::Type;
use quorate::internals::etcd_proto::authpb::{Permission, UserAddOptions};
use quorate::internals::etcd_proto::{Client, etcdserverpb as pb};
use quorate::internals::node::Node;
use quorate::internals::state::{Level, Token, UserChange};
use quorate::types::WallTime;
use serde_json::{Value, json};
use tonic::Code::{FailedPrecondition, InvalidArgument, PermissionDenied, Unauthenticated};
use tonic::Status;

use crate::etcd_api::client::{assert_error, bytes, connect, get, put, with_token};
use crate::etcd_api::transport::with_metadata;
use crate::http::Http;
use crate::support::{self, PATIENCE, TestNode};

const PASSWORD: &str = "correct horse";
pub(crate) const DENIED: &str = "etcdserver: permission denied";
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";
const AUTH_FAILED: &str = "etcdserver: authentication failed, invalid user ID or password";
const INVALID_MANAGEMENT: &str = "etcdserver: invalid auth management";

/// Calls a method of the Auth service whose response has only a header.
macro_rules! call {
    ($client:expr, $method:literal, $request:expr) => {
        $client.unary::<_, pb::AuthEnableResponse>(concat!("/etcdserverpb.Auth/", $method), $request).await
    };
}

// After the macro, which it uses.
mod settings;

type Done = Result<pb::AuthEnableResponse, Status>;

/// A client of a node whose cluster is at the format level that etcd's API needs.
pub(crate) async fn client_of(node: &TestNode) -> Client {
    node.node.raise_level(Level::NEWEST, Node::deadline_in(PATIENCE)).await.unwrap();
    connect(&node.url)
}

async fn add_user(client: &Client, name: &str, password: &str) -> Done {
    let request = pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
    call!(client, "UserAdd", request)
}

async fn add_role(client: &Client, name: &str) -> Done {
    call!(client, "RoleAdd", pb::AuthRoleAddRequest { name: name.into() })
}

async fn grant_role(client: &Client, user: &str, role: &str) -> Done {
    call!(client, "UserGrantRole", pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

async fn revoke_role(client: &Client, user: &str, role: &str) -> Done {
    call!(client, "UserRevokeRole", pb::AuthUserRevokeRoleRequest { name: user.into(), role: role.into() })
}

fn permission(kind: Type, key: &str, end: &str) -> Permission {
    Permission { perm_type: kind.into(), key: bytes(key), range_end: bytes(end) }
}

async fn grant(client: &Client, role: &str, perm: Permission) -> Done {
    call!(client, "RoleGrantPermission", pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) })
}

async fn revoke(client: &Client, role: &str, key: &str, end: &str) -> Done {
    let request = pb::AuthRoleRevokePermissionRequest { role: role.into(), key: bytes(key), range_end: bytes(end) };
    call!(client, "RoleRevokePermission", request)
}

async fn enable(client: &Client) -> Done {
    call!(client, "AuthEnable", pb::AuthEnableRequest {})
}

async fn permissions(client: &Client, role: &str) -> Result<Vec<Permission>, Status> {
    let request = pb::AuthRoleGetRequest { role: role.into() };
    Ok(client.unary::<_, pb::AuthRoleGetResponse>("/etcdserverpb.Auth/RoleGet", request).await?.perm)
}

async fn roles_of(client: &Client, user: &str) -> Result<Vec<String>, Status> {
    let request = pb::AuthUserGetRequest { name: user.into() };
    Ok(client.unary::<_, pb::AuthUserGetResponse>("/etcdserverpb.Auth/UserGet", request).await?.roles)
}

async fn list_users(client: &Client) -> Result<Vec<String>, Status> {
    Ok(client
        .unary::<_, pb::AuthUserListResponse>("/etcdserverpb.Auth/UserList", pb::AuthUserListRequest {})
        .await?
        .users)
}

async fn list_roles(client: &Client) -> Result<Vec<String>, Status> {
    Ok(client
        .unary::<_, pb::AuthRoleListResponse>("/etcdserverpb.Auth/RoleList", pb::AuthRoleListRequest {})
        .await?
        .roles)
}

async fn is_enabled(client: &Client) -> bool {
    let status = client.unary::<_, pb::AuthStatusResponse>("/etcdserverpb.Auth/AuthStatus", pb::AuthStatusRequest {});
    status.await.unwrap().enabled
}

async fn token(client: &Client, name: &str, password: &str) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    Ok(client.unary::<_, pb::AuthenticateResponse>("/etcdserverpb.Auth/Authenticate", request).await?.token)
}

pub(crate) async fn signed_in(client: &Client, name: &str) -> Client {
    with_token(client, &token(client, name, PASSWORD).await.unwrap())
}

/// Enables authentication as etcdctl does. Returns clients of root, and of the user ada who has no role.
pub(crate) async fn root_and_ada(client: &Client) -> (Client, Client) {
    add_user(client, "root", PASSWORD).await.unwrap();
    add_user(client, "ada", PASSWORD).await.unwrap();
    grant_role(client, "root", "root").await.unwrap();
    enable(client).await.unwrap();
    (signed_in(client, "root").await, signed_in(client, "ada").await)
}

#[apply(one_worker_test!)]
async fn users_and_roles_are_managed_with_the_errors_of_etcd() {
    let node = support::single_node().await;
    let client = &client_of(&node).await;
    let (no_user, no_role) = ("etcdserver: user name not found", "etcdserver: role name not found");
    assert_eq!((list_users(client).await.unwrap(), list_roles(client).await.unwrap()), (vec![], vec![]));
    assert_error(add_user(client, "", PASSWORD).await, InvalidArgument, "etcdserver: user name is empty");
    assert_error(add_role(client, "").await, InvalidArgument, "etcdserver: role name is empty");
    assert!(add_user(client, "ada", "short").await.unwrap_err().message().contains("at least 8 characters"));
    add_user(client, "ada", PASSWORD).await.unwrap();
    assert_error(add_user(client, "ada", PASSWORD).await, FailedPrecondition, "etcdserver: user name already exists");
    assert_error(grant_role(client, "ada", "app").await, FailedPrecondition, no_role);
    assert_error(grant(client, "app", permission(Type::Read, "a", "")).await, FailedPrecondition, no_role);
    assert_error(permissions(client, "app").await, FailedPrecondition, no_role);
    add_role(client, "app").await.unwrap();
    assert_error(add_role(client, "app").await, FailedPrecondition, "etcdserver: role name already exists");
    assert_error(grant_role(client, "bob", "app").await, FailedPrecondition, no_user);
    assert_error(roles_of(client, "bob").await, FailedPrecondition, no_user);
    let change =
        pb::AuthUserChangePasswordRequest { name: "bob".into(), password: PASSWORD.into(), ..Default::default() };
    assert_error(call!(client, "UserChangePassword", change), FailedPrecondition, no_user);
    let not_granted = "etcdserver: role is not granted to the user";
    assert_error(revoke_role(client, "ada", "app").await, FailedPrecondition, not_granted);
    let not_granted = "etcdserver: permission is not granted to the role";
    assert_error(revoke(client, "app", "a", "").await, FailedPrecondition, not_granted);
    assert_error(grant(client, "app", permission(Type::Read, "b", "a")).await, InvalidArgument, INVALID_MANAGEMENT);
    let empty = pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm: None };
    assert_error(call!(client, "RoleGrantPermission", empty), InvalidArgument, "etcdserver: permission not given");

    for _ in 0..2 {
        grant_role(client, "ada", "app").await.unwrap();
    }
    assert_eq!(roles_of(client, "ada").await.unwrap(), ["app"]);
    assert_eq!(
        (list_users(client).await.unwrap(), list_roles(client).await.unwrap()),
        (vec!["ada".into()], vec!["app".into()])
    );
    call!(client, "RoleDelete", pb::AuthRoleDeleteRequest { role: "app".into() }).unwrap();
    assert_eq!(roles_of(client, "ada").await.unwrap(), [""; 0]);
    let delete = pb::AuthUserDeleteRequest { name: "ada".into() };
    call!(client, "UserDelete", delete.clone()).unwrap();
    assert_error(call!(client, "UserDelete", delete), FailedPrecondition, no_user);
}

#[apply(one_worker_test!)]
async fn enabling_authentication_keeps_the_root_password_and_root_can_not_be_locked_out() {
    let node = support::single_node().await;
    let client = &client_of(&node).await;
    assert_error(enable(client).await, FailedPrecondition, "etcdserver: root user does not exist");
    add_user(client, "root", PASSWORD).await.unwrap();
    assert_error(enable(client).await, FailedPrecondition, "etcdserver: root user does not have root role");
    assert_error(
        token(client, "root", PASSWORD).await,
        FailedPrecondition,
        "etcdserver: authentication is not enabled",
    );
    add_role(client, "root").await.unwrap();
    grant_role(client, "root", "root").await.unwrap();
    assert!(!is_enabled(client).await);
    enable(client).await.unwrap();
    assert!(is_enabled(client).await);

    assert_error(list_users(client).await, InvalidArgument, "etcdserver: user name is empty");
    assert_error(list_users(&with_token(client, "foreign.7")).await, Unauthenticated, INVALID_TOKEN);
    assert_error(token(client, "root", "wrong password").await, InvalidArgument, AUTH_FAILED);
    assert_error(token(client, "nobody", PASSWORD).await, InvalidArgument, AUTH_FAILED);
    let root = &signed_in(client, "root").await;
    enable(root).await.unwrap();
    assert_eq!(node.node.users().user("root").unwrap().roles, ["admin"]);
    assert_eq!(permissions(root, "root").await.unwrap(), [permission(Type::Readwrite, "", "\0")]);
    assert_error(revoke_role(root, "root", "root").await, InvalidArgument, INVALID_MANAGEMENT);
    let (user, role) =
        (pb::AuthUserDeleteRequest { name: "root".into() }, pb::AuthRoleDeleteRequest { role: "root".into() });
    assert_error(call!(root, "UserDelete", user), InvalidArgument, INVALID_MANAGEMENT);
    assert_error(call!(root, "RoleDelete", role), InvalidArgument, INVALID_MANAGEMENT);

    call!(root, "AuthDisable", pb::AuthDisableRequest {}).unwrap();
    enable(client).await.unwrap();
    assert_error(list_users(root).await, Unauthenticated, INVALID_TOKEN);
}

#[apply(one_worker_test!)]
async fn a_role_named_admin_created_through_the_etcd_api_grants_no_admin_permission() {
    let node = support::single_node().await;
    let (root, ada) = &root_and_ada(&client_of(&node).await).await;
    add_role(root, "admin").await.unwrap();
    grant_role(root, "ada", "admin").await.unwrap();
    assert_eq!(list_roles(root).await.unwrap(), ["admin", "root"]);
    assert_error(list_users(ada).await, PermissionDenied, DENIED);
    assert_error(grant_role(ada, "ada", "root").await, PermissionDenied, DENIED);
    // A user reads its own roles, and nothing else.
    assert_eq!(roles_of(ada, "ada").await.unwrap(), ["admin"]);
    assert_eq!(permissions(ada, "admin").await.unwrap(), []);
    assert_error(roles_of(ada, "nobody").await, PermissionDenied, DENIED);
    assert_error(permissions(ada, "root").await, PermissionDenied, DENIED);
}

#[apply(one_worker_test!)]
async fn grants_on_keys_and_ranges_are_shared_with_http_and_the_command_line() {
    let node = support::single_node().await;
    let client = &client_of(&node).await;
    let (root, ada) = &root_and_ada(client).await;
    add_role(root, "app").await.unwrap();
    grant_role(root, "ada", "app").await.unwrap();
    grant(root, "app", permission(Type::Read, "k", "")).await.unwrap();
    let granted =
        [permission(Type::Read, "b", "d"), permission(Type::Write, "k", ""), permission(Type::Readwrite, "p/", "p0")];
    try_join_all(granted.iter().map(|perm| grant(root, "app", perm.clone()))).await.unwrap();
    assert_eq!(permissions(root, "app").await.unwrap(), granted);
    for (key, reads, writes) in [
        ("a", false, false),
        ("b", true, false),
        ("cz", true, false),
        ("d", false, false),
        ("k", false, true),
        ("k1", false, false),
        ("p/1", true, true),
    ] {
        assert_eq!((get(ada, key).await.is_ok(), put(ada, key, "v").await.is_ok()), (reads, writes), "{key}");
    }
    revoke(root, "app", "k", "").await.unwrap();
    assert_error(put(ada, "k", "v").await, PermissionDenied, DENIED);

    let root_token = token(client, "root", PASSWORD).await.unwrap();
    let (http, bearer) = (Http::new(&node.url), format!("Bearer {root_token}"));
    let headers = [("authorization", bearer.as_str())];
    let role: Value = http.send("GET", "/v1/auth/roles/app", &headers, "").await.json().await.unwrap();
    assert_eq!(role["rights"], json!([{"right": "read", "prefix": "p/"}, {"right": "write", "prefix": "p/"}]));
    assert_eq!(role["ranges"], json!([{"right": "read", "start": "b", "end": "d"}]));
    for range in [
        json!({"right": "read", "start": "b"}),
        json!({"right": "read", "start": "b", "end": "a"}),
        json!({"right": "read", "key": ""}),
    ] {
        let body = json!({"rights": [], "ranges": [range]}).to_string();
        assert_eq!(http.send("PUT", "/v1/auth/roles/app", &headers, body).await.status(), 400, "{range}");
    }

    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["--endpoint", &node.url, "auth", "role", "set", "app", "--key", "write:k", "--range", "read:x", ""]);
    let output = command.env("QUORATE_TOKEN", &root_token).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "app allows: --range read:x '' --key write:k\n", "{output:?}");
    let expected = [permission(Type::Write, "k", ""), permission(Type::Read, "x", "\0")];
    assert_eq!(permissions(root, "app").await.unwrap(), expected);
}

#[apply(long_tier!)]
#[apply(one_worker_test!)]
async fn any_number_of_sign_ins_through_any_node_evicts_no_token() {
    let cluster = support::cluster(3).await;
    let first = &client_of(&cluster.nodes[0]).await;
    let (root, _) = &root_and_ada(first).await;
    add_user(root, "bob", PASSWORD).await.unwrap();
    // On a busy machine, these password hashes together take longer than the default timeout.
    let patient_client = |node: &TestNode| with_metadata(&connect(&node.url), "grpc-timeout", "60S");
    let clients: Vec<_> = cluster.nodes.iter().map(patient_client).collect();
    let sign_ins = clients.iter().cycle().take(150).map(|client| token(client, "bob", PASSWORD));
    let tokens: BTreeSet<String> = try_join_all(sign_ins).await.unwrap().into_iter().collect();
    assert_eq!(tokens.len(), 1);
    let bob = &with_token(first, tokens.first().unwrap());

    // Exceed the per-user token limit with tokens that all expire later than the shared sign-in token.
    let node = &cluster.nodes[0].node;
    let expires =
        Some(WallTime::new(quorate::internals::clock::wall().get() + Duration::from_hours(7 * 24).as_millis() as u64));
    let add = |number: u8| {
        let token = Token { user: "bob".into(), digest: [number; 32], expires, note: String::new() };
        node.change_users(UserChange::AddToken { id: format!("t{number}"), token }, Node::deadline_in(PATIENCE))
    };
    try_join_all((0..110).map(add)).await.unwrap();
    assert_eq!(node.users().tokens().filter(|(_, token)| token.user == "bob").count(), 101);
    roles_of(bob, "bob").await.unwrap();
}

#[apply(one_worker_test!)]
async fn a_token_stays_invalid_after_its_revocation_or_a_password_change() {
    let node = support::single_node().await;
    let client = &client_of(&node).await;
    let (root, ada) = &root_and_ada(client).await;
    let id = node.node.users().tokens().find(|(_, token)| token.user == "ada").unwrap().0.to_owned();
    node.node.change_users(UserChange::RemoveToken { id }, Node::deadline_in(PATIENCE)).await.unwrap();
    let again = &signed_in(client, "ada").await;
    assert_error(roles_of(ada, "ada").await, Unauthenticated, INVALID_TOKEN);
    roles_of(again, "ada").await.unwrap();

    let change =
        pb::AuthUserChangePasswordRequest { name: "ada".into(), password: "another one".into(), ..Default::default() };
    call!(root, "UserChangePassword", change).unwrap();
    assert_error(roles_of(again, "ada").await, Unauthenticated, INVALID_TOKEN);
    assert_error(token(client, "ada", PASSWORD).await, InvalidArgument, AUTH_FAILED);
    let newest = token(client, "ada", "another one").await.unwrap();

    let log = Http::new(&node.url);
    let bearer = format!("Bearer {}", token(client, "root", PASSWORD).await.unwrap());
    let log = log.send("GET", "/v1/audit", &[("authorization", &bearer)], "").await.text().await.unwrap();
    assert!(log.contains("UserChangePassword") && log.contains("Authenticate"), "{log}");
    assert!([PASSWORD, "another one", &newest].iter().all(|secret| !log.contains(secret)), "{log}");
}

#[apply(one_worker_test!)]
async fn a_user_can_have_a_bcrypt_hash_or_no_password() {
    let node = support::single_node().await;
    let client = &client_of(&node).await;
    let (root, _) = &root_and_ada(client).await;
    let hash = bcrypt::hash("old", 4).unwrap();
    let hashed = |hash: &str| pb::AuthUserAddRequest {
        name: "bob".into(),
        hashed_password: STANDARD.encode(hash),
        ..Default::default()
    };
    let refused = call!(root, "UserAdd", hashed(&hash.replacen("$04$", "$20$", 1))).unwrap_err();
    assert!(refused.message().contains("a cost of 4 to 14"), "{refused}");
    call!(root, "UserAdd", hashed(&hash)).unwrap();
    roles_of(&with_token(client, &token(client, "bob", "old").await.unwrap()), "bob").await.unwrap();
    assert_error(token(client, "bob", "new").await, InvalidArgument, AUTH_FAILED);

    let options = Some(UserAddOptions { no_password: true });
    call!(root, "UserAdd", pb::AuthUserAddRequest { name: "cert".into(), options, ..Default::default() }).unwrap();
    assert_error(token(client, "cert", "").await, InvalidArgument, AUTH_FAILED);
}

#[apply(one_worker_test!)]
async fn the_setup_secret_is_given_as_a_password_until_authentication_is_enabled() {
    let secret = "s".repeat(32);
    let node = support::single_node_with_setup_secret(&secret).await;
    let client = &client_of(&node).await;
    assert_eq!(add_user(client, "root", PASSWORD).await.unwrap_err().code(), PermissionDenied);
    assert_eq!(enable(client).await.unwrap_err().code(), PermissionDenied);
    assert_eq!(token(client, "setup", "a guess").await.unwrap_err().code(), FailedPrecondition);
    let setup = &with_token(client, &token(client, "setup", &secret).await.unwrap());
    add_user(setup, "root", PASSWORD).await.unwrap();
    grant_role(setup, "root", "root").await.unwrap();
    enable(setup).await.unwrap();
    assert_error(add_role(setup, "late").await, Unauthenticated, INVALID_TOKEN);
    assert_error(token(client, "setup", &secret).await, InvalidArgument, AUTH_FAILED);
}
