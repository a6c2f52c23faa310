//! The keys of a permission: a prefix, a single key or a range. Format levels below 9 have only prefixes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::limits::KEY_BYTES_MAX;
use crate::types::{Key, KeyRange};

/// The key `\0`. In etcd's ranges it is the smallest key, and as `range_end` it means no upper bound.
const ZERO: Bytes = Bytes::from_static(&[0]);

/// The keys that a permission applies to.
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
    pub fn of_etcd(key: Bytes, range_end: Bytes) -> Option<Self> {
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
    use super::*;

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
