//! Limits on the size and nesting depth of a transaction.
//!
//! The checks depend only on the transaction and the format level, so every replica rejects the same ones. `nested`
//! limits the depth while a transaction is decoded.

use bytes::Bytes;

use super::{Compare, CompareTarget, Txn, TxnOp};
use crate::state::level::Level;
use crate::state::snapshot::SHARED_BLOCK_BYTES_MAX;
use crate::types::limits::{
    KEY_BYTES_MAX, PAGE_RECORDS_MAX, TXN_DEPTH_MAX, TXN_OPERATIONS_CEILING, TXN_OPERATIONS_MAX,
};
use crate::types::{Key, KeyRange, Selector};

/// The longest value below [`Level::LARGE_TXNS`]: its record fits into a snapshot block of 0.2.0 with any key.
pub(in crate::state) const STORABLE_BYTES_MAX: usize = SHARED_BLOCK_BYTES_MAX - KEY_BYTES_MAX - 128;

/// The size of a transaction, including nested ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TxnSize {
    /// Bytes of keys and values.
    pub bytes: usize,
    /// Comparisons and operations.
    pub parts: usize,
}

/// The operations and comparisons in a branch, including nested transactions.
#[derive(Default)]
struct BranchCounts {
    operations: usize,
    compares: usize,
}

impl Txn {
    /// Whether the transaction needs [`Level::EXTENDED_TXNS`]. False for everything that
    /// the first release supports.
    pub(crate) fn is_extended(&self) -> bool {
        let is_extended = |op: &TxnOp| match op {
            TxnOp::Put { .. } | TxnOp::Get { .. } | TxnOp::Delete { .. } => false,
            TxnOp::Update { .. }
            | TxnOp::Query(_)
            | TxnOp::Take { .. }
            | TxnOp::Txn(_)
            | TxnOp::Grant { .. }
            | TxnOp::Revoke { .. }
            | TxnOp::PutFor { .. } => true,
        };
        self.compares
            .iter()
            .any(|compare| matches!(compare.target, CompareTarget::Every { .. } | CompareTarget::UnchangedSince(_)))
            || self.success.iter().chain(&self.failure).any(is_extended)
    }

    /// Rejects a transaction that exceeds the documented limits.
    ///
    /// # Errors
    /// A message that names the exceeded limit.
    pub fn check(&self) -> Result<(), String> {
        self.check_at(Level::FIRST)
    }

    /// As [`Self::check`], for a cluster at this level. From [`Level::CHECKED_APPLY`] on a query may have any limit,
    /// because etcd's ranges must never be cut short. The limits on scanned keys and returned bytes still bound it.
    pub(crate) fn check_at(&self, level: Level) -> Result<(), String> {
        let mut compares = 0;
        let mut branches = [0; 2];
        for (operations, branch) in branches.iter_mut().zip([&self.success, &self.failure]) {
            let counts = count_branch(branch, 1, level)?;
            *operations = counts.operations;
            compares += counts.compares;
        }
        compares += self.compares.len();
        let max = if level >= Level::LARGE_TXNS { TXN_OPERATIONS_CEILING } else { TXN_OPERATIONS_MAX };
        for (what, len) in [("comparisons", compares), ("operations", branches[0]), ("operations", branches[1])] {
            if len > max {
                return Err(format!("{len} {what}; at most {max} are allowed"));
            }
        }
        check_compares(self, level)
    }

    /// Whether one branch can run several operations. A single one changes its keys in key order.
    pub(crate) fn has_several_operations(&self) -> bool {
        [&self.success, &self.failure].into_iter().any(|branch| matches!(branch[..], [TxnOp::Txn(_)] | [_, _, ..]))
    }

    /// Whether the transaction is valid only with the number of operations that [`Level::LARGE_TXNS`] allows.
    pub(crate) fn has_many_operations(&self) -> bool {
        self.check_at(Level::CHECKED_APPLY).is_err() && self.check_at(Level::LARGE_TXNS).is_ok()
    }

    /// The operations of both branches. Those of a nested transaction come directly after it.
    pub(crate) fn operations(&self) -> impl Iterator<Item = &TxnOp> {
        let mut current = self.success.iter().chain(&self.failure);
        let mut outer = Vec::new();
        std::iter::from_fn(move || {
            loop {
                let Some(operation) = current.next() else {
                    current = outer.pop()?;
                    continue;
                };
                if let TxnOp::Txn(inner) = operation {
                    outer.push(std::mem::replace(&mut current, inner.success.iter().chain(&inner.failure)));
                }
                return Some(operation);
            }
        })
    }

