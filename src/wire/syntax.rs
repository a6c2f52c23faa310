//! The JSON response of `POST /v1/syntax/yaml`.

use serde::Serialize;
use utoipa::ToSchema;

/// The result of a syntax check.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct SyntaxReply {
    /// `null` if the text is valid.
    pub(crate) error: Option<SyntaxErrorInfo>,
}

/// Where and why a text does not parse.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct SyntaxErrorInfo {
    /// The line, from 1.
    pub(crate) line: usize,
    /// The column in characters, from 1.
    pub(crate) column: usize,
    /// The cause. Its wording may change between releases.
    pub(crate) message: String,
}
