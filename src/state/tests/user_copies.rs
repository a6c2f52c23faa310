//! Tests of a mirror that copies users between two state machines, and random histories with the source as the model.

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::super::*;
use super::harness::{Harness, operation};
use crate::state::command::{Command, Operation};
use crate::test_support::golden;
use crate::types::{ClusterId, Revision, WallTime};

/// A cluster with authentication enabled. Its administrator `root` has the token `root` followed by the cluster's id.
struct Cluster {
    harness: Harness,
    id: ClusterId,
}

impl Cluster {
    fn new(id: u64) -> Self {
        let mut cluster = Self { harness: Harness::new(), id: ClusterId::new(id) };
        cluster.run(Operation::Raise(Level::NEWEST)).unwrap();
        cluster.apply([UserChange::TurnOn { id: format!("root{id}"), token: token("root") }]);
        cluster
    }

    fn run(&mut self, run: Operation) -> Outcome {
        self.harness.run(Command { principal: Principal::System, ..operation(run) })
    }

    fn change(&mut self, change: UserChange) -> Outcome {
        self.run(Operation::Users(change))
    }

    fn apply(&mut self, changes: impl IntoIterator<Item = UserChange>) {
        for change in changes {
            self.change(change).unwrap();
        }
    }

    fn refusal(&mut self, change: UserChange) -> String {
        self.change(change).unwrap_err().to_string()
    }

    fn users(&self) -> Users {
        self.harness.machine.applied().users.clone()
    }

    fn add_mirror(&mut self, name: &str, source: ClusterId) {
        let name = name.to_owned();
        let prefixes = vec![Bytes::from(format!("{name}/"))];
        let add = MirrorChange::Add {
            name: name.clone(),
            declaration: Bytes::new(),
            prefixes,
            is_paused: false,
            overwrites: true,
        };
        self.run(Operation::Mirror(add)).unwrap();
        let was = self.harness.machine.applied().mirrors.get(&name).unwrap().progress.clone();
        let now = MirrorProgress { source: Some(source), revision: Revision::ZERO, comparing: None };
        let steps = vec![MirrorStep { now, writes: Vec::new() }];
        self.run(Operation::Mirror(MirrorChange::Take { name, was, steps })).unwrap();
    }

    fn follow(&mut self, name: &str, source: &Self) {
        self.add_mirror(name, source.id);
        self.apply([UserChange::set_copying(name, true)]);
    }

    fn promote(&mut self) {
        self.run(Operation::Mirror(MirrorChange::Remove { name: "dr".to_owned() })).unwrap();
    }

    fn plan(&self, source: &Self) -> CopyPlan {
        let users = self.users();
        let beyond_source = source.users().copied_from().to_vec();
        let sync = users.copying_sync().unwrap().to_owned();
        let context = CopyContext { sync, own: self.id, source: source.id, beyond_source, now: WallTime::ZERO };
        users.plan_copy(&UserExport::of(&source.users()), &context).unwrap()
    }

    /// Runs passes until there is nothing to do, and returns the clashes.
    fn copy(&mut self, source: &Self) -> Vec<String> {
        for _ in 0..3 {
            let plan = self.plan(source);
            if plan.is_empty() {
                return plan.clashes.iter().map(|(id, reason)| format!("{id}: {reason:?}")).collect();
            }
            self.apply(plan.into_commands());
        }
        panic!("the passes do not end: {:?}", self.plan(source));
    }

    fn token_ids(&self) -> Vec<String> {
        self.users().tokens().map(|(id, _)| id.to_owned()).collect()
    }
}

fn token(user: &str) -> Token {
    Token { user: user.to_owned(), digest: [7; 32], expires: None, note: String::new() }
}

fn role(name: &str, grant: &str) -> UserChange {
    UserChange::SetRole { name: name.to_owned(), grants: vec![Grant::parse(grant).unwrap()] }
}

fn user(name: &str, roles: &[&str], password: Option<&str>) -> UserChange {
    let roles = Some(roles.iter().map(|role| (*role).to_owned()).collect());
    UserChange::SetUser { name: name.to_owned(), roles, password: password.map(str::to_owned) }
}

fn add_token(id: &str, user: &str) -> UserChange {
    UserChange::AddToken { id: id.to_owned(), token: token(user) }
}

fn revoke(id: &str) -> UserChange {
    UserChange::RemoveToken { id: id.to_owned() }
}

fn remove_user(name: &str) -> UserChange {
    UserChange::RemoveUser { name: name.to_owned() }
}

const NONE: [&str; 0] = [];

/// A source with the user `app`, and a standby that has copied it.
fn pair() -> (Cluster, Cluster) {
    let mut source = Cluster::new(1);
    let mut standby = Cluster::new(2);
    source.apply([role("app", "write:app/"), user("app", &["app"], Some("old")), add_token("t1", "app")]);
    standby.follow("dr", &source);
    assert_eq!(standby.copy(&source), NONE);
    (source, standby)
}

