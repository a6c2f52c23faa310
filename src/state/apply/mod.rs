//! Applies log entries: the single writer, and the execution of its transactions.

mod compare;
pub(super) mod machine;
mod marker_commands;
mod replay;
pub(super) mod txn;
pub(super) mod txn_command;
mod txn_reads;
pub(super) mod write_counts;
