//! The transitions of a replica's condition, as tables.

use super::Event::*;
use super::*;

fn found(finding: Finding, may_repair: bool) -> Event {
    Found { replacements: 0, finding, reason: "why".into(), may_repair }
}

fn corrupt() -> Event {
    found(Finding::Corrupt, true)
}

fn hash() -> Event {
    found(Finding::Hash, true)
}

fn keys(member: u64) -> Event {
    found(Finding::Keys([NodeId::new(member)].into()), true)
}

fn read_failed(replacements: u64) -> Event {
    ReadFailed { replacements, error: "rot".into() }
}

fn write_failed(replacements: u64) -> Event {
    WriteFailed { replacements, error: "rot".into() }
}

/// The condition after some events, and the actions of the last one.
fn after(events: &[Event]) -> (Condition, Vec<Action>) {
    let mut condition = Condition::default();
    let mut actions = Vec::new();
    for event in events {
        actions = condition.step(event.clone());
    }
    (condition, actions)
}

/// The names of the predicates that hold.
fn describe(condition: &Condition) -> String {
    let predicates = [
        ("out", condition.is_out_of_service()),
        ("unloaded", condition.is_unloaded()),
        ("broken", condition.is_broken()),
        ("quarantined", condition.is_quarantined()),
        ("awaits-refill", condition.awaits_refill()),
        ("needs-state", condition.needs_new_state()),
        ("corrupt", condition.is_corrupt()),
        ("disputed", condition.is_disputed()),
        ("suspect", condition.finding().is_some()),
    ];
    let holding: Vec<_> = predicates.into_iter().filter(|(_, holds)| *holds).map(|(name, _)| name).collect();
    holding.join(" ")
}

#[test]
fn each_event_leads_to_its_condition() {
    let quarantined = "out quarantined awaits-refill needs-state";
    let scrubbed = |are_records_intact, are_keys_confirmed| Scrubbed { are_records_intact, are_keys_confirmed };
    let table: &[(&[Event], &str)] = &[
        (&[], ""),
        (&[LoadPostponed], "out unloaded needs-state"),
        (&[LoadPostponed, corrupt()], "out unloaded needs-state"),
        (&[LoadPostponed, Replaced], "out unloaded needs-state"),
        (&[LoadPostponed, Replaced, Loaded], ""),
        (&[LoadPostponed, Replaced, write_failed(1), Loaded], "out broken needs-state corrupt"),
        (&[LoadPostponed, MarkerFound, Replaced, Loaded], quarantined),
        (&[read_failed(0)], "corrupt"),
        (&[write_failed(0)], "out broken needs-state corrupt"),
        (&[write_failed(0), Replaced], ""),
        (&[Replaced, read_failed(0), write_failed(0), corrupt()], ""),
        (&[corrupt()], "out quarantined awaits-refill needs-state suspect"),
        (&[found(Finding::Corrupt, false)], "suspect"),
        (&[found(Finding::Corrupt, false), scrubbed(false, true)], "suspect"),
        (&[found(Finding::Corrupt, false), scrubbed(true, false)], ""),
        (&[keys(2), scrubbed(true, false), Compared { is_disputed: false }], "suspect"),
        (&[keys(2), scrubbed(false, true)], ""),
        (&[Compared { is_disputed: true }, hash(), scrubbed(true, true)], "disputed suspect"),
        (&[Compared { is_disputed: true }, hash(), Compared { is_disputed: false }], ""),
        (&[Compared { is_disputed: true }, hash(), Replaced], ""),
        (&[Outvoted], quarantined),
        (&[MarkerFound, hash()], quarantined),
        (&[corrupt(), Replaced], "out quarantined"),
        (&[corrupt(), Replaced, ReplacementRejected], quarantined),
        (&[corrupt(), Replaced, write_failed(1)], "out broken quarantined awaits-refill needs-state corrupt"),
        (&[corrupt(), Replaced, Repaired], ""),
        (&[corrupt(), Replaced, write_failed(1), Repaired], "out broken needs-state corrupt"),
    ];
    for (events, expected) in table {
        assert_eq!(describe(&after(events).0), *expected, "{events:?}");
    }
}

#[test]
fn a_finding_is_reported_once_and_only_proof_or_a_majority_starts_a_repair() {
    let report = || Action::Report("why".into());
    let table: &[(&[Event], &[Action])] = &[
        (&[hash()], &[report()]),
        (&[hash(), hash()], &[]),
        (&[keys(2), keys(3)], &[]),
        (&[hash(), keys(2)], &[report()]),
        (&[hash(), Undecided], &[Action::Scrub]),
        (&[hash(), Undecided, hash(), Undecided], &[]),
        (&[hash(), Outvoted], &[Action::Repair]),
        (&[corrupt()], &[report(), Action::Repair]),
        (&[corrupt(), corrupt()], &[]),
        (&[found(Finding::Corrupt, false)], &[report()]),
        (&[found(Finding::Corrupt, false), Undecided], &[]),
        (&[found(Finding::Corrupt, false), write_failed(0), found(Finding::Corrupt, false)], &[Action::Repair]),
        (&[MarkerFound], &[]),
    ];
    for (events, expected) in table {
        assert_eq!(after(events).1, *expected, "{events:?}");
    }
}

#[test]
fn a_rebuild_at_startup_repairs_only_a_quarantine_from_before_the_start() {
    let table: &[(&[Event], bool)] = &[
        (&[MarkerFound], false),
        (&[RebuiltAtStartup, MarkerFound], true),
        (&[RebuiltAtStartup, LoadPostponed, MarkerFound, Replaced, Loaded], true),
        (&[RebuiltAtStartup, MarkerFound, read_failed(0)], false),
        (&[RebuiltAtStartup, MarkerFound, RebuildRejected], false),
        (&[RebuiltAtStartup, MarkerFound, Replaced, ReplacementRejected], false),
        (&[RebuiltAtStartup, Outvoted], false),
        (&[RebuiltAtStartup, corrupt()], false),
    ];
    for (events, expected) in table {
        assert_eq!(after(events).0.is_rebuilt(), *expected, "{events:?}");
    }
}

#[test]
fn corruption_is_passed_on_once_and_only_when_it_can_start_a_repair() {
    let seen = after(&[read_failed(0)]).0;
    let table: &[(&[Event], Option<&str>)] = &[
        (&[read_failed(0)], None),
        (&[read_failed(0), write_failed(0)], Some("rot")),
        (&[read_failed(0), Replaced], None),
        (&[read_failed(0), Replaced, read_failed(1)], Some("rot")),
        (&[corrupt(), Replaced, read_failed(1)], None),
        (&[corrupt(), Replaced, read_failed(1), Repaired], Some("rot")),
    ];
    for (events, expected) in table {
        assert_eq!(after(events).0.corruption_since(&seen), *expected, "{events:?}");
    }
}
