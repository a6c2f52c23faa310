//! Tests of user and role commands, and of authorization in the state machine.

mod edits;

use super::tables::{ROLES_MAX, USER_TOKENS_MAX};
use super::*;
use crate::state::{
    Batch, Command, Compare, CompareOperator, CompareTarget, Credential, KeyScope, Operation, Outcome, Reply,
    StateConfig, StateMachine, TxnOp, load,
};
use crate::storage::MemoryEngine;
use crate::test_support::golden;
use crate::types::{Key, LogIndex, LogPosition, NodeId, Selector, Term};

/// A state machine with the log that it was given.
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
        self.machine.apply(position, &[command]).unwrap().remove(0)
    }

    fn change(&mut self, change: UserChange) -> Result<(), Denial> {
        match self.run(Principal::System, Operation::Users(change)) {
            Ok(Reply::Target) => Ok(()),
            Err(Rejection::Denied(denial)) => Err(denial),
            other => panic!("{other:?}"),
        }
    }

    /// Whether a user may run one operation.
    fn tries(&mut self, user: &str, op: TxnOp) -> Result<(), Denial> {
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

    fn turn_on(&mut self) {
        self.change(UserChange::TurnOn { id: "t0".into(), token: token("root") }).unwrap();
    }

    fn user(&mut self, name: &str, grants: &[(Permission, &str)]) {
        let grant =
            |(right, prefix): &(Permission, &str)| Grant { right: *right, prefix: prefix.as_bytes().to_vec().into() };
        self.change(UserChange::SetRole { name: name.into(), grants: grants.iter().map(grant).collect() }).unwrap();
        let (name, roles) = (name.to_owned(), Some(vec![name.to_owned()]));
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
fn everybody_is_served_until_users_are_asked_for_and_then_users_as_their_roles_say() {
    let mut machine = Machine::new();
    machine.tries("", put("a", 0)).unwrap();
    machine.turn_on();
    assert_eq!(machine.tries("", put("a", 0)), Err(Denial::NotSignedIn));
    assert_eq!(machine.tries("ada", put("a", 0)), Err(Denial::NotSignedIn), "there is no such user");
    machine.tries("root", put("a", 0)).unwrap();
    machine.user("ada", &[(Permission::Write, "ada/"), (Permission::Read, "a")]);
    machine.tries("ada", put("ada/x", 0)).unwrap();
    let denied = machine.tries("ada", put("b", 0)).unwrap_err();
    assert_eq!(denied.to_string(), "ada may not write the key 'b'; grant the user a role with this permission");
    machine.change(UserChange::SetRole { name: "ada".into(), grants: Vec::new() }).unwrap();
    assert!(machine.tries("ada", put("ada/x", 0)).is_err(), "a right that was taken back is gone");
    machine.change(UserChange::TurnOff).unwrap();
    machine.tries("", put("a", 0)).unwrap();
}

#[test]
fn of_two_who_turn_it_on_one_is_refused_and_an_administrator_always_stays() {
    let mut machine = Machine::new();
    machine.turn_on();
    let again = UserChange::TurnOn { id: "t1".into(), token: token("mallory") };
    assert!(matches!(machine.change(again), Err(Denial::Conflict(_))));
    assert!(machine.machine.applied().users.user("mallory").is_none());
    let again = UserChange::TurnOn { id: "t0".into(), token: token("root") };
    machine.change(again).expect("the same again, because its answer was lost");
    let ends = Token { expires: Some(WallTime::new(9_000)), ..token("root") };
    machine.change(UserChange::AddToken { id: "t2".into(), token: ends }).unwrap();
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
fn what_was_planted_under_the_name_of_the_first_administrator_counts_no_more() {
    let mut machine = Machine::new();
    let (name, password) = ("root".to_owned(), Some("known to somebody".to_owned()));
    machine.change(UserChange::SetUser { name, roles: None, password }).unwrap();
    machine.change(UserChange::AddToken { id: "planted".into(), token: token("root") }).unwrap();
    machine.turn_on();
    let users = machine.machine.applied().users.clone();
    assert_eq!((users.user("root").unwrap().password.as_ref(), users.tokens().count()), (None, 1));
}

#[test]
fn whoever_signs_in_again_and_again_takes_no_room_from_others() {
    let mut machine = Machine::new();
    machine.turn_on();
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
fn a_lease_is_of_whoever_has_made_it() {
    let mut machine = Machine::new();
    let grant = |lease| TxnOp::Grant { lease: LeaseId::new(lease), ttl_ms: 1_000 };
    machine.tries("", grant(1)).unwrap();
    machine.turn_on();
    machine.user("ada", &[(Permission::Write, "")]);
    machine.user("bob", &[(Permission::Write, "")]);
    machine.tries("ada", grant(2)).unwrap();
    machine.tries("ada", put("a", 2)).unwrap();
    let other = Err(Denial::LeaseOfOther { lease: LeaseId::new(2) });
    assert_eq!(machine.tries("bob", put("b", 2)), other);
    assert_eq!(machine.tries("bob", TxnOp::Revoke { lease: LeaseId::new(2) }), other);
    machine.tries("bob", put("b", 1)).expect("one from before belongs to nobody");
    machine.user("eve", &[(Permission::Write, "e")]);
    let denied = machine.tries("eve", TxnOp::Revoke { lease: LeaseId::new(1) });
    assert_eq!(denied, Err(Denial::LeaseOfOther { lease: LeaseId::new(1) }), "it ends with a key that is not hers");
    machine.tries("bob", TxnOp::Revoke { lease: LeaseId::new(1) }).unwrap();
    machine.tries("root", TxnOp::Revoke { lease: LeaseId::new(2) }).unwrap();
}

#[test]
fn the_right_to_locks_is_that_to_claims_alone() {
    let mut machine = Machine::new();
    machine.turn_on();
    machine.user("ada", &[(Permission::Lock, "locks/")]);
    let claim = TxnOp::PutFor {
        key: Key::new("locks/a/1f").unwrap(),
        value: Bytes::new(),
        lease: LeaseId::new(31),
        ttl_ms: 1_000,
    };
    machine.tries("ada", claim).unwrap();
    machine.tries("ada", TxnOp::Get { selector: selector("locks/a/1f"), limit: 1, keys_only: false }).unwrap();
    assert!(machine.tries("ada", put("locks/a/1f", 0)).is_err());
    // It looks like one, and is none.
    machine.tries("root", put("locks/a", 0)).unwrap();
    assert!(machine.tries("ada", TxnOp::Delete { selector: selector("locks/a") }).is_err());
    assert!(machine.tries("ada", TxnOp::Delete { selector: selector("locks/x") }).is_err());
    machine.tries("ada", TxnOp::Delete { selector: selector("locks/a/1f") }).unwrap();
}

#[test]
fn tokens_that_have_expired_are_forgotten_and_go_with_their_user() {
    let mut machine = Machine::new();
    machine.turn_on();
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
    let nobodys = UserChange::AddToken { id: "d".into(), token: token("ada") };
    assert_eq!(machine.change(nobodys), Err(Denial::Unknown { kind: "user".into(), name: "ada".into() }));
}

#[test]
fn users_come_back_from_checkpoints_and_copies() {
    let mut machine = Machine::new();
    machine.turn_on();
    machine.user("ada", &[(Permission::Read, "a"), (Permission::Write, "b")]);
    let after = machine.machine.applied().clone();
    let (pinned, copy) = (machine.machine.pin(), Arc::new(MemoryEngine::new()));
    load(&*copy, pinned.applied(), pinned.records()).unwrap();
    assert_eq!(StateMachine::open(copy, StateConfig::default()).unwrap().applied(), &after);
    machine.machine.publish();
    machine.machine.checkpointer().run().unwrap();
    let engine = machine.engine.clone();
    drop(machine);
    assert_eq!(StateMachine::open(engine, StateConfig::default()).unwrap().applied(), &after);
}

#[test]
fn what_is_none_or_too_much_is_refused() {
    let mut machine = Machine::new();
    machine.turn_on();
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
    machine.change(role("r0")).expect("one that there is can be changed");
}

/// What looks like a claim to a lock is a key like others here.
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

/// A user, with or without claim mappings, and the numbers of all that may give it roles.
fn random_caller(random: &mut impl rand::Rng, numbers: usize) -> (Principal, Vec<usize>) {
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

/// A million requests by callers with random permissions, against the plain meaning of prefixes, keys and ranges.
#[test]
fn no_request_reaches_a_key_that_no_role_of_the_user_is_about() {
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    const USERS: usize = 40;
    const REQUESTS: usize = 1_000_000;
    let mut random = SmallRng::seed_from_u64(20);
    let text = |random: &mut SmallRng, least: usize| -> String {
        (0..random.random_range(least..4)).map(|_| ['a', 'b', '/'][random.random_range(0..3)]).collect()
    };
    // What each user was granted, as plainly as it can be told.
    let mut granted: Vec<Vec<(Permission, KeyScope)>> = Vec::new();
    let mut tables = UserTables { is_on: true, ..UserTables::default() };
    for user in 0..USERS {
        let grants = (0..random.random_range(0..6)).map(|_| {
            let (one, other) = (text(&mut random, 1).into(), text(&mut random, 1).into());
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
    let (mut allowed, mut refused) = (0, 0);
    while allowed + refused < REQUESTS {
        // The numbers from `USERS` on have neither a user nor a mapping.
        let (principal, subjects) = random_caller(&mut random, USERS + 5);
        let granted: Vec<_> = subjects.iter().filter_map(|number| granted.get(*number)).flatten().collect();
        let (one, other) = (text(&mut random, 1), text(&mut random, 1));
        // What it is about, and keys that it could tell of or change: the first, one right behind it, and the last ones.
        let (rest, last) = other.split_at(other.len() - 1);
        let last = format!("{rest}{}~", char::from(last.as_bytes()[0] - 1));
        let end = random.random_bool(0.8).then(|| bytes::Bytes::from(other.clone()));
        let Ok(range) = crate::types::KeyRange::new(one.clone(), end.clone()) else { continue };
        let mut keys = vec![one.clone(), format!("{one}\0"), last, "~".into()];
        keys.retain(|key| *key >= one && (end.is_none() || *key < other));
        let (kind, key) = (random.random_range(0..7), Key::new(one.clone()).unwrap());
        let (mut about, mut target) = (Selector::Range(range), CompareTarget::Version(0));
        if kind < 2 || random.random() {
            (about, keys) = (selector(&one), vec![one.clone()]);
        } else {
            target = CompareTarget::Every { end, target: Box::new(target) };
        }
        for right in [Permission::Watch, Permission::Lock] {
            let is_allowed = users.check(&principal, right, (&about).into()).is_ok();
            assert!(!is_allowed || keys.iter().all(|key| may(&granted, right, key)), "{right} {about:?} {granted:?}");
        }
        let of = |op| Txn { success: vec![op], ..Txn::default() };
        let (read, write, both) =
            (&[Permission::Read][..], &[Permission::Write][..], &[Permission::Read, Permission::Write][..]);
        let (mut txn, rights) = match kind {
            0 => (of(put(&one, 0)), write),
            1 => (of(TxnOp::Update { key, value: Some("v".into()), lease: None, previous: true }), both),
            2 | 3 => (of(TxnOp::Get { selector: about, limit: 1, keys_only: kind == 2 }), read),
            4 => (of(TxnOp::Delete { selector: about }), write),
            5 => (of(TxnOp::Take { selector: about }), both),
            _ => (
                Txn { compares: vec![Compare { key, target, operator: CompareOperator::Equal }], ..Txn::default() },
                read,
            ),
        };
        // In whatever branch, and however deep.
        for _ in 0..random.random_range(0..3) {
            let (inner, in_failure) = (TxnOp::Txn(Box::new(txn)), random.random());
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
    assert!(allowed > REQUESTS / 20 && refused > REQUESTS / 20, "{allowed} {refused}");
}

/// Every variant and field, none of them zero.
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
    let examples = [
        ("batch", Batch::encode(&commands).as_bytes().to_vec()),
        ("refusals", postcard::to_stdvec(&refusals).unwrap()),
    ];
    let stored = golden::check("commands-v5-users", examples);
    assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).decode(), Ok(commands));
    assert_eq!(postcard::from_bytes(&stored["refusals"]), Ok(refusals));
}
