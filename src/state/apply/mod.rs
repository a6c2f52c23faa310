//! Applies log entries: the single writer, and the execution of its transactions.

pub(super) mod machine;
mod marker_commands;
mod replay;
pub(super) mod txn;
pub(super) mod txn_command;
pub(super) mod write_counts;
