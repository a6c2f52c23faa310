//! Builds the parts of an HTTP response that all handlers share, and problem documents.

pub(super) mod counted;
pub(super) mod date;
pub(super) mod problem;
pub(super) mod raw_response;
