//! An interval tree: a map from key ranges to values, which finds the ranges that contain any of some sorted keys.
//!
//! It is a treap, ordered by the start of the range. Each node has the greatest end in its subtree. A search narrows
//! the keys as it descends, so it visits no node twice, and skips each subtree that no key can match.

use std::cmp::Ordering;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

use bytes::Bytes;

use crate::types::KeyRange;

/// Keys in ascending order. A key's rank is its index in that order.
pub(super) trait SortedKeys {
    /// The ranks of all keys.
    fn ranks(&self) -> Range<usize>;

    /// The first rank whose key is at least `bound`, or else `ranks.end`. A `None` bound is greater than every key.
    fn lower_bound(&self, ranks: Range<usize>, bound: Option<&Bytes>) -> usize;
}

type Link<V> = Option<Box<Node<V>>>;

struct Node<V> {
    range: KeyRange,
    value: V,
    priority: u64,
    /// The greatest end in this subtree.
    end: Option<Bytes>,
    left: Link<V>,
    right: Link<V>,
}

pub(super) struct RangeTree<V> {
    root: Link<V>,
    /// Random treap priorities, so that clients can't unbalance the tree. No result depends on the tree's shape.
    priorities: RandomState,
}

/// The sort key of a range end. An unbounded end sorts last.
fn end_order(end: Option<&Bytes>) -> (bool, Option<&Bytes>) {
    (end.is_none(), end)
}

fn compare(one: &KeyRange, other: &KeyRange) -> Ordering {
    (one.start(), end_order(one.end())).cmp(&(other.start(), end_order(other.end())))
}

impl<V> Node<V> {
    fn update_end(&mut self) {
        let children = self.left.iter().chain(&self.right).map(|child| child.end.as_ref());
        self.end = children.chain([self.range.end()]).max_by_key(|end| end_order(*end)).flatten().cloned();
    }
}

/// The nodes before `range`, and the others.
fn split<V>(link: Link<V>, range: &KeyRange) -> (Link<V>, Link<V>) {
    let Some(mut node) = link else { return (None, None) };
    let other;
    if compare(&node.range, range).is_lt() {
        (node.right, other) = split(node.right.take(), range);
        node.update_end();
        (Some(node), other)
    } else {
        (other, node.left) = split(node.left.take(), range);
        node.update_end();
        (other, Some(node))
    }
}

/// All nodes of `left` must come before those of `right`.
fn merge<V>(left: Link<V>, right: Link<V>) -> Link<V> {
    let mut root = match (left, right) {
        (None, only) | (only, None) => return only,
        (Some(mut left), Some(right)) if left.priority > right.priority => {
            left.right = merge(left.right.take(), Some(right));
            left
        }
        (left, Some(mut right)) => {
            right.left = merge(left, right.left.take());
            right
        }
    };
    root.update_end();
    Some(root)
}

fn remove<V>(link: Link<V>, range: &KeyRange) -> Link<V> {
    let mut node = link?;
    match compare(range, &node.range) {
        Ordering::Equal => return merge(node.left.take(), node.right.take()),
        Ordering::Less => node.left = remove(node.left.take(), range),
        Ordering::Greater => node.right = remove(node.right.take(), range),
    }
    node.update_end();
    Some(node)
}

fn search<V>(link: &Link<V>, keys: &impl SortedKeys, ranks: Range<usize>, visit: &mut impl FnMut(&V, Range<usize>)) {
    let Some(node) = link else { return };
    let ranks = ranks.start..keys.lower_bound(ranks, node.end.as_ref());
    if ranks.is_empty() {
        return;
    }
    search(&node.left, keys, ranks.clone(), visit);
    let ranks = keys.lower_bound(ranks.clone(), Some(node.range.start()))..ranks.end;
    let matches = ranks.start..keys.lower_bound(ranks.clone(), node.range.end());
    if !matches.is_empty() {
        visit(&node.value, matches);
    }
    search(&node.right, keys, ranks, visit);
}

