//! Authorization of commands: in `apply` at the newest level, and with the same results before proposing at levels 8
//! and 9.

mod etcd_rules;

use bytes::Bytes;

use super::super::access::authorize::CLAIM_VALUE_BYTES_MAX;
use super::super::internal::responses::{RESPONSES_MAX, RETENTION_MS};
use super::super::*;
use super::harness::{Harness, key, put_op};
use crate::state::command::{Command, Operation};
use crate::test_support::golden;
use crate::types::{InternalRevision, KeyRange, LeaseId, Revision, Selector, Term, WallTime};

const NOT_SIGNED_IN: Outcome = Err(Rejection::Denied(Denial::NotSignedIn));

/// A cluster at one level. At an old level it checks and logs commands as the nodes that wrote such logs did.
struct Cluster {
    harness: Harness,
    now: WallTime,
}

fn at_each_level(test: impl Fn(Cluster)) {
    test(Cluster::new(Level::LINKED_VALUES));
    test(Cluster::new(Level::CHECKED_APPLY));
    test(Cluster::new(Level::OWN_CLAIMS));
}

impl Cluster {
    fn new(level: Level) -> Self {
        let mut cluster = Self { harness: Harness::new(), now: WallTime::new(1_000) };
        cluster.system(Operation::Raise(level));
        cluster
    }

    fn applied(&self) -> &Applied {
        self.harness.machine.applied()
    }

    fn view(&self) -> StateView {
        self.harness.machine.reader().view()
    }

    /// Applies a command as it is, without checks before proposing.
    fn apply(&mut self, principal: Principal, operation: Operation) -> Outcome {
        self.harness.run(Command { proposed_at: self.now, principal, request: None, operation })
    }

    fn submit(&mut self, principal: &Principal, request: Option<RequestId>, operation: Operation) -> Outcome {
        let mut command = Command { proposed_at: self.now, principal: principal.clone(), request, operation };
        let level = self.applied().level;
        let users = self.applied().users.clone();
        let view = self.view();
        if level < command.authorized_at() {
            view.authorize(&users, &command, self.now).unwrap()?;
        }
        if level >= Level::CHECKED_APPLY {
            return self.harness.run(command);
        }
        if let Some(request) = &mut command.request
            && let Some(name) = view.stored_name(&users, principal, request).unwrap()
        {
            request.key = name;
        }
        command.principal = command.principal.for_level(level);
        self.harness.run(command).map_err(|rejection| users.redact(principal, rejection))
    }

    fn run(&mut self, principal: &Principal, operation: Operation) -> Outcome {
        self.submit(principal, None, operation)
    }

    fn write(&mut self, principal: &Principal, op: TxnOp) -> Outcome {
        self.run(principal, txn(op))
    }

    fn write_once(&mut self, principal: &Principal, name: &str, op: TxnOp) -> Outcome {
        let request = RequestId::new(own_name(principal, name), 7);
        self.submit(principal, Some(request), txn(op))
    }

    fn system(&mut self, operation: Operation) {
        self.apply(Principal::System, operation).unwrap();
    }

    fn change(&mut self, change: UserChange) {
        self.system(Operation::Users(change));
    }

    fn enable(&mut self) -> Principal {
        self.change(UserChange::TurnOn { id: "root".into(), token: token("root") });
        by_token("root")
    }

    /// Creates a user with a role and a token of the same name.
    fn user(&mut self, name: &str, grants: &[&str]) -> Principal {
        self.set_role(name, grants);
        self.change(UserChange::SetUser { name: name.into(), roles: Some(vec![name.into()]), password: None });
        self.change(UserChange::AddToken { id: name.into(), token: token(name) });
        by_token(name)
    }

    fn set_role(&mut self, name: &str, grants: &[&str]) {
        let grants = grants.iter().map(|grant| Grant::parse(grant).unwrap()).collect();
        self.change(UserChange::SetRole { name: name.into(), grants });
    }

    fn may_keep_alive(&self, principal: &Principal, lease: u64) -> bool {
        self.view().authorize_keep_alive(&self.applied().users, principal, LeaseId::new(lease)).unwrap().is_ok()
    }