    /// The comparisons, including those of nested transactions.
    pub(crate) fn all_compares(&self) -> impl Iterator<Item = &Compare> {
        let nested =
            self.operations().filter_map(|op| if let TxnOp::Txn(txn) = op { Some(&txn.compares) } else { None });
        self.compares.iter().chain(nested.flatten())
    }

    /// Whether any operation in either branch, or in a nested transaction, matches `predicate`.
    pub fn has(&self, predicate: &dyn Fn(&TxnOp) -> bool) -> bool {
        let has = |op: &TxnOp| if let TxnOp::Txn(txn) = op { txn.has(predicate) } else { predicate(op) };
        self.success.iter().chain(&self.failure).any(has)
    }

    /// The size, including nested transactions.
    pub fn size(&self) -> TxnSize {
        let mut size = TxnSize::default();
        self.add_to(&mut size);
        size
    }

    fn add_to(&self, size: &mut TxnSize) {
        size.parts += self.compares.len() + self.success.len() + self.failure.len();
        size.bytes += self.compares.iter().map(compare_bytes).sum::<usize>();
        for op in self.success.iter().chain(&self.failure) {
            size.bytes += match op {
                TxnOp::Put { key, value, .. } | TxnOp::PutFor { key, value, .. } => key.as_bytes().len() + value.len(),
                TxnOp::Update { key, value, .. } => key.as_bytes().len() + value.as_ref().map_or(0, Bytes::len),
                TxnOp::Get { selector, .. } | TxnOp::Delete { selector } | TxnOp::Take { selector } => {
                    selector_bytes(selector)
                }
                TxnOp::Query(query) => selector_bytes(&query.selector),
                TxnOp::Grant { .. } | TxnOp::Revoke { .. } => 0,
                TxnOp::Txn(txn) => {
                    txn.add_to(size);
                    0
                }
            };
        }
    }
}

impl TxnOp {
    /// The key and the value that the operation puts, if it has a value of its own.
    pub(crate) fn written_value(&self) -> Option<(&Key, &Bytes)> {
        match self {
            Self::Put { key, value, .. } | Self::PutFor { key, value, .. } => Some((key, value)),
            Self::Update { key, value, .. } => Some((key, value.as_ref()?)),
            Self::Get { .. }
            | Self::Query(_)
            | Self::Delete { .. }
            | Self::Take { .. }
            | Self::Txn(_)
            | Self::Grant { .. }
            | Self::Revoke { .. } => None,
        }
    }
}

fn selector_bytes(selector: &Selector) -> usize {
    match selector {
        Selector::Key(key) => key.as_bytes().len(),
        Selector::Range(range) => range.start().len() + range.end().map_or(0, Bytes::len),
    }
}

fn compare_bytes(compare: &Compare) -> usize {
    let (target, end) = match &compare.target {
        CompareTarget::Every { end, target } => (&**target, end.as_ref().map_or(0, Bytes::len)),
        // The log has it as the range of its key.
        target @ CompareTarget::UnchangedSince(_) => (target, compare.key.as_bytes().len() + 1),
        target => (target, 0),
    };
    let operand = if let CompareTarget::Value(value) = target { value.len() } else { 0 };
    compare.key.as_bytes().len() + end + operand
}

/// Counts and validates a branch at the given nesting depth.
fn count_branch(branch: &[TxnOp], depth: usize, level: Level) -> Result<BranchCounts, String> {
    if depth > TXN_DEPTH_MAX {
        return Err(format!("transactions are nested more than {TXN_DEPTH_MAX} levels deep"));
    }
    let mut all = BranchCounts { operations: branch.len(), compares: 0 };
    for operation in branch {
        let (limit, least) = match operation {
            TxnOp::Get { limit, .. } => (*limit, 1),
            TxnOp::Query(_) if level >= Level::CHECKED_APPLY => continue,
            TxnOp::Query(query) => (query.limit, 0),
            TxnOp::Put { .. }
            | TxnOp::Delete { .. }
            | TxnOp::Update { .. }
            | TxnOp::Take { .. }
            | TxnOp::Grant { .. }
            | TxnOp::Revoke { .. }
            | TxnOp::PutFor { .. } => continue,
            TxnOp::Txn(txn) => {
                check_compares(txn, level)?;
                all.compares += txn.compares.len();
                for branch in [&txn.success, &txn.failure] {
                    let inner = count_branch(branch, depth + 1, level)?;
                    all.operations += inner.operations;
                    all.compares += inner.compares;
                }
                continue;
            }
        };
        if !(least..=PAGE_RECORDS_MAX as u64).contains(&u64::from(limit)) {
            return Err(format!("the limit of a get is {limit}; it must be {least} to {PAGE_RECORDS_MAX}"));
        }
    }
    Ok(all)
}

