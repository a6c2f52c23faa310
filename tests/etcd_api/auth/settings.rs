//! The settings that give authentication etcd's behaviour, in clusters whose members differ in them.

use quorate::internals::clock;
use quorate::server::EtcdConfig;

use super::*;
use crate::etcd_api::lease;
use crate::etcd_api::maintenance::snapshot;
use crate::etcd_api::watch::{Watches, key};

const TOKEN_TTL: Duration = Duration::from_secs(2);

fn session_expiry(node: &TestNode, user: &str) -> WallTime {
    let users = node.node.users();
    users.tokens().filter(|(_, token)| token.user == user).filter_map(|(_, token)| token.expires).max().unwrap()
}

#[apply(one_worker_test!)]
async fn requests_and_open_streams_extend_a_token_for_all_members_until_it_is_revoked() {
    let mut extending = EtcdConfig::default();
    extending.token_ttl = Some(TOKEN_TTL);
    let cluster = support::cluster_with_etcd(&[extending, EtcdConfig::default()]).await;
    let (node, other) = (&cluster.nodes[0], &connect(&cluster.nodes[1].url));
    let client = &client_of(node).await;
    for user in ["root", "busy", "idle"] {
        add_user(client, user, PASSWORD).await.unwrap();
    }
    grant_role(client, "root", "root").await.unwrap();
    enable(client).await.unwrap();
    let idle = &signed_in(client, "idle").await;
    let root = &signed_in(client, "root").await;
    let mut watches = Watches::open(root).await;
    watches.create(key("k")).await;
    let busy_token = token(client, "busy", PASSWORD).await.unwrap();
    let busy = &with_token(client, &busy_token);

    let (first_expiry, mut expiries) = (session_expiry(node, "busy"), BTreeSet::new());
    while clock::wall() <= first_expiry.max(session_expiry(node, "idle")) {
        roles_of(busy, "busy").await.unwrap();
        expiries.insert(session_expiry(node, "busy"));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(expiries.len() <= 4, "at most one write per TTL: {expiries:?}");
    assert_eq!(token(client, "busy", PASSWORD).await.unwrap(), busy_token);
    roles_of(&with_token(other, &busy_token), "busy").await.unwrap();
    for _ in 0..2 {
        assert_error(roles_of(idle, "idle").await, Unauthenticated, INVALID_TOKEN);
    }
    put(root, "k", "v").await.unwrap();
    assert_eq!(watches.next().await.events.len(), 1);

    let change =
        pb::AuthUserChangePasswordRequest { name: "busy".into(), password: PASSWORD.into(), ..Default::default() };
    call!(root, "UserChangePassword", change).unwrap();
    assert_error(roles_of(busy, "busy").await, Unauthenticated, INVALID_TOKEN);
}

#[apply(one_worker_test!)]
async fn the_member_that_receives_a_request_decides_on_short_passwords_and_shared_leases() {
    let mut like_etcd = EtcdConfig::default();
    (like_etcd.short_passwords, like_etcd.shared_leases) = (true, true);
    let cluster = support::cluster_with_etcd(&[like_etcd, EtcdConfig::default()]).await;
    let (client, strict) = (&client_of(&cluster.nodes[0]).await, &connect(&cluster.nodes[1].url));
    assert_eq!(add_user(strict, "root", "123").await.unwrap_err().code(), InvalidArgument);
    add_role(client, "team/a").await.unwrap();
    grant(client, "team/a", permission(Type::Readwrite, "k1", "k3")).await.unwrap();
    for (user, role) in [("root", "root"), ("Jane Doe", "team/a")] {
        add_user(client, user, "123").await.unwrap();
        grant_role(client, user, role).await.unwrap();
    }
    enable(client).await.unwrap();
    let root = &with_token(client, &token(client, "root", "123").await.unwrap());
    let jane_token = token(client, "Jane Doe", "123").await.unwrap();
    let (jane, strict_jane) = (&with_token(client, &jane_token), &with_token(strict, &jane_token));
    for (id, key) in [(1, "k1"), (2, "k3")] {
        lease::grant(root, id, 600).await.unwrap();
        lease::attach(root, key, id).await;
    }

    lease::attach(jane, "k2", 1).await;
    assert_eq!(lease::keep_alive(jane, &[1]).await.unwrap(), [(1, 600)]);
    assert_eq!(lease::time_to_live(jane, 1, true).await.unwrap().keys, ["k1", "k2"]);
    assert_error(lease::try_list(jane).await, PermissionDenied, DENIED);
    assert_eq!((lease::list(root).await, lease::list(strict_jane).await), (vec![2, 1], vec![]));
    lease::time_to_live(jane, 2, false).await.unwrap();
    assert_error(lease::time_to_live(jane, 2, true).await, PermissionDenied, DENIED);
    assert_error(lease::keep_alive(jane, &[2]).await, PermissionDenied, DENIED);
    assert_error(lease::revoke(jane, 2).await, PermissionDenied, DENIED);
    assert_error(lease::revoke(strict_jane, 1).await, PermissionDenied, DENIED);
    lease::revoke(root, 2).await.unwrap();
    assert_eq!(lease::list(jane).await, [1]);
    lease::revoke(jane, 1).await.unwrap();
    assert_eq!(get(strict_jane, "k1").await.unwrap().count, 0);

    let change = pb::AuthUserChangePasswordRequest { name: "Jane Doe".into(), ..Default::default() };
    call!(root, "UserChangePassword", change).unwrap();
    assert_error(token(client, "Jane Doe", "").await, InvalidArgument, AUTH_FAILED);
    let change = pb::AuthUserChangePasswordRequest { name: "root".into(), ..Default::default() };
    assert!(
        call!(root, "UserChangePassword", change).unwrap_err().message().contains("no administrator would be left")
    );

    call!(root, "AuthDisable", pb::AuthDisableRequest {}).unwrap();
    call!(client, "UserDelete", pb::AuthUserDeleteRequest { name: "root".into() }).unwrap();
    let options = Some(UserAddOptions { no_password: true });
    call!(client, "UserAdd", pb::AuthUserAddRequest { name: "root".into(), options, ..Default::default() }).unwrap();
    grant_role(client, "root", "root").await.unwrap();
    assert!(enable(strict).await.unwrap_err().message().contains("no administrator would be left"));
    enable(client).await.unwrap();
}

#[apply(long_tier!)]
#[apply(one_worker_test!)]
async fn with_stale_permissions_the_last_member_serves_serializable_reads_and_snapshots_to_authorized_users() {
    let mut stale = EtcdConfig::default();
    stale.stale_permissions = true;
    let mut cluster = support::cluster_with_etcd(&[stale; 2]).await;
    let anonymous = &client_of(&cluster.nodes[0]).await;
    let (root, ada) = &root_and_ada(anonymous).await;
    put(root, "secret", "v").await.unwrap();
    get(root, "secret").await.unwrap();
    let mut watches = Watches::open(root).await;
    watches.create(key("secret")).await;
    cluster.stop(1).await;
    // A watch still needs confirmed permissions, so its end shows that they are stale.
    assert!(watches.try_next().await.is_err());

    let read = async |client: &Client| {
        let request = pb::RangeRequest { key: bytes("secret"), serializable: true, ..Default::default() };
        let response: Result<pb::RangeResponse, Status> = client.unary("/etcdserverpb.KV/Range", request).await;
        response
    };
    assert_eq!(read(root).await.unwrap().kvs[0].value, "v");
    assert_error(read(ada).await, PermissionDenied, DENIED);
    assert_eq!(read(anonymous).await.unwrap_err().code(), InvalidArgument);
    assert_eq!(snapshot(root).await.unwrap().last().unwrap().remaining_bytes, 0);
    assert_error(snapshot(ada).await, PermissionDenied, DENIED);
}

#[apply(one_worker_test!)]
async fn a_password_is_hashed_with_the_configured_bcrypt_cost() {
    let node = support::single_node_with_etcd(|etcd| (etcd.snapshots, etcd.bcrypt_cost) = (true, Some(5))).await;
    add_user(&client_of(&node).await, "ada", PASSWORD).await.unwrap();
    let users = node.node.users();
    assert!(users.users().next().unwrap().1.password.as_ref().unwrap().starts_with("$2a$05$"));
}