    fn record(&self, name: &str) -> Option<RecordMeta> {
        self.view().get(&key(name)).unwrap().map(|record| record.meta)
    }

    fn outcome_for(&self, principal: &Principal, name: &str) -> Result<bool, Denial> {
        let found = self.view().stored_response_for(&self.applied().users, principal, &own_name(principal, name));
        found.unwrap().map(|found| found.is_some())
    }
}

fn own_name(principal: &Principal, name: &str) -> String {
    principal.user().map_or_else(|| name.to_owned(), |user| format!("{name}\n{user}"))
}

fn token(user: &str) -> Token {
    Token { user: user.into(), digest: [7; 32], expires: None, note: String::new() }
}

fn by_token(user: &str) -> Principal {
    Principal::authenticated(user, Credential::Token { id: user.into() })
}

fn txn(op: TxnOp) -> Operation {
    Operation::Txn(Txn { success: vec![op], ..Txn::default() })
}

fn leased(name: &str, lease: u64) -> TxnOp {
    TxnOp::Put { key: key(name), value: "v".into(), lease: LeaseId::new(lease) }
}

fn expiring(name: &str, lease: u64) -> TxnOp {
    TxnOp::PutFor { key: key(name), value: "v".into(), lease: LeaseId::new(lease), ttl_ms: 1_000 }
}

fn grant(lease: u64) -> TxnOp {
    TxnOp::Grant { lease: LeaseId::new(lease), ttl_ms: 1_000 }
}

fn revoke(lease: u64) -> TxnOp {
    TxnOp::Revoke { lease: LeaseId::new(lease) }
}

fn get(name: &str) -> TxnOp {
    TxnOp::Get { selector: Selector::Key(key(name)), limit: 1, keys_only: false }
}

fn is_forbidden(outcome: &Outcome) -> bool {
    matches!(outcome, Err(Rejection::Denied(Denial::NotAllowed { .. } | Denial::LeaseOfOther { .. })))
}

fn mirror(prefix: &'static str) -> Operation {
    let name = "copy".into();
    let declaration = Bytes::new();
    let prefixes = vec![prefix.into()];
    Operation::Mirror(MirrorChange::Add { name, declaration, prefixes, is_paused: false, overwrites: true })
}

fn admin_operations() -> Vec<Operation> {
    vec![
        Operation::Users(UserChange::SetUser { name: "x".into(), roles: Some(vec!["admin".into()]), password: None }),
        Operation::Users(UserChange::AddToken { id: "stolen".into(), token: token("root") }),
        Operation::Target(TargetChange::Add { name: "t".into(), declaration: "d".into() }),
        Operation::Quota(QuotaChange::Set { prefix: "q/".into(), limit_bytes: 1, force: true }),
        Operation::Compact(Revision::ZERO),
        Operation::Raise(Level::USERS),
        mirror("m/"),
        Operation::Users(UserChange::TurnOff),
    ]
}

#[test]
fn admin_operations_need_a_caller_who_is_an_administrator_now() {
    at_each_level(|mut cluster| {
        let root = cluster.enable();
        let demoted = cluster.user("ada", &["admin:"]);
        let deleted = cluster.user("bob", &["admin:"]);
        cluster.set_role("ada", &["write:", "admin:app/"]);
        cluster.change(UserChange::RemoveUser { name: "bob".into() });
        for operation in admin_operations() {
            let before = cluster.applied().hash;
            for stranger in [&Principal::Anonymous, &Principal::setup(), &deleted] {
                assert_eq!(cluster.run(stranger, operation.clone()), NOT_SIGNED_IN, "{stranger:?} {operation:?}");
            }
            assert!(is_forbidden(&cluster.run(&demoted, operation.clone())), "{operation:?}");
            assert_eq!(cluster.applied().hash, before);
            assert_eq!(cluster.run(&root, operation), Ok(Reply::Done));
        }
        let compact = || Operation::Compact(Revision::ZERO);
        assert_eq!(cluster.run(&deleted, compact()), NOT_SIGNED_IN, "the caller did not present the setup secret");
        assert_eq!(cluster.run(&Principal::setup(), compact()), Ok(Reply::Done));
    });
}

