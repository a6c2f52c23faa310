//! Tests that every plan keeps at least one voter and unique names and addresses, and that refusals explain themselves.

use proptest::prelude::*;

use super::*;
use crate::node::membership::ZoneQuorum;

fn id(id: u64) -> NodeId {
    NodeId::new(id)
}

fn ids(all: &[u64]) -> BTreeSet<NodeId> {
    all.iter().copied().map(NodeId::new).collect()
}

fn member(number: u64) -> Member {
    let zone = if number.is_multiple_of(2) { "even" } else { "odd" };
    Member { name: format!("n{number}"), peer_addr: format!("h{number}:7481"), zone: zone.into(), ..Member::default() }
}

fn roster(members: &[u64], voters: &[u64]) -> Roster {
    Roster {
        position: None,
        committed: true,
        members: members.iter().map(|number| (id(*number), member(*number))).collect(),
        voters: ids(voters),
        leaving_voters: None,
    }
}

fn votes(votes: bool) -> MemberPatch {
    MemberPatch { votes: Some(votes), ..MemberPatch::default() }
}

#[test]
fn a_removed_member_loses_its_vote_at_once_and_is_marked_as_leaving() {
    let roster = roster(&[1, 2, 3], &[1, 2, 3]);
    let plan = Plan::of(&Change::Remove(id(3)), &roster).unwrap();
    assert_eq!((plan.voters, plan.members[&id(3)].wish), (ids(&[1, 2]), DesiredRole::Leave));
    assert_eq!(plan.final_members, ids(&[1, 2]));
}

#[test]
fn a_voter_that_is_demoted_stays_as_a_learner() {
    let roster = roster(&[1, 2, 3], &[1, 2, 3]);
    let plan = Plan::of(&Change::Update(id(3), votes(false)), &roster).unwrap();
    assert_eq!((&plan.voters, plan.members[&id(3)].wish), (&ids(&[1, 2]), DesiredRole::Stay));
    assert_eq!(plan.final_members, ids(&[1, 2, 3]));
    let again = Plan::of(&Change::Update(id(3), votes(true)), &roster).unwrap();
    assert!(again.changes_nothing(&roster), "it votes already");
}

#[test]
fn the_promotion_of_a_learner_is_recorded_as_pending() {
    let roster = roster(&[1, 2, 3, 4], &[1, 2, 3]);
    let plan = Plan::of(&Change::Update(id(4), votes(true)), &roster).unwrap();
    assert_eq!((plan.voters, plan.final_voters), (ids(&[1, 2, 3]), ids(&[1, 2, 3, 4])));
    assert_eq!(plan.members[&id(4)].wish, DesiredRole::Vote { replaces: None });
}

#[test]
fn a_replacement_takes_the_old_members_vote_in_the_final_membership() {
    let roster = roster(&[1, 2, 3], &[1, 2, 3]);
    let new = Member { wish: DesiredRole::Vote { replaces: Some(id(2)) }, ..member(9) };
    let plan = Plan::adding(&roster, id(9), new.clone(), &BTreeSet::new()).unwrap();
    assert_eq!((&plan.voters, &plan.final_voters), (&ids(&[1, 2, 3]), &ids(&[1, 3, 9])));
    assert_eq!(plan.final_members, ids(&[1, 3, 9]));
    // If member 2 is removed meanwhile, there is no member to replace.
    let later = Roster { members: plan.members, ..roster };
    let plan = Plan::of(&Change::Remove(id(2)), &later).unwrap();
    assert_eq!(plan.members[&id(9)].wish, DesiredRole::Vote { replaces: None });
    assert_eq!(plan.final_voters, ids(&[1, 3, 9]));
    let nobody = Member { wish: DesiredRole::Vote { replaces: Some(id(7)) }, ..member(9) };
    let refused =
        Plan::adding(&later, id(8), Member { name: "x".into(), peer_addr: "x:1".into(), ..nobody }, &BTreeSet::new());
    assert!(matches!(refused, Err(MemberError::UnknownMember { .. })), "{refused:?}");
}