fn check_compares(txn: &Txn, level: Level) -> Result<(), String> {
    for compare in &txn.compares {
        let is_nested = match &compare.target {
            CompareTarget::Every { end, target } => {
                KeyRange::new(compare.key.as_bytes().clone(), end.clone()).map_err(|error| error.to_string())?;
                matches!(**target, CompareTarget::Every { .. } | CompareTarget::UnchangedSince(_))
            }
            // A lower level sees only its form in the log.
            CompareTarget::UnchangedSince(_) => level < Level::UNCHANGED_GUARDS,
            _ => false,
        };
        if is_nested {
            return Err("a range comparison cannot contain another range comparison".to_owned());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::CompareOperator;
    use crate::types::Key;

    fn delete() -> TxnOp {
        TxnOp::Delete { selector: Selector::Key(Key::new("k").unwrap()) }
    }

    /// One operation inside `depth` nested transactions.
    fn nested(depth: usize) -> Txn {
        let innermost = Txn { success: vec![delete()], ..Txn::default() };
        (1..depth).fold(innermost, |txn, _| Txn { success: vec![TxnOp::Txn(Box::new(txn))], ..Txn::default() })
    }

    fn refused(txn: &Txn) -> String {
        txn.check().unwrap_err()
    }

    #[test]
    fn nesting_depth_is_limited() {
        assert_eq!(nested(TXN_DEPTH_MAX).check(), Ok(()));
        let refused = refused(&nested(TXN_DEPTH_MAX + 1));
        assert!(refused.contains("more than 16 levels deep"), "{refused}");
    }

    #[test]
    fn nested_operations_and_comparisons_count_towards_the_limits() {
        let inside = |operations| {
            let inner = Txn { failure: vec![delete(); operations], ..Txn::default() };
            Txn { success: vec![TxnOp::Txn(Box::new(inner)), delete()], ..Txn::default() }
        };
        assert_eq!(inside(TXN_OPERATIONS_MAX - 2).check(), Ok(()));
        assert!(refused(&inside(TXN_OPERATIONS_MAX - 1)).contains("1025 operations"));
        let compare = Compare {
            key: Key::new("k").unwrap(),
            target: CompareTarget::Version(0),
            operator: CompareOperator::Equal,
        };
        let inner = Txn { compares: vec![compare.clone(); TXN_OPERATIONS_MAX], ..Txn::default() };
        let mut txn = Txn { failure: vec![TxnOp::Txn(Box::new(inner))], ..Txn::default() };
        assert_eq!(txn.check(), Ok(()));
        txn.compares.push(compare);
        assert!(refused(&txn).contains("1025 comparisons"));
    }

    #[test]
    fn a_range_comparison_needs_a_valid_range_and_cannot_be_nested() {
        let every =
            |end: &'static str, target| CompareTarget::Every { end: Some(Bytes::from(end)), target: Box::new(target) };
        let compare = |target| Compare { key: Key::new("b").unwrap(), target, operator: CompareOperator::Equal };
        let txn = |target| Txn { compares: vec![compare(target)], ..Txn::default() };
        assert_eq!(txn(every("c", CompareTarget::Version(1))).check(), Ok(()));
        assert!(refused(&txn(every("a", CompareTarget::Version(1)))).contains("the range is empty"));
        assert!(refused(&txn(every("c", every("c", CompareTarget::Version(1))))).contains("cannot contain another"));
    }

    #[test]
    fn decoding_deeply_nested_input_does_not_overflow_the_stack() {
        // Each repetition encodes a transaction with no comparisons and one nested transaction.
        let deep = [0, 1, 6].repeat(1_000_000);
        assert!(postcard::from_bytes::<Txn>(&deep).is_err());
        let shallow = nested(TXN_DEPTH_MAX + 1);
        assert_eq!(postcard::from_bytes(&postcard::to_vec(&shallow).unwrap()), Ok(shallow));
    }
}
