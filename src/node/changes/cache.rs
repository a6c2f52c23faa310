//! An ordered map with a limit in bytes, which evicts the entry that was inserted first.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeBounds;

/// The newest `entries_min` entries stay even if they are over the limit.
pub(super) struct Cache<K, V> {
    /// Each value with its size.
    entries: BTreeMap<K, (V, usize)>,
    /// The keys in the order of insertion.
    order: VecDeque<K>,
    bytes: usize,
    bytes_max: usize,
    entries_min: usize,
}

impl<K: Ord + Copy, V> Cache<K, V> {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self { entries: BTreeMap::new(), order: VecDeque::new(), bytes: 0, bytes_max, entries_min: 1 }
    }

    pub(super) fn keeping(self, entries_min: usize) -> Self {
        Self { entries_min, ..self }
    }

    /// The value with the greatest key in the range.
    pub(super) fn last_in(&self, range: impl RangeBounds<K>) -> Option<&V> {
        self.entries.range(range).next_back().map(|(_, (value, _))| value)
    }

    pub(super) fn insert(&mut self, key: K, value: V, bytes: usize) {
        match self.entries.insert(key, (value, 0)) {
            Some((_, replaced)) => self.bytes -= replaced,
            None => self.order.push_back(key),
        }
        self.grow(&key, bytes);
    }

    /// Adds to the size of an entry, if there is one.
    pub(super) fn grow(&mut self, key: &K, more: usize) {
        let Some((_, bytes)) = self.entries.get_mut(key) else { return };
        *bytes += more;
        self.bytes += more;
        while self.bytes > self.bytes_max && self.order.len() > self.entries_min {
            let evicted = self.order.pop_front().and_then(|key| self.entries.remove(&key));
            self.bytes -= evicted.map_or(0, |(_, bytes)| bytes);
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new(self.bytes_max).keeping(self.entries_min);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_entries_are_evicted_and_never_the_newest() {
        let mut cache = Cache::new(10);
        let keys = |cache: &Cache<u8, ()>| cache.entries.keys().copied().collect::<Vec<_>>();
        [3, 1, 2, 2].into_iter().for_each(|key| cache.insert(key, (), 3));
        assert_eq!(keys(&cache), [1, 2, 3]);
        cache.grow(&2, 2);
        assert_eq!(keys(&cache), [1, 2]);
        cache.insert(0, (), 11);
        assert_eq!((keys(&cache), cache.bytes), (vec![0], 11));
    }

    #[test]
    fn the_cache_keeps_a_minimum_of_newest_entries_even_over_its_size_limit() {
        let mut cache = Cache::new(10).keeping(2);
        cache.clear();
        (1..=3).for_each(|key| cache.insert(key, (), 20));
        assert_eq!([1, 2, 3].map(|key| cache.last_in(key..=key).is_some()), [false, true, true]);
    }
}