#[test]
fn a_leftover_replaces_is_ignored_and_an_intended_one_applies() {
    let is_leftover = |replaces: &str, reachable: &[u64], former: &[&str]| {
        let new = NewMember { name: "n4".into(), replaces: Some(MemberRef::Name(replaces.into())), ..<_>::default() };
        let former = FormerMembers {
            names: former.iter().map(ToString::to_string).collect(),
            voters: former.len(),
            expires_at: 0,
        };
        has_leftover_replaces(&roster(&[1, 2, 3], &[1, 2, 3]), &new, &ids(reachable), Some(&former))
    };
    assert!(!is_leftover("n33", &[1, 2, 3], &[]), "a misspelling of a running voter");
    assert!(is_leftover("gone", &[1, 2], &["n4"]));
    assert!(is_leftover("n3", &[1, 2, 3], &["n1", "n2", "n4"]), "n4 returns after a recovery");
    assert!(is_leftover("n3", &[1, 2, 3], &["n1", "n2", "n3", "n5", "n6"]), "the cluster is not complete yet");
    assert!(!is_leftover("n33", &[1, 2], &[]), "a misspelling of the failed voter");
    assert!(!is_leftover("n3", &[1, 2, 3], &["n1", "n2", "n3"]), "a planned replacement");
    assert!(!is_leftover("n3", &[1, 2], &["n4"]), "a failed member");
    assert!(!is_leftover("n4", &[1, 2, 3], &["n4"]), "a removed node must not rejoin by itself");

    let mut roster = roster(&[1, 2, 3], &[1, 2, 3]);
    let silent = FormerMember::returning(&Member { name: "n4".into(), ..Member::default() });
    roster.members.values_mut().next().unwrap().former = [silent].into();
    let new = NewMember { name: "n4".into(), replaces: Some(MemberRef::Name("n3".into())), ..<_>::default() };
    assert!(has_leftover_replaces(&roster, &new, &ids(&[1, 2, 3]), None), "n4 returns after an automatic removal");
}

#[test]
fn adding_an_existing_member_gives_it_the_requested_role() {
    let roster = roster(&[1, 2, 3, 4], &[1, 2, 3]);
    let request = |votes, replaces: Option<u64>| NewMember {
        name: "n4".into(),
        votes,
        replaces: replaces.map(|old| MemberRef::Id(id(old))),
        ..NewMember::default()
    };
    assert!(Plan::re_adding(&roster, id(4), &request(false, None)).unwrap().changes_nothing(&roster));
    let plan = Plan::re_adding(&roster, id(4), &request(true, None)).unwrap();
    assert_eq!(plan.final_voters, ids(&[1, 2, 3, 4]));
    let plan = Plan::re_adding(&roster, id(4), &request(true, Some(2))).unwrap();
    assert_eq!((plan.voters, plan.final_voters), (ids(&[1, 2, 3]), ids(&[1, 3, 4])));
    // A member that already votes replaces another at once.
    let plan = Plan::re_adding(&roster, id(1), &NewMember { name: "n1".into(), ..request(true, Some(2)) }).unwrap();
    assert_eq!((&plan.voters, plan.members[&id(2)].wish), (&ids(&[1, 3]), DesiredRole::Leave));
    let gone = Plan::re_adding(&roster, id(1), &NewMember { name: "n1".into(), ..request(true, Some(9)) }).unwrap();
    assert!(gone.changes_nothing(&roster), "it was replaced before");
    let leaving = Plan::of(&Change::Remove(id(4)), &roster).unwrap();
    let later = Roster { members: leaving.members, ..roster };
    assert!(matches!(Plan::re_adding(&later, id(4), &request(false, None)), Err(MemberError::Conflict(_))));
}

#[test]
fn the_last_voter_cannot_be_removed_even_with_force() {
    let roster = roster(&[1, 2], &[1]);
    for change in [Change::Remove(id(1)), Change::Update(id(1), votes(false))] {
        let refused = Plan::of(&change, &roster).unwrap_err();
        assert_eq!(
            refused,
            MemberError::WouldLoseQuorum(
                "n1 is the only voter, and a cluster needs at least one. Add another voter first".into()
            )
        );
    }
}

#[test]
fn a_change_that_leaves_too_few_reachable_voters_is_refused_with_the_counts() {
    let roster = roster(&[1, 2, 3], &[1, 2, 3]);
    // Member 3 is down. Removing 2 would leave 1 and 3, and a quorum would need both.
    let plan = Plan::of(&Change::Remove(id(2)), &roster).unwrap();
    let Err(MemberError::WouldLoseQuorum(why)) = plan.check_quorum(&roster, &ids(&[1, 2])) else { panic!() };
    assert!(
        why.starts_with("2 voters would be left, of which 2 must agree, but only 1 of them can be reached (not n3)"),
        "{why}"
    );
    assert_eq!(plan.check_quorum(&roster, &ids(&[1, 2, 3])), Ok(()));
    let plan = Plan::of(&Change::Remove(id(3)), &roster).unwrap();
    assert_eq!(plan.check_quorum(&roster, &ids(&[1, 2])), Ok(()), "the one that is down may go");
    let zone = MemberPatch { zone: Some("x".into()), ..MemberPatch::default() };
    let plan = Plan::of(&Change::Update(id(1), zone), &roster).unwrap();
    assert_eq!(plan.check_quorum(&roster, &ids(&[1])), Ok(()), "no vote changes");
}

