//! Tests of user and role commands, and of authorization in the state machine.

mod edits;

use super::tables::{ROLES_MAX, USER_TOKENS_MAX};
use super::*;
use crate::state::command::{Command, Operation};
use crate::state::{
    Batch, Compare, CompareOperator, CompareTarget, Credential, KeyScope, Outcome, Rejection, Reply, StateConfig,
    StateMachine, Txn, TxnOp, load,
};
use crate::storage::MemoryEngine;
use crate::test_support::golden;
use crate::types::{Key, LogIndex, LogPosition, NodeId, Selector, Term};

/// A state machine with its engine, last log index and clock.
struct Machine {
    machine: StateMachine,
    engine: Arc<MemoryEngine>,
    index: u64,
    now: WallTime,
}

impl Machine {
    fn new() -> Self {
        let engine = Arc::new(MemoryEngine::new());
        let machine = StateMachine::open(engine.clone(), StateConfig::default()).unwrap();
        let mut new = Self { machine, engine, index: 0, now: WallTime::new(1_000) };
        new.run(Principal::System, Operation::Raise(Level::USERS)).unwrap();
        new
    }

    fn run(&mut self, principal: Principal, operation: Operation) -> Outcome {
        self.index += 1;
        let position = LogPosition { term: Term::new(1), leader: NodeId::new(1), index: LogIndex::new(self.index) };
        let command = Command { proposed_at: self.now, principal, request: None, operation };
        self.machine.apply_entry(position, &[command]).unwrap().remove(0)
    }

    fn change(&mut self, change: UserChange) -> Result<(), Denial> {
        match self.run(Principal::System, Operation::Users(change)) {
            Ok(Reply::Done) => Ok(()),
            Err(Rejection::Denied(denial)) => Err(denial),
            other => panic!("{other:?}"),
        }
    }

    /// Whether a user may run one operation.
    fn run_as(&mut self, user: &str, op: TxnOp) -> Result<(), Denial> {
        let principal = if user.is_empty() { Principal::Anonymous } else { Principal::User(user.into()) };
        let before = (self.machine.applied().revision, self.machine.applied().hash);
        match self.run(principal, Operation::Txn(Txn { success: vec![op], ..Txn::default() })) {
            Ok(_) => Ok(()),
            Err(Rejection::Denied(denial)) => {
                assert_eq!((self.machine.applied().revision, self.machine.applied().hash), before);
                Err(denial)
            }
            Err(other) => panic!("{other}"),
        }
    }

    fn enable_auth(&mut self) {
        self.change(UserChange::TurnOn { id: "t0".into(), token: token("root") }).unwrap();
    }

    fn user(&mut self, name: &str, grants: &[(Permission, &str)]) {
        let grant =
            |(right, prefix): &(Permission, &str)| Grant { right: *right, prefix: prefix.as_bytes().to_vec().into() };
        self.change(UserChange::SetRole { name: name.into(), grants: grants.iter().map(grant).collect() }).unwrap();
        let roles = Some(vec![name.to_owned()]);
        let name = name.to_owned();
        self.change(UserChange::SetUser { name, roles, password: None }).unwrap();
    }
}

fn token(user: &str) -> Token {
    Token { user: user.into(), digest: [7; 32], expires: None, note: String::new() }
}

fn put(key: &str, lease: u64) -> TxnOp {
    TxnOp::Put { key: Key::new(key.to_owned()).unwrap(), value: "v".into(), lease: LeaseId::new(lease) }
}

fn selector(key: &str) -> Selector {
    Selector::Key(Key::new(key.to_owned()).unwrap())
}

#[test]
fn roles_are_enforced_only_while_authentication_is_enabled() {
    let mut machine = Machine::new();
    machine.run_as("", put("a", 0)).unwrap();
    machine.enable_auth();
    assert_eq!(machine.run_as("", put("a", 0)), Err(Denial::NotSignedIn));
    assert_eq!(machine.run_as("ada", put("a", 0)), Err(Denial::NotSignedIn), "there is no such user");
    machine.run_as("root", put("a", 0)).unwrap();
    machine.user("ada", &[(Permission::Write, "ada/"), (Permission::Read, "a")]);
    machine.run_as("ada", put("ada/x", 0)).unwrap();
    let denied = machine.run_as("ada", put("b", 0)).unwrap_err();
    assert_eq!(denied.to_string(), "ada may not write the key 'b'; grant the user a role with this permission");
    machine.change(UserChange::SetRole { name: "ada".into(), grants: Vec::new() }).unwrap();
    assert!(machine.run_as("ada", put("ada/x", 0)).is_err(), "the permission was revoked");
    machine.change(UserChange::TurnOff).unwrap();
    machine.run_as("", put("a", 0)).unwrap();
}

