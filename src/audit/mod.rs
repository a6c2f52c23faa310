//! The audit log: a per-node, append-only, hash-chained record of who did what.
//!
//! ```text
//! audit/<first record>-<log>.jsonl     JSON lines; the record number has 20 digits, the log id 16 hexadecimal digits
//! ```
//!
//! A changed, removed or inserted record is detected and reported with its line. A record written with
//! [`AuditLog::append`] and `durable` is on disk when the call returns. The oldest files are removed when the log exceeds
//! its size limit. `service` decides what is recorded, and `node` copies it off-site.

mod files;
mod log;
mod record;
mod search;

pub use files::{ReadPosition, is_log};
pub use log::{AuditLog, FOLDER};
pub use record::{ChainError, ChainVerifier};
pub use record::{KeyAccess, Record, first_seq};
pub(crate) use search::{AuditFilter, AuditMatch, AuditMatches, MATCHED_BYTES_MAX, SearchPosition};
