//! Evaluates the comparisons of a transaction, with etcd's semantics.
//!
//! A comparison sees the state before the transaction. Over a range, it holds if it holds for every key. A range
//! without keys is compared like an absent key.

use std::cmp::Ordering;

use bytes::Bytes;

use super::command::{Compare, CompareOperator, CompareTarget};
use super::record::RecordMeta;
use super::rejection::{Rejection, TxnAbort};
use super::scan::LiveScan;
use super::txn::TxnContext;
use crate::storage::Order;
use crate::types::{Key, KeyRange, Revision};

/// Marks a [`Compare::unchanged_since`].
const UNCHANGED: Bytes = Bytes::from_static(b"unchanged");

impl Compare {
    /// Holds if the key was neither put nor deleted after a revision, and that revision is not compacted. Unlike other
    /// comparisons, it notices that an absent key was created and deleted again.
    ///
    /// [`CompareTarget`] is released and can take no new variant. So this is a nested range comparison, which no client
    /// can send and which is malformed below `Level::UNCHANGED_GUARDS`.
    pub(super) fn unchanged_since(key: Key, revision: Revision) -> Self {
        let every = |end, target| CompareTarget::Every { end, target: Box::new(target) };
        let marked = every(Some(UNCHANGED), CompareTarget::ModRevision(revision));
        let target = every(KeyRange::single(&key).end().cloned(), marked);
        Self { key, target, operator: CompareOperator::LessOrEqual }
    }

    /// The revision of a [`Self::unchanged_since`].
    pub(super) fn unchanged_revision(&self) -> Option<Revision> {
        let CompareTarget::Every { target, .. } = &self.target else { return None };
        let CompareTarget::Every { end: Some(mark), target } = &**target else { return None };
        let CompareTarget::ModRevision(revision) = **target else { return None };
        (*mark == UNCHANGED).then_some(revision)
    }
}

impl TxnContext<'_> {
    pub(super) fn holds(&mut self, compare: &Compare) -> Result<bool, TxnAbort> {
        let Compare { key, target, operator } = compare;
        let key = key.as_bytes();
        if let Some(since) = compare.unchanged_revision() {
            // Replicas remove compacted deletes at different times, but all have the later ones.
            let last = self.store.last_change(key, self.current)?;
            return Ok(since >= self.compacted && last.is_none_or(|last| last.revision <= since));
        }
        let CompareTarget::Every { end, target } = target else {
            let live = self.store.find(key, self.current)?;
            let meta = live.as_ref().map(|live| live.meta);
            return match (target, live) {
                (CompareTarget::Value(operand), Some(live)) => {
                    let value = self.store.value(key, live)?;
                    self.bytes.count_compared(&value)?;
                    Ok(operator.allows(value.cmp(operand)))
                }
                _ => Ok(self.meets(meta, target, *operator)),
            };
        };
        let range = KeyRange::new(key.clone(), end.clone()).map_err(|error| Rejection::Malformed(error.to_string()))?;
        // Start with a small chunk, because the first key may decide the comparison.
        let mut scan = LiveScan::new(self.store, &range, self.current, Order::Ascending, 1);
        let mut is_empty = true;
        while let Some((key, live)) = scan.next()? {
            is_empty = false;
            self.count_key()?;
            let holds = match &**target {
                CompareTarget::Value(operand) => operator.allows(self.read(&key, live)?.cmp(operand)),
                target => self.meets(Some(live.meta), target, *operator),
            };
            if !holds {
                return Ok(false);
            }
        }
        Ok(!is_empty || self.meets(None, target, *operator))
    }

    /// As [`meets`], but lease ids are unsigned below format level 9.
    fn meets(&self, meta: Option<RecordMeta>, target: &CompareTarget, operator: CompareOperator) -> bool {
        match target {
            CompareTarget::Lease(operand) if !self.leases.has_signed_ids => {
                operator.allows(meta.unwrap_or_default().lease.cmp(operand))
            }
            _ => meets(meta, target, operator),
        }
    }
}

/// Whether a key's metadata satisfies a comparison. `meta` is `None` if the key is absent.
fn meets(meta: Option<RecordMeta>, target: &CompareTarget, operator: CompareOperator) -> bool {
    let meta = meta.unwrap_or_default();
    operator.allows(match target {
        CompareTarget::Version(operand) => meta.version.cmp(operand),
        CompareTarget::CreateRevision(operand) => meta.create_revision.cmp(operand),
        CompareTarget::ModRevision(operand) => meta.mod_revision.cmp(operand),
        CompareTarget::Lease(operand) => meta.lease.signed().cmp(&operand.signed()),
        // A comparison with the value of an absent key never holds. Ranges can't be nested.
        CompareTarget::Value(_) | CompareTarget::Every { .. } => return false,
    })
}

impl CompareOperator {
    /// Whether the operator holds, given the ordering of its left and right side.
    pub(crate) fn allows(self, ordering: Ordering) -> bool {
        match self {
            CompareOperator::Equal => ordering == Ordering::Equal,
            CompareOperator::NotEqual => ordering != Ordering::Equal,
            CompareOperator::Less => ordering == Ordering::Less,
            CompareOperator::Greater => ordering == Ordering::Greater,
            CompareOperator::LessOrEqual => ordering != Ordering::Greater,
            CompareOperator::GreaterOrEqual => ordering != Ordering::Less,
        }
    }
}
