//! Tests of the edits of format level 9: grants on keys, enabling authentication, and session tokens.

use super::*;
use crate::state::access::users::edits::SESSIONS_MAX;
use crate::state::mvcc::schema::stored_key;
use crate::state::{Compare, KeyScope, Txn};
use crate::types::Revision;

impl Machine {
    fn at_level_nine() -> Self {
        let mut machine = Self::new();
        machine.run(Principal::System, Operation::Raise(Level::CHECKED_APPLY)).unwrap();
        machine
    }

    fn edit(&mut self, edit: UserEdit) -> Result<(), Denial> {
        self.change(UserChange::Edit(edit))
    }

    /// The users as a node would load them from a snapshot.
    fn reloaded(&self) -> Users {
        let pinned = self.machine.pin();
        let copy = Arc::new(MemoryEngine::new());
        load(&*copy, pinned.applied(), pinned.records()).unwrap();
        StateMachine::open(copy, StateConfig::default()).unwrap().applied().users.clone()
    }
}

fn session(user: &str, number: u64, after: Option<u64>) -> UserEdit {
    let id = |number| format!("{SESSION_PREFIX}{number}");
    let token = Token { expires: Some(WallTime::new(5_000 + number)), ..token(user) };
    UserEdit::AddSession { id: id(number), token, after: after.map(id) }
}

#[test]
fn incremental_user_and_role_edits_need_format_level_nine() {
    let edit = Operation::Users(UserChange::Edit(UserEdit::AddRole { name: "r".into() }));
    let refused = Rejection::LevelTooLow { level: Level::USERS, needed: Level::CHECKED_APPLY };
    assert_eq!(Machine::new().run(Principal::System, edit), Err(refused));
}

#[test]
fn grants_on_keys_are_stored_and_do_not_outlive_their_role() {
    let mut machine = Machine::at_level_nine();
    let name = || "r".to_owned();
    let scope = KeyScope::Key("k".into());
    for clearing in [
        UserChange::SetRole { name: name(), grants: Vec::new() },
        UserChange::Edit(UserEdit::Revoke { role: name(), scope: scope.clone() }),
        UserChange::RemoveRole { name: name() },
    ] {
        let grants = vec![ScopedGrant { right: Permission::Read, scope: scope.clone() }];
        machine.edit(UserEdit::SetRole { name: name(), grants: grants.clone() }).unwrap();
        assert_eq!(machine.reloaded().role_grants("r"), Some(grants));
        machine.change(clearing).unwrap();
        machine.change(UserChange::SetRole { name: name(), grants: Vec::new() }).unwrap();
        assert_eq!(machine.reloaded().role_grants("r"), Some(Vec::new()));
    }
}

#[test]
fn enabling_authentication_needs_an_administrator_who_can_sign_in() {
    let mut machine = Machine::at_level_nine();
    let root = || "root".to_owned();
    machine.edit(UserEdit::AddUser { name: root(), password: None }).unwrap();
    machine.edit(UserEdit::GrantRole { user: root(), role: ADMIN_ROLE.into() }).unwrap();
    machine.change(UserChange::AddToken { id: "planted".into(), token: token("root") }).unwrap();
    assert!(matches!(machine.edit(UserEdit::Enable { user: root() }), Err(Denial::Conflict(_))));
    machine.edit(UserEdit::SetPassword { user: root(), password: "hash".into() }).unwrap();
    machine.edit(UserEdit::Enable { user: root() }).unwrap();
    let users = machine.reloaded();
    assert!(users.auth_enabled() && users.tokens().count() == 0);
    assert_eq!(users.user("root").unwrap().password.as_deref(), Some("hash"));
}

#[test]
fn concurrent_sign_ins_add_one_session_and_sessions_are_limited() {
    let mut machine = Machine::at_level_nine();
    machine.enable_auth();
    machine.edit(UserEdit::AddUser { name: "ada".into(), password: Some("hash".into()) }).unwrap();
    let sessions = |machine: &Machine| machine.reloaded().tokens().filter(|(_, token)| token.user == "ada").count();
    let ada = Principal::authenticated("ada", Credential::password("hash"));
    let mut sign_in = |edit| machine.run(ada.clone(), Operation::Users(UserChange::Edit(edit)));
    assert!(matches!(sign_in(session("root", 1, None)), Err(Rejection::Denied(Denial::NotAllowed { .. }))));
    sign_in(session("ada", 1, None)).unwrap();
    sign_in(session("ada", 2, None)).unwrap();
    assert_eq!(sessions(&machine), 1);
    machine.edit(session("ada", 2, Some(1))).unwrap();
    assert_eq!(sessions(&machine), 2, "the previous one stays valid");
    for number in 3..9 {
        machine.edit(session("ada", number, Some(number - 1))).unwrap();
    }
    assert_eq!(sessions(&machine), SESSIONS_MAX);
    machine.change(UserChange::SetUser { name: "ada".into(), roles: None, password: Some("new".into()) }).unwrap();
    assert_eq!(sessions(&machine), 0);
}