#[test]
fn authentication_is_enabled_only_once_and_the_last_administrator_cannot_be_removed() {
    let mut machine = Machine::new();
    machine.enable_auth();
    let again = UserChange::TurnOn { id: "t1".into(), token: token("mallory") };
    assert!(matches!(machine.change(again), Err(Denial::Conflict(_))));
    assert!(machine.machine.applied().users.user("mallory").is_none());
    let again = UserChange::TurnOn { id: "t0".into(), token: token("root") };
    machine.change(again).expect("a retry after a lost response succeeds");
    let expiring = Token { expires: Some(WallTime::new(9_000)), ..token("root") };
    machine.change(UserChange::AddToken { id: "t2".into(), token: expiring }).unwrap();
    for change in [
        UserChange::RemoveUser { name: "root".into() },
        UserChange::RemoveToken { id: "t0".into() },
        UserChange::SetUser { name: "root".into(), roles: Some(Vec::new()), password: None },
    ] {
        let refused = machine.change(change).unwrap_err().to_string();
        assert!(refused.starts_with("no administrator would be left"), "{refused}");
    }
    machine.change(UserChange::SetUser { name: "root".into(), roles: None, password: Some("hash".into()) }).unwrap();
    machine.change(UserChange::RemoveToken { id: "t0".into() }).unwrap();
}

#[test]
fn enabling_authentication_drops_earlier_credentials_of_the_first_administrator() {
    let mut machine = Machine::new();
    let name = "root".to_owned();
    let password = Some("known to somebody".to_owned());
    machine.change(UserChange::SetUser { name, roles: None, password }).unwrap();
    machine.change(UserChange::AddToken { id: "planted".into(), token: token("root") }).unwrap();
    machine.enable_auth();
    let users = machine.machine.applied().users.clone();
    assert_eq!((users.user("root").unwrap().password.as_ref(), users.tokens().count()), (None, 1));
}

#[test]
fn repeated_sign_ins_stay_within_the_token_limit_of_the_user() {
    let mut machine = Machine::new();
    machine.enable_auth();
    machine.user("ada", &[]);
    for number in 0..2 * USER_TOKENS_MAX {
        let expires = Some(WallTime::new(5_000 + number as u64));
        machine
            .change(UserChange::AddToken { id: format!("a{number}"), token: Token { expires, ..token("ada") } })
            .unwrap();
    }
    let of_ada = machine.machine.applied().users.tokens().filter(|(_, token)| token.user == "ada").count();
    assert_eq!(of_ada, USER_TOKENS_MAX);
}

#[test]
fn a_lease_belongs_to_the_user_who_granted_it() {
    let mut machine = Machine::new();
    let grant = |lease| TxnOp::Grant { lease: LeaseId::new(lease), ttl_ms: 1_000 };
    machine.run_as("", grant(1)).unwrap();
    machine.enable_auth();
    machine.user("ada", &[(Permission::Write, "")]);
    machine.user("bob", &[(Permission::Write, "")]);
    machine.run_as("ada", grant(2)).unwrap();
    machine.run_as("ada", put("a", 2)).unwrap();
    let other = Err(Denial::LeaseOfOther { lease: LeaseId::new(2) });
    assert_eq!(machine.run_as("bob", put("b", 2)), other);
    assert_eq!(machine.run_as("bob", TxnOp::Revoke { lease: LeaseId::new(2) }), other);
    machine.run_as("bob", put("b", 1)).expect("a lease from before authentication has no owner");
    machine.user("eve", &[(Permission::Write, "e")]);
    let denied = machine.run_as("eve", TxnOp::Revoke { lease: LeaseId::new(1) });
    assert_eq!(denied, Err(Denial::LeaseOfOther { lease: LeaseId::new(1) }), "eve may not delete its key");
    machine.run_as("bob", TxnOp::Revoke { lease: LeaseId::new(1) }).unwrap();
    machine.run_as("root", TxnOp::Revoke { lease: LeaseId::new(2) }).unwrap();
}

