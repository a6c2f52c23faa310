//! RBAC permissions on keys, and the permissions that a request needs. `users` assigns them to users.
//!
//! | permission | allows |
//! |---|---|
//! | `read` | reads and watches |
//! | `write` | puts, deletes and locks |
//! | `watch` | watches only |
//! | `lock` | acquiring and releasing locks, and campaigning in elections |
//! | `admin` | everything; if granted on all keys, also cluster administration |
//!
//! `write` and `lock` never allow reading. The one exception is the caller's own lock claim (`txn_access`).
//!
//! A range is allowed if the user's roles together cover every key that it could contain. A transaction is allowed if
//! both branches are, including nested transactions, so a denial does not reveal the result of a comparison.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::state::level::Level;
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{Key, KeyRange, LeaseId, Selector};

/// An RBAC permission.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Permission {
    /// Read keys.
    Read,
    /// Write and delete keys.
    Write,
    /// Watch keys.
    Watch,
    /// Take and release locks.
    Lock,
    /// All other permissions, and cluster administration.
    Admin,
}

impl Permission {
    /// Every permission, in the order of their numbers.
    pub const ALL: [Self; 5] = [Self::Read, Self::Write, Self::Watch, Self::Lock, Self::Admin];

    /// The name in the API and in messages.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Watch => "watch",
            Self::Lock => "lock",
            Self::Admin => "admin",
        }
    }

    /// Whether this permission includes `other`.
    const fn implies(self, other: Self) -> bool {
        matches!(
            (self, other),
            (Self::Admin, _)
                | (Self::Read, Self::Read | Self::Watch)
                | (Self::Write, Self::Write | Self::Lock)
                | (Self::Watch, Self::Watch)
                | (Self::Lock, Self::Lock)
        )
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A permission on a key prefix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grant {
    /// The permission.
    pub right: Permission,
    /// The key prefix; empty for all keys.
    pub prefix: Bytes,
}

impl Grant {
    /// Parses `permission:prefix`, as in `read:config/`. Without a prefix it applies to all keys.
    pub fn parse(text: &str) -> Option<Self> {
        let (name, prefix) = text.split_once(':')?;
        let right = Permission::ALL.into_iter().find(|right| right.name() == name)?;
        Some(Self { right, prefix: Bytes::copy_from_slice(prefix.as_bytes()) })
    }

    /// Whether an access that needs this permission on `keys` may touch a key of this grant.
    pub fn meets(&self, right: Permission, keys: KeySpan<'_>) -> bool {
        let prefix = &self.prefix[..];
        let start = keys.start;
        let meets = match keys.end {
            End::Single => start.starts_with(prefix),
            End::Open => start < prefix || start.starts_with(prefix),
            End::Before(end) => (start < prefix || start.starts_with(prefix)) && prefix < end,
        };
        meets && self.right.implies(right)
    }
}

/// A permission on a prefix, a key or a range.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ScopedGrant {
    /// The permission.
    pub right: Permission,
    /// Its keys.
    pub scope: KeyScope,
}

impl ScopedGrant {
    /// Converts to a [`Grant`]; `None` unless the scope is a prefix.
    pub(crate) fn on_prefix(&self) -> Option<Grant> {
        let KeyScope::Prefix(prefix) = &self.scope else { return None };
        Some(Grant { right: self.right, prefix: prefix.clone() })
    }
}

impl From<&Grant> for ScopedGrant {
    fn from(grant: &Grant) -> Self {
        Self { right: grant.right, scope: KeyScope::Prefix(grant.prefix.clone()) }
    }
}

/// The keys that a request accesses: one key, or a half-open range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeySpan<'a> {
    start: &'a [u8],
    end: End<'a>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End<'a> {
    /// The span is a single key.
    Single,
    Before(&'a [u8]),
    Open,
}

impl<'a> KeySpan<'a> {
    /// Every key.
    pub const ALL: Self = Self { start: b"", end: End::Open };

    /// One key.
    pub const fn one(key: &'a [u8]) -> Self {
        Self { start: key, end: End::Single }
    }

    /// The key, if it is only one; otherwise `None`.
    pub const fn single(&self) -> Option<&'a [u8]> {
        if let End::Single = self.end { Some(self.start) } else { None }
    }

    /// The start, and the exclusive end if there is one.
    pub const fn bounds(&self) -> (&'a [u8], Option<&'a [u8]>) {
        (self.start, if let End::Before(end) = self.end { Some(end) } else { None })
    }

    /// The smallest key of the span.
    pub(in crate::state) const fn start(&self) -> &'a [u8] {
        self.start
    }

    pub(in crate::state) fn between(start: &'a [u8], end: Option<&'a [u8]>) -> Self {
        Self { start, end: end.map_or(End::Open, End::Before) }
    }

    /// Describes the keys for a message.
    pub fn describe(&self) -> String {
        let start = self.start.escape_ascii();
        match self.end {
            End::Single => format!("the key '{start}'"),
            End::Open if self.start.is_empty() => "all keys".to_owned(),
            End::Open => format!("the keys from '{start}' on"),
            End::Before(end) => format!("the keys from '{start}' to before '{}'", end.escape_ascii()),
        }
    }
}

