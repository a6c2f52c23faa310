//! Histories of client requests and responses: their types ([`Operation`]), their [`file`](read) format, and the
//! linearizability checker ([`check_history`]).
//!
//! `workload::recording` records them.

mod action;
mod checker;
mod file;
mod operation;
mod response;

pub use action::{
    Action, Compare, Comparison, Consistency, Delete, Freshness, Get, List, Operand, Put, Target, Txn, TxnOp,
};
pub use checker::{CheckResult, Summary, VIOLATIONS_MAX, Verdict, Violation, ViolationKind, check_history};
pub use file::{FORMAT, FileError, Header, History, LINE_BYTES_MAX, OPERATIONS_MAX, VERSION, Writer, read};
pub use operation::{FailureCause, MALFORMED_ANSWER, Nanos, Operation, Outcome};
pub use response::{
    DeleteResponse, FailedResponse, GetResponse, ListResponse, ListedRecord, PutResponse, Record, Response,
    TxnResponse, TxnResult,
};