#[test]
fn the_lock_permission_covers_only_lock_claims() {
    let mut machine = Machine::new();
    machine.enable_auth();
    machine.user("ada", &[(Permission::Lock, "locks/")]);
    let claim = TxnOp::PutFor {
        key: Key::new("locks/a/1f").unwrap(),
        value: Bytes::new(),
        lease: LeaseId::new(31),
        ttl_ms: 1_000,
    };
    machine.run_as("ada", claim).unwrap();
    machine.run_as("ada", TxnOp::Get { selector: selector("locks/a/1f"), limit: 1, keys_only: false }).unwrap();
    assert!(machine.run_as("ada", put("locks/a/1f", 0)).is_err());
    // A key with the name of a lock claim, but without its lease, is not a claim.
    machine.run_as("root", put("locks/a", 0)).unwrap();
    assert!(machine.run_as("ada", TxnOp::Delete { selector: selector("locks/a") }).is_err());
    assert!(machine.run_as("ada", TxnOp::Delete { selector: selector("locks/x") }).is_err());
    machine.run_as("ada", TxnOp::Delete { selector: selector("locks/a/1f") }).unwrap();
}

#[test]
fn tokens_are_removed_after_they_expire_and_with_their_user() {
    let mut machine = Machine::new();
    machine.enable_auth();
    machine.user("ada", &[]);
    let until = |expires| Token { expires: Some(WallTime::new(expires)), ..token("ada") };
    machine.change(UserChange::AddToken { id: "a".into(), token: until(1_500) }).unwrap();
    machine.change(UserChange::AddToken { id: "b".into(), token: until(9_000) }).unwrap();
    machine.now = WallTime::new(2_000);
    machine.change(UserChange::AddToken { id: "c".into(), token: until(9_000) }).unwrap();
    let ids =
        |machine: &Machine| machine.machine.applied().users.tokens().map(|(id, _)| id.to_owned()).collect::<Vec<_>>();
    assert_eq!(ids(&machine), ["b", "c", "t0"]);
    machine.change(UserChange::RemoveUser { name: "ada".into() }).unwrap();
    assert_eq!(ids(&machine), ["t0"]);
    let of_removed_user = UserChange::AddToken { id: "d".into(), token: token("ada") };
    assert_eq!(machine.change(of_removed_user), Err(Denial::Unknown { kind: "user".into(), name: "ada".into() }));
}

#[test]
fn users_survive_checkpoints_and_copies() {
    let mut machine = Machine::new();
    machine.enable_auth();
    machine.user("ada", &[(Permission::Read, "a"), (Permission::Write, "b")]);
    let after = machine.machine.applied().clone();
    let pinned = machine.machine.pin();
    let copy = Arc::new(MemoryEngine::new());
    load(&*copy, pinned.applied(), pinned.records()).unwrap();
    assert_eq!(StateMachine::open(copy, StateConfig::default()).unwrap().applied(), &after);
    machine.machine.publish();
    machine.machine.checkpointer().run().unwrap();
    let engine = machine.engine.clone();
    drop(machine);
    assert_eq!(StateMachine::open(engine, StateConfig::default()).unwrap().applied(), &after);
}

#[test]
fn invalid_unknown_and_surplus_roles_are_rejected() {
    let mut machine = Machine::new();
    machine.enable_auth();
    let role = |name: &str| UserChange::SetRole { name: name.into(), grants: Vec::new() };
    let user = |name: &str, role: &str| UserChange::SetUser {
        name: name.into(),
        roles: Some(vec![role.to_owned()]),
        password: None,
    };
    assert!(matches!(machine.change(role("a b")), Err(Denial::Invalid(_))));
    assert!(matches!(machine.change(role(ADMIN_ROLE)), Err(Denial::Conflict(_))));
    assert!(matches!(machine.change(user("ada", "nothing")), Err(Denial::Unknown { .. })));
    for number in 0..ROLES_MAX {
        machine.change(role(&format!("r{number}"))).unwrap();
    }
    assert!(matches!(machine.change(role("more")), Err(Denial::Conflict(_))));
    machine.change(role("r0")).expect("an existing role can be changed");
}

/// A state in which no key has a lease, so that no key is a lock claim.
struct NoClaims;

impl LeaseLookup for NoClaims {
    fn owner(&self, _lease: LeaseId) -> Result<Option<String>, Error> {
        Ok(None)
    }

    fn keys(&self, _lease: LeaseId) -> Result<Option<Vec<Bytes>>, Error> {
        Ok(Some(Vec::new()))
    }

    fn lease_of(&self, _key: &[u8]) -> Result<Option<LeaseId>, Error> {
        Ok(Some(LeaseId::ZERO))
    }
}

