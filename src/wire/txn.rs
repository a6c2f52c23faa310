//! The JSON request of a transaction. Its comparisons are in `compare`, and its operations in `operation`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Compare, TxnOp};
use crate::codec::text;

/// A transaction: comparisons, and the operations to run if all of them hold or not.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TxnRequest {
    /// All must hold for `success`. At most 1,024, including those of nested transactions.
    #[serde(default)]
    pub compare: Vec<Compare>,
    /// Run in order if all comparisons hold, or if there are none. At most 1,024, including nested ones.
    #[serde(default)]
    pub success: Vec<TxnOp>,
    /// Run in order if a comparison fails. At most 1,024, including nested ones.
    #[serde(default)]
    pub failure: Vec<TxnOp>,
}

impl TxnRequest {
    /// Parses a transaction from a request body or a file, which may have a byte order mark.
    ///
    /// # Errors
    /// A message that says what is wrong, and where.
    pub fn from_json(body: &[u8]) -> Result<Self, String> {
        let text = text::read(body).map_err(|error| error.to_string())?;
        // serde would also accept an array of the fields in order, but the API allows only an object.
        if text.trim_ascii_start().starts_with('[') {
            return Err("expected an object at line 1 column 1".to_owned());
        }
        serde_json::from_str(&text).map_err(|error| error.to_string())
    }
}
