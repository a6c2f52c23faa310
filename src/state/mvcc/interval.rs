//! Half-open intervals of raw keys, cut from the end at which a scan starts.
//!
//! An *edge* lies between two keys and is named by the greater one. The *front* of an interval is the end that a scan
//! in the given order reaches first.

use std::ops::Bound;

use bytes::Bytes;

use crate::storage::Order;
use crate::types::KeyRange;

/// The keys from `start` to before `end`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::state) struct Interval {
    pub(in crate::state) start: Bytes,
    /// `None` means no upper bound.
    pub(in crate::state) end: Option<Bytes>,
}

/// The least key that is greater than `key`.
pub(in crate::state) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// The edge that a scan crosses just before it reaches `key`.
pub(in crate::state) fn edge_before(key: &Bytes, order: Order) -> Bytes {
    match order {
        Order::Ascending => key.clone(),
        Order::Descending => successor(key),
    }
}

/// The edge that a scan crosses just after it has passed `key`.
pub(super) fn edge_after(key: &Bytes, order: Order) -> Bytes {
    match order {
        Order::Ascending => successor(key),
        Order::Descending => key.clone(),
    }
}

impl From<&KeyRange> for Interval {
    fn from(range: &KeyRange) -> Self {
        Self { start: range.start().clone(), end: range.end().cloned() }
    }
}

impl Interval {
    pub(in crate::state) fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    pub(in crate::state) fn contains(&self, key: &[u8]) -> bool {
        *key >= self.start[..] && self.end.as_ref().is_none_or(|end| *key < end[..])
    }

    /// The bounds for the `range` method of a map or set.
    pub(in crate::state) fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Included(&self.start[..]), self.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded))
    }

    /// The edge at which a scan enters; `None` if that is after all keys.
    pub(super) fn front_edge(&self, order: Order) -> Option<&Bytes> {
        match order {
            Order::Ascending => Some(&self.start),
            Order::Descending => self.end.as_ref(),
        }
    }

    /// The edge at which a scan leaves; `None` if that is after all keys.
    pub(super) fn back_edge(&self, order: Order) -> Option<&Bytes> {
        match order {
            Order::Ascending => self.end.as_ref(),
            Order::Descending => Some(&self.start),
        }
    }

    /// The part that a scan covers before it reaches `edge`.
    pub(in crate::state) fn before(&self, edge: Bytes, order: Order) -> Self {
        match order {
            Order::Ascending => Self { start: self.start.clone(), end: Some(edge) },
            Order::Descending => Self { start: edge, end: self.end.clone() },
        }
    }

    /// What is left after a scan has covered `front`; `None` if nothing is.
    pub(in crate::state) fn after(self, front: &Self, order: Order) -> Option<Self> {
        let edge = front.back_edge(order)?.clone();
        let rest = match order {
            Order::Ascending => Self { start: edge, end: self.end },
            Order::Descending => Self { start: self.start, end: Some(edge) },
        };
        (!rest.is_empty()).then_some(rest)
    }
}
