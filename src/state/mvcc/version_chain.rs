//! Links between the versions of one key, which find an older version in a logarithmic number of steps.
//!
//! Records are stored by revision and are immutable. Each has [`VersionLinks`] to older ones: the previous version, and
//! a jump further back. The key's pointer holds the [`VersionChain`], from which the next version's links are built.
//! Versions form skew-binary trees (Myers, "An applicative random-access stack", 1983): a tree is a single version, or
//! a version preceded by two trees of equal height. A root jumps over its whole tree. The chain holds the roots, at
//! most one more than there are heights.
//!
//! Links and chains refer only to older versions of the same key. A chain that was restarted in the middle of a history
//! is still correct; only searches before its start are slower.

use serde::{Deserialize, Serialize};

use crate::types::Revision;

/// Identifies a record by its revision and sub-revision. No two records share an id, even if their keys differ.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::state) struct RecordId {
    /// The revision that created the record.
    pub(in crate::state) revision: Revision,
    /// The index of the record within that revision, from 0.
    pub(in crate::state) sub: u32,
}

impl RecordId {
    /// The id of the first record of a revision.
    pub(in crate::state) fn first_of(revision: Revision) -> Self {
        Self { revision, sub: 0 }
    }

    /// The smallest id after this one.
    pub(in crate::state) fn next(self) -> Self {
        match self.sub.checked_add(1) {
            Some(sub) => Self { sub, ..self },
            None => Self::first_of(self.revision.next()),
        }
    }
}

/// A record's links to older versions of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(in crate::state) struct VersionLinks {
    /// The version before it; `None` for the first.
    pub(in crate::state) previous: Option<RecordId>,
    /// An earlier version to skip to; `None` if a jump would skip nothing that `previous` does not reach next.
    pub(super) jump: Option<RecordId>,
}

impl VersionLinks {
    /// The next record to read in a search for the newest version at or below `at`, coming from a version above it.
    pub(super) fn towards(&self, at: Revision) -> Option<RecordId> {
        self.jump.filter(|jump| jump.revision > at).or(self.previous)
    }
}

/// The root of a tree of versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct TreeRoot {
    record_id: RecordId,
    /// 1 for a single version. The tree has `2^height - 1` versions.
    height: u8,
}

/// The versions that are reachable by jumps from the newest version of a key. Empty for a key without versions.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(in crate::state) struct VersionChain {
    /// Oldest first; the last one is the newest version. Heights decrease strictly, except that the last two may be
    /// equal.
    roots: Vec<TreeRoot>,
}

impl VersionChain {
    /// A chain that starts at `newest`, for a key whose older links are unknown.
    pub(super) fn starting_at(newest: RecordId) -> Self {
        Self { roots: vec![TreeRoot { record_id: newest, height: 1 }] }
    }

    /// The newest version.
    pub(in crate::state) fn newest(&self) -> Option<RecordId> {
        self.roots.last().map(|root| root.record_id)
    }

    /// Adds a version that is newer than all others, and returns its links.
    pub(in crate::state) fn append(&mut self, record_id: RecordId) -> VersionLinks {
        let previous = self.newest();
        let height = match self.roots[..] {
            // Two equal trees become one under the new version.
            [.., older, newer] if older.height == newer.height => {
                self.roots.truncate(self.roots.len() - 2);
                newer.height.saturating_add(1)
            }
            _ => 1,
        };
        let jump = self.newest();
        self.roots.push(TreeRoot { record_id, height });
        VersionLinks { previous, jump }
    }

    /// The first record to read in a search for the newest version at or below `at`: the oldest root above `at`, or the
    /// newest version if no root is above `at`. `None` if the chain is empty.
    pub(super) fn towards(&self, at: Revision) -> Option<RecordId> {
        let above = self.roots.partition_point(|root| root.record_id.revision <= at);
        self.roots.get(above).map(|root| root.record_id).or_else(|| self.newest())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn record_id(revision: u64) -> RecordId {
        RecordId { revision: Revision::new(revision), sub: 7 }
    }

    /// Searches by links alone. Returns the revision found, and the number of records visited.
    fn find(chain: &VersionChain, links: &BTreeMap<RecordId, VersionLinks>, at: u64) -> (Option<u64>, usize) {
        let at = Revision::new(at);
        let mut steps = 0;
        let mut next = chain.towards(at);
        while let Some(record_id) = next {
            steps += 1;
            if record_id.revision <= at {
                return (Some(record_id.revision.get()), steps);
            }
            next = links[&record_id].towards(at);
        }
        (None, steps)
    }

    /// Versions at the even revisions from 2 on.
    fn history(versions: u64, restarted_after: Option<u64>) -> (VersionChain, BTreeMap<RecordId, VersionLinks>) {
        let mut chain = VersionChain::default();
        let mut links = BTreeMap::new();
        for version in 1..=versions {
            let record_id = record_id(2 * version);
            links.insert(record_id, chain.append(record_id));
            if restarted_after == Some(version) {
                chain = VersionChain::starting_at(record_id);
            }
        }
        (chain, links)
    }

    #[test]
    fn every_version_is_found_in_a_history_of_any_length() {
        for versions in 0..70 {
            let (chain, links) = history(versions, None);
            assert_eq!(chain.roots.iter().map(|root| (1 << root.height) - 1).sum::<u64>(), versions);
            for at in 0..=2 * versions + 3 {
                let expected = (at / 2).min(versions);
                assert_eq!(find(&chain, &links, at).0, (expected > 0).then_some(2 * expected), "{at} of {versions}");
            }
        }
    }

    #[test]
    fn a_restarted_chain_still_finds_every_version() {
        for restart in 1..20 {
            let (chain, links) = history(40, Some(restart));
            for at in 0..=83 {
                let expected = (at / 2).min(40);
                assert_eq!(
                    find(&chain, &links, at).0,
                    (expected > 0).then_some(2 * expected),
                    "{at}, restarted at {restart}"
                );
            }
        }
    }

    #[test]
    fn an_old_version_among_many_is_found_in_few_steps() {
        let versions = 100_000;
        let (chain, links) = history(versions, None);
        let most = (0..=2 * versions).step_by(37).map(|at| find(&chain, &links, at).1).max().unwrap();
        assert!(most <= 2 * versions.ilog2() as usize, "{most} steps");
        assert!(chain.roots.len() <= 1 + versions.ilog2() as usize, "{} roots", chain.roots.len());
    }

    #[test]
    fn the_newest_version_is_found_without_following_a_link() {
        let (chain, links) = history(1_000, None);
        assert_eq!(find(&chain, &links, 5_000), (Some(2_000), 1));
    }
}
