//! Where a member's cluster came from. It follows the identity in the identity file, so both change together.
//!
//! Earlier releases ignore it, and drop it when they rewrite that file. The cluster then counts as established.

use serde::{Deserialize, Serialize};

use crate::codec::sha256::Sha256;
use crate::types::{ClusterId, LogPosition, Revision, WallTime};

/// The origin of a cluster, as one member knows it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct Lineage {
    /// The cluster whose data this one was restored or recovered from. Zero means an etcd.
    pub(in crate::node) parent: Option<ClusterId>,
    /// The last entry of the parent's log that this cluster has.
    pub(in crate::node) parent_end: Option<LogPosition>,
    pub(in crate::node) token: Option<TokenDigest>,
    pub(in crate::node) phase: Phase,
    /// Whether the recovery was no rehearsal, and found no serving majority of the parent.
    #[serde(skip)]
    pub(in crate::node) replaces_parent: bool,
    /// The parent's revision at `parent_end`, if that entry is known to be committed.
    #[serde(skip)]
    pub(in crate::node) parent_revision: Option<Revision>,
    /// The clusters that earlier recoveries in this directory have replaced, the latest first.
    #[serde(skip)]
    pub(in crate::node) replaced_earlier: Ancestors,
    /// When this node bootstrapped the cluster as its only member.
    #[serde(skip)]
    pub(in crate::node) bootstrapped_at: Option<WallTime>,
    /// Whether the cluster began as a rehearsal, or as another copy beside its parent.
    #[serde(skip)]
    pub(in crate::node) is_copy: bool,
}

/// An earlier cluster, and how much of its history this one has. Both parts are `None` if that is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ancestor {
    pub(crate) cluster: ClusterId,
    /// The last entry.
    pub(crate) end: Option<LogPosition>,
    /// The revision after that entry, if the entry was committed.
    pub(crate) revision: Option<Revision>,
}

/// An operator may need a few attempts to find the right point.
type Ancestors = [Option<Ancestor>; 4];

/// The fields that 0.4.0 lacks. They are encoded at the end of a file or a message, where that release ignores them.
pub(in crate::node) type LineageTail = (bool, Option<Revision>, Option<WallTime>, Ancestors, bool);

impl Lineage {
    /// The lineage of a cluster that was just built from the data of `parent`.
    pub(in crate::node) fn restored(parent: ClusterId, parent_end: Option<LogPosition>) -> Self {
        Self { parent: Some(parent), parent_end, phase: Phase::New, ..Self::default() }
    }

    pub(in crate::node) const fn tail(&self) -> LineageTail {
        (self.replaces_parent, self.parent_revision, self.bootstrapped_at, self.replaced_earlier, self.is_copy)
    }

    pub(in crate::node) const fn with_tail(self, tail: LineageTail) -> Self {
        let (replaces_parent, parent_revision, bootstrapped_at, replaced_earlier, is_copy) = tail;
        Self { replaces_parent, parent_revision, bootstrapped_at, replaced_earlier, is_copy, ..self }
    }

    /// The parent, and the clusters that were replaced before it.
    pub(in crate::node) fn ancestors(&self) -> impl Iterator<Item = Ancestor> + use<> {
        let parent =
            self.parent.map(|cluster| Ancestor { cluster, end: self.parent_end, revision: self.parent_revision });
        parent.into_iter().chain(self.replaced_earlier.into_iter().flatten())
    }

    /// The clusters whose members must not resume.
    pub(in crate::node) fn replaced(&self) -> impl Iterator<Item = Ancestor> + use<> {
        self.ancestors().skip(usize::from(self.parent.is_some() && !self.replaces_parent))
    }

