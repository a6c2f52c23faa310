//! Evaluates the comparisons of a transaction, with etcd's semantics.
//!
//! A comparison sees the state before the transaction. Over a range, it holds if it holds for every key. A range
//! without keys is compared like an absent key.

use std::cmp::Ordering;

use crate::state::command::{Compare, CompareOperator, CompareTarget};
use crate::state::mvcc::interval::Interval;
use crate::state::mvcc::scan::LiveScan;
use crate::state::mvcc::space::LiveValue;
use crate::state::read::query::{ReadCost, RecordReader};
use crate::storage::Order;

impl Compare {
    /// Evaluates any comparison but [`CompareTarget::UnchangedSince`], in the log or on a view.
    pub(in crate::state) fn holds<'a, R: RecordReader<'a>>(&self, reader: &mut R) -> Result<bool, R::Error> {
        let (space, at) = reader.source();
        let key = self.key.as_bytes();
        let CompareTarget::Every { end, target } = &self.target else {
            return self.holds_for(reader, &self.target, key, space.find(key, at)?);
        };
        // Start with a small chunk, because the first key may decide the comparison.
        let mut scan =
            LiveScan::over(space, Interval { start: key.clone(), end: end.clone() }, at, Order::Ascending, 1);
        let mut is_empty = true;
        while let Some((key, live)) = scan.next()? {
            is_empty = false;
            reader.charge(ReadCost::ComparedKey)?;
            if !self.holds_for(reader, target, &key, Some(live))? {
                return Ok(false);
            }
        }
        Ok(!is_empty || self.holds_for(reader, target, key, None)?)
    }

    fn holds_for<'a, R: RecordReader<'a>>(
        &self,
        reader: &mut R,
        target: &CompareTarget,
        key: &[u8],
        live: Option<LiveValue>,
    ) -> Result<bool, R::Error> {
        let meta = live.as_ref().map(|live| live.meta).unwrap_or_default();
        Ok(self.operator.allows(match (target, live) {
            (CompareTarget::Value(operand), Some(live)) if matches!(self.target, CompareTarget::Every { .. }) => {
                reader.value_in_range(key, live)?.cmp(operand)
            }
            (CompareTarget::Value(operand), Some(live)) => {
                let value = reader.source().0.value(key, live)?;
                reader.charge(ReadCost::ComparedValue(&value))?;
                value.cmp(operand)
            }
            (CompareTarget::Version(operand), _) => meta.version.cmp(operand),
            (CompareTarget::CreateRevision(operand), _) => meta.create_revision.cmp(operand),
            (CompareTarget::ModRevision(operand), _) => meta.mod_revision.cmp(operand),
            (CompareTarget::Lease(operand), _) if reader.has_signed_leases() => {
                meta.lease.signed().cmp(&operand.signed())
            }
            (CompareTarget::Lease(operand), _) => meta.lease.cmp(operand),
            // A comparison with the value of an absent key never holds. Ranges can't be nested.
            (CompareTarget::Value(_), None) | (CompareTarget::Every { .. } | CompareTarget::UnchangedSince(_), _) => {
                return Ok(false);
            }
        }))
    }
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