#[test]
fn a_credential_that_is_no_longer_valid_is_rejected() {
    at_each_level(|mut cluster| {
        cluster.enable();
        let revoked = cluster.user("ada", &["write:"]);
        let set_password =
            |hash: &str| UserChange::SetUser { name: "ada".into(), roles: None, password: Some(hash.into()) };
        let expires = WallTime::new(2_000);
        cluster.change(set_password("first"));
        cluster.change(UserChange::AddToken {
            id: "short".into(),
            token: Token { expires: Some(expires), ..token("ada") },
        });
        let ada = |credential| Principal::authenticated("ada", credential);
        let callers = [
            revoked,
            ada(Credential::Token { id: "short".into() }),
            ada(Credential::password("first")),
            ada(Credential::Jwt { expires }),
        ];
        for caller in &callers {
            cluster.write(caller, put_op("k", "v")).unwrap();
        }
        cluster.change(UserChange::RemoveToken { id: "ada".into() });
        cluster.change(set_password("second"));
        cluster.now = expires;
        for caller in callers.iter().chain([&ada(Credential::Token { id: "root".into() })]) {
            assert_eq!(cluster.write(caller, put_op("k", "v")), NOT_SIGNED_IN, "{caller:?}");
        }
        cluster.write(&ada(Credential::Certificate), put_op("k", "v")).unwrap();
        cluster.change(UserChange::RemoveUser { name: "ada".into() });
        assert_eq!(cluster.write(&ada(Credential::Certificate), put_op("k", "v")), NOT_SIGNED_IN);
        cluster.user("ada", &["write:"]);
        assert_eq!(cluster.write(&ada(Credential::password("second")), put_op("k", "v")), NOT_SIGNED_IN);
    });
}

fn set_user(name: &str, roles: &[&str]) -> UserChange {
    let roles = Some(roles.iter().map(|role| (*role).to_owned()).collect());
    UserChange::SetUser { name: name.into(), roles, password: None }
}

fn by_claims(user: &str, mappings: &[&str]) -> Principal {
    let mappings = mappings.iter().map(|name| (*name).to_owned()).collect();
    Principal::authenticated(user, Credential::MappedJwt { expires: WallTime::new(5_000), mappings })
}

fn is_invalid(outcome: &Outcome) -> bool {
    matches!(outcome, Err(Rejection::Denied(Denial::Invalid(_))))
}

#[test]
fn provider_names_and_claim_mappings_are_accepted_from_format_level_9() {
    let mut cluster = Cluster::new(Level::LINKED_VALUES);
    let changes = [
        set_user("system:serviceaccount:shop:api", &[]),
        set_user("claim:groups=ops", &[]),
        UserChange::TurnOn { id: "first".into(), token: token("ada@corp.example") },
    ];
    for change in changes.clone() {
        assert!(is_invalid(&cluster.apply(Principal::System, Operation::Users(change))));
    }
    assert_eq!(cluster.applied().users.users().count(), 0);
    cluster.system(Operation::Raise(Level::CHECKED_APPLY));
    for change in changes {
        cluster.change(change);
    }
    assert_eq!(cluster.applied().users.users().count(), 3);
}

