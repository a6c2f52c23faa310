//! Repairs this replica, and helps to repair others.
//!
//! - `values` repairs single long values, without a quarantine.
//! - `refill` replaces the state of a quarantined replica. `sources` chooses where the new state comes from, and
//!   `download` fetches it from the `donor` of another member.
//! - `evidence` keeps the quarantine across restarts.
//! - `fault_record` has the cluster record a fault, for its feeds and mirrors.

mod attempts;
pub(super) mod donor;
mod download;
pub(super) mod evidence;
pub(super) mod fault_record;
mod refill;
mod sources;
mod values;