#[test]
fn a_copied_password_change_ends_the_sessions_at_the_standby_and_keeps_other_tokens() {
    let (mut source, mut standby) = pair();
    standby.apply([add_token("session-1", "app"), add_token("own", "app")]);
    source.apply([user("app", &["app"], Some("new")), add_token("session-2", "app")]);
    standby.copy(&source);
    assert_eq!(standby.token_ids(), ["own", "root1", "root2", "session-2", "t1"]);
    source.apply([remove_user("app")]);
    standby.copy(&source);
    assert_eq!(standby.token_ids(), ["root1", "root2"]);
}

#[test]
fn copies_are_read_only_until_the_mirror_stops_copying_or_is_promoted() {
    let (source, mut standby) = pair();
    for change in [revoke("t1"), user("app", &[], None), role("app", "read:"), remove_user("app")] {
        assert!(standby.refusal(change).contains("is read-only because a mirror copies it"));
    }
    standby.apply([user("monitor", &["app"], None), UserChange::set_copying("dr", false), revoke("t1")]);
    standby.apply([UserChange::set_copying("dr", true)]);
    standby.copy(&source);
    standby.promote();
    assert_eq!(standby.users().copying_sync(), None);
    standby.apply([revoke("t1")]);
}

#[test]
fn own_entries_that_differ_stay_and_lend_their_permissions_to_no_copy() {
    let mut source = Cluster::new(1);
    let mut standby = Cluster::new(2);
    source.apply([
        role("app", "read:app/"),
        user("app", &["app"], None),
        user("ops", &[], None),
        add_token("t1", "ops"),
    ]);
    source.apply([user("root", &[ADMIN_ROLE], Some("theirs")), add_token("session-1", "root")]);
    standby.apply([role("app", "write:"), user("ops", &[ADMIN_ROLE], Some("ours"))]);
    let before = standby.users();
    standby.follow("dr", &source);
    assert_eq!(standby.copy(&source), ["the role app: Differs", "the user ops: Differs", "the user root: Differs"]);
    let after = standby.users();
    assert_eq!(after.role_grants("app"), before.role_grants("app"));
    assert_eq!([after.user("ops"), after.user("root")], [before.user("ops"), before.user("root")]);
    assert_eq!(after.user("app"), Some(&User::default()));
    assert_eq!(standby.token_ids(), ["root1", "root2"]);

    standby.apply([remove_user("ops"), UserChange::RemoveRole { name: "app".to_owned() }]);
    assert_eq!(standby.copy(&source), ["the user root: Differs"]);
    assert_eq!(standby.users().user("app"), source.users().user("app"));
}

#[test]
fn apply_rejects_a_planned_change_of_a_user_that_has_become_the_standbys_own() {
    let (mut source, mut standby) = pair();
    source.apply([user("ops", &[], None)]);
    let planned = standby.plan(&source).into_commands().remove(0);
    standby.apply([user("ops", &[ADMIN_ROLE], Some("ours"))]);
    assert!(standby.refusal(planned).contains("the user ops is this cluster's own"));
}

#[test]
fn a_late_command_does_not_bring_back_a_revoked_token() {
    let (mut source, mut standby) = pair();
    source.apply([add_token("t2", "app")]);
    let late = standby.plan(&source).into_commands().remove(0);
    source.apply([revoke("t2")]);
    standby.apply(standby.plan(&source).into_commands());
    assert!(matches!(standby.change(late), Err(Rejection::Mirror(MirrorRejection::Moved { .. }))));
}

#[test]
fn the_old_source_is_fenced_and_then_takes_the_revocations_of_the_new_one_except_for_its_administrators() {
    let (mut old, mut new) = pair();
    old.apply([user("ada", &[ADMIN_ROLE], Some("hash"))]);
    old.follow("dr", &new);
    assert!(old.refusal(remove_user("ada")).contains("as during a switchover"));
    new.copy(&old);
    new.promote();
    // The old source has not run a pass yet, so it has never seen these as copies.
    new.apply([revoke("t1"), revoke("root1"), remove_user("ada"), user("app", &[], Some("new"))]);
    assert_eq!(old.copy(&new), ["the user ada: Removed", "the token root1: Removed"]);
    assert_eq!(old.token_ids(), ["root1", "root2"]);
    assert_eq!(old.users().user("app"), new.users().user("app"));
    old.apply([remove_user("ada")]);
}

#[test]
fn a_mirror_of_an_unrelated_cluster_does_not_remove_the_copies_of_an_earlier_one() {
    let (_, mut standby) = pair();
    let other = Cluster::new(3);
    standby.promote();
    standby.follow("other", &other);
    assert_eq!(standby.copy(&other), NONE);
    assert_eq!(standby.token_ids(), ["root1", "root2", "root3", "t1"]);
}