#[test]
fn a_jwt_claim_mapping_grants_the_roles_it_has_when_the_command_is_applied() {
    let mut cluster = Cluster::new(Level::CHECKED_APPLY);
    cluster.enable();
    cluster.user("ada", &["write:ada/"]);
    cluster.set_role("ops", &["write:ops/"]);
    let ada = by_claims("ada", &["claim:groups=ops"]);
    let guest = by_claims("auth0|1", &["claim:groups=ops"]);
    let compact = || Operation::Compact(Revision::new(1));
    assert_eq!(cluster.write(&guest, put_op("ops/1", "v")), NOT_SIGNED_IN, "a role of the same name is not a mapping");
    cluster.change(set_user("claim:groups=ops", &["ops"]));
    for (caller, name) in [(&guest, "ops/1"), (&ada, "ops/1"), (&ada, "ada/1")] {
        cluster.write(caller, put_op(name, "v")).unwrap();
    }
    assert!(
        is_forbidden(&cluster.write(&guest, put_op("ada/1", "v"))) && is_forbidden(&cluster.run(&guest, compact()))
    );

    cluster.write(&guest, grant(1)).unwrap();
    assert!(cluster.may_keep_alive(&guest, 1) && !cluster.may_keep_alive(&ada, 1));
    cluster.write_once(&guest, "once", put_op("ops/2", "v")).unwrap();
    assert_eq!((cluster.outcome_for(&guest, "once"), cluster.outcome_for(&ada, "once")), (Ok(true), Ok(false)));

    cluster.change(set_user("claim:groups=ops", &[ADMIN_ROLE]));
    cluster.run(&guest, compact()).unwrap();
    cluster.change(UserChange::RemoveUser { name: "claim:groups=ops".into() });
    assert_eq!(cluster.write(&guest, put_op("ops/1", "v")), NOT_SIGNED_IN);
    assert!(!cluster.may_keep_alive(&guest, 1) && is_forbidden(&cluster.write(&ada, put_op("ops/1", "v"))));

    cluster.change(set_user("claim:groups=ops", &["ops"]));
    cluster.now = WallTime::new(5_000);
    assert_eq!(cluster.write(&guest, put_op("ops/1", "v")), NOT_SIGNED_IN);
}

#[test]
fn a_claim_mapping_cannot_authenticate_and_a_user_cannot_serve_as_a_claim_mapping() {
    let mut cluster = Cluster::new(Level::CHECKED_APPLY);
    let name = "claim:groups=ops";
    cluster.change(set_user(name, &[ADMIN_ROLE]));
    for change in [
        UserChange::SetUser { name: name.into(), roles: None, password: Some("hash".into()) },
        UserChange::AddToken { id: "a".into(), token: token(name) },
        UserChange::TurnOn { id: "a".into(), token: token(name) },
        set_user(name, &[ADMIN_ROLE; 17]),
    ] {
        assert!(is_invalid(&cluster.apply(Principal::System, Operation::Users(change))));
    }
    cluster.enable();
    let jwt = Credential::Jwt { expires: WallTime::new(5_000) };
    for caller in [Principal::authenticated(name, jwt), by_claims(name, &[name]), by_claims("eve", &["root"])] {
        assert_eq!(cluster.write(&caller, put_op("k", "v")), NOT_SIGNED_IN, "{caller:?}");
    }
}

#[test]
fn each_jwt_caller_without_a_user_record_has_a_separate_limit_of_stored_responses() {
    let mut cluster = Cluster::new(Level::CHECKED_APPLY);
    cluster.enable();
    cluster.change(set_user("claim:groups=ops", &[ADMIN_ROLE]));
    let [one, other] = ["auth0|1", "auth0|2"].map(|user| by_claims(user, &["claim:groups=ops"]));
    let stored = (0..=RESPONSES_MAX).filter(|at| cluster.write_once(&one, &at.to_string(), put_op("k", "v")).is_ok());
    assert_eq!(stored.count() as u64, RESPONSES_MAX);
    cluster.write_once(&other, "0", put_op("k", "v")).unwrap();
}

#[test]
fn a_caller_with_claim_mappings_has_a_stable_encoding_within_its_size_estimate() {
    let bytes = postcard::to_vec(&by_claims("a", &["claim:g=o"])).unwrap();
    assert_eq!(bytes, b"\x03\x01\x01a\x06\x88\x27\x01\x09claim:g=o");
    let long = "n".repeat(255);
    let largest = by_claims(&long, &[long.as_str(); CLAIM_MAPPINGS_MAX]);
    assert!(postcard::to_vec(&largest).unwrap().len() <= largest.payload_len());
}