impl<'a> From<&'a Selector> for KeySpan<'a> {
    fn from(selector: &'a Selector) -> Self {
        match selector {
            Selector::Key(key) => Self::one(key.as_ref()),
            Selector::Range(range) => range.into(),
        }
    }
}

impl<'a> From<&'a KeyRange> for KeySpan<'a> {
    fn from(range: &'a KeyRange) -> Self {
        Self::between(range.start(), range.end().map(|end| &end[..]))
    }
}

/// The key ranges that grants cover, per permission, as a map from start to end. No two ranges touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::state) struct Coverage([BTreeMap<Bytes, Option<Bytes>>; Permission::ALL.len()]);

impl Coverage {
    #[cfg(test)]
    fn of(grants: &[Grant]) -> Self {
        Self::of_scoped(&grants.iter().map(ScopedGrant::from).collect::<Vec<_>>())
    }

    pub(super) fn of_scoped(grants: &[ScopedGrant]) -> Self {
        Self(Permission::ALL.map(|right| {
            let ranges = grants.iter().filter(|grant| grant.right.implies(right));
            // Scopes are validated when they are granted.
            let mut ranges: Vec<KeyRange> = ranges.filter_map(|grant| grant.scope.covered()).collect();
            ranges.sort_by(|one, other| one.start().cmp(other.start()));
            let mut coverage: BTreeMap<Bytes, Option<Bytes>> = BTreeMap::new();
            for range in ranges {
                match coverage.last_entry() {
                    Some(mut last) if last.get().as_ref().is_none_or(|end| end >= range.start()) => {
                        let end = last.get_mut();
                        if end.is_some() && (range.end().is_none() || range.end() > end.as_ref()) {
                            *end = range.end().cloned();
                        }
                    }
                    _ => drop(coverage.insert(range.start().clone(), range.end().cloned())),
                }
            }
            coverage
        }))
    }

    /// Whether some part of a range is covered.
    pub(in crate::state) fn overlaps(&self, right: Permission, range: &KeyRange) -> bool {
        let next = self.0[right as usize].range(range.start().clone()..).next();
        self.end(right, range.start()).is_some() || next.is_some_and(|(start, _)| range.contains(start))
    }

    /// The end of the covered range that contains `start`. `None` if `start` is not covered, and `Some(None)` if the
    /// range has no end.
    fn end(&self, right: Permission, start: &[u8]) -> Option<Option<&[u8]>> {
        let bounds = (std::ops::Bound::Unbounded, std::ops::Bound::Included(start));
        let (_, end) = self.0[right as usize].range::<[u8], _>(bounds).next_back()?;
        match end {
            None => Some(None),
            Some(end) => (&end[..] > start).then_some(Some(end)),
        }
    }
}

/// Whether the given coverages together contain all of `keys`.
pub(in crate::state) fn covers(coverages: &[&Coverage], right: Permission, keys: KeySpan<'_>) -> bool {
    let mut from = keys.start;
    loop {
        // The furthest end among the ranges that contain `from`.
        let mut furthest: Option<&[u8]> = None;
        for coverage in coverages {
            match coverage.end(right, from) {
                Some(None) => return true,
                Some(Some(end)) => furthest = furthest.max(Some(end)),
                None => {}
            }
        }
        match (furthest, keys.end) {
            (None, _) => return false,
            (Some(_), End::Single) => return true,
            (Some(end), End::Before(last)) if end >= last => return true,
            (Some(end), _) => from = end,
        }
    }
}

/// Whether the `lock` permission covers `key`: a lock or election key that ends with the id of `lease`. Below format
/// level 10, the id must be unsigned.
pub(super) fn is_claim_at(level: Level, lease: LeaseId, key: &[u8]) -> bool {
    lease.is_claim(key) && (level >= Level::OWN_CLAIMS || key.ends_with(format!("/{:x}", lease.get()).as_bytes()))
}

/// The key `\0`. In etcd's ranges it is the smallest key, and as `range_end` it means no upper bound.
const ZERO: Bytes = Bytes::from_static(&[0]);

