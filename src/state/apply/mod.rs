//! Applies log entries: the single writer, and the execution of its transactions.

mod compare;
pub(super) mod machine;
mod replay;
pub(super) mod txn;
mod txn_reads;
pub(super) mod write_counts;