#[test]
fn users_manage_their_own_tokens_and_cannot_extend_their_access() {
    at_each_level(|mut cluster| {
        cluster.enable();
        cluster.user("ada", &[]);
        let ada = Principal::authenticated("ada", Credential::Jwt { expires: WallTime::new(5_000) });
        let add = |expires: Option<u64>| {
            let token = Token { expires: expires.map(WallTime::new), ..token("ada") };
            Operation::Users(UserChange::AddToken { id: "new".into(), token })
        };
        let remove = |id: &str| Operation::Users(UserChange::RemoveToken { id: id.into() });
        assert!(is_forbidden(&cluster.run(&ada, add(None))));
        assert!(is_forbidden(&cluster.run(&ada, add(Some(5_001)))));
        cluster.run(&ada, add(Some(5_000))).unwrap();
        cluster.run(&ada, remove("new")).unwrap();
        assert!(matches!(cluster.run(&ada, remove("root")), Err(Rejection::Denied(Denial::Unknown { .. }))));
    });
}

#[test]
fn after_the_raise_to_format_level_9_only_the_clusters_own_commands_need_no_credential() {
    let mut cluster = Cluster::new(Level::LINKED_VALUES);
    let root = cluster.enable();
    let too_low = Rejection::LevelTooLow { level: Level::LINKED_VALUES, needed: Level::CHECKED_APPLY };
    assert_eq!(cluster.apply(root.clone(), txn(put_op("k", "v"))), Err(too_low));
    // An old log holds admin commands without a caller.
    cluster.apply(Principal::Anonymous, Operation::Compact(Revision::ZERO)).unwrap();
    cluster.write(&root, expiring("a", 1)).unwrap();
    cluster.write(&root, expiring("b", 2)).unwrap();
    cluster.system(Operation::Raise(Level::CHECKED_APPLY));
    assert_eq!(cluster.apply(root.clone().for_level(Level::LINKED_VALUES), txn(put_op("k", "v"))), NOT_SIGNED_IN);
    assert_eq!(cluster.apply(Principal::Anonymous, Operation::Compact(Revision::ZERO)), NOT_SIGNED_IN);
    cluster.apply(root, txn(put_op("k", "v"))).unwrap();
    for (principal, lease) in [(Principal::System, 1), (Principal::Anonymous, 2)] {
        let leases = vec![LeaseId::new(lease)];
        let turn = cluster.applied().internal.turn;
        cluster.apply(principal, Operation::Expire(Expiry { leases, term: Term::new(1), turn })).unwrap();
    }
    assert_eq!((cluster.record("a"), cluster.record("b")), (None, None));
}

#[test]
fn the_lock_permission_allows_only_a_create_if_absent_of_one_lock_key_with_a_short_value() {
    at_each_level(|mut cluster| {
        cluster.enable();
        let ada = cluster.user("ada", &["lock:orders/"]);
        cluster.write(&ada, grant(31)).unwrap();
        let claim = |names: &[&str], bytes: usize| {
            let target = CompareTarget::CreateRevision(Revision::ZERO);
            let operator = CompareOperator::Equal;
            let guard = |name: &&str| Compare { key: key(name), target: target.clone(), operator };
            let put =
                |name: &&str| TxnOp::Put { key: key(name), value: vec![0; bytes].into(), lease: LeaseId::new(31) };
            let compares = names.iter().map(guard).collect();
            let success = names.iter().map(put).collect();
            Operation::Txn(Txn { compares, success, failure: Vec::new() })
        };
        assert!(is_forbidden(&cluster.write(&ada, leased("orders/1f", 31))), "a plain put");
        assert!(is_forbidden(&cluster.run(&ada, claim(&["orders/1f"], CLAIM_VALUE_BYTES_MAX + 1))));
        assert!(is_forbidden(&cluster.run(&ada, claim(&["orders/1f", "orders/a/1f"], 1))));
        cluster.run(&ada, claim(&["orders/1f"], CLAIM_VALUE_BYTES_MAX)).unwrap();
        assert!(cluster.record("orders/1f").is_some() && cluster.may_keep_alive(&ada, 31));
        cluster.write(&ada, revoke(31)).unwrap();
        assert_eq!(cluster.record("orders/1f"), None);
    });
}

