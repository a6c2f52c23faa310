//! The violations that the checker reports.
//!
//! A violation names only the conflicting operations, and says what would have been allowed.

use std::fmt;

use serde::Serialize;

use super::super::Operation;

/// The kind of a violation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ViolationKind {
    /// A read missed a write that was acknowledged before the read was sent.
    StaleRead,
    /// An acknowledged write is missing.
    LostWrite,
    /// A write was applied more than once.
    AppliedTwice,
    /// A value was read that no operation wrote, or whose write was rejected.
    Phantom,
    /// A deleted key has reappeared.
    Resurrected,
    /// One part of a transaction was seen without another.
    SplitTransaction,
    /// The pages of a listing, or the records of one page, are not of one revision.
    MixedPage,
    /// A read was staler than its bound, or than its response reported.
    BeyondBound,
    /// A write was visible before it was sent.
    SeenTooEarly,
    /// A read returned a revision below its `min_revision`.
    WentBack,
    /// Two writes reported the same revision.
    RevisionTwice,
    /// A response contradicts the state at its revision in another way.
    WrongAnswer,
    /// A response is malformed: a value is not text, or a required field is missing.
    MalformedAnswer,
    /// No order of the operations explains the responses.
    NotLinearizable,
    /// The checker can't decide: the search reached its limit, or the history has too little information.
    Undecided,
}

impl ViolationKind {
    /// Its name in reports.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::StaleRead => "stale_read",
            Self::LostWrite => "lost_write",
            Self::AppliedTwice => "applied_twice",
            Self::Phantom => "phantom",
            Self::Resurrected => "resurrected",
            Self::SplitTransaction => "split_transaction",
            Self::MixedPage => "mixed_page",
            Self::BeyondBound => "beyond_bound",
            Self::SeenTooEarly => "seen_too_early",
            Self::WentBack => "went_back",
            Self::RevisionTwice => "revision_twice",
            Self::WrongAnswer => "wrong_answer",
            Self::MalformedAnswer => "malformed_answer",
            Self::NotLinearizable => "not_linearizable",
            Self::Undecided => "undecided",
        }
    }
}

/// An anomaly in a history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("{}", self.line())]
pub struct Violation {
    /// The kind of anomaly.
    pub kind: ViolationKind,
    /// The affected key, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// What was seen, and what would have been allowed.
    pub message: String,
    /// The ids of the conflicting operations.
    pub operations: Vec<u64>,
}

impl Violation {
    pub(super) fn new<'a>(
        kind: ViolationKind,
        key: Option<&str>,
        message: impl fmt::Display,
        operations: impl IntoIterator<Item = &'a Operation>,
    ) -> Self {
        let mut ids: Vec<u64> = operations.into_iter().map(|operation| operation.id).collect();
        ids.sort_unstable();
        ids.dedup();
        Self { kind, key: key.map(ToOwned::to_owned), message: message.to_string(), operations: ids }
    }

    fn line(&self) -> String {
        let key = self.key.as_ref().map_or_else(String::new, |key| format!("key {key}: "));
        format!("{}: {key}{}", self.kind.as_str(), self.message)
    }
}
