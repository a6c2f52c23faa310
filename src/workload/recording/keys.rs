//! The keys of a recording, in groups that are written and listed together and periodically replaced.
//!
//! The number of operations per key is bounded, which bounds the checker's search. Each generation of a group has a
//! unique prefix.

use std::sync::atomic::{AtomicU64, Ordering};

use rand::RngExt;
use rand::seq::index::sample;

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
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::*;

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
