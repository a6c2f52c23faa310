//! What format level 10 adds for etcd's clients: shared leases, extended tokens, names, and certificate-only root.

use super::*;
use crate::state::access::authorize::SHARED_REVOKE_KEYS_MAX;

impl Cluster {
    fn sharing_user(&mut self, name: &str, grants: &[&str]) -> Principal {
        self.user(name, grants).sharing_leases(Level::NEWEST)
    }

    fn edit(&mut self, edit: UserEdit) -> Outcome {
        self.apply(Principal::System, Operation::Users(UserChange::Edit(edit)))
    }

    fn add_expiring(&mut self, id: &str, expires: u64) {
        let token = Token { expires: Some(WallTime::new(expires)), ..token("root") };
        self.change(UserChange::AddToken { id: id.into(), token });
    }

    fn expiry(&self, id: &str) -> Option<u64> {
        Some(self.applied().users.token(id)?.expires?.get())
    }
}

fn enabled(level: Level) -> Cluster {
    let mut cluster = Cluster::new(level);
    cluster.enable();
    cluster
}

fn extend(ids: &[&str], expires: u64) -> UserEdit {
    UserEdit::ExtendSessions { expiries: ids.iter().map(|id| ((*id).to_owned(), WallTime::new(expires))).collect() }
}

#[test]
fn a_shared_lease_needs_the_write_permission_on_all_its_keys() {
    let mut cluster = enabled(Level::NEWEST);
    let ada = cluster.sharing_user("ada", &["write:both/", "write:ada/"]);
    let bob = cluster.sharing_user("bob", &["write:both/", "write:bob/"]);
    cluster.write(&ada, grant(1)).unwrap();
    cluster.write(&ada, leased("both/1", 1)).unwrap();
    assert!(is_forbidden(&cluster.write(&by_token("bob"), leased("bob/1", 1))), "the command must ask for sharing");
    cluster.write(&bob, leased("bob/1", 1)).unwrap();
    assert!(cluster.may_keep_alive(&bob, 1) && !cluster.may_keep_alive(&ada, 1));
    assert!(is_forbidden(&cluster.write(&ada, leased("ada/1", 1))) && is_forbidden(&cluster.write(&ada, revoke(1))));
    cluster.write(&bob, revoke(1)).unwrap();
    assert_eq!(cluster.record("both/1"), None);
}

#[test]
fn sharing_neither_releases_a_lock_by_the_lock_permission_nor_deletes_unexamined_keys() {
    let mut cluster = enabled(Level::NEWEST);
    let ada = cluster.sharing_user("ada", &["write:svc/", "write:k"]);
    let bob = cluster.sharing_user("bob", &["lock:svc/", "write:k"]);
    for op in [grant(1), leased("svc/a/1", 1), grant(2)] {
        cluster.write(&ada, op).unwrap();
    }
    for number in 0..=SHARED_REVOKE_KEYS_MAX {
        cluster.write(&ada, leased(&format!("k{number}"), 2)).unwrap();
    }
    for op in [revoke(1), TxnOp::Delete { selector: Selector::Key(key("svc/a/1")) }, revoke(2)] {
        assert!(is_forbidden(&cluster.write(&bob, op)));
    }
    cluster.write(&ada, revoke(2)).unwrap();
}

#[test]
fn an_extension_only_postpones_the_expiry_of_session_tokens_that_exist() {
    let mut cluster = enabled(Level::NEWEST);
    let ids = ["session-used", "session-longer", "session-revoked", "plain"];
    for (id, expires) in ids.into_iter().zip([2_000, 9_000, 2_000, 2_000]) {
        cluster.add_expiring(id, expires);
    }
    cluster.change(UserChange::RemoveToken { id: "session-revoked".into() });
    let ada = cluster.user("ada", &["write:"]);
    assert!(is_forbidden(&cluster.run(&ada, Operation::Users(UserChange::Edit(extend(&ids, 7_000))))));
    cluster.edit(extend(&ids, 5_000)).unwrap();
    assert_eq!(ids.map(|id| cluster.expiry(id)), [Some(5_000), Some(9_000), None, Some(2_000)]);
}

