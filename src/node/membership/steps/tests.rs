//! Tests the leader's automatic steps: one at a time, none during a change, and none that leaves no reachable quorum.

use super::*;
use crate::types::{LogIndex, Term};

fn id(id: u64) -> NodeId {
    NodeId::new(id)
}

fn ids(all: &[u64]) -> BTreeSet<NodeId> {
    all.iter().copied().map(NodeId::new).collect()
}

fn at(index: u64) -> LogPosition {
    LogPosition { term: Term::new(1), leader: id(1), index: LogIndex::new(index) }
}

const SILENCE: Duration = Duration::from_secs(2);

/// Voters 1 to 3, and 4 as a learner. The membership is at log index 50.
fn roster() -> Roster {
    let member = |number| Member { name: format!("n{number}"), peer_addr: format!("h{number}"), ..Member::default() };
    Roster {
        position: Some(at(50)),
        committed: true,
        members: (1..=4).map(|number| (id(number), member(number))).collect(),
        voters: ids(&[1, 2, 3]),
        leaving_voters: None,
    }
}

fn with_role(number: u64, wish: DesiredRole) -> Roster {
    let mut roster = roster();
    roster.members.get_mut(&id(number)).unwrap().wish = wish;
    roster
}

/// Member 1 leads, its last index is 1,000, and all members are reachable and caught up.
fn view() -> LeaderView {
    let progress = MemberProgress { reachable: true, matched: Some(at(1_000)), ..MemberProgress::default() };
    let others = (2..=4).map(|number| (id(number), progress)).collect();
    LeaderView { me: id(1), due_index: 900, others, silence: SILENCE, witness: None }
}

fn with(number: u64, progress: MemberProgress) -> LeaderView {
    let mut view = view();
    view.others.insert(id(number), progress);
    view
}

fn silent(seconds: u64) -> MemberProgress {
    MemberProgress {
        reachable: false,
        silent: Duration::from_secs(seconds),
        matched: Some(at(900)),
        ..MemberProgress::default()
    }
}

fn never() -> MemberPolicy {
    MemberPolicy::default()
}

const VOTE: DesiredRole = DesiredRole::Vote { replaces: None };

#[test]
fn no_membership_change_is_proposed_without_a_pending_role_or_while_another_is_uncommitted() {
    assert_eq!(next_step(&roster(), &view(), &never()), None);
    let open = Roster { committed: false, ..with_role(4, VOTE) };
    assert_eq!(next_step(&open, &view(), &never()), None);
    let joint = Roster { leaving_voters: Some(ids(&[1, 2])), ..open };
    assert_eq!(next_step(&joint, &view(), &never()), None);
}

#[test]
fn a_joint_membership_of_an_earlier_leader_is_ended() {
    let joint = Roster { leaving_voters: Some(ids(&[1, 2])), ..with_role(4, VOTE) };
    let step = next_step(&joint, &view(), &never()).unwrap();
    assert_eq!((step.members, step.voters), (joint.members, joint.voters));
}

#[test]
fn a_learner_votes_once_it_has_caught_up() {
    let behind = MemberProgress { matched: Some(at(899)), ..view().others[&id(4)] };
    assert_eq!(next_step(&with_role(4, VOTE), &with(4, behind), &never()), None);
    assert_eq!(next_step(&with_role(4, VOTE), &with(4, silent(0)), &never()), None, "it does not answer");
    let step = next_step(&with_role(4, VOTE), &view(), &never()).unwrap();
    assert_eq!((step.voters, step.members[&id(4)].wish), (ids(&[1, 2, 3, 4]), DesiredRole::Stay));
    let mut two_down = view();
    two_down.others.extend([(id(2), silent(0)), (id(3), silent(0))]);
    assert_eq!(next_step(&with_role(4, VOTE), &two_down, &never()), None, "2 of 4 are no quorum");
}

