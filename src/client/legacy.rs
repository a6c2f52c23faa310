//! Support for servers that do not send `reason` in problem documents.
//!
//! This is the only place where the client looks at the wording of an error.

use crate::wire::{Code, Problem, Reason};

/// The reason that an older server gives only in `detail`.
pub(super) fn reason_from_wording(problem: &Problem) -> Option<Reason> {
    let has = |words: &str| problem.detail.contains(words);
    match problem.code {
        // The first release has no format levels, and rejects the header itself.
        Code::BadRequest if has("idempotency-key") => Some(Reason::FormatLevelTooLow),
        Code::BadRequest if has("kept for an idempotency key") => Some(Reason::StoredResponseTooLarge),
        Code::Conflict if has("format level") => Some(Reason::FormatLevelTooLow),
        _ => None,
    }
}
