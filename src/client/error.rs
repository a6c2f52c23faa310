//! The errors of the client.
//!
//! They distinguish four cases: rejected, unavailable (nothing was changed), applied but not yet off-site, and outcome
//! unknown.

use std::io;

use crate::wire::{Code, Problem};

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request is invalid. Nothing was sent.
    #[error("{0}")]
    Usage(String),
    /// The cluster rejected the request, and would do so again. Nothing was changed.
    #[error("{}", .0.detail)]
    Refused(Box<Problem>),
    /// No endpoint could serve the request before the deadline. Nothing was changed.
    #[error("no endpoint could serve the request ({attempts} attempted): {last}")]
    Unavailable {
        /// How many requests were tried.
        attempts: u32,
        /// The error of the last attempt, or of another endpoint that has responded.
        last: String,
        /// The last problem document that came back, if any.
        problem: Option<Box<Problem>>,
    },
    /// The write was applied, but not archived off-site in time. Do not repeat it.
    #[error("{}", .0.detail)]
    Incomplete(Box<Problem>),
    /// The write may have been applied, now or later, or not at all. Read before writing again.
    #[error("the outcome of the write is not known: {why}; read before you write again")]
    OutcomeUnknown {
        /// What happened.
        why: String,
        /// The problem document, if one came back.
        problem: Option<Box<Problem>>,
    },
    /// The response was corrupt or malformed.
    #[error("{0}")]
    Integrity(String),
    /// A local file can't be written.
    #[error("can't write {}: {error}", .path.display())]
    Local {
        /// The file.
        path: std::path::PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
}

impl Error {
    /// The stable error code, if the cluster sent one.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Refused(problem) | Self::Incomplete(problem) => Some(problem.code),
            Self::Unavailable { problem, .. } | Self::OutcomeUnknown { problem, .. } => {
                problem.as_ref().map(|problem| problem.code)
            }
            Self::Usage(_) | Self::Integrity(_) | Self::Local { .. } => None,
        }
    }
}