#[test]
fn a_learner_votes_only_after_it_has_replicated_the_request_for_its_promotion() {
    let roster = Roster { position: Some(at(1_000)), ..with_role(4, VOTE) };
    let stopped = MemberProgress { matched: Some(at(999)), ..view().others[&id(4)] };
    assert_eq!(next_step(&roster, &with(4, stopped), &never()), None);
    assert_eq!(next_step(&roster, &view(), &never()).unwrap().voters, ids(&[1, 2, 3, 4]));
}

#[test]
fn replacing_a_voter_swaps_the_old_and_new_member_in_one_membership_change() {
    let roster = with_role(4, DesiredRole::Vote { replaces: Some(id(3)) });
    let step = next_step(&roster, &view(), &never()).unwrap();
    assert_eq!(step.voters, ids(&[1, 2, 4]));
    assert_eq!((step.members[&id(4)].wish, step.members[&id(3)].wish), (DesiredRole::Stay, DesiredRole::Leave));
    let gone = Roster { voters: ids(&[1, 2]), ..roster };
    let mut gone = gone;
    gone.members.remove(&id(3));
    assert_eq!(next_step(&gone, &view(), &never()).unwrap().voters, ids(&[1, 2, 4]), "it was removed meanwhile");
}

#[test]
fn a_leader_that_is_replaced_transfers_the_leadership_first() {
    let roster = with_role(4, DesiredRole::Vote { replaces: Some(id(1)) });
    assert_eq!(next_step(&roster, &view(), &never()), None);
    assert!(replaces_leader(&roster, &view()));
    assert!(!replaces_leader(&roster, &with(4, silent(0))), "not before the other has caught up");
}

#[test]
fn a_leaving_member_is_removed_once_it_has_caught_up_or_is_unreachable_or_times_out() {
    let roster = with_role(4, DesiredRole::Leave);
    let lagging = MemberProgress { matched: Some(at(49)), ..view().others[&id(4)] };
    assert_eq!(next_step(&roster, &with(4, lagging), &never()), None);
    assert_eq!(next_step(&roster, &with(4, silent(1)), &never()), None, "a new leader waits for a response");
    let stuck = MemberProgress { leaving: SILENCE * LEAVING_SILENCES_MAX, ..lagging };
    for view in [view(), with(4, silent(2)), with(4, stuck)] {
        let step = next_step(&roster, &view, &never()).unwrap();
        assert_eq!((step.members.contains_key(&id(4)), step.voters), (false, ids(&[1, 2, 3])));
    }
}

#[test]
fn an_unreachable_member_is_removed_only_if_the_policy_allows_it_and_enough_voters_remain() {
    let policy = |voters_min| MemberPolicy { remove_silent_after: Some(Duration::from_secs(100)), voters_min };
    assert_eq!(next_step(&roster(), &with(4, silent(9_999)), &never()), None, "automatic removal is disabled");
    assert_eq!(next_step(&roster(), &with(4, silent(99)), &policy(1)), None, "not yet");
    let step = next_step(&roster(), &with(4, silent(100)), &policy(3)).unwrap();
    assert_eq!(
        (step.members[&id(4)].wish, &step.voters),
        (DesiredRole::Leave, &ids(&[1, 2, 3])),
        "a learner does not count towards voters_min"
    );
    assert_eq!(*step.members[&id(4)].former, [FormerMember::returning(&roster().members[&id(4)])]);
    assert_eq!(next_step(&roster(), &with(3, silent(100)), &policy(3)), None, "two voters are below the floor");
    let step = next_step(&roster(), &with(3, silent(100)), &policy(2)).unwrap();
    assert_eq!((step.members[&id(3)].wish, step.voters), (DesiredRole::Leave, ids(&[1, 2])));
    let one_leaves = Roster { members: step.members, ..roster() };
    let mut two = with(3, silent(100));
    two.others.insert(id(4), silent(100));
    let step = next_step(&Roster { voters: ids(&[1, 2]), ..one_leaves }, &two, &policy(1)).unwrap();
    assert!(!step.members.contains_key(&id(3)) && step.members.contains_key(&id(4)), "one at a time");
    let mut floor = with(3, silent(100));
    floor.others.insert(id(4), silent(100));
    let step = next_step(&roster(), &floor, &policy(3)).unwrap();
    assert_eq!(
        step.members[&id(4)].wish,
        DesiredRole::Leave,
        "a voter that must stay does not block the removal of a learner"
    );
    let mut most_are_away = with(3, silent(100));
    most_are_away.others.insert(id(2), silent(100));
    assert_eq!(next_step(&roster(), &most_are_away, &policy(1)), None, "no quorum is left");
}

