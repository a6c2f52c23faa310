//! `apply` is total: at every format level it applies or rejects any decodable command, and the state that results can
//! be checkpointed, compacted, written as a snapshot and opened again.
//!
//! `QUORATE_TEST_APPLY_SEEDS=1000` runs more seeds, and `QUORATE_TEST_APPLY_FIRST_SEED` starts at another one.

mod commands;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use self::commands::Generator;
use super::super::command::txn_limits::STORABLE_BYTES_MAX;
use super::super::snapshot::{self, SnapshotMeta, SnapshotReader};
use super::super::*;
use super::harness::{Entry, Harness, command, operation, position, put, put_op, records};
use crate::encryption::Keyring;
use crate::state::command::{Command, Operation};
use crate::storage::{MemoryEngine, PagedEngine, SharedCache, SledConfig};
use crate::test_support::files::store_dir;
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{ClusterId, WallTime};

const SEEDS_DEFAULT: u64 = 3;

/// The most seeds that run on a disk engine, which is much slower than the in-memory engine.
const DISK_SEEDS_MAX: u64 = 40;

/// The number of log entries in one run, and between two checkpoints.
const ENTRIES: usize = 120;
const CHECKPOINT_EVERY: usize = 50;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

fn at_level(level: u8) -> Harness {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::new(level))));
    harness
}

/// The state that replicas must agree on. It excludes the progress of physical compaction, which is local.
fn replicated(applied: &Applied) -> impl PartialEq + std::fmt::Debug + use<> {
    let Applied { level, targets, quotas, users, mirrors, timeline, internal, .. } = applied.clone();
    let counters = (applied.position, applied.revision, applied.compacted, applied.hash, internal.turn, level);
    (counters, targets, quotas, users, mirrors, timeline)
}

fn assert_survives_snapshot(harness: &Harness, path: &Path) {
    let pinned = harness.machine.pin();
    let meta = SnapshotMeta::of(ClusterId::new(1), pinned.applied(), WallTime::ZERO);
    snapshot::write(path, &meta, pinned.keys().unwrap(), pinned.records()).unwrap();
    let reader = SnapshotReader::open(path).unwrap();
    let engine = MemoryEngine::new();
    let applied = reader.meta().applied();
    load(&engine, &applied, reader).unwrap();
    let copy = StateMachine::open(Arc::new(engine), StateConfig::default()).unwrap();
    assert_eq!(replicated(copy.applied()), replicated(harness.machine.applied()));
}

/// Returns how many commands were applied and how many were rejected.
fn run(level: u8, seed: u64, snapshot: &Path) -> (usize, usize) {
    let mut generator = Generator::new(seed << 8 | u64::from(level), Level::new(level));
    let mut harness = at_level(level);
    let mut outcomes = Vec::new();
    for entry in 1..=ENTRIES {
        let commands = generator.commands(harness.machine.applied());
        let decoded = Batch::new(&commands).commands().unwrap();
        assert_eq!(decoded, commands);
        outcomes.extend(harness.enter(Entry::Commands(decoded)));
        if entry % CHECKPOINT_EVERY == 0 {
            harness.checkpoint().unwrap();
            harness.compact().unwrap();
        }
    }
    let expected = replicated(harness.machine.applied());
    assert_survives_snapshot(&harness, snapshot);
    harness.crash_and_replay(0);
    assert_eq!(replicated(harness.machine.applied()), expected, "after a crash");
    harness.checkpoint().unwrap();
    harness.crash(0);
    assert_eq!(replicated(harness.machine.applied()), expected, "after a checkpoint");
    let applied = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
    (applied, outcomes.len() - applied)
}

#[test]
fn any_decodable_command_is_applied_or_rejected_at_every_level() {
    let directory = store_dir().unwrap();
    let snapshot = directory.path().join("snapshot");
    let first = setting("QUORATE_TEST_APPLY_FIRST_SEED", 0);
    let mut applied = 0;
    let mut rejected = 0;
    for seed in first..first + setting("QUORATE_TEST_APPLY_SEEDS", SEEDS_DEFAULT) {
        for level in 1..=Level::NEWEST.get() {
            let counts = catch_unwind(AssertUnwindSafe(|| run(level, seed, &snapshot)));
            let counts = counts.unwrap_or_else(|_| panic!("level {level}, QUORATE_TEST_APPLY_FIRST_SEED={seed}"));
            applied += counts.0;
            rejected += counts.1;
        }
    }
    assert!(applied * 10 > rejected && rejected * 10 > applied, "{applied} applied, {rejected} rejected");
}