/// Every way to read one key. The last is the create revision comparison that guards a lock claim.
fn reads_of(name: &str) -> [Operation; 6] {
    let get = TxnOp::Get { selector: Selector::Key(key(name)), limit: 1, keys_only: false };
    let nested = TxnOp::Txn(Box::new(Txn { failure: vec![get.clone()], ..Txn::default() }));
    let compare = |target| {
        let compares = vec![Compare { key: key(name), target, operator: CompareOperator::Greater }];
        Operation::Txn(Txn { compares, ..Txn::default() })
    };
    [
        txn(get),
        txn(nested),
        compare(CompareTarget::Value("m".into())),
        compare(CompareTarget::Version(1)),
        compare(CompareTarget::ModRevision(Revision::ZERO)),
        compare(CompareTarget::CreateRevision(Revision::ZERO)),
    ]
}

#[test]
fn without_the_read_permission_only_the_callers_own_lock_key_is_readable() {
    at_each_level(|mut cluster| {
        for op in [grant(1), leased("svc/db/1", 1)] {
            cluster.write(&Principal::Anonymous, op).unwrap();
        }
        let root = cluster.enable();
        for op in [grant(2), leased("svc/db/2", 2)] {
            cluster.write(&root, op).unwrap();
        }
        for (name, permission, lease) in [("ada", "write:svc/", 3), ("bob", "lock:svc/", 4)] {
            let user = cluster.user(name, &[permission]);
            let own = format!("svc/db/{lease}");
            cluster.write(&user, grant(lease)).unwrap();
            cluster.write(&root, leased(&own, lease)).unwrap();
            let only_guard = [false, false, false, false, false, true];
            for (claim, expected) in [
                (own.as_str(), [true; 6]),
                // The lease is root's, whether the key exists or not.
                ("svc/db/2", [false; 6]),
                ("svc/absent/2", [false; 6]),
                // The lease has no owner, or does not exist.
                ("svc/db/1", only_guard),
                ("svc/db/9", only_guard),
            ] {
                let allowed = reads_of(claim).map(|read| !is_forbidden(&cluster.run(&user, read)));
                assert_eq!(allowed, expected, "{claim} with {permission}");
                let is_reserved = cluster.view().may_get(&cluster.applied().users, &user, &Selector::Key(key(claim)));
                assert_eq!(is_reserved, claim == own, "memory for {claim} with {permission}");
            }
        }
    });
}

#[test]
fn below_format_level_10_apply_still_allows_reading_the_lock_key_of_another_user() {
    let mut cluster = Cluster::new(Level::CHECKED_APPLY);
    let root = cluster.enable();
    let ada = cluster.user("ada", &["write:svc/"]);
    for op in [grant(2), leased("svc/db/2", 2)] {
        cluster.write(&root, op).unwrap();
    }
    assert!(reads_of("svc/db/2").into_iter().all(|read| cluster.apply(ada.clone(), read).is_ok()));
    cluster.system(Operation::Raise(Level::OWN_CLAIMS));
    assert!(reads_of("svc/db/2").into_iter().all(|read| is_forbidden(&cluster.apply(ada.clone(), read))));
}

#[test]
fn a_lease_owner_cannot_revoke_or_renew_it_without_write_permission_on_its_keys() {
    at_each_level(|mut cluster| {
        cluster.enable();
        let ada = cluster.user("ada", &["write:"]);
        let bob = cluster.user("bob", &["write:secret"]);
        cluster.write(&ada, expiring("secret", 1)).unwrap();
        cluster.write(&ada, grant(3)).unwrap();
        cluster.write(&ada, leased("secret-too", 3)).unwrap();
        cluster.change(UserChange::RemoveUser { name: "ada".into() });
        let ada = cluster.user("ada", &[]);
        cluster.write(&bob, expiring("secret", 2)).unwrap();
        let lease = cluster.record("secret").unwrap().lease.get();
        assert_eq!(lease, if cluster.applied().level >= Level::CHECKED_APPLY { 2 } else { 1 });
        for lease in [lease, 3] {
            let refused = cluster.write(&ada, revoke(lease));
            assert!(is_forbidden(&refused) && !refused.unwrap_err().to_string().contains("secret"));
            assert!(!cluster.may_keep_alive(&ada, lease));
        }
        assert!(cluster.record("secret").is_some() && cluster.record("secret-too").is_some());
    });
}

