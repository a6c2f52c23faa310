//! Chooses a recording client's next operation.
//!
//! Every written value is unique across clients. Conditions and historical reads use revisions that the client has
//! seen, so that many succeed and many fail.
//!
//! Keys are in groups that are written and listed together. A group periodically gets new keys under a unique prefix,
//! which bounds the operations per key, and with them the checker's search.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use rand::RngExt;
use rand::seq::IndexedRandom;
use rand::seq::index::sample;

use super::Mix;
use crate::workload::history::{
    Action, Compare, Comparison, Consistency, Delete, Get, List, Operand, Put, Response, Target, Txn, TxnOp,
    TxnResponse,
};

/// How many records and revisions a client remembers.
const REMEMBERED_MAX: usize = 16;

/// The page size. It is below the size of a key group, so that most listings have several pages.
const PAGE_RECORDS: u64 = 3;

/// The bounds of bounded reads, in milliseconds.
const BOUNDS_MS: [u64; 3] = [100, 500, 2_000];

/// A kind of operation. The tables below give each a weight.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Put,
    PutIfRevision,
    PutIfAbsent,
    Delete,
    DeleteIfRevision,
    Txn,
    Get,
    Bounded,
    Stale,
    Past,
    List,
}

const DEFAULT: &[(Kind, u32)] = &[
    (Kind::Put, 22),
    (Kind::PutIfRevision, 8),
    (Kind::PutIfAbsent, 4),
    (Kind::Delete, 6),
    (Kind::DeleteIfRevision, 2),
    (Kind::Txn, 12),
    (Kind::Get, 24),
    (Kind::Bounded, 6),
    (Kind::Stale, 8),
    (Kind::Past, 3),
    (Kind::List, 5),
];

const REGISTERS: &[(Kind, u32)] = &[(Kind::Put, 1), (Kind::Get, 1)];

/// Generates one client's actions from the records and revisions that it has seen.
#[derive(Debug, Default)]
pub(super) struct ActionGenerator {
    client: u32,
    /// Values written so far: each gets a number of its own.
    values: u64,
    /// Keys with a mod revision they had.
    records: VecDeque<(String, u64)>,
    revisions: VecDeque<u64>,
    /// The newest revision that the client has seen.
    newest: u64,
}

impl ActionGenerator {
    pub(super) fn new(client: u32) -> Self {
        Self { client, ..Self::default() }
    }

    /// The next action.
    pub(super) fn choose(&mut self, mix: Mix, keys: &KeySpace, value_size: usize, random: &mut impl RngExt) -> Action {
        let table = match mix {
            Mix::Default => DEFAULT,
            Mix::Registers => REGISTERS,
        };
        let key_group = keys.choose(random);
        let kind = table.choose_weighted(random, |(_, weight)| *weight).map_or(Kind::Get, |(kind, _)| *kind);
        let get = |key| Get { key, ..Get::default() };
        match kind {
            Kind::Put => {
                Action::Put(Put { key: key_group.one(random), value: self.value(value_size), ..Put::default() })
            }
            Kind::PutIfAbsent => {
                let value = self.value(value_size);
                Action::Put(Put { key: key_group.one(random), value, if_absent: true, if_revision: None })
            }
            Kind::PutIfRevision => {
                let (key, at) = self.remembered(&key_group, random);
                let value = self.value(value_size);
                Action::Put(Put { key, value, if_absent: false, if_revision: Some(at) })
            }
            Kind::Delete => Action::Delete(Delete { key: key_group.one(random), if_revision: None }),
            Kind::DeleteIfRevision => {
                let (key, at) = self.remembered(&key_group, random);
                Action::Delete(Delete { key, if_revision: Some(at) })
            }
            Kind::Txn => Action::Txn(self.txn(&key_group, value_size, random)),
            Kind::Get => Action::Get(get(key_group.one(random))),
            Kind::Bounded => {
                let max_staleness_ms = BOUNDS_MS.choose(random).copied();
                Action::Get(Get { consistency: Consistency::Bounded, max_staleness_ms, ..get(key_group.one(random)) })
            }
            Kind::Stale => {
                // `min_revision` makes stale reads monotonic, which is their most useful guarantee.
                let min_revision = random.random_bool(0.5).then_some(self.newest);
                Action::Get(Get { consistency: Consistency::Stale, min_revision, ..get(key_group.one(random)) })
            }
            Kind::Past => {
                let at =
                    self.revisions.iter().copied().nth(random.random_range(0..REMEMBERED_MAX)).filter(|at| *at > 0);
                Action::Get(Get { at_revision: at, min_revision: at, ..get(key_group.one(random)) })
            }
            Kind::List => {
                let consistency = if random.random_bool(0.5) { Consistency::Stale } else { Consistency::Linearizable };
                Action::List(List { prefix: key_group.prefix, limit: PAGE_RECORDS, consistency, ..List::default() })
            }
        }
    }