#[test]
fn the_plain_and_encrypted_disk_engines_can_store_every_applied_command() {
    let first = setting("QUORATE_TEST_APPLY_FIRST_SEED", 0);
    let config = SledConfig::default();
    for seed in first..first + setting("QUORATE_TEST_APPLY_SEEDS", 2).min(DISK_SEEDS_MAX) {
        let directory = store_dir().unwrap();
        let keyring = Arc::new(Keyring::ephemeral());
        let open = || {
            let path = directory.path().join("state");
            let keyring = (seed % 2 == 1).then(|| Arc::clone(&keyring));
            let engine = Arc::new(PagedEngine::open(&path, &config, SharedCache::new(&config), keyring).unwrap());
            StateMachine::open(engine, StateConfig::default()).unwrap()
        };
        let mut machine = open();
        let mut generator = Generator::new(seed, Level::NEWEST);
        // The longest keys of both key spaces, whatever the seed.
        let request = Some(RequestId::new("k".repeat(KEY_BYTES_MAX - 1), 1));
        let longest = [put([0xFF; KEY_BYTES_MAX], "v"), Command { request, ..put("k", "v") }];
        machine.apply_entry(position(0), &[operation(Operation::Raise(Level::NEWEST))]).unwrap();
        assert!(machine.apply_entry(position(1), &longest).unwrap().iter().all(Result::is_ok));
        for entry in 2..ENTRIES {
            let commands = generator.commands(machine.applied());
            machine.apply_entry(position(entry), &commands).unwrap();
        }
        machine.publish();
        machine.checkpointer().run().unwrap();
        let expected = (replicated(machine.applied()), records(&machine.pin()));
        drop(machine);
        let reopened = open();
        assert!((replicated(reopened.applied()), records(&reopened.pin())) == expected, "seed {seed}");
    }
}

#[test]
fn an_idempotency_key_too_long_for_a_record_is_rejected() {
    for level in Level::STORED_RESPONSES.get()..=Level::NEWEST.get() {
        let mut harness = at_level(level);
        let named = |bytes| Command { request: Some(RequestId::new("k".repeat(bytes), 1)), ..put("k", "v") };
        assert!(matches!(harness.run(named(KEY_BYTES_MAX)), Err(Rejection::Malformed(_))));
        harness.done(named(KEY_BYTES_MAX - 1));
    }
}

#[test]
fn the_longest_value_that_is_applied_fits_into_a_snapshot() {
    let mut harness = at_level(1);
    let directory = store_dir().unwrap();
    let put = |bytes| command(Txn { success: vec![put_op([0xFF; KEY_BYTES_MAX], vec![0; bytes])], ..Txn::default() });
    assert!(matches!(harness.run(put(STORABLE_BYTES_MAX + 1)), Err(Rejection::Malformed(_))));
    harness.done(put(STORABLE_BYTES_MAX));
    let pinned = harness.machine.pin();
    let meta = SnapshotMeta::of(ClusterId::new(1), pinned.applied(), WallTime::ZERO);
    let written = snapshot::write(&directory.path().join("snapshot"), &meta, 1, pinned.records());
    assert_eq!(written.unwrap().records, 1);
}

#[test]
fn the_largest_timestamps_and_quota_counts_do_not_overflow() {
    let mut harness = at_level(Level::QUOTAS.get());
    let quota = |change| operation(Operation::Quota(change));
    harness.done(quota(QuotaChange::Set { prefix: "".into(), limit_bytes: u64::MAX, force: true }));
    let since = harness.machine.applied().revision;
    harness.done(quota(QuotaChange::Count { prefix: "".into(), since, bytes: Some(u64::MAX) }));
    for name in ["a", "b", "c"] {
        harness.done(Command { proposed_at: WallTime::new(u64::MAX), ..put(name, "v") });
    }
    assert_eq!(harness.machine.applied().revision.get(), 3);
}