#[test]
fn names_and_addresses_are_unique_and_the_number_of_members_is_limited() {
    let roster = roster(&[1, 2], &[1, 2]);
    let refused = |member| match Plan::adding(&roster, id(9), member, &BTreeSet::new()) {
        Err(MemberError::Conflict(why)) => why,
        other => panic!("{other:?}"),
    };
    let named = Member { name: "n1".into(), ..member(9) };
    assert_eq!(refused(named), "n1 is the name of member 1 already; choose another");
    let placed = Member { peer_addr: "h2:7481".into(), ..member(9) };
    assert_eq!(refused(placed), "h2:7481 is the address of n2 (member 2) already");
    let patch = MemberPatch { name: Some("n2".into()), ..MemberPatch::default() };
    assert!(matches!(Plan::of(&Change::Update(id(1), patch), &roster), Err(MemberError::Conflict(_))));
    let full: Vec<u64> = (1..=MEMBERS_MAX as u64).collect();
    let full = Roster { members: full.iter().map(|number| (id(*number), member(*number))).collect(), ..roster };
    assert!(matches!(Plan::adding(&full, id(999), member(999), &BTreeSet::new()), Err(MemberError::Conflict(_))));
}

#[test]
fn the_error_for_an_unknown_member_lists_the_members() {
    let refused = Plan::of(&Change::Remove(id(9)), &roster(&[1, 2], &[1, 2])).unwrap_err();
    assert_eq!(refused.to_string(), "there is no member 9; the members are 1 (n1), 2 (n2)");
}

#[test]
fn a_leaving_member_cannot_be_promoted() {
    let roster = roster(&[1, 2, 3], &[1, 2]);
    let leaving = Plan::of(&Change::Remove(id(3)), &roster).unwrap();
    let later = Roster { members: leaving.members, ..roster };
    assert!(matches!(Plan::of(&Change::Update(id(3), votes(true)), &later), Err(MemberError::Conflict(_))));
}

#[test]
fn quorums_show_which_data_centres_may_fail() {
    let roster = roster(&[1, 2, 3, 4, 5], &[1, 2, 3, 5]);
    let quorums = Quorums::of(&roster.members, &roster.voters, &ids(&[1, 2, 3]));
    assert_eq!((quorums.voters, quorums.needed, quorums.reachable), (4, 3, 3));
    let zone = |zone: &str, voters, learners, may_fail| ZoneQuorum { zone: zone.into(), voters, learners, may_fail };
    assert_eq!(quorums.zones, [zone("even", 1, 1, true), zone("odd", 3, 0, false)]);
    assert_eq!(
        quorums.warnings(),
        [
            "4 voters survive no more failures than 3 would: an odd number is better",
            "3 of 4 voters are reachable and 3 are needed: one more failure stops writes",
            "without odd, the other data centres have no quorum",
        ]
    );
}

fn changes() -> impl Strategy<Value = Change> {
    let role = (0..8u64, any::<bool>()).prop_map(|(number, vote)| Change::Update(id(number), votes(vote)));
    prop_oneof![(0..8u64).prop_map(|number| Change::Remove(id(number))), role]
}

proptest! {
    #[test]
    fn every_accepted_plan_leaves_a_reachable_quorum(
        voters in prop::collection::btree_set(0..8u64, 1..6),
        learners in prop::collection::btree_set(0..8u64, 0..4),
        reachable in prop::collection::btree_set(0..8u64, 0..8),
        change in changes(),
    ) {
        let members: Vec<u64> = voters.union(&learners).copied().collect();
        let voters: Vec<u64> = voters.into_iter().collect();
        let reachable = reachable.into_iter().map(NodeId::new).collect();
        let roster = roster(&members, &voters);
        let Ok(plan) = Plan::of(&change, &roster) else { return Ok(()) };
        prop_assert!(!plan.voters.is_empty() && !plan.final_voters.is_empty());
        prop_assert!(plan.voters.iter().all(|voter| plan.members.contains_key(voter)));
        prop_assert!(plan.voters.symmetric_difference(&roster.voters).count() <= 1);
        if plan.check_quorum(&roster, &reachable).is_ok() && plan.voters != roster.voters {
            prop_assert!(plan.voters.intersection(&reachable).count() * 2 > plan.voters.len());
        }
    }
}