#[test]
fn an_expired_session_token_is_invalid_but_can_be_extended_for_a_day() {
    let mut cluster = enabled(Level::NEWEST);
    let root = Principal::authenticated("root", Credential::Token { id: "session-1".into() });
    cluster.add_expiring("session-1", 2_000);
    cluster.now = WallTime::new(3_000);
    cluster.add_expiring("session-2", 4_000);
    assert_eq!(cluster.write(&root, put_op("k", "v")), NOT_SIGNED_IN);
    cluster.edit(extend(&["session-1"], 5_000)).unwrap();
    cluster.write(&root, put_op("k", "v")).unwrap();
    cluster.now = WallTime::new(86_405_000);
    cluster.add_expiring("session-3", u64::MAX);
    assert_eq!(cluster.expiry("session-1"), None);
}

#[test]
fn extensions_sharing_and_the_names_of_etcd_need_format_level_10() {
    for level in [Level::CHECKED_APPLY, Level::ETCD_AUTH] {
        let mut cluster = enabled(level);
        let ada = cluster.sharing_user("ada", &["write:"]);
        let outcomes = [
            cluster.write(&ada, grant(1)),
            cluster.edit(extend(&[], 0)),
            cluster.edit(UserEdit::AddUser { name: "Jane Doe".into(), password: None }),
            cluster.edit(UserEdit::AddRole { name: "team/a: rw".into() }),
            cluster.edit(UserEdit::SetRole { name: "team/a: rw".into(), grants: Vec::new() }),
            cluster.apply(Principal::System, Operation::Users(set_user("Jane Doe", &["team/a: rw"]))),
        ];
        assert_eq!(outcomes.map(|outcome| outcome.is_ok()), [level == Level::ETCD_AUTH; 6]);
        assert!(is_invalid(&cluster.edit(UserEdit::AddUser { name: "a\nb".into(), password: None })));
        assert!(is_invalid(&cluster.edit(UserEdit::AddRole { name: "r".repeat(256) })));
    }
}

#[test]
fn a_cluster_whose_administrator_has_only_a_certificate_keeps_that_administrator() {
    let mut cluster = Cluster::new(Level::NEWEST);
    cluster.change(set_user("root", &["admin"]));
    cluster.edit(UserEdit::Enable { user: "root".into() }).unwrap();
    let root = Principal::authenticated("root", Credential::Certificate);
    cluster.run(&root, Operation::Users(set_user("ada", &[]))).unwrap();
    let refused = cluster.run(&root, Operation::Users(set_user("root", &[])));
    assert!(matches!(refused, Err(Rejection::Denied(Denial::Conflict(_)))), "{refused:?}");
}

#[test]
fn the_bytes_of_a_sharing_caller_and_of_an_extension_stay_the_same() {
    let caller = by_token("u").sharing_leases(Level::NEWEST);
    assert_eq!(postcard::to_vec(&caller).unwrap(), b"\x03\x02\x01u\x00\x01u");
    assert_eq!(postcard::to_vec(&extend(&["s"], 7)).unwrap(), b"\x0A\x01\x01s\x07");
}

#[test]
fn all_keys_decide_who_revokes_a_shared_lease_that_ends_in_several_revisions() {
    let mut cluster = enabled(Level::NEWEST);
    let ada = cluster.sharing_user("ada", &["write:k"]);
    let bob = cluster.sharing_user("bob", &["write:k", "write:z"]);
    cluster.write(&ada, grant(1)).unwrap();
    for number in 1..SHARED_REVOKE_KEYS_MAX {
        cluster.write(&ada, leased(&format!("k{number}"), 1)).unwrap();
    }
    cluster.write(&bob, leased("z", 1)).unwrap();
    assert!(is_forbidden(&cluster.write(&ada, revoke(1))));
    cluster.write(&bob, revoke(1)).unwrap();
}

#[test]
fn from_level_10_an_administrator_with_a_certificate_removes_the_last_one_with_a_token() {
    for level in [Level::CHECKED_APPLY, Level::ETCD_AUTH] {
        let mut cluster = enabled(level);
        cluster.change(set_user("ops", &["admin"]));
        let change = UserChange::RemoveUser { name: "root".into() };
        assert!(cluster.applied().users.check_leaves_administrator(&change).is_err());
        let outcomes = ["root", "ops"].map(|user| {
            let caller = Principal::authenticated(user, Credential::Certificate);
            cluster.run(&caller, Operation::Users(change.clone())).is_ok()
        });
        assert_eq!(outcomes, [false, level == Level::ETCD_AUTH]);
    }
}