#[test]
fn a_lease_without_an_owner_is_used_only_by_users_who_may_write_its_keys() {
    at_each_level(|mut cluster| {
        cluster.write(&Principal::Anonymous, grant(1)).unwrap();
        cluster.write(&Principal::Anonymous, leased("ada/a", 1)).unwrap();
        cluster.enable();
        let ada = cluster.user("ada", &["write:ada/"]);
        let bob = cluster.user("bob", &["write:bob/"]);
        assert!(is_forbidden(&cluster.write(&bob, leased("bob/a", 1))) && !cluster.may_keep_alive(&bob, 1));
        cluster.write(&ada, leased("ada/b", 1)).unwrap();
        assert!(cluster.may_keep_alive(&ada, 1));
        cluster.write(&ada, revoke(1)).unwrap();
    });
}

#[test]
fn a_rejection_discloses_nothing_that_the_caller_may_not_read() {
    at_each_level(|mut cluster| {
        cluster.write(&Principal::Anonymous, expiring("secret/key", 1)).unwrap();
        cluster.system(Operation::Quota(QuotaChange::Set { prefix: "q/".into(), limit_bytes: 800, force: true }));
        cluster.write(&Principal::Anonymous, put_op("q/a", vec![0; 774])).unwrap();
        cluster.harness.count_quotas();
        cluster.write(&Principal::Anonymous, put_op("m/secret/a", "v")).unwrap();
        cluster.system(mirror("m/secret/"));
        let root = cluster.enable();
        let ada = cluster.user("ada", &["write:"]);
        let delete = TxnOp::Delete { selector: Selector::Range(KeyRange::prefix("m/").unwrap()) };
        for (op, secret) in [(leased("k", 1), "secret"), (put_op("q/b", vec![0; 99]), "777"), (delete, "secret")] {
            let for_root = cluster.write(&root, op.clone()).unwrap_err().to_string();
            let for_ada = cluster.write(&ada, op).unwrap_err();
            assert!(for_root.contains(secret), "{for_root}");
            assert!(!format!("{for_ada} {for_ada:?}").contains(secret), "{for_ada:?}");
        }
    });
}

#[test]
fn one_user_cannot_fill_the_stored_responses_for_everybody() {
    for mut cluster in [Level::CHECKED_APPLY, Level::OWN_CLAIMS].map(Cluster::new) {
        cluster.enable();
        let eve = cluster.user("eve", &["read:"]);
        let bob = cluster.user("bob", &["write:"]);
        let outcomes: Vec<Outcome> =
            (0..3 * RESPONSES_MAX).map(|number| cluster.write_once(&eve, &format!("e{number}"), get("k"))).collect();
        let stored = outcomes.iter().filter(|outcome| outcome.is_ok()).count() as u64;
        assert_eq!(stored, RESPONSES_MAX);
        assert_eq!(outcomes.last(), Some(&Err(Rejection::TooManyAnswers { limit: RESPONSES_MAX })));
        cluster.write_once(&bob, "b", put_op("k", "v")).unwrap();
        assert_eq!(cluster.write_once(&eve, "e0", get("k")), outcomes[0], "a retry is still answered");
        cluster.harness.restore();
        assert!(cluster.write_once(&eve, "later", get("k")).is_err());
        cluster.now = WallTime::new(cluster.now.get() + RETENTION_MS);
        cluster.write_once(&eve, "later", get("k")).unwrap();
    }
}

#[test]
fn a_write_retried_after_authentication_was_enabled_or_disabled_is_applied_once() {
    at_each_level(|mut cluster| {
        let first = cluster.write_once(&Principal::Anonymous, "one", put_op("a", "v"));
        cluster.enable();
        let ada = cluster.user("ada", &["write:"]);
        assert_eq!(cluster.write_once(&ada, "one", put_op("a", "v")), first);
        assert_eq!(cluster.outcome_for(&ada, "one"), Ok(true));
        let second = cluster.write_once(&ada, "two", put_op("b", "v"));
        cluster.change(UserChange::TurnOff);
        assert_eq!(cluster.write_once(&Principal::Anonymous, "two", put_op("b", "v")), second);
        assert_eq!(cluster.outcome_for(&Principal::Anonymous, "two"), Ok(true));
        assert_eq!(["a", "b"].map(|name| cluster.record(name).unwrap().version), [1, 1]);
    });
}