#[test]
fn an_eligible_voter_with_a_higher_priority_is_the_preferred_leader() {
    let priorities = |of: &[(u64, u8)]| {
        let mut roster = roster();
        for (number, priority) in of {
            roster.members.get_mut(&id(*number)).unwrap().priority = *priority;
        }
        roster
    };
    assert_eq!(preferred_leader(&roster(), &view()), None, "all are equal");
    assert_eq!(preferred_leader(&priorities(&[(3, 5)]), &view()), Some(id(3)));
    assert_eq!(preferred_leader(&priorities(&[(1, 5), (3, 5)]), &view()), None, "no better than this one");
    assert_eq!(preferred_leader(&priorities(&[(2, 5), (3, 5)]), &view()), Some(id(2)), "the first of equals");
    assert_eq!(preferred_leader(&priorities(&[(3, 5)]), &with(3, silent(0))), None, "it does not answer");
    assert_eq!(preferred_leader(&priorities(&[(2, 1), (3, 5)]), &with(3, silent(0))), Some(id(2)), "the next best");
    assert_eq!(preferred_leader(&priorities(&[(4, 5)]), &view()), None, "a learner can't lead");
    let behind = MemberProgress { matched: Some(at(100)), ..view().others[&id(3)] };
    assert_eq!(preferred_leader(&priorities(&[(3, 5)]), &with(3, behind)), None, "it lacks entries");
    let full = MemberProgress { is_impaired: true, ..view().others[&id(3)] };
    assert_eq!(preferred_leader(&priorities(&[(2, 1), (3, 5)]), &with(3, full)), Some(id(2)), "its disk is full");
    let mut replaced = priorities(&[(3, 5)]);
    replaced.members.get_mut(&id(4)).unwrap().wish = DesiredRole::Vote { replaces: Some(id(3)) };
    assert_eq!(preferred_leader(&replaced, &view()), None, "it is being replaced");
    let open = Roster { committed: false, ..priorities(&[(3, 5)]) };
    assert_eq!(preferred_leader(&open, &view()), None, "not while the members change");
}

#[test]
fn the_new_id_of_a_rejoining_node_is_removed_if_its_old_id_responds() {
    let mut roster = with_role(4, DesiredRole::Vote { replaces: Some(id(3)) });
    let old = roster.members[&id(3)].clone();
    let away = with(4, silent(5));
    assert_eq!(next_step(&roster, &away, &never()), None, "a replacement that is away is waited for");
    let new = roster.members.get_mut(&id(4)).unwrap();
    new.name = old.name;
    new.peer_addr = old.peer_addr;
    let step = next_step(&roster, &away, &never()).unwrap();
    assert_eq!((step.members.contains_key(&id(4)), step.voters), (false, ids(&[1, 2, 3])));
    let mut neither = away;
    neither.others.insert(id(3), silent(5));
    assert_eq!(next_step(&roster, &neither, &never()), None);
}

#[test]
fn an_unstarted_member_is_not_promoted_even_if_its_address_responds() {
    let mut roster = roster();
    roster.members.insert(id(4), Member::unstarted(id(4), "h4".into(), DesiredRole::Vote { replaces: None }));
    assert_eq!(next_step(&roster, &view(), &never()), None);
}

#[test]
fn with_a_witness_only_learners_are_removed_for_silence() {
    let policy = MemberPolicy { remove_silent_after: Some(Duration::from_secs(100)), voters_min: 1 };
    let roster = Roster { voters: ids(&[1, 2, 9]), ..roster() };
    let step = |number| next_step(&roster, &LeaderView { witness: Some(id(9)), ..with(number, silent(100)) }, &policy);
    assert_eq!((step(2), step(4).unwrap().voters), (None, ids(&[1, 2, 9])));
}