    fn txn(&mut self, key_group: &KeyGroup, value_size: usize, random: &mut impl RngExt) -> Txn {
        let keys = key_group.several(3, random);
        let put = |key: &String, value| TxnOp::Put { key: key.clone(), value };
        let gets: Vec<TxnOp> = keys.iter().map(|key| TxnOp::Get { key: key.clone() }).collect();
        let first = &keys[0];
        let last = &keys[keys.len() - 1];
        let compare = |key: &String, target, value| {
            vec![Compare { key: key.clone(), target, op: Comparison::Equal, value: Operand::Number(value) }]
        };
        match random.random_range(0..5) {
            // Several keys that must change atomically.
            0 => {
                let (key, at) = self.remembered(key_group, random);
                let success = keys.iter().map(|key| put(key, self.value(value_size))).collect();
                Txn { compare: compare(&key, Target::ModRevision, at), success, failure: gets }
            }
            1 => {
                let success = keys.iter().map(|key| put(key, self.value(value_size))).collect();
                Txn { compare: compare(first, Target::Version, 0), success, failure: gets }
            }
            2 if keys.len() > 1 => {
                let mut success = vec![put(first, self.value(value_size)), TxnOp::Delete { key: last.clone() }];
                success.extend(gets);
                Txn { success, ..Txn::default() }
            }
            3 => Txn { success: gets, ..Txn::default() },
            _ => {
                let mut success = gets;
                success.extend(keys.iter().map(|key| put(key, self.value(value_size))));
                Txn { success, ..Txn::default() }
            }
        }
    }

    /// A unique value of at least this size.
    fn value(&mut self, size: usize) -> String {
        self.values += 1;
        let own = format!("{}.{}", self.client, self.values);
        // Don't pad with a width in `format!`, which panics above 65,535.
        format!("{own}{}", ".".repeat(size.saturating_sub(own.len())))
    }

    /// A key and a mod revision that the client has seen for it. Keys of `key_group` are preferred.
    fn remembered(&self, key_group: &KeyGroup, random: &mut impl RngExt) -> (String, u64) {
        let of_group = |record: &&(String, u64)| record.0.starts_with(&key_group.prefix);
        self.records.iter().rev().find(of_group).cloned().unwrap_or_else(|| (key_group.one(random), self.newest.max(1)))
    }

    /// Remembers the records and revisions in a response.
    pub(super) fn learn(&mut self, action: &Action, answer: &Response) {
        let Some(revision) = answer.revision() else { return };
        self.newest = self.newest.max(revision);
        remember(&mut self.revisions, revision);
        let mut remember_key = |key: &str, at: Option<u64>| {
            if let Some(at) = at {
                remember(&mut self.records, (key.to_owned(), at));
            }
        };
        match (action, answer) {
            (Action::Put(put), Response::Put(_)) => remember_key(&put.key, Some(revision)),
            (Action::Put(Put { key, .. }) | Action::Delete(Delete { key, .. }), Response::Failed(failed)) => {
                remember_key(key, failed.mod_revision);
            }
            (Action::Get(get), Response::Get(found)) if get.at_revision.is_none() => {
                remember_key(&get.key, found.record.as_ref().and_then(|record| record.mod_revision));
            }
            (Action::List(_), Response::List(page)) => {
                page.records.iter().for_each(|record| remember_key(&record.key, Some(record.mod_revision)));
            }
            (Action::Txn(txn), Response::Txn(done)) => {
                let branch = if done.succeeded { &txn.success } else { &txn.failure };
                for (op, response) in branch.iter().zip(&done.responses) {
                    match response {
                        TxnResponse::Put { .. } => remember_key(op.key(), Some(revision)),
                        TxnResponse::Get { record: Some(record) } => remember_key(op.key(), record.mod_revision),
                        TxnResponse::Get { record: None } | TxnResponse::Delete { .. } => {}
                    }
                }
            }
            _ => {}
        }
    }
}