/// The join request of member 3 after it has lost its data.
fn returning(votes: bool) -> NewMember {
    let was = member(3);
    let replaces = Some(MemberRef::Name(was.name.clone()));
    NewMember { name: was.name, peer_addr: was.peer_addr, votes, replaces, ..NewMember::default() }
}

/// Plans the rejoin of member 3 under the id `number`.
fn returned(roster: &Roster, number: u64, new: &NewMember) -> Result<Plan, MemberError> {
    let earlier = former_ids(roster, new);
    let wish = match entry_to_resume(roster, new, &earlier)? {
        Some(entry) => rejoin_role(roster, entry),
        None => DesiredRole::Vote { replaces: None },
    };
    Plan::adding(roster, id(number), Member { wish, ..member(3) }, &earlier)
}

#[test]
fn a_member_that_lost_its_data_rejoins_in_its_old_role() {
    let voters = roster(&[1, 2, 3], &[1, 2, 3]);
    // The flags do not matter: they applied only to the first join.
    let flags = [returning(false), returning(true), NewMember { replaces: None, ..returning(false) }];
    for new in &flags {
        let plan = returned(&voters, 9, new).unwrap();
        assert_eq!((&plan.voters, &plan.final_voters), (&ids(&[1, 2, 3]), &ids(&[1, 2, 9])));
        assert_eq!(plan.final_members, ids(&[1, 2, 9]));

        // The node loses its data again before it has caught up. Both of its former ids leave.
        let again = Roster { members: plan.members, ..voters.clone() };
        let plan = returned(&again, 10, new).unwrap();
        assert_eq!((plan.members[&id(9)].wish, plan.final_members), (DesiredRole::Leave, ids(&[1, 2, 10])));
    }
    let learner = roster(&[1, 2, 3, 4], &[1, 2, 4]);
    let plan = returned(&learner, 9, &returning(true)).unwrap();
    assert_eq!((plan.members[&id(9)].wish, plan.members[&id(3)].wish), (DesiredRole::Stay, DesiredRole::Leave));
    assert_eq!((plan.final_voters, plan.final_members), (ids(&[1, 2, 4]), ids(&[1, 2, 4, 9])));
}

#[test]
fn a_removed_member_rejoins_only_with_an_explicit_join() {
    let mut roster = roster(&[1, 2, 3], &[1, 2]);
    roster.members.get_mut(&id(3)).unwrap().wish = DesiredRole::Leave;
    let refused = returned(&roster, 9, &returning(true)).unwrap_err();
    assert!(refused.to_string().contains("started with --join"), "{refused}");
    let plan = returned(&roster, 9, &NewMember { replaces: None, ..returning(true) }).unwrap();
    assert_eq!((plan.members[&id(3)].wish, plan.final_voters), (DesiredRole::Leave, ids(&[1, 2, 9])));
}

#[test]
fn only_a_rejoin_request_may_reuse_a_name_at_another_address() {
    let roster = roster(&[1, 2, 3], &[1, 2, 3]);
    let elsewhere = |new| NewMember { peer_addr: "h33:7481".into(), ..new };
    assert_eq!(former_ids(&roster, &elsewhere(returning(true))), ids(&[3]));
    let stranger = elsewhere(NewMember { replaces: None, ..returning(true) });
    let refused = returned(&roster, 9, &stranger).unwrap_err();
    assert!(refused.to_string().contains("n3 is the name of member 3 already"), "{refused}");
}

#[test]
fn members_that_share_a_name_can_be_updated_by_id_but_not_replaced_by_name() {
    let before = roster(&[1, 2, 3], &[1, 2, 3]);
    let twice = Roster { members: returned(&before, 9, &returning(true)).unwrap().members, ..before };
    let zone = MemberPatch { zone: Some("dc9".into()), ..MemberPatch::default() };
    assert_eq!(Plan::of(&Change::Update(id(9), zone), &twice).unwrap().members[&id(9)].zone, "dc9");
    let refused = resolve(&twice, &MemberRef::Name("n3".into())).unwrap_err();
    assert!(refused.to_string().contains("is rejoining as a new member"), "{refused}");
}

#[test]
fn a_rejoin_under_an_unknown_name_is_refused_with_the_reason() {
    let roster = roster(&[1, 2], &[1, 2]);
    let refused = returned(&roster, 9, &returning(true)).unwrap_err().to_string();
    assert!(refused.contains("n3 is no longer a member") && refused.contains("The members are n1, n2"), "{refused}");
    let renamed = NewMember { peer_addr: "h2:7481".into(), ..returning(true) };
    let refused = returned(&roster, 9, &renamed).unwrap_err().to_string();
    assert_eq!(refused, "the member at h2:7481 is called n2; start it with --name n2");
}