/// A caller with or without claim mappings, and the numbers of its user and its mappings.
fn random_caller(random: &mut impl rand::RngExt, numbers: usize) -> (Principal, Vec<usize>) {
    let subjects: Vec<usize> = (0..random.random_range(1..4)).map(|_| random.random_range(0..numbers)).collect();
    let user = format!("u{}", subjects[0]);
    if subjects.len() == 1 {
        return (Principal::User(user), subjects);
    }
    let mut mappings: Vec<String> = subjects[1..].iter().map(|number| format!("claim:groups=g{number}")).collect();
    // The name of a user is not a mapping, and grants nothing.
    mappings.push(format!("u{}", random.random_range(0..numbers)));
    (Principal::authenticated(user, Credential::MappedJwt { expires: WallTime::new(1), mappings }), subjects)
}

/// Checks random requests by callers with random permissions against a simple model of prefixes, keys and ranges.
#[test]
fn no_request_accesses_a_key_outside_the_callers_permissions() {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    const USERS: usize = 40;
    let requests: usize = crate::test_support::scale::short_or_long(100_000, 1_000_000);
    let mut random = SmallRng::seed_from_u64(20);
    let text = |random: &mut SmallRng, least: usize| -> String {
        (0..random.random_range(least..4)).map(|_| ['a', 'b', '/'][random.random_range(0..3)]).collect()
    };
    // The model: the grants of each user.
    let mut granted: Vec<Vec<(Permission, KeyScope)>> = Vec::new();
    let mut tables = UserTables { is_on: true, ..UserTables::default() };
    for user in 0..USERS {
        let grants = (0..random.random_range(0..6)).map(|_| {
            let one = text(&mut random, 1).into();
            let other = text(&mut random, 1).into();
            let scope = match random.random_range(0..6) {
                0 => KeyScope::Key(one),
                1 | 2 => KeyScope::Range { end: Some(other).filter(|end| *end > one), start: one },
                _ => KeyScope::Prefix(text(&mut random, 0).into()),
            };
            (Permission::ALL[random.random_range(0..Permission::ALL.len())], scope)
        });
        let grants: Vec<(Permission, KeyScope)> = grants.collect();
        let roles = grants.iter().enumerate().map(|(at, (right, scope))| {
            let name = format!("{user}-{at}");
            let grant = ScopedGrant { right: *right, scope: scope.clone().normalized().unwrap() };
            tables.roles.insert(name.clone(), Role::new(Vec::new(), vec![grant]));
            name
        });
        let roles = roles.collect();
        let user_record = User { roles, password: None };
        Arc::make_mut(&mut tables.users).insert(format!("claim:groups=g{user}"), user_record.clone());
        Arc::make_mut(&mut tables.users).insert(format!("u{user}"), user_record);
        granted.push(grants);
    }
    let users = Users(Arc::new(tables));
    let may = |granted: &[&(Permission, KeyScope)], right: Permission, key: &str| {
        granted.iter().any(|(has, scope)| {
            let implies = match has {
                Permission::Admin => true,
                Permission::Read => right == Permission::Read || right == Permission::Watch,
                Permission::Write => right == Permission::Write || right == Permission::Lock,
                Permission::Watch | Permission::Lock => right == *has,
            };
            let key = key.as_bytes();
            implies
                && match scope {
                    KeyScope::Prefix(prefix) => key.starts_with(prefix),
                    KeyScope::Key(one) => key == &one[..],
                    KeyScope::Range { start, end } => {
                        &start[..] <= key && end.as_ref().is_none_or(|end| key < &end[..])
                    }
                }
        })
    };
    let mut allowed = 0;
    let mut refused = 0;
    while allowed + refused < requests {
        // Indexes from `USERS` on stand for users and claim mappings that do not exist.
        let (principal, subjects) = random_caller(&mut random, USERS + 5);
        let granted: Vec<_> = subjects.iter().filter_map(|number| granted.get(*number)).flatten().collect();
        let one = text(&mut random, 1);
        let other = text(&mut random, 1);
        // The range of the request, and sample keys in it: the first, its successor, and keys near the end.
        let (rest, last) = other.split_at(other.len() - 1);
        let last = format!("{rest}{}~", char::from(last.as_bytes()[0] - 1));
        let end = random.random_bool(0.8).then(|| bytes::Bytes::from(other.clone()));
        let Ok(range) = crate::types::KeyRange::new(one.clone(), end.clone()) else { continue };
        let mut keys = vec![one.clone(), format!("{one}\0"), last, "~".into()];
        keys.retain(|key| *key >= one && (end.is_none() || *key < other));
        let kind = random.random_range(0..7);
        let key = Key::new(one.clone()).unwrap();
        let mut selected = Selector::Range(range);
        let mut target = CompareTarget::Version(0);
        if kind < 2 || random.random() {
            selected = selector(&one);
            keys = vec![one.clone()];
        } else {
            target = CompareTarget::Every { end, target: Box::new(target) };
        }
        for right in [Permission::Watch, Permission::Lock] {
            let is_allowed = users.check(&principal, right, (&selected).into()).is_ok();
            assert!(
                !is_allowed || keys.iter().all(|key| may(&granted, right, key)),
                "{right} {selected:?} {granted:?}"
            );
        }
        let of = |op| Txn { success: vec![op], ..Txn::default() };
        let read = &[Permission::Read][..];
        let write = &[Permission::Write][..];
        let both = &[Permission::Read, Permission::Write][..];
        let (mut txn, rights) = match kind {
            0 => (of(put(&one, 0)), write),
            1 => (of(TxnOp::Update { key, value: Some("v".into()), lease: None, previous: true }), both),
            2 | 3 => (of(TxnOp::Get { selector: selected, limit: 1, keys_only: kind == 2 }), read),
            4 => (of(TxnOp::Delete { selector: selected }), write),
            5 => (of(TxnOp::Take { selector: selected }), both),
            _ => (
                Txn { compares: vec![Compare { key, target, operator: CompareOperator::Equal }], ..Txn::default() },
                read,
            ),
        };
        // Nest the request in a random branch, to a random depth.
        for _ in 0..random.random_range(0..3) {
            let inner = TxnOp::Txn(Box::new(txn));
            let in_failure = random.random();
            txn = if in_failure {
                Txn { failure: vec![inner], ..Txn::default() }
            } else {
                Txn { success: vec![inner], ..Txn::default() }
            };
        }
        let is_allowed = users.check_txn(&principal, &txn, Level::NEWEST, &NoClaims).is_ok();
        let every = keys.iter().all(|key| rights.iter().all(|right| may(&granted, *right, key)));
        assert!(every || !is_allowed, "{principal:?} {granted:?} {txn:?}");
        if is_allowed { allowed += 1 } else { refused += 1 }
    }
    assert!(allowed > requests / 20 && refused > requests / 20, "{allowed} {refused}");
}