fn remember<T>(recent: &mut VecDeque<T>, new: T) {
    if recent.len() == REMEMBERED_MAX {
        recent.pop_front();
    }
    recent.push_back(new);
}

/// The keys in a group, which is also the most that one listing returns.
const GROUP_KEYS: u64 = 8;

/// The operations per key after which a group gets new keys.
const OPERATIONS_PER_KEY: u64 = 250;

/// All keys that a recording uses at a time.
#[derive(Debug)]
pub(super) struct KeySpace {
    prefix: String,
    groups: Vec<GroupState>,
}

#[derive(Debug)]
struct GroupState {
    keys: u64,
    /// Operations so far.
    chosen: AtomicU64,
}

/// The current keys of one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KeyGroup {
    pub(super) prefix: String,
    keys: u64,
}

impl KeySpace {
    /// A key space with `keys` active keys, at least one.
    pub(super) fn new(prefix: String, keys: u64) -> Self {
        let groups = (0..keys.div_ceil(GROUP_KEYS)).map(|group| {
            let keys = (keys - group * GROUP_KEYS).min(GROUP_KEYS);
            GroupState { keys, chosen: AtomicU64::new(0) }
        });
        Self { prefix, groups: groups.collect() }
    }

    pub(super) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// A group for the next operation.
    pub(super) fn choose(&self, random: &mut impl RngExt) -> KeyGroup {
        let number = random.random_range(0..self.groups.len());
        let group = &self.groups[number];
        let chosen = group.chosen.fetch_add(1, Ordering::Relaxed);
        self.key_group(number, chosen / (group.keys * OPERATIONS_PER_KEY))
    }

    /// Every key that may have been used.
    pub(super) fn used(&self) -> Vec<String> {
        let mut used = Vec::new();
        for (number, group) in self.groups.iter().enumerate() {
            let chosen = group.chosen.load(Ordering::Relaxed);
            for generation in 0..chosen.div_ceil(group.keys * OPERATIONS_PER_KEY) {
                let key_group = self.key_group(number, generation);
                used.extend((0..group.keys).map(|key| key_group.key(key)));
            }
        }
        used
    }

    fn key_group(&self, number: usize, generation: u64) -> KeyGroup {
        let keys = self.groups[number].keys;
        KeyGroup { prefix: format!("{}{number:03}.{generation:05}/", self.prefix), keys }
    }
}

impl KeyGroup {
    fn key(&self, number: u64) -> String {
        format!("{}{number}", self.prefix)
    }

    /// A random key of the group.
    pub(super) fn one(&self, random: &mut impl RngExt) -> String {
        self.key(random.random_range(0..self.keys))
    }

    /// Up to `wanted` distinct random keys of the group.
    pub(super) fn several(&self, wanted: usize, random: &mut impl RngExt) -> Vec<String> {
        let keys = usize::try_from(self.keys).unwrap_or(usize::MAX);
        let chosen = sample(random, keys, wanted.min(keys));
        chosen.iter().map(|number| self.key(number as u64)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::recording::RECORDED_VALUE_BYTES_MAX;
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    #[test]
    fn values_are_padded_to_any_allowed_size() {
        let mut generator = ActionGenerator::new(7);
        assert_eq!([generator.value(0), generator.value(5)], ["7.1", "7.2.."]);
        assert_eq!(generator.value(RECORDED_VALUE_BYTES_MAX).len(), RECORDED_VALUE_BYTES_MAX);
    }

    #[test]
    fn keys_are_rotated_and_all_are_reported_as_used() {
        let space = KeySpace::new("p/".to_owned(), 10);
        let mut random = SmallRng::seed_from_u64(1);
        let mut seen = std::collections::BTreeMap::new();
        for _ in 0..20_000 {
            let key_group = space.choose(&mut random);
            *seen.entry(key_group.one(&mut random)).or_insert(0_u64) += 1;
            let several = key_group.several(3, &mut random);
            assert!(several.iter().all(|key| key.starts_with(&key_group.prefix)), "{several:?}");
            assert!((2..=3).contains(&several.len()) && several[0] != several[1], "{several:?}");
        }
        assert!(seen.len() > 20, "{}", seen.len());
        assert!(seen.values().all(|count| *count < OPERATIONS_PER_KEY * 2), "{seen:?}");
        let used = space.used();
        assert!(seen.keys().all(|key| used.contains(key)));
        assert!(used.iter().all(|key| key.starts_with("p/")));
    }
}