#[test]
fn users_beyond_the_limit_are_reported_and_hold_back_no_other_change() {
    let (mut source, mut standby) = pair();
    standby.apply([user("own", &[], None)]);
    source.apply((0..6).map(|number| user(&format!("a{number}"), &[], None)));
    source.apply([user("app", &[], Some("new"))]);
    assert_eq!(standby.plan(&source).into_commands().len(), 2, "six changes, and four in a command");
    assert_eq!(standby.copy(&source), ["the user a5: Limit"]);
    assert_eq!(standby.users().user("app"), source.users().user("app"));
}

#[test]
fn copying_needs_level_twelve_authentication_and_a_mirror_and_only_one_mirror_copies() {
    let start = |name: &str| UserChange::set_copying(name, true);
    let mut old = Cluster { harness: Harness::new(), id: ClusterId::new(3) };
    old.run(Operation::Raise(Level::new(11))).unwrap();
    assert_eq!(old.change(start("dr")), Err(Rejection::LevelTooLow { level: Level::new(11), needed: Level::new(12) }));
    let (source, mut standby) = pair();
    assert!(standby.refusal(start("other")).contains("there is no sync other"));
    standby.add_mirror("other", source.id);
    assert!(standby.refusal(start("other")).contains("only one can"));
    standby.apply([UserChange::TurnOff]);
    let batch = standby.plan(&source).into_commands().remove(0);
    assert!(standby.refusal(batch).contains("authentication enabled"));
}

#[test]
fn an_export_is_transferred_in_parts_and_one_change_costs_one_part() {
    let (mut source, _) = pair();
    let mut known = UserExport::default();
    let mut transfer = |export: UserExport| {
        let mut parts = 0;
        while known.version() != export.version() {
            let (index, part) = export.changed_parts(known.digests(), 1).remove(0);
            known.set_part(index, part);
            parts += 1;
        }
        parts
    };
    assert!(transfer(UserExport::of(&source.users())) > 1);
    source.apply([revoke("t1")]);
    assert_eq!(transfer(UserExport::of(&source.users())), 1);
}

fn random_change(random: &mut SmallRng) -> UserChange {
    let mut pick = |choices: &[&'static str]| choices[random.random_range(0..choices.len())];
    let name = pick(&["a", "b", "c"]);
    let id = pick(&["t1", "t2", "session-1"]);
    match pick(&["role", "role", "user", "user", "password", "token", "token", "-role", "-user", "-token"]) {
        "role" => role(name, pick(&["read:a", "write:b", "lock:"])),
        "user" => user(name, &[pick(&["a", "b", "c"])], None),
        "password" => user(name, &[], Some(pick(&["one", "two"]))),
        "token" => add_token(id, name),
        "-role" => UserChange::RemoveRole { name: name.to_owned() },
        "-user" => remove_user(name),
        _ => revoke(id),
    }
}

#[test]
fn after_any_changes_crashes_and_switchovers_the_standby_has_the_users_of_its_source() {
    let tables = |cluster: &Cluster| {
        let users = cluster.users();
        let tokens: Vec<_> = users.tokens().filter(|(_, token)| token.user != "root").collect();
        format!("{:?} {:?} {tokens:?}", Vec::from_iter(users.roles()), Vec::from_iter(users.users()))
    };
    for seed in 0..10 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (mut source, mut standby) = pair();
        source.apply([remove_user("app")]);
        for round in 0..30 {
            for _ in 0..random.random_range(0..8) {
                drop(source.change(random_change(&mut random)));
            }
            assert_eq!(standby.copy(&source), NONE, "seed {seed}, round {round}");
            assert_eq!(tables(&standby), tables(&source), "seed {seed}, round {round}");
            assert!(standby.token_ids().contains(&format!("root{}", standby.id.get())));
            let before = standby.users();
            match random.random_range(0..6) {
                0 => standby.harness.crash_and_replay(0),
                1 => standby.harness.restore(),
                2 => drop(standby.harness.checkpoint().unwrap()),
                3 => {
                    source.follow("dr", &standby);
                    standby.promote();
                    std::mem::swap(&mut source, &mut standby);
                    continue;
                }
                _ => {}
            }
            assert_eq!(standby.users(), before, "seed {seed}, round {round}");
        }
    }
}

#[test]
fn the_bytes_of_the_commands_the_records_and_the_export_stay_readable() {
    let (mut source, standby) = pair();
    source.apply([role("app", "read:"), user("app", &["app"], Some("new")), revoke("t1"), add_token("t2", "app")]);
    let steps = [true, false].map(|copies| UserChange::set_copying("dr", copies));
    let changes = steps.into_iter().chain(standby.plan(&source).into_commands());
    let commands: Vec<Command> = changes.map(|change| operation(Operation::Users(change))).collect();
    let parts = UserExport::of(&standby.users()).changed_parts(&[], usize::MAX);
    let examples = [
        ("batch", Batch::new(&commands).as_bytes().to_vec()),
        ("export", postcard::to_vec(&parts).unwrap()),
        ("state-hash", standby.harness.machine.applied().hash.to_be_bytes().to_vec()),
    ];
    let stored = golden::check("commands-v5-user-copies", examples);
    assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).commands(), Ok(commands));
}