    /// Inherits the clusters that the directory's `previous` cluster, whose lineage is given, has replaced. If it was
    /// an earlier attempt at this recovery, it is replaced too. A copy replaces nothing.
    pub(in crate::node) fn after(mut self, previous: ClusterId, lineage: &Self) -> Self {
        if self.is_copy {
            return self;
        }
        let is_attempt =
            self.replaces_parent && lineage.ancestors().any(|ancestor| Some(ancestor.cluster) == self.parent);
        let attempt = is_attempt.then_some(Ancestor { cluster: previous, end: None, revision: None });
        self.replaces_parent |= lineage.replaced().any(|ancestor| Some(ancestor.cluster) == self.parent);
        let continues = self.parent == Some(previous);
        let known = |ancestor| if continues { ancestor } else { Ancestor { end: None, revision: None, ..ancestor } };
        let inherited = lineage.replaced().filter(|ancestor| Some(ancestor.cluster) != self.parent).map(known);
        let mut earlier: Vec<_> = attempt.into_iter().chain(inherited).collect();
        // The oldest stays, because it was the production cluster.
        while earlier.len() > self.replaced_earlier.len() {
            earlier.remove(earlier.len() - 2);
        }
        Self { replaced_earlier: std::array::from_fn(|at| earlier.get(at).copied()), ..self }
    }

    /// Whether both clusters were built from the data of the same one.
    pub(in crate::node) fn is_sibling_of(&self, other: &Self) -> bool {
        self.parent.is_some() && self.parent == other.parent
    }
}

/// Whether a cluster may still turn out to have been created by mistake.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) enum Phase {
    /// A client has written to it, or a member was added. No other cluster can stop it.
    #[default]
    Established,
    New,
    /// It is new and empty, and this other cluster has called the node as one of its members.
    ClaimedBy(ClusterId),
}

/// The start of the SHA-256 of an `--initial-cluster-token`. Some operators treat the token as a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::node) struct TokenDigest([u8; 8]);

impl TokenDigest {
    pub(in crate::node) fn of(token: &str) -> Self {
        let mut hasher = Sha256::new();
        hasher.update(token);
        Self(*hasher.finalize().first_chunk().expect("a SHA-256 has 32 bytes"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_further_recovery_still_replaces_the_first_cluster() {
        let [first, second, third] = [1, 2, 3].map(ClusterId::new);
        let revision = Some(Revision::new(5));
        let recovered = Lineage { replaces_parent: true, parent_revision: revision, ..Lineage::restored(first, None) };
        let replaced = |parent| Vec::from_iter(Lineage::restored(parent, None).after(second, &recovered).replaced());
        let ancestor = |revision| Ancestor { cluster: first, end: None, revision };
        assert_eq!([second, first, third].map(replaced), [[ancestor(revision)], [ancestor(None)], [ancestor(None)]]);
        assert_eq!(
            Lineage::restored(second, None).after(second, &Lineage::restored(first, None)).replaced().count(),
            0
        );
    }

    #[test]
    fn a_second_attempt_replaces_the_first_unless_it_is_a_copy() {
        let [original, attempt] = [1, 2].map(ClusterId::new);
        let recovered = Lineage { replaces_parent: true, ..Lineage::restored(original, None) };
        let replaced =
            |next: Lineage| Vec::from_iter(next.after(attempt, &recovered).replaced().map(|one| one.cluster));
        assert_eq!(replaced(recovered), [original, attempt]);
        for parent in [original, attempt] {
            assert_eq!(replaced(Lineage { is_copy: true, ..Lineage::restored(parent, None) }), []);
        }
    }

    #[test]
    fn many_recoveries_do_not_push_out_the_first_cluster() {
        let of = |parent| Lineage { replaces_parent: true, ..Lineage::restored(ClusterId::new(parent), None) };
        let last = (2..9).fold(of(1), |lineage, parent| of(parent).after(ClusterId::new(parent), &lineage));
        assert_eq!(Vec::from_iter(last.replaced().map(|ancestor| ancestor.cluster.get())), [8, 7, 6, 5, 1]);
    }

    #[test]
    fn the_stored_bytes_are_stable() {
        let lineage = Lineage {
            parent: Some(ClusterId::new(7)),
            parent_end: None,
            token: Some(TokenDigest::of("abc")),
            phase: Phase::ClaimedBy(ClusterId::new(9)),
            replaces_parent: true,
            parent_revision: Some(Revision::new(5)),
            ..Lineage::default()
        };
        assert_eq!(postcard::to_vec(&lineage.tail()).unwrap(), b"\x01\x01\x05\x00\x00\x00\x00\x00\x00");
        assert_eq!(postcard::to_vec(&lineage).unwrap(), b"\x01\x07\x00\x01\xba\x78\x16\xbf\x8f\x01\xcf\xea\x02\x09");
    }
}
