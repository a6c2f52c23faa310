//! Repairs this replica, and helps to repair others.
//!
//! - `values` repairs single long values, without a quarantine.
//! - `refill` replaces the state of a quarantined replica. It may download it from the `donor` of another member.
//! - `evidence` keeps the quarantine across restarts.
//! - `fault_record` has the cluster record a fault, for its feeds and mirrors.

pub(super) mod donor;
pub(super) mod evidence;
pub(super) mod fault_record;
mod refill;
mod values;
