//! Tests quotas against a map. Across writes, checkpoints, crashes and replays, usage matches the map, and exactly the
//! writes that would exceed a quota are rejected.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use super::super::*;
use super::harness::{Entry, Harness, command, operation};
use super::model::{Model, extended_txns, keys, of_level, txns};
use super::naive::Map;
use crate::state::command::Operation;
use crate::storage::FaultPoint;
use crate::types::Revision;

/// One step of a random history.
#[derive(Debug, Clone)]
enum Step {
    Entry(Vec<Txn>),
    Set { prefix: Bytes, limit_bytes: u64, force: bool },
    Remove(Bytes),
    Count,
    Checkpoint,
    Interrupted { batch: u64, keep: usize },
    Crash,
    Restore,
    Compact,
}

/// A quota in the model.
struct ModelQuota {
    limit_bytes: u64,
    /// Until the quota is counted: the revision to count at, and whether it is forced.
    counting: Option<(Revision, bool)>,
}

struct QuotaModel {
    model: Model,
    quotas: BTreeMap<Bytes, ModelQuota>,
}

fn bytes_of(state: &Map, prefix: &[u8]) -> u64 {
    let held = state.iter().filter(|(key, _)| key.starts_with(prefix));
    held.map(|(key, (_, value))| (key.len() + value.len()) as u64).sum()
}

impl QuotaModel {
    fn used(&self, prefix: &[u8]) -> u64 {
        bytes_of(self.model.states.last().unwrap(), prefix)
    }

    fn write(&mut self, txn: &Txn) -> Outcome {
        let states = self.model.states.len();
        let records = self.model.records.len();
        let leases = self.model.leases.clone();
        let outcome = self.model.apply(txn);
        let before = &self.model.states[states - 1];
        for (prefix, rule) in self.quotas.iter().filter(|(_, rule)| rule.counting.is_none()) {
            let used_bytes = bytes_of(before, prefix);
            let wanted_bytes = self.used(prefix);
            if wanted_bytes > used_bytes && wanted_bytes > rule.limit_bytes {
                let prefix = prefix.clone();
                let limit_bytes = rule.limit_bytes;
                self.model.states.truncate(states);
                self.model.records.truncate(records);
                self.model.leases = leases;
                return Err(Rejection::QuotaExceeded { prefix, limit_bytes, used_bytes, wanted_bytes });
            }
        }
        outcome
    }

    fn set(&mut self, prefix: &Bytes, limit_bytes: u64, force: bool) -> Outcome {
        let used_bytes = self.used(prefix);
        let revision = self.model.revision();
        let count = self.quotas.len();
        let prefix = prefix.clone();
        match self.quotas.get_mut(&prefix) {
            None if count == QUOTAS_MAX => {
                let limit_bytes = QUOTA_PREFIXES_BYTES_MAX as u64;
                return Err(Rejection::TooManyQuotas { limit: QUOTAS_MAX as u64, limit_bytes });
            }
            None => drop(self.quotas.insert(prefix, ModelQuota { limit_bytes, counting: Some((revision, force)) })),
            Some(rule) if rule.limit_bytes != limit_bytes && !force && rule.counting.is_some() => {
                return Err(Rejection::QuotaUncounted { prefix });
            }
            Some(rule) if rule.limit_bytes != limit_bytes && !force && used_bytes > limit_bytes => {
                return Err(Rejection::QuotaTooLow { prefix, limit_bytes, used_bytes });
            }
            Some(rule) => {
                rule.limit_bytes = limit_bytes;
                rule.counting = rule.counting.map(|(since, before)| (since, before || force));
            }
        }
        Ok(Reply::Done)
    }

    fn count(&mut self) -> Vec<Outcome> {
        let oldest = self.model.compacted;
        let newest = self.model.revision();
        let uncounted: Vec<_> =
            self.quotas.iter().filter_map(|(prefix, rule)| Some((prefix.clone(), rule.counting?))).collect();
        let count = |(prefix, (since, force)): (Bytes, (Revision, bool))| {
            let used_bytes = self.used(&prefix);
            let rule = self.quotas.get_mut(&prefix).unwrap();
            rule.counting = (since < oldest).then_some((newest, force));
            let limit_bytes = rule.limit_bytes;
            if rule.counting.is_none() && used_bytes > limit_bytes && !force {
                self.quotas.remove(&prefix);
                return Err(Rejection::QuotaTooLow { prefix, limit_bytes, used_bytes });
            }
            Ok(Reply::Done)
        };
        uncounted.into_iter().map(count).collect()
    }

    fn check(&self, machine: &StateMachine) -> Result<(), TestCaseError> {
        let quota = |(prefix, rule): (&Bytes, &ModelQuota)| Quota {
            prefix: prefix.clone(),
            limit_bytes: rule.limit_bytes,
            used_bytes: rule.counting.is_none().then(|| self.used(prefix)),
        };
        let expected: Vec<_> = self.quotas.iter().map(quota).collect();
        prop_assert_eq!(machine.applied().quotas.iter().collect::<Vec<_>>(), expected);
        Ok(())
    }
}

