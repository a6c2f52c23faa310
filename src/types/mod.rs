//! Basic types that all modules share: ids and counters, keys and key ranges, members, addresses, limits and alarms.
//!
//! Numbers with different meanings have different types, and a [`Key`] or [`KeyRange`] is valid by construction.
//! Nothing here uses a clock, a disk or the network.

mod address;
mod alarms;
pub(crate) mod build;
pub(crate) mod escape;
pub(crate) mod fencing;
mod former_member;
mod ids;
mod key;
pub mod limits;
mod listen_url;
mod member;
mod prefixes;
mod redact;
mod sink;
pub(crate) mod units;
mod user_name;

pub(crate) use address::has_endpoint;
pub use address::{BaseUrl, HostPort, InvalidValue, NAME_CHARS_MAX, Name};
pub(crate) use alarms::{AlarmName, Audience, Severity};
pub use ids::{ClusterId, InternalRevision, LeaseId, LogIndex, LogPosition, NodeId, Revision, Term, WallTime};
pub use key::{InvalidKey, InvalidRange, Key, KeyRange, Selector};
pub(crate) use listen_url::ListenAddress;
pub use listen_url::ListenUrl;
pub use member::{DesiredRole, Member};
#[doc(hidden)]
pub use member::{FormerMember, MemberV1};
#[doc(hidden)]
pub use prefixes::prefixes_of;
#[doc(hidden)]
pub(crate) use redact::{one_line, without_secrets};
pub use redact::{redact_url, redact_url_and_path, redact_urls};
pub use sink::{Brokers, Sink, SinkKind};
pub use user_name::{USER_NAME_BYTES_MAX, UserName};
