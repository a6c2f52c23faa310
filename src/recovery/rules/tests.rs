//! The decision for each state of the old members, the archives and the witness.

use super::*;
use crate::recovery::archive::stores::ReadFailure;
use crate::recovery::node::nodes::tests::{entry, id, member, nodes};

/// A recovery of the newest data of cluster 1 on n1, which is stopped.
struct Case {
    choices: Choices,
    data: OldData,
    nodes: Nodes,
    address: Address,
    witness: Option<WitnessLocation>,
}

impl Case {
    fn beside(running: &[NodeDescription]) -> Self {
        let voter = |name: &str| (NodeId::new(1), Member { name: name.into(), ..Member::default() }, true);
        let members = ["n1", "n2", "n3"].map(voter).into();
        Self {
            choices: Choices::default(),
            data: OldData { cluster: id(1), end: Some(entry(10)), members, ..OldData::default() },
            nodes: nodes(running),
            address: Address::Vacant("n1".into()),
            witness: None,
        }
    }

    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn findings(&self) -> Findings<'_> {
        let Self { choices, data, nodes, address, witness } = self;
        Findings { choices, data, nodes, address, witness: witness.as_ref(), is_recheck: false }
    }

    #[track_caller]
    fn refuses(self, words: &str) -> Self {
        let message = self.findings().check().unwrap_err().message;
        assert!(message.contains(words), "{message}");
        self
    }

    /// Asserts that the recovery runs, and whether the old members must not resume.
    #[track_caller]
    fn runs(&self, replaces: bool) {
        let findings = self.findings();
        assert_eq!(findings.check(), Ok(()));
        assert_eq!(findings.takes_place() && !findings.may_have_quorum(), replaces);
    }
}

fn serving() -> Case {
    Case::beside(&[member("n2", 1, true), member("n3", 1, true)])
}

#[test]
fn a_possible_quorum_is_refused_and_its_override_never_replaces_the_old_cluster() {
    let idle = |name| member(name, 1, false);
    for (case, words) in [
        (Case::beside(&[member("n2", 1, true)]), "has not lost its quorum: n2 run"),
        (Case::beside(&[idle("n2"), idle("n3")]), "has not lost its quorum: n2, n3 run"),
        (Case::beside(&[NodeDescription { state: None, ..idle("n2") }]), "n2 runs cluster 1, but is starting"),
        (Case::beside(&[]).with(|case| case.nodes.unidentified.push("h:1".into())), "listens at h:1"),
        (Case::beside(&[idle("n2")]).with(|case| case.data.startable = Some("n1".into())), "together with n2"),
        (Case::beside(&[member("n2", 2, true)]), "n2 already runs the recovered cluster 2"),
    ] {
        let case = case.refuses(words).refuses("give --ignore-members");
        case.with(|case| case.choices.ignores_members = true).runs(false);
    }
    let hanging = || Case::beside(&[]).with(|case| case.nodes.unidentified.push("h:1".into()));
    hanging().with(|case| case.address = Address::Foreign).refuses("listens at h:1");
    let on_node = hanging().with(|case| case.choices.purpose = Purpose::Replacement).refuses("listens at h:1");
    on_node.with(|case| case.choices.ignores_members = true).runs(true);
    Case::beside(&[]).runs(true);
    Case::beside(&[idle("n2")]).runs(true);
    Case::beside(&[idle("n2")]).with(|case| case.data.startable = Some("removed".into())).runs(true);
}

#[test]
fn only_a_recovered_cluster_on_another_node_prevents_a_recovery() {
    let of = |running, cluster, parent: Option<u64>| {
        Case::beside(&[running]).with(|case| {
            case.data.cluster = id(cluster);
            case.data.parent = parent.map(id);
        })
    };
    of(member("n2", 3, false), 1, None).refuses("already runs");
    // This node's own recovery, a source that was recovered long ago, and a member that never rejoined.
    of(member("n1", 2, false), 1, None).runs(true);
    of(member("n2", 2, false), 2, Some(1)).runs(true);
    of(member("n2", 2, false), 3, Some(2)).runs(true);
}

#[test]
fn a_running_member_with_later_entries_is_named_whatever_the_new_address() {
    for address in [Address::Vacant("n1".into()), Address::Foreign] {
        let case = Case::beside(&[member("n2", 1, false)]).with(|case| case.data.end = Some(entry(9)));
        case.with(|case| case.address = address).refuses("n2 has newer data");
    }
}

#[test]
fn a_copy_runs_beside_a_serving_cluster_but_neither_fences_nor_replaces_it() {
    let witness = WitnessLocation { url: "s3://b".into(), declaration: String::new(), folder: "w".into() };
    for address in [Address::Foreign, Address::Taken] {
        let copy = || {
            serving().with(|case| {
                case.address = address.clone();
                case.witness = Some(witness.clone());
            })
        };
        copy().runs(false);
        copy().with(|case| case.choices.witness = WitnessChoice::Fence).refuses("this is a copy");
        copy().with(|case| case.choices.purpose = Purpose::Replacement).refuses("has not lost its quorum");
    }
    let lost = || Case::beside(&[]).with(|case| case.witness = Some(witness.clone()));
    lost().refuses("add --fence-witness").with(|case| case.choices.witness = WitnessChoice::Keep).runs(true);
    lost().with(|case| case.choices.purpose = Purpose::Rehearsal).runs(false);
    Case::beside(&[]).with(|case| case.address = Address::Foreign).runs(true);
}

#[test]
fn a_clone_of_the_one_member_that_restarts_does_not_replace_a_cluster_of_two() {
    let mut other = member("n2", 1, false);
    other.state.as_mut().unwrap().members.pop();
    Case::beside(&[other]).with(|case| drop(case.data.members.pop())).runs(false);
}

#[test]
fn only_the_configured_node_returns_to_an_earlier_point_beside_a_serving_cluster() {
    let case = serving().with(|case| {
        case.data.is_earlier_point = true;
        case.data.end = None;
    });
    case.refuses("has not lost its quorum").with(|case| case.choices.purpose = Purpose::Replacement).runs(false);
}

#[test]
fn an_unreadable_archive_or_a_successor_stops_only_what_would_lose_its_writes() {
    let missed = MissedArchive { name: "main".into(), failure: ReadFailure::from("it is empty".to_owned()) };
    let unmounted = || Case::beside(&[]).with(|case| case.data.missed.push(missed.clone()));
    unmounted().refuses("give --ignore-archive main").with(|case| case.data.is_earlier_point = true).runs(true);
    unmounted().with(|case| case.choices.purpose = Purpose::Rehearsal).runs(false);

    let replaced = Case::beside(&[]).with(|case| case.data.successor = Some(id(2)));
    replaced.refuses("give --cluster 1").with(|case| case.choices.cluster = Some("1".into())).runs(true);
}