#[test]
fn the_encoding_of_user_and_role_edits_stays_readable() {
    let user = || "u".to_owned();
    let role = || "r".to_owned();
    let range = KeyScope::Range { start: "a".into(), end: Some("c".into()) };
    let edits = [
        UserEdit::Enable { user: user() },
        UserEdit::AddUser { name: user(), password: Some("h".into()) },
        UserEdit::SetPassword { user: user(), password: "h".into() },
        UserEdit::GrantRole { user: user(), role: role() },
        UserEdit::RevokeRole { user: user(), role: role() },
        UserEdit::AddRole { name: role() },
        UserEdit::SetRole { name: role(), grants: vec![ScopedGrant { right: Permission::Write, scope: range }] },
        UserEdit::Grant { role: role(), scope: KeyScope::Key("k".into()), rights: vec![Permission::Write] },
        UserEdit::Revoke { role: role(), scope: KeyScope::Prefix("p".into()) },
        session("u", 2, Some(1)),
    ];
    let commands = edits.map(|edit| Command {
        proposed_at: WallTime::new(300),
        principal: Principal::System,
        request: None,
        operation: Operation::Users(UserChange::Edit(edit)),
    });
    let stored = golden::check("commands-v5-user-edits", [("batch", Batch::new(&commands).as_bytes().to_vec())]);
    // Format, number of commands, and a kind that programs before level 9 recognize as newer.
    assert_eq!(stored["batch"][..3], [5, 10, 9]);
    assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).commands(), Ok(commands.to_vec()));
    assert!(Batch::new(&commands[..1]).enables_auth() && !Batch::new(&commands[1..]).enables_auth());
}

#[test]
fn the_encoding_of_patches_and_undo_guards_stays_readable() {
    let grants =
        |prefix: &'static str| vec![ScopedGrant { right: Permission::Write, scope: KeyScope::Prefix(prefix.into()) }];
    let role = UserEdit::PatchRole { name: "r".into(), create: true, grant: grants("a"), revoke: grants("b") };
    let grant = vec!["a".into()];
    let revoke = vec!["b".into()];
    let user = UserEdit::PatchUser { name: "u".into(), create: false, grant, revoke, password: Some("h".into()) };
    let [role, user] = [role, user].map(|edit| Operation::Users(UserChange::Edit(edit)));
    let guard = Compare::unchanged_since(stored_key("k".into()).unwrap(), Revision::new(7));
    let txn = Operation::Txn(Txn { compares: vec![guard], ..Txn::default() });
    let commands = [role, user, txn].map(|operation| Command {
        proposed_at: WallTime::new(300),
        principal: Principal::System,
        request: None,
        operation,
    });
    let stored = golden::check("commands-v5-patches", [("batch", Batch::new(&commands).as_bytes().to_vec())]);
    assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).commands(), Ok(commands.to_vec()));
}

#[test]
fn adding_the_admin_role_is_recorded_from_level_eleven_and_never_removes_the_last_administrator() {
    let mut machine = Machine::at_level_nine();
    let add = || UserEdit::AddRole { name: ADMIN_ROLE.into() };
    let remove = || UserChange::RemoveRole { name: ADMIN_ROLE.into() };
    assert_eq!((machine.edit(add()), machine.edit(add())), (Ok(()), Ok(())));
    assert!(!machine.reloaded().lists_admin_role());

    machine.run(Principal::System, Operation::Raise(Level::ADDED_ADMIN_ROLE)).unwrap();
    assert_eq!((machine.edit(add()), machine.edit(add())), (Ok(()), Err(Denial::exists("role", ADMIN_ROLE))));
    let users = machine.reloaded();
    assert!(users.lists_admin_role() && users.roles().next().is_none() && users.role_grants(ADMIN_ROLE).is_none());
    machine.change(remove()).unwrap();
    assert!(!machine.reloaded().lists_admin_role());

    machine.edit(add()).unwrap();
    machine.change(UserChange::TurnOn { id: "id".into(), token: token("root") }).unwrap();
    assert!(matches!(machine.change(remove()), Err(Denial::Conflict(_))));
}
