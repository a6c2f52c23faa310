//! The audit log: a per-node, append-only, hash-chained record of who did what.
//!
//! ```text
//! audit/<first record>-<log>.jsonl     lines of JSON; numbers of 20 digits, the log by 16 hexadecimal ones
//! ```
//!
//! A changed, removed or inserted record is detected and reported with its line. A record written with
//! [`AuditLog::tell`] and `surely` is on disk when the call returns. The oldest files are removed when the log exceeds
//! its size limit. `service` decides what is recorded, and `node` copies it off-site.

mod chain;
mod files;
mod log;
mod record;

pub use chain::{Chain, Fault};
pub use files::{Place, is_log};
pub use log::{AuditLog, FOLDER};
pub use record::{Access, Record, number};
