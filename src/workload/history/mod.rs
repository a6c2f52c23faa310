//! Histories of client requests and responses: their types ([`Operation`]), their [`file`](read) format, and the
//! linearizability checker ([`check_history`]).
//!
//! `workload::recording` records them. The same types are used in memory and, as JSON, in history files
//! (docs/reference/history-file.md). Unknown fields and variants are rejected.

mod action;
mod checker;
mod file;
mod response;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use action::{
    Action, Compare, Comparison, Consistency, Delete, Freshness, Get, List, Operand, Put, Target, Txn, TxnOp,
};
pub use checker::{CheckResult, Summary, VIOLATIONS_MAX, Verdict, Violation, ViolationKind, check_history};
pub use file::{FORMAT, FileError, Header, History, LINE_BYTES_MAX, OPERATIONS_MAX, VERSION, Writer, read};
pub use response::{
    DeleteResponse, FailedResponse, GetResponse, ListResponse, ListedRecord, PutResponse, Record, Response,
    TxnResponse, TxnResult,
};

/// Nanoseconds since the start of a recording, on one clock that all its clients share.
pub type Nanos = u64;

/// One operation of one client, sent once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Operation {
    /// Unique within the history.
    pub id: u64,
    /// The client that sent it. A client has one operation in flight at a time.
    pub client: u32,
    /// The node that it was sent to, as an index into the header's list.
    pub node: u32,
    /// When it was sent.
    pub called: Nanos,
    /// When its complete response arrived; `None` if the outcome is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returned: Option<Nanos>,
    /// The request.
    pub action: Action,
    /// The outcome.
    pub outcome: Outcome,
}

/// The outcome of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Outcome {
    /// The operation completed with this response.
    Done(Response),
    /// The operation was not applied, and never will be.
    Refused(FailureCause),
    /// The operation may be applied once, at any later time, or never.
    Unknown(FailureCause),
}

/// The code of an operation whose response is malformed: it has a value that no client wrote, or lacks a required
/// field. The outcome is unknown, but a correct store never responds like this.
pub const MALFORMED_ANSWER: &str = "malformed_answer";

/// Why an operation has no response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FailureCause {
    /// The code of the problem, or how the connection failed.
    pub code: String,
}

impl Operation {
    /// Its response, if it succeeded.
    #[must_use]
    pub const fn response(&self) -> Option<&Response> {
        match &self.outcome {
            Outcome::Done(answer) => Some(answer),
            Outcome::Refused(_) | Outcome::Unknown(_) => None,
        }
    }

    /// Whether its response was malformed: [`MALFORMED_ANSWER`].
    pub(crate) fn is_malformed(&self) -> bool {
        matches!(&self.outcome, Outcome::Unknown(cause) if cause.code == MALFORMED_ANSWER)
    }

    /// Checks that the operation is valid in a history.
    ///
    /// # Errors
    /// A message that says why the operation is invalid.
    pub(crate) fn validate(&self) -> Result<(), String> {
        match (self.returned, &self.outcome) {
            (Some(returned), _) if returned < self.called => {
                return Err(format!("it returned at {returned} ns, before it was called at {} ns", self.called));
            }
            (Some(_), Outcome::Unknown(_)) => {
                return Err("its outcome is unknown, so it must not have returned".to_owned());
            }
            (None, Outcome::Done(_) | Outcome::Refused(_)) => {
                return Err("it was done or refused, so `returned` must say when".to_owned());
            }
            _ => {}
        }
        self.action.validate()?;
        match self.response() {
            Some(answer) if !answer.fits(&self.action) => {
                Err(format!("its response does not match a {}", self.action.kind()))
            }
            _ => Ok(()),
        }
    }
}

/// Shows the id, kind, client, node and timing, for messages.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{} ({} by client {} at node {}, ", self.id, self.action.kind(), self.client, self.node)?;
        match (self.returned, self.response().and_then(Response::revision)) {
            (None, _) => write!(f, "{} s, outcome unknown)", seconds(self.called)),
            (Some(returned), None) => write!(f, "{} to {} s)", seconds(self.called), seconds(returned)),
            (Some(returned), Some(revision)) => {
                write!(f, "{} to {} s, revision {revision})", seconds(self.called), seconds(returned))
            }
        }
    }
}

/// Formats a time as seconds with six decimals.
fn seconds(at: Nanos) -> String {
    format!("{}.{:06}", at / 1_000_000_000, at % 1_000_000_000 / 1_000)
}
