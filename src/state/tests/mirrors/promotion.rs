//! Leases and fencing tokens across the promotion of a mirror.

use super::*;

fn source_lease(id: u64, ttl_ms: u64, created: u64) -> Option<SourceLease> {
    let revision = Revision::new(created);
    Some(SourceLease { id: LeaseId::new(id), ttl_ms, create_revision: revision, mod_revision: revision })
}

fn take_leased(was: u64, now: u64, keys: &[(&'static str, Option<SourceLease>)]) -> Command {
    let writes: Vec<_> = keys.iter().map(|(key, _)| (*key, Some("v"))).collect();
    let leases = keys.iter().map(|(key, lease)| (Bytes::from(*key), *lease)).collect();
    let steps = vec![LeasedStep { step: step(now, &writes), leases }];
    change(MirrorChange::TakeLeased { name: "m".to_owned(), was: at(was), steps, completes_leases: true })
}

/// A mirror at format level 9 that is at revision 5,000 of its source and has these keys.
fn leased(keys: &[(&'static str, Option<SourceLease>)]) -> Harness {
    let mut harness = mirrored();
    harness.done(operation(Operation::Raise(Level::CHECKED_APPLY)));
    harness.done(take_leased(10, 5_000, keys));
    harness
}

fn remove() -> Command {
    change(MirrorChange::Remove { name: "m".to_owned() })
}

fn meta(harness: &Harness, name: &str) -> RecordMeta {
    harness.machine.reader().view().get(&key(name)).unwrap().unwrap().meta
}

fn ttl_ms(harness: &Harness, name: &str) -> Option<u64> {
    harness.machine.reader().view().lease(meta(harness, name).lease).unwrap().map(|lease| lease.ttl_ms)
}

#[test]
fn a_switchover_restores_leases_and_fencing_tokens_in_batches_and_survives_restarts() {
    let mut harness = leased(&[
        ("m/lock/ff", source_lease(0xff, 5_000, 4_000)),
        ("m/lock/aa", source_lease(0xaa, 0, 4_001)),
        ("m/shared/1", source_lease(7, 9_000, 20)),
        ("m/shared/2", source_lease(7, 9_000, 21)),
        ("m/unknown", source_lease(8, 0, 22)),
        ("m/overwritten", source_lease(9, 1_000, 23)),
    ]);
    harness.done(take(at(5_000), vec![step(5_001, &[("m/overwritten", Some("lasts"))])]));
    assert_eq!(ttl_ms(&harness, "m/lock/ff"), None, "nothing expires in a mirror");
    let complete = || change(MirrorChange::CompleteSwitch { name: "m".to_owned() });
    assert!(matches!(refusal(harness.run(complete())), MirrorRejection::Moved { .. }));
    harness.done(change(MirrorChange::Switch { name: "m".to_owned() }));
    harness.done(complete());
    assert!(matches!(refusal(harness.run(put("m/a", "x"))), MirrorRejection::ReadOnly { .. }));
    harness.restore();
    harness.done(complete());
    assert_eq!(harness.machine.applied().mirrors.get("m"), None);

    let ttls = ["m/lock/ff", "m/lock/aa", "m/shared/1", "m/shared/2", "m/unknown", "m/overwritten"];
    let expected = [Some(5_000), Some(60_000), Some(9_000), Some(9_000), Some(90 * 86_400_000), None];
    assert_eq!(ttls.map(|name| ttl_ms(&harness, name)), expected);
    let claims = ["m/lock/ff", "m/lock/aa"].map(|name| meta(&harness, name));
    assert_eq!(claims.map(|claim| (claim.lease.get(), claim.create_revision.get())), [(0xff, 4_000), (0xaa, 4_001)]);
    harness.done(put("m/new", "x"));
    assert_eq!(meta(&harness, "m/new").create_revision.get(), 5_004);
    let revoke = Txn { success: vec![TxnOp::Revoke { lease: LeaseId::new(7) }], ..Txn::default() };
    harness.done(operation(Operation::Txn(revoke)));
    assert_eq!((value(&harness, "m/shared/1"), value(&harness, "m/shared/2")), (None, None));
}

#[test]
fn revisions_after_a_promotion_are_above_any_that_the_source_may_have_used() {
    let mut harness = leased(&[]);
    let before = harness.machine.applied().revision;
    harness.done(remove());
    harness.restore();
    harness.done(put("k", "1"));
    assert_eq!(meta(&harness, "k").create_revision.get(), 1_000_005_001);
    harness.checkpoint().unwrap();
    assert!(harness.machine.reader().view_at(before).is_ok(), "the history stays");
    harness.done(operation(Operation::Compact(Revision::new(1_000))));
    harness.checkpoint().unwrap();
    harness.compact().unwrap();
    harness.restore();
    assert_eq!(value(&harness, "m/a"), Some("1".into()));
}

#[test]
fn from_level_ten_a_promotion_keeps_a_long_ttl_and_takes_its_revision_from_the_clock() {
    const DAY_MS: u64 = 86_400_000;
    let proposed_at = crate::types::WallTime::new(1_800_000_000_000);
    for (level, days, revision) in [(9, 90, 1_000_005_001), (10, 400, 6_431_040_000_001)] {
        let mut harness = mirrored();
        harness.done(operation(Operation::Raise(Level::new(level))));
        harness.done(take_leased(10, 11, &[("m/1", source_lease(6, 90 * DAY_MS, 11))]));
        harness.done(take_leased(11, 5_000, &[("m/1", source_lease(7, 400 * DAY_MS, 20))]));
        harness.done(Command { proposed_at, ..remove() });
        assert_eq!(
            (ttl_ms(&harness, "m/1"), meta(&harness, "m/1").mod_revision.get()),
            (Some(days * DAY_MS), revision)
        );
    }
}

#[test]
fn below_level_nine_a_mirror_takes_no_leases_and_its_promotion_skips_no_revisions() {
    let mut harness = mirrored();
    let before = harness.machine.applied().revision;
    assert!(matches!(harness.run(take_leased(10, 11, &[])), Err(Rejection::LevelTooLow { .. })));
    harness.done(remove());
    harness.done(put("k", "1"));
    assert_eq!(harness.machine.applied().revision, before.next());
}

#[test]
fn a_promotion_does_not_attach_keys_to_an_unrelated_lease_with_the_same_id() {
    let mut harness = leased(&[("m/1", source_lease(7, 9_000, 20)), ("m/2", source_lease(7, 9_000, 21))]);
    let grant = Txn { success: vec![TxnOp::Grant { lease: LeaseId::new(7), ttl_ms: 1_000 }], ..Txn::default() };
    harness.done(operation(Operation::Txn(grant)));
    harness.done(remove());
    assert_ne!(meta(&harness, "m/1").lease.get(), 7);
    assert_eq!((meta(&harness, "m/2").lease, ttl_ms(&harness, "m/2")), (meta(&harness, "m/1").lease, Some(9_000)));
}

#[test]
fn a_promoted_lock_key_keeps_its_ttl_although_a_shorter_local_lease_has_the_same_id() {
    let mut harness = leased(&[("m/lock/7", source_lease(7, 600_000, 20))]);
    let grant = Txn { success: vec![TxnOp::Grant { lease: LeaseId::new(7), ttl_ms: 1_000 }], ..Txn::default() };
    harness.done(operation(Operation::Txn(grant)));
    harness.done(remove());
    assert_eq!((meta(&harness, "m/lock/7").lease.get(), ttl_ms(&harness, "m/lock/7")), (7, Some(600_000)));
}

#[test]
fn an_unfinished_promotion_pauses_the_mirror_and_remove_paused_rejects_a_running_mirror() {
    let mut harness = leased(&["m/1", "m/2", "m/3", "m/4"].map(|name| (name, source_lease(7, 9_000, 20))));
    let remove_paused = || change(MirrorChange::RemovePaused { name: "m".to_owned() });
    assert!(matches!(refusal(harness.run(remove_paused())), MirrorRejection::Moved { .. }));
    harness.done(remove());
    let mirrors = harness.machine.applied().mirrors.clone();
    assert!(mirrors.get("m").unwrap().is_paused && !mirrors.has_source_leases("m"));
    harness.done(remove_paused());
    assert_eq!(["m/1", "m/2", "m/3", "m/4"].map(|name| ttl_ms(&harness, name)), [Some(9_000); 4]);
}

#[test]
fn the_bytes_of_level_nine_mirror_commands_stay_readable() {
    let name = || "m".to_owned();
    let commands = vec![
        take_leased(9, 10, &[("m/a", source_lease(7, 300, 8)), ("m/b", None)]),
        change(MirrorChange::CompleteSwitch { name: name() }),
        change(MirrorChange::RemovePaused { name: name() }),
    ];
    let stored = golden::check("mirrors-v3", [("batch", Batch::new(&commands).as_bytes().to_vec())]);
    assert_eq!(Batch::from(Bytes::from(stored["batch"].clone())).commands(), Ok(commands));
}