#[test]
fn no_user_gets_another_users_stored_response_or_one_with_unreadable_keys() {
    at_each_level(|mut cluster| {
        cluster.write(&Principal::Anonymous, put_op("secret", "v")).unwrap();
        let anonymous = cluster.write_once(&Principal::Anonymous, "old", get("secret"));
        cluster.enable();
        let ada = cluster.user("ada", &["read:", "write:"]);
        let bob = cluster.user("bob", &["read:public"]);
        let of_ada = cluster.write_once(&ada, "new", put_op("secret", "w"));
        assert_eq!((cluster.outcome_for(&bob, "old"), cluster.outcome_for(&bob, "new")), (Ok(false), Ok(false)));
        // All requests here have the same fingerprint, as if it had been forged.
        for name in ["old", "new"] {
            let of_bob = cluster.write_once(&bob, name, get("public"));
            assert!(of_bob.is_ok() && of_bob != anonymous && of_bob != of_ada, "{of_bob:?}");
        }
        cluster.set_role("ada", &[]);
        assert!(!cluster.outcome_for(&ada, "new").unwrap_err().to_string().contains("secret"));
    });
}

#[test]
fn the_bytes_of_commands_with_callers_stay_readable() {
    let credentials = [
        Credential::Token { id: "0123456789abcdef".into() },
        Credential::password("$argon2id$"),
        Credential::Jwt { expires: WallTime::new(300) },
        Credential::Certificate,
        Credential::Embedded,
    ];
    let callers = credentials.map(|credential| Principal::authenticated("ada", credential));
    let expire =
        Operation::Expire(Expiry { leases: vec![LeaseId::new(1)], term: Term::new(2), turn: InternalRevision::new(3) });
    let operations = [txn(put_op("k", "v")), Operation::Compact(Revision::new(300)), expire].into_iter().cycle();
    let proposed_at = WallTime::new(1_700_000_000_000);
    let command = |(principal, operation)| Command { proposed_at, principal, request: None, operation };
    let principals = callers.into_iter().chain([Principal::setup(), Principal::System]);
    let commands: Vec<Command> = principals.zip(operations).map(command).collect();
    let stored = golden::check("commands-v5-callers", [("batch", Batch::new(&commands).as_bytes().to_vec())]);
    // Format, number of commands, and a kind that programs before level 9 recognize as newer.
    assert_eq!(stored["batch"][..3], [5, 7, 9]);
    let batch = Batch::from(Bytes::from(stored["batch"].clone()));
    assert_eq!((batch.proposed_at(), batch.commands()), (Some(proposed_at), Ok(commands.clone())));
    let at_level_eight =
        Command { principal: commands[0].principal.clone().for_level(Level::LINKED_VALUES), ..commands[0].clone() };
    assert_eq!(Batch::new(&[at_level_eight]).as_bytes()[0], 1);
}

#[test]
fn the_lock_permission_covers_a_lock_key_with_a_negative_lease_id_from_format_level_10() {
    at_each_level(|mut cluster| {
        cluster.enable();
        let ada = cluster.user("ada", &["lock:svc/"]);
        let bob = cluster.user("bob", &["lock:svc/"]);
        let lease = LeaseId::from_signed(-31).get();
        cluster.write(&ada, grant(lease)).unwrap();
        let claim = |name| {
            let target = CompareTarget::CreateRevision(Revision::ZERO);
            let compares = vec![Compare { key: key(name), target, operator: CompareOperator::Equal }];
            Operation::Txn(Txn { compares, success: vec![leased(name, lease)], ..Txn::default() })
        };
        assert!(is_forbidden(&cluster.run(&bob, claim("svc/a/-1f"))));
        assert_eq!(cluster.run(&ada, claim("svc/a/-1f")).is_ok(), cluster.applied().level >= Level::OWN_CLAIMS);
        cluster.run(&ada, claim("svc/b/ffffffffffffffe1")).unwrap();
        assert!(is_forbidden(&cluster.write(&bob, get("svc/a/-1f"))));
        cluster.write(&ada, revoke(lease)).unwrap();
    });
}
