//! An upper estimate of the work of a command, from the command alone.
//!
//! The estimate decides on which thread an entry is applied, never what the outcome is. The unit is about one look-up
//! of a key.

use super::{CompareTarget, Txn, TxnOp};
use crate::types::Selector;

/// The work that the serving thread may do without a break: a few milliseconds, and tens with the largest values.
pub(crate) const INLINE_COST_MAX: usize = 1_024;

/// The cost of a command whose work depends on the number of keys.
pub(in crate::state) const UNBOUNDED: usize = INLINE_COST_MAX + 1;

/// The cost of reading a value, which may have several megabytes.
const VALUE_READ: usize = 128;

/// The cost of changing a cluster setting, such as a quota. There are at most about a thousand settings.
pub(in crate::state) const SETTING: usize = 128;

/// Hashing and copying this many bytes of a command costs as much as one key lookup.
pub(in crate::state) const BYTES_PER_UNIT: usize = 4_096;

impl Txn {
    /// An upper estimate of the work to run this transaction, in key lookups.
    pub(crate) fn cost(&self) -> usize {
        txn_cost(self) + self.size().bytes / BYTES_PER_UNIT
    }
}

fn txn_cost(txn: &Txn) -> usize {
    let compares = txn.compares.iter().map(|compare| match compare.target {
        CompareTarget::Every { .. } | CompareTarget::UnchangedSince(_) => UNBOUNDED,
        CompareTarget::Value(_) => VALUE_READ,
        _ => 1,
    });
    let branch = |operations: &[TxnOp]| operations.iter().map(operation_cost).sum::<usize>();
    compares.sum::<usize>() + branch(&txn.success).max(branch(&txn.failure))
}

fn operation_cost(operation: &TxnOp) -> usize {
    let select = |selector: &Selector, reads_value: bool| match selector {
        Selector::Range(_) => UNBOUNDED,
        Selector::Key(_) if reads_value => VALUE_READ,
        Selector::Key(_) => 1,
    };
    match operation {
        TxnOp::Update { value: None, .. } | TxnOp::Update { previous: true, .. } => VALUE_READ,
        TxnOp::Put { .. } | TxnOp::Update { .. } | TxnOp::PutFor { .. } | TxnOp::Grant { .. } => 1,
        TxnOp::Get { selector, keys_only, .. } => select(selector, !keys_only),
        TxnOp::Delete { selector } => select(selector, false),
        TxnOp::Take { selector } => select(selector, true),
        TxnOp::Query(query) => select(&query.selector, true),
        TxnOp::Revoke { .. } => UNBOUNDED,
        TxnOp::Txn(txn) => 1 + txn_cost(txn),
    }
}