impl<V> RangeTree<V> {
    pub(super) fn new() -> Self {
        Self { root: None, priorities: RandomState::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.root.is_none()
    }

    pub(super) fn get_mut(&mut self, range: &KeyRange) -> Option<&mut V> {
        let mut node = self.root.as_deref_mut()?;
        loop {
            node = match compare(range, &node.range) {
                Ordering::Equal => return Some(&mut node.value),
                Ordering::Less => node.left.as_deref_mut()?,
                Ordering::Greater => node.right.as_deref_mut()?,
            };
        }
    }

    /// Adds a range that is not in the tree.
    pub(super) fn insert(&mut self, range: KeyRange, value: V) {
        let (before, after) = split(self.root.take(), &range);
        let priority = self.priorities.hash_one((range.start(), range.end()));
        let end = range.end().cloned();
        let node = Node { range, value, priority, end, left: None, right: None };
        self.root = merge(merge(before, Some(Box::new(node))), after);
    }

    pub(super) fn remove(&mut self, range: &KeyRange) {
        self.root = remove(self.root.take(), range);
    }

    /// Visits each range that contains any of the keys, with the ranks of those keys, in the order of the ranges'
    /// starts.
    pub(super) fn for_each_match(&self, keys: &impl SortedKeys, mut visit: impl FnMut(&V, Range<usize>)) {
        search(&self.root, keys, keys.ranks(), &mut visit);
    }

    /// All values, in the order of their ranges.
    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        let mut parents = Vec::new();
        let mut next = self.root.as_deref();
        std::iter::from_fn(move || {
            parents.extend(std::iter::successors(next, |node| node.left.as_deref()));
            let node = parents.pop()?;
            next = node.right.as_deref();
            Some(&node.value)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;

    use super::*;

    /// Counts the comparisons of keys.
    struct Keys(Vec<Bytes>, Cell<usize>);

    impl SortedKeys for Keys {
        fn ranks(&self) -> Range<usize> {
            0..self.0.len()
        }

        fn lower_bound(&self, ranks: Range<usize>, bound: Option<&Bytes>) -> usize {
            let is_less = |key: &Bytes| {
                self.1.set(self.1.get() + 1);
                bound.is_none_or(|bound| key < bound)
            };
            ranks.start + self.0[ranks].partition_point(is_less)
        }
    }

    fn ranges() -> impl Strategy<Value = KeyRange> {
        ("[ab]{0,3}", "[ab]{0,3}")
            .prop_map(|(start, end)| KeyRange::new(start.clone(), (start < end).then(|| end.into())).unwrap())
    }

    proptest! {
        #[test]
        fn a_search_finds_exactly_the_ranges_that_contain_a_key(
            toggled in prop::collection::vec(ranges(), 0..60),
            mut keys in prop::collection::vec("[ab]{1,4}".prop_map(Bytes::from), 0..6),
        ) {
            let (mut tree, mut model) = (RangeTree::new(), Vec::new());
            for range in toggled {
                if tree.get_mut(&range).is_some() {
                    tree.remove(&range);
                    model.retain(|other| *other != range);
                } else {
                    tree.insert(range.clone(), range.clone());
                    model.push(range);
                }
            }
            model.sort_by(compare);
            keys.sort();
            prop_assert_eq!(&tree.values().cloned().collect::<Vec<_>>(), &model);
            let mut found = Vec::new();
            tree.for_each_match(&Keys(keys.clone(), Cell::new(0)), |range, ranks| {
                found.push((range.clone(), keys[ranks].to_vec()));
            });
            let inside = |range: &KeyRange| keys.iter().filter(|key| range.contains(key)).cloned().collect::<Vec<_>>();
            let expected = model.iter().map(|range| (range.clone(), inside(range))).filter(|(_, keys)| !keys.is_empty());
            prop_assert_eq!(found, expected.collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_search_does_not_compare_every_range_with_every_key() {
        let mut tree = RangeTree::new();
        for number in 0..10_000 {
            tree.insert(
                KeyRange::new(format!("r/{number:05}/b"), Some(format!("r/{number:05}/m").into())).unwrap(),
                (),
            );
        }
        let matches_and_comparisons = |keys: Vec<String>| {
            let keys = Keys(keys.into_iter().map(Bytes::from).collect(), Cell::new(0));
            let mut matches = 0;
            tree.for_each_match(&keys, |(), _| matches += 1);
            (matches, keys.1.get())
        };
        for prefix in ["before", "r/05000/x", "the-end"] {
            let (matches, comparisons) =
                matches_and_comparisons((0..50_000).map(|at| format!("{prefix}{at:05}")).collect());
            assert!(matches == 0 && comparisons < 10_000, "{prefix}: {matches}, {comparisons}");
        }
        let between = (0..50_000).map(|at| format!("r/{:05}/x{}", at / 5, at % 5));
        let (matches, comparisons) = matches_and_comparisons(between.collect());
        assert!(matches == 0 && comparisons < 500_000, "{matches}, {comparisons}");
        let (matches, comparisons) = matches_and_comparisons(vec!["r/05000/c".to_owned()]);
        assert!(matches == 1 && comparisons < 500, "{matches}, {comparisons}");
    }
}