/// The keys of a permission: a prefix, a single key or a range. Format levels below 9 have only prefixes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum KeyScope {
    /// Every key with this prefix; empty for all keys.
    Prefix(Bytes),
    /// One key.
    Key(Bytes),
    /// A half-open range.
    Range {
        /// The inclusive lower bound.
        start: Bytes,
        /// The exclusive upper bound; `None` for no bound.
        end: Option<Bytes>,
    },
}

impl KeyScope {
    /// The scope of etcd's `key` and `range_end`; `None` if it holds no key, or a bound is too long.
    pub(crate) fn of_etcd(key: Bytes, range_end: Bytes) -> Option<Self> {
        if range_end.is_empty() {
            Self::Key(key).normalized()
        } else {
            Self::Range { start: key, end: Some(range_end).filter(|end| *end != ZERO) }.normalized()
        }
    }

    /// etcd's `key` and `range_end` for this scope.
    pub(crate) fn to_etcd(&self) -> (Bytes, Bytes) {
        match (self, self.range()) {
            (Self::Key(key), _) => (key.clone(), Bytes::new()),
            (_, Some(range)) => (range.start().clone().max(ZERO), range.end().cloned().unwrap_or(ZERO)),
            (_, None) => (Bytes::new(), Bytes::new()),
        }
    }

    /// The canonical form of the scope: a range that equals a prefix becomes that prefix. `None` if the scope holds no
    /// key, or a bound is too long.
    pub(crate) fn normalized(self) -> Option<Self> {
        let range = self.range()?;
        let Self::Range { start, end } = self else { return Some(self) };
        // No key is empty, so a range from the empty start equals one from the smallest key.
        if start <= ZERO && end.is_none() {
            return Some(Self::Prefix(Bytes::new()));
        }
        let prefix = Self::Prefix(start.clone());
        if prefix.range() == Some(range) {
            return Some(prefix);
        }
        let is_from_first = start.is_empty();
        if is_from_first { Self::Range { start: ZERO, end }.normalized() } else { Some(Self::Range { start, end }) }
    }

    /// The keys as a range; `None` if the scope holds no key, or a bound is too long.
    pub(in crate::state) fn range(&self) -> Option<KeyRange> {
        match self {
            Self::Prefix(prefix) if prefix.len() > KEY_BYTES_MAX => None,
            Self::Prefix(prefix) => KeyRange::prefix(prefix.clone()).ok(),
            Self::Key(key) => Key::new(key.clone()).ok().map(|key| KeyRange::single(&key)),
            Self::Range { start, end } => KeyRange::new(start.clone(), end.clone()).ok(),
        }
    }

