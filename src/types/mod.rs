//! Basic types that all modules share: ids and counters, keys and key ranges, members, addresses, limits and alarms.
//!
//! Numbers with different meanings have different types, and a [`Key`] or [`KeyRange`] is valid by construction.
//! Nothing here uses a clock, a disk or the network.

mod address;
mod alarms;
pub(crate) mod build;
pub(crate) mod escape;
pub(crate) mod fencing;
mod ids;
mod key;
pub mod limits;
mod member;
mod redact;
mod sink;
pub(crate) mod units;
mod user_name;

pub use address::{BaseUrl, HostPort, InvalidValue, ListenUrl, NAME_CHARS_MAX, Name};
pub(crate) use address::{ListenAddress, has_endpoint};
pub(crate) use alarms::{AlarmName, Audience, Severity};
pub use ids::{ClusterId, InternalRevision, LeaseId, LogIndex, LogPosition, NodeId, Revision, Term, WallTime};
#[doc(hidden)]
pub use key::prefixes_of;
pub use key::{InvalidKey, InvalidRange, Key, KeyRange, Selector};
pub use member::{DesiredRole, Member};
#[doc(hidden)]
pub use member::{FormerMember, MemberV1};
#[doc(hidden)]
pub(crate) use redact::{one_line, without_secrets};
pub use redact::{redact_url, redact_url_and_path, redact_urls};
pub use sink::{Brokers, Sink, SinkKind};
pub use user_name::{USER_NAME_BYTES_MAX, UserName};