fn prefixes() -> impl Strategy<Value = Bytes> {
    prop_oneof![1 => Just(Bytes::new()), 4 => keys()]
}

fn steps() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => prop::collection::vec(prop_oneof![txns(), extended_txns()], 0..4).prop_map(Step::Entry),
        4 => (prefixes(), 1..400_u64, any::<bool>())
            .prop_map(|(prefix, limit_bytes, force)| Step::Set { prefix, limit_bytes, force }),
        1 => prefixes().prop_map(Step::Remove),
        4 => Just(Step::Count),
        2 => Just(Step::Checkpoint),
        2 => (1..12_u64, 0..12_usize).prop_map(|(batch, keep)| Step::Interrupted { batch, keep }),
        1 => Just(Step::Crash),
        1 => Just(Step::Restore),
        1 => Just(Step::Compact),
    ]
}

fn run(harness: &mut Harness, reference: &mut QuotaModel, step: Step) -> Result<(), TestCaseError> {
    match step {
        Step::Entry(txns) => {
            let txns = of_level(txns, reference.model.level);
            let expected: Vec<Outcome> = txns.iter().map(|txn| reference.write(txn)).collect();
            prop_assert_eq!(harness.enter(Entry::Commands(txns.into_iter().map(command).collect())), expected);
        }
        Step::Set { prefix, limit_bytes, force } => {
            let expected = reference.set(&prefix, limit_bytes, force);
            let change = QuotaChange::Set { prefix, limit_bytes, force };
            prop_assert_eq!(harness.run(operation(Operation::Quota(change))), expected);
        }
        Step::Remove(prefix) => {
            let no_such = Rejection::NoSuchQuota { prefix: prefix.clone() };
            let expected = reference.quotas.remove(&prefix).map(|_| Reply::Done).ok_or(no_such);
            prop_assert_eq!(harness.run(operation(Operation::Quota(QuotaChange::Remove { prefix }))), expected);
        }
        Step::Count => {
            let expected = reference.count();
            prop_assert_eq!(harness.count_quotas(), expected);
        }
        Step::Checkpoint => drop(harness.checkpoint().unwrap()),
        Step::Interrupted { batch, keep } => {
            harness.engine.fail(FaultPoint::Commit, batch);
            let _ = harness.checkpoint().and_then(|_| harness.compact());
            harness.crash_and_replay(keep);
        }
        Step::Crash => harness.crash_and_replay(0),
        Step::Restore => harness.restore(),
        Step::Compact => {
            let newest = reference.model.revision();
            prop_assert_eq!(harness.run(operation(Operation::Compact(newest))), reference.model.compact(newest));
        }
    }
    reference.check(&harness.machine)
}

proptest! {
    #[test]
    fn usage_matches_the_model_and_writes_over_a_quota_are_rejected(
        // Written below the level of quotas, so their pointers lack the value length.
        older in prop::collection::vec(txns(), 0..6),
        level in 1..Level::QUOTAS.get(),
        script in prop::collection::vec(steps(), 1..50),
    ) {
        let (mut harness, mut reference) = (Harness::new(), QuotaModel { model: Model::new(), quotas: BTreeMap::new() });
        harness.done(operation(Operation::Raise(Level::new(level))));
        run(&mut harness, &mut reference, Step::Entry(older))?;
        run(&mut harness, &mut reference, Step::Checkpoint)?;
        harness.done(operation(Operation::Raise(Level::NEWEST)));
        reference.model.level = Level::NEWEST;
        for step in script {
            run(&mut harness, &mut reference, step)?;
        }
    }
}

#[test]
fn number_and_length_of_quotas_are_bounded() {
    let mut harness = Harness::new();
    harness.done(operation(Operation::Raise(Level::QUOTAS)));
    let set = |prefix: Vec<u8>| {
        let change = QuotaChange::Set { prefix: prefix.into(), limit_bytes: 1, force: false };
        operation(Operation::Quota(change))
    };
    assert!(matches!(harness.run(set(vec![b'p'; 4_097])), Err(Rejection::TooManyQuotas { .. })));
    for number in 0..QUOTAS_MAX {
        harness.done(set(vec![number as u8; 4_096]));
    }
    let before = harness.machine.applied().quotas.clone();
    assert!(matches!(harness.run(set(b"more".to_vec())), Err(Rejection::TooManyQuotas { .. })));
    assert_eq!(harness.machine.applied().quotas, before);
    // All quotas survive a checkpoint and a restore.
    harness.checkpoint().unwrap();
    harness.crash(0);
    assert_eq!(harness.machine.applied().quotas, before);
    harness.restore();
    assert_eq!(harness.machine.applied().quotas, before);
}