/// Changes that use every variant and field of format level 5, with non-zero values.
fn changes() -> Vec<UserChange> {
    let token = || Token { expires: Some(WallTime::new(300)), note: "job".into(), ..token("ada") };
    let grants = Permission::ALL.map(|right| Grant { right, prefix: "p/".into() }).to_vec();
    let name = || "n".to_owned();
    vec![
        UserChange::TurnOn { id: name(), token: token() },
        UserChange::TurnOff,
        UserChange::SetRole { name: name(), grants },
        UserChange::RemoveRole { name: name() },
        UserChange::SetUser { name: name(), roles: Some(vec!["r".into()]), password: Some("$argon2id$".into()) },
        UserChange::RemoveUser { name: name() },
        UserChange::AddToken { id: name(), token: token() },
        UserChange::RemoveToken { id: name() },
    ]
}

#[test]
fn the_bytes_of_changes_of_users_and_of_refusals_stay_readable() {
    let commands: Vec<Command> = changes()
        .into_iter()
        .map(|change| Command {
            proposed_at: WallTime::new(1_700_000_000_000),
            principal: Principal::System,
            request: None,
            operation: Operation::Users(change),
        })
        .collect();
    let text = || "t".to_owned();
    let refusals: Vec<Rejection> = [
        Denial::NotSignedIn,
        Denial::NotAllowed { user: text(), right: Permission::Lock, what: text() },
        Denial::LeaseOfOther { lease: LeaseId::new(7) },
        Denial::Unknown { kind: text(), name: text() },
        Denial::Conflict(text()),
        Denial::Invalid(text()),
    ]
    .map(Rejection::Denied)
    .into();
    let examples =
        [("batch", Batch::new(&commands).as_bytes().to_vec()), ("refusals", postcard::to_vec(&refusals).unwrap())];
    let stored = golden::check("commands-v5-users", examples);
    assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).commands(), Ok(commands));
    assert_eq!(postcard::from_bytes(&stored["refusals"]), Ok(refusals));
}
