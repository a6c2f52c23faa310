//! The JSON request of a transaction, and its conversion to the state machine's type, which checks all limits.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::problem::Invalid;
use super::{Compare, TxnOp};
use crate::codec::text;
use crate::state;
use crate::types::limits::{TXN_BYTES_MAX, TXN_OPERATIONS_MAX};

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

    /// Converts the transaction to the state machine's type, and checks all limits. `value_bytes_max` is the largest
    /// value that the node accepts, in bytes.
    ///
    /// # Errors
    /// [`Invalid`] with what was wrong and where.
    #[doc(hidden)]
    pub fn into_txn(self, value_bytes_max: usize) -> Result<state::Txn, Invalid> {
        let txn = self.into_parts(value_bytes_max)?;
        txn.check().map_err(Invalid::request)?;
        let bytes = txn.size().bytes;
        if bytes > TXN_BYTES_MAX {
            let detail =
                format!("the transaction holds {bytes} bytes of keys and values; at most {TXN_BYTES_MAX} are allowed");
            return Err(Invalid::too_large(detail));
        }
        Ok(txn)
    }

    /// Like [`Self::into_txn`], without the checks that apply only to the outermost transaction.
    pub(super) fn into_parts(self, value_bytes_max: usize) -> Result<state::Txn, Invalid> {
        let counts =
            [("compare", self.compare.len()), ("success", self.success.len()), ("failure", self.failure.len())];
        for (name, count) in counts {
            if count > TXN_OPERATIONS_MAX {
                let detail = format!("`{name}` has {count} entries; at most {TXN_OPERATIONS_MAX} are allowed");
                return Err(Invalid::request(detail));
            }
        }
        Ok(state::Txn {
            compares: convert("compare", self.compare, Compare::into_state)?,
            success: convert("success", self.success, |op| op.into_state(value_bytes_max))?,
            failure: convert("failure", self.failure, |op| op.into_state(value_bytes_max))?,
        })
    }
}

/// Converts a list. An error names the list and the index of the invalid item.
fn convert<T, U>(name: &str, list: Vec<T>, one: impl Fn(T) -> Result<U, Invalid>) -> Result<Vec<U>, Invalid> {
    let at = |(index, item)| {
        one(item).map_err(|invalid| Invalid { detail: format!("{name}[{index}]: {}", invalid.detail), ..invalid })
    };
    list.into_iter().enumerate().map(at).collect()
}