    /// The range that a grant on this scope covers. A start of `\0` becomes the empty bound, so that the grant also
    /// covers requests without a lower bound. That adds no keys, because no key is empty.
    pub(in crate::state) fn covered(&self) -> Option<KeyRange> {
        match self {
            Self::Range { start, end } if *start == ZERO => KeyRange::new(Bytes::new(), end.clone()).ok(),
            _ => self.range(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn grant(right: Permission, prefix: &str) -> Grant {
        Grant { right, prefix: Bytes::copy_from_slice(prefix.as_bytes()) }
    }

    #[test]
    fn a_permission_includes_those_that_it_implies() {
        let coverage =
            Coverage::of(&[grant(Permission::Read, "a"), grant(Permission::Write, "b"), grant(Permission::Admin, "c")]);
        let allowed =
            |key: &str| Permission::ALL.map(|right| covers(&[&coverage], right, KeySpan::one(key.as_bytes())));
        assert_eq!(allowed("a1"), [true, false, true, false, false]);
        assert_eq!(allowed("b1"), [false, true, false, true, false]);
        assert_eq!(allowed("c1"), [true; 5]);
        assert_eq!(allowed("d"), [false; 5]);
    }

    #[test]
    fn several_roles_cover_a_range_only_if_they_leave_no_gap() {
        let one = Coverage::of(&[grant(Permission::Read, "a")]);
        let other = Coverage::of(&[grant(Permission::Read, "b")]);
        let range = |start, end| KeySpan::between(start, Some(end));
        assert!(covers(&[&one, &other], Permission::Read, range(b"a", b"c")));
        assert!(!covers(&[&one], Permission::Read, range(b"a", b"b\0")));
        assert!(!covers(&[&one, &other], Permission::Read, range(b"a", b"c\0")));
        assert!(!covers(&[&one, &other], Permission::Read, KeySpan::between(b"a", None)));
        assert!(covers(&[&Coverage::of(&[grant(Permission::Read, "")])], Permission::Read, KeySpan::ALL));
    }

    #[test]
    fn a_grant_overlaps_every_access_that_may_touch_one_of_its_keys() {
        let write = grant(Permission::Write, "b/");
        let meets = |start: &'static str, end| write.meets(Permission::Lock, KeySpan::between(start.as_bytes(), end));
        assert!(
            write.meets(Permission::Write, KeySpan::one(b"b/1")) && !write.meets(Permission::Write, KeySpan::one(b"b"))
        );
        assert!(!write.meets(Permission::Read, KeySpan::one(b"b/1")));
        assert!(meets("a", None) && meets("b/5", None) && meets("a", Some(b"b/\0")) && meets("", Some(b"c")));
        assert!(!meets("a", Some(b"b/")) && !meets("b0", None) && !meets("c", Some(b"d")));
    }

    #[test]
    fn the_lease_id_is_parsed_from_the_hex_suffix_of_a_lock_key() {
        assert_eq!(LeaseId::of_claim(b"locks/a/1f"), Some(LeaseId::new(31)));
        for (key, id) in [("a/-1f", -31), ("a/ffffffffffffffe1", -31), ("a/-8000000000000000", i64::MIN)] {
            assert_eq!(LeaseId::of_claim(key.as_bytes()), Some(LeaseId::from_signed(id)));
        }
        for no in [&b"1f"[..], b"a/", b"a/01f", b"a/1F", b"a/0", b"a/x", b"a/1f/", b"a/+1f", b"a/-0", b"a/-01"] {
            assert_eq!(LeaseId::of_claim(no), None, "{}", no.escape_ascii());
        }
    }

    proptest! {
        /// The model: a range is allowed if each of its keys is.
        #[test]
        fn a_range_is_allowed_exactly_if_each_of_its_keys_is(
            roles in prop::collection::vec(prop::collection::vec("[ab]{0,3}", 0..4), 0..3),
            start in "[ab]{1,4}",
            end in "[ab]{1,4}",
        ) {
            let coverages: Vec<Coverage> = roles.iter().map(|prefixes| {
                Coverage::of(&prefixes.iter().map(|prefix| grant(Permission::Read, prefix)).collect::<Vec<_>>())
            }).collect();
            let coverages: Vec<&Coverage> = coverages.iter().collect();
            let is_allowed = |key: &[u8]| roles.iter().flatten().any(|prefix| key.starts_with(prefix.as_bytes()));
            prop_assert_eq!(covers(&coverages, Permission::Read, KeySpan::one(start.as_bytes())), is_allowed(start.as_bytes()));
            prop_assume!(start < end);
            // All keys of up to five characters from 0, a, b and c. Every gap between three-character prefixes contains
            // one of them.
            let mut keys: Vec<Vec<u8>> = vec![Vec::new()];
            let mut last = keys.clone();
            for _ in 0..5 {
                last = last.iter().flat_map(|key| [0, b'a', b'b', b'c'].map(|byte| [&key[..], &[byte]].concat())).collect();
                keys.extend(last.iter().cloned());
            }
            let mut inside = keys.iter().filter(|key| key[..] >= *start.as_bytes() && key[..] < *end.as_bytes());
            let every = inside.all(|key| is_allowed(key));
            prop_assert_eq!(covers(&coverages, Permission::Read, KeySpan::between(start.as_bytes(), Some(end.as_bytes()))), every);
        }
    }

    #[test]
    fn etcd_ranges_round_trip() {
        let bytes = Bytes::from_static;
        let range = |start, end: Option<_>| KeyScope::Range { start: bytes(start), end: end.map(bytes) };
        for (key, end, scope) in [
            (&b"a"[..], &b""[..], KeyScope::Key(bytes(b"a"))),
            (b"a/", b"a0", KeyScope::Prefix(bytes(b"a/"))),
            (b"\xff", b"\0", KeyScope::Prefix(bytes(b"\xff"))),
            (b"\0", b"\0", KeyScope::Prefix(Bytes::new())),
            (b"a", b"\0", range(b"a", None)),
            (b"a", b"a\0", range(b"a", Some(b"a\0"))),
            (b"\0", b"c", range(b"\0", Some(b"c"))),
        ] {
            assert_eq!(KeyScope::of_etcd(bytes(key), bytes(end)).as_ref(), Some(&scope));
            assert_eq!(scope.to_etcd(), (bytes(key), bytes(end)));
        }
        for (key, end) in [(&b""[..], &b""[..]), (b"b", b"a"), (b"a", b"a")] {
            assert_eq!(KeyScope::of_etcd(bytes(key), bytes(end)), None);
        }
    }
}
